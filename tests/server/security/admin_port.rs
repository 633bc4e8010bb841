//! Orders without the token, with another one, and an order that somebody has overheard. What may be read without a
//! token, and where, is in the tests of `src/admin`.

use std::net::SocketAddr;

use ticketing_harness::{Options, RawClient, Server};

use super::wire::replay;

const ADMIN: &str = "operators-know-this-one";

/// The bytes of an order to take a key back.
fn order(admin: SocketAddr, token: u64, shown: &str) -> Vec<u8> {
    let body = format!(
        r#"{{"order":"force-release","key":"seat","token":{token},"reason":"a test","by":"nobody"}}"#
    );
    let length = body.len();
    format!(
        "POST /orders HTTP/1.1\r\nHost: {admin}\r\n{shown}Content-Type: application/json\r\n\
         Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
    .into_bytes()
}

fn said(address: SocketAddr, bytes: &[u8]) -> String {
    String::from_utf8(replay(address, bytes)).expect("text")
}

#[test]
fn orders_need_the_token_and_an_overheard_one_takes_no_other_grant_back() {
    let mut server = Server::start(Options::shards(1).admin_token(ADMIN));
    let other = Server::start(Options::shards(1).admin_token("another-node's-own-token"));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("seat", 100);
    for shown in [
        "",
        "Authorization: Bearer \r\n",
        "Authorization: Bearer operators-know-this-onE\r\n",
        "Authorization: Basic operators-know-this-one\r\n",
        "Authorization: Bearer operators-know-this-one \u{a0}\r\n",
    ] {
        let answer = said(server.admin, &order(server.admin, token, shown));
        assert!(answer.starts_with("HTTP/1.1 401 "), "{shown:?}: {answer}");
    }
    assert_eq!(server.metric("locks_held"), 1);

    let good = format!("Authorization: Bearer {ADMIN}\r\n");
    let overheard = order(server.admin, token, &good);
    let answer = said(server.admin, &overheard);
    assert!(answer.contains(r#""result":"accepted""#), "{answer}");
    let next = client.hold("seat", 100);
    // The token is in it, so it is heard. It names a grant, and that one is over for good.
    let answer = said(server.admin, &overheard);
    assert!(answer.contains(r#""result":"refused""#), "{answer}");
    assert!(said(other.admin, &overheard).starts_with("HTTP/1.1 401 "));
    server.kill();
    server.restart();
    let answer = said(server.admin, &overheard);
    assert!(answer.contains(r#""result":"refused""#), "{answer}");
    RawClient::connect(server.address).release_held("seat", next);
}
