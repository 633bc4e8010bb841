//! A malformed frame closes only its own connection and is counted in the metrics. The
//! protocol crate tests every way in which a frame can be wrong.

use ticketing_harness::raw::{acquire, body, frame, release};
use ticketing_harness::{Options, RawClient, Server};
use ticketing_protocol::{ErrorCode, Reply};

/// A server and a well-behaved connection that must stay open throughout.
struct Fixture {
    server: Server,
    bystander: RawClient,
    closed: u64,
}

impl Fixture {
    fn new() -> Self {
        let server = Server::start(Options::shards(2));
        let bystander = RawClient::connect(server.address);
        Self {
            server,
            bystander,
            closed: 0,
        }
    }

    fn connect(&self) -> RawClient {
        RawClient::connect(self.server.address)
    }

    /// Sends `bytes` on a new connection and expects the server to close it.
    fn assert_closes(&mut self, label: &str, bytes: &[u8]) {
        let mut client = self.connect();
        client.send_bytes(bytes);
        self.assert_closed(label, client);
    }

    fn assert_closed(&mut self, label: &str, mut client: RawClient) {
        client.assert_closed(label);
        self.closed += 1;
    }

    fn finish(mut self, label: &str) {
        self.server
            .wait_metric("connections_malformed", self.closed);
        self.bystander.assert_usable();
        self.server.wait_metric("connections", 1);
        println!("{label}: {} connections closed and counted", self.closed);
    }
}

#[test]
fn invalid_value_gets_an_error_and_keeps_the_connection() {
    let mut fixture = Fixture::new();
    for (opcode, fields, code) in [
        (b'A', &b"\0\xfbkey"[..], ErrorCode::BadLease),
        (b'A', b"\0\x0aa b", ErrorCode::BadKey),
        (b'R', b"\0\0\0\0\0\0\0\0key", ErrorCode::BadToken),
        (b'S', b"\0\x0a\x02\x01b\x01a", ErrorCode::BadKeySet),
    ] {
        let client = &mut fixture.bystander;
        let request_id = client.new_id();
        client.send_bytes(&frame(opcode, &body(&[&request_id.to_be_bytes(), fields])));
        assert_eq!(client.reply(), Reply::Error { request_id, code });
    }
    assert_eq!(fixture.server.metric("replies{kind=\"error\"}"), 4);
    fixture.finish("invalid values");
}

#[test]
fn invalid_header_or_request_id() {
    let mut fixture = Fixture::new();
    fixture.assert_closes("unknown opcode", b"?");
    fixture.assert_closes("too short a body", b"A\0\x08");
    fixture.assert_closes("too long a body", b"S\xff\xff");
    fixture.assert_closes("request ID 0", &frame(b'A', &[0; 12]));
    fixture.finish("invalid frames");
}

#[test]
fn duplicate_request_id() {
    let mut fixture = Fixture::new();
    let token = fixture.bystander.hold("key", 60);
    // A duplicate ID closes the connection regardless of the request's kind or validity.
    let second: [(&str, Vec<u8>); 4] = [
        ("acquire", acquire(7, "other", 0, 10)),
        ("release", release(7, "other", 1)),
        (
            "bad lease",
            frame(b'A', &body(&[&7_u64.to_be_bytes(), b"\0\0key"])),
        ),
        (
            "token 0",
            frame(b'R', &body(&[&7_u64.to_be_bytes(), &[0; 8], b"key"])),
        ),
    ];
    for (label, bytes) in second {
        let mut client = fixture.connect();
        client.send_bytes(&acquire(7, "key", 60, 10));
        fixture.server.wait_metric("waiting", 1);
        client.send_bytes(&bytes);
        fixture.assert_closed(label, client);
        // Closing the connection removes its waiter.
        fixture.server.wait_metric("waiting", 0);
    }
    // An ID can be reused once its reply has been sent.
    let mut client = fixture.connect();
    for _ in 0..3 {
        client.send_bytes(&acquire(7, "key", 0, 10));
        assert_eq!(client.reply(), Reply::Busy { request_id: 7 });
    }
    fixture.bystander.release_held("key", token);
    drop(client);
    fixture.finish("request id in flight");
}

#[test]
fn acquire_before_a_malformed_frame_leaks_no_lock() {
    let mut fixture = Fixture::new();
    for round in 0..20 {
        let key = format!("key-{round}");
        let mut client = fixture.connect();
        let mut bytes = acquire(1, &key, 0, 60);
        bytes.push(b'?');
        client.send_bytes(&bytes);
        fixture.assert_closed("a good frame, then a bad one", client);
    }
    // The grants could not be delivered, so the server releases them immediately.
    fixture.server.wait_metric("locks_held", 0);
    fixture.server.wait_metric("grants_abandoned", 20);
    fixture.finish("after a valid frame");
}
