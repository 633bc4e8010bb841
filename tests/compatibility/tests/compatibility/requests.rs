//! Acquire, release, lease expiry and authentication.

use std::time::{Duration, Instant};

use published::{ReleaseOutcome, TicketBroker, TicketError};
use ticketing_harness::{Options, RawClient, SLACK, Server, TIMEOUT, time_limit};

use crate::{LONG_WAIT, WORK, connected, hold, release_held, started, try_once};

const TOKEN: &str = "a-client-token-for-tests";

#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_across_all_keys() {
    for shards in [1, 2, 3] {
        for durability in ["sync", "memory"] {
            let options = Options::shards(shards).durability(durability).default_log();
            let (server, broker) = started(options).await;
            let mut last = 0;
            for round in 0..60 {
                let key = format!("seat/{}", round % 20);
                let ticket = try_once(&broker, &key)
                    .await
                    .expect("the key should be free");
                assert_eq!(ticket.key(), key);
                assert!(
                    ticket.token() > last,
                    "token {} should exceed {last}",
                    ticket.token()
                );
                last = ticket.token();
                release_held(ticket).await;
            }
            server.wait_metric("locks_held", 0);
            assert_eq!(server.metric("replies{kind=\"acquired\"}"), 60);
            assert_eq!(server.metric("replies{kind=\"released\"}"), 60);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_releases_and_stale_release_is_harmless() {
    let (server, broker) = started(Options::shards(2)).await;
    drop(hold(&broker, "key").await);
    server.wait_metric("locks_held", 0);
    let ticket = hold(&broker, "key").await;
    // Another connection releases the lock first, using its token.
    let mut other = RawClient::connect(server.address);
    other.release_held("key", ticket.token());
    let next = hold(&broker, "key").await;
    let outcome = ticket.release().await.expect("reply");
    assert_eq!(outcome, ReleaseOutcome::AlreadyGoneOrNotCurrent);
    release_held(next).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zero_wait_on_a_held_key_is_busy() {
    let (server, broker) = started(Options::shards(2)).await;
    let ticket = hold(&broker, "key").await;
    for _ in 0..50 {
        let error = try_once(&broker, "key")
            .await
            .expect_err("the key should be held");
        assert!(matches!(error, TicketError::Busy), "{error}");
    }
    assert_eq!(server.metric("waiting"), 0);
    release_held(ticket).await;
    release_held(
        try_once(&broker, "key")
            .await
            .expect("the key should be free"),
    )
    .await;
    assert_eq!(server.metric("replies{kind=\"busy\"}"), 50);
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_token_is_an_authentication_error() {
    let server = Server::start(Options::shards(2).token(TOKEN));
    let broker = |token: &str| {
        TicketBroker::builder()
            .addrs([server.address.to_string()])
            .token(token)
            .connect()
            .expect("broker")
    };
    let right = broker(TOKEN);
    release_held(hold(&right, "key").await).await;

    let wrong = broker("a-client-token-for-testz");
    let error = wrong
        .acquire("key", TIMEOUT, LONG_WAIT, WORK)
        .await
        .expect_err("a wrong client token should be rejected");
    assert!(matches!(error, TicketError::Auth), "{error}");
    let none = without_token(&server);
    let error = none
        .acquire("key", TIMEOUT, LONG_WAIT, WORK)
        .await
        .expect_err("a missing client token should be rejected");
    assert!(matches!(error, TicketError::Auth), "{error}");
    release_held(hold(&right, "key").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_handed_off_only_after_lease_expiry() {
    const LEASE: Duration = Duration::from_secs(1);
    let (server, broker) = started(Options::shards(2)).await;
    let second = connected(&server).await;
    let requested = Instant::now();
    let first = broker
        .acquire("key", Duration::ZERO, LEASE, WORK)
        .await
        .expect("the key should be free");
    let next = hold(&second, "key").await;
    let elapsed = requested.elapsed();
    assert!(
        elapsed >= LEASE,
        "the waiter got the lock after {elapsed:?}, before the holder's lease had expired"
    );
    assert!(
        elapsed < time_limit(LEASE + SLACK),
        "the waiter got the lock too long after the holder's lease expired: waited {elapsed:?}"
    );
    assert!(next.token() > first.token());
    let outcome = first.release().await.expect("reply");
    assert_eq!(outcome, ReleaseOutcome::AlreadyGoneOrNotCurrent);
    server.wait_metric("expired", 1);
    release_held(next).await;
    println!("with a lease of {LEASE:?}, the waiter got the lock after {elapsed:?}");
}

fn without_token(server: &Server) -> TicketBroker {
    TicketBroker::connect_loopback([server.address.to_string()])
}

#[tokio::test(flavor = "multi_thread")]
async fn named_credential_works_and_denial_is_definite() {
    let server = ticketing_harness::Server::start(Options::in_memory());
    let token = server.add_credential("shop", "--prefix=shop/");
    let builder = published::TicketBroker::builder().addrs([server.address.to_string()]);
    let broker = builder.token(token).connect().expect("valid config");
    let ticket = hold(&broker, "shop/1").await;
    let denied = try_once(&broker, "bank/1").await.err();
    assert!(
        matches!(denied, Some(TicketError::Protocol(_))),
        "{denied:?}"
    );
    release_held(ticket).await;
}
