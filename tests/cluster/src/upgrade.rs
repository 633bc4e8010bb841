//! Nodes that write what an older program reads are upgraded under load, one after the other and the leader last, then
//! taken back, then upgraded again: nobody fails to get a lock, and every log has both versions in the end.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};
use ticketing_harness::TIMEOUT;
use ticketing_protocol::peer::hello::{
    HELLO_LEN, SPOKEN, VERDICT_LEN, dialled_proof, parse_verdict,
};
use ticketing_protocol::peer::{EntryId, Hello, Refusal, Verdict, Versions};

use crate::load::Load;
use crate::nodes::{Cluster, host};

/// The longest time without a grant: a leader hands over, and its clients go where it sends them.
const SILENCE_AT_MOST: Duration = Duration::from_secs(1);

/// What runs on a node.
struct Program<'a> {
    name: &'a str,
    binary: &'a Path,
    formats: Option<u32>,
}

/// Runs it. `older` is a program that knows only the first formats; without one, this one is kept at them.
pub fn run(binary: &Path, older: Option<&Path>) -> Result<(), String> {
    let kept = Program {
        name: "kept at the first formats",
        binary,
        formats: Some(1),
    };
    let newest = Program {
        name: "with the newest formats",
        binary,
        formats: None,
    };
    let before = older.map(|binary| Program {
        name: "the older program",
        binary,
        formats: None,
    });
    let mut cluster = Cluster::create(older.unwrap_or(binary), 3)?;
    for slot in 0..cluster.slots() {
        install(&mut cluster, slot, before.as_ref().unwrap_or(&kept))?;
        cluster.spawn(slot)?;
    }
    for slot in 0..cluster.slots() {
        cluster.wait_listening(slot)?;
    }
    let load = Load::start(&cluster.shape())?;
    let done = there_and_back(&mut cluster, &load, &kept, &newest, before.as_ref());
    done.inspect_err(|_| cluster.print_logs())
}

fn there_and_back(
    cluster: &mut Cluster,
    load: &Load,
    kept: &Program<'_>,
    newest: &Program<'_>,
    before: Option<&Program<'_>>,
) -> Result<(), String> {
    // Folders are made in the newest formats, and brought back to the first ones at the start.
    wait_for_versions(cluster, &[1])?;
    let began = Instant::now();
    roll(cluster, load, newest)?;
    wait_for_versions(cluster, &[1, 2])?;
    understands_later_peers(cluster)?;
    roll(cluster, load, kept)?;
    wait_for_versions(cluster, &[1])?;
    if let Some(before) = before {
        roll(cluster, load, before)?;
        wait_for_versions(cluster, &[1])?;
    }
    roll(cluster, load, newest)?;
    wait_for_versions(cluster, &[1, 2])?;

    let silence = load.longest_silence(began, Instant::now());
    let took = began.elapsed();
    println!(
        "upgraded, taken back and upgraded again in {:.1} s: longest time without a grant {:.0} ms; {}",
        took.as_secs_f64(),
        silence.as_secs_f64() * 1e3,
        load.counts.summary()
    );
    if let Some(violation) = load.counts.violation() {
        return Err(violation);
    }
    if load.counts.failures() > 0 || silence > SILENCE_AT_MOST {
        return Err("somebody failed to get a lock, or waited too long for one".to_owned());
    }
    every_log_is_whole(cluster)
}

/// Has every node run a program, the leader last, once another one leads.
fn roll(cluster: &mut Cluster, load: &Load, to: &Program<'_>) -> Result<(), String> {
    let leader = cluster.leader()?;
    let slots = cluster.slots();
    for slot in (1..=slots).map(|by| (leader + by) % slots) {
        if slot == leader {
            let next = (leader + 1) % slots;
            // Refused until clients have had time to come to that node.
            cluster.wait_until("another node leads", || {
                cluster.is_leader(next) || {
                    cluster.transfer(next);
                    false
                }
            })?;
        }
        cluster.signal(slot, Signal::TERM)?;
        let status = cluster.wait_exit(slot)?;
        if !status.success() {
            return Err(format!("slot {slot} ended with {status}"));
        }
        install(cluster, slot, to)?;
        cluster.spawn(slot)?;
        cluster.wait_listening(slot)?;
        cluster.wait_caught_up(slot)?;
        load.wait_for_grant(TIMEOUT)?;
    }
    println!("every node runs {}; {}", to.name, load.counts.summary());
    Ok(())
}

/// Has a slot's next start run that program, with its configuration.
fn install(cluster: &mut Cluster, slot: usize, program: &Program<'_>) -> Result<(), String> {
    cluster.binary = program.binary.to_owned();
    let config = cluster.node_dir(slot).join("ticketing.toml");
    let text = fs::read_to_string(&config).map_err(|error| error.to_string())?;
    let others = text.lines().filter(|line| !line.starts_with("formats"));
    let formats = program.formats.map(|number| format!("formats = {number}"));
    let lines: Vec<&str> = formats.as_deref().into_iter().chain(others).collect();
    fs::write(&config, lines.join("\n") + "\n").map_err(|error| error.to_string())
}

/// Waits until the segments of every node's log are of these versions.
fn wait_for_versions(cluster: &Cluster, expected: &[u32]) -> Result<(), String> {
    let expected: BTreeSet<u32> = expected.iter().copied().collect();
    cluster.wait_until(&format!("every log has versions {expected:?}"), || {
        (0..cluster.slots()).all(|slot| versions(&cluster.node_dir(slot)) == Some(expected.clone()))
    })
}

/// The versions in the headers of a node's segments; `None` when one goes away meanwhile.
fn versions(folder: &Path) -> Option<BTreeSet<u32>> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(folder.join("data/log")).ok()? {
        let path = entry.ok()?.path();
        if path.extension().is_some_and(|extension| extension == "seg") {
            let mut header = [0; 12];
            let mut file = fs::File::open(path).ok()?;
            file.read_exact(&mut header).ok()?;
            let version = header.last_chunk().copied();
            found.extend(version.map(u32::from_le_bytes));
        }
    }
    Some(found)
}

/// A node answers one that speaks later versions of the protocol too, and closes on one that speaks only such.
fn understands_later_peers(cluster: &Cluster) -> Result<(), String> {
    let newest = SPOKEN.newest();
    let later_too = Versions {
        oldest: newest,
        more: 2,
    };
    let only_later = Versions {
        oldest: newest + 1,
        more: 0,
    };
    let answered = greet(cluster, later_too)?;
    if answered != Some(Verdict::Refused(Refusal::OtherCluster)) {
        return Err(format!("a peer of {later_too} was answered {answered:?}"));
    }
    match greet(cluster, only_later)? {
        None => Ok(()),
        answered => Err(format!("a peer of {only_later} was answered {answered:?}")),
    }
}

/// What slot 0's node answers a node of another cluster that knows the token; `None` when it closes.
fn greet(cluster: &Cluster, versions: Versions) -> Result<Option<Verdict>, String> {
    let failed = |error: std::io::Error| format!("the peer port of slot 0: {error}");
    let token = fs::read(cluster.node_dir(0).join("peer.token")).map_err(failed)?;
    let token = token.trim_ascii_end();
    let mut stream = TcpStream::connect(format!("{}:6225", host(0))).map_err(failed)?;
    stream.set_read_timeout(Some(TIMEOUT)).map_err(failed)?;
    let mut heard = [0; HELLO_LEN];
    stream.read_exact(&mut heard).map_err(failed)?;
    let theirs = Hello::parse(&heard).map_err(|error| error.to_string())?;
    let own = Hello {
        versions,
        slot: 0,
        cluster_id: [0xee; 16],
        node_id: [0xee; 16],
        incarnation: [0xee; 16],
        start_counter: 1,
        process: [0xee; 16],
        term: 0,
        last: EntryId { term: 0, index: 0 },
        nonce: [0xee; 32],
    };
    let mut answer = own.encode().to_vec();
    answer.extend(dialled_proof(token, &theirs, &own));
    stream.write_all(&answer).map_err(failed)?;
    let mut verdict = [0; VERDICT_LEN];
    Ok(match stream.read_exact(&mut verdict) {
        Ok(()) => parse_verdict(token, &theirs, &own, &verdict),
        Err(_) => None,
    })
}

/// Stops every node, and has its log judged.
fn every_log_is_whole(cluster: &mut Cluster) -> Result<(), String> {
    for slot in 0..cluster.slots() {
        cluster.signal(slot, Signal::TERM)?;
    }
    for slot in 0..cluster.slots() {
        cluster.wait_exit(slot)?;
        let data = cluster.node_dir(slot).join("data");
        let said = cluster.command(&["log", "verify", "--json", &data.to_string_lossy()])?;
        let report: Value = serde_json::from_str(&said).map_err(|error| error.to_string())?;
        if report["verdict"] != "clean" || report["segment_versions"] != json!([1, 2]) {
            return Err(format!("the log of slot {slot}: {said}"));
        }
        println!(
            "slot {slot}: {} entries in {} segments of versions 1 and 2, clean",
            report["entries"], report["segments"]
        );
    }
    Ok(())
}
