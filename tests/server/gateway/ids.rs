//! Ids and places, mostly across two gateways. `loadgen` covers crowds and failovers.

use serde_json::{Value, json};
use ticketing_harness::gateway::Response;
use ticketing_harness::process::{OVERRIDES_VARIABLE, ticketing};
use ticketing_harness::{Gateway, Options, Server, wait_until};

/// No place is given up during a test.
const PATIENT: &str = "lateness_ms = 600000";

fn gateway(server: &Server, constants: &str, token: Option<&str>) -> Gateway {
    let mut command = ticketing();
    command
        .env(OVERRIDES_VARIABLE, constants)
        .envs(token.map(|it| ("TICKETING_CLIENT_TOKEN", it)));
    Gateway::spawn(command, &[&format!("--connect={}", server.address)]).unwrap()
}

fn start(constants: &str) -> (Server, [Gateway; 2]) {
    let server = Server::start(Options::shards(4).durability("memory"));
    let gateways = [(); 2].map(|()| gateway(&server, constants, None));
    (server, gateways)
}

fn with(mut request: Value, fields: Value) -> Value {
    request
        .as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    request
}

struct Buyer(Value);

impl Buyer {
    fn new(id: &str, keys: &[&str]) -> Self {
        Self(
            json!({"id": id, "keys": keys, "lease_s": 250, "wait_s": 7200, "block_s": 0, "dismissible": true}),
        )
    }

    /// Polls until the leader has replied.
    fn poll(&mut self, gateway: &Gateway) -> Response {
        let response = gateway.call("acquire", &self.0);
        if let Some(place) = response.json().get("place") {
            self.0["place"] = place.clone();
        }
        match response.status == 202 && response.json()["ahead"].is_null() {
            true => self.poll(gateway),
            false => response,
        }
    }

    fn ahead(&mut self, gateway: &Gateway) -> u64 {
        let response = self.poll(gateway).json();
        response["ahead"]
            .as_u64()
            .unwrap_or_else(|| panic!("{response}"))
    }

    fn collect(&mut self, gateway: &Gateway) -> u64 {
        self.0["block_s"] = json!(120);
        self.poll(gateway).token()
    }
}

#[test]
fn places_keep_their_order_across_gateways_and_show_their_position() {
    let keys = &["room"];
    let (server, [a, b]) = start(PATIENT);
    let mut token = a.hold("room");
    let mut buyers = ["0", "1", "2", "3"].map(|id| Buyer::new(id, keys));
    for (ahead, buyer) in (0..).zip(&mut buyers) {
        assert_eq!(buyer.ahead(&a), ahead);
    }
    for (ahead, buyer) in buyers.iter_mut().enumerate().rev() {
        assert_eq!(buyer.ahead(&b), ahead as u64);
    }
    a.wait_metric("places", 0);
    assert_eq!(server.metric("waiting"), 4);
    let [first, second, third, last] = &mut buyers;
    assert_eq!(
        a.call(
            "cancel",
            &json!({"keys": keys, "id": "1", "place": second.0["place"]})
        )
        .status,
        200
    );
    assert_eq!(last.ahead(&a), 2);

    a.release_held("room", token);
    token = first.collect(&a);
    assert!(last.poll(&b).json()["estimated_wait_ms"].is_u64());
    assert_eq!((last.ahead(&b), third.ahead(&a)), (1, 0));
    let release = json!({"keys": keys, "token": token, "dismiss": {"reason": "sold out"}});
    assert_eq!(b.call("release", &release).json()["released"], true);
    last.poll(&a).assert_problem(410, "dismissed", "sold out");
    third.poll(&b).assert_problem(410, "dismissed", "sold out");
    Buyer::new("new", keys).collect(&a);
}

#[test]
fn an_absent_buyer_loses_its_turn_but_not_its_position() {
    let (server, [patient, _]) = start(PATIENT);
    let (hasty, killed) = (
        gateway(&server, "lateness_ms = 0", None),
        gateway(&server, PATIENT, None),
    );
    let token = patient.hold("room");
    let [mut lapsed, mut asleep, mut orphaned, mut present] =
        ["0", "1", "2", "3"].map(|id| Buyer::new(id, &["room"]));
    lapsed.ahead(&patient);
    asleep.ahead(&hasty);
    orphaned.ahead(&killed);
    present.ahead(&patient);
    drop(killed);
    server.wait_metric("waiting", 2);

    // The grant reaches this gateway, which gives up on its collection.
    lapsed.ahead(&hasty);
    patient.release_held("room", token);
    hasty.wait_metric("places", 0);
    let token = present.collect(&patient);
    assert_eq!(Buyer::new("new", &["room"]).ahead(&patient), 0);
    for buyer in [&mut orphaned, &mut asleep, &mut lapsed] {
        assert_eq!(buyer.ahead(&patient), 0);
    }
    patient.release_held("room", token);
    lapsed.collect(&patient);
}

#[test]
fn only_a_later_request_replaces_a_grant() {
    let (server, [a, b]) = start(PATIENT);
    for keys in [json!(["room"]), json!(["event", "seat"])] {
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

        // A caller that has lost a response continues with the place of the refusal.
        a.call("acquire", &request(4)).token();
        let place = b.call("acquire", &request(4)).json()["place"].clone();
        b.call(
            "acquire",
            &with(request(0), json!({"attempt": null, "place": place})),
        )
        .token();
        assert_eq!(a.call("cancel", &cancel(6)).status, 200);
        server.wait_metric("locks_held", 0);
    }
}

#[test]
fn bad_input_changes_nothing() {
    let server = Server::start(Options::shards(4).durability("memory"));
    let tokens = ["shop", "bank"].map(|name| server.add_credential(name, "--prefix=r"));
    let [a, b, bank] = [0, 0, 1].map(|it| gateway(&server, PATIENT, Some(&tokens[it])));
    let mut buyer = Buyer::new("id", &["room"]);
    a.hold("room");
    buyer.ahead(&a);
    let place = buyer.0["place"].as_str().unwrap().to_owned();
    for (gateway, fields, detail) in [
        (&a, json!({"place": "junk"}), "damaged"),
        (&a, json!({"place": format!("1{}", &place[1..])}), "damaged"),
        (&a, json!({"id": "other"}), "another id"),
        (&a, json!({"keys": ["room2"]}), "key"),
        (&bank, json!({}), "client token"),
        (&b, json!({"lease_s": 9}), "other keys, modes or lease"),
        (
            &b,
            json!({"permits": 2, "place": null, "attempt": 99}),
            "other keys, modes or lease",
        ),
        (
            &a,
            json!({"keys": ["room2"], "place": null, "attempt": 99}),
            "other keys, modes or lease",
        ),
        (&a, json!({"keys": ["room", "room2"]}), "waits for one key"),
        (&a, json!({"attempt": 1}), "attempt: must be"),
        (&a, json!({"attempt": 1_000_001}), "to 1000000"),
        (&a, json!({"id": "i".repeat(129)}), "id: must be"),
        (&a, json!({"id": null}), "need an `id`"),
        (&a, json!({"block_s": null}), "needs `id` and `block_s`"),
        (&a, json!({"block_s": 121}), "block_s: must be"),
        (&a, json!({"wait_s": 7201}), "wait_s: must be"),
    ] {
        gateway
            .call("acquire", &with(buyer.0.clone(), fields))
            .assert_problem(400, "invalid", detail);
    }
    a.call("cancel", &json!({"key": "room", "id": "id"}))
        .assert_problem(400, "invalid", "latest `place`");
    for id in ["id", "new"] {
        assert_eq!(Buyer::new(id, &["forbidden"]).poll(&b).status, 403);
    }
    assert_eq!(
        Buyer::new("new", &["room3"]).poll(&b).json().get("code"),
        None
    );
    // An id is private to its credential, and the mistakes have not spoiled it.
    assert_eq!(Buyer::new("id", &["room"]).ahead(&bank), 1);
    assert_eq!(buyer.ahead(&b), 0);
}

#[test]
fn a_place_is_refused_by_another_cluster() {
    let ((_first, [a, _]), (_second, [other, _])) = (start(PATIENT), start(PATIENT));
    let mut buyer = Buyer::new("id", &["room"]);
    a.hold("room");
    buyer.ahead(&a);
    buyer.poll(&other).assert_problem(400, "invalid", "cluster");
}

#[test]
fn places_are_bounded_in_number_and_in_time() {
    let (_server, [a, _]) = start("lateness_ms = 600000\nplaces_max = 1");
    a.hold("room");
    let mut buyer = Buyer::new("first", &["room"]);
    buyer.ahead(&a);
    Buyer::new("second", &["room"])
        .poll(&a)
        .assert_problem(423, "overloaded", "holds 1 places");
    assert_eq!(buyer.ahead(&a), 0);

    let (_server, [a, _]) = start(PATIENT);
    a.hold("room");
    let mut buyer = Buyer(with(
        Buyer::new("brief", &["room"]).0,
        json!({"wait_s": 0.2}),
    ));
    wait_until("the wait ends", || {
        buyer.poll(&a).json()["code"] == "timed_out"
    });
}

#[test]
fn a_lost_grant_is_replaced_even_after_the_wait() {
    let (server, [a, b]) = start(PATIENT);
    let token = a.hold("room");
    let mut buyer = Buyer(with(Buyer::new("id", &["room"]).0, json!({"wait_s": 0.2})));
    // On a slow machine the wait may already be over, and then there is no place.
    buyer.0["place"] = a.call("acquire", &buyer.0).json()["place"].take();
    std::thread::sleep(ticketing_harness::millis(200));
    a.release_held("room", token);
    // The first response is lost.
    let tokens = [(&a, 8), (&b, 9)].map(|(gateway, attempt)| {
        buyer.0["attempt"] = json!(attempt);
        buyer.collect(gateway)
    });
    assert!(tokens[1] > tokens[0]);
    assert_eq!(server.metric("locks_held"), 1);
}

#[test]
fn a_delayed_first_request_does_not_cost_the_position() {
    let (_server, [a, b]) = start(PATIENT);
    a.hold("room");
    let [mut first, mut second] = ["0", "1"].map(|id| Buyer::new(id, &["room"]));
    assert_eq!([first.ahead(&a), second.ahead(&a)], [0, 1]);
    let cancel = json!({"key": "room", "id": "0", "place": first.0["place"]});
    assert_eq!(a.call("cancel", &cancel).status, 200);
    assert_eq!(b.call("acquire", &Buyer::new("0", &["room"]).0).status, 202);
    first.0["attempt"] = json!(99);
    assert_eq!(first.ahead(&a), 0);
}

#[test]
fn a_lasting_dismissal_writes_nothing_until_a_holder_reopens() {
    let (server, [a, b]) = start(PATIENT);
    let permit = json!({"key": "room", "permits": 2, "lease_s": 250});
    let release = |token: u64, fields| {
        let response = a.call(
            "release",
            &with(json!({"key": "room", "token": token}), fields),
        );
        assert_eq!(response.json()["released"], true);
    };
    release(
        a.call("acquire", &permit).token(),
        json!({"dismiss": {"reason": "sold out", "duration_s": 60}}),
    );
    let last_index = server.metric("last_index");
    for keys in [
        json!(["room"]),
        json!(["event", "room"]),
        json!(["room", "seat"]),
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
