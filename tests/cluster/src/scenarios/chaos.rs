//! Injects random faults under load, checking safety throughout and liveness after each fault.

use std::path::Path;
use std::time::{Duration, Instant};

use fastrand::Rng;
use rustix::process::Signal;
use ticketing_harness::TIMEOUT;
use ticketing_loadgen::connect::Target;

use crate::leaks::Usage;
use crate::load::{Load, Workload};
use crate::nodes::Cluster;
use ticketing_harness::network;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// SIGKILL, then restart.
    Kill,
    /// SIGSTOP for longer than an election timeout, then SIGCONT.
    Freeze,
    /// Graceful shutdown, then restart.
    Restart,
    /// Partition the node from all peers. Clients can still reach it.
    Partition,
    /// Drop the node's packets to its peers.
    DropOutbound,
    /// Drop the peers' packets to the node.
    DropInbound,
    /// Partition two nodes from each other only.
    PartialPartition,
    Replace,
    Transfer,
}

const FAULTS: [Fault; 9] = [
    Fault::Kill,
    Fault::Freeze,
    Fault::Restart,
    Fault::Partition,
    Fault::DropOutbound,
    Fault::DropInbound,
    Fault::PartialPartition,
    Fault::Replace,
    Fault::Transfer,
];

/// The node that is never stopped, because a restart would hide a leak.
const SURVIVOR: usize = 0;
/// Clients that connect, send an acquire and disconnect after each fault.
const PASSING_CLIENTS: usize = 50;

/// After each fault ends, a free key and a contended key must each be granted within this time.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub struct Args {
    /// Duration of the run.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Seed for the fault sequence.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Also acquire key sets.
    #[arg(long)]
    sets: bool,
    /// Use TLS for clients and peers.
    #[arg(long)]
    tls: bool,
}

/// Runs every kind of fault in random order, repeatedly.
pub fn run(binary: &Path, nodes: usize, args: &Args) -> Result<(), String> {
    let &Args {
        seconds,
        seed,
        sets,
        tls,
    } = args;
    let mut cluster = match tls {
        true => Cluster::start_with_tls(binary, nodes)?,
        false => Cluster::start(binary, nodes)?,
    };
    let load = Load::start(&Workload {
        sets,
        ..workload(&cluster)?
    })?;
    let mut rng = Rng::with_seed(seed);
    let (length, mut usage) = (Duration::from_secs(seconds), Usage::default());
    let result = inject_faults(&mut cluster, &load, &mut rng, &mut usage, length);
    let result = result.and_then(|faults| {
        load.wait_for_grant(TIMEOUT)?;
        Ok(faults)
    });
    if result.is_err() {
        cluster.print_logs();
    }
    let faults = result?;
    println!(
        "chaos: {nodes} nodes, {seconds} s, seed {seed}, {faults} faults: {}",
        load.summary()
    );
    usage.check(length)
}

fn inject_faults(
    cluster: &mut Cluster,
    load: &Load,
    rng: &mut Rng,
    usage: &mut Usage,
    length: Duration,
) -> Result<usize, String> {
    let end = Instant::now() + length;
    let (mut faults, mut passed) = (0, false);
    let mut round: Vec<Fault> = Vec::new();
    while Instant::now() < end {
        if round.is_empty() {
            round = FAULTS.to_vec();
            rng.shuffle(&mut round);
        }
        let Some(fault) = round.pop() else {
            continue;
        };
        // Target the leader about half of the time.
        let (leader, slots) = (cluster.leader()?, cluster.slots());
        let mut slot = if rng.bool() {
            leader
        } else {
            rng.usize(..slots)
        };
        if slot == SURVIVOR && matches!(fault, Fault::Kill | Fault::Restart | Fault::Replace) {
            slot = (SURVIVOR + rng.usize(1..slots)) % slots;
        }
        let is_leader = if slot == leader { " (the leader)" } else { "" };
        println!("{fault:?} slot {slot}{is_leader}");
        inject(cluster, rng, fault, slot)?;
        faults += 1;
        let context = |error| format!("after {fault:?} of slot {slot}: {error}");
        let recovery = load.acquire_within(&format!("fresh-{faults}"), RECOVERY_TIMEOUT);
        let recovery = recovery.map_err(context)?;
        let after = load.wait_for_grant(RECOVERY_TIMEOUT).map_err(context)?;
        println!(
            "  recovered: a new key was granted after {:.0} ms, a contended key {:.0} ms later",
            recovery.as_secs_f64() * 1e3,
            after.as_secs_f64() * 1e3
        );
        passed |= pass_by(cluster)?;
        random_sleep(rng, 200, 1_500);
        usage.sample(
            cluster.pid(SURVIVOR),
            &cluster.node_dir(SURVIVOR).join("data"),
        );
    }
    match passed {
        true => Ok(faults),
        false => Err(format!("no client could connect to slot {SURVIVOR}")),
    }
}

fn workload(cluster: &Cluster) -> Result<Workload, String> {
    let mut workload = cluster.workload();
    workload.target.tls_ca = Target::from_cluster(cluster)?.tls_ca;
    Ok(workload)
}

/// Returns whether any passing client could connect. A node can still be rejoining after the fault.
fn pass_by(cluster: &Cluster) -> Result<bool, String> {
    let workload = Workload {
        clients: PASSING_CLIENTS,
        prefix: "passing".to_owned(),
        lease: Duration::from_secs(2),
        ..workload(cluster)?
    };
    // The raw client has no TLS.
    if workload.target.tls_ca.is_some() {
        let load: Result<Load, _> = Load::start(&workload);
        return Ok(load
            .inspect_err(|error| println!("  passing clients: {error}"))
            .is_ok());
    }
    let mut passed = false;
    for mut client in Vec::from_iter((0..PASSING_CLIENTS).flat_map(|_| cluster.connect(SURVIVOR))) {
        passed |= client.send_acquire_unless_closed("passing", 1, 1).is_some();
    }
    Ok(passed)
}

fn inject(cluster: &mut Cluster, rng: &mut Rng, fault: Fault, slot: usize) -> Result<(), String> {
    let slots = cluster.slots();
    let other = (slot + rng.usize(1..slots)) % slots;
    match fault {
        Fault::Kill => {
            cluster.kill(slot)?;
            random_sleep(rng, 50, 2_500);
            cluster.spawn(slot)?;
            cluster.wait_listening(slot)?;
        }
        Fault::Freeze => {
            cluster.signal(slot, Signal::STOP)?;
            random_sleep(rng, 1_000, 3_000);
            cluster.signal(slot, Signal::CONT)?;
        }
        Fault::Restart => {
            cluster.shut_down(slot)?;
            random_sleep(rng, 0, 1_000);
            cluster.spawn(slot)?;
            cluster.wait_listening(slot)?;
        }
        Fault::Partition => {
            network::isolate(slot, slots)?;
            random_sleep(rng, 500, 3_000);
            network::heal()?;
        }
        Fault::DropOutbound => {
            for other in (0..slots).filter(|&other| other != slot) {
                network::drop_packets(slot, other)?;
            }
            random_sleep(rng, 500, 3_000);
            network::heal()?;
        }
        Fault::DropInbound => {
            for other in (0..slots).filter(|&other| other != slot) {
                network::drop_packets(other, slot)?;
            }
            random_sleep(rng, 500, 3_000);
            network::heal()?;
        }
        Fault::PartialPartition => {
            network::drop_packets(slot, other)?;
            network::drop_packets(other, slot)?;
            random_sleep(rng, 500, 3_000);
            network::heal()?;
        }
        Fault::Replace => {
            if rng.bool() {
                cluster.kill(slot)?;
            }
            let old_data = cluster.node_dir(slot).join("data");
            cluster.replace(slot)?;
            // An hour of replacements would otherwise leave tens of gigabytes behind.
            std::fs::remove_dir_all(old_data).map_err(|error| error.to_string())?;
        }
        Fault::Transfer => {
            // The transfer may be rejected if the target has just restarted.
            cluster.transfer(other);
        }
    }
    Ok(())
}

fn random_sleep(rng: &mut Rng, min_ms: u64, max_ms: u64) {
    let ms = rng.u64(min_ms..=max_ms);
    std::thread::sleep(Duration::from_millis(ms));
}
