//! Somebody between the two: he answers in the server's place, without TLS or with a certificate of his own.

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
use super::wire::showing;

/// The first byte of a TLS handshake's record.
const HANDSHAKE: u8 = 22;
/// More than any handshake has.
const HEARD_AT_MOST: u64 = 4096;

/// Takes one connection, says `first` as if there had never been any TLS, and hears what comes.
fn without_tls(listener: &TcpListener, first: &[u8]) -> Vec<u8> {
    let mut stream = accept(listener);
    stream.write_all(first).expect("sent");
    let mut heard = Vec::new();
    // It closes.
    let _ = stream.take(HEARD_AT_MOST).read_to_end(&mut heard);
    heard
}

/// Takes one connection and shows a certificate of his own: what comes under that TLS.
fn with_another_certificate(
    listener: &TcpListener,
    own: &Arc<ServerConfig>,
    first: &[u8],
) -> Vec<u8> {
    let session = ServerConnection::new(Arc::clone(own)).expect("a session");
    let mut stream = StreamOwned::new(session, accept(listener));
    let mut heard = Vec::new();
    let ended = stream
        .write_all(first)
        .and_then(|()| stream.take(HEARD_AT_MOST).read_to_end(&mut heard));
    let refused = ended.expect_err("it refuses the certificate");
    // Who says nothing at all has not looked at it.
    let is_silent = matches!(refused.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
    assert!(!is_silent, "{refused}");
    heard
}

/// Somebody who comes and begins with TLS.
fn accept(listener: &TcpListener) -> TcpStream {
    listener.set_nonblocking(true).expect("the option");
    let mut stream = None;
    wait_until("somebody comes", || {
        stream = listener.accept().ok();
        stream.is_some()
    });
    let (stream, _) = stream.expect("somebody came");
    stream.set_nonblocking(false).expect("the option");
    for set in [TcpStream::set_read_timeout, TcpStream::set_write_timeout] {
        set(&stream, Some(TIMEOUT)).expect("the option");
    }
    let mut first = [0];
    stream.peek(&mut first).expect("it speaks first");
    assert_eq!(first, [HANDSHAKE]);
    stream
}

fn assert_only_tls(heard: &[u8]) {
    assert_eq!(heard.first(), Some(&HANDSHAKE), "{heard:?}");
    // A record of its first message, and perhaps an alert; a proof would be 32 bytes more.
    let length = usize::from(u16::from_be_bytes([heard[3], heard[4]]));
    let rest = &heard[5 + length..];
    assert!(
        rest.is_empty() || (rest[0] == 21 && rest.len() == 7),
        "{rest:?}"
    );
}

#[test]
fn a_client_proves_nothing_to_who_takes_tls_away_or_shows_another_certificate() {
    let (certificate, other) = (Certificate::loopback(), Certificate::loopback());
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    let authority = certificate.file.clone();
    let client = std::thread::spawn(move || lock(address, &authority));
    let first = ServerHello::single([3; 16]).encode();
    assert_only_tls(&without_tls(&listener, &first));
    let own = showing(&other);
    assert_eq!(with_another_certificate(&listener, &own, &first), b"");
    drop(listener);
    let code = client.join().expect("it ended");
    assert_ne!(code, Some(0), "the command was run");
}

fn lock(address: SocketAddr, authority: &Path) -> Option<i32> {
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
        .arg(authority)
        .args(["--", "true"])
        .env("TICKETING_CLIENT_TOKEN", "clients-know-this-one");
    run_to_exit(&mut command).status.code()
}

#[test]
fn a_node_proves_nothing_to_who_takes_tls_away_or_shows_another_certificate() -> Result {
    let (certificate, other) = (Certificate::loopback(), Certificate::loopback());
    let mut cluster = Cluster::create()?;
    extend_config(&cluster.node_dir(0), &certificate.peer_section(false))?;
    // In the place of slot 1's node, which slot 0's dials.
    let listener = TcpListener::bind(cluster.peer(1)).expect("its port is free");
    let first = hello(&cluster).encode();
    cluster.start_node(0)?;
    assert_only_tls(&without_tls(&listener, &first));
    let own = showing(&other);
    assert_eq!(with_another_certificate(&listener, &own, &first), b"");
    assert!(!cluster.is_connected(0, 1));
    Ok(())
}
