//! Protocol tests of the minimal lock server that the benchmarks use as an upper bound.

use std::io::Write;
use std::net::SocketAddr;

use ticketing_bench::ceiling::Ceiling;
use ticketing_harness::{RawClient, raw};
use ticketing_protocol::handshake::{REFUSED, client_auth, single_fingerprint};
use ticketing_protocol::{ErrorCode, Reply};

fn start() -> SocketAddr {
    let ceiling = Ceiling::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let addr = ceiling.local_addr().unwrap();
    std::thread::spawn(move || ceiling.run());
    addr
}

/// Returns the holder of key `k`, its token, and a waiter.
fn holder_and_waiter(addr: SocketAddr) -> (RawClient, u64, RawClient) {
    let (mut holder, mut waiter) = (RawClient::connect(addr), RawClient::connect(addr));
    let token = holder.hold("k", 30);
    waiter.send_acquire("k", 30, 30);
    // Requests are handled in order, so this Busy reply proves that the acquire above is queued.
    assert_eq!(waiter.acquire("k", 0, 30), Reply::Busy { request_id: 2 });
    (holder, token, waiter)
}

#[test]
fn hands_off_across_connections() {
    let (mut holder, first, mut waiter) = holder_and_waiter(start());
    holder.release_held("k", first);
    assert!(matches!(waiter.reply(), Reply::Acquired { request_id: 1, token } if token > first));
    assert!(matches!(holder.release("k", first), Reply::NotFound { .. }));
}

#[test]
fn skips_disconnected_waiter() {
    let addr = start();
    let (mut holder, token, mut waiter) = holder_and_waiter(addr);
    waiter.half_close();
    waiter.assert_closed("after EOF");
    let mut next = RawClient::connect(addr);
    holder.release_held("k", token);
    next.hold("k", 30);
}

#[test]
fn handles_fragmented_and_pipelined_frames() {
    let mut client = RawClient::connect(start());
    for byte in raw::acquire(client.new_id(), "k", 0, 30) {
        client.send_bytes(&[byte]);
    }
    assert!(matches!(
        client.reply(),
        Reply::Acquired { request_id: 1, .. }
    ));
    client.send_acquires(&vec!["k".to_owned(); 20_000], 0, 30);
    for request_id in 2..20_002 {
        assert_eq!(client.reply(), Reply::Busy { request_id });
    }
}

#[test]
fn rejects_bad_lease_and_key_sets() {
    let mut client = RawClient::connect(start());
    client.send_bytes(&raw::frame(b'A', &[0, 0, 0, 0, 0, 0, 0, 1, 0, 251, b'k']));
    let (request_id, code) = (1, ErrorCode::BadLease);
    assert_eq!(client.reply(), Reply::Error { request_id, code });
    let set = ["a", "b"];
    assert!(matches!(client.acquire_set(&set, 1, 1), Reply::Busy { .. }));
    assert!(matches!(
        client.release_set(&set, 1),
        Reply::NotFound { .. }
    ));
}

#[test]
fn closes_on_bad_token_or_frame() {
    let addr = start();
    let mut stream = raw::open(addr).unwrap();
    let hello = raw::read_hello(&mut stream).unwrap();
    let auth = client_auth(b"wrong token", &single_fingerprint(), &hello);
    stream.write_all(&auth).unwrap();
    assert_eq!(raw::read_until_closed(stream), [REFUSED]);

    for bytes in [
        &b"?"[..],
        b"A\x00\x09",
        b"A\x00\x8b",
        b"A\x00\x0b\0\0\0\0\0\0\0\0\x00\x1ek",
    ] {
        let mut client = RawClient::connect(addr);
        client.send_bytes(bytes);
        client.assert_closed(&format!("{bytes:?}"));
    }
}
