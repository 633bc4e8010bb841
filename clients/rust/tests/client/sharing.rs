//! Modes, dismissal and release by token, against a real server.

use ticketing_client::{AcquireError, AcquireOptions, LockLost, NotAcquired, Released};
use ticketing_harness::{Options, Server, TIMEOUT, eventually};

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
        AcquireError::NotAcquired(NotAcquired::Held)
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
async fn a_scope_can_dismiss() {
    let server = Server::start(Options::shards(2));
    let client = connect(server.address).await;
    let ticket = client.acquire("a", TRY).await.unwrap();
    let set = client.acquire_set(&["b", "c"], TRY).await.unwrap();
    let wait = async |key| {
        let options = TRY.wait(TIMEOUT).dismissible();
        client.acquire(key, options).await.map(drop)
    };
    let sell_out = async {
        eventually("all wait", || server.metric("waiting") == 3).await;
        let single = ticket.scope(async |ticket| {
            assert!(ticket.dismiss_on_release("").is_err());
            Ok::<_, LockLost>(ticket.dismiss_on_release("sold out"))
        });
        single.await.unwrap().unwrap();
        let both = set.scope(async |set| Ok::<_, LockLost>(set.dismiss_on_release(&["c"], "gone")));
        both.await.unwrap().unwrap();
    };
    let (a, b, c, ()) = tokio::join!(wait("a"), wait("b"), wait("c"), sell_out);
    let reasons = [a, b, c].map(|result| match result {
        Err(AcquireError::NotAcquired(NotAcquired::Dismissed { reason, .. })) => reason.to_string(),
        other => format!("{other:?}"),
    });
    assert_eq!(reasons, ["sold out", "Ok(())", "gone"]);
}
