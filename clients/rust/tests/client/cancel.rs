//! Acquires canceled at random points must not leak locks or wait queue entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use fastrand::Rng;
use ticketing_client::{AcquireOptions, Client};
use ticketing_harness::{Options, Server, eventually, millis, secs};
use tokio::task::JoinSet;

use crate::support::{connect, wait_stats};

const TASKS: u64 = 64;
const KEYS: u64 = 32;
const SHUTDOWN_ROUNDS: u64 = 60;

#[tokio::test(flavor = "multi_thread")]
async fn no_leaks_after_10k_cancellations() {
    cancel_many(10_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make bounds"]
async fn bounds_no_leaks_after_100k_cancellations() {
    cancel_many(100_000).await;
}

async fn cancel_many(acquires: u64) {
    let mut server = Server::start(Options::in_memory());
    let client = connect(server.address).await;
    let canceled = Arc::new(AtomicU64::new(0));
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let (client, canceled) = (client.clone(), Arc::clone(&canceled));
        tasks.spawn(async move {
            let mut rng = Rng::with_seed(task);
            // Repeat until enough acquires have been canceled; completed ones do not count.
            while canceled.load(Ordering::Relaxed) < acquires {
                if acquire_or_cancel(&client, &mut rng).await {
                    canceled.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("join task");
    }
    let stats = wait_stats(&client, "the client has no pending requests", |stats| {
        stats.in_flight == 0 && stats.releases_pending == 0
    })
    .await;
    println!(
        "{} canceled in {:.1?}: {} while in flight, {} late grants released",
        canceled.load(Ordering::Relaxed),
        started.elapsed(),
        stats.abandoned,
        stats.unwanted_grants
    );
    assert!(canceled.load(Ordering::Relaxed) >= acquires);
    assert!(
        stats.abandoned > 100 && stats.cancels_sent >= stats.abandoned,
        "{stats:?}"
    );
    assert_eq!((stats.releases_dropped, stats.disconnected), (0, 0));
    for gauge in ["locks_held", "waiting"] {
        eventually(gauge, || server.metric(gauge) == 0).await;
    }
    // Every grant must end in a release, not in lease expiry.
    let log = server.kill_and_dump_log();
    let count = |pattern: &str| log.lines().filter(|line| line.contains(pattern)).count();
    assert_eq!(
        (count(" grant "), count(" expire ")),
        (count(" release "), 0)
    );
}

/// A waiting client cancels its acquire and shuts down just as the server grants the lock. The
/// server considers the grant delivered, so the client must release it.
#[tokio::test(flavor = "multi_thread")]
async fn shutdown_after_cancellation_leaks_no_lock() {
    let mut server = Server::start(Options::in_memory());
    let holder = connect(server.address).await;
    let mut rng = Rng::with_seed(7);
    for round in 0..SHUTDOWN_ROUNDS {
        let key = format!("ending-{round}");
        let held = holder
            .acquire(&*key, AcquireOptions::lease(secs(200)).wait(secs(5)))
            .await;
        let held = held.expect("key is free");
        let client = connect(server.address).await;
        let mut acquire =
            Box::pin(client.acquire(&*key, AcquireOptions::lease(secs(200)).wait(secs(100))));
        tokio::select! {
            biased;
            result = &mut acquire => panic!("acquire of a held key returned early: {result:?}"),
            // Give the acquire time to reach the server's wait queue. The test still passes if it
            // does not.
            () = tokio::time::sleep(millis(2)) => {}
        }
        let released = tokio::spawn(held.release());
        delay(3, rng.u64(..10)).await;
        drop(acquire);
        if round % 2 == 0 {
            client.close().await;
        } else {
            // Dropping the client must clean up as `close` does.
            drop(client);
        }
        released.await.expect("join task").expect("released");
    }
    for gauge in ["locks_held", "waiting"] {
        eventually(gauge, || server.metric(gauge) == 0).await;
    }
    let log = server.kill_and_dump_log();
    assert!(!log.contains(" expire "), "{log}");
}

/// Races one acquire against a random delay. Returns true if the acquire was canceled.
async fn acquire_or_cancel(client: &Client, rng: &mut Rng) -> bool {
    let key = format!("key-{}", rng.u64(..KEYS));
    let acquire = client.acquire(key, AcquireOptions::lease(secs(30)).wait(secs(5)));
    let delay_kind = rng.u64(..4);
    let amount = rng.u64(..40);
    let result = tokio::select! {
        biased;
        result = acquire => result,
        () = delay(delay_kind, amount) => return true,
    };
    let ticket = match result {
        Ok(ticket) => ticket,
        Err(error) => panic!("acquire failed: {error}"),
    };
    if amount.is_multiple_of(2) {
        // Race the release against a delay, so that releases also get canceled midway.
        tokio::select! {
            biased;
            _ = ticket.release() => {}
            () = delay(0, amount / 2) => {}
        }
    }
    false
}

/// Returns immediately (kind 0), yields to the scheduler (1 and 2) or sleeps briefly (3).
async fn delay(kind: u64, amount: u64) {
    match kind {
        0..=2 => {
            for _ in 0..amount * kind {
                tokio::task::yield_now().await;
            }
        }
        _ => tokio::time::sleep(std::time::Duration::from_micros(amount * 100)).await,
    }
}
