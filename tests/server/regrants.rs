//! Repeating an acquire does not renew its lease. A stall can only end a lease sooner, so it fails no test here.

use std::thread::sleep;
use std::time::Duration;

use serde_json::json;
use ticketing_harness::{Cluster, Gateway, Options, RawClient, Result, Server};
use ticketing_protocol::extension::{ClientId, ExtAcquire, ExtReply, ExtRequest, Sequence, Target};

const LEASE: Duration = Duration::from_secs(1);
const REPEATS_PER_LEASE: u32 = 5;
const PATIENT: &str = "client_silence_ms = 60000";

fn attempt(
    acquire_id: u64,
    attempt: u32,
    sequence: Option<Sequence>,
    lease_s: u8,
) -> [ExtRequest<'static>; 1] {
    [ExtRequest::Acquire(ExtAcquire {
        request_id: acquire_id << 32 | u64::from(attempt),
        acquire_id,
        name: None,
        attempt,
        sequence,
        wait_ms: 255_000,
        lease_s,
        target: Target::Key(b"seat"),
        sharing: Default::default(),
    })]
}

fn extended(mut client: RawClient) -> RawClient {
    client.hello(ClientId([1; 16]), "buyer");
    client
}

#[test]
#[ignore = "slow: make slow-tests"]
fn repeats_by_id_at_two_gateways_yield_to_a_waiter() {
    let server = Server::start(Options::shards(8).durability("memory"));
    let gateways = [(); 2].map(|()| Gateway::start(server.address, &[]));
    for (wanted, mut request) in [
        ("a", json!({"key": "a"})),
        ("b", json!({"key": "b", "shared": true})),
        ("c", json!({"key": "c", "permits": 2})),
        ("d", json!({"keys": ["d", "e"]})),
        ("g", json!({"keys": ["f", "g"]})),
    ] {
        (request["id"], request["lease_s"]) = (json!(wanted), json!(1));
        let mut repeat = |attempt: u32| {
            request["attempt"] = json!(attempt);
            gateways[attempt as usize % 2].call("acquire", &request)
        };
        let first = repeat(1);
        assert!(matches!(first.status, 200 | 423), "{}", first.json());
        let waiter = json!({"key": wanted, "lease_s": 250, "wait_s": 100});
        let mut waiter = gateways[0].send("acquire", &waiter);
        let has_yielded = (2..5 * REPEATS_PER_LEASE).any(|attempt| {
            sleep(LEASE / REPEATS_PER_LEASE);
            repeat(attempt).json()["code"] == "held"
        });
        assert!(has_yielded, "{request}");
        waiter.response().token();
    }
}

#[test]
#[ignore = "slow: make slow-tests"]
fn an_old_sequence_number_covers_one_expired_grant() {
    let server = Server::start(Options::shards(8).limits(PATIENT));
    let mut client = extended(RawClient::connect(server.address));
    let mut others = RawClient::connect(server.address);
    let mut token = others.hold("seat", 250);
    client.send_ext(attempt(1, 1, None, 1));
    let ExtReply::Queued { sequence, .. } = client.ext_reply() else {
        panic!("expected Queued");
    };
    client.send_ext(attempt(1, 2, Some(sequence), 1));
    let _stale_and_queued = [client.ext_reply(), client.ext_reply()];
    let mut waiters = RawClient::connect(server.address);
    for _ in 0..3 {
        waiters.send_acquire("seat", 250, 250);
    }
    server.wait_metric("waiting", 4);
    for (number, ahead) in [(3, 0), (4, 1)] {
        others.release_held("seat", token);
        assert!(matches!(client.ext_reply(), ExtReply::Acquired { .. }));
        token = match waiters.reply() {
            ticketing_protocol::Reply::Acquired { token, .. } => token,
            other => panic!("{other:?}"),
        };
        client.send_ext(attempt(1, number, Some(sequence), 1));
        let reply = client.ext_reply();
        assert!(
            matches!(reply, ExtReply::Queued { position, .. } if position.ahead == ahead),
            "{reply:?}"
        );
    }
}

#[test]
#[ignore = "slow: make slow-tests"]
fn a_leader_change_does_not_allow_more_regrants() -> Result {
    let mut cluster = Cluster::create()?.with_early_transfers()?;
    cluster.add_settings(&format!("limits.{PATIENT}"))?;
    cluster.start_all()?;
    let connect = || {
        extended(
            cluster
                .leader()
                .and_then(|it| cluster.connect(it))
                .expect("connect"),
        )
    };
    let mut number = 0;
    for _ in 0..3 {
        cluster.wait_until("the acquire is granted", || {
            number += 1;
            let mut client = connect();
            client.send_ext(attempt(1, number, None, 4));
            matches!(client.ext_reply(), ExtReply::Acquired { .. })
        })?;
        sleep(2 * LEASE);
    }
    let next = (cluster.leader()? + 1) % 3;
    cluster.wait_until("another node leads", || {
        cluster.transfer(next);
        cluster.is_leader(next)
    })?;
    let mut client = connect();
    client.send_ext(attempt(2, 1, None, 250));
    client.send_ext(attempt(1, number + 1, None, 4));
    let first_grant = std::iter::repeat_with(|| client.ext_reply())
        .find(|it| !matches!(it, ExtReply::Queued { .. }));
    assert!(
        matches!(first_grant, Some(ExtReply::Acquired { request_id, .. }) if request_id >> 32 == 2),
        "{first_grant:?}"
    );
    Ok(())
}
