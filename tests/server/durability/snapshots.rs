//! Snapshots of the real server: its disk use is bounded for ever, a killed one comes back with
//! everything on any number of shards, and a start takes no longer than it may.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use fastrand::Rng;
use ticketing::locks::Command;
use ticketing_harness::process::run_to_exit;
use ticketing_harness::raw::{acquire, acquire_set, release, release_set};
use ticketing_harness::{Options, RawClient, Server, wait_until};
use ticketing_protocol::Reply;
use ticketing_raftlog::{EntryKind, Opened, blocking};

use super::full_disk::SmallDisk;
use crate::offline_log::open;

/// Small enough that a few thousand commands go through many segments.
const SMALL: &str = "\n[log]\nsegment_bytes = 65536\nsnapshot_log_bytes = 262144\n\
                     snapshot_log_entries = 2000\n";
/// What came since the last snapshot but one, a spare, those kept to be used again, and what came
/// while a snapshot was being written.
const MOST_SEGMENTS: usize = 24;
/// The newest one, the next while it is written, the reserve, and the one before the newest: a kill between a
/// snapshot's getting its name and the removal of that one leaves it there until the next.
const MOST_SNAPSHOT_FILES: usize = 4;
const MOST_BYTES: u64 = MOST_SEGMENTS as u64 * 65_536 + 4 * (1 << 20);

const KEYS: u64 = 300;
const REQUESTS_AT_ONCE: usize = 64;
const BURSTS_PER_ROUND: usize = 60;

/// What is known of the locks from the answers alone.
#[derive(Default)]
struct Known {
    held: BTreeMap<String, u64>,
    /// Held under a token that the answer did not come with.
    lost: BTreeSet<String>,
    last_token: u64,
    /// Acquires that were answered Busy, as they are while the disk is full.
    busy: u64,
}

enum Asked {
    Acquire(String),
    Release(String, u64),
}

/// Requests for different keys: acquires of free ones, releases of held ones.
fn burst(rng: &mut Rng, known: &Known) -> Vec<Asked> {
    let mut keys = BTreeSet::new();
    while keys.len() < REQUESTS_AT_ONCE {
        keys.insert(format!("seat-{}", rng.u64(..KEYS)));
    }
    keys.into_iter()
        .filter(|key| !known.lost.contains(key))
        .map(|key| match known.held.get(&key) {
            Some(&token) => Asked::Release(key, token),
            None => Asked::Acquire(key),
        })
        .collect()
}

/// Every tenth name stands for a set of keys.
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

fn send(client: &mut RawClient, burst: Vec<Asked>) -> BTreeMap<u64, Asked> {
    let mut bytes = Vec::new();
    let mut asked = BTreeMap::new();
    for request in burst {
        let id = client.new_id();
        match &request {
            Asked::Acquire(name) => bytes.extend(match set_of(name) {
                Some(keys) => acquire_set(id, &keys.each_ref().map(String::as_str), 0, 250),
                None => acquire(id, name, 0, 250),
            }),
            Asked::Release(name, token) => bytes.extend(match set_of(name) {
                Some(keys) => release_set(id, &keys.each_ref().map(String::as_str), *token),
                None => release(id, name, *token),
            }),
        }
        asked.insert(id, request);
    }
    client.send_bytes(&bytes);
    asked
}

impl Known {
    fn take_in(&mut self, client: &mut RawClient, mut asked: BTreeMap<u64, Asked>) {
        let before = self.last_token;
        let mut tokens = BTreeSet::new();
        while !asked.is_empty() {
            let reply = client.reply();
            let id = match reply {
                Reply::Acquired { request_id, .. }
                | Reply::SetAcquired { request_id, .. }
                | Reply::Released { request_id }
                | Reply::SetReleased { request_id }
                | Reply::Busy { request_id } => request_id,
                other => panic!("{other:?}"),
            };
            match (asked.remove(&id).expect("asked for"), reply) {
                (
                    Asked::Acquire(key),
                    Reply::Acquired { token, .. } | Reply::SetAcquired { token, .. },
                ) => {
                    assert!(
                        token > before && tokens.insert(token),
                        "token {token} again"
                    );
                    self.held.insert(key, token);
                    self.last_token = self.last_token.max(token);
                }
                (Asked::Release(key, _), Reply::Released { .. } | Reply::SetReleased { .. }) => {
                    self.held.remove(&key);
                }
                (Asked::Acquire(_), Reply::Busy { .. }) => self.busy += 1,
                (_, reply) => panic!("{reply:?}"),
            }
        }
    }

    /// After a crash: what was asked for and not answered happened, or did not.
    fn find_out(&mut self, client: &mut RawClient, unanswered: BTreeMap<u64, Asked>) {
        for request in unanswered.into_values() {
            match request {
                Asked::Acquire(key) => match acquire_now(client, &key) {
                    Reply::Acquired { token, .. } | Reply::SetAcquired { token, .. } => {
                        assert!(token > self.last_token);
                        self.last_token = token;
                        self.held.insert(key, token);
                    }
                    Reply::Busy { .. } => drop(self.lost.insert(key)),
                    other => panic!("{other:?}"),
                },
                Asked::Release(key, token) => {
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
        // Everything else is as it was answered.
        for key in self.held.keys() {
            assert!(
                matches!(acquire_now(client, key), Reply::Busy { .. }),
                "{key} is held"
            );
        }
    }
}

/// Files with that ending, and their bytes.
fn usage(folder: &Path, ending: &str) -> (usize, u64) {
    fs::read_dir(folder)
        .expect("a folder")
        .filter_map(|entry| {
            let entry = entry.expect("an entry");
            let name = entry.file_name();
            let size = entry.metadata().ok()?.len();
            name.to_string_lossy().ends_with(ending).then_some(size)
        })
        .fold((0, 0), |(files, bytes), size| (files + 1, bytes + size))
}

/// The disk use of a live node. A listing is no instant: it may show a file under the name before
/// a rename and the one behind it, so what is over the bound must be there in every listing.
fn check_disk(data: &Path) {
    let over = (0..10).all(|_| {
        let (segments, segment_bytes) = usage(&data.join("log"), "");
        let (snapshots, snapshot_bytes) = usage(&data.join("snapshots"), "");
        segments > MOST_SEGMENTS
            || snapshots > MOST_SNAPSHOT_FILES
            || segment_bytes + snapshot_bytes > MOST_BYTES
    });
    assert!(
        !over,
        "{:?} segments, {:?} files of snapshots",
        usage(&data.join("log"), ""),
        usage(&data.join("snapshots"), "")
    );
}

fn killed_and_restarted(durability: &'static str, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let mut server = Server::start(Options::shards(2).durability(durability).sections(SMALL));
    let data = server.data_dir();
    let (mut known, mut written) = (Known::default(), 0);
    for shards in [1, 3, 2, 5, 1] {
        let mut client = RawClient::connect(server.address);
        for number in 0..BURSTS_PER_ROUND {
            let asked = send(&mut client, burst(&mut rng, &known));
            known.take_in(&mut client, asked);
            check_disk(&data);
            if number % 20 == 0 {
                // Of a live node, which may be recycling just now.
                server.verify_log();
            }
        }
        let unanswered = send(&mut client, burst(&mut rng, &known));
        std::thread::sleep(Duration::from_micros(rng.u64(..4_000)));
        written += server.metric("snapshots");
        server.kill();
        server.set_shards(shards);
        server.restart();
        let mut client = RawClient::connect(server.address);
        known.find_out(&mut client, unanswered);
    }
    assert!(written >= 5, "{written} snapshots");
    assert_eq!(known.busy, 0, "there was room all along");
    server.terminate();
    let (status, stderr) = server.wait_exit();
    assert!(status.success(), "{stderr}");

    let report = server.verify_log();
    assert_eq!(report["verdict"], "clean", "{report}");
    assert!(report["snapshot"]["index"].as_u64() > Some(0), "{report}");
    let newest = fs::read_dir(data.join("log"))
        .expect("a folder")
        .map(|entry| {
            entry
                .expect("an entry")
                .file_name()
                .into_string()
                .expect("text")
        })
        .max()
        .expect("a segment");
    let uses = u64::from_str_radix(newest.trim_end_matches(".seg"), 16).expect("a use number");
    assert!(
        uses as usize > 2 * MOST_SEGMENTS / 2,
        "only {uses} uses of segments"
    );
    // The dump, read from the snapshot on, ends in what the answers said.
    let mut held = BTreeMap::new();
    for record in server.dump_log(&[]) {
        let (Some(key), what) = (
            record["key"].as_str().or(record["keys"][0].as_str()),
            record["command"].as_str(),
        ) else {
            continue;
        };
        let name = key.trim_end_matches(".x").to_owned();
        match what {
            // A part of a set, which has a line of its own.
            Some("held") if key.contains('.') => {}
            Some("held" | "held-set") => drop(held.insert(name, record["token"].as_u64())),
            Some("grant" | "grant-set") => drop(held.insert(name, record["index"].as_u64())),
            Some("release" | "release-set") => drop(held.remove(&name)),
            other => panic!("{other:?}"),
        }
    }
    for (key, token) in &known.held {
        assert_eq!(held.remove(key), Some(Some(*token)), "{key}");
    }
    assert!(held.keys().all(|key| known.lost.contains(key)), "{held:?}");
}

#[test]
fn a_server_killed_at_any_moment_has_everything_on_any_number_of_shards() {
    killed_and_restarted("sync", 1);
}

#[test]
fn so_has_one_that_keeps_its_log_in_memory() {
    killed_and_restarted("memory", 2);
}

#[test]
fn an_idle_server_makes_the_segments_that_a_load_will_need() {
    let server = Server::start(Options::shards(1).sections(SMALL));
    // Up to the next snapshot, and the one behind it.
    let wanted = 262_144 / 65_536 + 2;
    assert!(server.metric("log_segments") < wanted);
    server.wait_metric("log_segments", wanted);
    let mut client = RawClient::connect(server.address);
    // Too few for a snapshot.
    for _ in 0..25 {
        let token = client.hold("seat", 250);
        client.release_held("seat", token);
    }
    assert_eq!(server.metric("log_segments"), wanted);
}

#[test]
fn a_damaged_snapshot_stops_the_server_and_is_named() {
    let mut server = Server::start(Options::shards(1).sections(SMALL));
    let (mut rng, mut known) = (Rng::with_seed(3), Known::default());
    let mut client = RawClient::connect(server.address);
    while server.metric("snapshots") < 3 {
        let asked = send(&mut client, burst(&mut rng, &known));
        known.take_in(&mut client, asked);
    }
    server.kill();
    let snapshots = server.data_dir().join("snapshots");
    let newest = fs::read_dir(&snapshots)
        .expect("a folder")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|ending| ending == "snap"))
        .max()
        .expect("a snapshot");
    let mut bytes = fs::read(&newest).expect("readable");
    let place = 4_096 + 20;
    bytes[place] ^= 1;
    fs::write(&newest, bytes).expect("written");
    let output = run_to_exit(&mut server.command());
    assert_eq!(output.status.code(), Some(13), "{output:?}");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains(newest.to_str().expect("text")), "{stderr}");
    assert!(stderr.contains("offset 4096"), "{stderr}");
}

#[test]
fn a_full_disk_is_a_reason_for_a_snapshot_and_then_it_goes_on() {
    let rarely = "\n[log]\nsegment_bytes = 65536\nsnapshot_log_bytes = 1000000000\n\
                  snapshot_log_entries = 1000000000\n";
    let mut server = Server::start(Options::shards(1).sections(rarely));
    server.kill();
    let data = server.data_dir();
    // Room for twenty segments, the reserve included.
    let Some(_disk) = SmallDisk::tmpfs(&data, "1352k") else {
        println!("skipped: only root can mount a small disk");
        return;
    };
    server.restart();
    let (mut rng, mut known) = (Rng::with_seed(4), Known::default());
    let mut client = RawClient::connect(server.address);
    while server.metric("snapshots") < 3 {
        let asked = send(&mut client, burst(&mut rng, &known));
        known.take_in(&mut client, asked);
    }
    wait_until("the full disk is logged", || {
        server.stderr().contains("no room for the next log segment")
    });
    drop(client);
    server.kill();
    server.restart();
    known.find_out(&mut RawClient::connect(server.address), BTreeMap::new());
}

/// Appends commands as a leader would; `command` gets each one's number and index.
fn append(opened: &mut Opened, count: usize, command: impl Fn(usize, u64, &mut Vec<u8>)) {
    let (mut number, mut payload, mut buffer) = (0, Vec::new(), Vec::new());
    while number < count {
        let mut batch = opened.log.begin(std::mem::take(&mut buffer));
        while number < count && batch.has_capacity_for(1, 200) {
            payload.clear();
            command(number, batch.next_index().0, &mut payload);
            let pushed = batch.push(EntryKind::Command, opened.hard_state.term, &payload);
            pushed.expect("there is room");
            number += 1;
        }
        blocking::ensure_spare(&mut opened.log).expect("room on the disk");
        let write = opened.log.finish(batch).expect("a spare");
        buffer = blocking::append(&mut opened.log, write).expect("written");
    }
}

fn grant(key: usize, payload: &mut Vec<u8>) {
    let key = format!("row-{:03}-seat-{:05}", key / 1_000, key);
    Command::Grant {
        key: key.as_bytes(),
        lease_ms: 250_000,
    }
    .encode(payload);
}

/// Looser where nothing is optimised.
fn within(release_bound: Duration) -> Duration {
    if cfg!(debug_assertions) {
        release_bound * 15
    } else {
        release_bound
    }
}

#[test]
fn a_million_commands_behind_the_last_snapshot_are_replayed_within_a_second() {
    const COMMANDS: usize = 1_000_000;
    let mut server = Server::start(Options::shards(1));
    server.kill();
    let mut opened = open(&server.data_dir());
    append(&mut opened, COMMANDS, |number, index, payload| {
        // Pairs of a grant and its release.
        if number % 2 == 0 {
            grant(number / 2 % 10_000, payload);
        } else {
            let mut of_grant = Vec::new();
            grant(number / 2 % 10_000, &mut of_grant);
            let Ok(Command::Grant { key, .. }) = Command::decode(&of_grant) else {
                panic!("a grant");
            };
            Command::Release {
                key,
                token: index - 1,
            }
            .encode(payload);
        }
    });
    let last = opened.log.next_index().previous();
    drop(opened);
    let begin = Instant::now();
    server.restart();
    let took = begin.elapsed();
    println!("start with {COMMANDS} commands to replay: {took:?}");
    assert!(took < within(Duration::from_secs(1)), "{took:?}");
    assert!(server.metric("commit_index") > last.0);
    assert_eq!(server.metric("locks_held"), 0);
}

#[test]
fn a_snapshot_of_many_locks_stops_nobody_and_loads_quickly() {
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
    let begin = Instant::now();
    wait_until("the snapshot is written", || {
        let asked = Instant::now();
        let token = client.hold("another", 10);
        client.release_held("another", token);
        longest = longest.max(asked.elapsed());
        pairs += 1;
        pairs % 20 == 0 && server.metric("snapshots") > 0
    });
    println!(
        "snapshot of {locks} locks, {} bytes: {:?}, longest acquire and release meanwhile {longest:?}",
        server.metric("snapshot_bytes"),
        begin.elapsed()
    );
    assert!(longest < Duration::from_secs(1), "{longest:?}");
    server.kill();
    let begin = Instant::now();
    server.restart();
    let took = begin.elapsed();
    println!("start with {locks} locks in the snapshot: {took:?}");
    assert!(took < within(Duration::from_secs(4)), "{took:?}");
    assert_eq!(server.metric("locks_held"), locks as u64);
}
