//! The power loss loop and the invariants checked after each recovery.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use fastrand::Rng;
use ticketing_harness::history::{History, LEASE_S, own_key};
use ticketing_harness::{RawClient, Result, Server, try_wait_for};
use ticketing_protocol::Reply;

use crate::fuse::{SharedDisk, locked};
use crate::machine::{Machine, start_granting};
use crate::workload::{OWN_KEYS, work};

const WORKERS: u64 = 4;
/// Rounds 3, 9, 15, ... use `memory` durability. The choice is not random, so that even short runs
/// test this mode.
const MEMORY_EVERY: u64 = 6;
const MEMORY_AT: u64 = 3;
/// Rounds 2, 6, 10, ... also lose power during startup. Some of them, such as round 10, directly
/// follow a round that used `memory` durability.
const STARTUP_LOSS_EVERY: u64 = 4;
const STARTUP_LOSS_AT: u64 = 2;
const LOAD_MIN_MS: u64 = 30;
const LOAD_SPREAD_MS: u64 = 400;
const STARTUP_LOSS_MAX_MS: u64 = 120;
/// Small segments and frequent snapshots, so that power is often lost during segment rotation or
/// compaction.
const LOG_SMALL: &str =
    "segment_bytes = 65536\nsnapshot_log_bytes = 131072\nsnapshot_log_entries = 300\n";
const LOG_LARGE: &str = "segment_bytes = 1048576\n";
const LOCKS_LOST_WARNING: &str = "all locks were lost";

struct Trial {
    rng: Rng,
    highest_token: u64,
    is_memory: bool,
    totals: Totals,
}

#[derive(Debug, Default)]
struct Totals {
    sync_rounds: u64,
    memory_rounds: u64,
    startup_losses: u64,
    grants: usize,
    releases: usize,
    in_flight: usize,
    still_held: usize,
    torn_tails: usize,
    waits: usize,
    with_snapshot: usize,
}

/// The lock state reconstructed from the log after a power loss.
#[derive(Default)]
struct Log {
    /// The token of the last entry that the snapshot covers.
    snapshot: u64,
    last: u64,
    highest_token: u64,
    grants: BTreeMap<u64, String>,
    held: BTreeMap<String, u64>,
    may_lack_writes: bool,
}

/// Runs `rounds` rounds and returns the first invariant violation.
pub fn run(binary: &Path, seed: u64, rounds: u64) -> Result<(), String> {
    let mut rng = Rng::with_seed(seed);
    let mut machine = Machine::new(binary, rng.fork());
    let mut trial = Trial {
        rng,
        highest_token: 0,
        is_memory: false,
        totals: Totals::default(),
    };
    let started = Instant::now();
    let mut before = None;
    for round in 1..=rounds {
        before = Some(
            trial
                .round(&mut machine, round, before)
                .map_err(|error| format!("in round {round}: {error}"))?,
        );
    }
    machine
        .power_cycle("sync", LOG_SMALL, |_, mut server| {
            trial.recover(&mut server, before)
        })
        .map_err(|error| format!("after the last power loss: {error}"))?;
    println!("{:?}\n{:?}", trial.totals, machine.damage);
    if trial.totals.grants == 0 || machine.damage.lost + machine.damage.torn == 0 {
        return Err("no power loss hit an unsynced write, so the run proves nothing".to_owned());
    }
    println!(
        "powercut: no acknowledged write was lost in {rounds} power losses ({:.0} s)",
        started.elapsed().as_secs_f64()
    );
    Ok(())
}

impl Trial {
    /// Recovers from the previous power loss, applies load, and loses power again.
    fn round(
        &mut self,
        machine: &mut Machine,
        round: u64,
        before: Option<Vec<History>>,
    ) -> Result<Vec<History>> {
        let durability = |is_memory| if is_memory { "memory" } else { "sync" };
        let is_memory = round % MEMORY_EVERY == MEMORY_AT;
        let log = if self.rng.u64(..3) == 0 {
            LOG_LARGE
        } else {
            LOG_SMALL
        };
        if before.is_some() && round % STARTUP_LOSS_EVERY == STARTUP_LOSS_AT {
            machine.power_cycle(durability(self.is_memory), log, |disk, mut server| {
                server.spawn();
                std::thread::sleep(Duration::from_millis(self.rng.u64(..STARTUP_LOSS_MAX_MS)));
                locked(disk).is_on = false;
                Ok(())
            })?;
            self.totals.startup_losses += 1;
        }
        let histories = machine.power_cycle(durability(is_memory), log, |disk, mut server| {
            self.recover(&mut server, before)?;
            Ok(self.load_until_power_loss(disk, server))
        })?;
        for history in &histories {
            self.totals.grants += history.granted.len();
            self.totals.releases += history.released.len();
            self.totals.in_flight += history.in_flight.len();
        }
        match is_memory {
            true => self.totals.memory_rounds += 1,
            false => self.totals.sync_rounds += 1,
        }
        self.is_memory = is_memory;
        Ok(histories)
    }

    /// Starts the server and checks its state against the previous round's histories.
    fn recover(&mut self, server: &mut Server, before: Option<Vec<History>>) -> Result {
        let Some(histories) = before else {
            return server.try_start();
        };
        let log = if self.is_memory {
            Log::default()
        } else {
            self.check_log(server, &histories)?
        };
        let has_waited = start_granting(server)?;
        self.totals.waits += usize::from(has_waited);
        if has_waited && !log.may_lack_writes && !self.is_memory {
            return Err("the server waited, although its log lacked no write".to_owned());
        }
        if self.is_memory {
            try_wait_for("the server warns that all locks were lost", || {
                server.stderr().contains(LOCKS_LOST_WARNING).then_some(())
            })?;
        }
        self.check_server(server, &histories, &log)
    }

    fn load_until_power_loss(&mut self, disk: &SharedDisk, server: Server) -> Vec<History> {
        let load = Duration::from_millis(LOAD_MIN_MS + self.rng.u64(..LOAD_SPREAD_MS));
        let address = server.address;

        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..WORKERS)
                .map(|worker| {
                    let seed = self.rng.u64(..u64::MAX);
                    scope.spawn(move || work(address, worker, seed))
                })
                .collect();
            std::thread::sleep(load);
            locked(disk).is_on = false;
            drop(server);
            workers
                .into_iter()
                .map(|worker| worker.join().expect("join worker"))
                .collect()
        })
    }

    /// Checks that the log is not corrupt and contains every acknowledged operation.
    fn check_log(&mut self, server: &Server, histories: &[History]) -> Result<Log, String> {
        let report: serde_json::Value = server
            .log_command(&["verify", "--json"])?
            .parse()
            .expect("valid JSON");
        let is_torn = report["verdict"] == "torn tail";
        if !is_torn && report["verdict"] != "clean" {
            return Err(format!("the log is corrupt: {report}"));
        }
        self.totals.torn_tails += usize::from(is_torn);
        let mut log = read_log(server)?;
        log.may_lack_writes = report["may_lack_writes"] == true;
        self.totals.with_snapshot += usize::from(log.snapshot > 0);
        for history in histories {
            for (token, key) in &history.granted {
                if *token > log.snapshot && log.grants.get(token) != Some(key) {
                    return Err(format!(
                        "the acknowledged grant {token} of {key} is lost; the log ends at {}; \
                         {report}",
                        log.last
                    ));
                }
            }
            for (token, key) in &history.released {
                if log.held.get(key) == Some(token) {
                    return Err(format!(
                        "the acknowledged release of {key} (token {token}) was lost; {report}"
                    ));
                }
            }
            for (key, token) in &history.holds {
                if log.held.get(key) != Some(token) {
                    return Err(format!(
                        "{key} should still be held with token {token}; {report}"
                    ));
                }
            }
        }
        Ok(log)
    }

    /// Checks that the server's locks match its log, and releases them all.
    fn check_server(
        &mut self,
        server: &Server,
        histories: &[History],
        log: &Log,
    ) -> Result<(), String> {
        let tokens = histories.iter().flat_map(|history| &history.granted);
        self.highest_token = tokens
            .map(|&(token, _)| token)
            .chain([log.highest_token, self.highest_token])
            .max()
            .unwrap_or(0);
        let mut client = RawClient::connect(server.address);
        let mut highest_new = 0;
        for worker in 0..WORKERS {
            for key in (0..OWN_KEYS).map(|number| own_key(worker, number)) {
                let holder = histories.iter().find_map(|history| history.holds.get(&key));
                let token = match (client.acquire(&key, 0, LEASE_S), log.held.get(&key)) {
                    (Reply::Acquired { token, .. }, None) => {
                        if token <= self.highest_token.max(highest_new) {
                            let highest = self.highest_token;
                            return Err(format!(
                                "after recovery, new fencing token {token} should exceed all \
                             earlier tokens ({highest} before the power loss)"
                            ));
                        }
                        highest_new = token;
                        token
                    }
                    (Reply::Busy { .. }, Some(&token)) => {
                        let is_explained = holder == Some(&token)
                            || histories
                                .iter()
                                .flat_map(|history| &history.in_flight)
                                .any(|op| op.explains_held(&key, token));
                        if !is_explained {
                            return Err(format!(
                                "{key} is held with token {token}, but no acknowledged or \
                                 in-flight request accounts for it"
                            ));
                        }
                        self.totals.still_held += usize::from(holder.is_some());
                        token
                    }
                    (reply, held) => {
                        return Err(format!(
                            "{key}: got {reply:?}, but the holder in the log is {held:?}"
                        ));
                    }
                };
                match client.release(&key, token) {
                    Reply::Released { .. } => {}
                    reply => {
                        return Err(format!(
                            "release of {key} with token {token} failed: {reply:?}"
                        ));
                    }
                }
            }
        }
        self.highest_token = self.highest_token.max(highest_new);
        Ok(())
    }
}

fn read_log(server: &Server) -> Result<Log, String> {
    let mut log = Log::default();
    for line in server.dump_log(&[]) {
        let index = line["index"]
            .as_u64()
            .ok_or("a line of the log dump has no `index` field")?;
        log.last = log.last.max(index);
        log.highest_token = log.highest_token.max(line["token"].as_u64().unwrap_or(0));
        let key = line["key"].as_str().unwrap_or_default().to_owned();
        match (line["command"].as_str(), line["token"].as_u64()) {
            (Some("snapshot"), Some(token)) => log.snapshot = token,
            (Some("held"), Some(token)) => {
                log.held.insert(key, token);
            }
            (Some("grant"), Some(token)) => {
                if let Some(before) = log.held.insert(key.clone(), token) {
                    return Err(format!(
                        "the log grants a key still held with token {before}: {line}"
                    ));
                }
                log.grants.insert(token, key);
            }
            (Some("release"), Some(token)) => {
                let holder = log.held.remove(&key);
                if holder != Some(token) {
                    return Err(format!("release by a non-holder: {line}"));
                }
            }
            (Some("expire"), _) => return Err(format!("unexpected lease expiry: {line}")),
            _ => {}
        }
    }
    Ok(log)
}
