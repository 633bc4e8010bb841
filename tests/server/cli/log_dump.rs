//! `ticketing log dump --holds`, which reconstructs lock ownership from the log.

use std::collections::BTreeMap;

use serde_json::Value;
use ticketing_harness::process::ticketing;
use ticketing_harness::{Options, RawClient, Server, wait_until};
use ticketing_protocol::Reply;

const ADMIN_TOKEN: &str = "test-secret-admin-value";
/// Enough acquire/release pairs to trigger several compactions.
const ROUNDS: u64 = 1_500;

fn holds(server: &Server, args: &[&str]) -> Vec<Value> {
    server.dump_log(&[&["--holds"], args].concat())
}

fn by_token(holds: Vec<Value>) -> BTreeMap<u64, Value> {
    let count = holds.len();
    let token = |line: &Value| line["token"].as_u64().expect("token");
    let all: BTreeMap<u64, Value> = holds.into_iter().map(|line| (token(&line), line)).collect();
    assert_eq!(
        all.len(),
        count,
        "each fencing token must appear only once in the `log dump --holds` output"
    );
    all
}

/// The difference between tokens and log indexes, for a server that has run only once.
fn token_offset(server: &Server) -> u64 {
    let records = server.dump_log(&[]);
    let has_own_token = |line: &&Value| line["command"] == "snapshot" || line["command"] == "grant";
    let line = records
        .iter()
        .find(has_own_token)
        .expect("a snapshot or a grant");
    line["token"].as_u64().expect("token") - line["index"].as_u64().expect("index")
}

#[test]
fn reports_how_and_when_each_hold_ended() {
    let server = Server::start(Options::shards(2).admin_token(ADMIN_TOKEN));
    let mut client = RawClient::connect(server.address);
    let released = client.hold("released", 100);
    client.release_held("released", released);
    let forced = client.hold("taken", 100);
    let force_release = |reason: &str| {
        ticketing()
            .args(["force-release", "taken", "--token", &forced.to_string()])
            .args(["--reason", reason, "--admin", &server.admin.to_string()])
            .env("TICKETING_ADMIN_TOKEN", ADMIN_TOKEN)
            .output()
            .expect("run command")
    };
    assert!(force_release("the \"server\" crashed").status.success());
    assert!(!force_release("again").status.success());
    let Reply::SetAcquired { token: set, .. } = client.acquire_set(&["a", "b"], 0, 100) else {
        panic!("the free key set was not granted");
    };
    let held = client.hold("held", 100);
    // Acquire this 1 s lock last, so that its expiry is the final log entry.
    let expired = client.hold("expired", 1);
    server.wait_metric("expired", 1);

    // The log can be dumped while the server is running.
    let all = by_token(holds(&server, &[]));
    assert_eq!(all.len(), 5, "{all:?}");
    for (token, key, ended) in [
        (expired, "expired", "expired"),
        (released, "released", "released"),
        (forced, "taken", "force-released"),
        (held, "held", "held"),
    ] {
        let line = &all[&token];
        assert_eq!((&line["key"], &line["ended"]), (&key.into(), &ended.into()));
        assert_eq!(line["before_log"], false);
        let (from, to) = (line["from"].as_str(), line["to"].as_str());
        assert!(from.expect("time") <= to.unwrap_or("9"), "{line}");
        assert_eq!(to.is_none(), ended == "held", "{line}");
    }
    assert_eq!(all[&expired]["lease_ms"], 1_000);
    assert_eq!(all[&forced]["reason"], "the \"server\" crashed");
    assert_eq!(all[&set]["keys"], serde_json::json!(["a", "b"]));
    let only = |key| holds(&server, &["--key", key]);
    assert_eq!(only("b"), [all[&set].clone()]);
    assert_eq!(only("released"), [all[&released].clone()]);
    // `--from` also lists earlier grants that are still held at that index, such as the key set.
    let from = held - token_offset(&server);
    let later = by_token(holds(&server, &["--from", &from.to_string()]));
    assert!(later.keys().eq([&set, &held, &expired]), "{later:?}");
    let text = server
        .log_command(&["dump", "--holds"])
        .expect("valid string");
    let prefix = format!("taken token={forced} lease_ms=100000 from=");
    let line = text.lines().find(|line| line.starts_with(&prefix));
    let line = line.expect("the dump should have a line for the force-released lock");
    assert!(
        line.contains(" force-released by=\"")
            && line.ends_with(r#" reason="the \"server\" crashed""#),
        "{line}"
    );
}

#[test]
fn reports_holds_from_a_compacted_log() {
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
    // Even an idle node may still compact its log, so retry until the first index is stable.
    wait_until("the first log index is stable", || {
        first = first_index();
        live = by_token(holds(&server, &[]));
        first_index() == first
    });
    let first = first.expect("index") + token_offset(&server);
    assert!(
        long < first,
        "the first grant should have been compacted out of the log"
    );
    for (token, key) in released.iter().filter(|(token, _)| *token >= first) {
        let line = &live[token];
        assert_eq!(line["key"], key.as_str());
        assert_eq!(
            (&line["ended"], &line["before_log"]),
            (&"released".into(), &false.into())
        );
    }
    let summary = |token: u64| {
        (
            &live[&token]["ended"],
            &live[&token]["before_log"],
            &live[&token]["from"],
        )
    };
    assert_eq!(
        summary(long),
        (&"released".into(), &true.into(), &Value::Null)
    );
    assert_eq!(
        summary(lasting),
        (&"held".into(), &true.into(), &Value::Null)
    );
    // The dump may list one extra lock, if the log was compacted between its grant and release.
    let expected = released.iter().filter(|(token, _)| *token >= first).count() + 2;
    assert!(
        [expected, expected + 1].contains(&live.len()),
        "found {} holds, expected {expected} or one more",
        live.len()
    );

    // The dump is the same after shutdown, apart from any further compaction.
    server.terminate();
    server.wait_exit();
    let stopped = by_token(holds(&server, &[]));
    let is_before = |line: &Value| line["before_log"] == true;
    assert!(!stopped.values().all(is_before));
    for (token, line) in stopped.iter().filter(|(_, line)| !is_before(line)) {
        assert_eq!(live.get(token), Some(line));
    }
}
