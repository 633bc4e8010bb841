//! The timing hook and the warning about short leases.

use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ticketing_client::{Client, Outcome};
use ticketing_harness::fake::{Action, FakeServer, grant_all};
use ticketing_harness::{TIMEOUT, millis, secs, time_limit};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{acquire, connect};

/// Captures log output.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().expect("lock mutex").clone()).expect("valid string")
    }
}

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().expect("lock mutex").extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn warns_once_about_a_short_lease() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_writer(move || writer.clone())
        .with_ansi(false)
        .with_max_level(tracing::Level::WARN)
        .finish();
    let _guard = tracing::subscriber::set_default(subscriber);
    let fake = FakeServer::single(grant_all()).await;
    let client = connect(fake.address).await;
    let warnings = || log.text().matches("shorter than wait + min_work").count();
    let attempt = async |wait, lease, work| client.acquire("k", wait, lease, work).await.map(drop);
    for (wait, lease, work) in [
        (secs(2), secs(3), secs(1)),
        (secs(0), secs(2), secs(1)),
        (secs(2), secs(30), millis(10)),
    ] {
        attempt(wait, lease, work).await.expect("acquired");
        assert_eq!(warnings(), 0, "{wait:?} {lease:?} {work:?}");
    }
    // The lease is now 1 ms shorter than `wait + min_work`, which must be warned about only once.
    for _ in 0..3 {
        attempt(secs(2), secs(3), millis(1_001))
            .await
            .expect("acquired");
        assert_eq!(warnings(), 1, "{}", log.text());
    }
    let text = log.text();
    assert!(
        text.contains("wait_s=2") && text.contains("lease_s=3"),
        "{text}"
    );
    // The warning is logged once per client, so a second client logs it again.
    let other = connect(fake.address).await;
    let held = other.acquire("k", secs(9), secs(3), secs(1)).await;
    drop(held.expect("acquired"));
    assert_eq!(warnings(), 2);
}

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
    let set = client.acquire_set(&["a", "b"], secs(1), secs(30), secs(1));
    drop(set.await.expect("acquired"));
    let silent = client.acquire("silent", secs(1), secs(30), secs(1)).await;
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
