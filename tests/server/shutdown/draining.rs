//! How a server drains client connections during shutdown.

use std::time::{Duration, Instant};

use ticketing_harness::raw::{acquire, release};
use ticketing_harness::{Options, RawClient, SLACK, Server, TIMEOUT, time_limit};
use ticketing_protocol::{ErrorCode, Reply};

/// During shutdown, a connection is closed once it has been idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_millis(250);
const DRAIN_MAX: Duration = Duration::from_secs(1);

#[test]
fn accepts_releases_and_rejects_acquires() {
    assert!(
        (0..10).any(|_| release_during_shutdown()),
        "the holder was disconnected every time"
    );
}

/// Returns `false` if this thread stalled for so long that the holder was rightly closed as idle.
fn release_during_shutdown() -> bool {
    let mut server = Server::start(Options::shards(3));
    let mut holder = RawClient::connect(server.address);
    let released = holder.hold("released", 250);
    let kept = holder.hold("kept", 250);
    let mut waiter = RawClient::connect(server.address);
    let waiting = waiter.send_acquire("kept", 60, 60);
    server.wait_metric("waiting", 1);
    let mut idle = RawClient::connect(server.address);

    let active_at = Instant::now();
    holder.assert_usable();
    server.terminate();
    // Once shutdown begins, the queued acquire fails with `NotActive`.
    assert_eq!(waiter.reply(), not_active(waiting));
    // New acquires are rejected too, but releases still work.
    let (acquire_id, request_id) = (holder.new_id(), holder.new_id());
    let requests = [
        acquire(acquire_id, "kept", 60, 60),
        release(request_id, "released", released),
    ];
    let sent = holder.try_send_bytes(&requests.concat());
    let Ok(first) = sent.and_then(|()| holder.try_reply(TIMEOUT)) else {
        assert!(active_at.elapsed() >= IDLE_TIMEOUT, "closed too early");
        return false;
    };
    let replies = [first, holder.reply()];
    assert!(replies.contains(&not_active(acquire_id)), "{replies:?}");
    assert!(
        replies.contains(&Reply::Released { request_id }),
        "{replies:?}"
    );
    idle.assert_closed("an idle connection");
    waiter.assert_closed("the rejected waiter");
    holder.assert_closed("the idle holder");
    let (status, stderr) = server.wait_exit();
    assert_eq!(status.code(), Some(0), "{stderr}");
    let report = server.verify_log();
    assert_eq!(report["verdict"], "clean", "{report}");
    assert_eq!(report["clean_stop"], true, "{report}");

    // After a restart, the released key must be free and the other key must still be held.
    server.restart();
    let mut client = RawClient::connect(server.address);
    let next = client.hold("released", 250);
    assert!(next > kept, "token {next} should exceed {kept}");
    let reply = client.acquire("kept", 0, 60);
    assert!(matches!(reply, Reply::Busy { .. }), "{reply:?}");
    client.release_held("kept", kept);
    true
}

#[test]
fn idle_server_exits_promptly() {
    let mut server = Server::start(Options::shards(2));
    let mut clients = [(); 5].map(|()| RawClient::connect(server.address));
    let started = Instant::now();
    server.terminate();
    for client in &mut clients {
        client.assert_closed("an idle connection");
    }
    let (status, stderr) = server.wait_exit();
    let elapsed = started.elapsed();
    assert_eq!(status.code(), Some(0), "{stderr}");
    assert!(
        elapsed < time_limit(IDLE_TIMEOUT + SLACK),
        "shutdown took {elapsed:?}"
    );
    println!("stopped after {elapsed:?}");
}

#[test]
fn active_client_is_rejected_until_the_drain_deadline() {
    let mut server = Server::start(Options::shards(2).limits("shutdown_timeout_ms = 1000"));
    let mut client = RawClient::connect(server.address);
    client.assert_usable();
    let started = Instant::now();
    server.terminate();
    let mut refused = 0;
    loop {
        let id = client.send_acquire_unless_closed("key", 1, 10);
        match client.try_reply(TIMEOUT) {
            Ok(Reply::Acquired { token, .. }) if refused == 0 => client.release_held("key", token),
            Ok(reply) => {
                assert_eq!(Some(reply), id.map(not_active));
                refused += 1;
            }
            Err(_) => break,
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let elapsed = started.elapsed();
    assert!(
        elapsed + Duration::from_millis(50) >= DRAIN_MAX,
        "closed too early, after {elapsed:?}"
    );
    assert!(
        elapsed < time_limit(DRAIN_MAX + SLACK),
        "closed too late, after {elapsed:?}"
    );
    assert!(refused > 0, "no acquire was rejected");
    let (status, stderr) = server.wait_exit();
    assert_eq!(status.code(), Some(0), "{stderr}");
    println!("{refused} acquires rejected during a shutdown of {elapsed:?}");
}

fn not_active(request_id: u64) -> Reply {
    Reply::Error {
        request_id,
        code: ErrorCode::NotActive,
    }
}

#[test]
fn forwarded_releases_from_a_closing_connection_are_safe() {
    const KEYS: usize = 40;
    for durability in ["memory", "sync"] {
        let mut server = Server::start(Options::shards(3).durability(durability));
        let mut client = RawClient::connect(server.address);
        let mut releases = Vec::new();
        for key in 0..KEYS {
            let key = format!("key-{key}");
            let token = client.hold(&key, 250);
            releases.extend(release(client.new_id(), &key, token));
        }
        server.terminate();
        std::thread::sleep(IDLE_TIMEOUT / 4);
        // Send the releases and disconnect immediately. Shutdown is under way, so they reach shards
        // that have already reported having no work left.
        client.send_bytes(&releases);
        drop(client);
        let (status, stderr) = server.wait_exit();
        assert_eq!(status.code(), Some(0), "{durability}: {stderr}");
        let report = server.verify_log();
        assert_eq!(report["verdict"], "clean", "{durability}: {report}");
        assert_eq!(report["clean_stop"], true, "{durability}: {report}");
    }
}
