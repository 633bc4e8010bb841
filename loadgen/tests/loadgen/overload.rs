//! Saturation, the capacity search and Busy retries, against scripted servers that shed load.

use std::collections::HashSet;
use std::io::{BufRead, BufReader};
use std::sync::Mutex;
use std::time::Instant;

use ticketing_harness::fake::{Action, FakeServer, Received, grant_all};
use ticketing_harness::{Signal, secs, strict_timing};
use ticketing_protocol::{Reply, RequestKind};

use crate::multi_process::merge_two;
use crate::scenarios::interrupt;
use crate::{against, assert_stderr, loadgen, parse, run, send};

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
    assert_eq!(load["bottleneck"], "service", "{load}");
    let [busy, overdue] = ["busy", "overdue"].map(|key| load[key].as_u64().unwrap());
    assert!(busy > 200 && busy + overdue == 400, "{load}");
}

#[tokio::test(flavor = "multi_thread")]
async fn steady_reports_its_own_backlog() {
    let server = shedding(|_| true).await;
    let args = format!("steady --rate 100 --seconds 3 {DISTINCT_KEYS}");
    let child = against(server.address, &args).spawn().unwrap();
    server.wait_received(RequestKind::Acquire, 1).await;
    send(&child, Signal::STOP);
    tokio::time::sleep(secs(4)).await;
    send(&child, Signal::CONT);
    let load = &parse(&child.wait_with_output().unwrap(), 0)["load"];
    assert_eq!(load["bottleneck"], "loadgen", "{load}");
    assert!(load["overdue"].as_u64() > Some(0), "{load}");
}

#[tokio::test(flavor = "multi_thread")]
async fn run_fails_if_the_service_stops_replying() {
    let servers = [
        FakeServer::single(|_| Action::Close).await,
        FakeServer::single(|_| Action::Ignore).await,
    ];
    let mut children = Vec::new();
    for scenario in ["steady --rate 20", "sale --buyers 20", "hot-key --tasks 2"] {
        let args = format!("{scenario} --seconds 1 --wait 1");
        let spawn = |server: &FakeServer| against(server.address, &args).spawn().unwrap();
        children.extend(servers.iter().map(spawn));
    }
    for child in children {
        let report = parse(&child.wait_with_output().unwrap(), 1);
        assert_eq!(report["lost_service"], true, "{report}");
        assert_ne!(report["load"]["saturated"], true, "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_run_fails_if_the_service_stopped_replying() {
    let server = FakeServer::single(|_| Action::Ignore).await;
    let dir = tempfile::tempdir().unwrap();
    let mut command = against(server.address, "steady --rate 20 --html page");
    let child = command.current_dir(&dir).spawn().unwrap();
    server.wait_received(RequestKind::Acquire, 1).await;
    send(&child, Signal::INT);
    let report = parse(&child.wait_with_output().unwrap(), 1);
    assert_eq!(report["lost_service"], true, "{report}");
    let page = std::fs::read_to_string(dir.path().join("page")).unwrap();
    assert!(page.contains("FAILED: the service stopped"), "{page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn prints_the_result_if_a_file_cannot_be_written() {
    let server = shedding(|_| true).await;
    let args = format!("steady --rate 10 --seconds 1 --html /dev/full {DISTINCT_KEYS}");
    let output = against(server.address, &args).output().unwrap();
    assert_stderr(&output, 1, "/dev/full");
    assert_eq!(parse(&output, 1)["load"]["offered_per_s"], 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn capacity_finds_the_rate_limit_of_a_server() {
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
    let dir = tempfile::tempdir().unwrap();
    let args = format!(
        "capacity --p99 5000 --seconds 1 --min-rate 25 --max-rate 400 {DISTINCT_KEYS} --html page"
    );
    let mut command = against(server.address, &args);
    command.current_dir(&dir);
    let capacity = &run(command, 0)["capacity"];
    let floor = if strict_timing() { 280.0 } else { 20.0 };
    let found = capacity["pairs_per_s"].as_f64().unwrap();
    assert!((floor..=331.0).contains(&found), "{capacity}");
    let first = &capacity["steps"][0];
    assert!(
        first["passed"] == false && first["p99_ms"].is_null(),
        "{first}"
    );
    assert_eq!(server.accepted().len(), 2, "steps share their connections");
    let page = std::fs::read_to_string(dir.path().join("page")).unwrap();
    assert!(
        page.contains("p99 target") && page.contains("Capacity:"),
        "{page}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn capacity_says_when_the_lowest_rate_misses() {
    let server = shedding(|_| false).await;
    let args = "capacity --p99 50 --max-rate 100 --seconds 1 --warm-up 0 --connect";
    let output = loadgen(&format!("{args} {}", server.address))
        .output()
        .unwrap();
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(table.matches("saturated (").count(), 2, "{table}");
    assert!(
        table.contains("Even the lowest rate, 100/s, missed"),
        "{table}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_search_reports_its_completed_steps() {
    let server = shedding(|_| true).await;
    let args = format!("capacity --p99 5000 --seconds 1 {DISTINCT_KEYS}");
    let mut child = against(server.address, &args).spawn().unwrap();
    let mut progress = BufReader::new(child.stderr.take().unwrap()).lines();
    assert!(progress.any(|line| line.unwrap().starts_with("1000 acquires/s:")));
    let report = interrupt(child, Signal::INT);
    assert_eq!(report["capacity"]["steps"][0]["offered_per_s"], 1_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_is_a_failed_call_only_if_the_buyer_gives_up() {
    let sale = "sale --buyers 20 --seats 100000 --skew 0 --seconds 1 --failed-at-most 0";
    let mut refused = HashSet::new();
    let server = shedding(move |request| !refused.insert(request.keys[0].clone())).await;
    let report = run(against(server.address, sale), 0);
    assert_eq!(report["sale"]["busy_retries"], 20, "{report}");
    assert_eq!(report["sale"]["sold"], 20, "{report}");

    let server = shedding(|_| false).await;
    let output = against(server.address, &format!("{sale} --wait 1"))
        .output()
        .unwrap();
    assert_stderr(&output, 1, "20 calls failed");
    let report = parse(&output, 1);
    let retries = report["sale"]["busy_retries"].as_u64().unwrap();
    assert_eq!(report["outcomes"]["busy"], retries + 20, "{report}");
    assert_eq!(report["sale"]["unserved"], 20, "{report}");
}

#[test]
fn search_fails_if_the_server_dies() {
    let mut server = ticketing_harness::Server::start(ticketing_harness::Options::in_memory());
    let args = "capacity --p99 5000 --seconds 1 --wait 1 --max-rate 100000";
    let mut child = against(server.address, args).spawn().unwrap();
    let mut progress = BufReader::new(child.stderr.take().unwrap()).lines();
    assert!(progress.any(|line| line.unwrap().starts_with("1000 acquires/s:")));
    server.kill();
    let report = parse(&child.wait_with_output().unwrap(), 1);
    assert_eq!(report["lost_service"], true, "{report}");
    assert_eq!(report["capacity"]["steps"][0]["offered_per_s"], 1_000);
}
