//! A connection to the peer port must prove that it knows the peer token. Replayed proofs fail.

use std::sync::Arc;

use rustls::ClientConfig;
use ticketing_core::peers::wire::hello::{
    DECISION_LEN, Decision, HELLO_LEN, Hello, SUPPORTED_VERSIONS, dialer_proof, encode_decision,
    parse_decision,
};
use ticketing_harness::cluster::extend_config;
use ticketing_harness::raw::{open_from, read_until_closed};
use ticketing_harness::{Certificate, Cluster, Result, wait_until};
use ticketing_node::limits::PEER_UNAUTHENTICATED_MAX;
use ticketing_raftlog::raft::EntryId;

use super::wire::{Wire, client_config, connect, replay};

/// The position in the voter list of the node that these tests impersonate.
const FAKE_SLOT: usize = 1;

/// Decodes a hex ID from `cluster.json`.
fn id(hex: &serde_json::Value) -> [u8; 16] {
    let hex = hex.as_str().expect("id");
    hex::FromHex::from_hex(hex).expect("hex")
}

/// Builds the handshake hello that the impersonated node would send on its first start.
pub fn hello(cluster: &Cluster) -> Hello {
    let identity = &cluster.identity;
    Hello {
        start_history: Default::default(),
        token_offset: 0,
        versions: SUPPORTED_VERSIONS,
        slot: FAKE_SLOT as u8,
        cluster_id: id(&identity["cluster_id"]),
        node_id: id(&identity["node_ids"][FAKE_SLOT]),
        incarnation: [7; 16],
        start_counter: 1,
        process: [9; 16],
        term: 0,
        last: EntryId::default(),
        tail_uncertain: false,
        nonce: [5; 32],
    }
}

/// Performs the dialing side of the handshake. Returns `None` if the node closes the connection.
pub fn handshake(wire: &mut dyn Wire, local: &Hello, token: &[u8]) -> Option<Decision> {
    let mut bytes = [0; HELLO_LEN];
    wire.read_exact(&mut bytes).ok()?;
    let remote = Hello::parse(&bytes).expect("server hello");
    let mut response = local.encode().to_vec();
    response.extend_from_slice(&dialer_proof(token, &remote, local));
    wire.write_all(&response).ok()?;
    let mut decision = [0; DECISION_LEN];
    wire.read_exact(&mut decision).ok()?;
    let decision = parse_decision(token, &remote, local, &decision);
    if decision == Some(Decision::Accepted) {
        let own = encode_decision(token, local, &remote, Decision::Accepted);
        wire.write_all(&own).ok()?;
    }
    Some(decision.expect("the node's decision should have a valid proof"))
}

/// Records a valid handshake and checks that replaying it fails.
fn check_replays(mut cluster: Cluster, tls: Option<&Arc<ClientConfig>>) -> Result {
    let token = cluster.token("peer");
    let local = hello(&cluster);
    cluster.start_node(0)?;
    let mut sent = Vec::new();
    {
        let mut wire = connect(cluster.peer(0), tls, &mut sent);
        let decision = handshake(&mut *wire, &local, token.as_bytes());
        assert_eq!(
            decision,
            Some(Decision::Accepted),
            "the recorded handshake must be valid"
        );
        wait_until("the peer is reported as connected", || {
            cluster.is_connected(0, FAKE_SLOT)
        });
    }
    wait_until("the peer is reported as disconnected", || {
        !cluster.is_connected(0, FAKE_SLOT)
    });
    let assert_replay_fails = |cluster: &Cluster, slot: usize, context: &str| {
        let received = replay(cluster.peer(slot), &sent);
        match tls {
            // The node sends only its hello and then closes the connection.
            None => assert_eq!(received.len(), HELLO_LEN, "{context}"),
            Some(_) => assert!(
                !received.windows(8).any(|bytes| bytes == b"TCKPEER1"),
                "{context}"
            ),
        }
        assert!(!cluster.is_connected(slot, FAKE_SLOT), "{context}");
    };
    assert_replay_fails(&cluster, 0, "on the same node");
    cluster.start_node(2)?;
    assert_replay_fails(&cluster, 2, "on another node");
    cluster.kill(0)?;
    cluster.start_node(0)?;
    assert_replay_fails(&cluster, 0, "after a restart");

    // Two more attacks must fail: using a wrong peer token, and sending the node's own hello back
    // to it.
    let mut rest = Vec::new();
    let mut wire = connect(cluster.peer(0), tls, &mut rest);
    assert_eq!(handshake(&mut *wire, &local, b"not-the-nodes'-token"), None);
    drop(wire);
    let mut wire = connect(cluster.peer(0), tls, &mut rest);
    let mut remote = [0; HELLO_LEN];
    wire.read_exact(&mut remote).expect("server hello");
    wire.write_all(&[&remote[..], &[0; 32]].concat())
        .expect("send");
    assert_eq!(read_until_closed(&mut wire), b"");
    Ok(())
}

#[test]
fn rejects_replayed_handshake() -> Result {
    check_replays(Cluster::create()?, None)?;
    Ok(())
}

#[test]
fn rejects_replayed_tls_handshake() -> Result {
    let certificate = Certificate::loopback();
    let cluster = Cluster::create()?;
    for slot in 0..3 {
        extend_config(&cluster.node_dir(slot), &certificate.peer_section(false))?;
    }
    check_replays(cluster, Some(&client_config(&certificate, None)))?;
    Ok(())
}

/// With mutual TLS, the peer token alone is not enough.
#[test]
fn mutual_tls_requires_a_trusted_certificate() -> Result {
    let (certificate, other) = (Certificate::loopback(), Certificate::loopback());
    let mut cluster = Cluster::create()?;
    extend_config(&cluster.node_dir(0), &certificate.peer_section(true))?;
    cluster.start_node(0)?;
    let (local, token) = (hello(&cluster), cluster.token("peer"));
    let decision = |presented: Option<&Certificate>| {
        let mut sent = Vec::new();
        let tls = client_config(&certificate, presented);
        let mut wire = connect(cluster.peer(0), Some(&tls), &mut sent);
        handshake(&mut *wire, &local, token.as_bytes())
    };
    assert_eq!(decision(None), None);
    assert_eq!(decision(Some(&other)), None);
    assert_eq!(decision(Some(&certificate)), Some(Decision::Accepted));
    // The node must not send its handshake hello over a connection without TLS.
    let plain = [&local.encode()[..], &[0; 32]].concat();
    let received = replay(cluster.peer(0), &plain);
    assert!(
        !received.windows(8).any(|bytes| bytes == b"TCKPEER1"),
        "{received:?}"
    );
    Ok(())
}

#[test]
fn a_flood_displaces_only_itself_and_hides_no_failure() -> Result {
    let mut cluster = Cluster::create()?;
    cluster.start_node(0)?;
    let open = |host| open_from([127, 0, 0, host], cluster.peer(0)).expect("connect");
    let mut slow_peer = open(2);
    let mut flood = [3; 2 * PEER_UNAUTHENTICATED_MAX].map(open);
    read_until_closed(&mut flood[PEER_UNAUTHENTICATED_MAX]);
    let (local, token) = (hello(&cluster), cluster.token("peer"));
    assert_eq!(
        handshake(&mut slow_peer, &local, token.as_bytes()),
        Some(Decision::Accepted)
    );
    assert_eq!(
        handshake(&mut open(4), &local, b"not-the-nodes'-token"),
        None
    );
    cluster.wait_until("the failure is logged", || {
        cluster
            .log(0)
            .contains("wrong peer token address=127.0.0.4:")
    })
}
