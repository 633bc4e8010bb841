//! Snapshots and compaction: bounded disk use, recovery with any shard count, and startup time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use fastrand::Rng;
use ticketing_core::locks::Command;
use ticketing_harness::raw::{acquire, acquire_set, release, release_set};
use ticketing_harness::{Options, RawClient, Server, repeat_until, strict_timing, time_limit};
use ticketing_protocol::Reply;
use ticketing_raftlog::{EntryKind, Opened, blocking};

use crate::offline_log::open;

/// Small enough that a few thousand commands go through many segments.
const SMALL_LOG: &str = "\n[log]\nsegment_bytes = 65536\nsnapshot_log_bytes = 262144\n\
                     snapshot_log_entries = 2000\n";
/// The most segment files allowed: two snapshot intervals of log, entries appended during a
/// snapshot, and preallocated or recycled segments.
const SEGMENTS_MAX: usize = 24;
/// The most files expected in the snapshot directory: the current snapshot, a snapshot being
/// written, the file that reserves disk space, and an old snapshot left by a crash.
const SNAPSHOT_FILES_MAX: usize = 4;
const DISK_BYTES_MAX: u64 = SEGMENTS_MAX as u64 * 65_536 + 4 * (1 << 20);

const KEYS: u64 = 300;
const BURST_LEN: usize = 64;
const BURSTS_PER_ROUND: usize = 60;

/// The expected lock state, derived from replies only.
#[derive(Default)]
struct Model {
    held: BTreeMap<String, u64>,
    /// Keys held with an unknown token, because the reply was lost in a crash.
    lost: BTreeSet<String>,
    last_token: u64,
    /// The number of `Busy` replies, which indicate a full disk.
    busy: u64,
}

enum Request {
    Acquire(String),
    Release(String, u64),
}

/// Builds requests for distinct keys: an acquire if the key is free, or a release if it is held.
fn burst(rng: &mut Rng, model: &Model) -> Vec<Request> {
    let mut keys = BTreeSet::new();
    while keys.len() < BURST_LEN {
        keys.insert(format!("seat-{}", rng.u64(..KEYS)));
    }
    keys.into_iter()
        .filter(|key| !model.lost.contains(key))
        .map(|key| match model.held.get(&key) {
            Some(&token) => Request::Release(key, token),
            None => Request::Acquire(key),
        })
        .collect()
}

/// Expands a name that ends in 0 into a set of three keys. Other names are single keys.
fn set_of(name: &str) -> Option<[String; 3]> {
    let is_set = name.ends_with('0');
    is_set.then(|| ["x", "y", "z"].map(|part| format!("{name}.{part}")))
}

fn acquire_now(client: &mut RawClient, name: &str) -> Reply {
    match set_of(name) {
        Some(keys) => client.acquire_set(&keys.each_ref().map(String::as_str), 0, 250),
        None => client.acquire(name, 0, 250),
    }
}

fn release_now(client: &mut RawClient, name: &str, token: u64) -> Reply {
    match set_of(name) {
        Some(keys) => client.release_set(&keys.each_ref().map(String::as_str), token),
        None => client.release(name, token),
    }
}

fn send(client: &mut RawClient, burst: Vec<Request>) -> BTreeMap<u64, Request> {
    let mut bytes = Vec::new();
    let mut sent = BTreeMap::new();
    for request in burst {
        let id = client.new_id();
        match &request {
            Request::Acquire(name) => bytes.extend(match set_of(name) {
                Some(keys) => acquire_set(id, &keys.each_ref().map(String::as_str), 0, 250),
                None => acquire(id, name, 0, 250),
            }),
            Request::Release(name, token) => bytes.extend(match set_of(name) {
                Some(keys) => release_set(id, &keys.each_ref().map(String::as_str), *token),
                None => release(id, name, *token),
            }),
        }
        sent.insert(id, request);
    }
    client.send_bytes(&bytes);
    sent
}

impl Model {
    fn apply_replies(&mut self, client: &mut RawClient, mut sent: BTreeMap<u64, Request>) {
        let before = self.last_token;
        let mut tokens = BTreeSet::new();
        while !sent.is_empty() {
            let reply = client.reply();
            let id = match reply {
                Reply::Acquired { request_id, .. }
                | Reply::SetAcquired { request_id, .. }
                | Reply::Released { request_id }
                | Reply::SetReleased { request_id }
                | Reply::Busy { request_id } => request_id,
                other => panic!("{other:?}"),
            };
            match (
                sent.remove(&id)
                    .expect("the reply should match a pending request"),
                reply,
            ) {
                (
                    Request::Acquire(key),
                    Reply::Acquired { token, .. } | Reply::SetAcquired { token, .. },
                ) => {
                    assert!(
                        token > before && tokens.insert(token),
                        "token {token} was reused"
                    );
                    self.held.insert(key, token);
                    self.last_token = self.last_token.max(token);
                }
                (Request::Release(key, _), Reply::Released { .. } | Reply::SetReleased { .. }) => {
                    self.held.remove(&key);
                }
                (Request::Acquire(_), Reply::Busy { .. }) => self.busy += 1,
                (_, reply) => panic!("{reply:?}"),
            }
        }
    }

    /// After a crash, determines which of the in-flight requests took effect.
    fn reconcile(&mut self, client: &mut RawClient, in_flight: BTreeMap<u64, Request>) {
        for request in in_flight.into_values() {
            match request {
                Request::Acquire(key) => match acquire_now(client, &key) {
                    Reply::Acquired { token, .. } | Reply::SetAcquired { token, .. } => {
                        assert!(token > self.last_token);
                        self.last_token = token;
                        self.held.insert(key, token);
                    }
                    Reply::Busy { .. } => drop(self.lost.insert(key)),
                    other => panic!("{other:?}"),
                },
                Request::Release(key, token) => {
                    self.held.remove(&key);
                    match release_now(client, &key, token) {
                        Reply::Released { .. }
                        | Reply::SetReleased { .. }
                        | Reply::NotFound { .. } => {}
                        other => panic!("{other:?}"),
                    }
                }
            }
        }
        // All acknowledged locks must still be held.
        for key in self.held.keys() {
            assert!(
                matches!(acquire_now(client, key), Reply::Busy { .. }),
                "the lock on {key} was lost"
            );
        }
    }
}

/// The count and total size of the files whose names end with `suffix`.
fn usage(dir: &Path, suffix: &str) -> (usize, u64) {
    fs::read_dir(dir)
        .expect("list directory")
        .filter_map(|entry| {
            let entry = entry.expect("directory entry");
            let name = entry.file_name();
            let size = entry.metadata().ok()?.len();
            name.to_string_lossy().ends_with(suffix).then_some(size)
        })
        .fold((0, 0), |(files, bytes), size| (files + 1, bytes + size))
}

/// Checks a running server's disk use. A directory listing can count a file twice during a rename,
/// so this fails only if ten listings in a row exceed the limit.
fn check_disk(data: &Path) {
    let over = (0..10).all(|_| {
        let (segments, segment_bytes) = usage(&data.join("log"), "");
        let (snapshots, snapshot_bytes) = usage(&data.join("snapshots"), "");
        segments > SEGMENTS_MAX
            || snapshots > SNAPSHOT_FILES_MAX
            || segment_bytes + snapshot_bytes > DISK_BYTES_MAX
    });
    assert!(
        !over,
        "disk use too high (files, bytes): log {:?}, snapshots {:?}",
        usage(&data.join("log"), ""),
        usage(&data.join("snapshots"), "")
    );
}

fn check_recovery(durability: &'static str, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let mut server = Server::start(
        Options::shards(2)
            .durability(durability)
            .sections(SMALL_LOG),
    );
    let data = server.data_dir();
    let (mut model, mut written) = (Model::default(), 0);
    for shards in [1, 3, 2, 5, 1] {
        let mut client = RawClient::connect(server.address);
        for number in 0..BURSTS_PER_ROUND {
            let sent = send(&mut client, burst(&mut rng, &model));
            model.apply_replies(&mut client, sent);
            check_disk(&data);
            if number % 20 == 0 {
                // `log verify` must work while the server is recycling segments.
                server.verify_log();
            }
        }
        let in_flight = send(&mut client, burst(&mut rng, &model));
        std::thread::sleep(Duration::from_micros(rng.u64(..4_000)));
        written += server.metric("snapshots");
        server.kill();
        server.set_shards(shards);
        server.restart();
        let mut client = RawClient::connect(server.address);
        model.reconcile(&mut client, in_flight);
    }
    assert!(written >= 5, "only {written} snapshots were written");
    assert_eq!(model.busy, 0, "the disk should never have been full");
    server.terminate();
    let (status, stderr) = server.wait_exit();
    assert!(status.success(), "{stderr}");

    let report = server.verify_log();
    assert_eq!(report["verdict"], "clean", "{report}");
    assert!(report["snapshot"]["index"].as_u64() > Some(0), "{report}");
    let newest = fs::read_dir(data.join("log"))
        .expect("list directory")
        .map(|entry| {
            entry
                .expect("directory entry")
                .file_name()
                .into_string()
                .expect("valid string")
        })
        .max()
        .expect("segment");
    let sequence =
        u64::from_str_radix(newest.trim_end_matches(".seg"), 16).expect("hex segment number");
    assert!(
        sequence as usize > SEGMENTS_MAX,
        "only {sequence} segments were written"
    );
    // Rebuild the held locks from the `log dump` output, to compare them with the expected ones.
    let mut held = BTreeMap::new();
    for record in server.dump_log(&[]) {
        let (Some(key), command) = (
            record["key"].as_str().or(record["keys"][0].as_str()),
            record["command"].as_str(),
        ) else {
            continue;
        };
        let name = key.trim_end_matches(".x").to_owned();
        match command {
            // Skip members of key sets; each set has its own record.
            Some("held") if key.contains('.') => {}
            Some("held" | "held-set" | "grant" | "grant-set") => {
                held.insert(name, record["token"].as_u64());
            }
            Some("release" | "release-set") => drop(held.remove(&name)),
            other => panic!("{other:?}"),
        }
    }
    for (key, token) in &model.held {
        assert_eq!(held.remove(key), Some(Some(*token)), "{key}");
    }
    assert!(held.keys().all(|key| model.lost.contains(key)), "{held:?}");
}

#[test]
fn recovers_with_any_shard_count_in_sync_mode() {
    check_recovery("sync", 1);
}

#[test]
fn recovers_with_any_shard_count_in_memory_mode() {
    check_recovery("memory", 2);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn idle_server_preallocates_segments() {
    let server = Server::start(Options::shards(1).sections(SMALL_LOG));
    // Expect enough 64 KiB segments for the 256 KiB of log between snapshots, plus two.
    let wanted = 262_144 / 65_536 + 2;
    if strict_timing() {
        assert!(server.metric("log_segments") < wanted);
    }
    server.wait_metric("log_segments", wanted);
    let mut client = RawClient::connect(server.address);
    // Too few entries to trigger a snapshot.
    for _ in 0..25 {
        let token = client.hold("seat", 250);
        client.release_held("seat", token);
    }
    assert_eq!(server.metric("log_segments"), wanted);
}

/// Appends `count` commands. `command` encodes each one, given its ordinal and log index.
fn append(opened: &mut Opened, count: usize, command: impl Fn(usize, u64, &mut Vec<u8>)) {
    let (mut number, mut payload, mut buffer) = (0, Vec::new(), Vec::new());
    while number < count {
        let mut batch = opened.log.begin(std::mem::take(&mut buffer));
        while number < count {
            payload.clear();
            command(number, batch.next_index().0, &mut payload);
            let pushed = batch.push(EntryKind::Command, opened.hard_state.term, &payload);
            if pushed.is_err() {
                break;
            }
            number += 1;
        }
        blocking::ensure_spare(&mut opened.log).expect("allocate spare segment");
        let write = opened.log.finish(batch).expect("finish batch");
        buffer = blocking::append(&mut opened.log, write).expect("write file");
    }
}

fn grant(key: usize, payload: &mut Vec<u8>) {
    let key = format!("row-{:03}-seat-{:05}", key / 1_000, key);
    Command::Grant {
        key: key.as_bytes(),
        lease_ms: 250_000,
        attempt: None,
        max_holders: Default::default(),
        credential: 0,
    }
    .encode(payload);
}

/// Scales a time limit for debug builds.
fn scaled(release_bound: Duration) -> Duration {
    if cfg!(debug_assertions) {
        release_bound * 15
    } else {
        release_bound
    }
}

#[test]
#[ignore = "slow: make bounds"]
fn bounds_replays_a_million_commands_quickly() {
    const COMMANDS: usize = 1_000_000;
    let mut server = Server::start(Options::shards(1).default_log());
    server.kill();
    let mut opened = open(&server.data_dir());
    let offset = opened.store.state().token_offset;
    append(&mut opened, COMMANDS, |number, index, payload| {
        // Alternate commands: each even one grants a lock, and the next one releases it.
        if number % 2 == 0 {
            grant(number / 2 % 10_000, payload);
        } else {
            let mut encoded = Vec::new();
            grant(number / 2 % 10_000, &mut encoded);
            let Ok(Command::Grant { key, .. }) = Command::decode(&encoded) else {
                panic!("expected a grant");
            };
            Command::Release {
                key,
                token: offset + index - 1,
            }
            .encode(payload);
        }
    });
    let last = opened.log.next_index().previous();
    drop(opened);
    let started = Instant::now();
    server.restart();
    let elapsed = started.elapsed();
    println!("start with {COMMANDS} commands to replay: {elapsed:?}");
    assert!(
        elapsed < time_limit(scaled(Duration::from_secs(1))),
        "{elapsed:?}"
    );
    assert!(server.metric("commit_index") > last.0);
    assert_eq!(server.metric("locks_held"), 0);
}

#[test]
#[ignore = "slow: make bounds"]
fn bounds_large_snapshot_does_not_block_clients_and_loads_quickly() {
    let locks = if cfg!(debug_assertions) {
        100_000
    } else {
        1_000_000
    };
    let mut server = Server::start(
        Options::shards(1)
            .sections("\n[log]\nsnapshot_log_bytes = 1000000000\nsnapshot_log_entries = 100001\n"),
    );
    server.kill();
    let mut opened = open(&server.data_dir());
    append(&mut opened, locks, |number, _, payload| {
        grant(number, payload)
    });
    drop(opened);
    server.restart();
    let mut client = RawClient::connect(server.address);
    let (mut longest, mut pairs) = (Duration::ZERO, 0);
    let started = Instant::now();
    repeat_until("the snapshot is written", || {
        let sent = Instant::now();
        let token = client.hold("another", 10);
        client.release_held("another", token);
        longest = longest.max(sent.elapsed());
        pairs += 1;
        pairs % 20 == 0 && server.metric("snapshots") > 0
    });
    println!(
        "snapshot of {locks} locks, {} bytes, took {:?}; slowest concurrent acquire and release: \
         {longest:?}",
        server.metric("snapshot_bytes"),
        started.elapsed()
    );
    assert!(longest < time_limit(Duration::from_secs(1)), "{longest:?}");
    server.kill();
    let started = Instant::now();
    server.restart();
    let elapsed = started.elapsed();
    println!("start with {locks} locks in the snapshot: {elapsed:?}");
    assert!(
        elapsed < time_limit(scaled(Duration::from_secs(4))),
        "{elapsed:?}"
    );
    assert_eq!(server.metric("locks_held"), locks as u64);
}
