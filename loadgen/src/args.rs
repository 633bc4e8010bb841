//! Command-line arguments.

use std::path::PathBuf;
use std::time::Duration;

use crate::merge::REPORT_MIB_MAX;
use clap::builder::TypedValueParser as _;
use clap::{Args, Parser, Subcommand};
use ticketing_client::MaxHolders;
use ticketing_console::args::values::{
    self, List, MILLISECONDS, SECONDS, duration, items, list, number, whole,
};
use ticketing_console::args::{Man, Servers, json_flag, output_file};
use ticketing_input::file::read_up_to;

use crate::chaos::Fault;
use crate::sale::{Inventory, Seating};

/// Generate load for Ticketing and check the replies for correctness.
///
/// Checks that no key has too many holders, fencing tokens increase, waiters are served in FIFO
/// order and replies arrive within the wait timeout.
///
/// A DURATION is written like 30s, 5ms or 1m30s.
///
/// Exit code: 0 on success, 1 on a violation or error, 2 on bad usage, 3 if loadgen itself limited
/// a capacity search. SIGINT or SIGTERM ends the run with a partial report; a second signal exits
/// immediately.
#[derive(Debug, Parser)]
#[command(name = "loadgen", version)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a workload.
    #[command(flatten)]
    Run(Box<Scenario>),
    /// Rehearse a sale: send browsers to a URL that is behind a waiting room.
    WaitingRoom(Box<crate::room::Options>),
    /// Combine the results of concurrent loadgen processes and cross-check their histories.
    #[command(mut_arg("json", |arg| arg.value_parser(merged_file)))]
    #[command(mut_arg("html", |arg| arg.value_parser(merged_file)))]
    Merge {
        /// Files written by `--json`. Histories are cross-checked for runs that used `--history`.
        #[arg(value_name = "RESULT.json", required = true, num_args = 2..)]
        results: Vec<PathBuf>,
        #[command(flatten)]
        output: Output,
    },
    Man(Man),
}

#[derive(Debug, Subcommand)]
pub enum Scenario {
    /// Simulate a ticket sale in which most buyers want the same seats.
    ///
    /// Each buyer locks a seat, checks that it is free and buys it. No seat may be sold twice.
    Sale {
        /// Number of buyers.
        #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = number(1_u32..=1_000_000))]
        buyers: u32,
        /// Number of events (such as concerts) on sale.
        #[arg(long, value_name = "N", default_value_t = 3, value_parser = number(1_u32..=1_000))]
        events: u32,
        /// Seats per event.
        #[arg(long, value_name = "N", default_value_t = 500, value_parser = number(1_u32..=100_000))]
        seats: u32,
        /// Zipf exponent for the popularity of events and seats; 0 is uniform.
        #[arg(long, value_name = "X", default_value_t = 1.0, value_parser = number(0.0..=5.0))]
        skew: f64,
        /// Make the sale a spike, whose arrival rate halves in this time; a number means seconds. By
        /// default the rate is constant.
        #[arg(long, value_name = "DURATION", value_parser = duration(0.001..=DAY_S, SECONDS))]
        half_life: Option<Duration>,
        /// Let buyers choose among the unsold seats, and again if theirs is sold while they wait. One
        /// in ten does not buy. By default, each buyer locks one seat, sold or not.
        #[arg(long, conflicts_with = "stock")]
        choose_again: bool,
        /// Sell N general-admission tickets under one key. The last sale dismisses the waiting buyers.
        #[arg(long, value_name = "N", conflicts_with_all = ["events", "seats", "skew"], value_parser = number(1_u32..=1_000_000))]
        stock: Option<u32>,
        /// With `--stock`: make every waiting buyer take the lock to learn that the tickets are gone.
        #[arg(long, requires = "stock")]
        no_dismiss: bool,
        #[command(flatten)]
        common: Common,
    },
    /// Acquire at a fixed rate (open loop), measuring latency from each request's scheduled time.
    Steady {
        /// Acquires per second.
        #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = number(1..=RATE_MAX))]
        rate: u64,
        #[command(flatten)]
        keys: KeySpace,
        #[command(flatten)]
        common: Common,
    },
    /// Find the highest fixed rate that meets a p99 target.
    ///
    /// Each step offers one rate for `--warm-up` plus `--seconds`. An acquire that is refused,
    /// fails or cannot be sent counts as missing the target.
    ///
    /// If loadgen is short of CPU, the result is "at least" or "unknown", and the exit code is 3.
    #[command(
        mut_arg("seconds", |arg| arg.default_value("3s")),
        mut_arg("warm_up", |arg| arg.default_value("1s")),
        mut_arg("chaos", |arg| arg.hide(true)),
        mut_arg("chaos_at", |arg| arg.hide(true)),
        mut_arg("pids", |arg| arg.hide(true))
    )]
    Capacity {
        /// The target for the p99 acquire latency; a number means milliseconds.
        #[arg(long, value_name = "DURATION", value_parser = duration(0.001..=255_000.0, MILLISECONDS).map(|it| it.as_nanos() as f64 / 1e6))]
        p99: f64,
        /// The lowest rate to try.
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = number(1..=RATE_MAX))]
        min_rate: u64,
        /// The highest rate to try.
        #[arg(long, value_name = "N", default_value_t = RATE_MAX, value_parser = number(1..=RATE_MAX))]
        max_rate: u64,
        #[command(flatten)]
        keys: KeySpace,
        #[command(flatten)]
        common: Common,
    },
    /// Make all tasks contend for one key, or for a few.
    HotKey {
        /// Take shared locks.
        #[arg(long, conflicts_with = "permits")]
        shared: bool,
        /// Take one of N permits of each key.
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = number(1..=u16::MAX))]
        permits: u16,
        /// Number of keys. Each task moves to the next key after every acquire.
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = number(1..=u32::MAX))]
        keys: u32,
        /// Number of concurrent tasks.
        #[arg(long, value_name = "N", default_value_t = 256, value_parser = number(1_u32..=100_000))]
        tasks: u32,
        #[command(flatten)]
        common: Common,
    },
    /// Mix exclusive locks, permits, shared locks, key sets and dismissals on four keys.
    Mixed {
        /// Number of concurrent tasks.
        #[arg(long, value_name = "N", default_value_t = 64, value_parser = number(1_u32..=100_000))]
        tasks: u32,
        #[command(flatten)]
        common: Common,
    },
    /// Give each task its own key.
    Uncontended {
        /// Number of concurrent tasks.
        #[arg(long, value_name = "N", default_value_t = 64, value_parser = number(1_u32..=100_000))]
        tasks: u32,
        #[command(flatten)]
        common: Common,
    },
}

impl Scenario {
    #[must_use]
    pub fn common(&self) -> &Common {
        match self {
            Self::Sale { common, .. }
            | Self::Steady { common, .. }
            | Self::Capacity { common, .. }
            | Self::HotKey { common, .. }
            | Self::Mixed { common, .. }
            | Self::Uncontended { common, .. } => common,
        }
    }

    /// The mode of a scenario that uses only one.
    #[must_use]
    pub fn max_holders(&self) -> MaxHolders {
        match *self {
            Self::HotKey { shared: true, .. } => MaxHolders::SHARED,
            Self::HotKey { permits, .. } => MaxHolders::from_others(permits - 1),
            _ => MaxHolders::EXCLUSIVE,
        }
    }

    /// The keys of a scenario that sends at a fixed rate.
    #[must_use]
    pub fn key_space(&self) -> Option<&KeySpace> {
        match self {
            Self::Steady { keys, .. } | Self::Capacity { keys, .. } => Some(keys),
            _ => None,
        }
    }

    /// Opens the sale, if this is one.
    pub(crate) fn inventory(&self) -> Option<Inventory> {
        let &Self::Sale {
            events,
            seats,
            skew,
            choose_again,
            stock,
            no_dismiss,
            ..
        } = self
        else {
            return None;
        };
        let dismisses = !no_dismiss;
        Some(match stock {
            Some(stock) => Inventory::new(Seating::General { dismisses }, 1, stock, skew),
            None if choose_again => Inventory::new(Seating::Checked, events, seats, skew),
            None => Inventory::new(Seating::Blind, events, seats, skew),
        })
    }

    /// Validates combinations of options, for a target with `nodes` addresses.
    ///
    /// # Errors
    ///
    /// Describes the first conflict.
    pub fn check(&self, nodes: usize) -> Result<(), String> {
        match (self, self.key_space()) {
            (_, Some(keys)) if keys.skew > 0.0 && keys.count > SKEWED_KEYS_MAX => {
                Err(format!("--skew allows at most {SKEWED_KEYS_MAX} --keys"))
            }
            (Self::Capacity { common, .. }, _) if common.chaos.is_some() => {
                Err("capacity does not support --chaos; use steady".to_owned())
            }
            (
                Self::Capacity {
                    min_rate, max_rate, ..
                },
                _,
            ) if min_rate > max_rate => Err(format!(
                "--max-rate must be at least --min-rate, which is {min_rate}"
            )),
            _ => self.common().check(nodes),
        }
    }

    /// A one-line description, printed before the run.
    #[must_use]
    pub fn description(&self) -> String {
        let seconds = self.common().seconds.as_secs_f64();
        match self {
            Self::Sale {
                buyers,
                events,
                seats,
                half_life,
                stock,
                ..
            } => format!(
                "Sale: {buyers} buyers arrive over {seconds} s for {} seats{}.",
                stock.map_or(u64::from(*events) * u64::from(*seats), u64::from),
                half_life.map_or(String::new(), |it| format!(
                    ", half as fast every {} s",
                    it.as_secs_f64()
                ))
            ),
            Self::Steady { rate, keys, .. } => {
                format!(
                    "Sending {rate} acquires/s across {} keys for {seconds} s.",
                    keys.count
                )
            }
            Self::Capacity { p99, keys, .. } => format!(
                "Searching for the highest rate across {} keys with a p99 of at most {p99} ms.",
                keys.count
            ),
            Self::HotKey { tasks, keys: 1, .. } => {
                format!("Running {tasks} tasks on one key for {seconds} s.")
            }
            Self::HotKey { tasks, keys, .. } => {
                format!("Running {tasks} tasks that move between {keys} keys for {seconds} s.")
            }
            Self::Mixed { tasks, .. } => {
                format!("Running {tasks} tasks with mixed modes for {seconds} s.")
            }
            Self::Uncontended { tasks, .. } => {
                format!("Running {tasks} tasks, each on its own key, for {seconds} s.")
            }
        }
    }

    /// The subcommand name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Sale { .. } => "sale",
            Self::Steady { .. } => "steady",
            Self::Capacity { .. } => "capacity",
            Self::HotKey { .. } => "hot-key",
            Self::Mixed { .. } => "mixed",
            Self::Uncontended { .. } => "uncontended",
        }
    }
}

/// The keys from which a fixed-rate scenario draws.
#[derive(Clone, Debug, Args)]
pub struct KeySpace {
    /// Number of keys to choose from at random.
    #[arg(long = "keys", value_name = "N", default_value_t = 10_000, value_parser = number(1..=u32::MAX))]
    pub count: u32,
    /// Zipf exponent for the popularity of keys; 0 is uniform.
    #[arg(long, value_name = "X", default_value_t = 0.0, value_parser = number(0.0..=5.0))]
    pub skew: f64,
}

#[derive(Clone, Debug, Args)]
#[command(mut_arg("json", json_flag))]
pub struct Output {
    #[arg(long)]
    pub json: Option<PathBuf>,
    /// Write a self-contained HTML report with charts to this file.
    #[arg(long, value_name = "FILE", value_parser = output_file)]
    pub html: Option<PathBuf>,
}

/// Options common to all scenarios.
#[derive(Clone, Debug, Args)]
#[command(mut_arg("connect", |arg| arg.help(
    "The server's address, or all of the cluster's: --connections, --chaos and the report count them"
)))]
pub struct Common {
    #[command(flatten)]
    pub servers: Servers,
    /// Run against a temporary local 3-node cluster, started from this `ticketing` binary.
    #[arg(long, value_name = "BINARY", group = "service", conflicts_with_all = ["identity", "tls_ca", "token_file"])]
    pub local_cluster: Option<PathBuf>,
    /// Total connections; for a cluster, rounded down to a multiple of the node count. Defaults to
    /// one per node, or two for a single node.
    #[arg(long, value_name = "N", value_parser = number(1..=CONNECTIONS_MAX))]
    pub connections: Option<u32>,
    /// How long to measure; a number means seconds. For `sale`, the period over which buyers arrive;
    /// for `capacity`, per step.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration(0.1..=DAY_S, SECONDS))]
    pub seconds: Duration,
    /// The warm-up, which is checked but not measured; a number means seconds. Ignored by `sale`.
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = duration(0.0..=3_600.0, SECONDS))]
    pub warm_up: Duration,
    /// How long to hold each lock; a number means milliseconds. In `sale`, the mean of random times.
    #[arg(long, value_name = "DURATION", default_value = "0ms", value_parser = duration(0.0..=200_000.0, MILLISECONDS))]
    pub hold: Duration,
    /// How long each acquire waits, up to 255s; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = values::wait())]
    pub wait: Duration,
    /// The lease: 1s to 250s; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "120s", value_parser = values::lease())]
    pub lease: Duration,
    /// Key prefix. Processes with the same prefix contend for the same keys.
    #[arg(long, value_name = "TEXT", default_value = "load")]
    pub prefix: String,
    /// Inject a leader fault halfway through, by default `kill`. Requires `--local-cluster` or
    /// `--pids`.
    #[arg(long, value_name = "FAULT", num_args = 0..=1, default_missing_value = "kill")]
    pub chaos: Option<Fault>,
    /// With `--chaos`: inject the fault this far into the measurement instead; a number means seconds.
    #[arg(long, value_name = "DURATION", requires = "chaos", value_parser = duration(0.001..=DAY_S, SECONDS))]
    pub chaos_at: Option<Duration>,
    /// With `--chaos`: the nodes' process IDs, in slot order.
    #[arg(
        long,
        value_name = "PID",
        value_parser = list(number(1..=i32::MAX as u32)),
        requires = "chaos",
        conflicts_with = "local_cluster"
    )]
    pub pids: Vec<List<u32>>,
    /// Fail if any key has waiters but no holder for longer than this; a number means milliseconds.
    #[arg(long, value_name = "DURATION", visible_alias = "gap-at-most", value_parser = whole(0..=86_400_000, MILLISECONDS))]
    pub stall_at_most: Option<u64>,
    /// Fail if more than this many calls fail.
    #[arg(long, value_name = "N", value_parser = number(0..=u64::MAX))]
    pub failed_at_most: Option<u64>,
    /// Record every grant in this file (38 bytes each) for the `merge` command to cross-check.
    #[arg(long, value_name = "FILE")]
    pub history: Option<PathBuf>,
    #[command(flatten)]
    pub output: Output,
}

/// Maximum connections per process.
pub const CONNECTIONS_MAX: u32 = 20_000;
const DAY_S: f64 = 86_400.0;
/// Maximum acquires per second and process.
const RATE_MAX: u64 = 1_000_000;
/// Maximum keys with `--skew`, whose table takes 8 bytes per key.
const SKEWED_KEYS_MAX: u32 = 10_000_000;

impl Common {
    fn check(&self, nodes: usize) -> Result<(), String> {
        check_keys(&self.prefix, self.hold, self.lease)?;
        if self.chaos_at >= Some(self.seconds) {
            return Err("--chaos-at must be less than --seconds".to_owned());
        }
        match self.chaos.filter(|_| self.local_cluster.is_none()) {
            Some(Fault::Transfer) => Err("--chaos transfer requires --local-cluster".to_owned()),
            Some(_) if items(&self.pids).len() != nodes => Err(format!(
                "--chaos requires --local-cluster, or --pids with the process IDs of all {nodes} \
                 nodes in slot order"
            )),
            Some(_) if nodes == 1 => Err("--chaos requires a cluster".to_owned()),
            _ => Ok(()),
        }
    }
}

fn check_keys(prefix: &str, hold: Duration, lease: Duration) -> Result<(), String> {
    if hold >= lease {
        return Err("--hold must be shorter than --lease".to_owned());
    }
    // The longest key that a scenario can use.
    let key = format!("{prefix}-{}", u32::MAX);
    ticketing_client::sans_io::Keys::one(key.into())
        .map(drop)
        .map_err(|error| format!("--prefix gives invalid keys: {error}"))
}

/// Parses the `--json` of `merge`.
///
/// # Errors
/// The file holds the result of one run. In `merge --json a.json b.json c.json`, that is meant as an
/// input.
pub fn merged_file(text: &str) -> Result<PathBuf, String> {
    let path = output_file(text)?;
    let bytes = path
        .is_file()
        .then(|| read_up_to(&path, REPORT_MIB_MAX).ok())
        .flatten();
    let report = bytes.and_then(|it| serde_json::from_slice::<serde_json::Value>(&it).ok());
    match report.and_then(|it| Some(it["commands"].as_array()?.len())) {
        Some(1) => Err(
            "this would overwrite the result of a run; name a new file, or put --json last to print JSON".to_owned(),
        ),
        _ => Ok(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn merge_does_not_overwrite_the_result_of_a_run() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        for (commands, is_allowed) in [(vec!["a"], false), (vec!["a", "b"], true)] {
            std::fs::write(
                path,
                serde_json::json!({ "commands": commands }).to_string(),
            )
            .unwrap();
            for flag in ["--json", "--html"] {
                let parsed = Cli::try_parse_from(["loadgen", "merge", flag, path, "x", "y"]);
                assert_eq!(parsed.is_ok(), is_allowed, "{flag}");
            }
        }
    }
}
