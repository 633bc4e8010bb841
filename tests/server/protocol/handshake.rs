//! The client handshake: server hello, client proof and verdict.

use std::io::{ErrorKind, Read, Write};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use ticketing_harness::raw::{open, read_hello, read_until_closed, release};
use ticketing_harness::{Options, RawClient, SLACK, Server, time_limit};
use ticketing_protocol::handshake::{
    ACCEPTED, HELLO_LEN, REFUSED, ServerHello, client_auth, cluster_fingerprint, single_fingerprint,
};

const TOKEN: &str = "a-client-token-for-tests";

#[test]
fn hello_has_fixed_prefix_and_fresh_nonce() {
    let server = Server::start(Options::shards(2));
    let mut nonces = Vec::new();
    for _ in 0..20 {
        let mut stream = open(server.address).expect("connect");
        let mut hello = [0; HELLO_LEN];
        stream.read_exact(&mut hello).expect("read server hello");
        assert_eq!(hello[..12], *b"TCKCLI3\0\0\x03\0\xff", "{hello:?}");
        nonces.push(hello[12..].to_vec());
        // The server sends nothing more until it has the client's proof.
        stream
            .set_read_timeout(Some(Duration::from_millis(5)))
            .expect("set socket option");
        let more = stream
            .read(&mut [0])
            .expect_err("the server must not send data after its hello");
        assert!(matches!(
            more.kind(),
            ErrorKind::WouldBlock | ErrorKind::TimedOut
        ));
    }
    nonces.sort_unstable();
    nonces.dedup();
    assert_eq!(nonces.len(), 20, "a nonce was reused");
}

#[test]
fn rejects_and_counts_invalid_proofs() {
    let server = Server::start(Options::shards(2).token(TOKEN));
    let single = single_fingerprint();
    let another = cluster_fingerprint(&[7; 16]);
    type Proof<'a> = &'a dyn Fn(&ServerHello) -> [u8; 32];
    let wrong: [(&str, Proof<'_>); 5] = [
        ("another token", &|hello| {
            client_auth(b"a-client-token-for-testz", &single, hello)
        }),
        ("no token", &|hello| client_auth(b"", &single, hello)),
        ("another identity", &|hello| {
            client_auth(TOKEN.as_bytes(), &another, hello)
        }),
        ("another nonce", &|hello| {
            let mut other = *hello;
            other.nonce[15] ^= 1;
            client_auth(TOKEN.as_bytes(), &single, &other)
        }),
        ("flipped last bit", &|hello| {
            let mut proof = client_auth(TOKEN.as_bytes(), &single, hello);
            proof[31] ^= 1;
            proof
        }),
    ];
    for (label, proof) in wrong {
        let mut stream = open(server.address).expect("connect");
        let hello = read_hello(&mut stream).expect("server hello");
        stream.write_all(&proof(&hello)).expect("send");
        assert_eq!(read_until_closed(stream), [REFUSED], "{label}");
    }
    server.wait_metric("handshakes_refused", wrong.len() as u64);
    RawClient::connect_with(server.address, TOKEN.as_bytes()).assert_usable();
    println!("{} invalid proofs rejected", wrong.len());
}

#[test]
fn accepts_fragmented_or_pipelined_proof() {
    let server = Server::start(Options::shards(2));
    let mut stream = open(server.address).expect("connect");
    let hello = read_hello(&mut stream).expect("server hello");
    for byte in client_auth(b"", &single_fingerprint(), &hello) {
        stream.write_all(&[byte]).expect("send");
        std::thread::sleep(Duration::from_micros(500));
    }
    let mut verdict = [7];
    stream.read_exact(&mut verdict).expect("read verdict");
    assert_eq!(verdict, [ACCEPTED]);

    let mut stream = open(server.address).expect("connect");
    let hello = read_hello(&mut stream).expect("server hello");
    let mut bytes = client_auth(b"", &single_fingerprint(), &hello).to_vec();
    bytes.extend(release(9, "key", 1));
    stream.write_all(&bytes).expect("send");
    let mut reply = [0; 1 + 11];
    stream.read_exact(&mut reply).expect("verdict and reply");
    assert_eq!(reply, *b"\x01N\0\x08\0\0\0\0\0\0\0\x09");
}

#[test]
fn connection_that_waited_too_long_in_the_backlog_is_closed() {
    let server = Server::start(Options::shards(2).limits("backlog_wait_ms = 1500"));
    // The signal must take effect before the connect.
    server.signal(Signal::STOP);
    std::thread::sleep(Duration::from_millis(500));
    let stale = open(server.address).expect("connect");
    std::thread::sleep(Duration::from_secs(2));
    let mut fresh = open(server.address).expect("connect");
    server.signal(Signal::CONT);
    assert_eq!(read_until_closed(stale), b"");
    read_hello(&mut fresh).expect("server hello");
    assert_eq!(server.refusals("listen_backlog"), 1);
}

#[test]
fn incomplete_handshake_times_out() {
    const DEADLINE: Duration = Duration::from_millis(300);
    let server = Server::start(Options::shards(2).limits("handshake_ms = 300"));
    let mut streams = Vec::new();
    for sent in [0, 1, 31] {
        let started = Instant::now();
        let mut stream = open(server.address).expect("connect");
        read_hello(&mut stream).expect("server hello");
        stream.write_all(&[1; 32][..sent]).expect("send");
        streams.push((started, sent, stream));
    }
    for (started, sent, stream) in streams {
        assert_eq!(
            read_until_closed(stream),
            b"",
            "the server should close silently after {sent} bytes of the proof"
        );
        let elapsed = started.elapsed();
        assert!(elapsed >= DEADLINE, "closed too early, after {elapsed:?}");
        assert!(
            elapsed < time_limit(DEADLINE + SLACK),
            "closed too late, after {elapsed:?}"
        );
    }
    server.wait_metric("handshakes_dropped", 3);
    assert_eq!(server.metric("handshakes_refused"), 0);
    // The deadline does not apply to authenticated connections.
    let mut client = RawClient::connect(server.address);
    std::thread::sleep(DEADLINE * 2);
    client.assert_usable();
}

#[test]
fn idle_sockets_at_either_limit_displace_only_their_own_source() {
    let limits = "connections = 5\nunauthenticated_connections = 4\nhandshake_ms = 60000";
    let server = Server::start(Options::shards(3).limits(limits));
    let open_from = |host| {
        let socket =
            socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket
            .bind(&std::net::SocketAddr::from(([127, 0, 0, host], 0)).into())
            .unwrap();
        socket.connect(&server.address.into()).unwrap();
        (read_hello(&mut &socket).expect("server hello"), socket)
    };
    let idle = |_| open_from(2);
    let (hello, mut slow) = open_from(3);
    let _flood = Vec::from_iter((0..100).map(idle));
    let mut clients = Vec::from([(); 3].map(|()| RawClient::connect(server.address)));
    let _flood = Vec::from_iter((0..100).map(idle));
    server.wait_metric("unauthenticated", 2);

    slow.write_all(&client_auth(b"", &single_fingerprint(), &hello))
        .expect("send");
    slow.read_exact(&mut [0])
        .expect("the oldest handshake should have survived");
    clients.push(RawClient::connect(server.address));
    assert_eq!(
        read_until_closed(open(server.address).expect("connect")),
        b""
    );
    clients.iter_mut().for_each(RawClient::assert_usable);
    let refused = ["unauthenticated_connections", "connections"].map(|it| server.refusals(it));
    assert_eq!(refused, [98, 103]);
    let logged = || server.stderr().matches("address=127.0.0.2:").count();
    ticketing_harness::wait_until("the source is logged", || logged() > 0);
    assert!(logged() < 15);
    drop(clients);
    server.wait_metric("connections", 1);
    RawClient::connect(server.address).assert_usable();
}
