//! Outcomes and invalid requests.

use std::time::Instant;

use serde_json::{Value, json};
use ticketing_gateway::limits::{BODY_BYTES_MAX, HEAD_BYTES_MAX};
use ticketing_harness::cluster::edit_config;
use ticketing_harness::gateway::post;
use ticketing_harness::process::{OVERRIDES_VARIABLE, ticketing};
use ticketing_harness::{Cluster, Gateway, Result, Signal, millis, secs, wait_until};

use super::{start, start_overriding, waiting};
use crate::sandbox::denying;

#[test]
fn lock_outlives_its_gateway_and_another_releases_it_without_io_uring() {
    let (server, first) = start(&[]);
    let token = first.hold("seat");
    drop(first);
    let second = denying(libc::SYS_io_uring_setup, libc::ENOSYS, || {
        Gateway::start(server.address, &[])
    });
    second
        .call("acquire", &json!({"keys": ["seat"], "lease_s": 1}))
        .assert_problem(423, "held", "held");
    second.release_held("seat", token);
    let again = second.call("release", &json!({"key": "seat", "token": token}));
    assert_eq!(again.json(), json!({"released": false, "retried": false}));
    second.wait_metric(
        r#"call_duration_seconds_count{operation="acquire",outcome="held"}"#,
        1,
    );
}

#[test]
fn validity_includes_the_wait_but_not_a_pause_of_the_gateway() {
    let (server, gateway) = start(&[]);
    let mut holder = ticketing_harness::RawClient::connect(server.address);
    let token = holder.hold("seat", 250);
    let sent_at = Instant::now();
    let mut caller = gateway.send("acquire", &waiting("seat"));
    server.wait_metric("waiting", 1);
    std::thread::sleep(millis(600));
    gateway.process.signal(Signal::STOP);
    holder.release_held("seat", token);
    server.wait_metric("waiting", 0);
    let granted_by = sent_at.elapsed();
    std::thread::sleep(millis(300));
    gateway.process.signal(Signal::CONT);
    let valid_for = millis(caller.response().json()["valid_for_ms"].as_u64().unwrap());
    assert!(
        secs(250) < valid_for && valid_for <= granted_by + secs(250),
        "{valid_for:?}"
    );
}

#[test]
fn dismissal_names_the_key_and_the_reason() {
    let (server, gateway) = start(&[]);
    let keys = json!(["quota", {"key": "event", "shared": true}]);
    let body = json!({"keys": keys, "lease_s": 250, "wait_s": 255, "dismissible": true});
    let token = gateway.call("acquire", &body).token();
    let mut waiter = gateway.send("acquire", &body);
    server.wait_metric("waiting", 1);
    let release = |keys, dismiss| {
        gateway.call(
            "release",
            &json!({"keys": keys, "token": token, "dismiss": dismiss}),
        )
    };
    release(json!(["quota"]), json!(null)).assert_problem(422, "invalid", "exactly the keys");
    release(
        keys.clone(),
        json!({"reason": "sold out", "keys": ["other"]}),
    )
    .assert_problem(422, "invalid", "not one of the released keys");
    assert_eq!(release(keys, json!({"reason": "sold out"})).status, 200);
    let response = waiter.response();
    response.assert_problem(410, "dismissed", "");
    assert_eq!(
        [&response.json()["key"], &response.json()["reason"]],
        ["quota", "sold out"]
    );
}

#[test]
fn invalid_fields_are_named() {
    let (server, gateway) = start(&[]);
    let mut caller = gateway.connect();
    let nested = format!(r#"{{"keys":{}"#, "[".repeat(20_000));
    for (body, detail) in [
        ("", "JSON object"),
        (r#"["a",null,5,null,null,null,null,null]"#, "JSON object"),
        (&nested, "recursion"),
        (r#"{"key":"a","lease_s":5} x"#, "trailing"),
        (r#"{"key":"a"}"#, "lease_s"),
        (r#"{"key":"a","key":"b","lease_s":5}"#, "duplicate"),
        (
            r#"{"key":"a","lease_s":5,"wait":5}"#,
            "unknown field `wait`",
        ),
        (r#"{"key":"a","lease_s":"5"}"#, "lease_s"),
        (r#"{"key":"a","lease_s":0.9}"#, "lease_s: must be 1 to 250"),
        (
            r#"{"key":"a","lease_s":1e300}"#,
            "lease_s: must be 1 to 250",
        ),
        (
            r#"{"key":"a","lease_s":5,"wait_s":-1}"#,
            "wait_s: must be 0 to ",
        ),
        (
            r#"{"key":"a","lease_s":5,"wait_s":256}"#,
            "wait_s: must be 0 to ",
        ),
        (r#"{"key":"a","lease_s":5,"permits":1.5}"#, "permits"),
        (r#"{"key":"a","lease_s":5,"permits":0}"#, "permits"),
        (
            r#"{"key":"a","lease_s":5,"permits":2,"shared":true}"#,
            "not both",
        ),
        (r#"{"key":"a b","lease_s":5}"#, "space"),
        (r#"{"lease_s":5}"#, "exactly one"),
        (r#"{"key":"a","keys":["b"],"lease_s":5}"#, "exactly one"),
        (r#"{"keys":[],"lease_s":5}"#, "1 to 16"),
        (r#"{"keys":["a",""],"lease_s":5}"#, "keys[1]"),
        (r#"{"keys":[["a",true,null]],"lease_s":5}"#, "keys[0]"),
        (
            r#"{"keys":["a",{"key":"b","share":true}],"lease_s":5}"#,
            "keys[1]",
        ),
    ] {
        caller
            .call(&post("acquire", "", body))
            .assert_problem(400, "invalid", detail);
    }
    for (body, detail) in [
        (
            json!({"key": "a", "lease_s": 5, "min_work_ms": 5001.0}),
            "min_work of",
        ),
        (json!({"keys": ["a", {"key": "a"}], "lease_s": 5}), "twice"),
        (
            json!({"keys": ["a", "é".repeat(65)], "lease_s": 5}),
            "keys[1]",
        ),
    ] {
        caller
            .call(&post("acquire", "", body.to_string()))
            .assert_problem(422, "invalid", detail);
    }
    for (token, status) in [
        ("0", 400),
        ("-1", 400),
        ("null", 400),
        (r#""x""#, 400),
        ("1.5e15", 422),
        (r#""18446744073709551616""#, 422),
    ] {
        let request = post("release", "", format!(r#"{{"key":"a","token":{token}}}"#));
        caller
            .call(&request)
            .assert_problem(status, "invalid", "token");
    }
    assert_eq!(server.metric("locks_held"), 0);
}

#[test]
fn requests_are_bounded() {
    let (_server, gateway) = start_overriding("read_timeout_ms = 3000", &[]);
    let call = |request: &str| gateway.connect().call(request);
    let padded = |bytes: usize| {
        let body = waiting("seat").to_string();
        " ".repeat(bytes - body.len()) + &body
    };
    let mut stalled = gateway.connect();
    stalled.send(post("acquire", "", "{}").trim_end_matches('}'));
    call(&post("acquire", "", padded(BODY_BYTES_MAX))).token();
    // The caller gets its error although the gateway stops reading the body.
    for bytes in [BODY_BYTES_MAX + 1, 8 << 20] {
        call(&post("acquire", "", padded(bytes))).assert_problem(413, "invalid", "32768");
        let head =
            post("acquire", "", "").replace("content-length: 0", "transfer-encoding: chunked");
        call(&format!(
            "{head}{bytes:x}\r\n{}\r\n0\r\n\r\n",
            padded(bytes)
        ))
        .assert_problem(413, "invalid", "32768");
    }
    let header = format!("x: {}\r\n", "x".repeat(2 * HEAD_BYTES_MAX));
    assert_eq!(call(&post("acquire", &header, "{}")).status, 431);
    gateway
        .get("/v1/acquire")
        .assert_problem(405, "invalid", "POST");
    gateway
        .get("/v2")
        .assert_problem(404, "invalid", "/openapi.json");
    stalled
        .response()
        .assert_problem(400, "invalid", "Content-Length");
}

#[test]
fn published_openapi_document_is_up_to_date() {
    let (_server, gateway) = start(&[]);
    let published = include_str!("../../../docs/reference/openapi.json");
    assert!(
        gateway.get("/openapi.json").json() == serde_json::from_str::<Value>(published).unwrap(),
        "save a gateway's /openapi.json as docs/reference/openapi.json"
    );
}

#[test]
fn outage_is_reported_without_a_retried_status() {
    let (mut server, gateway) = start_overriding("outage_ms = 2000", &["--no-resume"]);
    gateway.hold("seat");
    assert_eq!(gateway.get("/readyz").status, 200);
    let mut waiter = gateway.send("acquire", &waiting("seat"));
    server.wait_metric("waiting", 1);
    server.kill();
    waiter.response().assert_problem(424, "indeterminate", "");
    wait_until("the gateway is not ready", || {
        gateway.get("/readyz").status == 503
    });
    assert_eq!(gateway.get("/healthz").status, 200);
    let response = gateway.call("acquire", &json!({"key": "a", "lease_s": 1, "wait_s": 0.1}));
    response.assert_problem(424, "unavailable", &server.address.to_string());
    std::thread::sleep(secs(2));
    gateway
        .call("acquire", &waiting("a"))
        .assert_problem(424, "unavailable", "no leader for over");
    server.restart();
    wait_until("the gateway is ready", || {
        gateway.get("/readyz").status == 200
    });
    gateway.hold("a");
}

#[test]
#[ignore = "slow: make slow-tests"]
fn followers_do_not_make_a_gateway_ready() -> Result {
    let mut cluster = Cluster::create()?.with_early_transfers()?;
    for slot in 0..3 {
        let line = "advertise = '127.0.0.1:1'\ndata_dir";
        edit_config(&cluster.node_dir(slot), &[("data_dir", line)])?;
    }
    cluster.start_all()?;
    let mut command = ticketing();
    command.env("TICKETING_CLIENT_TOKEN", cluster.token("client"));
    command.env(OVERRIDES_VARIABLE, "election_max_ms = 300\noutage_ms = 300");
    let seed = cluster.client_address(0).to_string();
    let flags = ["--connect", &seed, "--identity", cluster.fingerprint_hex()];
    let gateway = Gateway::spawn(command, &flags)?;
    let lead = |slot: usize, status, reason: &str| {
        let to = slot.to_string();
        cluster.wait_until(reason, || {
            let _ =
                cluster.command(&["transfer-leader", "--to", &to, "--admin", &cluster.admins()]);
            let response = gateway.get("/readyz");
            response.status == status && response.body.contains(reason)
        })
    };
    lead(0, 200, "ready")?;
    let cause = "is unreachable at 127.0.0.1:1: Connection refused";
    lead(1, 503, cause)?;
    // A gateway that has only just started is unready before its outage is long enough to refuse calls.
    wait_until("the cause is logged", || gateway.log().contains(cause));
    gateway.call("acquire", &waiting("seat")).assert_problem(
        424,
        "unavailable",
        "no leader for over",
    );
    lead(0, 200, "ready")?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    cluster.wait_until("the lone node is not enough", || {
        gateway.call("acquire", &json!({"key": "seat", "lease_s": 1}));
        gateway.get("/readyz").body.contains("majority")
    })
}
