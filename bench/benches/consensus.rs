//! Measures the replica alone, with its real executor, channels and log (`memory` durability).
//!
//! A driver replaces the shards. Whenever a key is granted, it proposes a lock handoff: a Release
//! followed by a Grant. It checks that commands commit exactly once, in order and at consecutive
//! indexes, and that the reopened log ends at the last one.

use std::error::Error;

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use ticketing::channels::flags::NodeFlags;
use ticketing::channels::messages::{
    Committed, FromReplica, LeaderState, SnapshotChunk, ToReplica,
};
use ticketing::channels::{Doorbell, Receiver, Sender, channel};
use ticketing::limits::{
    COMMITTED_MESSAGES_WAITING, PROPOSAL_MESSAGES, SNAPSHOT_CHUNKS_WAITING,
    SNAPSHOT_LOCKS_PER_CHUNK, SNAPSHOT_LOG_BYTES_DEFAULT, SNAPSHOT_LOG_ENTRIES_DEFAULT,
};
use ticketing::locks::{Command, HeldLock, Proposals, Shape};
use ticketing::metrics::counters::ReplicaCounters;
use ticketing::replica::{self, SnapshotPolicy};
use ticketing::runtime::{Clock, Executor, allowed_cores};
use ticketing::server::replica_driver;
use ticketing_bench::machine::{Awake, describe};
use ticketing_bench::median;
use ticketing_raftlog::{DataDir, Durability, LogIndex, OpenOptions, Opened, Term};

const COMMANDS_PER_S_MIN: f64 = 1_000_000.0;
const LEASE_MS: u32 = 30_000;
/// The driver handles up to this many messages before sending its proposals, as a shard does.
const MESSAGES_PER_ROUND: usize = 256;
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
const THREAD_NAME: &str = "consensus";

/// Benchmark the Raft loop and log in isolation. Fails below 1,000,000 commands/s.
#[derive(Parser)]
struct Args {
    /// The numbers of keys to benchmark with. Each key has two commands in flight. The minimum rate
    /// is enforced only for the first number.
    #[arg(long, value_delimiter = ',', default_value = "512,64,4096", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    keys: Vec<u32>,
    /// Samples per key count; the median is reported.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    parts: u32,
    /// Milliseconds per sample.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    part_ms: u64,
    /// Parent of the temporary data directory.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    data_root: std::path::PathBuf,
    /// Do not fail if the rate is below the minimum.
    #[arg(long)]
    no_bound: bool,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("consensus: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<(), Box<dyn Error>> {
    let awake = Awake::keep(true);
    let machine = describe(&args.data_root, &awake)?;
    println!("replica only, memory durability; {machine}");
    println!(
        "{:>12} {:>12} {:>8} {:>14} {:>6} {:>10}",
        "keys", "commands/s", "batch", "CPU ns/command", "busy", "snapshots"
    );
    let mut first_rate = None;
    for &keys in &args.keys {
        let median = measure(args, keys)?;
        first_rate.get_or_insert(median);
    }
    println!("values are medians; CPU time and utilization (busy) are those of the Raft thread");
    match first_rate {
        Some(rate) if rate < COMMANDS_PER_S_MIN && !args.no_bound => Err(format!(
            "{rate:.0} commands/s is below the floor of {COMMANDS_PER_S_MIN:.0}"
        )
        .into()),
        _ => Ok(()),
    }
}

struct Sample {
    commands_per_s: f64,
    commands_in_batch: f64,
    ns_per_command: f64,
    busy: f64,
}

/// Benchmarks a fresh Raft loop, prints one table row and returns the median commands per second.
fn measure(args: &Args, keys: u32) -> Result<f64, Box<dyn Error>> {
    let dir = tempfile::Builder::new()
        .prefix("ticketing-consensus-")
        .tempdir_in(&args.data_root)?;
    let counters = Arc::new(ReplicaCounters::new(1));
    let signals = Arc::new(NodeFlags::default());
    let (executor, mut driver) = start(dir.path(), &counters, &signals, keys)?;
    driver.until_ready()?;
    let time = Duration::from_millis(args.part_ms);
    driver.run_for(time)?;
    let mut parts = Vec::new();
    for _ in 0..args.parts {
        let before = (
            driver.committed,
            counters.batches.get(),
            cpu_of(THREAD_NAME)?,
        );
        let elapsed = driver.run_for(time)?.as_secs_f64();
        let commands = (driver.committed - before.0) as f64;
        let cpu = cpu_of(THREAD_NAME)?.saturating_sub(before.2).as_secs_f64();
        parts.push(Sample {
            commands_per_s: commands / elapsed,
            commands_in_batch: commands / (counters.batches.get() - before.1).max(1) as f64,
            ns_per_command: cpu * 1e9 / commands,
            busy: cpu / elapsed,
        });
    }
    driver.stop(&signals)?;
    executor.join()?;
    let recovered = open(dir.path())?.recovery.last_index;
    if recovered != driver.last_index {
        return Err(format!(
            "the recovered log ends at index {recovered}, expected {}",
            driver.last_index
        )
        .into());
    }
    let median = |field: fn(&Sample) -> f64| median(parts.iter().map(field));
    println!(
        "{keys:>12} {:>12.0} {:>8.0} {:>14.0} {:>4.0} % {:>10}",
        median(|sample| sample.commands_per_s),
        median(|sample| sample.commands_in_batch),
        median(|sample| sample.ns_per_command),
        100.0 * median(|sample| sample.busy),
        counters.snapshots.get()
    );
    Ok(median(|sample| sample.commands_per_s))
}

fn open(dir: &Path) -> Result<Opened, Box<dyn Error>> {
    let options = OpenOptions {
        durability: Durability::Memory,
        now_unix_s: SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs(),
        ..OpenOptions::default()
    };
    Ok(DataDir::open_single(&dir.join("data"), &options)?)
}

/// Starts the Raft loop on a thread pinned to a core, with a new log.
fn start(
    dir: &Path,
    counters: &Arc<ReplicaCounters>,
    signals: &Arc<NodeFlags>,
    keys: u32,
) -> Result<(Executor, Driver), Box<dyn Error>> {
    let opened = open(dir)?;
    let (replica_bell, driver_bell) = (Doorbell::new(), Doorbell::new());
    let (to_replica, from_shards) = channel(PROPOSAL_MESSAGES, &replica_bell);
    let (to_snapshot, snapshot_chunks) = channel(SNAPSHOT_CHUNKS_WAITING, &replica_bell);
    let (to_driver, from_replica) = channel(COMMITTED_MESSAGES_WAITING, &driver_bell);
    let setup = replica::Setup {
        opened,
        key_seed: 0,
        durability: Durability::Memory,
        scrub: Default::default(),
        disk_timeout_ms: ticketing::limits::DISK_TIMEOUT_MS_DEFAULT,
        snapshots: SnapshotPolicy {
            catch_up_bytes: 0,
            log_bytes: SNAPSHOT_LOG_BYTES_DEFAULT,
            log_entries: SNAPSHOT_LOG_ENTRIES_DEFAULT,
        },
        doorbell: Arc::clone(&replica_bell),
        from_shards,
        snapshot_chunks,
        to_shards: vec![to_driver],
        counters: Arc::clone(counters),
        flags: Arc::clone(signals),
        cluster: None,
    };
    let core = allowed_cores().pop();
    let executor = Executor::spawn(THREAD_NAME, core, move || {
        replica_driver::run(setup, Clock::start(), None)
    })?;
    let driver = Driver {
        bell: driver_bell,
        replica_bell,
        from_replica,
        to_replica,
        to_snapshot,
        term: Term(0),
        keys: (0..keys)
            .map(|n| format!("sale/2026-07/seat-{n:07}").into_bytes())
            .collect(),
        tokens: vec![0; keys as usize],
        proposals: Proposals::new(),
        proposed: 0,
        committed: 0,
        last_index: LogIndex(0),
        stopping: false,
        ended: false,
    };
    Ok((executor, driver))
}

/// Stands in for the shards.
struct Driver {
    bell: Arc<Doorbell>,
    replica_bell: Arc<Doorbell>,
    from_replica: Receiver<FromReplica>,
    to_replica: Sender<ToReplica>,
    to_snapshot: Sender<SnapshotChunk>,
    term: Term,
    keys: Vec<Vec<u8>>,
    /// The current fencing token of each key, or 0 before its first grant.
    tokens: Vec<u64>,
    /// Proposals not yet sent.
    proposals: Proposals,
    proposed: u64,
    committed: u64,
    last_index: LogIndex,
    stopping: bool,
    ended: bool,
}

impl Driver {
    /// Waits for the replica to become leader, then proposes a grant for every key.
    fn until_ready(&mut self) -> Result<(), Box<dyn Error>> {
        while self.term == Term(0) {
            self.round()?;
        }
        for key in &self.keys {
            let lease_ms = LEASE_MS;
            self.proposals.push(Command::Grant {
                key,
                lease_ms,
                attempt: None,
            });
        }
        self.send_proposals()
    }

    /// Releases and re-grants locks for at least `time`, and returns the elapsed time.
    fn run_for(&mut self, time: Duration) -> Result<Duration, Box<dyn Error>> {
        let begin = Instant::now();
        while begin.elapsed() < time {
            self.round()?;
        }
        Ok(begin.elapsed())
    }

    /// Waits for all proposals to commit, then shuts the replica down.
    fn stop(&mut self, signals: &NodeFlags) -> Result<(), Box<dyn Error>> {
        self.stopping = true;
        while self.committed < self.proposed {
            self.round()?;
        }
        signals.request_shutdown();
        self.replica_bell.ring();
        self.send(ToReplica::Idle { active: false })?;
        while !self.ended {
            self.round()?;
        }
        Ok(())
    }

    /// Handles a batch of messages and sends the resulting proposals together.
    fn round(&mut self) -> Result<(), Box<dyn Error>> {
        let Some(first) = self.from_replica.recv_parked(&self.bell) else {
            return Err("the replica exited unexpectedly".into());
        };
        self.handle(first)?;
        for _ in 1..MESSAGES_PER_ROUND {
            match self.from_replica.try_recv() {
                Some(message) => self.handle(message)?,
                None => break,
            }
        }
        self.send_proposals()
    }

    fn handle(&mut self, message: FromReplica) -> Result<(), Box<dyn Error>> {
        match message {
            FromReplica::Committed(committed) => self.apply(&committed),
            FromReplica::Barrier { index } => self.send(ToReplica::BarrierReached { index }),
            FromReplica::LeaderState(LeaderState::Ready(term)) => {
                self.term = term;
                Ok(())
            }
            FromReplica::LeaderState(_) => Ok(()),
            FromReplica::Snapshot { index } => self.capture_snapshot(index),
            FromReplica::End => {
                self.ended = true;
                Ok(())
            }
            other => Err(format!("unexpected message from a single node: {other:?}").into()),
        }
    }

    /// Checks the committed entries. For each grant, proposes its release and a new grant.
    fn apply(&mut self, committed: &Committed) -> Result<(), Box<dyn Error>> {
        for record in &committed.records {
            let entry = committed.buffer.record(record.offset);
            if entry.index != self.last_index.next() && self.committed > 0 {
                return Err(format!(
                    "committed indexes must be consecutive, but index {} came directly after \
                     {}",
                    entry.index, self.last_index
                )
                .into());
            }
            self.last_index = entry.index;
            let (key_index, is_grant) = self.next_expected();
            let (key, token) = (&self.keys[key_index], self.tokens[key_index]);
            let expected = match is_grant {
                true => Command::Grant {
                    key,
                    lease_ms: LEASE_MS,
                    attempt: None,
                },
                false => Command::Release { key, token },
            };
            if Command::decode(entry.payload) != Ok(expected) {
                return Err(format!("expected {expected:?} at index {}", entry.index).into());
            }
            self.committed += 1;
            if is_grant {
                let token = entry.index.0;
                self.tokens[key_index] = token;
                if !self.stopping {
                    let lease_ms = LEASE_MS;
                    self.proposals.push_pair(
                        Command::Release { key, token },
                        Command::Grant {
                            key,
                            lease_ms,
                            attempt: None,
                        },
                    );
                }
            }
        }
        Ok(())
    }

    /// The key of the next commit, and whether it is a grant. Each key is first granted once; after
    /// that, keys are released and granted round-robin.
    fn next_expected(&self) -> (usize, bool) {
        let keys = self.keys.len() as u64;
        match self.committed.checked_sub(keys) {
            None => (self.committed as usize, true),
            Some(since_setup) => ((since_setup / 2 % keys) as usize, since_setup % 2 == 1),
        }
    }

    fn send_proposals(&mut self) -> Result<(), Box<dyn Error>> {
        if self.proposals.is_empty() {
            return Ok(());
        }
        let proposals = std::mem::take(&mut self.proposals);
        self.proposed += proposals.len() as u64;
        self.send(ToReplica::Proposals {
            shard: 0,
            term: self.term,
            proposals,
            since_us: 0,
        })
    }

    fn send(&self, message: ToReplica) -> Result<(), Box<dyn Error>> {
        let mut message = message;
        let deadline = Instant::now() + SEND_TIMEOUT;
        while let Err(rejected) = self.to_replica.try_send(message) {
            if Instant::now() > deadline {
                return Err(
                    format!("the proposal channel stayed full for {SEND_TIMEOUT:?}").into(),
                );
            }
            message = rejected;
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Sends the held locks for a snapshot, as a shard would.
    fn capture_snapshot(&self, index: LogIndex) -> Result<(), Box<dyn Error>> {
        let held: Vec<_> = self.keys.iter().zip(&self.tokens).collect();
        let chunks = held.chunks(SNAPSHOT_LOCKS_PER_CHUNK as usize);
        let last = chunks.len() - 1;
        for (number, locks) in chunks.enumerate() {
            let mut bytes = Vec::new();
            for (key, token) in locks {
                HeldLock {
                    key,
                    shape: Shape::Lock,
                    token: **token,
                    lease_ms: LEASE_MS,
                    left_ms: LEASE_MS,
                    attempt: None,
                }
                .encode(&mut bytes);
            }
            let mut chunk = SnapshotChunk {
                index,
                locks: locks.len() as u32,
                bytes,
                more: number < last,
            };
            let deadline = Instant::now() + SEND_TIMEOUT;
            while let Err(rejected) = self.to_snapshot.try_send(chunk) {
                if Instant::now() > deadline {
                    return Err(
                        format!("the snapshot channel stayed full for {SEND_TIMEOUT:?}").into(),
                    );
                }
                chunk = rejected;
                std::thread::yield_now();
            }
        }
        Ok(())
    }
}

/// The CPU time of this process's thread with the given name.
fn cpu_of(thread: &str) -> Result<Duration, Box<dyn Error>> {
    for task in procfs::process::Process::myself()?.tasks()? {
        let task = task?;
        if task.stat()?.comm == thread {
            return Ok(Duration::from_nanos(task.schedstat()?.sum_exec_runtime));
        }
    }
    Err(format!("there is no thread named {thread}").into())
}
