//! Outages, deleted rooms, crowds and drains.

use ticketing_gateway::rooms::limits::waiting_max;
use ticketing_harness::gateway::post;
use ticketing_harness::{Signal, wait_until};

use super::*;
use crate::gateway::waiting;

#[test]
fn an_outage_takes_no_pass_or_number() {
    let (mut server, gateway) = start("--rate=100/s", &[]);
    let mut inside = Visitor::arrive(&gateway, "entered");
    room(&server, "pause sale");
    let mut waiting = Visitor::arrive(&gateway, "paused");
    server.kill();
    let late = Gateway::start(server.address, &[LISTEN]);
    // It has no key, so it must not mistake a pass for a damaged cookie.
    for response in [
        inside.poll(&late),
        waiting.poll(&late),
        waiting.poll_until(&gateway, "unavailable"),
    ] {
        assert_eq!(
            (&*state_of(&response), response.header("set-cookie")),
            ("unavailable", None)
        );
    }
    assert_eq!(
        ask(&late, "/auth-request/sale", &inside.headers()).status,
        503
    );
    assert_eq!(
        [&gateway, &late].map(|it| ask(it, "/readyz", "").status),
        [200, 503]
    );
    assert_eq!(inside.poll(&gateway).status, 200);

    server.restart();
    for gateway in [&gateway, &late] {
        assert_eq!(waiting.poll_until(gateway, "paused").json()["number"], 2);
        assert_eq!(inside.poll(gateway).header("ticketing-visitor"), Some("1"));
        wait_until("it is ready", || ask(gateway, "/readyz", "").status == 200);
    }
}

#[test]
fn deleting_a_room_voids_its_passes() {
    let (server, gateway) = start("--rate=100/s", &[]);
    let mut visitor = Visitor::arrive(&gateway, "entered");
    room(&server, "delete sale");
    room(
        &server,
        "create sale --rate=1/s --opens-at=2099-01-01T00:00:00Z",
    );
    assert_eq!(
        visitor.poll_until(&gateway, "scheduled").json()["number"],
        1
    );
    room(&server, "delete sale");
    visitor.poll_until(&gateway, "error");
    room(&server, "create sale --rate=100/s");
    visitor.poll_until(&gateway, "entered");
}

#[test]
fn a_crowd_leaves_connections_for_passes_and_locks() {
    let (server, gateway) = start("--rate=100/s", &["--max-connections=20"]);
    let (mut inside, mut shop) = (Visitor::arrive(&gateway, "entered"), gateway.connect());
    shop.call("GET /metrics HTTP/1.1\r\n\r\n");
    server.signal(Signal::STOP);
    let _crowd = [(); 100].map(|()| send(&gateway, "/rooms/sale", JSON));
    wait_until("a pass is checked", || {
        // A proxy repeats a request whose connection is evicted.
        send(&gateway, "/rooms/sale", &inside.headers())
            .try_response()
            .is_ok_and(|it| it.status == 200)
    });
    server.signal(Signal::CONT);
    let acquire = post("acquire", "", waiting("seat"));
    shop.call(&acquire).token();
    assert_eq!(inside.poll(&gateway).status, 200);
    let status: serde_json::Value = room(&server, "status sale --json").parse().unwrap();
    assert!(
        status["issued"].as_u64().unwrap() < 2 * waiting_max(20) as u64,
        "{status}"
    );
}

#[test]
fn a_burst_of_entries_is_delayed_until_a_drain_lets_it_in() {
    let (server, mut gateway) = start("--rate=100/s", &["--drain-delay=0"]);
    room(&server, "pause sale");
    let visitors = [(); 4].map(|()| Visitor::arrive(&gateway, "paused"));
    room(&server, "resume sale");
    Visitor::arrive(&gateway, "entered");
    room(&server, "set sale --rate=1/min");
    let entries = visitors.map(|it| send(&gateway, "/rooms/sale", &it.headers()));
    gateway.wait_metric("room_held_responses", 3);
    gateway.process.signal(Signal::TERM);
    for mut entry in entries {
        let response = entry.response();
        assert!(response.status == 200 && response.header("set-cookie").is_some());
    }
    assert!(gateway.process.wait().unwrap().success());
}

#[test]
fn a_gateway_with_neither_a_key_nor_a_leader_is_not_ready() {
    let (mut server, gateway) = start("--rate=100/s", &[]);
    wait_until("it is ready", || ask(&gateway, "/readyz", "").status == 200);
    server.kill();
    wait_until("it is not ready", || {
        ask(&gateway, "/readyz", "").status == 503
    });
}
