//! Ids and lasting dismissals, across two gateways. The simulator covers failovers.

use serde_json::{Value, json};
use ticketing_harness::process::{stdout_of, ticketing};
use ticketing_harness::{Gateway, Options, Server};

fn gateway(server: &Server, token: Option<&str>) -> Gateway {
    let mut command = ticketing();
    command.envs(token.map(|it| ("TICKETING_CLIENT_TOKEN", it)));
    Gateway::spawn(command, &[&format!("--connect={}", server.address)]).unwrap()
}

fn start() -> (Server, [Gateway; 2]) {
    let server = Server::start(Options::shards(4).durability("memory"));
    let gateways = [(); 2].map(|()| gateway(&server, None));
    (server, gateways)
}

fn with(mut request: Value, fields: Value) -> Value {
    request
        .as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    request
}

#[test]
fn a_repeat_takes_over_the_position_and_a_cancel_leaves_the_queue() {
    let (server, [a, b]) = start();
    let token = a.hold("gate");
    std::thread::scope(|scope| {
        let wait = |gateway, id: &str, attempt: u32| {
            let request = with(
                super::waiting("gate"),
                json!({"id": id, "attempt": attempt}),
            );
            scope.spawn(move || Gateway::call(gateway, "acquire", &request))
        };
        let first = wait(&a, "first", 1);
        server.wait_metric("waiting", 1);
        let second = wait(&a, "second", 1);
        server.wait_metric("waiting", 2);
        let repeat = wait(&b, "first", 2);
        assert_eq!(first.join().unwrap().status, 412);
        a.release_held("gate", token);
        repeat.join().unwrap().token();

        let cancel = json!({"key": "gate", "id": "second", "attempt": 2});
        assert_eq!(b.call("cancel", &cancel).status, 200);
        assert_eq!(second.join().unwrap().status, 412);
        server.wait_metric("waiting", 0);
    });
}

#[test]
fn only_a_later_request_replaces_a_grant() {
    let (server, [a, b]) = start();
    for keys in [json!(["gate"]), json!(["event", "seat"])] {
        let request = |attempt| json!({"id": keys.to_string(), "keys": keys, "permits": 9, "lease_s": 250, "attempt": attempt});
        let cancel = |attempt| json!({"id": keys.to_string(), "keys": keys, "attempt": attempt});
        let lost = a.call("acquire", &request(1)).token();
        let token = b.call("acquire", &request(3)).token();
        assert!(token > lost);
        for (gateway, attempt) in [(&a, 1), (&a, 2), (&a, 3), (&b, 3)] {
            gateway.call("acquire", &request(attempt)).assert_problem(
                412,
                "superseded",
                "later attempt",
            );
            gateway.call("cancel", &cancel(attempt)).assert_problem(
                412,
                "superseded",
                "later attempt",
            );
        }
        assert_eq!(
            server.metric("locks_held"),
            keys.as_array().unwrap().len() as u64
        );
        assert_eq!(
            a.call("release", &json!({"keys": keys, "token": token}))
                .json()["released"],
            true
        );

        a.call("acquire", &request(4)).token();
        assert_eq!(a.call("cancel", &cancel(5)).status, 200);
        server.wait_metric("locks_held", 0);
    }
}

#[test]
fn bad_input_changes_nothing() {
    let server = Server::start(Options::shards(4).durability("memory"));
    let tokens = ["shop", "bank"].map(|name| server.add_credential(name, "--prefix=gate"));
    let [a, b, bank] = [0, 0, 1].map(|it| gateway(&server, Some(&tokens[it])));
    let first = json!({"id": "id", "keys": ["gate"], "lease_s": 250});
    a.call("acquire", &first).token();
    let repeat = with(first, json!({"attempt": 2}));
    let call = |gateway: &Gateway, fields| gateway.call("acquire", &with(repeat.clone(), fields));
    let other_terms = "other keys, modes or lease";
    for (gateway, fields, detail) in [
        (&b, json!({"lease_s": 9}), other_terms),
        (&b, json!({"permits": 2}), other_terms),
        (&b, json!({"keys": ["gate", "gate2"]}), other_terms),
        (&a, json!({"keys": ["gate2"]}), other_terms),
        (&a, json!({"attempt": 0}), "attempt: must be"),
        (&a, json!({"attempt": 1_000_001}), "to 1000000"),
        (&a, json!({"id": "i".repeat(129)}), "id: must be"),
        (&a, json!({"id": null}), "needs an `id`"),
    ] {
        call(gateway, fields).assert_problem(400, "invalid", detail);
    }
    a.call("cancel", &json!({"key": "gate", "id": "id"}))
        .assert_problem(400, "invalid", "`attempt` above");
    for id in ["id", "new"] {
        assert_eq!(call(&b, json!({"id": id, "keys": ["other"]})).status, 403);
    }
    call(&b, json!({"id": "new", "keys": ["gate3"]})).token();
    // An id is private to its credential, and the mistakes have not spoiled it.
    assert_eq!(bank.call("acquire", &repeat).json()["code"], "held");
    b.call("acquire", &repeat).token();
}

#[test]
fn a_lasting_dismissal_writes_nothing_until_a_holder_reopens() {
    let (server, [a, b]) = start();
    let permit = json!({"key": "gate", "permits": 2, "lease_s": 250});
    let release = |token: u64, fields| {
        let response = a.call(
            "release",
            &with(json!({"key": "gate", "token": token}), fields),
        );
        assert_eq!(response.json()["released"], true);
    };
    release(
        a.call("acquire", &permit).token(),
        json!({"dismiss": {"reason": "sold out", "duration_s": 60}}),
    );
    let last_index = server.metric("last_index");
    for keys in [
        json!(["gate"]),
        json!(["event", "gate"]),
        json!(["gate", "seat"]),
    ] {
        let request = json!({"keys": keys, "lease_s": 9, "dismissible": true});
        b.call("acquire", &request)
            .assert_problem(410, "dismissed", "sold out");
    }
    assert_eq!(server.metric("last_index"), last_index);
    release(a.call("acquire", &permit).token(), json!({"reopen": {}}));
    b.call("acquire", &with(permit, json!({"dismissible": true})))
        .token();
}

#[test]
fn live_callers_are_not_listed_as_disconnected() {
    let (server, [a, b]) = start();
    let holder = json!({"id": "holder", "keys": ["gate", "seat"], "lease_s": 250});
    a.call("acquire", &holder).token();
    let _waiters = [json!({"id": "waiter"}), json!({})]
        .map(|id| b.send("acquire", &with(super::waiting("gate"), id)));
    server.wait_metric("waiting", 2);
    let admin = format!("--admin={}", server.admin);
    let text = stdout_of(ticketing().args(["locks", "--key=gate", &admin])).unwrap();
    assert!(!text.contains("disconnected"), "{text}");
    assert_eq!(text.matches("gateway caller ").count(), 2, "{text}");
    assert_eq!(text.matches(" at 127.").count(), 1, "{text}");
}
