//! A well-formed frame with an invalid value gets an error reply, and the connection stays open.

use ticketing_harness::raw::{body, frame};
use ticketing_harness::{Options, RawClient, Server};
use ticketing_protocol::limits::KEY_MAX_BYTES;
use ticketing_protocol::{ErrorCode, Reply};

#[test]
fn lease_must_be_1_to_250_seconds() {
    let server = Server::start(Options::shards(2));
    let mut client = RawClient::connect(server.address);
    for lease_s in [0, 251, 255] {
        let id = client.new_id();
        client.send_bytes(&acquire_frame(id, 0, lease_s, b"key"));
        assert_eq!(client.reply(), error(id, ErrorCode::BadLease), "{lease_s}");
    }
    for lease_s in [1, 250] {
        let key = format!("lease-{lease_s}");
        let token = client.hold(&key, lease_s);
        client.release_held(&key, token);
    }
    assert_eq!(server.metric("replies{kind=\"error\"}"), 3);
    println!("leases: 3 refused, 2 granted");
}

#[test]
fn rejects_invalid_keys() {
    let server = Server::start(Options::shards(3));
    let mut client = RawClient::connect(server.address);
    let bad: [&[u8]; 9] = [
        b"", b" ", b"a b", b"\n", b"key\n", b"\r", b"k\rey", b"\xff", b"\xc3",
    ];
    for key in bad {
        let id = client.new_id();
        client.send_bytes(&acquire_frame(id, 0, 10, key));
        assert_eq!(client.reply(), error(id, ErrorCode::BadKey), "{key:?}");
        let id = client.new_id();
        client.send_bytes(&release_frame(id, 1, key));
        assert_eq!(client.reply(), error(id, ErrorCode::BadKey), "{key:?}");
    }
    client.assert_usable();
    println!("{} invalid keys rejected", bad.len());
}

#[test]
fn accepts_keys_of_1_to_128_bytes() {
    let server = Server::start(Options::shards(3));
    let mut client = RawClient::connect(server.address);
    let longest = "k".repeat(KEY_MAX_BYTES);
    let one_shorter = "k".repeat(KEY_MAX_BYTES - 1);
    let letters = "표".repeat(KEY_MAX_BYTES / 3);
    let keys = ["k", "\0", "\t", &one_shorter, &longest, &letters];
    let tokens: Vec<u64> = keys.iter().map(|key| client.hold(key, 30)).collect();
    for (key, &token) in keys.iter().zip(&tokens) {
        let reply = client.acquire(key, 0, 30);
        assert!(matches!(reply, Reply::Busy { .. }), "{key:?}: {reply:?}");
        client.release_held(key, token);
    }
    println!("keys: {} held at once", keys.len());
}

#[test]
fn release_requires_the_current_token() {
    let server = Server::start(Options::shards(2));
    let mut client = RawClient::connect(server.address);
    let id = client.new_id();
    client.send_bytes(&release_frame(id, 0, b"key"));
    assert_eq!(client.reply(), error(id, ErrorCode::BadToken));

    let token = client.hold("key", 30);
    for wrong in [1, token - 1, token + 1, u64::MAX] {
        let reply = client.release("key", wrong);
        assert!(
            matches!(reply, Reply::NotFound { .. }),
            "{wrong}: {reply:?}"
        );
    }
    let reply = client.release("another-key", token);
    assert!(matches!(reply, Reply::NotFound { .. }), "{reply:?}");
    client.release_held("key", token);
    let again = client.release("key", token);
    assert!(matches!(again, Reply::NotFound { .. }), "{again:?}");
}

#[test]
fn any_connection_can_release_with_the_token() {
    let server = Server::start(Options::shards(2));
    let token = RawClient::connect(server.address).hold("key", 30);
    // The lock must stay held even though the connection that acquired it has closed.
    let mut other = RawClient::connect(server.address);
    let reply = other.acquire("key", 0, 30);
    assert!(matches!(reply, Reply::Busy { .. }), "{reply:?}");
    other.release_held("key", token);
    other.hold("key", 30);
}

#[test]
fn rejects_invalid_key_sets() {
    let server = Server::start(Options::shards(1));
    let mut client = RawClient::connect(server.address);
    let sets: [(&str, &[u8]); 5] = [
        ("one key", b"\x01\x01a"),
        ("17 keys", b"\x11\x01a"),
        ("not ascending", b"\x02\x01b\x01a"),
        ("duplicate key", b"\x02\x01a\x01a"),
        ("trailing bytes", b"\x02\x01a\x01b\x01c"),
    ];
    for (label, set) in sets {
        let id = client.new_id();
        client.send_bytes(&frame(b'S', &body(&[&id.to_be_bytes(), &[0, 10], set])));
        assert_eq!(client.reply(), error(id, ErrorCode::BadKeySet), "{label}");
    }
    client.assert_usable();
}

fn error(request_id: u64, code: ErrorCode) -> Reply {
    Reply::Error { request_id, code }
}

fn acquire_frame(id: u64, wait_s: u8, lease_s: u8, key: &[u8]) -> Vec<u8> {
    frame(b'A', &body(&[&id.to_be_bytes(), &[wait_s, lease_s], key]))
}

fn release_frame(id: u64, token: u64, key: &[u8]) -> Vec<u8> {
    frame(b'R', &body(&[&id.to_be_bytes(), &token.to_be_bytes(), key]))
}
