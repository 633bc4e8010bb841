//! Admin commands with a missing or wrong token, and replayed ones. The unit tests in `src/admin`
//! cover read access.

use std::net::SocketAddr;

use ticketing_harness::{Options, RawClient, Server};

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
