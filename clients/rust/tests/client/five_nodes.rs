//! A five-node cluster with two nodes down.

use std::net::{SocketAddr, TcpListener};
use std::time::Instant;

use ticketing_client::{LinkError, Released};
use ticketing_harness::fake::{Action, FakeServer, Handshake, Received, grant_all};
use ticketing_harness::{eventually, secs, time_limit};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{acquire, connect_cluster, wait_connected};

/// An address with no listener. It is not on 127.0.0.1, so other tests cannot reuse its port.
fn dead() -> SocketAddr {
    let listener = TcpListener::bind("127.77.0.1:0").expect("bind");
    listener.local_addr().expect("local address")
}

/// Starts fake nodes in slots 0, 2 and 4. Slot 4 is the leader, and the others redirect to slot
/// `redirect`.
async fn three_of_five(redirect: u8) -> (Vec<FakeServer>, Vec<SocketAddr>) {
    let mut fakes = Vec::new();
    for slot in [0, 2, 4] {
        let grants = grant_all();
        let script = move |received: &Received| match slot {
            4 => grants(received),
            _ => Action::reply(Reply::Moved {
                request_id: received.id,
                slot: redirect,
            }),
        };
        fakes.push(FakeServer::start(Handshake::slot(slot), script).await);
    }
    let addresses = vec![
        fakes[0].address,
        dead(),
        fakes[1].address,
        dead(),
        fakes[2].address,
    ];
    (fakes, addresses)
}

#[tokio::test]
async fn finds_the_leader_with_two_nodes_down() {
    // Followers redirect either to node 4 or to 255, which means that the leader is unknown.
    for redirect in [4, 255] {
        let (fakes, addresses) = three_of_five(redirect).await;
        let client = connect_cluster(addresses);
        wait_connected(&client, 3).await;
        for number in 0..6 {
            let started = Instant::now();
            let ticket = acquire(&client, &format!("k{number}")).await;
            let released = ticket.expect("acquired").release().await;
            assert_eq!(released, Ok(Released::Released));
            assert!(
                started.elapsed() < time_limit(secs(1)),
                "{:?}",
                started.elapsed()
            );
        }
        assert_eq!(fakes[2].received_of(RequestKind::Acquire).len(), 6);
        let followers = fakes[0].received().len() + fakes[1].received().len();
        if redirect == 4 {
            assert!(followers <= 1, "{followers} requests went to followers");
        }
        let links = client.links();
        let is_dead = |slot: usize| {
            let problem = links[slot].problem.as_ref();
            problem.is_some_and(|problem| matches!(problem, LinkError::Io { .. }))
        };
        assert!(is_dead(1) && is_dead(3), "{links:?}");
        assert_eq!(links[4].is_leader, redirect == 4);
    }
}

#[tokio::test]
async fn survives_a_redirect_to_a_dead_node() {
    let (fakes, addresses) = three_of_five(3).await;
    let client = connect_cluster(addresses);
    wait_connected(&client, 3).await;
    let started = Instant::now();
    let ticket = acquire(&client, "k").await;
    assert!(
        started.elapsed() < time_limit(secs(1)),
        "{:?}",
        started.elapsed()
    );
    drop(ticket.expect("acquired"));
    assert_eq!(fakes[2].received_of(RequestKind::Acquire).len(), 1);
    // Wait for the release to arrive first. Otherwise a redirect of that release could undo the
    // leader announcement below.
    fakes[2].wait_received(RequestKind::Release, 1).await;
    // Slot 4 is a valid leader; slot 5 is out of range.
    fakes[0].send_reply(0, Reply::Leader { slot: 4 });
    eventually("the client records the leader", || {
        client.links()[4].is_leader
    })
    .await;
    assert_eq!(client.stats().protocol_errors, 0);
    fakes[0].send(0, b"L\0\x01\x05".to_vec());
    eventually("a protocol error is counted", || {
        client.stats().protocol_errors == 1
    })
    .await;
}
