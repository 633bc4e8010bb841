//! The activity history behind the dashboard's charts.

use std::net::SocketAddr;

use serde_json::{Value, json};
use ticketing_harness::admin::http_get;
use ticketing_harness::cluster::edit_config;
use ticketing_harness::process::run;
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
#[ignore = "slow: make slow-tests"]
fn single_node_records_its_activity() {
    let server = Server::start(Options::shards(2));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("hot/1", 200);
    client.hold_all(&["hot/2", "warm"].map(String::from), 200);
    let mut waiters = RawClient::connect(server.address);
    for key in ["hot/1", "warm", "hot/1"] {
        waiters.send_acquire(key, 200, 100);
    }
    server.wait_metric("waiting", 3);
    let first = grant_until_sampled(&mut client, server.admin, None);
    let query = format!("?after_ms={}", first["at_ms"]);
    let newer = wait_for("a newer sample", || {
        samples(server.admin, &query).into_iter().next()
    });
    assert!(newer["at_ms"].as_u64() > first["at_ms"].as_u64());
    assert_eq!(newer["waiting"], 3);

    let wait_sampled = |condition, is_met: &dyn Fn(&Value) -> bool| {
        wait_until(condition, || samples(server.admin, "").iter().any(is_met));
    };
    let hot_keys = json!([{ "key": "hot/1", "waiting": 2 }, { "key": "warm", "waiting": 1 }]);
    wait_sampled("the hot keys are named", &|it| it["hot_keys"] == hot_keys);
    let listed = run(&[
        "locks",
        "--prefix=hot/",
        "--json",
        "--admin",
        &server.admin.to_string(),
    ]);
    let listed: Vec<Value> = serde_json::from_slice(&listed.stdout).expect("valid JSON");
    assert_eq!(
        Vec::from_iter(listed.iter().map(|it| &it["key"])),
        ["hot/1", "hot/2"]
    );
    let is_logged = || server.stderr().contains(r#"wait queue key="hot/1""#);
    assert!(!is_logged(), "a queue alone is no reason to log");
    wait_until("a timeout logs the hottest key", || {
        matches!(client.acquire("hot/2", 1, 1), Reply::TimedOut { .. }) && is_logged()
    });
    RawClient::connect(server.address).sell_out("hot/1", token);
    wait_sampled("the dismissal is counted", &|it| it["dismissed_per_s"] != 0);
    // The key was held for more than one interval between samples.
    wait_sampled("its hold time is sampled", &|it| {
        it["hold"]["p99_us"].as_u64() > Some(500_000)
    });
}

#[test]
#[ignore = "slow: make slow-tests"]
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
#[ignore = "slow: make slow-tests"]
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

#[test]
fn finding_a_key_held_is_not_charted_as_a_failure() {
    let server = Server::start(Options::shards(8));
    let mut client = RawClient::connect(server.address);
    client.hold("taken", 250);
    for _ in 0..100 {
        assert!(matches!(client.acquire("taken", 0, 1), Reply::Busy { .. }));
    }
    let count = samples(server.admin, "").len();
    wait_until("another sample", || samples(server.admin, "").len() > count);
    assert!(
        samples(server.admin, "")
            .iter()
            .all(|it| it["busy_per_s"] == 0)
    );
    assert_eq!(server.metric(r#"replies{kind="held"}"#), 100);
}
