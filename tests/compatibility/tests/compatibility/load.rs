//! Mutual exclusion and increasing tokens under contention.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use published::{Ticket, TicketBroker};
use ticketing_harness::Options;
use tokio::task::JoinSet;

use crate::{release_held, started};

const WAIT: Duration = Duration::from_secs(30);
const LEASE: Duration = Duration::from_secs(30);
const WORK: Duration = Duration::from_secs(1);

/// Stands in for a database row guarded by a lock. Detects concurrent holders and stale tokens.
struct Row {
    key: String,
    is_inside: AtomicBool,
    high_water: AtomicU64,
    value: AtomicI64,
}

impl Row {
    fn new(key: String, value: i64) -> Self {
        Self {
            key,
            is_inside: AtomicBool::new(false),
            high_water: AtomicU64::new(0),
            value: AtomicI64::new(value),
        }
    }

    /// A deliberately racy read-modify-write, which is correct only under mutual exclusion.
    async fn add(&self, ticket: &Ticket, amount: i64) {
        let inside = self.is_inside.swap(true, Ordering::AcqRel);
        assert!(!inside, "{}: two critical sections overlap", self.key);
        let previous = self.high_water.swap(ticket.token(), Ordering::AcqRel);
        assert!(
            ticket.token() > previous,
            "{}: token {} should exceed the previous token {previous}",
            self.key,
            ticket.token()
        );
        let before = self.value.load(Ordering::Acquire);
        tokio::task::yield_now().await;
        self.value.store(before + amount, Ordering::Release);
        self.is_inside.store(false, Ordering::Release);
    }
}

fn rows(count: usize, value: i64) -> Arc<Vec<Row>> {
    let row = |number| Row::new(format!("row-{number}"), value);
    Arc::new((0..count).map(row).collect())
}

async fn acquire(broker: &TicketBroker, key: &str) -> Ticket {
    let outcome = broker.acquire(key, WAIT, LEASE, WORK).await;
    outcome.unwrap_or_else(|error| panic!("{key}: {error}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_transfers_balance() {
    const ACCOUNTS: u64 = 6;
    const START: i64 = 1_000;
    const TASKS: u64 = 24;
    const TRANSFERS_EACH: u64 = 60;
    for (shards, durability) in [(1, "sync"), (2, "memory"), (3, "sync")] {
        let options = Options::shards(shards).durability(durability);
        let (server, broker) = started(options).await;
        let accounts = rows(ACCOUNTS as usize, START);
        let mut tasks = JoinSet::new();
        for task in 0..TASKS {
            let (broker, accounts) = (broker.clone(), Arc::clone(&accounts));
            tasks.spawn(async move {
                let mut rng = Rng::with_seed(task);
                let mut net = [0; ACCOUNTS as usize];
                for _ in 0..TRANSFERS_EACH {
                    let from = rng.u64(..ACCOUNTS) as usize;
                    let to = (from + 1 + rng.u64(..ACCOUNTS - 1) as usize) % ACCOUNTS as usize;
                    let amount = 1 + rng.u64(..100) as i64;
                    // Lock in key order to avoid deadlock.
                    let first = acquire(&broker, &accounts[from.min(to)].key).await;
                    let second = acquire(&broker, &accounts[from.max(to)].key).await;
                    let (debit, credit) = if from < to {
                        (&first, &second)
                    } else {
                        (&second, &first)
                    };
                    accounts[from].add(debit, -amount).await;
                    accounts[to].add(credit, amount).await;
                    net[from] -= amount;
                    net[to] += amount;
                    release_held(second).await;
                    release_held(first).await;
                }
                net
            });
        }
        let mut expected = [START; ACCOUNTS as usize];
        while let Some(net) = tasks.join_next().await {
            for (balance, net) in expected.iter_mut().zip(net.expect("join task")) {
                *balance += net;
            }
        }
        let balances: Vec<i64> = accounts
            .iter()
            .map(|account| account.value.load(Ordering::Acquire))
            .collect();
        assert_eq!(balances, expected);
        assert_eq!(balances.iter().sum::<i64>(), START * ACCOUNTS as i64);
        server.wait_metric("locks_held", 0);
        println!(
            "balances are correct after {} transfers between {ACCOUNTS} accounts ({shards} \
             shards, {durability})",
            TASKS * TRANSFERS_EACH
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn contended_increments_are_not_lost() {
    const TASKS: usize = 64;
    const KEYS: usize = 32;
    const PAIRS: usize = 40_000;
    let (server, broker) = started(Options::shards(2)).await;
    let rows = rows(KEYS, 0);
    let mut schedule: Vec<usize> = (0..PAIRS).map(|index| index % KEYS).collect();
    Rng::with_seed(1).shuffle(&mut schedule);
    let schedule = Arc::new(schedule);
    let next = Arc::new(AtomicUsize::new(0));
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for _ in 0..TASKS {
        let (broker, rows) = (broker.clone(), Arc::clone(&rows));
        let (schedule, next) = (Arc::clone(&schedule), Arc::clone(&next));
        tasks.spawn(async move {
            while let Some(&index) = schedule.get(next.fetch_add(1, Ordering::Relaxed)) {
                let row = &rows[index];
                let ticket = acquire(&broker, &row.key).await;
                row.add(&ticket, 1).await;
                release_held(ticket).await;
            }
        });
    }
    while let Some(outcome) = tasks.join_next().await {
        outcome.expect("the task should not panic");
    }
    let elapsed = started.elapsed();
    for row in rows.iter() {
        let counted = row.value.load(Ordering::Acquire);
        assert_eq!(counted, (PAIRS / KEYS) as i64, "{}", row.key);
    }
    server.wait_metric("locks_held", 0);
    for (name, expected) in [
        ("replies{kind=\"acquired\"}", PAIRS as u64),
        ("replies{kind=\"released\"}", PAIRS as u64),
        ("replies{kind=\"busy\"}", 0),
        ("replies{kind=\"indeterminate\"}", 0),
        ("replies{kind=\"timed_out\"}", 0),
        ("grants_rejected", 0),
        ("expired", 0),
    ] {
        assert_eq!(server.metric(name), expected, "{name}");
    }
    println!(
        "{PAIRS} pairs, {TASKS} tasks, {KEYS} keys in {elapsed:.1?}: {:.0} pairs/s",
        PAIRS as f64 / elapsed.as_secs_f64()
    );
}
