//! A client's handshake that somebody has overheard. Answers that are wrong from the start are in `tests/frames`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::{ClientConfig, ClientConnection, StreamOwned};
use ticketing_harness::raw::{acquire, open, read_until_closed, release};
use ticketing_harness::{Certificate, Options, Server};
use ticketing_protocol::handshake::{
    ACCEPTED, HELLO_LEN, REFUSED, ServerHello, client_auth, single_fingerprint,
};
use ticketing_protocol::{ParsedReply, Reply, parse_reply};

use super::wire::{connect, replay, trusting};

const TOKEN: &str = "clients-know-this-one";
const KEY: &str = "seat";

/// A good client takes the key, and gives it back: what it has put on the wire.
fn overheard(server: &Server, tls: Option<&Arc<ClientConfig>>) -> Vec<u8> {
    let mut sent = Vec::new();
    let mut wire = connect(server.address, tls, &mut sent);
    let mut hello = [0; HELLO_LEN];
    wire.read_exact(&mut hello).expect("a hello");
    let hello = ServerHello::parse(&hello).expect("a hello");
    let answer = client_auth(TOKEN.as_bytes(), &single_fingerprint(), &hello);
    wire.write_all(&answer).expect("sent");
    let mut verdict = [0];
    wire.read_exact(&mut verdict).expect("a verdict");
    assert_eq!(verdict, [ACCEPTED]);
    wire.write_all(&acquire(1, KEY, 0, 100)).expect("sent");
    let mut reply = [0; 19];
    wire.read_exact(&mut reply).expect("a reply");
    let ParsedReply::Frame { reply, .. } = parse_reply(&reply) else {
        panic!("no reply: {reply:?}");
    };
    let Reply::Acquired { token, .. } = reply else {
        panic!("not granted: {reply:?}");
    };
    wire.write_all(&release(2, KEY, token)).expect("sent");
    wire.read_exact(&mut [0; 11]).expect("a reply");
    drop(wire);
    sent
}

/// Says again what a good client has said, and has to get nothing for it.
fn gets_nothing(server: &Server, sent: &[u8], is_tls: bool, when: &str) {
    let granted = || server.metric("answers_total{kind=\"acquired\"}");
    let before = granted();
    let came = replay(server.address, sent);
    if is_tls {
        // All that the server can say is under a key that only the good client could make.
        assert!(!came.windows(7).any(|bytes| bytes == b"TCKCLI3"), "{when}");
    } else {
        assert_eq!(came[HELLO_LEN..], [REFUSED], "{when}");
    }
    assert_eq!(granted(), before, "{when}");
    assert_eq!(server.metric("locks_held"), 0, "{when}");
}

fn replays(tables: &str, tls: Option<&Arc<ClientConfig>>) {
    let start = || Server::start(Options::shards(1).token(TOKEN).sections(tables));
    let (mut server, other) = (start(), start());
    let sent = overheard(&server, tls);
    assert_eq!(server.metric("answers_total{kind=\"acquired\"}"), 1);
    gets_nothing(&server, &sent, tls.is_some(), "on the same node");
    gets_nothing(&other, &sent, tls.is_some(), "on another node");
    server.kill();
    server.restart();
    gets_nothing(&server, &sent, tls.is_some(), "after a restart");
    overheard(&server, tls);
}

#[test]
fn an_overheard_handshake_opens_nothing() {
    replays("", None);
}

#[test]
fn an_overheard_handshake_under_tls_opens_nothing() {
    let certificate = Certificate::loopback();
    replays(
        &certificate.client_section(),
        Some(&trusting(&certificate, None)),
    );
}

type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// A TLS server, and a connection that has read its hello.
fn tls_connection() -> (Server, TlsStream, ServerHello) {
    let certificate = Certificate::loopback();
    let server = Server::start(
        Options::shards(1)
            .token(TOKEN)
            .sections(&certificate.client_section()),
    );
    let session = ClientConnection::new(trusting(&certificate, None), server.address.ip().into());
    let mut tls = StreamOwned::new(
        session.expect("a session"),
        open(server.address).expect("connected"),
    );
    let mut hello = [0; HELLO_LEN];
    tls.read_exact(&mut hello).expect("a hello");
    (server, tls, ServerHello::parse(&hello).expect("a hello"))
}

/// Sends the pending records and `trailer` in one write.
fn send_records(tls: &mut TlsStream, trailer: &[u8]) {
    let mut bytes = Vec::new();
    while tls.conn.write_tls(&mut bytes).expect("encoded") > 0 {}
    bytes.extend(trailer);
    tls.sock.write_all(&bytes).expect("sent");
}

#[test]
fn bytes_after_close_notify_do_not_hang_the_executor() {
    let (server, mut tls, _) = tls_connection();
    tls.conn.send_close_notify();
    send_records(&mut tls, &[b'x'; 12_000]);
    read_until_closed(&mut tls.sock);
    server.wait_metric("handshakes_dropped", 1);
}

#[test]
fn small_tls_records_after_a_full_one_are_all_read() {
    let (server, mut tls, hello) = tls_connection();
    tls.write_all(&client_auth(
        TOKEN.as_bytes(),
        &single_fingerprint(),
        &hello,
    ))
    .expect("sent");
    tls.read_exact(&mut [0]).expect("a verdict");
    let requests: Vec<u8> = (1..=1_600)
        .flat_map(|id| acquire(id, KEY, 0, 100))
        .collect();
    let (full, rest) = requests.split_at(ticketing::limits::TLS_RECORD_BYTES);
    for record in [full].into_iter().chain(rest.chunks(100)) {
        tls.conn.writer().write_all(record).expect("buffered");
    }
    send_records(&mut tls, &[]);
    server.wait_metric("acquires", 1_600);
}
