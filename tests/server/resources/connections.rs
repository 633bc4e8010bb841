//! Slow readers, request floods, TCP keepalive and IPv6.

use std::time::{Duration, Instant};

use ticketing_harness::process::{EXIT_LISTEN, run};
use ticketing_harness::raw::{acquire, is_closed, release};
use ticketing_harness::{Options, RawClient, SLACK, Server, wait_until};
use ticketing_protocol::Reply;

/// The server closes a connection whose writes make no progress for this long.
const STALLED_WRITE: Duration = Duration::from_secs(2);

#[test]
fn stalled_reader_is_closed_and_its_unsent_grants_released() {
    let server = Server::start(
        Options::shards(2)
            .durability("memory")
            // Keep the TCP user timeout from closing the connection first.
            .limits("output_bytes = 4096\nstalled_write_ms = 2000\nclient_silence_ms = 60000"),
    );
    let mut stalled = RawClient::connect(server.address);
    let mut sent = 0_u64;
    let started = Instant::now();
    // Unread replies fill the socket, after which the server stops reading requests.
    loop {
        let mut bytes = Vec::new();
        for _ in 0..256 {
            sent += 1;
            bytes.extend(acquire(sent, &format!("deaf-{sent}"), 0, 250));
        }
        if let Err(error) = stalled.try_send_bytes(&bytes) {
            assert!(is_closed(&error), "{error}");
            break;
        }
        assert!(
            sent < 20_000_000,
            "the server should have stopped reading requests"
        );
    }
    let elapsed = started.elapsed();
    println!("closed after {elapsed:?}, {sent} requests");
    assert!(elapsed >= STALLED_WRITE - SLACK, "{elapsed:?}");
    server.wait_metric(r#"refusals{reason="stalled_connection"}"#, 1);
    server.wait_metric("connections", 0);
    // Grants written to the socket count as delivered; all others must be released.
    let granted = || server.metric("replies{kind=\"acquired\"}");
    wait_until("the unsent grants are released", || {
        let released = server.metric("grants_abandoned");
        let held = server.metric("locks_held");
        held < granted() && held + released >= granted()
    });
    println!(
        "{} granted, {} released because the reply was never sent, {} written to the socket",
        granted(),
        server.metric("grants_abandoned"),
        server.metric("locks_held")
    );
}

#[test]
fn releases_beyond_the_in_flight_limit_are_served() {
    const IN_FLIGHT: u64 = 64;
    let server = Server::start(Options::in_memory().limits("requests_in_flight = 64"));
    let mut holder = RawClient::connect(server.address);
    holder.hold("held", 250);
    let mut client = RawClient::connect(server.address);
    // Fill the connection's request limit with waiting acquires. Releases must still get through.
    for id in 1..=IN_FLIGHT {
        client.send_bytes(&acquire(id, "held", 255, 250));
    }
    server.wait_metric("waiting", IN_FLIGHT);
    let ids = IN_FLIGHT + 1..20_000;
    client.send_bytes(&Vec::from_iter(
        ids.clone().flat_map(|id| release(id, "h", 1)),
    ));
    for request_id in ids {
        assert_eq!(client.reply(), Reply::NotFound { request_id });
    }
    assert_eq!(server.refusals("stalled_connection"), 0);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn tcp_user_timeout_closes_a_version_3_connection_that_accepts_no_data() {
    let server = Server::start(Options::in_memory().limits("client_silence_ms = 1000"));
    let mut client = RawClient::connect(server.address);
    loop {
        let frames = (0..256).flat_map(|_| release(client.new_id(), "free", 1));
        let bytes = Vec::from_iter(frames);
        if client.try_send_bytes(&bytes).is_err() {
            break;
        }
    }
    server.wait_metric("connections_silent", 1);
}

#[test]
fn enables_tcp_keepalive() {
    let server = Server::start(Options::shards(1));
    let client = RawClient::connect(server.address);
    // The columns and their codes are in the kernel's Documentation/networking/proc_net_tcp.rst.
    const ESTABLISHED: &str = "01";
    const KEEPALIVE_TIMER: &str = "02:";
    let port = format!(":{:04X}", server.address.port());
    // Poll, because the keepalive timer shows only after all sent data is acknowledged.
    wait_until("the kernel's keep-alive timer runs", || {
        let sockets = std::fs::read_to_string("/proc/net/tcp").expect("read the TCP sockets");
        sockets.lines().any(|line| {
            let columns = Vec::from_iter(line.split_whitespace());
            let (local, state, timer) = (columns[1], columns[3], columns[5]);
            local.ends_with(&port) && state == ESTABLISHED && timer.starts_with(KEEPALIVE_TIMER)
        })
    });
    drop(client);
}

#[test]
fn listens_on_ipv6() {
    if ticketing_harness::skips_without("::1") {
        return;
    }
    let server = Server::start(Options::shards(2).listen("[::1]:0"));
    assert!(server.address.is_ipv6());
    let mut client = RawClient::connect(server.address);
    let token = client.hold("six", 5);
    client.release_held("six", token);
    let dir = server.data_dir().with_file_name("another");
    let second = run(&[
        "serve",
        "--listen",
        &server.address.to_string(),
        "--data-dir",
        dir.to_str().expect("UTF-8 path"),
    ]);
    assert_eq!(second.status.code(), Some(EXIT_LISTEN), "{second:?}");
}
