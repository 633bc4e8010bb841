//! Rolling upgrade, rollback and second upgrade under load, leader last. No request may fail.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use ticketing_harness::TIMEOUT;
use ticketing_protocol::peer::hello::{
    HELLO_LEN, SUPPORTED_VERSIONS, VERDICT_LEN, dialer_proof, parse_verdict,
};
use ticketing_protocol::peer::{EntryId, Hello, Refusal, Verdict, Versions};

use crate::load::Load;
use crate::nodes::{Cluster, host};

/// The longest time without a grant: a leader hands over, and its clients go where it sends them.
const SILENCE_AT_MOST: Duration = Duration::from_secs(1);

/// Runs the scenario. `older` is the binary to start from and roll back to; it defaults to `binary`.
pub fn run(binary: &Path, older: Option<&Path>) -> Result<(), String> {
    let older = older.unwrap_or(binary);
    let mut cluster = Cluster::create(older, 3)?;
    for slot in 0..cluster.slots() {
        cluster.spawn(slot)?;
    }
    for slot in 0..cluster.slots() {
        cluster.wait_listening(slot)?;
    }
    let load = Load::start(&cluster.shape())?;
    let done = there_and_back(&mut cluster, &load, older, binary);
    done.inspect_err(|_| cluster.print_logs())
}

fn there_and_back(
    cluster: &mut Cluster,
    load: &Load,
    older: &Path,
    newest: &Path,
) -> Result<(), String> {
    let began = Instant::now();
    roll(cluster, load, newest)?;
    understands_later_peers(cluster)?;
    roll(cluster, load, older)?;
    roll(cluster, load, newest)?;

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
fn roll(cluster: &mut Cluster, load: &Load, to: &Path) -> Result<(), String> {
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
        cluster.binary = to.to_owned();
        cluster.spawn(slot)?;
        cluster.wait_listening(slot)?;
        cluster.wait_caught_up(slot)?;
        load.wait_for_grant(TIMEOUT)?;
    }
    println!(
        "every node runs {}; {}",
        to.display(),
        load.counts.summary()
    );
    Ok(())
}

/// A node answers one that speaks later versions of the protocol too, and closes on one that speaks only such.
fn understands_later_peers(cluster: &Cluster) -> Result<(), String> {
    let newest = SUPPORTED_VERSIONS.newest();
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
    answer.extend(dialer_proof(token, &theirs, &own));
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
        if report["verdict"] != "clean" {
            return Err(format!("the log of slot {slot}: {said}"));
        }
        println!(
            "slot {slot}: {} entries in {} segments, clean",
            report["entries"], report["segments"]
        );
    }
    Ok(())
}
