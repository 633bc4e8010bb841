//! Three `sync` nodes against the in-memory responder and the fair limit, or against another build, with the raw client.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use ticketing_harness::admin::metric;
use ticketing_harness::process::{stdout_of, temp_dir};
use ticketing_harness::{Cluster, RawClient};

use crate::machine::{Repeats, thread_cpu_time, with_steal};
use crate::measure::{RAMP_UP, Workload};
use crate::raw_client::Driver;
use crate::{Result, format_number, median, published, spread};

/// How long each grant of [`Load::HeldKey`] is held.
pub const HELD_KEY_HOLD: Duration = Duration::from_millis(2);
/// The requests that [`Load::Pipelined`] keeps in flight.
pub const PIPELINED_TASKS: u32 = 4 * 1_024;

/// A closed-loop load. Each task has its own key unless stated otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Load {
    /// 4 connections, 1,024 tasks each
    Pipelined,
    /// 16 connections, 32 tasks each
    Shallow,
    /// 1,000 connections, one task each
    Connections,
    /// 1,000 connections, Zipf 0.99
    Zipf,
    /// one task
    Lone,
    /// one key, 256 waiters
    HotKey,
    /// one key, 256 waiters, 2 ms hold
    HeldKey,
}

impl Load {
    /// The label in tables, which is also the command-line help.
    pub fn description(self) -> String {
        let value = self.to_possible_value();
        value
            .and_then(|it| Some(it.get_help()?.to_string()))
            .unwrap_or_default()
    }

    /// Connects and runs the ramp-up.
    fn start(self, connect: impl Fn(usize) -> Result<RawClient>) -> Result<Driver> {
        let own_keys = |keys: u32| Workload {
            tasks: keys as usize,
            keys,
            ..Workload::uncontended()
        };
        let (connections, workload, hold) = match self {
            Self::Pipelined => (4, own_keys(PIPELINED_TASKS), Duration::ZERO),
            Self::Shallow => (16, own_keys(16 * 32), Duration::ZERO),
            Self::Connections => (1_000, own_keys(1_000), Duration::ZERO),
            Self::Zipf => (1_000, Workload::skewed(1), Duration::ZERO),
            Self::Lone => (1, own_keys(1), Duration::ZERO),
            Self::HotKey => (
                Workload::hot_key().tasks,
                Workload::hot_key(),
                Duration::ZERO,
            ),
            Self::HeldKey => (
                Workload::hot_key().tasks,
                Workload::hot_key(),
                HELD_KEY_HOLD,
            ),
        };
        let clients = (0..connections).map(connect).collect::<Result<_>>()?;
        let mut driver = Driver::new(clients, workload, hold)?;
        driver.run_for(RAMP_UP, workload.ramp_up_pairs)?;
        Ok(driver)
    }
}

/// One measurement. The responder has no CPU times or batches.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    /// Counts only pairs whose acquire and release both succeeded.
    pub pairs_per_s: f64,
    /// Busy replies per second.
    pub busy_per_s: f64,
    /// CPU microseconds per pair of all the leader's shard threads together.
    pub shard_us: f64,
    /// CPU microseconds per pair of the leader's consensus thread.
    pub consensus_us: f64,
    /// Pairs per write to the leader's log.
    pub pairs_per_batch: f64,
}

/// Consecutive measurements of one load.
#[derive(Clone, Debug)]
pub struct Trial {
    /// The load of all.
    pub load: Load,
    /// The build under test.
    pub own: Sample,
    /// The responder and the fair limit, or else the baseline build.
    pub references: Vec<Sample>,
}

/// A running service to measure.
pub enum Subject {
    /// See [`crate::responder`].
    Responder(SocketAddr),
    /// The client connects only to the leader, with these tokens.
    Cluster(Box<Cluster>, Vec<String>),
}

impl Subject {
    /// The labels of [`Self::responders`].
    pub const RESPONDERS: [&str; 2] = ["responder", "fair limit"];

    /// Starts the in-memory responder and the durable one.
    pub fn responders() -> Result<Vec<Self>> {
        let start = |is_durable| Ok(Self::Responder(crate::responder::spawn(is_durable)?));
        [false, true].into_iter().map(start).collect()
    }

    /// Starts three nodes with default settings, apart from `shards` if given.
    pub fn cluster(binary: &Path, shards: Option<u16>) -> Result<Self> {
        Self::with_credentials(binary, shards, 0)
    }

    /// Like [`Self::cluster`], but the connections use this many named credentials in rotation. Each
    /// has four prefixes, of which the last matches.
    pub fn with_credentials(binary: &Path, shards: Option<u16>, credentials: u16) -> Result<Self> {
        let mut cluster = Cluster::with_defaults(temp_dir(), binary, &[])?;
        if let Some(shards) = shards {
            cluster.add_settings(&format!("shards = {shards}"))?;
        }
        let mut tokens = Vec::new();
        for name in (0..credentials).map(|it| it.to_string()) {
            let mut add = cluster.admin_command(&["credential", "add", &name, "--dir"]);
            let prefixes = ["events", "orders", "refund", Workload::uncontended().prefix];
            stdout_of(
                add.arg(cluster.root())
                    .args(prefixes.map(|it| format!("--prefix={it}/"))),
            )?;
            let file = cluster.root().join(format!("client-{name}/client.token"));
            tokens.push(std::fs::read_to_string(file)?.trim_end().to_owned());
        }
        if tokens.is_empty() {
            tokens.push(cluster.token("client"));
        }
        cluster.start_all()?;
        Ok(Self::Cluster(cluster.into(), tokens))
    }

    /// Ramps up and measures for `window`. Fails if the leader changes or a node exits.
    pub fn measure(&mut self, load: Load, window: Duration) -> Result<Sample> {
        match self {
            Self::Responder(address) => {
                let driver = load.start(|_| Ok(RawClient::try_connect(*address, b"")?))?;
                sample(driver, window, || Ok([0.0; 3]))
            }
            Self::Cluster(cluster, tokens) => sample_leader(cluster, tokens, load, window)
                .inspect_err(published::block)
                .map_err(|error| format!("{load:?}: {error}{}", cluster.log_tails()).into()),
        }
    }
}

/// Measures each load on each subject, the first of which is the build under test. Even rounds take
/// the subjects in reverse order.
pub fn round(
    number: u32,
    subjects: &mut [Subject],
    loads: &[Load],
    window: Duration,
    repeats: &mut Repeats,
) -> Result<Vec<Trial>> {
    let trial = |&load: &Load| {
        let mut samples = vec![Sample::default(); subjects.len()];
        let mut order = Vec::from_iter(subjects.iter_mut().zip(&mut samples));
        if number.is_multiple_of(2) {
            order.reverse();
        }
        for (subject, sample) in order {
            *sample = repeats.undisturbed(|| with_steal(|| subject.measure(load, window)))?;
        }
        let rates = Vec::from_iter(samples.iter().map(|it| format_number(it.pairs_per_s)));
        eprintln!(
            "round {number}, {load:?}: {} pairs/s",
            rates.join(" against ")
        );
        Ok(Trial {
            load,
            own: samples.remove(0),
            references: samples,
        })
    };
    loads.iter().map(trial).collect()
}

/// The median of `figure` over the trials of `load`.
pub fn median_of(trials: &[Trial], load: Load, figure: impl Fn(&Trial) -> f64) -> f64 {
    median(trials.iter().filter(|it| it.load == load).map(figure))
}

/// The loads that have at least one trial.
fn loads_in(trials: &[Trial]) -> impl Iterator<Item = Load> {
    let all = Load::value_variants().iter().copied();
    all.filter(|&load| trials.iter().any(|it| it.load == load))
}

/// A Markdown table of rates, and of ratios to the named `references`.
pub fn rate_table(trials: &[Trial], references: &[&str]) -> String {
    let mut table = "| load | pairs/s | Busy/s |".to_owned();
    for name in references {
        table += &format!(" {name}, pairs/s | ratio | range |");
    }
    table += &format!("\n|---|{}\n", "--:|".repeat(2 + 3 * references.len()));
    for load in loads_in(trials) {
        let of = |figure: &dyn Fn(&Trial) -> f64| format_number(median_of(trials, load, figure));
        let (rate, busy) = (of(&|it| it.own.pairs_per_s), of(&|it| it.own.busy_per_s));
        table += &format!("| {} | {rate} | {busy} |", load.description());
        for index in 0..references.len() {
            let theirs = |it: &Trial| it.references[index].pairs_per_s;
            let rounds = trials.iter().filter(|it| it.load == load);
            let ratios = spread(rounds.map(|it| it.own.pairs_per_s / theirs(it)));
            let [low, ratio, high] = ratios.map(format_number);
            table += &format!(" {} | {ratio} | {low} to {high} |", of(&theirs));
        }
        table += "\n";
    }
    table
}

/// A Markdown table of the leader's CPU time on one `side` of the trials.
pub fn cost_table(trials: &[Trial], side: fn(&Trial) -> Sample) -> String {
    let mut table = "| load | pairs/batch | shards, us/pair | us/batch | consensus, us/pair | \
                     us/batch |\n|---|--:|--:|--:|--:|--:|\n"
        .to_owned();
    let columns: [fn(Sample) -> f64; 5] = [
        |it| it.pairs_per_batch,
        |it| it.shard_us,
        |it| it.shard_us * it.pairs_per_batch,
        |it| it.consensus_us,
        |it| it.consensus_us * it.pairs_per_batch,
    ];
    for load in loads_in(trials) {
        let cells = columns.map(|of| format_number(median_of(trials, load, |it| of(side(it)))));
        table += &format!("| {} | {} |\n", load.description(), cells.join(" | "));
    }
    table
}

/// Measures `load` on the cluster's leader. The connections use the `tokens` in rotation.
pub fn sample_leader(
    cluster: &mut Cluster,
    tokens: &[String],
    load: Load,
    window: Duration,
) -> Result<Sample> {
    let leader = cluster.leader()?;
    let (address, identity) = (cluster.client_address(leader), cluster.fingerprint());
    let token = |index: usize| tokens[index % tokens.len()].as_bytes();
    let driver =
        load.start(|index| Ok(RawClient::try_connect_to(address, token(index), &identity)?))?;
    let cpu_us = |name| thread_cpu_time(cluster.pid(leader), name).map(|it| it.as_micros() as f64);
    let sample = sample(driver, window, || {
        let batches = metric(cluster.admin(leader), "log_batches") as f64;
        Ok([cpu_us("shard-")?, cpu_us("consensus")?, batches])
    })?;
    // Two nodes would carry on, and faster than three.
    if !(0..cluster.slots()).all(|slot| cluster.is_running(slot)) {
        return Err("a node exited".into());
    }
    Ok(sample)
}

/// `totals` returns the CPU microseconds of the shards and of consensus, and the batch count.
fn sample(
    mut driver: Driver,
    window: Duration,
    totals: impl Fn() -> Result<[f64; 3]>,
) -> Result<Sample> {
    let (before, start) = (totals()?, Instant::now());
    let counts = driver.run_for(window, 1)?;
    let (seconds, after) = (start.elapsed().as_secs_f64(), totals()?);
    driver.drain()?;
    let [shard_us, consensus_us, batches] = [0, 1, 2].map(|at| after[at] - before[at]);
    let pairs = counts.pairs as f64;
    Ok(Sample {
        pairs_per_s: pairs / seconds,
        busy_per_s: counts.busy as f64 / seconds,
        shard_us: shard_us / pairs,
        consensus_us: consensus_us / pairs,
        pairs_per_batch: if batches > 0.0 { pairs / batches } else { 0.0 },
    })
}
