//! Timeouts and cancellation.

use std::time::Duration;

use published::TicketError;
use ticketing_harness::Options;
use tokio::task::JoinSet;

use crate::{LONG_LEASE, WORK, connected, hold, release_held, started, try_once};

#[tokio::test(flavor = "multi_thread")]
async fn timeout_keeps_the_connection_open() {
    const PENDING: usize = 8;
    let (server, broker) = started(Options::shards(3)).await;
    server.wait_metric("connections", 2);
    let held = hold(&broker, "held").await;
    let late = hold(&broker, "late").await;
    // Keep requests pending on both of the client's connections while others time out.
    let mut pending = JoinSet::new();
    for _ in 0..PENDING {
        let broker = broker.clone();
        pending.spawn(async move { release_held(hold(&broker, "late").await).await });
    }
    server.wait_metric("waiting", PENDING as u64);
    for wait_s in [1, 2] {
        let wait = Duration::from_secs(wait_s);
        let mut both = JoinSet::new();
        for _ in 0..2 {
            let broker = broker.clone();
            both.spawn(async move { broker.acquire("held", wait, LONG_LEASE, WORK).await });
        }
        while let Some(outcome) = both.join_next().await {
            let error = outcome
                .expect("join task")
                .expect_err("the acquire should time out");
            assert!(matches!(error, TicketError::Timeout), "{wait:?}: {error}");
        }
    }
    server.wait_metric("waiting", PENDING as u64);
    release_held(late).await;
    while let Some(outcome) = pending.join_next().await {
        outcome.expect("the pending acquire should succeed");
    }
    // The client never reconnected.
    assert_eq!(server.metric("connections_accepted"), 2);
    assert_eq!(server.metric("connections"), 2);
    assert_eq!(server.metric("replies{kind=\"timed_out\"}"), 4);
    release_held(held).await;
    // The key was not granted to a waiter that had timed out.
    release_held(
        try_once(&broker, "held")
            .await
            .expect("the key should be free"),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_caller_leaves_the_wait_queue() {
    let (server, broker) = started(Options::shards(2)).await;
    let other = connected(&server).await;
    let held = hold(&broker, "key").await;
    let waiting = tokio::spawn(async move { hold(&other, "key").await.token() });
    server.wait_metric("waiting", 1);
    waiting.abort();
    server.wait_metric("waiting", 0);
    release_held(held).await;
    release_held(
        try_once(&broker, "key")
            .await
            .expect("the key should be free"),
    )
    .await;
}
