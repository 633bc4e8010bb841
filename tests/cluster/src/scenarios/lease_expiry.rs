//! Leases must expire on time and never early, despite mass expiry, wall-clock jumps and frequent
//! leader changes.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ticketing_harness::{RawClient, TIMEOUT};
use ticketing_protocol::Reply;

use crate::load::Load;
use crate::locks::hold;
use crate::nodes::Cluster;

const CONNECTIONS: usize = 4;
/// Pipelined requests per connection.
const WINDOW: usize = 256;
/// All leases expire this many seconds after the first acquire.
const END_S: u8 = 30;
const SETUP_TIME_MAX: Duration = Duration::from_secs(24);
/// The number of keys that get a waiter to observe their expiry.
const SAMPLE: usize = 200;
/// All locks must be gone this soon after the last lease ends.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The longest that grants of unrelated keys may pause while many leases expire at once.
const GAP_MAX: Duration = Duration::from_millis(500);
/// A lease long enough to span several leader changes.
const CHURN_LEASE_S: u8 = 5;
const CHURN_INTERVAL: Duration = Duration::from_millis(700);
const CHURN_KEYS: usize = 40;
/// All keys must be free within this time, once their leases have ended and leader changes have
/// stopped.
const CHURN_DELAY_MAX: Duration = Duration::from_secs(3);

/// Tests mass expiry, then expiry across leader changes, while the nodes' wall clocks keep jumping.
pub fn run(binary: &Path, count: usize) -> Result<(), String> {
    let mut cluster = Cluster::create(binary, 3)?;
    // The setup must get all its locks, however long they queue.
    cluster.add_settings("limits.queue_delay_ms = 60000")?;
    let clock = cluster.root().join("wall-clock");
    set_clock(&clock, "+0")?;
    cluster.env = fake_clock(&clock)?;
    cluster.start_all()?;
    let load = Load::start(&cluster.workload())?;
    let jumping = Arc::new(AtomicBool::new(true));
    let jumper = std::thread::spawn({
        let jumping = Arc::clone(&jumping);
        move || jump(&clock, &jumping)
    });
    let result = mass_expiry(&cluster, &load, count).and_then(|()| elections(&cluster, &load));
    jumping.store(false, Ordering::Release);
    let jumps = jumper.join().map_err(|_| "the clock thread panicked")??;
    result.inspect_err(|_| cluster.print_logs())?;
    let seen = jumps_seen(&cluster);
    println!(
        "lease-expiry: {jumps} wall-clock jumps, {seen} visible in the logs; {}",
        load.summary()
    );
    if seen == 0 {
        return Err("inconclusive: the logs show no wall-clock jump".to_owned());
    }
    load.check()
}

/// A held lock. Its lease cannot have started before `sent_at`.
struct Held {
    key: String,
    token: u64,
    sent_at: Instant,
    lease_s: u8,
}

fn mass_expiry(cluster: &Cluster, load: &Load, count: usize) -> Result<(), String> {
    let began = Instant::now();
    let threads: Vec<_> = (0..CONNECTIONS)
        .map(|at| {
            let client = cluster.connect_leader();
            std::thread::spawn(move || {
                acquire_all(client?, at, count / CONNECTIONS, began, count / SAMPLE)
            })
        })
        .collect();
    let mut sample = Vec::new();
    for thread in threads {
        sample.extend(thread.join().map_err(|_| "a client thread panicked")??);
    }
    let elapsed = began.elapsed();
    if elapsed > SETUP_TIME_MAX {
        return Err(format!("inconclusive: {count} acquires took {elapsed:?}"));
    }
    println!(
        "  acquired {count} locks in {:.1} s; their leases all expire within the same second",
        elapsed.as_secs_f64()
    );
    let mut waiter = cluster.connect_leader()?;
    for held in &sample {
        waiter.send_acquire(&held.key, 60, 1);
    }
    let end = began + Duration::from_secs(END_S.into());
    std::thread::sleep(
        (end - Duration::from_millis(200)).saturating_duration_since(Instant::now()),
    );
    let watched = Instant::now();
    let mut worst = Duration::ZERO;
    for _ in 0..sample.len() {
        let (request_id, token) = match waiter.try_reply(TIMEOUT) {
            Ok(Reply::Acquired { request_id, token }) => (request_id, token),
            other => {
                return Err(format!(
                    "a waiter was not granted an expired key: {other:?}"
                ));
            }
        };
        let held = &sample[request_id as usize - 1];
        let age = held.sent_at.elapsed();
        let lease = Duration::from_secs(held.lease_s.into());
        if age < lease || token <= held.token {
            return Err(format!(
                "{} was granted again too early or without a higher token: {age:?} elapsed of \
                 a {lease:?} lease, new token {token}, old token {}",
                held.key, held.token
            ));
        }
        worst = worst.max(age - lease);
    }
    // The lock count may not reach zero, because the background load holds up to this many.
    let others = 8;
    let slot = cluster.leader()?;
    let last_end = end + Duration::from_secs(1);
    let gone = loop {
        let left = cluster
            .status(slot)
            .and_then(|status| status["locks_held"].as_u64());
        if left.is_some_and(|left| left <= others) {
            break Instant::now();
        }
        if last_end.elapsed() > EXPIRY_DELAY_MAX + TIMEOUT {
            return Err(format!(
                "{left:?} locks remain {:?} after the last lease ended",
                last_end.elapsed()
            ));
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let gap = load.longest_gap(watched);
    println!(
        "  no early expiry; waiters were granted at most {:.0} ms late; all locks were gone \
         {:.1} s after the last lease ended; longest gap on other keys {:.0} ms",
        worst.as_secs_f64() * 1e3,
        gone.saturating_duration_since(last_end).as_secs_f64(),
        gap.as_secs_f64() * 1e3
    );
    if gone.saturating_duration_since(last_end) > EXPIRY_DELAY_MAX {
        return Err(format!(
            "locks outlived their leases by more than {EXPIRY_DELAY_MAX:?}"
        ));
    }
    if gap > GAP_MAX {
        return Err(format!(
            "grants of unrelated keys paused for {gap:?} while the leases expired"
        ));
    }
    Ok(())
}

/// Acquires `count` keys whose leases end [`END_S`] after `began`, and returns a sample of them.
fn acquire_all(
    mut client: RawClient,
    number: usize,
    count: usize,
    began: Instant,
    sample_stride: usize,
) -> Result<Vec<Held>, String> {
    let mut sample = Vec::new();
    let mut in_flight: VecDeque<Held> = VecDeque::new();
    let mut sent = 0;
    let mut granted = 0;
    while granted < count {
        while sent < count && in_flight.len() < WINDOW {
            let elapsed_s = began.elapsed().as_secs();
            let lease_s = u64::from(END_S).saturating_sub(elapsed_s).max(1) as u8;
            let key = format!("seat-{number}-{sent}");
            let at = Instant::now();
            client.send_acquire(&key, 0, lease_s);
            in_flight.push_back(Held {
                key,
                token: 0,
                sent_at: at,
                lease_s,
            });
            sent += 1;
        }
        // Replies from different shards can arrive out of order.
        match client.try_reply(TIMEOUT) {
            Ok(Reply::Acquired { request_id, token }) => {
                let oldest = sent - in_flight.len() + 1;
                let at = request_id as usize - oldest;
                in_flight[at].token = token;
            }
            other => return Err(format!("a free key was not granted: {other:?}")),
        }
        granted += 1;
        while in_flight.front().is_some_and(|held| held.token != 0) {
            let number = sent - in_flight.len();
            if let Some(held) = in_flight.pop_front()
                && number.is_multiple_of(sample_stride)
            {
                sample.push(held);
            }
        }
    }
    Ok(sample)
}

/// Transfers leadership several times within one lease.
fn elections(cluster: &Cluster, load: &Load) -> Result<(), String> {
    let mut client = cluster.connect_leader()?;
    let mut held = Vec::new();
    for number in 0..CHURN_KEYS {
        let key = format!("storm-{number}");
        let sent_at = Instant::now();
        let token = hold(&mut client, &key, CHURN_LEASE_S)?;
        held.push(Held {
            key,
            token,
            sent_at,
            lease_s: CHURN_LEASE_S,
        });
    }
    let lease = Duration::from_secs(CHURN_LEASE_S.into());
    let began = Instant::now();
    let mut elections = 0;
    let mut last_transfer = Instant::now();
    while !held.is_empty() {
        if began.elapsed() > lease + TIMEOUT {
            return Err(format!("{} leases never expired", held.len()));
        }
        // Keep transferring leadership until just after the leases should have expired.
        if last_transfer.elapsed() > CHURN_INTERVAL && began.elapsed() < lease + CHURN_INTERVAL {
            let before = cluster.leader()?;
            cluster.transfer((before + 1) % cluster.slots());
            if cluster.leader()? != before {
                elections += 1;
            }
            last_transfer = Instant::now();
        }
        let Ok(mut prober) = cluster.connect(cluster.leader()?) else {
            continue;
        };
        try_all(&mut prober, &mut held, began)?;
        std::thread::sleep(Duration::from_millis(50));
    }
    println!(
        "  {CHURN_KEYS} leases of {CHURN_LEASE_S} s across {elections} leader changes {} ms \
         apart: none expired early, all had expired after {:.1} s",
        CHURN_INTERVAL.as_millis(),
        began.elapsed().as_secs_f64()
    );
    if elections < 4 {
        return Err(format!("inconclusive: only {elections} leader changes"));
    }
    if began.elapsed() > lease + CHURN_INTERVAL + CHURN_DELAY_MAX {
        return Err(format!(
            "the last lease expired too late, after {:?}",
            began.elapsed()
        ));
    }
    load.wait_for_grant(TIMEOUT).map(drop)
}

/// Tries to acquire each key without waiting, and removes keys whose lease has expired from `held`.
/// Fails if a lease expired early.
fn try_all(prober: &mut RawClient, held: &mut Vec<Held>, began: Instant) -> Result<(), String> {
    let mut at = 0;
    while let Some(lock) = held.get(at) {
        let sent = prober.send_acquire_unless_closed(&lock.key, 0, 1);
        if sent.is_none() {
            return Ok(());
        }
        match prober.try_reply(TIMEOUT) {
            Ok(Reply::Acquired { token, .. }) => {
                let age = lock.sent_at.elapsed();
                if age < Duration::from_secs(lock.lease_s.into()) || token <= lock.token {
                    return Err(format!(
                        "{} was granted again too early or without a higher token: after \
                         {age:?} ({:?} into the leader changes), new token {token}, old token \
                         {}",
                        lock.key,
                        began.elapsed(),
                        lock.token
                    ));
                }
                held.swap_remove(at);
            }
            // The key is still held, or the leader changed. Retry this key on the next pass.
            Ok(_) => at += 1,
            Err(_) => return Ok(()),
        }
    }
    Ok(())
}

/// Environment variables that offset a process's wall clock by the contents of `file`.
fn fake_clock(file: &Path) -> Result<Vec<(String, String)>, String> {
    let library = library().ok_or("needs libfaketime (Debian package libfaketime)")?;
    let pairs = [
        ("LD_PRELOAD", library.as_path()),
        ("FAKETIME_TIMESTAMP_FILE", file),
        ("FAKETIME_NO_CACHE", Path::new("1")),
        ("FAKETIME_DONT_FAKE_MONOTONIC", Path::new("1")),
    ];
    let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_string_lossy().into_owned()));
    Ok(pairs.to_vec())
}

fn library() -> Option<PathBuf> {
    let dirs = fs::read_dir("/usr/lib").ok()?.flatten();
    dirs.map(|dir| dir.path().join("faketime/libfaketimeMT.so.1"))
        .chain([PathBuf::from("/usr/lib/faketime/libfaketimeMT.so.1")])
        .find(|path| path.exists())
}

fn set_clock(file: &Path, offset: &str) -> Result<(), String> {
    let new = file.with_extension("new");
    fs::write(&new, format!("{offset}\n")).map_err(|error| error.to_string())?;
    fs::rename(&new, file).map_err(|error| error.to_string())
}

fn jump(clock: &Path, jumping: &AtomicBool) -> Result<usize, String> {
    let mut jumps = 0;
    while jumping.load(Ordering::Acquire) {
        let offset = ["+3600", "-3600", "+0"][jumps % 3];
        set_clock(clock, offset)?;
        jumps += 1;
        std::thread::sleep(Duration::from_millis(900));
    }
    Ok(jumps)
}

/// Counts jumps of more than half an hour between consecutive log timestamps.
fn jumps_seen(cluster: &Cluster) -> usize {
    let mut seen = 0;
    for slot in 0..cluster.slots() {
        let log = cluster.log(slot);
        // Parse the hour and minute of a timestamp such as `2026-12-07T08:00:00.000000Z`.
        let minutes: Vec<i64> = log
            .lines()
            .filter_map(|line| {
                let at = line.find('T')?;
                let hours: i64 = line.get(at + 1..at + 3)?.parse().ok()?;
                let minutes: i64 = line.get(at + 4..at + 6)?.parse().ok()?;
                Some(hours * 60 + minutes)
            })
            .collect();
        seen += minutes
            .windows(2)
            .filter(|pair| (pair[0] - pair[1]).abs() > 30)
            .count();
    }
    seen
}
