//! Modes, dismissal and release by token, against a real server.

use ticketing_client::{
    AcquireError, AcquireOptions, InvalidArgument, MaxHolders, NotAcquired, Released,
};
use ticketing_harness::{Options, Server, secs};

use crate::support::connect;

const TRY: AcquireOptions = AcquireOptions::lease(std::time::Duration::from_secs(200));

#[tokio::test(flavor = "multi_thread")]
async fn permits_survive_a_restart_and_are_released_by_token() {
    let mut server = Server::start(Options::shards(2));
    let client = connect(server.address).await;
    let token = client
        .acquire("pay", TRY.permits(2))
        .await
        .unwrap()
        .into_token();
    let set = client
        .acquire_set(&["pay", "a"], TRY.shared())
        .await
        .unwrap()
        .into_token();
    client.close().await;
    server.kill();
    server.restart();

    let other = connect(server.address).await;
    let third = other.acquire("pay", TRY.shared()).await;
    assert_eq!(
        third.unwrap_err(),
        AcquireError::NotAcquired(NotAcquired::Busy)
    );
    assert_eq!(server.metric("locks_shared"), 3);
    let log = server.dump_log(&[]);
    let modes = Vec::from_iter(log.iter().filter_map(|line| line["mode"].as_str()));
    assert_eq!(modes, ["permits:2", "shared,shared"]);
    assert_eq!(other.release("pay", token).await, Ok(Released::Released));
    assert_eq!(other.release("pay", token).await, Ok(Released::NotCurrent));
    assert_eq!(
        other.release_set(&["pay", "a"], set).await,
        Ok(Released::Released)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dismissed_set_learns_the_key_and_the_reason() {
    let server = Server::start(Options::shards(2));
    let client = connect(server.address).await;
    let keys = [
        ("seat", MaxHolders::EXCLUSIVE),
        ("event", MaxHolders::SHARED),
    ];
    let order = client.acquire_mixed(&keys, TRY).await.unwrap();
    let [buyer, refund] = [TRY.dismissible(), TRY].map(|options| {
        let client = client.clone();
        tokio::spawn(async move { client.acquire_mixed(&keys, options.wait(secs(200))).await })
    });
    server.wait_metric("waiting", 2);
    let reason = "é".repeat(32);
    assert_eq!(
        order.release_and_dismiss(&["seat"], &reason).await,
        Ok(Released::Released)
    );
    let why = NotAcquired::Dismissed {
        key: "seat".into(),
        reason: reason.into(),
    };
    assert_eq!(
        buyer.await.unwrap().unwrap_err(),
        AcquireError::NotAcquired(why)
    );
    assert!(refund.await.unwrap().is_ok());
    assert_eq!(
        (client.stats().acquires_sent, client.stats().cancels_sent),
        (3, 0)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_arguments_leave_no_lock_behind() {
    let server = Server::start(Options::in_memory());
    let client = connect(server.address).await;
    for count in [0, 65_536] {
        let result = client.acquire("k", TRY.permits(count)).await;
        assert_eq!(result.unwrap_err(), InvalidArgument::Permits(count).into());
    }
    assert_eq!(
        client.release("k", 0).await,
        Err(InvalidArgument::ZeroToken.into())
    );
    for (permits, reason, error) in [
        (1, "", InvalidArgument::Reason),
        (1, "a\u{9b}", InvalidArgument::Reason),
        (1, &"x".repeat(65), InvalidArgument::Reason),
        (65_535, "gone", InvalidArgument::NotExclusive("k".into())),
    ] {
        let ticket = client.acquire("k", TRY.permits(permits)).await.unwrap();
        assert_eq!(ticket.release_and_dismiss(reason).await, Err(error.into()));
        server.wait_metric("locks_held", 0);
    }
}
