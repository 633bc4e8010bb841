//! A planned stop, whenever it comes: in order, within its time, with nothing acknowledged lost.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use ticketing::locks::Command;
use ticketing_harness::raw::{acquire, release};
use ticketing_harness::{Cluster, Options, RawClient, Result, Server, wait_for};
use ticketing_protocol::Reply;
use ticketing_raftlog::{EntryKind, blocking};

/// Many times what fits the lanes to the shards.
const BATCHES: u32 = 6_000;

/// Appends grants of as many keys, each in a batch of its own, as a leader would.
fn append_grants(data: &Path, count: u32) {
    let mut opened = crate::offline_log::open(data);
    let (mut payload, mut buffer) = (Vec::new(), Vec::new());
    for number in 0..count {
        payload.clear();
        let key = format!("seat-{number}");
        Command::Grant {
            key: key.as_bytes(),
            lease_ms: 250_000,
        }
        .encode(&mut payload);
        let mut batch = opened.log.begin(std::mem::take(&mut buffer));
        let pushed = batch.push(EntryKind::Command, opened.hard_state.term, &payload);
        pushed.expect("there is room");
        blocking::ensure_spare(&mut opened.log).expect("room on the disk");
        let write = opened.log.finish(batch).expect("a spare");
        if number + 1 < count {
            blocking::write_only(&mut opened.log, &write).expect("written");
            buffer = write.bytes;
        } else {
            blocking::append(&mut opened.log, write).expect("written");
        }
    }
}

#[test]
fn a_stop_while_a_long_log_is_replayed_waits_for_none_of_it() {
    for shards in [1, 4] {
        let mut server = Server::start(Options::shards(shards));
        server.kill();
        append_grants(&server.data_dir(), BATCHES);
        let begin = Instant::now();
        server.restart();
        let whole = begin.elapsed();
        server.kill();

        let mut stopped_early = 0;
        for step in 1..=12 {
            server.spawn();
            std::thread::sleep(whole * step / 12);
            server.terminate();
            let (status, _) = server.wait_exit();
            // Before it opens the folder there is nothing to put in order.
            assert!(
                status.success() || status.signal() == Some(Signal::TERM.as_raw()),
                "after {step}/12 of {whole:?}: {status}"
            );
            stopped_early += u32::from(status.success());
        }
        assert!(
            stopped_early > 0,
            "each one came before the folder was open"
        );
        server.restart();
        assert_eq!(server.metric("locks_held"), u64::from(BATCHES));
        server.terminate();
        assert!(server.wait_exit().0.success());
        assert_eq!(server.verify_log()["verdict"], "clean");
    }
}

#[test]
fn what_arrives_during_a_stop_is_answered_and_stays_so() {
    const KEYS: usize = 400;
    let key = |number: usize| format!("row-{number}");
    for round in 0..5_u32 {
        let mut server = Server::start(Options::shards(4));
        let mut client = RawClient::connect(server.address);
        let mut idle = RawClient::connect(server.address);
        idle.assert_usable();
        let tokens: Vec<u64> = (0..KEYS).map(|n| client.hold(&key(n), 250)).collect();
        // Releases on their way to every shard while the stop begins.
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
        idle.assert_closed("a stop closes whoever is silent");
        let (status, stderr) = server.wait_exit();
        assert!(status.success(), "{stderr}");
        server.restart();
        assert_eq!(server.metric("locks_held"), 0, "round {round}");
        let mut client = RawClient::connect(server.address);
        assert!(client.hold(&key(0), 1) > *tokens.iter().max().expect("some"));
    }
}

#[test]
fn acquires_in_a_stop_are_refused_and_those_before_it_hold() {
    let mut server = Server::start(Options::shards(2));
    let mut client = RawClient::connect(server.address);
    let held = client.hold("held", 250);
    let waiting = client.send_acquire("held", 60, 250);
    client.assert_silent(Duration::from_millis(50));
    server.terminate();
    let refused = client.reply();
    assert!(
        matches!(refused, Reply::Error { request_id, .. } if request_id == waiting),
        "whoever stands in line is told: {refused:?}"
    );
    let id = client.new_id();
    client.send_bytes(&acquire(id, "another", 0, 1));
    let refused = client.reply();
    assert!(
        matches!(refused, Reply::Error { request_id, .. } if request_id == id),
        "{refused:?}"
    );
    client.assert_closed("it was silent");
    let (status, stderr) = server.wait_exit();
    assert!(status.success(), "{stderr}");
    server.restart();
    RawClient::connect(server.address).release_held("held", held);
}

/// The slot that grants that key now, and the client that has it.
fn granted_by(cluster: &Cluster, key: &str, slots: &[usize]) -> (usize, RawClient) {
    wait_for("somebody leads", || {
        slots.iter().find_map(|&slot| {
            let mut client = cluster.connect(slot).ok()?;
            client.send_acquire(key, 0, 100);
            matches!(client.reply(), Reply::Acquired { .. }).then_some((slot, client))
        })
    })
}

#[test]
fn a_leader_that_stops_before_anybody_is_fit_to_follow_it_hands_over_all_the_same() -> Result {
    const KEYS: usize = 100;
    let key = |number: usize| format!("row-{number}");
    let mut cluster = Cluster::start()?;
    let (leader, mut client) = granted_by(&cluster, "first", &[0, 1, 2]);
    let others: Vec<usize> = (0..3).filter(|slot| *slot != leader).collect();
    // All at once: the others are not to become fit meanwhile.
    let tokens = client.hold_all(&(0..KEYS).map(key).collect::<Vec<_>>(), 250);

    let begin = Instant::now();
    cluster.signal(leader, Signal::TERM)?;
    // Some come before it stops, some while it hands over, and some when another leads.
    for (number, token) in tokens.iter().enumerate() {
        client.send_release(&key(number), *token);
        // Longer than a commit takes, now and then: only then does it hand over.
        std::thread::sleep(Duration::from_millis(number as u64 % 8));
    }
    for _ in 0..KEYS {
        let reply = client.reply();
        assert!(
            matches!(
                reply,
                Reply::Released { .. } | Reply::Moved { .. } | Reply::Error { .. }
            ),
            "it is known what became of it: {reply:?}"
        );
    }
    // Nor does it keep the others from serving for as long as it has clients that ask.
    let asking = std::thread::spawn(move || {
        loop {
            let id = client.new_id();
            let sent = client.try_send_bytes(&acquire(id, "asked-for", 0, 1));
            if sent.is_err() || client.try_reply(Duration::from_secs(1)).is_err() {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    granted_by(&cluster, "second", &others);
    let took = begin.elapsed();
    assert!(took < Duration::from_secs(2), "nobody led for {took:?}");
    cluster.kill(leader)?;
    asking.join().expect("it has ended");
    Ok(())
}

#[test]
fn a_leader_that_stops_hands_over_while_releases_keep_coming() -> Result {
    const KEYS: usize = 3_000;
    /// Less than a commit takes: there is always one in the log.
    const EVERY: Duration = Duration::from_micros(300);
    let key = |number: usize| format!("row-{number}");
    let mut cluster = Cluster::create()?;
    cluster.add_settings("shards = 2")?;
    cluster.start_all()?;
    let (leader, mut client) = granted_by(&cluster, "first", &[0, 1, 2]);
    let tokens = client.hold_all(&(0..KEYS).map(key).collect::<Vec<_>>(), 250);

    cluster.signal(leader, Signal::TERM)?;
    let mut last = 0;
    for (number, token) in tokens.iter().enumerate() {
        last = client.send_release(&key(number), *token);
        std::thread::sleep(EVERY);
    }
    let (mut released, mut last_moved) = (0, false);
    for _ in 0..KEYS {
        match client.reply() {
            Reply::Released { .. } => released += 1,
            Reply::Moved { request_id, .. } => last_moved |= request_id == last,
            other => panic!("{released} were released, and then: {other:?}"),
        }
    }
    assert!(last_moved, "{released} were released, and nobody took over");
    Ok(())
}

#[test]
fn a_leader_that_stops_takes_releases_when_its_successor_hangs() -> Result {
    const KEYS: usize = 60;
    let key = |number: usize| format!("row-{number}");
    let cluster = Cluster::start()?;
    let (leader, mut client) = granted_by(&cluster, "first", &[0, 1, 2]);
    let tokens: Vec<u64> = (0..KEYS)
        .map(|number| client.hold(&key(number), 250))
        .collect();
    // Until both others have all of it: then the first of them is to take over.
    std::thread::sleep(Duration::from_millis(100));
    let successor = (0..3).find(|slot| *slot != leader).expect("there are two");
    cluster.signal(successor, Signal::STOP)?;
    cluster.signal(leader, Signal::TERM)?;
    let mut last = 0;
    for (number, token) in tokens.iter().enumerate() {
        // Behind the beginning of the first try, which takes 300 ms.
        std::thread::sleep(Duration::from_millis(12));
        last = client.send_release(&key(number), *token);
    }
    let (mut released, mut last_moved) = (0, false);
    for _ in 0..KEYS {
        match client.reply() {
            Reply::Released { .. } => released += 1,
            Reply::Moved { request_id, .. } => last_moved |= request_id == last,
            // On a busy machine the first may have waited for too long.
            Reply::Error { .. } if released == 0 => {}
            other => panic!("{released} were released, and then: {other:?}"),
        }
    }
    assert!(released > 0, "nothing was taken between two tries");
    assert!(last_moved, "the other one has not taken over");
    Ok(())
}
