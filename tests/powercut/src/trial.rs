//! The cuts, and what must hold after each.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use fastrand::Rng;
use ticketing_harness::history::{History, LEASE_S, own_key};
use ticketing_harness::{RawClient, Result, Server, try_wait_for};
use ticketing_protocol::Reply;

use crate::fuse::{SharedDisk, locked};
use crate::machine::Machine;
use crate::workload::{OWN_KEYS, work};

const WORKERS: u64 = 4;
/// One run in so many is in `memory` durability, and which of them. Counted, not drawn, so that
/// the shortest run has one.
const MEMORY_EVERY: u64 = 6;
const MEMORY_AT: u64 = 3;
/// Before one run in so many the start is cut as well, and before which of them; now and then the
/// one behind a run in memory.
const START_CUT_EVERY: u64 = 4;
const START_CUT_AT: u64 = 2;
const LOAD_AT_LEAST_MS: u64 = 30;
const LOAD_SPREAD_MS: u64 = 400;
const START_CUT_WITHIN_MS: u64 = 120;
/// Segments that are soon full, and snapshots every few hundred entries: both are cut.
const LOG_SMALL: &str =
    "segment_bytes = 65536\nsnapshot_log_bytes = 131072\nsnapshot_log_entries = 300\n";
const LOG_LARGE: &str = "segment_bytes = 1048576\n";
const LOST_LOUDLY: &str = "every lock is lost";

struct Trial {
    rng: Rng,
    highest_token: u64,
    is_memory: bool,
    totals: Totals,
}

#[derive(Debug, Default)]
struct Totals {
    cuts_sync: u64,
    cuts_memory: u64,
    cuts_at_start: u64,
    grants: usize,
    releases: usize,
    in_flight: usize,
    still_held: usize,
    torn_tails: usize,
    with_snapshot: usize,
}

/// What the log says after a cut.
#[derive(Default)]
struct Log {
    snapshot: u64,
    last: u64,
    grants: BTreeMap<u64, String>,
    held: BTreeMap<String, u64>,
}

/// Cuts the power so many times; the reason when something does not hold.
pub fn run(binary: &Path, seed: u64, cuts: u64) -> Result<(), String> {
    let mut rng = Rng::with_seed(seed);
    let mut machine = Machine::new(binary, rng.fork());
    let mut trial = Trial {
        rng,
        highest_token: 0,
        is_memory: false,
        totals: Totals::default(),
    };
    let began = Instant::now();
    let mut before = None;
    for cut in 1..=cuts {
        before = Some(
            trial
                .round(&mut machine, cut, before)
                .map_err(|why| format!("at cut {cut}: {why}"))?,
        );
    }
    machine
        .power_cycle("sync", LOG_SMALL, |_, mut server| {
            trial.recover(&mut server, before)
        })
        .map_err(|error| format!("after the last power loss: {error}"))?;
    println!("{:?}\n{:?}", trial.totals, machine.damage);
    if trial.totals.grants == 0 || machine.damage.lost + machine.damage.torn == 0 {
        return Err("no cut met a write that was not synced".to_owned());
    }
    println!(
        "powercut: {cuts} of {cuts} cuts survived, nothing acknowledged was lost, in {:.0} s",
        began.elapsed().as_secs_f64()
    );
    Ok(())
}

impl Trial {
    /// Starts the server on what the last cut left, checks it, loads it, and cuts the power.
    fn round(
        &mut self,
        machine: &mut Machine,
        cut: u64,
        before: Option<Vec<History>>,
    ) -> Result<Vec<History>> {
        let durability = |is_memory| if is_memory { "memory" } else { "sync" };
        let is_memory = cut % MEMORY_EVERY == MEMORY_AT;
        let log = if self.rng.u64(..3) == 0 {
            LOG_LARGE
        } else {
            LOG_SMALL
        };
        if before.is_some() && cut % START_CUT_EVERY == START_CUT_AT {
            machine.power_cycle(durability(self.is_memory), log, |disk, mut server| {
                server.spawn();
                std::thread::sleep(Duration::from_millis(self.rng.u64(..START_CUT_WITHIN_MS)));
                locked(disk).is_on = false;
                Ok(())
            })?;
            self.totals.cuts_at_start += 1;
        }
        let known = machine.power_cycle(durability(is_memory), log, |disk, mut server| {
            self.recover(&mut server, before)?;
            Ok(self.load_and_cut(disk, server))
        })?;
        for known in &known {
            self.totals.grants += known.granted.len();
            self.totals.releases += known.released.len();
            self.totals.in_flight += known.in_flight.len();
        }
        match is_memory {
            true => self.totals.cuts_memory += 1,
            false => self.totals.cuts_sync += 1,
        }
        self.is_memory = is_memory;
        Ok(known)
    }

    /// Starts the server and checks its state against the previous round's histories.
    fn recover(&mut self, server: &mut Server, before: Option<Vec<History>>) -> Result {
        let Some(known) = before else {
            return server.try_start();
        };
        let log = if self.is_memory {
            Log::default()
        } else {
            self.check_log(server, &known)?
        };
        server.try_start()?;
        if self.is_memory {
            try_wait_for("the server warns that all locks were lost", || {
                server.stderr().contains(LOST_LOUDLY).then_some(())
            })?;
        }
        self.check_server(server, &known, &log)
    }

    fn load_and_cut(&mut self, disk: &SharedDisk, server: Server) -> Vec<History> {
        let load = Duration::from_millis(LOAD_AT_LEAST_MS + self.rng.u64(..LOAD_SPREAD_MS));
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
                .map(|worker| worker.join().expect("a worker's checks hold"))
                .collect()
        })
    }

    /// The log is not corrupt, and has everything that was acknowledged.
    fn check_log(&mut self, server: &Server, known: &[History]) -> Result<Log, String> {
        let report: serde_json::Value = server
            .log_command(&["verify", "--json"])?
            .parse()
            .expect("JSON");
        let is_torn = report["verdict"] == "torn tail";
        if !is_torn && report["verdict"] != "clean" {
            return Err(format!("the log is damaged: {report}"));
        }
        self.totals.torn_tails += usize::from(is_torn);
        let log = read_log(server)?;
        self.totals.with_snapshot += usize::from(log.snapshot > 0);
        for known in known {
            for (token, key) in &known.granted {
                if *token > log.snapshot && log.grants.get(token) != Some(key) {
                    return Err(format!(
                        "the acknowledged grant {token} of {key} is lost; the log ends at {}; \
                         {report}",
                        log.last
                    ));
                }
            }
            for (token, key) in &known.released {
                if log.held.get(key) == Some(token) {
                    return Err(format!("the release of {key} by {token} is lost; {report}"));
                }
            }
            for (key, token) in &known.holds {
                if log.held.get(key) != Some(token) {
                    return Err(format!("{key} is not held by {token} any more; {report}"));
                }
            }
        }
        Ok(log)
    }

    /// The server knows what its log says. Leaves every key free.
    fn check_server(
        &mut self,
        server: &Server,
        known: &[History],
        log: &Log,
    ) -> Result<(), String> {
        let tokens = known.iter().flat_map(|known| &known.granted);
        self.highest_token = tokens
            .map(|&(token, _)| token)
            .chain([log.last, self.highest_token])
            .max()
            .unwrap_or(0);
        let mut client = RawClient::connect(server.address);
        let mut highest_new = 0;
        for worker in 0..WORKERS {
            for key in (0..OWN_KEYS).map(|number| own_key(worker, number)) {
                let holder = known.iter().find_map(|known| known.holds.get(&key));
                let token = match (client.acquire(&key, 0, LEASE_S), log.held.get(&key)) {
                    (Reply::Acquired { token, .. }, None) => {
                        if token <= self.highest_token.max(highest_new) {
                            let highest = self.highest_token;
                            return Err(format!("token {token} is not above {highest}"));
                        }
                        highest_new = token;
                        token
                    }
                    (Reply::Busy { .. }, Some(&token)) => {
                        let is_explained = holder == Some(&token)
                            || known
                                .iter()
                                .flat_map(|known| &known.in_flight)
                                .any(|op| op.explains_held(&key, token));
                        if !is_explained {
                            return Err(format!("{key} is held by {token}, for nobody"));
                        }
                        self.totals.still_held += usize::from(holder.is_some());
                        token
                    }
                    (reply, held) => {
                        return Err(format!("{key}: {reply:?}, and the log says {held:?}"));
                    }
                };
                match client.release(&key, token) {
                    Reply::Released { .. } => {}
                    reply => return Err(format!("{key} by {token}: {reply:?}")),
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
        let index = line["index"].as_u64().ok_or("a line without an index")?;
        log.last = log.last.max(index);
        let key = line["key"].as_str().unwrap_or_default().to_owned();
        match (line["command"].as_str(), line["token"].as_u64()) {
            (Some("snapshot"), _) => log.snapshot = index,
            (Some("held"), Some(token)) => {
                log.held.insert(key, token);
            }
            (Some("grant"), _) => {
                if let Some(before) = log.held.insert(key.clone(), index) {
                    return Err(format!("granted while {before} holds it: {line}"));
                }
                log.grants.insert(index, key);
            }
            (Some("release"), Some(token)) => {
                let holder = log.held.remove(&key);
                if holder != Some(token) {
                    return Err(format!("not the holder's: {line}"));
                }
            }
            (Some("expire"), _) => return Err(format!("nothing expires here: {line}")),
            _ => {}
        }
    }
    Ok(log)
}
