//! Resumption, cancellation and leases against real servers.

use std::time::Instant;

use ticketing_client::{AcquireError, AcquireOptions, Client, ConfigFile, Released};
use ticketing_harness::admin::metric;
use ticketing_harness::{
    Cluster, FaultProxy, NetworkFault, Options, Server, Signal, eventually, secs,
};
use tokio::task::JoinHandle;

use crate::support::{assert_indeterminate, connect, wait_connected};

/// The lease exceeds the wait, so a stalled key fails the test.
const LONG: AcquireOptions = AcquireOptions::lease(secs(200)).wait(secs(30));

type Result<T = (), E = Box<dyn std::error::Error>> = std::result::Result<T, E>;
/// Yields the fencing token, after the lock has been released.
type Waiter = JoinHandle<Result<u64, AcquireError>>;

/// Queues a waiter for `k`, which is a key set if `ahead` is odd.
async fn enqueue(client: &Client, ahead: u32) -> Waiter {
    let (client, (sender, mut positions)) = (client.clone(), tokio::sync::mpsc::channel(1));
    let waiter = tokio::spawn(async move {
        let on_queued = |position| {
            let _ = sender.try_send(position);
        };
        Ok(if ahead.is_multiple_of(2) {
            client
                .acquire_with_position("k", LONG, on_queued)
                .await?
                .token()
        } else {
            client
                .acquire_set_with_position(&["k", "z"], LONG, on_queued)
                .await?
                .token()
        })
    });
    assert_eq!(positions.recv().await.expect("queued").ahead, ahead);
    waiter
}

/// Interleaves the waiters of two clients, so that only sequence numbers can restore their order.
async fn enqueue_six(clients: &[Client; 2]) -> Vec<Waiter> {
    let mut waiters = Vec::new();
    for ahead in 0..6 {
        waiters.push(enqueue(&clients[ahead as usize % 2], ahead).await);
    }
    waiters
}

async fn assert_served_in_order(waiters: Vec<Waiter>) {
    let mut tokens = Vec::new();
    for waiter in waiters {
        tokens.push(waiter.await.expect("join task").expect("acquired"));
    }
    assert!(tokens.is_sorted(), "{tokens:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_keep_their_order_across_leader_faults() -> Result {
    for signal in [Signal::KILL, Signal::STOP, Signal::TERM] {
        let cluster = Cluster::start()?;
        let config = cluster.root().join("client.toml");
        let clients = [(); 2].map(|()| Client::from_config_file(&config).expect("valid config"));
        let held = clients[0].acquire("k", LONG).await?;
        let waiters = enqueue_six(&clients).await;
        let leader = cluster.leader()?;
        cluster.signal(leader, signal)?;
        let has_all_waiters = |slot| metric(cluster.admin(slot), "waiting") == 6;
        eventually("all waiters have resumed", || {
            (0..3).filter(|&slot| slot != leader).any(has_all_waiters)
        })
        .await;
        held.release().await?;
        assert_served_in_order(waiters).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_keep_their_order_across_a_restart() -> Result {
    let mut server = Server::start(Options::shards(2).durability("sync"));
    let builder = Client::single(server.address.to_string()).resume(true);
    let clients = [builder.clone().connect()?, builder.connect()?];
    let held = clients[0].acquire("k", LONG).await?;
    let waiters = enqueue_six(&clients).await;
    server.kill();
    server.restart();
    server.wait_metric("waiting", 6);
    held.release().await?;
    assert_served_in_order(waiters).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_grant_does_not_stall_the_key() -> Result {
    let server = Server::start(Options::in_memory());
    let other = connect(server.address).await;
    for (resume, is_set) in [(false, false), (false, true), (true, false), (true, true)] {
        let proxy = FaultProxy::to(server.address).await;
        let client = Client::single(proxy.address.to_string())
            .resume(resume)
            .connect()?;
        wait_connected(&client, 2).await;
        let held = other.acquire("k", LONG).await?;
        if is_set {
            enqueue(&other, 0).await;
        }
        let waiter = enqueue(&client, is_set.into()).await;
        proxy.set(NetworkFault::BlackHole);
        held.release().await?;
        server.wait_metric("waiting", 0);
        // The client notices only by the missing heartbeats.
        eventually("the connection is closed", || client.stats().lost > 0).await;
        proxy.set(NetworkFault::None);
        proxy.reset_all();
        let result = waiter.await?;
        if resume {
            result?;
        } else {
            assert_indeterminate(result);
        }
        other.acquire("k", LONG).await?.release().await?;
        assert_eq!(client.stats().acquires_sent > 1, resume);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_resume_a_frozen_leader_gives_indeterminate() -> Result {
    let cluster = Cluster::start()?;
    let file = ConfigFile::load(cluster.root().join("client.toml"))?;
    let client = file.builder()?.resume(false).connect()?;
    let held = client.acquire("k", LONG).await?;
    let waiter = enqueue(&client, 0).await;
    cluster.signal(cluster.leader()?, Signal::STOP)?;
    assert_indeterminate(waiter.await?);
    eventually("the Cancel has ended", || {
        client.stats().releases_pending == 0
    })
    .await;
    held.release().await?;
    let stats = client.stats();
    assert!(stats.cancels_sent > 0);
    assert_eq!((stats.resumed, stats.releases_dropped), (0, 0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_may_exceed_the_lease_and_the_silence_timeout() -> Result {
    let server = Server::start(Options::in_memory());
    let client = connect(server.address).await;
    let held = client.acquire("k", LONG).await?;
    let release_later = async {
        tokio::time::sleep(secs(4)).await;
        let released_at = Instant::now();
        held.release().await.expect("released");
        released_at
    };
    let options = AcquireOptions::lease(secs(2)).wait(secs(30));
    let (ticket, released_at) = tokio::join!(client.acquire("k", options), release_later);
    let ticket = ticket?;
    assert!(ticket.valid_until() > released_at + secs(1));
    assert!(ticket.time_left() < secs(2));
    assert_eq!(ticket.queue_position().map(|it| it.ahead), Some(0));
    assert_eq!((ticket.attempts(), client.stats().disconnected), (1, 0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_version_3_gets_no_queue_position() -> Result {
    let server = Server::start(Options::in_memory());
    let client = Client::single(server.address.to_string())
        .plain_v3()
        .connect()?;
    let held = client.acquire_set(&["k", "z"], LONG).await?;
    let waiter = tokio::spawn(async move { client.acquire("k", LONG).await });
    server.wait_metric("waiting", 1);
    assert_eq!(held.release().await?, Released::Released);
    assert_eq!(waiter.await??.queue_position(), None);
    Ok(())
}
