//! Who is not let in at the port between nodes: whoever cannot prove there and then that he knows the token.

use std::sync::Arc;

use rustls::ClientConfig;
use ticketing_harness::cluster::extend_config;
use ticketing_harness::raw::read_until_closed;
use ticketing_harness::{Certificate, Cluster, Result, wait_until};
use ticketing_protocol::peer::EntryId;
use ticketing_protocol::peer::hello::{
    HELLO_LEN, Hello, SUPPORTED_VERSIONS, VERDICT_LEN, Verdict, dialer_proof, parse_verdict,
};

use super::wire::{Wire, connect, replay, trusting};

/// The slot whose node these tests play.
const PLAYED: usize = 1;

/// 16 bytes as `cluster.json` has them.
fn id(hex: &serde_json::Value) -> [u8; 16] {
    let hex = hex.as_str().expect("an id");
    hex::FromHex::from_hex(hex).expect("hex")
}

/// What the node of slot 1 says of itself at its first start.
pub fn hello(cluster: &Cluster) -> Hello {
    let identity = &cluster.identity;
    Hello {
        versions: SUPPORTED_VERSIONS,
        slot: PLAYED as u8,
        cluster_id: id(&identity["cluster_id"]),
        node_id: id(&identity["node_ids"][PLAYED]),
        incarnation: [7; 16],
        start_counter: 1,
        process: [9; 16],
        term: 0,
        last: EntryId { term: 0, index: 0 },
        nonce: [5; 32],
    }
}

/// Dials as that node with a token; what the other side thinks of it, or nothing if it closes.
pub fn greet(wire: &mut dyn Wire, own: &Hello, token: &[u8]) -> Option<Verdict> {
    let mut bytes = [0; HELLO_LEN];
    wire.read_exact(&mut bytes).ok()?;
    let theirs = Hello::parse(&bytes).expect("a hello");
    let mut answer = own.encode().to_vec();
    answer.extend_from_slice(&dialer_proof(token, &theirs, own));
    wire.write_all(&answer).ok()?;
    let mut verdict = [0; VERDICT_LEN];
    wire.read_exact(&mut verdict).ok()?;
    let verdict = parse_verdict(token, &theirs, own, &verdict);
    Some(verdict.expect("it proves that it knows the token"))
}

/// A node's good greeting, overheard and said again by somebody else.
fn replays(mut cluster: Cluster, tls: Option<&Arc<ClientConfig>>) -> Result {
    let token = cluster.token("peer");
    let own = hello(&cluster);
    cluster.start_node(0)?;
    let mut sent = Vec::new();
    {
        let mut wire = connect(cluster.peer(0), tls, &mut sent);
        let verdict = greet(&mut *wire, &own, token.as_bytes());
        assert_eq!(
            verdict,
            Some(Verdict::Accepted),
            "what is played back was good"
        );
        wait_until("it counts as connected", || cluster.is_connected(0, PLAYED));
    }
    wait_until("it is gone", || !cluster.is_connected(0, PLAYED));
    let gets_nothing = |cluster: &Cluster, slot: usize, when: &str| {
        let came = replay(cluster.peer(slot), &sent);
        match tls {
            // Its hello, and the end: not even a refusal.
            None => assert_eq!(came.len(), HELLO_LEN, "{when}"),
            Some(_) => assert!(!came.windows(8).any(|bytes| bytes == b"TCKPEER1"), "{when}"),
        }
        assert!(!cluster.is_connected(slot, PLAYED), "{when}");
    };
    gets_nothing(&cluster, 0, "on the same node");
    cluster.start_node(2)?;
    gets_nothing(&cluster, 2, "on another node");
    cluster.kill(0)?;
    cluster.start_node(0)?;
    gets_nothing(&cluster, 0, "after a restart");

    // With another token, and with what the node itself has just said.
    let mut rest = Vec::new();
    let mut wire = connect(cluster.peer(0), tls, &mut rest);
    assert_eq!(greet(&mut *wire, &own, b"not-the-nodes'-token"), None);
    drop(wire);
    let mut wire = connect(cluster.peer(0), tls, &mut rest);
    let mut theirs = [0; HELLO_LEN];
    wire.read_exact(&mut theirs).expect("a hello");
    wire.write_all(&[&theirs[..], &[0; 32]].concat())
        .expect("sent");
    assert_eq!(read_until_closed(&mut wire), b"");
    Ok(())
}

#[test]
fn an_overheard_greeting_opens_nothing() -> Result {
    replays(Cluster::create()?, None)?;
    Ok(())
}

#[test]
fn an_overheard_greeting_under_tls_opens_nothing() -> Result {
    let certificate = Certificate::loopback();
    let cluster = Cluster::create()?;
    for slot in 0..3 {
        extend_config(&cluster.node_dir(slot), &certificate.peer_section(false))?;
    }
    replays(cluster, Some(&trusting(&certificate, None)))?;
    Ok(())
}

/// Even who knows the token needs a certificate of the right authority, where that is asked for.
#[test]
fn a_certificate_of_another_authority_or_none_is_refused() -> Result {
    let (certificate, other) = (Certificate::loopback(), Certificate::loopback());
    let mut cluster = Cluster::create()?;
    extend_config(&cluster.node_dir(0), &certificate.peer_section(true))?;
    cluster.start_node(0)?;
    let (own, token) = (hello(&cluster), cluster.token("peer"));
    let verdict = |shown: Option<&Certificate>| {
        let mut sent = Vec::new();
        let tls = trusting(&certificate, shown);
        let mut wire = connect(cluster.peer(0), Some(&tls), &mut sent);
        greet(&mut *wire, &own, token.as_bytes())
    };
    assert_eq!(verdict(None), None);
    assert_eq!(verdict(Some(&other)), None);
    assert_eq!(verdict(Some(&certificate)), Some(Verdict::Accepted));
    // Plain text is no way in either, and is told nothing.
    let plain = [&own.encode()[..], &[0; 32]].concat();
    let came = replay(cluster.peer(0), &plain);
    assert!(
        !came.windows(8).any(|bytes| bytes == b"TCKPEER1"),
        "{came:?}"
    );
    Ok(())
}
