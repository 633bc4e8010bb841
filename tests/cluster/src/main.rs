//! Fault-injection scenarios for real clusters under load.
//!
//! Requires root: each scenario runs in its own network and mount namespaces.

mod delay;
mod disks;
mod leaks;
mod load;
mod locks;
mod nodes;
mod published_client;
mod scenarios;
mod slow_device;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use ticketing_bench::machine::{STEAL_PERCENT_MAX, with_steal};
use ticketing_harness::network;

use scenarios::{
    alerts, chaos, disk_full, divergence, failover, host_names, identity, large_snapshot, latency,
    lease_expiry, network_delay, overload, peer_port, rotation, slow_cluster, slow_reads, upgrade,
};

/// Run a fault-injection scenario against a real cluster. Requires root.
#[derive(Parser)]
#[command(version, args_override_self = true)]
struct Cli {
    /// The `ticketing` binary. Defaults to the one next to this binary.
    #[arg(long, global = true)]
    server: Option<PathBuf>,
    /// Cluster size, for scenarios that support more than 3 nodes.
    #[arg(long, global = true, default_value_t = 3)]
    nodes: usize,
    /// Run each node with this many shards.
    #[arg(long, global = true)]
    shards: Option<u16>,
    /// Delay the packets between nodes by this round trip time. Requires iptables.
    #[arg(long, global = true)]
    round_trip_ms: Option<u16>,
    #[command(subcommand)]
    scenario: Scenario,
}

#[derive(Subcommand)]
enum Scenario {
    /// Measure stalls, failed calls and order across leader and connection faults.
    Failover(failover::Args),
    /// Measure latency, throughput and failover with 1, 5 and 20 ms between the nodes. Requires iptables.
    NetworkDelay(network_delay::Args),
    /// Offer twice the capacity of a leader with a CPU quota. Requires the cgroup CPU controller.
    Overload(overload::Args),
    /// Connect and disconnect many TLS clients at once during a steady load.
    ConnectionStorm {
        /// Number of clients. Each connects to all three nodes.
        #[arg(long, default_value_t = 10_000)]
        clients: usize,
    },
    /// The clients of `connection-storm`.
    #[command(hide = true)]
    Connect { count: usize, config: PathBuf },
    /// Check that full load causes no election.
    StableLeader {
        /// Duration of the load.
        #[arg(long, default_value_t = 600)]
        seconds: u64,
    },
    /// Replace a follower and the leader under full load.
    ReplaceNode {
        /// Number of rounds.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
    },
    /// Slow down and hang disks under full load.
    SlowDisk {
        /// Number of rounds.
        #[arg(long, default_value_t = 3)]
        rounds: usize,
    },
    /// Slow down all disks or all CPUs, with and without killing the leader. Requires /dev/fuse.
    SlowCluster(slow_cluster::Args),
    /// Catch up from a leader whose disk reads slowly. Requires the cgroup I/O controller.
    SlowReads(slow_reads::Args),
    /// Fill and hang disks while nodes need snapshots.
    DiskFull,
    /// Expire leases in bulk, with clock jumps and leader changes. Requires libfaketime.
    LeaseExpiry {
        /// Number of leases that all expire in the same second.
        #[arg(long, default_value_t = 100_000)]
        count: usize,
    },
    /// Transfer multi-chunk snapshots and check that no lock is lost.
    LargeSnapshot {
        /// Number of held locks.
        #[arg(long, default_value_t = 100_000)]
        count: usize,
    },
    /// Check that a node with a diverged lock table exits.
    Divergence,
    /// Flood the peer ports, and reconnect a peer while a disk hangs.
    PeerPort,
    /// Move all nodes to new IP addresses, and make the resolver slow or silent.
    HostNames,
    /// Check cloned nodes, stale backups and lost data directories.
    Identity,
    /// Rotate tokens and certificates under load.
    Rotation,
    /// Upgrade from the previous release, roll back and upgrade again under load.
    Upgrade {
        /// The previous release's binary, which `make build-previous` builds.
        #[arg(long, default_value = "target/previous/files/bin/ticketing")]
        previous: PathBuf,
    },
    /// Trigger every alert rule and run the Grafana queries. Requires Prometheus.
    Alerts {
        /// The alert rules file.
        #[arg(long, default_value = "deploy/alerts/ticketing.yml")]
        rules: PathBuf,
        /// The Grafana dashboard file.
        #[arg(long, default_value = "deploy/grafana/ticketing.json")]
        dashboard: PathBuf,
    },
    /// Inject random faults under load.
    Chaos(chaos::Args),
}

fn main() -> ExitCode {
    let outcome = with_steal(|| Ok(run().and_then(|()| nodes::check_no_stalls())));
    let error = match outcome {
        Ok((Ok(()), _)) => return ExitCode::SUCCESS,
        Ok((Err(error), steal_percent)) => blame(error, steal_percent),
        Err(error) => format!("cannot read the steal time: {error}"),
    };
    eprintln!("cluster-tests: FAILED: {error}");
    ExitCode::FAILURE
}

/// Adds a high steal time to `error`. The scenario still fails, because a slow machine excuses only
/// a missed time limit.
fn blame(error: String, steal_percent: f64) -> String {
    match steal_percent > STEAL_PERCENT_MAX {
        true => format!(
            "{error}\nsteal time was {steal_percent:.0}% during this scenario; if it missed a \
             limit on time or throughput, repeat it on a quieter machine"
        ),
        false => error,
    }
}

fn run() -> Result<(), String> {
    let cli = Cli::parse();
    network::enter()?;
    if let Some(shards) = cli.shards {
        nodes::SHARDS.get_or_init(|| shards);
    }
    let this = std::env::current_exe().map_err(|error| error.to_string())?;
    let server = absolute(cli.server.unwrap_or(this.with_file_name("ticketing")))?;
    if cli.round_trip_ms.is_some() && matches!(cli.scenario, Scenario::NetworkDelay(_)) {
        return Err("network-delay sets its own delays; omit --round-trip-ms".to_owned());
    }
    let _delay = cli.round_trip_ms.map(delay::Delay::start).transpose()?;
    match cli.scenario {
        Scenario::NetworkDelay(args) => {
            network_delay::run(&server, cli.nodes, &args).map_err(|it| it.to_string())
        }
        Scenario::Failover(args) => failover::run(&server, cli.nodes, &args),
        Scenario::Overload(args) => overload::flood(&server, &args),
        Scenario::ConnectionStorm { clients } => overload::connection_storm(&server, clients),
        Scenario::Connect { count, config } => overload::connect(count, &config),
        Scenario::StableLeader { seconds } => latency::stable_leader(&server, cli.nodes, seconds),
        Scenario::ReplaceNode { rounds } => latency::replace_node(&server, cli.nodes, rounds),
        Scenario::SlowDisk { rounds } => latency::slow_disk(&server, rounds),
        Scenario::SlowCluster(args) => slow_cluster::run(&server, cli.nodes, &args),
        Scenario::SlowReads(args) => slow_reads::run(&server, &args),
        Scenario::DiskFull => disk_full::run(&server),
        Scenario::LeaseExpiry { count } => lease_expiry::run(&server, count),
        Scenario::LargeSnapshot { count } => large_snapshot::run(&server, count),
        Scenario::Divergence => divergence::run(&server),
        Scenario::PeerPort => peer_port::run(&server),
        Scenario::HostNames => host_names::run(&server),
        Scenario::Identity => identity::run(&server),
        Scenario::Rotation => rotation::run(&server),
        Scenario::Upgrade { previous } => upgrade::run(&server, &absolute(previous)?),
        Scenario::Alerts { rules, dashboard } => alerts::run(&server, &rules, &dashboard),
        Scenario::Chaos(args) => chaos::run(&server, cli.nodes, &args),
    }
}

fn absolute(path: PathBuf) -> Result<PathBuf, String> {
    path.canonicalize()
        .map_err(|error| format!("{}: {error}", path.display()))
}

#[test]
fn a_failure_names_a_high_steal_time() {
    assert_eq!(blame("too slow".into(), STEAL_PERCENT_MAX), "too slow");
    assert!(blame("too slow".into(), 48.0).starts_with("too slow\nsteal time was 48%"));
}

#[test]
fn every_scenario_has_a_suite() {
    let words = Vec::from_iter(include_str!("../../suites.mk").split_whitespace());
    let cli = <Cli as clap::CommandFactory>::command();
    for scenario in cli.get_subcommands().filter(|it| !it.is_hide_set()) {
        let name = scenario.get_name();
        let runs_it = |pair: &[&str]| {
            pair[1] == name && (pair[0] == "$(scenario)" || pair[0].ends_with("/cluster-tests"))
        };
        assert!(
            words.windows(2).any(runs_it),
            "add {name} to tests/suites.mk"
        );
    }
}
