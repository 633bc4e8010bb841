//! The consensus role by itself: the server's own, on its executor, with the real log in `memory` durability, fed
//! over the real lanes by one driver in place of the shards. No sockets, no lock table.
//!
//! Every command is one log entry. The driver holds a number of keys and hands each one over as soon as the log has
//! granted it: a Release and a Grant, neighbours in one message, as a shard proposes them. What comes back is
//! checked: each command once, in the order proposed, each under the next index. At the end the log is opened anew, and
//! must end with the last of them.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use ticketing::channels::flags::NodeSignals;
use ticketing::channels::messages::{Committed, FromConsensus, Lead, SnapshotChunk, ToConsensus};
use ticketing::channels::{Doorbell, Receiver, Sender, lane};
use ticketing::limits::{
    COMMITTED_MESSAGES_WAITING, PROPOSAL_MESSAGES, SNAPSHOT_CHUNKS_WAITING,
    SNAPSHOT_LOCKS_PER_CHUNK, SNAPSHOT_LOG_BYTES_DEFAULT, SNAPSHOT_LOG_ENTRIES_DEFAULT,
};
use ticketing::locks::{Command, HeldLock, Proposals, Shape};
use ticketing::metrics::counters::ConsensusCounters;
use ticketing::replica::{self, SnapshotPolicy};
use ticketing::runtime::{Clock, Executor, allowed_cores};
use ticketing_bench::machine::{Awake, Machine};
use ticketing_bench::report::median;
use ticketing_raftlog::{DataDir, Durability, LogIndex, OpenOptions, Opened, Term};

/// What the role has to reach.
const LEAST_COMMANDS_PER_S: f64 = 1_000_000.0;
const LEASE_MS: u32 = 30_000;
/// Messages taken in before what they led to is sent, as a shard does.
const MESSAGES_PER_ROUND: usize = 256;
/// A lane that stays full for that long is taken for stuck.
const ROOM_WITHIN: Duration = Duration::from_secs(10);
/// The role's thread.
const ROLE: &str = "consensus";

/// Measures the consensus role alone, and fails below 1,000,000 commands a second.
#[derive(Parser)]
struct Args {
    /// Keys that are handed over at the same time, by turns; each has two commands on their way. The figure of the
    /// first is judged.
    #[arg(long, value_delimiter = ',', default_value = "512,64,4096", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    keys: Vec<u32>,
    /// Measured parts of each; the median counts.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    parts: u32,
    /// Milliseconds of each part.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    part_ms: u64,
    /// Where the temporary data folder goes.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    data_root: std::path::PathBuf,
    /// Prints the figure and does not judge it.
    #[arg(long)]
    no_bound: bool,
    /// `cargo bench` says so.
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
    let machine = Machine::look(&args.data_root, &awake)?;
    println!("the consensus role alone, memory durability; {machine}");
    println!(
        "{:>12} {:>12} {:>8} {:>14} {:>6} {:>10}",
        "keys at once", "commands/s", "a batch", "ns a command", "busy", "snapshots"
    );
    let mut judged = None;
    for &keys in &args.keys {
        let median = measure(args, keys)?;
        judged.get_or_insert(median);
    }
    println!("medians; ns and busy: CPU time of the role's thread, a command and of the time");
    match judged {
        Some(rate) if rate < LEAST_COMMANDS_PER_S && !args.no_bound => Err(format!(
            "{rate:.0} commands/s in the first line, at least {LEAST_COMMANDS_PER_S:.0} are wanted"
        )
        .into()),
        _ => Ok(()),
    }
}

/// One part of a run.
struct Part {
    commands_per_s: f64,
    commands_in_batch: f64,
    ns_per_command: f64,
    busy: f64,
}

/// A role from start to end; prints a line and gives the median of its commands per second.
fn measure(args: &Args, keys: u32) -> Result<f64, Box<dyn Error>> {
    let folder = tempfile::Builder::new()
        .prefix("ticketing-consensus-")
        .tempdir_in(&args.data_root)?;
    let counters = Arc::new(ConsensusCounters::new(1));
    let signals = Arc::new(NodeSignals::default());
    let (role, mut driver) = start(folder.path(), &counters, &signals, keys)?;
    driver.until_ready()?;
    let time = Duration::from_millis(args.part_ms);
    driver.run_for(time)?;
    let mut parts = Vec::new();
    for _ in 0..args.parts {
        let before = (driver.committed, counters.batches.get(), cpu_of(ROLE)?);
        let took = driver.run_for(time)?.as_secs_f64();
        let commands = (driver.committed - before.0) as f64;
        let cpu = cpu_of(ROLE)?.saturating_sub(before.2).as_secs_f64();
        parts.push(Part {
            commands_per_s: commands / took,
            commands_in_batch: commands / (counters.batches.get() - before.1).max(1) as f64,
            ns_per_command: cpu * 1e9 / commands,
            busy: cpu / took,
        });
    }
    driver.stop(&signals)?;
    role.join()?;
    let recovered = open(folder.path())?.recovery.last_index;
    if recovered != driver.last_index {
        return Err(format!("the log ends at {recovered}, not at {}", driver.last_index).into());
    }
    let median = |of: fn(&Part) -> f64| median(parts.iter().map(of).collect());
    println!(
        "{keys:>12} {:>12.0} {:>8.0} {:>14.0} {:>4.0} % {:>10}",
        median(|part| part.commands_per_s),
        median(|part| part.commands_in_batch),
        median(|part| part.ns_per_command),
        100.0 * median(|part| part.busy),
        counters.snapshots.get()
    );
    Ok(median(|part| part.commands_per_s))
}

/// Opens the log below `folder` as a single node does.
fn open(folder: &Path) -> Result<Opened, Box<dyn Error>> {
    let options = OpenOptions {
        durability: Durability::Memory,
        now_unix_s: SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs(),
        ..OpenOptions::default()
    };
    Ok(DataDir::open_single(&folder.join("data"), &options)?)
}

/// Starts the role with a new log below `folder`, on a core of its own.
fn start(
    folder: &Path,
    counters: &Arc<ConsensusCounters>,
    signals: &Arc<NodeSignals>,
    keys: u32,
) -> Result<(Executor, Driver), Box<dyn Error>> {
    let opened = open(folder)?;
    let (role_bell, driver_bell) = (Doorbell::new(), Doorbell::new());
    let (to_role, from_shards) = lane(PROPOSAL_MESSAGES, &role_bell);
    let (to_snapshot, snapshot_chunks) = lane(SNAPSHOT_CHUNKS_WAITING, &role_bell);
    let (to_driver, from_role) = lane(COMMITTED_MESSAGES_WAITING, &driver_bell);
    let setup = replica::Setup {
        clock: Clock::start(),
        key_seed: 0,
        durability: Durability::Memory,
        node_id: opened.identity.node_id,
        hard_state: opened.hard_state,
        hard_state_store: opened.store,
        folder: opened.data_dir,
        log: opened.log,
        snapshot: opened.snapshot,
        snapshots: SnapshotPolicy {
            log_bytes: SNAPSHOT_LOG_BYTES_DEFAULT,
            log_entries: SNAPSHOT_LOG_ENTRIES_DEFAULT,
        },
        last: (opened.recovery.last_index, opened.recovery.last_term),
        doorbell: Arc::clone(&role_bell),
        from_shards,
        snapshot_chunks,
        to_shards: vec![to_driver],
        counters: Arc::clone(counters),
        signals: Arc::clone(signals),
        cluster: None,
    };
    let core = allowed_cores().pop();
    let role = Executor::spawn(ROLE, core, move || replica::run(setup))?;
    let driver = Driver {
        bell: driver_bell,
        role_bell,
        from_role,
        to_role,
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
    Ok((role, driver))
}

/// In place of the shards.
struct Driver {
    bell: Arc<Doorbell>,
    role_bell: Arc<Doorbell>,
    from_role: Receiver<FromConsensus>,
    to_role: Sender<ToConsensus>,
    to_snapshot: Sender<SnapshotChunk>,
    term: Term,
    keys: Vec<Vec<u8>>,
    /// Of each key; 0 before its first grant.
    tokens: Vec<u64>,
    /// The next round's.
    proposals: Proposals,
    /// Commands, since the start.
    proposed: u64,
    /// Those that came back.
    committed: u64,
    last_index: LogIndex,
    /// No more is proposed.
    stopping: bool,
    ended: bool,
}

impl Driver {
    /// Waits until the role leads, then asks for every key.
    fn until_ready(&mut self) -> Result<(), Box<dyn Error>> {
        while self.term == Term(0) {
            self.round()?;
        }
        for key in &self.keys {
            let lease_ms = LEASE_MS;
            self.proposals.push(Command::Grant { key, lease_ms });
        }
        self.send_proposals()
    }

    /// Hands keys over for that long; gives how long it was.
    fn run_for(&mut self, time: Duration) -> Result<Duration, Box<dyn Error>> {
        let begin = Instant::now();
        while begin.elapsed() < time {
            self.round()?;
        }
        Ok(begin.elapsed())
    }

    /// Ends the role in order, once everything on its way has come back.
    fn stop(&mut self, signals: &NodeSignals) -> Result<(), Box<dyn Error>> {
        self.stopping = true;
        while self.committed < self.proposed {
            self.round()?;
        }
        signals.ask_to_stop();
        self.role_bell.ring();
        self.tell(ToConsensus::Quiet { active: false })?;
        while !self.ended {
            self.round()?;
        }
        Ok(())
    }

    /// Waits for a message, takes in what there is, and sends what it led to as one.
    fn round(&mut self) -> Result<(), Box<dyn Error>> {
        let Some(first) = self.from_role.recv_parked(&self.bell) else {
            return Err("the consensus role has ended by itself".into());
        };
        self.take(first)?;
        for _ in 1..MESSAGES_PER_ROUND {
            match self.from_role.try_recv() {
                Some(message) => self.take(message)?,
                None => break,
            }
        }
        self.send_proposals()
    }

    fn take(&mut self, message: FromConsensus) -> Result<(), Box<dyn Error>> {
        match message {
            FromConsensus::Committed(committed) => self.apply(&committed),
            FromConsensus::Barrier { index } => self.tell(ToConsensus::Reached { index }),
            FromConsensus::Lead(Lead::Ready(term)) => {
                self.term = term;
                Ok(())
            }
            FromConsensus::Snapshot { index } => self.cut(index),
            FromConsensus::End => {
                self.ended = true;
                Ok(())
            }
            other => Err(format!("not expected of a single node: {other:?}").into()),
        }
    }

    /// Checks what is committed, and hands each key over that was granted.
    fn apply(&mut self, committed: &Committed) -> Result<(), Box<dyn Error>> {
        for record in &committed.records {
            let entry = committed.lie_in.record(record.offset);
            if entry.index != self.last_index.next() && self.committed > 0 {
                return Err(format!("{} right behind {}", entry.index, self.last_index).into());
            }
            self.last_index = entry.index;
            let (place, is_grant) = self.next_expected();
            let (key, token) = (&self.keys[place], self.tokens[place]);
            let expected = match is_grant {
                true => Command::Grant {
                    key,
                    lease_ms: LEASE_MS,
                },
                false => Command::Release { key, token },
            };
            if Command::decode(entry.payload) != Ok(expected) {
                return Err(format!("not {expected:?} at {}", entry.index).into());
            }
            self.committed += 1;
            if is_grant {
                let token = entry.index.0;
                self.tokens[place] = token;
                if !self.stopping {
                    let lease_ms = LEASE_MS;
                    self.proposals.push_pair(
                        Command::Release { key, token },
                        Command::Grant { key, lease_ms },
                    );
                }
            }
        }
        Ok(())
    }

    /// Which key comes back next, and whether granted: first each is granted once, then each is released and
    /// granted, round and round, as everything comes back in the order in which it was proposed.
    fn next_expected(&self) -> (usize, bool) {
        let keys = self.keys.len() as u64;
        match self.committed.checked_sub(keys) {
            None => (self.committed as usize, true),
            Some(behind) => ((behind / 2 % keys) as usize, behind % 2 == 1),
        }
    }

    fn send_proposals(&mut self) -> Result<(), Box<dyn Error>> {
        if self.proposals.is_empty() {
            return Ok(());
        }
        let proposals = std::mem::take(&mut self.proposals);
        self.proposed += proposals.len() as u64;
        self.tell(ToConsensus::Proposals {
            shard: 0,
            term: self.term,
            proposals,
            since_us: 0,
        })
    }

    /// The lane has room for a message for each that came: what is on its way is bounded by the keys.
    fn tell(&self, message: ToConsensus) -> Result<(), Box<dyn Error>> {
        let mut message = message;
        let until = Instant::now() + ROOM_WITHIN;
        while let Err(back) = self.to_role.try_send(message) {
            if Instant::now() > until {
                return Err(format!("no room in the lane for {ROOM_WITHIN:?}").into());
            }
            message = back;
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Gives what is held to a snapshot, as a shard does: all keys that are granted now.
    fn cut(&self, index: LogIndex) -> Result<(), Box<dyn Error>> {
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
                }
                .encode(&mut bytes);
            }
            let mut chunk = SnapshotChunk {
                index,
                locks: locks.len() as u32,
                bytes,
                more: number < last,
            };
            let until = Instant::now() + ROOM_WITHIN;
            while let Err(back) = self.to_snapshot.try_send(chunk) {
                if Instant::now() > until {
                    return Err(format!("no room for a snapshot for {ROOM_WITHIN:?}").into());
                }
                chunk = back;
                std::thread::yield_now();
            }
        }
        Ok(())
    }
}

/// CPU time so far of the thread of this process that has that name.
fn cpu_of(thread: &str) -> Result<Duration, Box<dyn Error>> {
    for task in fs::read_dir("/proc/self/task")? {
        let task = task?.path();
        if fs::read_to_string(task.join("comm"))?.trim_end() == thread {
            let times = fs::read_to_string(task.join("schedstat"))?;
            let on_cpu = times.split_ascii_whitespace().next().unwrap_or_default();
            return Ok(Duration::from_nanos(on_cpu.parse()?));
        }
    }
    Err(format!("there is no thread named {thread}").into())
}
