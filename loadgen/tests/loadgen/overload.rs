//! Saturation, the capacity search and retries, against scripted servers that shed load.

use std::collections::HashSet;
use std::sync::Mutex;
use std::time::Instant;

use ticketing_harness::fake::{Action, FakeServer, Received, grant_all};
use ticketing_harness::{Signal, millis};
use ticketing_protocol::{Reply, RequestKind};

use crate::multi_process::merge_two;
use crate::{
    SHORT_TIMEOUTS, against, assert_stderr, interrupt, loadgen, parse, run, send, wait_for_progress,
};

/// The scripted servers do not queue, so no two acquires may want the same key.
const DISTINCT_KEYS: &str = "--keys 4000000000";

/// A server that refuses an acquire with Busy unless `admits` returns true.
async fn shedding(admits: impl FnMut(&Received) -> bool + Send + 'static) -> FakeServer {
    let (admits, grant_all) = (Mutex::new(admits), grant_all());
    FakeServer::single(move |request| {
        match request.kind == RequestKind::Acquire && !admits.lock().unwrap()(request) {
            true => Action::reply(Reply::Busy {
                request_id: request.id,
            }),
            false => grant_all(request),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn steady_and_merge_report_a_saturated_service() {
    let server = shedding(|_| false).await;
    let load = &merge_two(server.address, "steady --rate 100", ["a", "b"], 0)["load"];
    assert_eq!(load["offered_per_s"], 200, "{load}");
    assert_eq!(load["goodput_per_s"], 0.0, "{load}");
    assert_eq!(load["saturated"], true, "{load}");
    let is_service = load["bottleneck"] == "service";
    assert_eq!(load["short_of_cpu"], !is_service, "{load}");
    assert!(load["overloaded"].as_u64() > Some(0), "{load}");
}

#[test]
fn a_held_key_is_not_overload() {
    let server = ticketing_harness::Server::start(ticketing_harness::Options::in_memory());
    let args = "steady --rate 200 --keys 1 --wait 0 --hold 500 --seconds 0.5";
    let report = crate::run(against(server.address, args), 0);
    assert!(report["load"]["held"].as_u64() > Some(0), "{report}");
    assert_eq!(report["outcomes"]["held"], report["load"]["held"]);
    assert_eq!(report["load"]["overloaded"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn steady_reports_its_own_backlog() {
    let server = shedding(|_| true).await;
    let args = format!("steady --rate 100 --seconds 2 {DISTINCT_KEYS}");
    let child = against(server.address, &args).spawn().unwrap();
    server.wait_received(RequestKind::Acquire, 1).await;
    send(&child, Signal::STOP);
    tokio::time::sleep(millis(2_500)).await;
    send(&child, Signal::CONT);
    let load = &parse(&child.wait_with_output().unwrap(), 0)["load"];
    assert_eq!(load["short_of_cpu"], true, "{load}");
    assert_eq!(load["bottleneck"], "loadgen", "{load}");
    assert!(load["overdue"].as_u64() > Some(0), "{load}");
}

#[tokio::test(flavor = "multi_thread")]
async fn capacity_charts_its_steps() {
    let server = shedding(|_| true).await;
    let dir = tempfile::tempdir().unwrap();
    let args = format!("capacity --p99 5000 --seconds 1 {DISTINCT_KEYS} --html page");
    let mut command = against(server.address, &args);
    let mut child = command.current_dir(&dir).spawn().unwrap();
    wait_for_progress(&mut child, "1000 acquires/s:");
    let report = interrupt(child, Signal::INT);
    assert_eq!(report["capacity"]["steps"][0]["offered_per_s"], 1_000);
    let page = std::fs::read_to_string(dir.path().join("page")).unwrap();
    assert!(page.contains("p99 target") && page.contains("The search did not finish"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make bounds"]
async fn bounds_capacity_finds_the_rate_limit_of_a_server() {
    // A token bucket admits 300 acquires/s, and at most 330 in a step of one second. It refuses the
    // others at once, so the p99 of the grants is good at any rate.
    let (mut tokens, mut last) = (0.0, Instant::now());
    let server = shedding(move |request| {
        tokens = f64::min(30.0, tokens + (request.at - last).as_secs_f64() * 300.0);
        last = last.max(request.at);
        let is_admitted = tokens >= 1.0;
        tokens -= f64::from(is_admitted);
        is_admitted
    })
    .await;
    let args =
        format!("capacity --p99 5000 --seconds 1 --min-rate 25 --max-rate 400 {DISTINCT_KEYS}");
    let capacity = &run(against(server.address, &args), 0)["capacity"];
    let found = capacity["pairs_per_s"].as_f64().unwrap();
    assert!((280.0..=331.0).contains(&found), "{capacity}");
    let first = &capacity["steps"][0];
    assert!(
        first["passed"] == false && first["p99_ms"].is_null(),
        "{first}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn capacity_says_when_the_lowest_rate_misses() {
    let server = shedding(|_| false).await;
    let args = "capacity --p99 500 --max-rate 100 --seconds 1 --warm-up 0 --connect";
    let output = loadgen(&format!("{args} {}", server.address))
        .output()
        .unwrap();
    let table = String::from_utf8_lossy(&output.stdout);
    assert_eq!(server.accepted().len(), 2, "steps share their connections");
    assert_eq!(table.matches("saturated (").count(), 2, "{table}");
    // The machine that runs this test may be busy.
    let (exit_code, summary) = match table.contains("saturated (loadgen)") {
        true => (3, "Capacity: unknown"),
        false => (0, "Even the lowest rate, 100/s, missed"),
    };
    assert_eq!(output.status.code(), Some(exit_code), "{output:?}");
    assert!(table.contains(summary), "{table}");
}

#[tokio::test(flavor = "multi_thread")]
async fn capacity_is_unknown_if_loadgen_was_paused_in_a_deciding_step() {
    let (server, dir) = (shedding(|_| false).await, tempfile::tempdir().unwrap());
    let args = "capacity --p99 500 --max-rate 100 --seconds 1 --warm-up 0 --html page --json json";
    let mut command = loadgen(&format!("{args} --connect {}", server.address));
    let child = command.current_dir(&dir).spawn().unwrap();
    server.wait_received(RequestKind::Acquire, 1).await;
    send(&child, Signal::STOP);
    tokio::time::sleep(millis(400)).await;
    send(&child, Signal::CONT);
    let output = child.wait_with_output().unwrap();
    assert_stderr(&output, 3, "100 acquires/s: saturated (loadgen)");

    let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
    for text in [&read("page"), str::from_utf8(&output.stdout).unwrap()] {
        for expected in ["Capacity: unknown", "INCONCLUSIVE", "more cores"] {
            assert!(text.contains(expected), "no {expected:?} in {text}");
        }
        assert!(!text.contains("was the service"), "{text}");
    }
    let json: serde_json::Value = read("json").parse().unwrap();
    assert!(json["passed"] == false && json["exit_code"] == 3, "{json}");
    assert_eq!(json["capacity"]["limited_by"], "loadgen", "{json}");
    assert!(json["capacity"]["pairs_per_s"].is_null(), "{json}");
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_is_a_failed_call_only_if_the_buyer_gives_up() {
    let sale = "sale --buyers 20 --seats 100000 --skew 0 --seconds 1 --failed-at-most 0";
    let mut refused = HashSet::new();
    let server = shedding(move |request| !refused.insert(request.keys[0].clone())).await;
    let retrying = against(server.address, sale).spawn().unwrap();

    let server = shedding(|_| false).await;
    let output = against(server.address, &format!("{sale} --wait 1"))
        .output()
        .unwrap();
    assert_stderr(&output, 1, "20 calls failed");
    let report = parse(&output, 1);
    let retries = report["sale"]["overload_retries"].as_u64().unwrap();
    assert_eq!(report["outcomes"]["overloaded"], retries + 20, "{report}");
    assert_eq!(report["sale"]["unserved"], 20, "{report}");

    let report = parse(&retrying.wait_with_output().unwrap(), 0);
    assert_eq!(report["sale"]["overload_retries"], 20, "{report}");
    assert_eq!(report["sale"]["sold"], 20, "{report}");
}

#[test]
#[ignore = "slow: make slow-tests"]
fn search_fails_if_the_server_dies() {
    let mut server = ticketing_harness::Server::start(ticketing_harness::Options::in_memory());
    let args = "capacity --p99 5000 --seconds 1 --wait 1 --max-rate 100000";
    let mut command = against(server.address, args);
    let mut child = command.env(SHORT_TIMEOUTS, "1").spawn().unwrap();
    wait_for_progress(&mut child, "1000 acquires/s:");
    server.kill();
    let report = parse(&child.wait_with_output().unwrap(), 1);
    assert_eq!(report["lost_service"], true, "{report}");
    assert_eq!(report["capacity"]["steps"][0]["offered_per_s"], 1_000);
}
