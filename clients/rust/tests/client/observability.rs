//! The timing hook.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ticketing_client::{AcquireOptions, Client, Outcome};
use ticketing_harness::fake::{Action, FakeServer, grant_all};
use ticketing_harness::{TIMEOUT, millis, secs, time_limit};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::acquire;

#[tokio::test]
async fn timing_hook_reports_outcome_and_duration() {
    let pause = millis(120);
    let fake = FakeServer::single(move |received| match (received.kind, &*received.keys[0]) {
        (RequestKind::Acquire, "busy") => Action::reply(Reply::Busy {
            request_id: received.id,
        }),
        (RequestKind::Acquire, "unknown") => Action::reply(Reply::Indeterminate {
            request_id: received.id,
        }),
        (RequestKind::Acquire, "silent") => Action::Ignore,
        (RequestKind::Release, "past") => Action::reply(Reply::NotFound {
            request_id: received.id,
        }),
        _ => grant_all()(received),
    })
    .await;
    let timings = Arc::new(Mutex::new(Vec::<(Outcome, Duration)>::new()));
    let hooked = Arc::clone(&timings);
    let client = Client::single(fake.address.to_string())
        .on_timing(move |outcome, elapsed| {
            hooked.lock().expect("lock mutex").push((outcome, elapsed));
        })
        .connect()
        .expect("valid config");
    client.ready(TIMEOUT).await.expect("ready");
    for key in ["k", "past"] {
        let ticket = acquire(&client, key).await.expect("acquired");
        let _ = ticket.release().await;
    }
    for key in ["busy", "unknown", "no key"] {
        assert!(acquire(&client, key).await.is_err());
    }
    let set = client.acquire_set(&["a", "b"], AcquireOptions::lease(secs(30)).wait(secs(1)));
    drop(set.await.expect("acquired"));
    let silent = client
        .acquire("silent", AcquireOptions::lease(secs(30)).wait(secs(1)))
        .await;
    assert!(silent.is_err());
    // A canceled acquire must not add an entry to `timings`.
    let dropped = tokio::time::timeout(pause, acquire(&client, "silent"));
    assert!(dropped.await.is_err());
    let timings = timings.lock().expect("lock mutex").clone();
    let outcomes: Vec<_> = timings
        .iter()
        .map(|(outcome, _)| outcome.as_str())
        .collect();
    assert_eq!(
        outcomes,
        [
            "granted",
            "released",
            "granted",
            "not_current",
            "not_acquired",
            "indeterminate",
            "granted",
            "indeterminate"
        ]
    );
    let (last, quick) = timings.split_last().expect("not empty");
    assert!(
        last.1 >= secs(1) && last.1 < time_limit(secs(2)),
        "{last:?}"
    );
    assert!(
        quick
            .iter()
            .all(|(_, elapsed)| *elapsed < time_limit(secs(1))),
        "{quick:?}"
    );
}
