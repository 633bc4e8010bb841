//! Real clusters under the published client's load, while nodes are killed, frozen, cut off and replaced.
//!
//! `cluster-tests --server BINARY failover` and so on; each prints its figures and fails when one falls
//! short. Needs root: everything happens in a network namespace that it makes.

mod alerts;
mod chaos;
mod clients;
mod dashboard;
mod disks;
mod diverged;
mod failover;
mod full;
mod full_load;
mod held;
mod identity;
mod leases;
mod line;
mod load;
mod network;
mod nodes;
mod peer_port;
mod prometheus;
mod rotation;
mod upgrade;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

// What the client of raw frames waits for at most.
#[derive(Parser)]
#[command(version)]
struct Cli {
    /// The `ticketing` program.
    #[arg(long)]
    server: PathBuf,
    /// Nodes of the cluster.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Run each node with this many shards and a dedicated consensus executor.
    #[arg(long)]
    shards: Option<u16>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// How long nobody is granted anything when the leader goes.
    Failover {
        /// Rounds of each event.
        #[arg(long, default_value_t = 20)]
        rounds: usize,
        /// Multiply the time bounds by this, for shared machines such as CI.
        #[arg(long, default_value_t = 1)]
        slack: u32,
    },
    /// The throughput figures' load, in which nobody is to be elected.
    Calm {
        /// For how long.
        #[arg(long, default_value_t = 600)]
        seconds: u64,
    },
    /// A follower and the leader are replaced under the throughput figures' load.
    Replace {
        /// Rounds of each.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
    },
    /// A follower's and the leader's disk hang and are slow.
    Disks {
        /// Rounds of each.
        #[arg(long, default_value_t = 3)]
        rounds: usize,
    },
    /// Full and hung disks, while nodes need snapshots.
    Full,
    /// Many leases that end in the same second, clocks that jump, elections more frequent than a lease.
    Leases {
        /// Leases that end in the same second.
        #[arg(long, default_value_t = 100_000)]
        count: usize,
    },
    /// The leader dies with a long line of waiters.
    Line {
        /// Connections of waiters.
        #[arg(long, default_value_t = 100)]
        connections: usize,
        /// Waiters on each.
        #[arg(long, default_value_t = 100)]
        waiters: usize,
    },
    /// Very many held locks go to other nodes in snapshots of many parts, and none is lost.
    Held {
        /// Locks.
        #[arg(long, default_value_t = 100_000)]
        count: usize,
    },
    /// A node that holds other locks than the others.
    Diverged,
    /// Strangers on the peer ports, and a greeting while a disk hangs.
    PeerPort,
    /// Copies, old backups, lost folders, wrong places, lost majorities.
    Identity,
    /// Tokens and certificates that are changed under load.
    Rotation,
    /// Every node is upgraded, rolled back, and upgraded again.
    Upgrade {
        /// An older program to begin with and to go back to; otherwise `--server`.
        #[arg(long)]
        older: Option<PathBuf>,
    },
    /// Every alert rule fires in a real Prometheus when what it is for happens; the dashboard's queries are answered.
    Alerts {
        /// The rules.
        #[arg(long, default_value = "deploy/alerts/ticketing.yml")]
        rules: PathBuf,
        /// The dashboard.
        #[arg(long, default_value = "deploy/grafana/ticketing.json")]
        dashboard: PathBuf,
    },
    /// The load under one fault after another.
    Chaos {
        /// For how long.
        #[arg(long, default_value_t = 60)]
        seconds: u64,
        /// Draws the faults.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Ask for sets of keys as well.
        #[arg(long)]
        sets: bool,
    },
}

fn main() -> ExitCode {
    match run().and_then(|()| nodes::check_no_stalls()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("cluster-tests: FAILED: {why}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), String> {
    let cli = Cli::parse();
    network::enter()?;
    if let Some(shards) = cli.shards {
        nodes::SHARDS.get_or_init(|| shards);
    }
    let server = cli.server.canonicalize();
    let server = server.map_err(|error| format!("{}: {error}", cli.server.display()))?;
    match cli.command {
        Command::Failover { rounds, slack } => failover::run(&server, cli.nodes, rounds, slack),
        Command::Calm { seconds } => full_load::calm(&server, cli.nodes, seconds),
        Command::Replace { rounds } => full_load::replace(&server, cli.nodes, rounds),
        Command::Disks { rounds } => full_load::disks(&server, rounds),
        Command::Full => full::run(&server),
        Command::Leases { count } => leases::run(&server, count),
        Command::Line {
            connections,
            waiters,
        } => line::run(&server, cli.nodes, connections, waiters),
        Command::Held { count } => held::run(&server, count),
        Command::Diverged => diverged::run(&server),
        Command::PeerPort => peer_port::run(&server),
        Command::Identity => identity::run(&server),
        Command::Rotation => rotation::run(&server),
        Command::Upgrade { older } => {
            let named = |path: PathBuf| {
                let found = path.canonicalize();
                found.map_err(|error| format!("{}: {error}", path.display()))
            };
            upgrade::run(&server, older.map(named).transpose()?.as_deref())
        }
        Command::Alerts { rules, dashboard } => alerts::run(&server, &rules, &dashboard),
        Command::Chaos {
            seconds,
            seed,
            sets,
        } => chaos::run(&server, cli.nodes, seconds, seed, sets),
    }
}
