//! Client constructors and assertions shared by the tests.

use std::time::Instant;

use ticketing_client::{AcquireError, AcquireOptions, Client, NotAcquired, Stats};
use ticketing_harness::{TIMEOUT, fake, millis, secs, strict_timing};

/// Waits until the client's statistics satisfy `predicate` and returns them.
pub async fn wait_stats(
    client: &Client,
    condition: &str,
    predicate: impl Fn(&Stats) -> bool,
) -> Stats {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let stats = client.stats();
        if predicate(&stats) {
            return stats;
        }
        assert!(
            Instant::now() < deadline,
            "timed out waiting until {condition}: {stats:?}"
        );
        tokio::time::sleep(millis(2)).await;
    }
}

pub fn not_acquired<T: std::fmt::Debug>(result: Result<T, AcquireError>) -> NotAcquired {
    match result {
        Err(AcquireError::NotAcquired(error)) => error,
        other => panic!("expected NotAcquired, got {other:?}"),
    }
}

pub fn assert_indeterminate<T: std::fmt::Debug>(result: Result<T, AcquireError>) {
    match result {
        Err(AcquireError::Indeterminate(_)) => {}
        other => panic!("expected Indeterminate, got {other:?}"),
    }
}

/// Connects to a single-mode server and waits until the client is ready.
pub async fn connect(address: std::net::SocketAddr) -> Client {
    let client = Client::single(address.to_string())
        .own_thread(false)
        .connect();
    let client = client.expect("valid config");
    client.ready(TIMEOUT).await.expect("ready");
    client
}

pub async fn wait_connected(client: &Client, count: usize) {
    wait_stats(client, "all connections are up", |stats| {
        stats.links_up == count
    })
    .await;
}

/// Starts three fake nodes and a connected client. `script` also receives the node's slot.
pub async fn fake_cluster<S>(script: S) -> (Vec<fake::FakeServer>, Client)
where
    S: Fn(usize, &fake::Received) -> fake::Action + Clone + Send + Sync + 'static,
{
    let mut fakes = Vec::new();
    for slot in 0..3 {
        let script = script.clone();
        let handshake = fake::Handshake::slot(slot);
        let fake = fake::FakeServer::start(handshake, move |received| {
            script(usize::from(slot), received)
        });
        fakes.push(fake.await);
    }
    let client = connect_cluster(fakes.iter().map(|fake| fake.address).collect());
    wait_connected(&client, 3).await;
    (fakes, client)
}

/// Creates a client for a cluster of fake nodes, without waiting for it to connect.
pub fn connect_cluster(addresses: Vec<std::net::SocketAddr>) -> Client {
    let addresses = addresses.iter().map(ToString::to_string);
    let fingerprint = ticketing_client::Fingerprint::from(fake::FINGERPRINT);
    let client = Client::cluster(addresses, fingerprint.to_string())
        .own_thread(false)
        .connect();
    client.expect("valid config")
}

/// Acquires with a 10 s wait and a 30 s lease, of which at least 1 s must remain.
pub async fn acquire(client: &Client, key: &str) -> Result<ticketing_client::Ticket, AcquireError> {
    client
        .acquire(key, AcquireOptions::lease(secs(30)).wait(secs(10)))
        .await
}

/// Makes Tokio's clock stand still while this thread is busy or descheduled, so that machine load
/// cannot reorder the client's deadlines. The clock never runs faster than real time.
///
/// Requires a current-thread runtime and `own_thread(false)`. Does nothing under `strict_timing`.
pub fn use_load_independent_clock() {
    if strict_timing() {
        return;
    }
    tokio::time::pause();
    tokio::spawn(async {
        loop {
            std::thread::sleep(millis(1));
            tokio::time::advance(millis(1)).await;
        }
    });
}
