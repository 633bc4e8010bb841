//! A cluster of five addresses: the last one leads, others are dead.

use std::net::{SocketAddr, TcpListener};
use std::time::Instant;

use ticketing_client::{LinkError, Released};
use ticketing_harness::fake::{Action, FakeServer, Handshake, Received, grant_all};
use ticketing_harness::{eventually, secs};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{acquire, all_up, client_of_cluster};

/// An address where nobody listens. Its host is not one that connections come from, so no other
/// test's port is taken for it.
fn dead() -> SocketAddr {
    let nobody = TcpListener::bind("127.77.0.1:0").expect("a port");
    nobody.local_addr().expect("bound")
}

/// Slots 0, 2 and 4 are there and slot 4 leads; the others name `named` as the leader.
async fn three_of_five(named: u8) -> (Vec<FakeServer>, Vec<SocketAddr>) {
    let mut fakes = Vec::new();
    for slot in [0, 2, 4] {
        let grants = grant_all();
        let script = move |received: &Received| match slot {
            4 => grants(received),
            _ => Action::reply(Reply::Moved {
                request_id: received.id,
                slot: named,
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
async fn the_last_of_five_leads_and_two_are_dead() {
    // The followers know the leader, or they do not.
    for named in [4, 255] {
        let (fakes, addresses) = three_of_five(named).await;
        let client = client_of_cluster(addresses);
        all_up(&client, 3).await;
        for turn in 0..6 {
            let started = Instant::now();
            let ticket = acquire(&client, &format!("k{turn}")).await;
            let released = ticket.expect("acquired").release().await;
            assert_eq!(released, Ok(Released::Released));
            assert!(started.elapsed() < secs(1), "{:?}", started.elapsed());
        }
        assert_eq!(fakes[2].received_of(RequestKind::Acquire).len(), 6);
        let followers = fakes[0].received().len() + fakes[1].received().len();
        if named == 4 {
            assert!(followers <= 1, "{followers} requests went to followers");
        }
        let links = client.links();
        let is_dead = |slot: usize| {
            let problem = links[slot].problem.as_ref();
            problem.is_some_and(|problem| matches!(problem, LinkError::Io { .. }))
        };
        assert!(is_dead(1) && is_dead(3), "{links:?}");
        assert_eq!(links[4].is_leader, named == 4);
    }
}

#[tokio::test]
async fn a_slot_that_is_dead_is_named_as_the_leader_and_the_call_goes_on() {
    let (fakes, addresses) = three_of_five(3).await;
    let client = client_of_cluster(addresses);
    all_up(&client, 3).await;
    let started = Instant::now();
    let ticket = acquire(&client, "k").await;
    assert!(started.elapsed() < secs(1), "{:?}", started.elapsed());
    drop(ticket.expect("acquired"));
    assert_eq!(fakes[2].received_of(RequestKind::Acquire).len(), 1);
    // Until the leader has the release, a follower may answer it with the dead slot's name once more.
    fakes[2].wait_received(RequestKind::Release, 1).await;
    // The fifth slot may be named, a sixth may not.
    fakes[0].send_reply(0, Reply::Leader { slot: 4 });
    eventually("the last leads", || client.links()[4].is_leader).await;
    assert_eq!(client.stats().protocol_errors, 0);
    fakes[0].send(0, b"L\0\x01\x05".to_vec());
    eventually("the drop", || client.stats().protocol_errors == 1).await;
}

#[tokio::test]
async fn a_dead_address_that_comes_to_life_is_used() {
    let (fakes, mut addresses) = three_of_five(1).await;
    let revived = TcpListener::bind("127.77.0.1:0").expect("a port");
    addresses[1] = revived.local_addr().expect("bound");
    drop(revived);
    let client = client_of_cluster(addresses.clone());
    all_up(&client, 3).await;
    let fake = FakeServer::start_at(addresses[1], Handshake::slot(1), grant_all()).await;
    all_up(&client, 4).await;
    fakes[0].send_reply(0, Reply::Leader { slot: 1 });
    eventually("it leads", || client.links()[1].is_leader).await;
    drop(acquire(&client, "k").await.expect("acquired"));
    fake.wait_received(RequestKind::Release, 1).await;
    assert_eq!(fake.received_of(RequestKind::Acquire).len(), 1);
}
