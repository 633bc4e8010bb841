//! The activity history behind the dashboard's charts.

use std::net::SocketAddr;

use serde_json::Value;
use ticketing_harness::admin::http_get;
use ticketing_harness::cluster::edit_config;
use ticketing_harness::{Cluster, Options, RawClient, Result, Server, wait_for, wait_until};
use ticketing_protocol::Reply;

fn samples(admin: SocketAddr, query: &str) -> Vec<Value> {
    let text = http_get(admin, &format!("/history{query}")).expect("fetch history");
    let history: Value = serde_json::from_str(&text).expect("valid JSON");
    history["samples"].as_array().expect("a list").clone()
}

/// Acquires and releases a key until the history at `admin` has a grant that `slot` measured.
fn grant_until_sampled(client: &mut RawClient, admin: SocketAddr, slot: Option<usize>) -> Value {
    wait_for("a sample has grants", || {
        if let Reply::Acquired { token, .. } = client.acquire("seat", 10, 10) {
            client.release_held("seat", token);
        }
        samples(admin, "").into_iter().find(|sample| {
            sample["slot"] == Value::from(slot)
                && sample["acquired_per_s"] != 0
                && sample["acquire"]["p99_us"].as_u64() > Some(0)
        })
    })
}

#[test]
fn single_node_records_its_activity() {
    let server = Server::start(Options::shards(2));
    let mut client = RawClient::connect(server.address);
    client.hold("hot", 200);
    client.send_acquire("hot", 200, 10);
    let first = grant_until_sampled(&mut client, server.admin, None);
    let query = format!("?after_ms={}", first["at_ms"]);
    let newer = wait_for("a newer sample", || {
        samples(server.admin, &query).into_iter().next()
    });
    assert!(newer["at_ms"].as_u64() > first["at_ms"].as_u64());
    assert_eq!(newer["waiting"], 1);
}

#[test]
fn survivors_keep_the_activity_of_both_leaders() -> Result {
    let mut cluster = Cluster::start()?;
    let old = cluster.leader()?;
    let survivors = [(old + 1) % 3, (old + 2) % 3].map(|slot| cluster.admin(slot));
    let mut client = cluster.connect(old)?;
    let before = survivors.map(|admin| grant_until_sampled(&mut client, admin, Some(old)));
    cluster.kill(old)?;
    let new = cluster.leader()?;
    let mut client = cluster.connect(new)?;
    for (admin, before) in survivors.into_iter().zip(before) {
        grant_until_sampled(&mut client, admin, Some(new));
        assert!(samples(admin, "").contains(&before));
    }
    Ok(())
}

#[test]
fn follower_without_an_admin_address_ignores_samples() -> Result {
    let mut cluster = Cluster::create()?;
    cluster.bootstrap()?;
    let setting = format!("admin = \"{}\"", cluster.admin(2));
    edit_config(&cluster.node_dir(2), &[(&setting, "")])?;
    (0..2).try_for_each(|slot| cluster.start_node(slot))?;
    let leader = cluster.leader()?;
    cluster.spawn(2)?;
    wait_until("slot 2 is connected", || cluster.is_connected(leader, 2));
    let count = || samples(cluster.admin(leader), "").len();
    let before = count();
    wait_until("the leader sends samples", || count() >= before + 3);
    let log = cluster.log(2);
    assert!(!log.contains("admin message"), "{log}");
    Ok(())
}
