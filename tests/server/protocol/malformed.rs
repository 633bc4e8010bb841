//! A malformed frame closes only its own connection and is counted in the metrics.

use ticketing_harness::raw::{acquire, body, frame, release};
use ticketing_harness::{Options, RawClient, Server};
use ticketing_protocol::Reply;
use ticketing_protocol::limits::{
    ACQUIRE_BODY_MAX, ACQUIRE_FIXED_BYTES, ACQUIRE_SET_BODY_MAX, ACQUIRE_SET_FIXED_BYTES,
    KEY_MAX_BYTES, RELEASE_BODY_MAX, RELEASE_FIXED_BYTES, RELEASE_SET_BODY_MAX,
    RELEASE_SET_FIXED_BYTES,
};

const OPCODES: &[u8] = b"ARSG";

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
fn every_unknown_opcode() {
    let mut fixture = Fixture::new();
    for opcode in (0..=u8::MAX).filter(|opcode| !OPCODES.contains(opcode)) {
        let bytes = frame(opcode, &body(&[&1_u64.to_be_bytes(), &[0, 10], b"key"]));
        fixture.assert_closes(&format!("opcode {opcode}"), &bytes);
    }
    assert_eq!(fixture.closed, 252);
    fixture.finish("unknown opcodes");
}

#[test]
fn body_length_out_of_range() {
    let mut fixture = Fixture::new();
    let bounds = [
        (b'A', ACQUIRE_FIXED_BYTES, ACQUIRE_BODY_MAX),
        (b'R', RELEASE_FIXED_BYTES, RELEASE_BODY_MAX),
        (b'S', ACQUIRE_SET_FIXED_BYTES, ACQUIRE_SET_BODY_MAX),
        (b'G', RELEASE_SET_FIXED_BYTES, RELEASE_SET_BODY_MAX),
    ];
    for (opcode, shortest, longest) in bounds {
        let name = char::from(opcode);
        // Builds a body with request ID 1, padded with 0x01 bytes. The shortest and longest allowed
        // bodies are valid frames, so the server must reply to both.
        let body_of = |length: usize| {
            let mut body = vec![1; length];
            body[..7].fill(0);
            body
        };
        let mut client = fixture.connect();
        for length in [shortest, longest] {
            client.send_bytes(&frame(opcode, &body_of(length)));
            let reply = client.reply();
            assert_eq!(
                reply.request_id(),
                Some(1),
                "{name} with a {length}-byte body should get a reply: {reply:?}"
            );
        }
        for length in [0, 8, shortest - 1, longest + 1, usize::from(u16::MAX)] {
            // The server must reject the header without waiting for the body.
            let mut header = vec![opcode];
            header.extend(u16::try_from(length).expect("fits in u16").to_be_bytes());
            fixture.assert_closes(&format!("{name} header with length {length}"), &header);
        }
        let too_long = frame(opcode, &body_of(longest + 1));
        fixture.assert_closes(&format!("{name} of {} bytes", longest + 1), &too_long);
    }
    assert_eq!(bounds[0].2 + 1, ACQUIRE_FIXED_BYTES + KEY_MAX_BYTES + 1);
    fixture.finish("too short or too long");
}

#[test]
fn request_id_0() {
    let mut fixture = Fixture::new();
    let zero = 0_u64.to_be_bytes();
    for (opcode, rest) in [
        (b'A', &b"\x00\x0akey"[..]),
        (b'R', b"\0\0\0\0\0\0\0\x01key"),
        (b'S', b"\x00\x0a\x02\x01a\x01b"),
        (b'G', b"\0\0\0\0\0\0\0\x01\x02\x01a\x01b"),
    ] {
        let label = format!("{} with id 0", char::from(opcode));
        fixture.assert_closes(&label, &frame(opcode, &body(&[&zero, rest])));
    }
    fixture.finish("request id 0");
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
