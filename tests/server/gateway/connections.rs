//! Disconnects, connection limits and the drain.

use std::io::BufReader;
use std::net::Shutdown;
use std::time::Duration;

use serde_json::{Value, json};
use ticketing_gateway::limits::{DRAIN_LINGER, acquires_max};
use ticketing_harness::gateway::{Caller, post};
use ticketing_harness::usage::{inspect, raise_open_files};
use ticketing_harness::{Gateway, RawClient, Signal, raw, repeat_until, wait_until};

use super::{start, waiting};

#[test]
fn disconnect_cancels_an_acquire_but_not_a_release() {
    let (server, gateway) = start(&[]);
    let token = gateway.hold("seat");
    for unread in ["", "\r\n", "GET /healthz HTTP/1.1\r\n\r\n"] {
        let mut caller = gateway.send("acquire", &waiting("seat"));
        server.wait_metric("waiting", 1);
        caller.send(unread);
        drop(caller);
        server.wait_metric("waiting", 0);
    }
    gateway.process.signal(Signal::STOP);
    drop(gateway.send("release", &json!({"key": "seat", "token": token})));
    gateway.process.signal(Signal::CONT);
    server.wait_metric("locks_held", 0);
}

#[test]
fn acquire_follows_the_rules_of_persistent_connections() {
    let (_server, gateway) = start(&[]);
    let acquire = |headers| {
        post(
            "acquire",
            headers,
            json!({"key": "a", "lease_s": 1, "shared": true}),
        )
    };
    let chunks = "17\r\n{\"key\":\"b\",\"lease_s\":1}\r\n0\r\n\r\n";
    let probe = "GET /healthz HTTP/1.1\r\n\r\n";
    for (request, stays_open) in [
        (acquire("") + "\r\n", true),
        (acquire("connection: te, Close\r\n"), false),
        (acquire("").replace("1.1", "1.0"), false),
        (
            acquire("connection: Keep-Alive\r\n").replace("1.1", "1.0"),
            true,
        ),
        (acquire("") + probe, false),
        (
            post("acquire", "transfer-encoding: chunked\r\n", chunks),
            false,
        ),
    ] {
        let mut caller = gateway.connect();
        assert_eq!(caller.call(&format!("{probe}{request}")).body, "ok\n");
        let response = caller.response();
        response.token();
        assert_eq!(response.head.contains("connection: close"), !stays_open);
        caller.send(probe);
        assert_eq!(caller.try_response().is_ok(), stays_open, "{request}");
    }
}

#[test]
fn callers_that_disconnect_around_their_grant_hold_only_what_was_written() {
    let (server, gateway) = start(&[]);
    let mut holder = RawClient::connect(server.address);
    let mut written = Vec::new();
    for round in 0..15 {
        let keys = Vec::from_iter((0..20).map(|seat| format!("{round}/{seat}")));
        let tokens = holder.hold_all(&keys, 250);
        let callers = Vec::from_iter(
            keys.iter()
                .map(|key| gateway.send("acquire", &waiting(key))),
        );
        for ((key, token), mut caller) in keys.into_iter().zip(tokens).zip(callers) {
            holder.send_release(&key, token);
            std::thread::sleep(Duration::from_micros(
                fastrand::u64(..4_000) >> fastrand::u32(..6),
            ));
            // The gateway sees an ordinary close, and the test can still read what it wrote.
            caller.0.get_ref().shutdown(Shutdown::Write).unwrap();
            written.extend(caller.try_response().map(|it| (key, it.token())));
            holder.reply();
        }
    }
    println!("{} of 300 grants were written", written.len());
    for (key, token) in written {
        holder.release_held(&key, token);
    }
    server.wait_metric("waiting", 0);
    server.wait_metric("locks_held", 0);
}

#[test]
fn release_gets_past_waiters_and_idle_connections() {
    let (server, gateway) = start(&["--max-connections", "40"]);
    let mut token = gateway.hold("seat");
    let mut idle = Vec::new();
    for _ in 0..50 {
        let mut caller = gateway.connect();
        caller.call("GET /healthz HTTP/1.1\r\n\r\n");
        idle.push(caller);
    }
    let waiters = Vec::from_iter((1..=acquires_max(40) as u64).map(|count| {
        let waiter = gateway.send("acquire", &waiting("seat"));
        server.wait_metric("waiting", count);
        waiter
    }));
    idle.extend((0..100).map(|_| gateway.connect()));
    gateway
        .call("acquire", &waiting("seat"))
        .assert_problem(424, "unavailable", "32 acquires");
    assert!(raw::is_closed(&idle[0].try_response().unwrap_err()));
    for mut waiter in waiters {
        gateway.release_held("seat", token);
        token = waiter.response().token();
    }
}

#[test]
fn drain_serves_waiters_and_releases_and_keeps_granted_locks() {
    let (server, mut gateway) = start(&["--drain-timeout", "255"]);
    let token = gateway.hold("seat");
    let [mut first, mut second] = [1, 2].map(|count| {
        let waiter = gateway.send("acquire", &waiting("seat"));
        server.wait_metric("waiting", count);
        waiter
    });
    gateway.process.signal(Signal::TERM);
    wait_until("the drain starts", || gateway.get("/readyz").status == 503);
    gateway.release_held("seat", token);
    let grant = first.response();
    gateway.process.signal(Signal::TERM);
    second
        .response()
        .assert_problem(424, "indeterminate", "shutting down");
    assert!(gateway.process.wait().unwrap().success());
    RawClient::connect(server.address).release_held("seat", grant.token());
    server.wait_metric("locks_held", 0);
}

#[test]
fn drain_serves_new_acquires_and_then_refuses_connections() {
    let (server, mut gateway) = start(&["--drain-delay", "0", "--drain-timeout", "255"]);
    let mut holder = gateway.send("acquire", &waiting("seat"));
    let token = holder.response().token();
    let mut waiter = gateway.send("acquire", &waiting("seat"));
    server.wait_metric("waiting", 1);
    gateway.process.signal(Signal::TERM);
    let shared = json!({"key": "event", "lease_s": 1, "shared": true});
    // Each connection that is established must be served.
    let is_served = |stream| {
        Caller(BufReader::new(stream))
            .call(&post("acquire", "", &shared))
            .token()
            > 0
    };
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                repeat_until("a connection is refused", || {
                    !raw::open(gateway.address).is_ok_and(is_served)
                })
            });
        }
    });
    let release = |caller: &mut Caller, token: u64| {
        let response = caller.call(&post("release", "", json!({"key": "seat", "token": token})));
        assert!(response.json()["released"] == true && response.head.contains("connection: close"));
    };
    release(&mut holder, token);
    let token = waiter.response().token();
    release(&mut waiter, token);
    drop((holder, waiter));
    assert!(gateway.process.wait().unwrap().success());
}

#[test]
fn drain_ends_when_the_last_holder_releases() {
    let (_server, mut gateway) = start(&["--drain-delay", "0", "--drain-timeout", "255"]);
    let token = gateway.hold("seat");
    let set = gateway
        .call("acquire", &json!({"keys": ["a", "b"], "lease_s": 250}))
        .token();
    gateway.process.signal(Signal::TERM);
    // The drain checks the newest holder, which must not release it.
    std::thread::sleep(DRAIN_LINGER);
    let release = gateway.call("release", &json!({"keys": ["a", "b"], "token": set}));
    assert_eq!(release.json()["released"], true);
    std::thread::sleep(2 * DRAIN_LINGER);
    gateway.release_held("seat", token);
    assert!(gateway.process.wait().unwrap().success());
}

#[test]
fn drain_does_not_wait_for_locks_that_ended_elsewhere() {
    let (server, mut gateway) = start(&["--drain-delay", "0", "--drain-timeout", "255"]);
    let other = Gateway::start(server.address, &[]);
    let acquire = |at: &Gateway, mut request: Value| {
        request["lease_s"] = json!(250);
        at.call("acquire", &request).token()
    };
    // Another holder of a shared key is not this gateway's concern.
    acquire(&other, json!({"key": "event", "shared": true}));
    let token = acquire(&gateway, json!({"key": "event", "shared": true}));
    other.release_held("event", token);
    let token = acquire(&gateway, json!({"keys": ["a", "b"]}));
    other.call("release", &json!({"keys": ["a", "b"], "token": token}));
    acquire(&gateway, json!({"key": "canceled", "id": "one"}));
    gateway.call(
        "cancel",
        &json!({"key": "canceled", "id": "one", "attempt": 2}),
    );
    acquire(&gateway, json!({"key": "resumed", "id": "two"}));
    acquire(&other, json!({"key": "resumed", "id": "two", "attempt": 2}));
    let longest = "k".repeat(128);
    let token = gateway.hold(&longest);
    gateway.process.signal(Signal::TERM);
    wait_until("the drain starts", || gateway.get("/readyz").status == 503);
    other.release_held(&longest, token);
    assert!(gateway.process.wait().unwrap().success());
    server.wait_metric("locks_held", 2);
}

#[test]
fn drain_sends_no_check_without_a_leader() {
    let (mut server, mut gateway) = start(&["--drain-delay", "0", "--drain-timeout", "0"]);
    gateway.hold("seat");
    server.kill();
    wait_until("the gateway notices", || {
        gateway.get("/readyz").status == 503
    });
    gateway.process.signal(Signal::TERM);
    assert!(gateway.process.wait().unwrap().success());
    assert!(!gateway.log().contains("release failed"));
}

#[test]
fn drain_times_out() {
    let (server, mut gateway) = start(&["--drain-delay", "0", "--drain-timeout", "0"]);
    gateway.hold("seat");
    let mut waiter = gateway.send("acquire", &waiting("seat"));
    server.wait_metric("waiting", 1);
    gateway.process.signal(Signal::INT);
    waiter
        .response()
        .assert_problem(424, "indeterminate", "shutting down");
    assert!(gateway.process.wait().unwrap().success());
}

#[test]
#[ignore = "slow: make bounds"]
fn bounds_waiters_10k() {
    raise_open_files();
    let (server, gateway) = start(&[]);
    gateway.hold("seat");
    // Later rounds reuse freed memory, whose pages are already resident.
    for _ in 0..3 {
        let waiters = Vec::from_iter((0..10_000).map(|_| {
            let mut caller = gateway.connect();
            caller.call("GET /healthz HTTP/1.1\r\n\r\n");
            caller.send(&post("acquire", "", waiting("seat")));
            caller
        }));
        server.wait_metric("waiting", 10_000);
        let resident_mib = inspect(gateway.process.pid())
            .status()
            .unwrap()
            .vmrss
            .unwrap()
            >> 10;
        println!("10,000 waiting callers: {resident_mib} MiB");
        assert!(resident_mib < 200);
        drop(waiters);
        server.wait_metric("waiting", 0);
    }
}
