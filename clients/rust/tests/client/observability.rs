//! What a client tells those who watch it: durations, and the warning about leases that are too short.

use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ticketing_client::{Client, Outcome};
use ticketing_harness::fake::{Action, FakeServer, grant_all};
use ticketing_harness::{TIMEOUT, millis, secs};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{acquire, client_of};

/// What was logged.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().expect("not poisoned").clone()).expect("text")
    }
}

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0
            .lock()
            .expect("not poisoned")
            .extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_lease_shorter_than_wait_and_work_is_warned_of_once() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_writer(move || writer.clone())
        .with_ansi(false)
        .with_max_level(tracing::Level::WARN)
        .finish();
    let _logged = tracing::subscriber::set_default(subscriber);
    let fake = FakeServer::single(grant_all()).await;
    let client = client_of(fake.address).await;
    let warnings = || log.text().matches("shorter than wait + work").count();
    let ask = async |wait, lease, work| client.acquire("k", wait, lease, work).await.map(drop);
    for (wait, lease, work) in [
        (secs(2), secs(3), secs(1)),
        (secs(0), secs(2), secs(1)),
        (secs(2), secs(30), millis(10)),
    ] {
        ask(wait, lease, work).await.expect("acquired");
        assert_eq!(warnings(), 0, "{wait:?} {lease:?} {work:?}");
    }
    // A millisecond too short; and not said again and again.
    for _ in 0..3 {
        ask(secs(2), secs(3), millis(1_001))
            .await
            .expect("acquired");
        assert_eq!(warnings(), 1, "{}", log.text());
    }
    let text = log.text();
    assert!(
        text.contains("wait_s=2") && text.contains("lease_s=3"),
        "{text}"
    );
    // Another client's misuse is its own.
    let other = client_of(fake.address).await;
    let held = other.acquire("k", secs(9), secs(3), secs(1)).await;
    drop(held.expect("acquired"));
    assert_eq!(warnings(), 2);
}

#[tokio::test]
async fn the_hook_is_told_how_each_call_ended_and_how_long_it_took() {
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
    let told = Arc::new(Mutex::new(Vec::<(Outcome, Duration)>::new()));
    let hooked = Arc::clone(&told);
    let client = Client::single(fake.address.to_string())
        .on_timing(move |outcome, took| {
            hooked.lock().expect("not poisoned").push((outcome, took));
        })
        .connect()
        .expect("a valid configuration");
    client.ready(TIMEOUT).await.expect("ready");
    for key in ["k", "past"] {
        let ticket = acquire(&client, key).await.expect("acquired");
        let _ = ticket.release().await;
    }
    for key in ["busy", "unknown", "no key"] {
        assert!(acquire(&client, key).await.is_err());
    }
    let set = client.acquire_set(&["a", "b"], secs(1), secs(30), secs(1));
    drop(set.await.expect("acquired"));
    let silent = client.acquire("silent", secs(1), secs(30), secs(1)).await;
    assert!(silent.is_err());
    // A future that is dropped has no duration.
    let dropped = tokio::time::timeout(pause, acquire(&client, "silent"));
    assert!(dropped.await.is_err());
    let told = told.lock().expect("not poisoned").clone();
    let outcomes: Vec<_> = told.iter().map(|(outcome, _)| outcome.as_str()).collect();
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
    let (last, quick) = told.split_last().expect("some");
    assert!(last.1 >= secs(1) && last.1 < secs(2), "{last:?}");
    assert!(quick.iter().all(|(_, took)| *took < secs(1)), "{quick:?}");
}
