//! Shutdown during log replay or with requests in flight, including a leader's leadership transfer.

use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use ticketing_core::locks::Command;
use ticketing_harness::raw::{acquire, release};
use ticketing_harness::{
    Cluster, Options, RawClient, Result, Server, strict_timing, time_limit, wait_for,
};
use ticketing_protocol::reply::{ErrorCode, Reply};
use ticketing_raftlog::{EntryKind, blocking};

/// The number of log batches to replay at startup: enough to fill the shards' channels.
const BATCHES: u32 = 6_000;

/// Appends `count` grants of distinct keys, one per batch.
fn append_grants(data: &Path, count: u32) {
    let mut opened = crate::offline_log::open(data);
    let (mut payload, mut buffer) = (Vec::new(), Vec::new());
    for number in 0..count {
        payload.clear();
        let key = format!("seat-{number}");
        Command::Grant {
            key: key.as_bytes(),
            lease_ms: 250_000,
            attempt: None,
            max_holders: Default::default(),
            credential: 0,
        }
        .encode(&mut payload);
        let mut batch = opened.log.begin(std::mem::take(&mut buffer));
        let pushed = batch.push(EntryKind::Command, opened.hard_state.term, &payload);
        pushed.expect("batch has capacity");
        blocking::ensure_spare(&mut opened.log).expect("allocate spare segment");
        let write = opened.log.finish(batch).expect("finish batch");
        if number + 1 < count {
            blocking::write_only(&mut opened.log, &write).expect("write file");
            buffer = write.bytes;
        } else {
            blocking::append(&mut opened.log, write).expect("write file");
        }
    }
    drop(opened);
    // A child forked by another test keeps the directory locked until it executes.
    let file = File::open(data.join("lock")).expect("open the lock file");
    file.lock().expect("wait for the lock");
    file.unlock().expect("unlock");
}

#[test]
#[ignore = "slow: make slow-tests"]
fn sigterm_during_replay_exits_cleanly() {
    for shards in [1, 4] {
        let mut server = Server::start(Options::shards(shards));
        server.kill();
        append_grants(&server.data_dir(), BATCHES);
        let started = Instant::now();
        server.restart();
        let startup_time = started.elapsed();
        server.kill();

        let mut clean_exits = 0;
        for step in 1..=6 {
            server.spawn();
            std::thread::sleep(startup_time * step / 6);
            server.terminate();
            let (status, _) = server.wait_exit();
            // A very early SIGTERM may kill the process outright. That is safe, because the data
            // directory is not open yet.
            assert!(
                status.success() || status.signal() == Some(Signal::TERM.as_raw()),
                "after {step}/6 of {startup_time:?}: {status}"
            );
            clean_exits += u32::from(status.success());
        }
        assert!(
            clean_exits > 0,
            "expected at least one clean exit, but SIGTERM killed the server in every attempt"
        );
        server.restart();
        assert_eq!(server.metric("locks_held"), u64::from(BATCHES));
        server.terminate();
        assert!(server.wait_exit().0.success());
        assert_eq!(server.verify_log()["verdict"], "clean");
    }
}

#[test]
fn releases_during_shutdown_are_durable() {
    const KEYS: usize = 400;
    let key = |number: usize| format!("row-{number}");
    for round in 0..5_u32 {
        let mut server = Server::start(Options::shards(4));
        let mut client = RawClient::connect(server.address);
        let mut idle = RawClient::connect(server.address);
        idle.assert_usable();
        let tokens: Vec<u64> = client.hold_all(&Vec::from_iter((0..KEYS).map(key)), 250);
        // Build a release for every key, to be sent partly before and partly after SIGTERM.
        let mut bytes = Vec::new();

        for (number, token) in tokens.iter().enumerate() {
            let id = client.new_id();
            bytes.extend(release(id, &key(number), *token));
        }
        let (early, late) = bytes.split_at(bytes.len() * round as usize / 4);
        client.send_bytes(early);
        server.terminate();
        client.send_bytes(late);
        let mut released = 0;
        while released < KEYS {
            match client.reply() {
                Reply::Released { .. } => released += 1,
                other => panic!("{other:?}"),
            }
        }
        idle.assert_closed("an idle connection");
        let (status, stderr) = server.wait_exit();
        assert!(status.success(), "{stderr}");
        server.restart();
        assert_eq!(server.metric("locks_held"), 0, "round {round}");
        let mut client = RawClient::connect(server.address);
        assert!(client.hold(&key(0), 1) > *tokens.iter().max().expect("not empty"));
    }
}

/// Waits until one of `slots` grants `key`. Returns that slot and the connection.
fn granted_by(cluster: &Cluster, key: &str, slots: &[usize]) -> (usize, RawClient) {
    wait_for("a leader grants the key", || {
        slots.iter().find_map(|&slot| {
            let mut client = cluster.connect(slot).ok()?;
            client.send_acquire(key, 0, 100);
            matches!(client.reply(), Reply::Acquired { .. }).then_some((slot, client))
        })
    })
}

#[test]
fn leader_transfers_even_to_newly_started_followers() -> Result {
    const KEYS: usize = 100;
    let key = |number: usize| format!("row-{number}");
    let mut cluster = Cluster::start()?;
    let (leader, mut client) = granted_by(&cluster, "first", &[0, 1, 2]);
    let others: Vec<usize> = (0..3).filter(|slot| *slot != leader).collect();
    // A leader avoids transferring leadership to recently started followers. Pipeline the acquires,
    // so that shutdown begins while both followers still count as recent.
    let tokens = client.hold_all(&(0..KEYS).map(key).collect::<Vec<_>>(), 250);

    let started = Instant::now();
    cluster.signal(leader, Signal::TERM)?;
    // Spread the releases over the time before, during and after the leadership transfer.
    for (number, token) in tokens.iter().enumerate() {
        client.send_release(&key(number), *token);
        // Vary the pause so that at times no release is pending; only then can the leadership
        // transfer start.
        std::thread::sleep(Duration::from_millis(number as u64 % 8));
    }
    for _ in 0..KEYS {
        let reply = client.reply();
        assert!(
            matches!(
                reply,
                Reply::Released { .. } | Reply::Moved { .. } | Reply::Error { .. }
            ),
            "expected a definite outcome, got {reply:?}"
        );
    }
    // Keep sending requests to the old leader, which prolongs its shutdown. This must not delay the
    // new leader.
    let active_client = std::thread::spawn(move || {
        loop {
            let id = client.new_id();
            let sent = client.try_send_bytes(&acquire(id, "keep-alive", 0, 1));
            if sent.is_err() || client.try_reply(Duration::from_secs(1)).is_err() {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    granted_by(&cluster, "second", &others);
    let elapsed = started.elapsed();
    assert!(
        elapsed < time_limit(Duration::from_secs(2)),
        "no leader for {elapsed:?}"
    );
    cluster.kill(leader)?;
    active_client.join().expect("join thread");
    Ok(())
}

/// Whether the leader refused a request without executing it. It does so when slow flushes make a
/// transfer outlast the time for which requests are parked.
fn was_parked_too_long(reply: &Reply) -> bool {
    use ErrorCode::{NoLeader, NotActive};
    matches!(
        reply,
        Reply::Error {
            code: NotActive | NoLeader,
            ..
        }
    )
}

#[test]
#[ignore = "slow: make slow-tests"]
fn leader_transfers_under_continuous_releases() -> Result {
    let keys = if strict_timing() { 3_500 } else { 8_000 };
    /// The pause between releases. It is shorter than the commit latency, so that the leader always
    /// has an uncommitted release.
    const RELEASE_INTERVAL: Duration = Duration::from_micros(300);
    let key = |number: usize| format!("row-{number}");
    let mut cluster = Cluster::create()?;
    cluster.start_all()?;
    let (leader, mut client) = granted_by(&cluster, "first", &[0, 1, 2]);
    let names: Vec<String> = (0..keys).map(key).collect();
    let tokens: Vec<u64> = names
        .chunks(250)
        .flat_map(|names| client.hold_all(names, 250))
        .collect();

    cluster.signal(leader, Signal::TERM)?;
    let (mut last, mut due) = (0, Instant::now());
    for (number, token) in tokens.iter().enumerate() {
        last = client.send_release(&key(number), *token);
        // Sleep until fixed deadlines, so that oversleeping does not add up and exceed the 5 s
        // shutdown limit.
        due += RELEASE_INTERVAL;
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    let (mut released, mut last_moved) = (0, false);
    for _ in 0..keys {
        match client.reply() {
            Reply::Released { .. } => released += 1,
            Reply::Moved { request_id, .. } => last_moved |= request_id == last,
            reply if was_parked_too_long(&reply) && !strict_timing() => {}
            other => panic!("unexpected reply after {released} releases: {other:?}"),
        }
    }
    assert!(
        last_moved,
        "the last release should be redirected to the new leader, but was not ({released} \
         releases succeeded)"
    );
    Ok(())
}

#[test]
fn leader_accepts_releases_when_the_transfer_target_hangs() -> Result {
    /// Enough for releases until the 5 s shutdown limit.
    const KEYS: usize = 250;
    const RELEASE_INTERVAL: Duration = Duration::from_millis(20);
    /// As many as are sent while one is parked, so that some are parked whenever a transfer fails.
    const IN_FLIGHT: usize = 15;
    let names: Vec<String> = (0..KEYS).map(|number| format!("row-{number}")).collect();
    let cluster = Cluster::start()?;
    let (leader, mut client) = granted_by(&cluster, "first", &[0, 1, 2]);
    let tokens = client.hold_all(&names, 250);
    // The leader's choice follows measured latencies, unless one of the followers is drained.
    let choice = || Some(cluster.status(leader)?["cluster"]["successor_slot"].as_u64()? as usize);
    let drained = wait_for("the leader has a successor", choice);
    cluster.command(&["drain", "--admin", &cluster.admin(drained).to_string()])?;
    let successor = wait_for("the leader chooses the other follower", || {
        choice().filter(|&slot| slot != drained)
    });
    cluster.signal(successor, Signal::STOP)?;
    cluster.signal(leader, Signal::TERM)?;
    // A transfer's timeout grows with the commit latency, so only a redirect ends the releases.
    let mut released = 0;
    for (number, (name, token)) in names.iter().zip(tokens).enumerate() {
        std::thread::sleep(RELEASE_INTERVAL);
        client.send_release(name, token);
        if number < IN_FLIGHT {
            continue;
        }
        match client.reply() {
            Reply::Released { .. } => released += 1,
            Reply::Moved { .. } => {
                assert!(released > 0, "no release was accepted between the attempts");
                return Ok(());
            }
            reply if was_parked_too_long(&reply) && (released == 0 || !strict_timing()) => {}
            other => panic!("unexpected reply after {released} releases: {other:?}"),
        }
    }
    panic!("leadership did not move to the other follower");
}
