//! Admin commands with a missing or wrong token, replayed ones, and connection floods. The unit
//! tests in `src/node/src/admin` cover read access.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};

use ticketing_harness::admin::http_get;
use ticketing_harness::{Cluster, Options, RawClient, Result, Server};
use ticketing_node::limits::{ADMIN_BODY_BYTES, ADMIN_CONNECTIONS};

use super::wire::replay;

const ADMIN_TOKEN: &str = "test-secret-admin-value";

/// A raw HTTP request that force-releases a lock.
fn force_release(admin: SocketAddr, token: u64, auth_header: &str) -> Vec<u8> {
    let body = format!(
        r#"{{"command":"force-release","key":"seat","token":{token},"reason":"a test","by":"tester"}}"#
    );
    let length = body.len();
    format!(
        "POST /commands HTTP/1.1\r\nHost: {admin}\r\n{auth_header}Content-Type: application/json\r\n\
         Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
    .into_bytes()
}

fn send(address: SocketAddr, bytes: &[u8]) -> String {
    String::from_utf8(replay(address, bytes)).expect("valid string")
}

#[test]
fn commands_need_the_token_and_replays_are_harmless() {
    let mut server = Server::start(Options::shards(1).admin_token(ADMIN_TOKEN));
    let other = Server::start(Options::shards(1).admin_token("another-node's-own-token"));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("seat", 100);
    for auth_header in [
        "",
        "Authorization: Bearer \r\n",
        "Authorization: Bearer test-secret-admin-valuE\r\n",
        "Authorization: Basic test-secret-admin-value\r\n",
        "Authorization: Bearer test-secret-admin-value \u{a0}\r\n",
    ] {
        let response = send(
            server.admin,
            &force_release(server.admin, token, auth_header),
        );
        assert!(
            response.starts_with("HTTP/1.1 401 "),
            "{auth_header:?}: {response}"
        );
    }
    assert_eq!(server.metric("locks_held"), 1);

    let good = format!("Authorization: Bearer {ADMIN_TOKEN}\r\n");
    let recorded = force_release(server.admin, token, &good);
    let response = send(server.admin, &recorded);
    assert!(response.contains(r#""result":"accepted""#), "{response}");
    let next = client.hold("seat", 100);
    // The replayed command passes authentication, but is rejected because its fencing token is
    // stale.
    let response = send(server.admin, &recorded);
    assert!(response.contains(r#""result":"refused""#), "{response}");
    assert!(send(other.admin, &recorded).starts_with("HTTP/1.1 401 "));
    server.kill();
    server.restart();
    let response = send(server.admin, &recorded);
    assert!(response.contains(r#""result":"refused""#), "{response}");
    RawClient::connect(server.address).release_held("seat", next);
}

#[test]
fn idle_and_slow_connections_do_not_block_probes() {
    for sent in [
        "",
        "GET /healthz HT",
        "POST /commands HTTP/1.1\r\nContent-Length: 9\r\n\r\n{",
    ] {
        // A slow server would see consecutive floods as one that exceeds `ADMIN_ACCEPT_STREAK`,
        // and shed the probe because it has the same source.
        let server = Server::start(Options::in_memory());
        let flood = [(); 200].map(|()| {
            let mut stream = TcpStream::connect(server.admin).expect("connect");
            stream.write_all(sent.as_bytes()).expect("send");
            stream.set_nonblocking(true).expect("set non-blocking");
            stream
        });
        assert_eq!(http_get(server.admin, "/healthz").expect(sent), "alive\n");
        let pending = || {
            flood.iter().filter(|it| {
                it.peek(&mut [0])
                    .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
            })
        };
        assert!(pending().count() <= ADMIN_CONNECTIONS, "{sent}");
    }
}

#[test]
fn limits_the_request_body() {
    let server = Server::start(Options::in_memory());
    for (length, status) in [(ADMIN_BODY_BYTES, " 200 "), (ADMIN_BODY_BYTES + 1, " 400 ")] {
        let head = format!(
            "GET /healthz HTTP/1.1\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
        );
        let response = send(server.admin, (head + &" ".repeat(length)).as_bytes());
        assert!(response.contains(status), "{response}");
    }
}

#[test]
fn a_follower_does_not_audit_commands_for_the_leader() -> Result {
    let mut cluster = Cluster::create()?;
    cluster.start_node(0)?;
    let header = format!("Authorization: Bearer {}\r\n", cluster.token("admin"));
    let response = send(
        cluster.admin(0),
        &force_release(cluster.admin(0), 1, &header),
    );
    assert!(response.contains(r#""result":"not-leader""#), "{response}");
    assert!(!cluster.node_dir(0).join("data/audit.jsonl").exists());
    Ok(())
}
