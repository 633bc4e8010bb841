//! Key sets that span several shards.

use std::time::Duration;

use ticketing_harness::raw::{acquire_set, frame};
use ticketing_harness::{Options, RawClient, Server};
use ticketing_protocol::{ErrorCode, Reply};

fn send_acquire(client: &mut RawClient, keys: &[&str], wait_s: u8, lease_s: u8) -> u64 {
    let request_id = client.new_id();
    client.send_bytes(&acquire_set(request_id, keys, wait_s, lease_s));
    request_id
}

fn hold(client: &mut RawClient, keys: &[&str], lease_s: u8) -> u64 {
    match client.acquire_set(keys, 5, lease_s) {
        Reply::SetAcquired { token, .. } => token,
        other => panic!("{keys:?}: {other:?}"),
    }
}

/// Releases a key or key set and returns the reply's opcode, followed by the code for errors.
fn release(client: &mut RawClient, keys: &[&str], token: u64) -> String {
    let reply = match keys {
        [key] => client.release(key, token),
        keys => client.release_set(keys, token),
    };
    match reply {
        Reply::Released { .. } => "R".to_owned(),
        Reply::SetReleased { .. } => "G".to_owned(),
        Reply::NotFound { .. } => "N".to_owned(),
        Reply::Error { code, .. } => format!("E {}", code as u8),
        other => panic!("{other:?}"),
    }
}

#[test]
fn release_must_name_the_exact_set() {
    let server = Server::start(Options::shards(3));
    let mut client = RawClient::connect(server.address);
    let keys: Vec<String> = (10..26).map(|number| format!("seat-{number}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let token = hold(&mut client, &keys, 30);
    let mut other = RawClient::connect(server.address);
    for key in &keys {
        assert!(matches!(other.acquire(key, 0, 30), Reply::Busy { .. }));
        assert_eq!(release(&mut client, &[key], token), "E 6");
    }
    assert_eq!(release(&mut client, &keys[..15], token), "E 6");
    assert_eq!(release(&mut client, &keys[1..], token), "E 6");
    assert_eq!(release(&mut client, &keys, token + 1), "N");
    assert_eq!(release(&mut client, &keys, token), "G");
    assert_eq!(release(&mut client, &keys, token), "N");
    assert_eq!(release(&mut client, &keys[..1], token), "N");

    let single = client.hold(keys[3], 30);
    assert_eq!(release(&mut client, &keys[3..5], single), "E 6");
    assert_eq!(release(&mut client, &keys[2..4], single), "E 6");
    assert_eq!(release(&mut client, &keys[4..6], single), "N");
    assert_eq!(release(&mut client, &keys[3..4], single), "R");
    client.assert_usable();
    server.wait_metric("locks_held", 0);
}

#[test]
fn contended_set_gives_busy_timeout_or_fifo_grant() {
    let server = Server::start(Options::shards(3));
    let mut holder = RawClient::connect(server.address);
    let mut client = RawClient::connect(server.address);
    let token = holder.hold("b", 30);
    send_acquire(&mut client, &["a", "b", "c"], 0, 30);
    assert!(matches!(client.reply(), Reply::Busy { .. }));
    send_acquire(&mut client, &["a", "b", "c"], 1, 30);
    assert!(matches!(client.reply(), Reply::TimedOut { .. }));
    send_acquire(&mut client, &["a", "b", "c"], 30, 30);
    server.wait_metric("waiting", 1);
    // A multi-key acquire leaves the wait queue when its client disconnects.
    let mut gone = RawClient::connect(server.address);
    send_acquire(&mut gone, &["b", "x"], 30, 30);
    server.wait_metric("waiting", 2);
    drop(gone);
    server.wait_metric("waiting", 1);
    let next_waiter = holder.send_acquire("b", 30, 30);
    server.wait_metric("waiting", 2);
    let release_id = holder.send_release("b", token);
    let released = holder.reply();
    assert_eq!(
        released,
        Reply::Released {
            request_id: release_id
        }
    );
    let Reply::SetAcquired { token, .. } = client.reply() else {
        panic!("the set was first in the wait queue but was not granted");
    };
    holder.assert_silent(Duration::from_millis(100));
    assert_eq!(release(&mut client, &["a", "b", "c"], token), "G");
    match holder.reply() {
        Reply::Acquired { request_id, .. } => assert_eq!(request_id, next_waiter),
        other => panic!("{other:?}"),
    }
}

#[test]
fn set_survives_disconnect_until_lease_expiry() {
    let server = Server::start(Options::shards(3));
    let mut client = RawClient::connect(server.address);
    let token = hold(&mut client, &["a", "b", "c"], 1);
    drop(client);
    let mut other = RawClient::connect(server.address);
    assert!(matches!(other.acquire("b", 0, 30), Reply::Busy { .. }));
    assert!(matches!(other.acquire("b", 10, 30), Reply::Acquired { .. }));
    assert_eq!(release(&mut other, &["a", "b", "c"], token), "N");
    for key in ["a", "c"] {
        assert!(matches!(other.acquire(key, 0, 30), Reply::Acquired { .. }));
    }
}

#[test]
fn set_survives_restart_with_another_shard_count() {
    let mut server = Server::start(Options::shards(3));
    let mut client = RawClient::connect(server.address);
    let keys = ["a", "b", "c", "d", "e"];
    let token = hold(&mut client, &keys, 60);
    for shards in [1, 4] {
        server.kill();
        server.set_shards(shards);
        server.restart();
        let mut client = RawClient::connect(server.address);
        for key in keys {
            assert!(matches!(client.acquire(key, 0, 30), Reply::Busy { .. }));
        }
        assert_eq!(release(&mut client, &["c"], token), "E 6");
    }
    let mut client = RawClient::connect(server.address);
    assert_eq!(release(&mut client, &keys, token), "G");
    let later = hold(&mut client, &keys, 60);
    assert!(later > token);
    assert_eq!(release(&mut client, &keys, later), "G");
    server.wait_metric("locks_held", 0);
}

#[test]
fn rejects_invalid_lease_key_and_token() {
    let server = Server::start(Options::shards(2));
    let mut client = RawClient::connect(server.address);
    for (lease_s, set, code) in [
        (0, &b"\x02\x01a\x01b"[..], ErrorCode::BadLease),
        (251, b"\x02\x01a\x01b", ErrorCode::BadLease),
        (10, b"\x02\x01a\x00", ErrorCode::BadKey),
        (10, b"\x02\x01a\x01 ", ErrorCode::BadKey),
    ] {
        let request_id = client.new_id();
        let body = [&request_id.to_be_bytes()[..], &[0, lease_s], set].concat();
        client.send_bytes(&frame(b'S', &body));
        assert_eq!(client.reply(), Reply::Error { request_id, code });
    }
    let (request_id, code) = (client.new_id(), ErrorCode::BadToken);
    let body = [&request_id.to_be_bytes()[..], &[0; 8], b"\x02\x01a\x01b"].concat();
    client.send_bytes(&frame(b'G', &body));
    assert_eq!(client.reply(), Reply::Error { request_id, code });
    client.assert_usable();
}
