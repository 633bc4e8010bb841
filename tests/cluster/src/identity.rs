//! Nodes that are not who they say: copies, old backups, lost folders, wrong places; and clusters that have
//! lost their majority.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use ticketing_harness::TIMEOUT;
use ticketing_harness::cluster::edit_config;

use crate::load::Load;
use crate::nodes::{Cluster, copy_folder};

/// The exit code of a folder that cannot be used.
const EXIT_FOLDER: i32 = 12;
/// The exit code of a node that most others do not believe.
const EXIT_UNWELCOME: i32 = 19;
/// An acquire is answered in this time, whatever state the cluster is in: the client's wait, and a bit.
const ANSWER_WITHIN: Duration = Duration::from_secs(6);

/// Runs every case, each with a cluster of its own.
pub fn run(binary: &Path) -> Result<(), String> {
    type Case = fn(&Path) -> Result<(), String>;
    let cases: [(&str, Case); 8] = [
        ("a copy beside its original", copy_beside_its_original),
        ("an old backup", old_backup),
        (
            "a lost folder, and one that is another's",
            lost_and_foreign_folders,
        ),
        ("a wrong slot, a wrong number of voters", wrong_place),
        ("orders that cannot be carried out", impossible_orders),
        ("the majority is gone, and comes back", majority_gone),
        ("two of three folders are lost", majority_lost),
        ("every member is another one, elsewhere", all_moved),
    ];
    for (name, case) in cases {
        case(binary).map_err(|why| format!("{name}: {why}"))?;
        println!("{name}: holds");
    }
    Ok(())
}

fn copy_beside_its_original(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    let load = Load::start(&cluster.shape())?;
    let slot = (cluster.leader()? + 1) % 3;
    // Of a follower that runs, with other ports, so that only its name is the same.
    let copy = cluster.root().join("copy");
    copy_folder(&cluster.node_dir(slot), &copy)?;
    fs::remove_file(copy.join("log.txt")).map_err(|error| error.to_string())?;
    edit_config(
        &copy,
        &[
            (":5225\"\ndata_dir", ":5299\"\ndata_dir"),
            (":6225\"\n#", ":6299\"\n#"),
            (":7225\"", ":7299\""),
        ],
    )?;
    let before = cluster.status_field(slot, "term");
    let _duplicate = cluster.spawn_in(&copy)?;
    // While the original lives the copy keeps trying, as it cannot know which of the two it is.
    std::thread::sleep(Duration::from_secs(5));
    let log = fs::read_to_string(copy.join("log.txt")).unwrap_or_default();
    if !log.contains("another process") || log.contains("connected peer") {
        return Err(format!("the copy does not say that it is refused:\n{log}"));
    }
    let after = cluster.status_field(slot, "term");
    if !cluster.is_running(slot) || before != after {
        return Err(format!("the original was disturbed: {before:?}, {after:?}"));
    }
    load.wait_for_grant(TIMEOUT)?;
    Ok(())
}

fn old_backup(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    let load = Load::start(&cluster.shape())?;
    let slot = (cluster.leader()? + 1) % 3;
    stop(&mut cluster, slot)?;
    let backup = cluster.root().join("backup");
    copy_folder(&cluster.node_dir(slot).join("data"), &backup)?;
    cluster.spawn(slot)?;
    cluster.wait_listening(slot)?;
    std::thread::sleep(Duration::from_secs(1));
    stop(&mut cluster, slot)?;
    let data = cluster.node_dir(slot).join("data");
    fs::remove_dir_all(&data).map_err(|error| error.to_string())?;
    copy_folder(&backup, &data)?;
    cluster.spawn(slot)?;
    let status = cluster.wait_exit(slot)?;
    expect(status, EXIT_UNWELCOME, &cluster.node_dir(slot))?;
    // However often it is started: its counter would pass what the others have seen.
    for _ in 0..5 {
        cluster.spawn(slot)?;
        let status = cluster.wait_exit(slot)?;
        expect(status, EXIT_UNWELCOME, &cluster.node_dir(slot))?;
    }
    says(&cluster, slot, "this folder is not used any more")?;
    load.wait_for_grant(TIMEOUT)?;
    // Its slot can be filled again.
    cluster.replace(slot)?;
    load.wait_for_grant(TIMEOUT).map(drop)
}

fn lost_and_foreign_folders(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    stop(&mut cluster, 0)?;
    let data = cluster.node_dir(0).join("data");
    fs::remove_dir_all(&data).map_err(|error| error.to_string())?;
    for make in [false, true] {
        if make {
            fs::create_dir(&data).map_err(|error| error.to_string())?;
        }
        cluster.spawn(0)?;
        let status = cluster.wait_exit(0)?;
        expect(status, EXIT_FOLDER, &cluster.node_dir(0))?;
        says(&cluster, 0, "ticketing cluster add-node")?;
    }
    // Another cluster's node, with the tokens of this one.
    let other = Cluster::create(binary, 3)?;
    fs::remove_dir(&data).map_err(|error| error.to_string())?;
    copy_folder(&other.node_dir(0).join("data"), &data)?;
    cluster.spawn(0)?;
    std::thread::sleep(Duration::from_secs(2));
    if cluster.is_running(0) {
        cluster.kill(0)?;
    }
    says(&cluster, 0, "another cluster")?;
    // Nobody else minds.
    let load = Load::start(&cluster.shape())?;
    load.wait_for_grant(TIMEOUT).map(drop)
}

fn wrong_place(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::create(binary, 3)?;
    edit_config(&cluster.node_dir(0), &[("slot = 0", "slot = 1")])?;
    cluster.spawn(0)?;
    let status = cluster.wait_exit(0)?;
    expect(status, EXIT_FOLDER, &cluster.node_dir(0))?;
    says(&cluster, 0, "slot 0")?;
    edit_config(&cluster.node_dir(0), &[("slot = 1", "slot = 0")])?;
    let config = cluster.node_dir(1).join("ticketing.toml");
    let text = fs::read_to_string(&config).map_err(|error| error.to_string())?;
    let start = text.find("addresses = [").ok_or("no addresses")?;
    let end = text[start..].find(']').ok_or("no addresses")? + start;
    for voters in [1, 2, 4, 6, 7] {
        let all: Vec<String> = (1..=voters)
            .map(|at| format!("\"127.0.1.{at}:6225\""))
            .collect();
        let edited = format!(
            "{}addresses = [{}{}",
            &text[..start],
            all.join(", "),
            &text[end..]
        );
        fs::write(&config, edited).map_err(|error| error.to_string())?;
        cluster.spawn(1)?;
        let status = cluster.wait_exit(1)?;
        expect(status, 2, &cluster.node_dir(1))?;
        says(&cluster, 1, "3 or 5")?;
    }
    for nodes in ["1", "2", "4", "6", "7"] {
        let dir = cluster.root().join("never").to_string_lossy().into_owned();
        match cluster.command(&["cluster", "init", "--dir", &dir, "--nodes", nodes]) {
            Err(why) if why.contains("3 or 5") => {}
            other => return Err(format!("cluster init --nodes {nodes}: {other:?}")),
        }
    }
    Ok(())
}

/// What an operator mistypes is refused, and changes nothing.
fn impossible_orders(binary: &Path) -> Result<(), String> {
    let cluster = Cluster::start(binary, 3)?;
    let admins = cluster.admins();
    cluster.leader()?;
    let of = |slot: usize| -> Result<String, String> {
        let status = cluster.status(slot).ok_or("no status")?;
        let members = status["members"].as_array().ok_or("no members")?;
        let own = members.iter().find(|member| member["is_self"] == true);
        let id = own.and_then(|own| own["node_id"].as_str());
        id.map(str::to_owned).ok_or("no node id".to_owned())
    };
    let (voter, stranger) = (of(2)?, "ab".repeat(16));
    let peer = ["--peer-addr", "127.0.1.9:6225"];
    let orders: [(&[&str], &str); 6] = [
        (
            &["add-learner", "--node-id", &voter, peer[0], peer[1]],
            "the voter of slot 2",
        ),
        (&["remove", "--node-id", &voter], "the voter of slot 2"),
        (&["remove", "--node-id", &stranger], "is no member"),
        (&["remove", "--node-id", "ab"], "is no node id"),
        (
            &["replace", "--slot", "9", "--node-id", &voter],
            "the voter of slot 2",
        ),
        (
            &["replace", "--slot", "9", "--node-id", &stranger],
            "has 3 slots",
        ),
    ];
    for (order, reason) in orders {
        let args = [&["member"], order, &["--admin", &admins]].concat();
        match cluster.command(&args) {
            Err(why) if why.contains(reason) => {}
            other => return Err(format!("{order:?}: {other:?}, not \"{reason}\"")),
        }
    }
    // What is so already is no mistake.
    let args = [
        "member",
        "replace",
        "--slot",
        "2",
        "--node-id",
        &voter,
        "--admin",
        &admins,
    ];
    cluster.command(&args)?;
    // Nothing is left to apply where nobody asks for anything.
    cluster.wait_until("all is applied that is committed", || {
        (0..3).all(|slot| {
            let committed = cluster.status_field(slot, "commit_index");
            committed.is_some() && committed == cluster.status_field(slot, "applied_index")
        })
    })
}

fn majority_gone(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    let shape = cluster.shape();
    let load = Load::start(&shape)?;
    let leader = cluster.leader()?;
    let others: Vec<usize> = (0..3).filter(|&slot| slot != leader).collect();
    for &slot in &others {
        cluster.kill(slot)?;
    }
    // What was on its way is decided by now.
    std::thread::sleep(Duration::from_secs(2));
    let began = Instant::now();
    let refused = load.try_once("majority-gone", ANSWER_WITHIN)?;
    let took = began.elapsed();
    let granted = load.counts.grants_since(began);
    if refused.is_none() || !granted.is_empty() {
        return Err("a key was granted without a majority".to_owned());
    }
    println!(
        "  without a majority: {} after {:.1} s",
        refused.unwrap_or_default(),
        took.as_secs_f64()
    );
    for &slot in &others {
        cluster.spawn(slot)?;
    }
    let back = load.wait_for_grant(TIMEOUT)?;
    println!(
        "  granted again {:.0} ms after the others were started",
        back.as_secs_f64() * 1e3
    );
    Ok(())
}

fn majority_lost(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    let load = Load::start(&cluster.shape())?;
    for slot in [0, 1] {
        cluster.kill(slot)?;
        let data = cluster.node_dir(slot).join("data");
        fs::remove_dir_all(&data).map_err(|error| error.to_string())?;
        cluster.spawn(slot)?;
        let status = cluster.wait_exit(slot)?;
        expect(status, EXIT_FOLDER, &cluster.node_dir(slot))?;
    }
    std::thread::sleep(Duration::from_secs(2));
    let began = Instant::now();
    if load.try_once("majority-lost", ANSWER_WITHIN)?.is_none()
        || !load.counts.grants_since(began).is_empty()
    {
        return Err("a key was granted by one of three".to_owned());
    }
    // No order brings it back either.
    let id = "00".repeat(16);
    match cluster.command(&[
        "member",
        "replace",
        "--slot",
        "0",
        "--node-id",
        &id,
        "--admin",
        "127.0.1.3:7225",
    ]) {
        Err(_) => Ok(()),
        Ok(said) => Err(format!(
            "a cluster without a majority has replaced a member: {said}"
        )),
    }
}

fn stop(cluster: &mut Cluster, slot: usize) -> Result<(), String> {
    cluster.signal(slot, Signal::TERM)?;
    let status = cluster.wait_exit(slot)?;
    match status.success() {
        true => Ok(()),
        false => Err(format!("a planned stop ended with {status}")),
    }
}

fn expect(status: std::process::ExitStatus, code: i32, folder: &Path) -> Result<(), String> {
    if status.code() == Some(code) {
        return Ok(());
    }
    let log = fs::read_to_string(folder.join("log.txt")).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    let end = lines[lines.len().saturating_sub(12)..].join("\n");
    Err(format!(
        "ended with {status} instead of code {code}:\n{end}"
    ))
}

fn says(cluster: &Cluster, slot: usize, what: &str) -> Result<(), String> {
    let log = cluster.log(slot);
    match log.contains(what) {
        true => Ok(()),
        false => Err(format!("slot {slot} does not say {what:?}:\n{log}")),
    }
}

/// Replaces every member by one at an address that is in nobody's configuration: they find each other, also when
/// all of them are started anew.
fn all_moved(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    let load = Load::start(&cluster.shape())?;
    for slot in 0..3 {
        cluster.replace(slot)?;
        load.wait_for_grant(TIMEOUT)?;
    }
    all_connected(&cluster)?;
    for slot in 0..3 {
        stop(&mut cluster, slot)?;
    }
    for slot in 0..3 {
        cluster.spawn(slot)?;
    }
    for slot in 0..3 {
        cluster.wait_listening(slot)?;
    }
    load.wait_for_grant(TIMEOUT)?;
    all_connected(&cluster)
}

/// Waits until each of three nodes says that it is connected with both others.
fn all_connected(cluster: &Cluster) -> Result<(), String> {
    cluster.wait_until("every node is connected with every other", || {
        (0..3).all(|slot| {
            let status = cluster.status(slot).unwrap_or_default();
            let members = status["members"].as_array().cloned().unwrap_or_default();
            members.len() == 3 && members.iter().all(|member| member["is_connected"] == true)
        })
    })
}
