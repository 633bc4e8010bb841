//! A man in the middle who strips TLS or presents an untrusted certificate must not obtain an
//! authentication proof.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;

use rustls::{ServerConfig, ServerConnection, StreamOwned};
use ticketing_harness::cluster::extend_config;
use ticketing_harness::process::{run_to_exit, ticketing};
use ticketing_harness::{Certificate, Cluster, Result, TIMEOUT, wait_until};
use ticketing_protocol::handshake::ServerHello;

use super::peer_port::hello;
use super::wire::server_config;

/// The TLS record type for handshake messages.
const HANDSHAKE: u8 = 22;
/// The most bytes to read: more than any handshake sends.
const READ_MAX: u64 = 4096;

/// Accepts a connection, sends `first` in plaintext and returns the bytes received.
fn without_tls(listener: &TcpListener, first: &[u8]) -> Vec<u8> {
    let mut stream = accept(listener);
    stream.write_all(first).expect("send");
    let mut received = Vec::new();
    // Ignore read errors: the other side may reset the connection when it sees plaintext.
    let _ = stream.take(READ_MAX).read_to_end(&mut received);
    received
}

/// Accepts a connection, presents an untrusted certificate, and returns the decrypted bytes
/// received.
fn with_another_certificate(
    listener: &TcpListener,
    impostor: &Arc<ServerConfig>,
    first: &[u8],
) -> Vec<u8> {
    let session = ServerConnection::new(Arc::clone(impostor)).expect("TLS session");
    let mut stream = StreamOwned::new(session, accept(listener));
    let mut received = Vec::new();
    let result = stream
        .write_all(first)
        .and_then(|()| stream.take(READ_MAX).read_to_end(&mut received));
    let refused = result.expect_err("the victim should reject the certificate");
    // The other side must actively reject the certificate, so a mere timeout fails the test.
    let is_silent = matches!(refused.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
    assert!(!is_silent, "{refused}");
    received
}

/// Accepts a connection and asserts that it starts with a TLS handshake.
fn accept(listener: &TcpListener) -> TcpStream {
    listener.set_nonblocking(true).expect("set socket option");
    let mut stream = None;
    wait_until("the victim connects", || {
        stream = listener.accept().ok();
        stream.is_some()
    });
    let (stream, _) = stream.expect("accepted connection");
    stream.set_nonblocking(false).expect("set socket option");
    for set in [TcpStream::set_read_timeout, TcpStream::set_write_timeout] {
        set(&stream, Some(TIMEOUT)).expect("set socket option");
    }
    let mut first = [0];
    stream.peek(&mut first).expect("peek at the ClientHello");
    assert_eq!(first, [HANDSHAKE]);
    stream
}

fn assert_only_tls(received: &[u8]) {
    assert_eq!(received.first(), Some(&HANDSHAKE), "{received:?}");
    // Expect only a TLS ClientHello and possibly a TLS alert. Any further bytes could be the
    // authentication proof, leaked in plaintext.
    let length = usize::from(u16::from_be_bytes([received[3], received[4]]));
    let rest = &received[5 + length..];
    assert!(
        rest.is_empty() || (rest[0] == 21 && rest.len() == 7),
        "{rest:?}"
    );
}

#[test]
fn client_sends_no_proof_to_an_impostor() {
    let (certificate, other) = (Certificate::loopback(), Certificate::loopback());
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("local address");
    let ca_file = certificate.file.clone();
    let client = std::thread::spawn(move || lock(address, &ca_file));
    let first = ServerHello::single([3; 16]).encode();
    assert_only_tls(&without_tls(&listener, &first));
    let impostor = server_config(&other);
    assert_eq!(with_another_certificate(&listener, &impostor, &first), b"");
    drop(listener);
    let code = client.join().expect("join thread");
    assert_ne!(
        code,
        Some(0),
        "`ticketing lock` must fail against an impostor"
    );
}

fn lock(address: SocketAddr, ca_file: &Path) -> Option<i32> {
    let mut command = ticketing();
    command
        .args([
            "lock",
            "k",
            "--wait",
            "2",
            "--connect",
            &address.to_string(),
        ])
        .arg("--tls-ca")
        .arg(ca_file)
        .args(["--", "true"])
        .env("TICKETING_CLIENT_TOKEN", "test-secret-client-value");
    run_to_exit(&mut command).status.code()
}

#[test]
fn node_sends_no_proof_to_an_impostor() -> Result {
    let (certificate, other) = (Certificate::loopback(), Certificate::loopback());
    let mut cluster = Cluster::create()?;
    extend_config(&cluster.node_dir(0), &certificate.peer_section(false))?;
    // Listen on node 1's peer address, so that node 0 connects to this impostor.
    let listener = TcpListener::bind(cluster.peer(1)).expect("bind peer port");
    let first = hello(&cluster).encode();
    cluster.start_node(0)?;
    assert_only_tls(&without_tls(&listener, &first));
    let impostor = server_config(&other);
    assert_eq!(with_another_certificate(&listener, &impostor, &first), b"");
    assert!(!cluster.is_connected(0, 1));
    Ok(())
}
