//! Client constructors and assertions shared by the tests.

use std::time::Instant;

use ticketing_client::{AcquireError, Client, NotAcquired, Stats};
use ticketing_harness::{TIMEOUT, fake, millis, secs};

/// Waits until the client's counters are so.
pub async fn stats_until(client: &Client, what: &str, holds: impl Fn(&Stats) -> bool) -> Stats {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let stats = client.stats();
        if holds(&stats) {
            return stats;
        }
        assert!(Instant::now() < deadline, "{what} never came: {stats:?}");
        tokio::time::sleep(millis(2)).await;
    }
}

/// What a call ended with, if it was "not acquired".
pub fn not_acquired<T: std::fmt::Debug>(result: Result<T, AcquireError>) -> NotAcquired {
    match result {
        Err(AcquireError::NotAcquired(why)) => why,
        other => panic!("not a definite refusal: {other:?}"),
    }
}

/// Asserts that nobody can tell.
pub fn assert_indeterminate<T: std::fmt::Debug>(result: Result<T, AcquireError>) {
    match result {
        Err(AcquireError::Indeterminate(_)) => {}
        other => panic!("not indeterminate: {other:?}"),
    }
}

/// A client of one fake or proxy, ready.
pub async fn client_of(address: std::net::SocketAddr) -> Client {
    let client = Client::single(address.to_string()).connect();
    let client = client.expect("a valid configuration");
    client.ready(TIMEOUT).await.expect("ready");
    client
}

/// Waits until all its connections are ready.
pub async fn all_up(client: &Client, count: usize) {
    stats_until(client, "every connection", |stats| stats.links_up == count).await;
}

/// A cluster of fakes, all following the script, which is told the slot; and its client.
pub async fn cluster_of<S>(script: S) -> (Vec<fake::FakeServer>, Client)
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
    let client = client_of_cluster(fakes.iter().map(|fake| fake.address).collect());
    all_up(&client, 3).await;
    (fakes, client)
}

/// A client of a cluster of fakes at these addresses.
pub fn client_of_cluster(addresses: Vec<std::net::SocketAddr>) -> Client {
    let addresses = addresses.iter().map(ToString::to_string);
    let fingerprint = ticketing_client::Fingerprint::from(fake::FINGERPRINT);
    let client = Client::cluster(addresses, fingerprint.to_string()).connect();
    client.expect("a valid configuration")
}

/// Ten seconds of wait, thirty of lease, one of work.
pub async fn acquire(client: &Client, key: &str) -> Result<ticketing_client::Ticket, AcquireError> {
    client.acquire(key, secs(10), secs(30), secs(1)).await
}
