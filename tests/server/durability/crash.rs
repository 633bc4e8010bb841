//! Repeated SIGKILL under load. Acknowledged grants and releases must survive, and fencing tokens
//! must never repeat.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;
use ticketing_harness::history::{History, LEASE_S, Op, own_key};
use ticketing_harness::{Options, RawClient, Server, try_wait_for};
use ticketing_protocol::Reply;

const WORKERS: u64 = 5;
/// The number of keys per worker that no other worker uses.
const OWN_KEYS: u64 = 12;
const SHARED_KEYS: u64 = 4;
/// How many requests for its own (uncontended) keys a worker sends per socket write.
const BATCH_LEN: usize = 4;
const WAIT_S: u8 = 60;

#[test]
fn survives_kills_with_sync_durability() {
    Trial::new("sync", 3).run(3);
}

#[test]
fn survives_kills_with_memory_durability() {
    Trial::new("memory", 2).run(3);
}

#[test]
#[ignore = "slow: make bounds"]
fn bounds_survives_many_kills() {
    Trial::new("sync", 3).run(20);
    Trial::new("memory", 2).run(20);
}

struct Trial {
    server: Server,
    rng: Rng,
    /// The token of each held key, according to the log.
    held: BTreeMap<String, u64>,
    /// The highest log index checked so far.
    last_index: u64,
    last_token: u64,
    totals: Totals,
}

#[derive(Debug, Default)]
struct Totals {
    grants: usize,
    releases: usize,
    in_flight: usize,
    still_held: usize,
    torn: usize,
}

impl Trial {
    fn new(durability: &'static str, shards: u16) -> Self {
        // A kill can tear a buffered write, and the node would then wait out the leases.
        let options = Options::shards(shards).limits("dropped_write_lease_ms = 0");
        Self {
            server: Server::start(options.durability(durability)),
            rng: Rng::with_seed(u64::from(shards)),
            held: BTreeMap::new(),
            last_index: 0,
            last_token: 0,
            totals: Totals::default(),
        }
    }

    fn run(mut self, rounds: u64) {
        for round in 0..rounds {
            let histories = self.load_and_kill(round);
            self.check_log(&histories);
            self.server.restart();
            self.check_server(&histories);
        }
        let totals = &self.totals;
        assert!(
            totals.in_flight > 0,
            "no kill happened with a request in flight"
        );
        assert!(
            totals.still_held > 0,
            "inconclusive: the server was never killed while a lock was held"
        );
        println!("{rounds} rounds: {totals:?}");
    }

    /// Kills the server under load and returns each worker's history.
    fn load_and_kill(&mut self, round: u64) -> Vec<History> {
        let load = Duration::from_millis(50 + self.rng.u64(..250));
        let address = self.server.address;
        let acquires = self.server.metric("acquires");
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..WORKERS)
                .map(|worker| scope.spawn(move || work(address, round, worker)))
                .collect();
            // Wait until some worker has sent a second batch of acquires. Workers wait for replies
            // between batches, so by then some locks have been granted.
            let first_batches = WORKERS * (BATCH_LEN as u64 + 1);
            let progress = try_wait_for("the workers make progress", || {
                (self.server.metric("acquires") > acquires + first_batches).then_some(())
            });
            std::thread::sleep(load);
            self.server.kill();
            progress.expect("the workers should make progress");
            workers
                .into_iter()
                .map(|worker| worker.join().expect("join worker"))
                .collect()
        })
    }

    /// Checks that the log contains every acknowledged operation and matches what the clients saw.
    fn check_log(&mut self, histories: &[History]) {
        let report = self.server.verify_log();
        // A partial write at the end of the log is acceptable, because it was never acknowledged.
        let is_torn = report["verdict"] == "torn tail";
        assert!(is_torn || report["verdict"] == "clean", "{report}");
        self.totals.torn += usize::from(is_torn);

        let (mut grants, mut releases) = (HashMap::new(), BTreeSet::new());
        for line in self
            .server
            .dump_log(&["--from", &(self.last_index + 1).to_string()])
        {
            let index = line["index"].as_u64().expect("index");
            assert!(index > self.last_index, "not in order: {line}");
            self.last_index = index;
            let Some(key) = line["key"].as_str() else {
                continue;
            };
            match (line["command"].as_str(), line["token"].as_u64()) {
                (Some("grant"), Some(token)) => {
                    assert!(token > self.last_token, "not in order: {line}");
                    self.last_token = token;
                    let before = self.held.insert(key.to_owned(), token);
                    assert_eq!(before, None, "granted while held: {line}");
                    grants.insert(token, key.to_owned());
                }
                (Some("release"), Some(token)) => {
                    assert_eq!(self.held.remove(key), Some(token), "{line}");
                    releases.insert((token, key.to_owned()));
                }
                _ => panic!("unexpected log entry: {line}"),
            }
        }
        for history in histories {
            for (token, key) in &history.granted {
                assert_eq!(
                    grants.get(token),
                    Some(key),
                    "an acknowledged grant is lost"
                );
            }
            for release in &history.released {
                assert!(
                    releases.contains(release),
                    "the acknowledged release {release:?} was lost"
                );
            }
            for (key, token) in &history.holds {
                assert_eq!(
                    self.held.get(key),
                    Some(token),
                    "{key} should still be held"
                );
            }
            self.totals.grants += history.granted.len();
            self.totals.releases += history.released.len();
            self.totals.in_flight += history.in_flight.len();
        }
    }

    /// Checks that the restarted server's locks match the log and the histories, and releases them
    /// all.
    fn check_server(&mut self, histories: &[History]) {
        let mut client = RawClient::connect(self.server.address);
        let granted = histories.iter().flat_map(|history| &history.granted);
        let highest = granted.map(|&(token, _)| token).max().unwrap_or(0);
        assert!(highest > 0, "no lock was granted before the kill");
        let in_flight: Vec<&Op> = histories
            .iter()
            .flat_map(|history| &history.in_flight)
            .collect();
        let keys = (0..WORKERS)
            .flat_map(|worker| (0..OWN_KEYS).map(move |number| own_key(worker, number)))
            .chain((0..SHARED_KEYS).map(shared_key));
        for key in keys {
            let holder = histories.iter().find_map(|history| history.holds.get(&key));
            let reply = client.acquire(&key, 0, LEASE_S);
            match (reply, self.held.get(&key).copied()) {
                (Reply::Acquired { token, .. }, None) => {
                    assert_eq!(holder, None, "the lock on {key} was lost");
                    assert!(
                        token > self.last_token && token > highest,
                        "token {token} did not increase"
                    );
                    client.release_held(&key, token);
                }
                (Reply::Busy { .. }, Some(token)) => {
                    let is_explained = holder == Some(&token)
                        || in_flight.iter().any(|op| op.explains_held(&key, token));
                    assert!(
                        is_explained,
                        "{key} is held with token {token}, but no acknowledged or in-flight \
                         request accounts for it"
                    );
                    client.release_held(&key, token);
                    self.totals.still_held += usize::from(holder.is_some());
                }
                (reply, held) => {
                    panic!("{key}: got {reply:?}, but the holder in the log is {held:?}")
                }
            }
        }
        // The next `check_log` replays these releases and updates `self.held`.
        self.server.wait_metric("locks_held", 0);
    }
}

fn shared_key(number: u64) -> String {
    format!("shared-{number}")
}

/// Acquires and releases keys until the connection is lost. Each batch of requests uses several of
/// this worker's own keys and one key shared with other workers.
fn work(address: SocketAddr, round: u64, worker: u64) -> History {
    let mut history = History::default();
    let mut rng = Rng::with_seed(round * WORKERS + worker);
    let Ok(mut client) = RawClient::try_connect(address, b"") else {
        return history;
    };
    let mut shared: Option<String> = None;
    loop {
        let mut ops = Vec::new();
        let first = rng.u64(..OWN_KEYS);
        for number in 0..BATCH_LEN as u64 {
            let key = own_key(worker, (first + number) % OWN_KEYS);
            ops.push((history.next_op(key), 0));
        }
        // Hold at most one shared key at a time, to avoid deadlock.
        let key = shared.get_or_insert_with(|| shared_key(rng.u64(..SHARED_KEYS)));
        let op = history.next_op(key.clone());
        if matches!(op, Op::Release { .. }) {
            shared = None;
        }
        ops.push((op, WAIT_S));
        let unexpected = |op: &Op, reply: &Reply| panic!("{op:?}: {reply:?}");
        if !history.exchange(&mut client, ops, unexpected) {
            return history;
        }
    }
}
