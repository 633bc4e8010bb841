//! Acquires that are cancelled at random instants leave no held lock and no place in line.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use fastrand::Rng;
use ticketing_client::Client;
use ticketing_harness::{Options, Server, eventually, millis, secs};
use tokio::task::JoinSet;

use crate::support::{client_of, stats_until};

const TASKS: u64 = 64;
const KEYS: u64 = 32;
/// Clients that end behind a cancelled acquire.
const ENDINGS: u64 = 200;

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_acquires_leave_nothing_behind() {
    storm(10_000).await;
}

/// `make client-cancel`
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the full size of the one above"]
async fn a_hundred_thousand_cancelled_acquires_leave_nothing_behind() {
    storm(100_000).await;
}

async fn storm(acquires: u64) {
    let mut server = Server::start(Options::in_memory());
    let client = client_of(server.address).await;
    let (turns, cancelled) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let (client, turns, cancelled) =
            (client.clone(), Arc::clone(&turns), Arc::clone(&cancelled));
        tasks.spawn(async move {
            let mut random = Rng::with_seed(task);
            // Goes on until so many were cancelled; those that came through do not count.
            while turns.load(Ordering::Relaxed) < acquires {
                if one(&client, &mut random).await {
                    turns.fetch_add(1, Ordering::Relaxed);
                    cancelled.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("no panic");
    }
    let stats = stats_until(&client, "an empty client", |stats| {
        stats.in_flight == 0 && stats.releases_pending == 0
    })
    .await;
    println!(
        "{} cancelled in {:.1?}: {} of them in flight, {} grants given back",
        cancelled.load(Ordering::Relaxed),
        started.elapsed(),
        stats.abandoned,
        stats.unwanted_grants
    );
    assert!(cancelled.load(Ordering::Relaxed) >= acquires);
    assert!(
        stats.abandoned > 100 && stats.unwanted_grants > 100,
        "{stats:?}"
    );
    assert_eq!((stats.releases_dropped, stats.disconnected), (0, 0));
    for gauge in ["locks_held", "waiting"] {
        eventually(gauge, || server.metric(gauge) == 0).await;
    }
    // Given back, each of them, rather than taken back when a lease ended.
    let log = server.kill_and_dump_log();
    let count = |what: &str| log.lines().filter(|line| line.contains(what)).count();
    assert_eq!(
        (count(" grant "), count(" expire ")),
        (count(" release "), 0)
    );
}

/// A key that is let go at the very instant at which whoever waits for it gives up and ends: the grant may
/// be in the kernel already, where only the client can find it.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_ends_behind_a_cancelled_acquire_leaves_nothing_behind() {
    let mut server = Server::start(Options::in_memory());
    let holder = client_of(server.address).await;
    let mut random = Rng::with_seed(7);
    for round in 0..ENDINGS {
        let key = format!("ending-{round}");
        let held = holder.acquire(&*key, secs(5), secs(200), secs(1)).await;
        let held = held.expect("it is free");
        let client = client_of(server.address).await;
        let mut acquire = Box::pin(client.acquire(&*key, secs(100), secs(200), secs(1)));
        tokio::select! {
            biased;
            result = &mut acquire => panic!("it is held: {result:?}"),
            // It stands in line by then, as a rule; if not, it finds the key free just as well.
            () = tokio::time::sleep(millis(2)) => {}
        }
        let released = tokio::spawn(held.release());
        wait(3, random.u64(..10)).await;
        drop(acquire);
        if round % 2 == 0 {
            client.close().await;
        } else {
            // As good as closed.
            drop(client);
        }
        released.await.expect("no panic").expect("released");
    }
    for gauge in ["locks_held", "waiting"] {
        eventually(gauge, || server.metric(gauge) == 0).await;
    }
    let log = server.kill_and_dump_log();
    assert!(!log.contains(" expire "), "{log}");
}

/// One acquire that is dropped at some instant, unless it comes through before. True if it was dropped.
async fn one(client: &Client, random: &mut Rng) -> bool {
    let key = format!("key-{}", random.u64(..KEYS));
    let acquire = client.acquire(key, secs(5), secs(30), secs(1));
    let patience = random.u64(..4);
    let amount = random.u64(..40);
    let result = tokio::select! {
        biased;
        result = acquire => result,
        () = wait(patience, amount) => return true,
    };
    let ticket = match result {
        Ok(ticket) => ticket,
        Err(why) => panic!("nothing else ends it: {why}"),
    };
    if amount.is_multiple_of(2) {
        // A release that is cancelled as well.
        tokio::select! {
            biased;
            _ = ticket.release() => {}
            () = wait(0, amount / 2) => {}
        }
    }
    false
}

/// An instant, or some turns of the scheduler, or some milliseconds.
async fn wait(kind: u64, amount: u64) {
    match kind {
        0..=2 => {
            for _ in 0..amount * kind {
                tokio::task::yield_now().await;
            }
        }
        _ => tokio::time::sleep(std::time::Duration::from_micros(amount * 100)).await,
    }
}
