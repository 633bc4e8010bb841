//! Mutual exclusion and FIFO order between our client and the published one, on keys and key sets.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use published::{BrokerMode, ReleaseOutcome, TicketBroker, TlsMode};
use ticketing_client::{AcquireOptions, Client, Released};
use ticketing_harness::{Options, Server, TIMEOUT, millis, secs};
use tokio::task::JoinSet;

/// A client token is configured because the published client's builder requires one.
const TOKEN: &str = "a-client-token-for-both";
const KEYS: [&str; 8] = ["k0", "k1", "k2", "k3", "k4", "k5", "k6", "k7"];
const WORKERS: usize = 12;
const ROUNDS: usize = 24;

#[derive(Default)]
struct Key {
    is_held: AtomicBool,
    last_token: AtomicU64,
}

impl Key {
    fn enter(&self, token: u64) {
        assert!(
            !self.is_held.swap(true, Ordering::SeqCst),
            "the key has two holders at once"
        );
        assert!(self.last_token.fetch_max(token, Ordering::SeqCst) < token);
    }

    fn leave(&self) {
        self.is_held.store(false, Ordering::SeqCst);
    }
}

async fn connect_both(server: &Server) -> (Client, TicketBroker) {
    let client = Client::single(server.address.to_string())
        .token(TOKEN)
        .connect()
        .expect("valid config");
    client.ready(TIMEOUT).await.expect("ready");
    let broker = TicketBroker::builder()
        .addrs(vec![server.address.to_string()])
        .token(TOKEN.to_owned())
        .mode(BrokerMode::Single)
        .tls(TlsMode::Off)
        .connect()
        .expect("valid config");
    assert!(broker.wait_ready(TIMEOUT).await);
    (client, broker)
}

/// Picks one to four keys for a worker's round.
fn keys_of(worker: usize, round: usize) -> Vec<&'static str> {
    let step = 1 + (worker + round) % 3;
    let count = 1 + (worker * 7 + round * 3) % 4;
    (0..count)
        .map(|number| KEYS[(worker + round * 5 + number * step) % KEYS.len()])
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn both_clients_exclude_each_other() {
    let server = Server::start(Options::in_memory().token(TOKEN));
    let (client, broker) = connect_both(&server).await;
    let keys: Arc<[Key; 8]> = Arc::default();
    let mut workers = JoinSet::new();
    for worker in 0..WORKERS {
        let (client, broker, keys) = (client.clone(), broker.clone(), Arc::clone(&keys));
        workers.spawn(async move {
            let mut sets = 0;
            for round in 0..ROUNDS {
                let names = keys_of(worker, round);
                let held: Vec<&Key> = names
                    .iter()
                    .map(|name| {
                        &keys[KEYS
                            .iter()
                            .position(|key| key == name)
                            .expect("the key should be in KEYS")]
                    })
                    .collect();
                let enter = |token: u64| held.iter().for_each(|key| key.enter(token));
                let leave = || held.iter().for_each(|key| key.leave());
                let (wait, lease, work) = (secs(60), secs(30), secs(1));
                match (worker % 2, &names[..]) {
                    (0, [name]) => {
                        let ticket = client
                            .acquire(
                                *name,
                                AcquireOptions::lease(lease).wait(wait).min_work(work),
                            )
                            .await;
                        let ticket = ticket.expect("acquired");
                        enter(ticket.token());
                        tokio::time::sleep(millis(1)).await;
                        leave();
                        assert_eq!(ticket.release().await, Ok(Released::Released));
                    }
                    (0, names) => {
                        let set = client
                            .acquire_set(
                                names,
                                AcquireOptions::lease(lease).wait(wait).min_work(work),
                            )
                            .await;
                        let set = set.expect("acquired");
                        enter(set.token());
                        tokio::time::sleep(millis(1)).await;
                        leave();
                        assert_eq!(set.release().await, Ok(Released::Released));
                        sets += 1;
                    }
                    (_, [name]) => {
                        let ticket = broker.acquire(name, wait, lease, work).await;
                        let ticket = ticket.expect("acquired");
                        enter(ticket.token());
                        tokio::time::sleep(millis(1)).await;
                        leave();
                        let outcome = ticket.release().await.expect("released");
                        assert!(matches!(outcome, ReleaseOutcome::Released), "{outcome:?}");
                    }
                    (_, names) => {
                        let set = broker.acquire_set(names, wait, lease, work).await;
                        let set = set.expect("acquired");
                        enter(set.token());
                        tokio::time::sleep(millis(1)).await;
                        leave();
                        let outcome = set.release().await.expect("released");
                        assert!(matches!(outcome, ReleaseOutcome::Released), "{outcome:?}");
                        sets += 1;
                    }
                }
            }
            sets
        });
    }
    let mut sets = 0;
    while let Some(done) = workers.join_next().await {
        sets += done.expect("the worker should not panic");
    }
    assert!(
        sets > WORKERS * ROUNDS / 2,
        "only {sets} key sets were acquired"
    );
    assert_eq!(server.metric("locks_held"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn both_clients_share_one_fifo_queue() {
    let server = Server::start(Options::in_memory().token(TOKEN));
    let (client, broker) = connect_both(&server).await;
    let holder = client_with_token(&server).await;
    let held = holder
        .acquire("k1", AcquireOptions::lease(secs(60)).wait(secs(5)))
        .await;
    let held = held.expect("acquired");
    let order: Arc<std::sync::Mutex<Vec<usize>>> = Arc::default();
    let mut waiters = JoinSet::new();
    for number in 0..24 {
        let (client, broker, order) = (client.clone(), broker.clone(), Arc::clone(&order));
        waiters.spawn(async move {
            let (wait, lease, work) = (secs(60), secs(30), secs(1));
            let record = || order.lock().expect("lock mutex").push(number);
            // Pair `k1` with a key that no other task wants and that sorts after it, so that key
            // set requests wait only in `k1`'s queue.
            let private_key = format!("z{number}");
            let set = ["k1", private_key.as_str()];
            match number % 4 {
                0 => {
                    let ticket = client
                        .acquire("k1", AcquireOptions::lease(lease).wait(wait).min_work(work))
                        .await;
                    record();
                    ticket.expect("acquired").release().await.expect("released");
                }
                1 => {
                    let ticket = broker.acquire("k1", wait, lease, work).await;
                    record();
                    ticket.expect("acquired").release().await.expect("released");
                }
                2 => {
                    let ticket = client
                        .acquire_set(&set, AcquireOptions::lease(lease).wait(wait).min_work(work))
                        .await;
                    record();
                    ticket.expect("acquired").release().await.expect("released");
                }
                _ => {
                    let ticket = broker.acquire_set(&set, wait, lease, work).await;
                    record();
                    ticket.expect("acquired").release().await.expect("released");
                }
            }
        });
        let deadline = Instant::now() + TIMEOUT;
        while server.metric("waiting") != number as u64 + 1 {
            assert!(
                Instant::now() < deadline,
                "waiter {number} was never queued"
            );
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    held.release().await.expect("released");
    while let Some(done) = waiters.join_next().await {
        done.expect("the waiter should not panic");
    }
    let order = order.lock().expect("lock mutex");
    assert!(order.iter().copied().eq(0..24), "{order:?}");
}

async fn client_with_token(server: &Server) -> Client {
    let client = Client::single(server.address.to_string()).token(TOKEN);
    let client = client.connect().expect("valid config");
    client.ready(TIMEOUT).await.expect("ready");
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn published_client_is_exclusive_and_never_dismissed() {
    let server = Server::start(Options::in_memory().token(TOKEN));
    let (client, broker) = connect_both(&server).await;
    let options = AcquireOptions::lease(secs(200)).wait(secs(200));
    let queue = |options, position| {
        let client = client.clone();
        let task = tokio::spawn(async move { client.acquire("k", options).await });
        server.wait_metric("waiting", position);
        task
    };
    let first = client.acquire("k", options).await.expect("free");
    let readers = [queue(options.shared(), 1), queue(options.permits(3), 2)];
    let buyer = queue(options.dismissible(), 3);
    let published = tokio::spawn(async move { (crate::hold(&broker, "k").await, broker) });
    server.wait_metric("waiting", 4);
    let last = queue(options.shared(), 5);

    first
        .release_and_dismiss("sold out")
        .await
        .expect("released");
    assert!(buyer.await.expect("join").is_err());
    server.wait_metric("locks_shared", 2);
    for reader in readers {
        assert_eq!(server.metric("waiting"), 2);
        reader
            .await
            .expect("join")
            .expect("granted")
            .release()
            .await
            .expect("released");
    }
    let (ticket, _broker) = published.await.expect("join");
    assert_eq!(server.metric("waiting"), 1);
    crate::release_held(ticket).await;
    assert!(last.await.expect("join").is_ok());
}
