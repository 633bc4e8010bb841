//! Rolling upgrade, rollback and second upgrade under load, leader last. No request may fail.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use ticketing_client::Client;
use ticketing_core::peers::wire::hello::{
    DECISION_LEN, HELLO_LEN, SUPPORTED_VERSIONS, dialer_proof, parse_decision,
};
use ticketing_core::peers::wire::{Decision, Hello, Versions};
use ticketing_harness::TIMEOUT;
use ticketing_raftlog::admission::Reason;
use ticketing_raftlog::raft::EntryId;

use crate::load::Load;
use crate::nodes::{Cluster, host};
use crate::published_client::PublishedClient;

/// The longest that grants may pause: enough for a leadership transfer and a client redirect.
const GAP_MAX: Duration = Duration::from_secs(1);

/// Runs the scenario. `previous` is the binary to start from and roll back to.
pub fn run(binary: &Path, previous: &Path) -> Result<(), String> {
    let mut cluster = Cluster::create(previous, 3)?;
    cluster.start_all()?;
    let load = Load::start_with_library(&cluster.workload())?;
    // Both client libraries share the wait queues.
    let _extended = load.join::<Client>(&cluster.workload())?;
    let result = upgrade_and_roll_back(&mut cluster, &load, previous, binary);
    result.inspect_err(|_| cluster.print_logs())
}

fn upgrade_and_roll_back(
    cluster: &mut Cluster,
    load: &Load<PublishedClient>,
    previous: &Path,
    newest: &Path,
) -> Result<(), String> {
    let began = Instant::now();
    roll(cluster, load, newest)?;
    check_version_negotiation(cluster)?;
    roll(cluster, load, previous)?;
    roll(cluster, load, newest)?;

    let gap = load.longest_gap(began);
    let elapsed = began.elapsed();
    println!(
        "upgraded, rolled back and upgraded again in {:.1} s; longest gap {:.0} ms; {}",
        elapsed.as_secs_f64(),
        gap.as_secs_f64() * 1e3,
        load.summary()
    );
    load.check()?;
    if load.failures() > 0 || gap > GAP_MAX {
        return Err("a request failed, or the gap in grants exceeded its bound".to_owned());
    }
    verify_logs(cluster)
}

/// Restarts every node with the binary `to`. The leader goes last, after a leadership transfer.
fn roll(cluster: &mut Cluster, load: &Load<PublishedClient>, to: &Path) -> Result<(), String> {
    let leader = cluster.leader()?;
    let slots = cluster.slots();
    for slot in (1..=slots).map(|by| (leader + by) % slots) {
        if slot == leader {
            let next = (leader + 1) % slots;
            cluster.make_leader(next)?;
        }
        cluster.shut_down(slot)?;
        cluster.binary = to.to_owned();
        cluster.spawn(slot)?;
        cluster.wait_listening(slot)?;
        cluster.wait_caught_up(slot)?;
        load.wait_for_grant(TIMEOUT)?;
    }
    println!("every node runs {}; {}", to.display(), load.summary());
    Ok(())
}

/// Checks that a node replies to a newer peer if they have a protocol version in common, and
/// disconnects the peer otherwise.
fn check_version_negotiation(cluster: &Cluster) -> Result<(), String> {
    let newest = SUPPORTED_VERSIONS.newest();
    let overlapping = Versions {
        oldest: newest,
        more: 2,
    };
    let disjoint = Versions {
        oldest: newest + 1,
        more: 0,
    };
    let decision = handshake(cluster, overlapping)?;
    if decision != Some(Decision::Refused(Reason::OtherCluster)) {
        return Err(format!(
            "a peer with compatible versions ({overlapping}) should get as far as the cluster \
             ID check, but got {decision:?}"
        ));
    }
    match handshake(cluster, disjoint)? {
        None => Ok(()),
        decision => Err(format!(
            "a peer with unsupported versions ({disjoint}) should be disconnected, but got \
             {decision:?}"
        )),
    }
}

/// Handshakes with slot 0 using the right peer token but another cluster ID. Returns `None` if the
/// node disconnects without accepting or rejecting the handshake.
fn handshake(cluster: &Cluster, versions: Versions) -> Result<Option<Decision>, String> {
    let failed =
        |error: std::io::Error| format!("I/O error during the peer handshake with node 0: {error}");
    let token = fs::read(cluster.node_dir(0).join("peer.token")).map_err(failed)?;
    let token = token.trim_ascii_end();
    let mut stream = TcpStream::connect(format!("{}:6225", host(0))).map_err(failed)?;
    stream.set_read_timeout(Some(TIMEOUT)).map_err(failed)?;
    let mut bytes = [0; HELLO_LEN];
    stream.read_exact(&mut bytes).map_err(failed)?;
    let remote = Hello::parse(&bytes).map_err(|error| error.to_string())?;
    let local = Hello {
        tail_uncertain: false,
        versions,
        slot: 0,
        cluster_id: [0xee; 16],
        node_id: [0xee; 16],
        incarnation: [0xee; 16],
        start_counter: 1,
        process: [0xee; 16],
        term: 0,
        last: EntryId::default(),
        nonce: [0xee; 32],
        start_history: Default::default(),
        token_offset: 0,
    };
    let mut reply = local.encode().to_vec();
    reply.extend(dialer_proof(token, &remote, &local));
    stream.write_all(&reply).map_err(failed)?;
    let mut decision = [0; DECISION_LEN];
    Ok(match stream.read_exact(&mut decision) {
        Ok(()) => parse_decision(token, &remote, &local, &decision),
        Err(_) => None,
    })
}

/// Stops every node and runs `log verify` on its data directory.
fn verify_logs(cluster: &mut Cluster) -> Result<(), String> {
    for slot in 0..cluster.slots() {
        cluster.signal(slot, Signal::TERM)?;
    }
    for slot in 0..cluster.slots() {
        cluster.wait_exit(slot)?;
        let data = cluster.node_dir(slot).join("data");
        let output = cluster.command(&["log", "verify", "--json", &data.to_string_lossy()])?;
        let report: Value = serde_json::from_str(&output).map_err(|error| error.to_string())?;
        if report["verdict"] != "clean" {
            return Err(format!("`log verify` failed for slot {slot}: {output}"));
        }
        println!(
            "slot {slot}: {} entries in {} segments, clean",
            report["entries"], report["segments"]
        );
    }
    Ok(())
}
