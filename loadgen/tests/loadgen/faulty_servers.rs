//! Scripted servers that each violate one invariant, or stall.
//!
//! The tests block while `loadgen` runs, so the servers need a multi-thread runtime.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, Once};

use ticketing_harness::fake::{Action, FakeServer, Received, grant_all};
use ticketing_harness::{millis, secs, strict_timing};
use ticketing_protocol::extension::{ExtReply, Sequence};
use ticketing_protocol::{Reply, RequestKind};

use crate::{against, parse, run};

const ONE_QUEUE: &str = "hot-key --tasks 4 --seconds 1 --hold 20 --connections 1";
const THREE_KEYS: &str = "uncontended --tasks 3 --hold 20 --seconds 1";

/// A server for one key on one connection that serves waiters in FIFO or LIFO order.
fn queue_server(lifo: bool) -> impl Fn(&Received) -> Action + Send + Sync {
    // The holder is at the front of the queue.
    let (queue, next_token) = (Mutex::new(VecDeque::new()), AtomicU64::new(1_000));
    move |request| {
        let (mut queue, request_id) = (queue.lock().unwrap(), request.id);
        let mut replies = Vec::new();
        if request.kind == RequestKind::Acquire {
            queue.push_back(request_id);
            if queue.len() > 1 {
                let (sequence, mut bytes) = (
                    Sequence {
                        term: 1,
                        arrival: request_id,
                    },
                    Vec::new(),
                );
                ExtReply::Queued {
                    request_id,
                    sequence,
                    position: Default::default(),
                }
                .encode(&mut bytes);
                return Action::Bytes(bytes);
            }
        } else {
            replies.push(Reply::Released { request_id });
            queue.pop_front();
            if lifo && !queue.is_empty() {
                queue.rotate_right(1);
            }
        }
        if let Some(&request_id) = queue.front() {
            let token = next_token.fetch_add(1, Ordering::Relaxed);
            replies.push(Reply::Acquired { request_id, token });
        }
        Action::Reply(replies)
    }
}

fn grant_with(request: &Received, token: u64) -> Action {
    let request_id = request.id;
    Action::reply(match request.kind {
        RequestKind::Acquire => Reply::Acquired { request_id, token },
        _ => Reply::Released { request_id },
    })
}

fn assert_detects(kind: &str, server: &FakeServer, args: &str) {
    for attempts_left in (0..5).rev() {
        let output = against(server.address, args).output().unwrap();
        // Loadgen ignores timing violations while it is itself stalled (on an overloaded machine,
        // say), so retry such a run.
        let stalled = output.status.success() && parse(&output, 0)["disturbed_s"] != 0.0;
        if !stalled || attempts_left == 0 {
            let report = parse(&output, 1);
            assert!(report["violations"].as_u64() > Some(0), "{report}");
            let examples = report["violation_examples"].to_string();
            return assert!(examples.contains(&format!("\"{kind}:")), "{examples}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn correct_server_passes() {
    let server = FakeServer::single(queue_server(false)).await;
    run(against(server.address, ONE_QUEUE), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn detects_overlap() {
    let server = FakeServer::single(grant_all()).await;
    let args = "hot-key --tasks 2 --hold 20 --seconds 1";
    assert_detects("overlap", &server, args);
}

#[tokio::test(flavor = "multi_thread")]
async fn detects_a_seat_sold_twice() {
    let server = FakeServer::single(grant_all()).await;
    for seats in ["--seats 5", "--seats 5 --choose-again", "--stock 5"] {
        let args = format!("sale --buyers 100 --seconds 0.1 --hold 200 {seats}");
        assert_detects("oversold", &server, &args);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn detects_duplicate_token() {
    let server = FakeServer::single(|request| grant_with(request, 7)).await;
    assert_detects("duplicate token", &server, THREE_KEYS);
}

#[tokio::test(flavor = "multi_thread")]
async fn detects_token_regression() {
    let next = AtomicU64::new(1 << 40);
    let server = FakeServer::single(move |request| {
        grant_with(request, next.fetch_sub(1, Ordering::Relaxed))
    })
    .await;
    assert_detects("token regression", &server, THREE_KEYS);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make slow-tests"]
async fn detects_late_reply() {
    let server = FakeServer::single(|request| {
        if request.kind == RequestKind::Acquire {
            std::thread::sleep(secs(2));
        }
        grant_all()(request)
    })
    .await;
    let args = "uncontended --tasks 1 --wait 1 --lease 9 --seconds 1";
    assert_detects("late reply", &server, args);
}

#[tokio::test(flavor = "multi_thread")]
async fn detects_lifo_order() {
    let server = FakeServer::single(queue_server(true)).await;
    assert_detects("out of order", &server, ONE_QUEUE);
}

#[tokio::test(flavor = "multi_thread")]
async fn detects_early_expiry() {
    let grant_all = grant_all();
    let server = FakeServer::single(move |request| match request.kind {
        RequestKind::Release => Action::reply(Reply::NotFound {
            request_id: request.id,
        }),
        _ => grant_all(request),
    })
    .await;
    let args = "uncontended --tasks 1 --hold 100 --seconds 1";
    assert_detects("early expiry", &server, args);
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_release_is_no_early_expiry() {
    let (grant_all, released) = (grant_all(), AtomicU64::new(0));
    let server = FakeServer::single(move |request| {
        let (request_id, token) = (request.id, request.token);
        match request.kind {
            RequestKind::Acquire => grant_all(request),
            _ if released.swap(token, Ordering::Relaxed) == token => {
                Action::reply(Reply::NotFound { request_id })
            }
            _ => Action::Close,
        }
    })
    .await;
    let args = "uncontended --tasks 1 --hold 100 --seconds 1";
    let report = run(against(server.address, args), 0);
    assert!(report["disconnected"].as_u64() > Some(0), "{report}");
}

/// A stall of 400 ms in a one-second run delays 40% of the requests. A closed loop would
/// record only one slow request (coordinated omission).
#[tokio::test(flavor = "multi_thread")]
async fn percentiles_include_server_stall() {
    let (grant_all, stall) = (grant_all(), Once::new());
    let server = FakeServer::single(move |request| {
        stall.call_once(|| std::thread::sleep(millis(400)));
        grant_all(request)
    })
    .await;
    let args = "steady --rate 200 --keys 4000000000 --seconds 1";
    let report = run(against(server.address, args), 0);
    let [count, p50, p90, max] =
        ["count", "p50_ms", "p90_ms", "max_ms"].map(|key| report["acquire"][key].as_f64().unwrap());
    assert!(p90 >= 250.0 && max >= 400.0, "{report}");
    if strict_timing() {
        assert_eq!(count, 200.0, "every scheduled acquire must count: {report}");
        assert!(p50 < 100.0 && p90 < 390.0 && max < 1_000.0, "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_reply_fails_a_call_only_without_resuming() {
    let mut runs = Vec::new();
    for (flag, failed_calls) in [("", 0), (" --no-resume", 1)] {
        let (grant_all, is_first) = (grant_all(), AtomicBool::new(true));
        let server =
            FakeServer::single(
                move |request| match is_first.swap(false, Ordering::Relaxed) {
                    true => Action::Close,
                    false => grant_all(request),
                },
            )
            .await;
        let args = format!("uncontended --tasks 1 --hold 20 --seconds 1{flag}");
        runs.push((
            against(server.address, &args).spawn().unwrap(),
            failed_calls,
            server,
        ));
    }
    for (child, failed_calls, _server) in runs {
        let report = parse(&child.wait_with_output().unwrap(), 0);
        assert_eq!(report["queues"]["failed_calls"], failed_calls, "{report}");
    }
}
