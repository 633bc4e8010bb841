//! Node identity checks (clones, stale backups, lost data directories, wrong slots).

use std::fs;
use std::path::Path;
use std::time::Duration;

use ticketing_harness::TIMEOUT;
use ticketing_harness::cluster::edit_config;
use ticketing_harness::process::{EXIT_DATA_DIR, EXIT_DATA_MISSING, EXIT_REJECTED};

use crate::load::Load;
use crate::nodes::{Cluster, copy_dir};

/// Runs each case on a new cluster.
pub fn run(binary: &Path) -> Result<(), String> {
    type Case = fn(&Path) -> Result<(), String>;
    let cases: [(&str, Case); 6] = [
        ("cloned node", cloned_node),
        ("stale backup", stale_backup),
        (
            "missing or foreign data directory",
            missing_or_foreign_data_dir,
        ),
        ("wrong slot or voter count", wrong_slot_or_size),
        ("invalid membership commands", invalid_commands),
        ("all nodes replaced at new addresses", all_moved),
    ];
    for (name, case) in cases {
        case(binary).map_err(|error| format!("{name}: {error}"))?;
        println!("{name}: ok");
    }
    Ok(())
}

fn cloned_node(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    let load = Load::start(&cluster.workload())?;
    let slot = (cluster.leader()? + 1) % 3;
    // Clone a running follower onto other ports, so that only the node ID collides.
    let copy = cluster.root().join("copy");
    copy_dir(&cluster.node_dir(slot), &copy)?;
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
    // The node with the copied data directory keeps retrying, because it cannot tell that it is the
    // copy.
    std::thread::sleep(Duration::from_secs(5));
    let log = fs::read_to_string(copy.join("log.txt")).unwrap_or_default();
    if !log.contains("another process") || log.contains("connected peer") {
        return Err(format!("the clone did not log its rejection:\n{log}"));
    }
    let after = cluster.status_field(slot, "term");
    if !cluster.is_running(slot) || before != after {
        return Err(format!(
            "the original node should be unaffected by its clone, but it exited or changed \
             term (from {before:?} to {after:?})"
        ));
    }
    load.wait_for_grant(TIMEOUT)?;
    Ok(())
}

fn stale_backup(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    let load = Load::start(&cluster.workload())?;
    let slot = (cluster.leader()? + 1) % 3;
    cluster.shut_down(slot)?;
    let backup = cluster.root().join("backup");
    copy_dir(&cluster.node_dir(slot).join("data"), &backup)?;
    cluster.spawn(slot)?;
    cluster.wait_listening(slot)?;
    std::thread::sleep(Duration::from_secs(1));
    cluster.shut_down(slot)?;
    let data = cluster.node_dir(slot).join("data");
    fs::remove_dir_all(&data).map_err(|error| error.to_string())?;
    copy_dir(&backup, &data)?;
    cluster.spawn(slot)?;
    let status = cluster.wait_exit(slot)?;
    expect_exit(status, EXIT_REJECTED, &cluster.node_dir(slot))?;
    // The node must stay rejected, even after restarting so often that its count of starts no
    // longer looks stale to its peers.
    for _ in 0..5 {
        cluster.spawn(slot)?;
        let status = cluster.wait_exit(slot)?;
        expect_exit(status, EXIT_REJECTED, &cluster.node_dir(slot))?;
    }
    expect_log(&cluster, slot, "this data directory is retired")?;
    load.wait_for_grant(TIMEOUT)?;
    // A replacement node must be able to join.
    cluster.replace(slot)?;
    load.wait_for_grant(TIMEOUT).map(drop)
}

fn missing_or_foreign_data_dir(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    cluster.shut_down(0)?;
    let data = cluster.node_dir(0).join("data");
    fs::remove_dir_all(&data).map_err(|error| error.to_string())?;
    for create_empty in [false, true] {
        if create_empty {
            fs::create_dir(&data).map_err(|error| error.to_string())?;
        }
        cluster.spawn(0)?;
        let status = cluster.wait_exit(0)?;
        expect_exit(status, EXIT_DATA_MISSING, &cluster.node_dir(0))?;
        expect_log(&cluster, 0, "ticketing cluster add-node")?;
    }
    // Start the node with its own config and secrets, but another cluster's data directory.
    let other = Cluster::create(binary, 3)?;
    fs::remove_dir(&data).map_err(|error| error.to_string())?;
    copy_dir(&other.node_dir(0).join("data"), &data)?;
    cluster.spawn(0)?;
    std::thread::sleep(Duration::from_secs(2));
    if cluster.is_running(0) {
        cluster.kill(0)?;
    }
    expect_log(&cluster, 0, "another cluster")?;
    // The other two nodes keep serving.
    let load = Load::start(&cluster.workload())?;
    load.wait_for_grant(TIMEOUT).map(drop)
}

fn wrong_slot_or_size(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::create(binary, 3)?;
    edit_config(&cluster.node_dir(0), &[("slot = 0", "slot = 1")])?;
    cluster.spawn(0)?;
    let status = cluster.wait_exit(0)?;
    expect_exit(status, EXIT_DATA_DIR, &cluster.node_dir(0))?;
    expect_log(&cluster, 0, "slot 0")?;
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
        expect_exit(status, 2, &cluster.node_dir(1))?;
        expect_log(&cluster, 1, "3 or 5")?;
    }
    for nodes in ["1", "2", "4", "6", "7"] {
        let dir = cluster.root().join("never").to_string_lossy().into_owned();
        match cluster.command(&["cluster", "init", "--dir", &dir, "--nodes", nodes]) {
            Err(error) if error.contains("3 or 5") => {}
            other => return Err(format!("cluster init --nodes {nodes}: {other:?}")),
        }
    }
    Ok(())
}

fn invalid_commands(binary: &Path) -> Result<(), String> {
    let cluster = Cluster::start(binary, 3)?;
    let admins = cluster.admins();
    cluster.leader()?;
    let node_id = |slot: usize| -> Result<String, String> {
        let status = cluster.status(slot).ok_or("no status")?;
        let members = status["members"].as_array().ok_or("no members")?;
        let own = members.iter().find(|member| member["is_self"] == true);
        let id = own.and_then(|own| own["node_id"].as_str());
        id.map(str::to_owned).ok_or("no node id".to_owned())
    };
    let (voter, unknown) = (node_id(2)?, "ab".repeat(16));
    let peer = ["--peer-addr", "127.0.1.9:6225"];
    let commands: [(&[&str], &str); 6] = [
        (
            &["add-learner", "--node-id", &voter, peer[0], peer[1]],
            "the voter of slot 2",
        ),
        (&["remove", "--node-id", &voter], "the voter of slot 2"),
        (&["remove", "--node-id", &unknown], "never been a member"),
        (&["remove", "--node-id", "ab"], "invalid node ID"),
        (
            &["replace", "--slot", "4", "--node-id", &voter],
            "the voter of slot 2",
        ),
        (
            &["replace", "--slot", "4", "--node-id", &unknown],
            "has 3 slots",
        ),
    ];
    for (command, reason) in commands {
        let args = [&["member"], command, &["--admin", &admins]].concat();
        match cluster.command(&args) {
            Err(error) if error.contains(reason) => {}
            other => {
                return Err(format!(
                    "{command:?}: expected error \"{reason}\", got {other:?}"
                ));
            }
        }
    }
    // Replacing a node with itself is a no-op, not an error.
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
    cluster.wait_until("every node has applied all committed entries", || {
        (0..3).all(|slot| {
            let committed = cluster.status_field(slot, "commit_index");
            committed.is_some() && committed == cluster.status_field(slot, "applied_index")
        })
    })
}

fn expect_exit(status: std::process::ExitStatus, code: i32, dir: &Path) -> Result<(), String> {
    if status.code() == Some(code) {
        return Ok(());
    }
    let log = fs::read_to_string(dir.join("log.txt")).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    let end = lines[lines.len().saturating_sub(12)..].join("\n");
    Err(format!("expected exit code {code}, got {status}:\n{end}"))
}

fn expect_log(cluster: &Cluster, slot: usize, expected: &str) -> Result<(), String> {
    let log = cluster.log(slot);
    match log.contains(expected) {
        true => Ok(()),
        false => Err(format!(
            "the log of slot {slot} does not contain {expected:?}:\n{log}"
        )),
    }
}

/// Moves every member to an address that no config file lists. The nodes must still find each
/// other, even after a full restart.
fn all_moved(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    let load = Load::start(&cluster.workload())?;
    for slot in 0..3 {
        cluster.replace(slot)?;
        load.wait_for_grant(TIMEOUT)?;
    }
    all_connected(&cluster)?;
    for slot in 0..3 {
        cluster.shut_down(slot)?;
    }
    cluster.start_all()?;
    load.wait_for_grant(TIMEOUT)?;
    all_connected(&cluster)
}

fn all_connected(cluster: &Cluster) -> Result<(), String> {
    cluster.wait_until("all nodes are connected to each other", || {
        (0..3).all(|slot| {
            let status = cluster.status(slot).unwrap_or_default();
            let members = status["members"].as_array().cloned().unwrap_or_default();
            members.len() == 3 && members.iter().all(|member| member["is_connected"] == true)
        })
    })
}
