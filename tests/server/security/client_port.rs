//! Replay attacks and TLS edge cases on the client port. `protocol::handshake` covers invalid
//! proofs.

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

use super::wire::{client_config, connect, replay};

const TOKEN: &str = "test-secret-client-value";
const KEY: &str = "seat";

/// Acquires and releases a key as a legitimate client and returns the bytes sent.
fn record_session(server: &Server, tls: Option<&Arc<ClientConfig>>) -> Vec<u8> {
    let mut sent = Vec::new();
    let mut wire = connect(server.address, tls, &mut sent);
    let mut hello = [0; HELLO_LEN];
    wire.read_exact(&mut hello).expect("server hello");
    let hello = ServerHello::parse(&hello).expect("server hello");
    let proof = client_auth(TOKEN.as_bytes(), &single_fingerprint(), &hello);
    wire.write_all(&proof).expect("send");
    let mut verdict = [0];
    wire.read_exact(&mut verdict).expect("read verdict");
    assert_eq!(verdict, [ACCEPTED]);
    wire.write_all(&acquire(1, KEY, 0, 100)).expect("send");
    let mut reply = [0; 19];
    wire.read_exact(&mut reply).expect("reply");
    let ParsedReply::Frame { reply, .. } = parse_reply(&reply) else {
        panic!("no reply: {reply:?}");
    };
    let Reply::Acquired { token, .. } = reply else {
        panic!("not granted: {reply:?}");
    };
    wire.write_all(&release(2, KEY, token)).expect("send");
    wire.read_exact(&mut [0; 11]).expect("reply");
    drop(wire);
    sent
}

fn assert_replay_fails(server: &Server, sent: &[u8], is_tls: bool, context: &str) {
    let granted = || server.metric("replies_total{kind=\"acquired\"}");
    let before = granted();
    let received = replay(server.address, sent);
    if is_tls {
        // The replayed TLS handshake fails, and the server must not fall back to sending its hello
        // in plaintext.
        assert!(
            !received.windows(7).any(|bytes| bytes == b"TCKCLI3"),
            "{context}"
        );
    } else {
        assert_eq!(received[HELLO_LEN..], [REFUSED], "{context}");
    }
    assert_eq!(granted(), before, "{context}");
    assert_eq!(server.metric("locks_held"), 0, "{context}");
}

fn check_replays(sections: &str, tls: Option<&Arc<ClientConfig>>) {
    let start = || Server::start(Options::shards(1).token(TOKEN).sections(sections));
    let (mut server, other) = (start(), start());
    let sent = record_session(&server, tls);
    assert_eq!(server.metric("replies_total{kind=\"acquired\"}"), 1);
    assert_replay_fails(&server, &sent, tls.is_some(), "on the same node");
    assert_replay_fails(&other, &sent, tls.is_some(), "on another node");
    server.kill();
    server.restart();
    assert_replay_fails(&server, &sent, tls.is_some(), "after a restart");
    record_session(&server, tls);
}

#[test]
fn rejects_replayed_session() {
    check_replays("", None);
}

#[test]
fn rejects_replayed_tls_session() {
    let certificate = Certificate::loopback();
    check_replays(
        &certificate.client_section(),
        Some(&client_config(&certificate, None)),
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
    let session = ClientConnection::new(
        client_config(&certificate, None),
        server.address.ip().into(),
    );
    let mut tls = StreamOwned::new(
        session.expect("TLS session"),
        open(server.address).expect("connect"),
    );
    let mut hello = [0; HELLO_LEN];
    tls.read_exact(&mut hello).expect("server hello");
    (
        server,
        tls,
        ServerHello::parse(&hello).expect("server hello"),
    )
}

/// Sends the pending records and `trailer` in one write.
fn send_records(tls: &mut TlsStream, trailer: &[u8]) {
    let mut bytes = Vec::new();
    while tls.conn.write_tls(&mut bytes).expect("encoded") > 0 {}
    bytes.extend(trailer);
    tls.sock.write_all(&bytes).expect("send");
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
    .expect("send");
    tls.read_exact(&mut [0]).expect("read verdict");
    let requests: Vec<u8> = (1..=1_600)
        .flat_map(|id| acquire(id, KEY, 0, 100))
        .collect();
    let (full, rest) = requests.split_at(ticketing_node::limits::TLS_RECORD_BYTES);
    for record in [full].into_iter().chain(rest.chunks(100)) {
        tls.conn.writer().write_all(record).expect("buffered");
    }
    send_records(&mut tls, &[]);
    server.wait_metric("acquires", 1_600);
}
