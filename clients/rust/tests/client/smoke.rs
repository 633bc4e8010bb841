//! The basic acquire and release flow against a real server.

use ticketing_client::{AcquireOptions, Client, Released};
use ticketing_harness::{Options, Server, millis, secs};

#[tokio::test(flavor = "multi_thread")]
async fn acquires_and_releases_a_key() {
    let mut server = Server::start(Options::in_memory().token("a-client-token-of-20"));
    let client = Client::single(server.address.to_string())
        .token("a-client-token-of-20")
        .connect()
        .expect("valid config");
    client.ready(secs(10)).await.expect("ready");
    let started = std::time::Instant::now();
    let ticket = client
        .acquire("k", AcquireOptions::lease(secs(30)).wait(secs(2)))
        .await
        .expect("acquired");
    assert!(ticket.token() > 0 && ticket.time_left() + started.elapsed() > secs(28));
    assert_eq!(ticket.release().await, Ok(Released::Released));
    drop(
        client
            .acquire("k", AcquireOptions::lease(secs(30)).wait(secs(2)))
            .await
            .expect("acquired"),
    );
    let held = client
        .acquire("k", AcquireOptions::lease(secs(30)).wait(secs(2)))
        .await;
    assert!(
        held.expect("dropping the ticket should release the key")
            .time_left()
            > millis(1)
    );
    client.close().await;
    let log = server.kill_and_dump_log();
    assert_eq!(log.matches(" grant k ").count(), 3, "{log}");
    assert_eq!(log.matches(" release k ").count(), 3, "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_version_3_gets_no_queue_position() -> Result<(), Box<dyn std::error::Error>> {
    const LONG: AcquireOptions = AcquireOptions::lease(secs(200)).wait(secs(30));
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
