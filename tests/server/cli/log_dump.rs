//! `ticketing log dump --holds`: who held what, as the log of a real server has it.

use std::collections::BTreeMap;

use serde_json::Value;
use ticketing_harness::process::ticketing;
use ticketing_harness::{Options, RawClient, Server, wait_until};
use ticketing_protocol::Reply;

const ADMIN: &str = "operators-know-this-one";
/// Each holds one of its keys for all of the time.
const ROUNDS: u64 = 1_500;

fn holds(server: &Server, args: &[&str]) -> Vec<Value> {
    server.dump_log(&[&["--holds"], args].concat())
}

fn by_token(holds: Vec<Value>) -> BTreeMap<u64, Value> {
    let count = holds.len();
    let token = |line: &Value| line["token"].as_u64().expect("a token");
    let all: BTreeMap<u64, Value> = holds.into_iter().map(|line| (token(&line), line)).collect();
    assert_eq!(all.len(), count, "each holding has one line");
    all
}

#[test]
fn each_way_to_end_is_told_with_its_times() {
    let server = Server::start(Options::shards(2).admin_token(ADMIN));
    let mut client = RawClient::connect(server.address);
    let released = client.hold("released", 100);
    client.release_held("released", released);
    let taken = client.hold("taken", 100);
    let order = |reason: &str| {
        ticketing()
            .args(["force-release", "taken", "--token", &taken.to_string()])
            .args(["--reason", reason, "--admin", &server.admin.to_string()])
            .env("TICKETING_ADMIN_TOKEN", ADMIN)
            .output()
            .expect("it runs")
    };
    assert!(order("its \"server\" burnt").status.success());
    assert!(!order("again").status.success());
    let Reply::SetAcquired { token: set, .. } = client.acquire_set(&["a", "b"], 0, 100) else {
        panic!("the keys are free");
    };
    let held = client.hold("held", 100);
    // Behind the others, so that it outlasts them however slow this machine is.
    let expired = client.hold("expired", 1);
    server.wait_metric("expired", 1);

    // While it runs, and then as text.
    let all = by_token(holds(&server, &[]));
    assert_eq!(all.len(), 5, "{all:?}");
    for (token, key, ended) in [
        (expired, "expired", "lease-ran-out"),
        (released, "released", "released"),
        (taken, "taken", "taken-back"),
        (held, "held", "held"),
    ] {
        let line = &all[&token];
        assert_eq!((&line["key"], &line["ended"]), (&key.into(), &ended.into()));
        assert_eq!(line["before_log"], false);
        let (from, to) = (line["from"].as_str(), line["to"].as_str());
        assert!(from.expect("a time") <= to.unwrap_or("9"), "{line}");
        assert_eq!(to.is_none(), ended == "held", "{line}");
    }
    assert_eq!(all[&expired]["lease_ms"], 1_000);
    assert_eq!(all[&taken]["reason"], "its \"server\" burnt");
    assert_eq!(all[&set]["keys"], serde_json::json!(["a", "b"]));
    let only = |key| holds(&server, &["--key", key]);
    assert_eq!(only("b"), [all[&set].clone()]);
    assert_eq!(only("released"), [all[&released].clone()]);
    // That of the set, which is held, and those that came later.
    let later = by_token(holds(&server, &["--from", &held.to_string()]));
    assert!(later.keys().eq([&set, &held, &expired]), "{later:?}");
    let text = server.log_command(&["dump", "--holds"]).expect("text");
    let taken_back = format!("taken token={taken} lease_ms=100000 from=");
    let line = text.lines().find(|line| line.starts_with(&taken_back));
    let line = line.expect("the same as text");
    assert!(
        line.contains(" taken-back by=\"") && line.ends_with(r#" reason="its \"server\" burnt""#),
        "{line}"
    );
}

#[test]
fn a_log_that_begins_in_the_middle_tells_all_that_ended_in_it() {
    let small = "[log]\nsegment_bytes = 65536\nsnapshot_log_entries = 300\n";
    let mut server = Server::start(Options::shards(1).sections(small));
    let mut client = RawClient::connect(server.address);
    let (long, lasting) = (client.hold("long", 250), client.hold("lasting", 250));
    let mut released = Vec::new();
    let round = |client: &mut RawClient, round: u64| {
        let key = format!("key-{}", round % 7);
        let token = client.hold(&key, 250);
        client.release_held(&key, token);
        (token, key)
    };
    for number in 0..ROUNDS {
        released.push(round(&mut client, number));
    }
    client.release_held("long", long);
    released.push((long, "long".to_owned()));
    for number in 0..3 {
        released.push(round(&mut client, number));
    }
    let first_index = || server.verify_log()["first_index"].as_u64();
    let (mut first, mut live) = (None, BTreeMap::new());
    // An idle node still writes marks, and may let go of its oldest entries for one.
    wait_until("its log stands still", || {
        first = first_index();
        live = by_token(holds(&server, &[]));
        first_index() == first
    });
    let first = first.expect("an index");
    assert!(long < first, "the log begins behind that grant");
    for (token, key) in released.iter().filter(|(token, _)| *token >= first) {
        let line = &live[token];
        assert_eq!(line["key"], key.as_str());
        assert_eq!(
            (&line["ended"], &line["before_log"]),
            (&"released".into(), &false.into())
        );
    }
    let of = |token: u64| {
        (
            &live[&token]["ended"],
            &live[&token]["before_log"],
            &live[&token]["from"],
        )
    };
    assert_eq!(of(long), (&"released".into(), &true.into(), &Value::Null));
    assert_eq!(of(lasting), (&"held".into(), &true.into(), &Value::Null));
    // And nobody else: one more may have been cut in two by the log's beginning.
    let expected = released.iter().filter(|(token, _)| *token >= first).count() + 2;
    assert!(
        [expected, expected + 1].contains(&live.len()),
        "{} of {expected}",
        live.len()
    );

    // After a stop it is the same, but for what the node may have let go of meanwhile.
    server.terminate();
    server.wait_exit();
    let stopped = by_token(holds(&server, &[]));
    let is_before = |line: &Value| line["before_log"] == true;
    assert!(!stopped.values().all(is_before));
    for (token, line) in stopped.iter().filter(|(_, line)| !is_before(line)) {
        assert_eq!(live.get(token), Some(line));
    }
}
