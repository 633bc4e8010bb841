//! Tests that dropping a call triggers its cleanup immediately.

use std::sync::atomic::AtomicUsize;
use std::task::{Wake, Waker};
use std::time::Duration;

use rustls::pki_types::ServerName;
use ticketing_protocol::Reply;

use super::*;
use crate::key::Keys;
use crate::release::Permit;

#[derive(Default)]
struct Woken(AtomicUsize);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn link(jobs: &Arc<Jobs>, budget: &Arc<ReleaseBudget>) -> Link {
    let endpoint = Endpoint {
        address: "localhost:5225".into(),
        slot: None,
        server_name: ServerName::try_from("localhost").expect("a name"),
    };
    let link = Link::new(endpoint, 1, Arc::clone(budget), Arc::clone(jobs));
    link.table().on_connected(Instant::now());
    link
}

fn keys() -> Keys {
    Keys::one("k".into()).expect("a key")
}

fn acquire() -> Body {
    let attempt_started = Instant::now();
    Body::Acquire {
        keys: keys(),
        wait_s: 5,
        lease_s: 9,
        attempt_started,
        ends: attempt_started + Duration::from_secs(5),
    }
}

/// Polls a call once, encodes it, and returns its request ID.
fn written(link: &Link, call: &mut Call<'_>) -> u64 {
    let mut cx = Context::from_waker(Waker::noop());
    assert!(Pin::new(&mut *call).poll(&mut cx).is_pending());
    link.table().encode(Instant::now(), 0, &mut Vec::new());
    match call.state {
        CallState::Waiting(id) => id,
        _ => panic!("the call is not pending"),
    }
}

fn deliver(link: &Link, reply: Reply) {
    let handled = link
        .table()
        .on_reply(reply, Instant::now(), &mut Effects::default());
    assert_eq!(handled, Ok(()));
}

/// The tokens of the releases that wait for another try.
fn retried(jobs: &Jobs) -> Vec<u64> {
    let (due, _) = jobs.take_due(Instant::now() + Duration::from_secs(1));
    due.iter().map(|job| job.token).collect()
}

#[tokio::test]
async fn dropped_grant_wakes_the_writer() {
    let (jobs, budget) = (Arc::default(), Arc::default());
    let link = link(&jobs, &budget);
    let mut call = link.call(acquire(), Instant::now() + Duration::from_secs(5));
    let request_id = written(&link, &mut call);
    let writer = Arc::new(Woken::default());
    link.table().writer = Some(Waker::from(Arc::clone(&writer)));
    deliver(
        &link,
        Reply::Acquired {
            request_id,
            token: 7,
        },
    );
    assert_eq!(writer.0.load(Ordering::Relaxed), 0);
    drop(call);
    assert_eq!(writer.0.load(Ordering::Relaxed), 1);
    assert!(link.table().has_queued() && retried(&jobs).is_empty());
}

#[tokio::test]
async fn dropped_grant_is_requeued_if_the_link_is_down() {
    let (jobs, budget) = (Arc::default(), Arc::default());
    let link = link(&jobs, &budget);
    let mut call = link.call(acquire(), Instant::now() + Duration::from_secs(5));
    let request_id = written(&link, &mut call);
    deliver(
        &link,
        Reply::Acquired {
            request_id,
            token: 7,
        },
    );
    link.on_disconnected(1_000, &link.last_problem());
    drop(call);
    assert_eq!(retried(&jobs), [7]);
}

#[tokio::test]
async fn dropped_release_is_retried() {
    let (jobs, budget) = (Arc::default(), Arc::default());
    let link = link(&jobs, &budget);
    let now = Instant::now();
    let permit = Permit::take(&budget).expect("a release permit should be available");
    let job = Job::new(keys(), 7, now + Duration::from_secs(5), permit);
    let mut call = link.call(Body::Release(job), now + Duration::from_secs(2));
    let request_id = written(&link, &mut call);
    deliver(&link, Reply::Indeterminate { request_id });
    drop(call);
    assert_eq!(retried(&jobs), [7]);
    // A release is also retried if its connection fails.
    let permit = Permit::take(&budget).expect("a release permit should be available");
    let job = Job::new(keys(), 8, now + Duration::from_secs(5), permit);
    let mut call = link.call(Body::Release(job), now + Duration::from_secs(2));
    written(&link, &mut call);
    drop(call);
    link.on_disconnected(1_000, &link.last_problem());
    assert_eq!(retried(&jobs), [8]);
}
