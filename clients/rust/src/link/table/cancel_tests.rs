//! Tests for canceled requests and requests that get no reply.

use std::task::Waker;
use std::time::Duration;

use super::tests::{acquire, keys, release, table, written};
use super::*;
use crate::error::LinkError;
use crate::limits::RELEASE_ATTEMPT;

/// Builds a reply for a request ID.
type Replies = Box<dyn Fn(u64) -> Reply>;
/// A test case: the server's reply, and the tokens whose release must then be retried.
type Case = (fn(u64) -> Reply, &'static [u64]);

fn gone() -> LinkError {
    LinkError::Closed {
        address: "here".into(),
    }
}

/// Queues a release that has a waiting caller, and returns its request ID.
fn called_release(table: &mut Table, token: u64) -> u64 {
    let now = Instant::now();
    let permit = Permit::take(&table.budget).expect("a release permit should be available");
    let job = Job::new(keys("k"), token, now + RELEASE_TIMEOUT, permit);
    let by = now + RELEASE_ATTEMPT;
    let called = table.call(Body::Release(job), by, Waker::noop());
    called.expect("the connection should be up")
}

/// The tokens of the releases that are to be tried again.
fn retried(effects: &Effects) -> Vec<u64> {
    effects.jobs.iter().map(|job| job.token).collect()
}

fn cancel(table: &mut Table, id: u64) -> Effects {
    let mut effects = Effects::default();
    table.cancel(id, Instant::now(), &mut effects);
    effects
}

fn deliver(table: &mut Table, reply: Reply) -> Effects {
    let mut effects = Effects::default();
    let handled = table.on_reply(reply, Instant::now(), &mut effects);
    assert_eq!(handled, Ok(()));
    effects
}

/// The token of the first queued release.
fn queued_release(table: &mut Table) -> Option<u64> {
    let id = *table.releases.front()?;
    match &table.entry(id)?.body {
        Body::Release(job) => Some(job.token),
        Body::Acquire { .. } => None,
    }
}

fn polled(table: &mut Table, id: u64) -> CallResult {
    match table.poll(id, Waker::noop()) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the call should have completed, but is still pending"),
    }
}

#[test]
fn cancellation_releases_the_grant() {
    // Test both orders: cancel before the grant arrives, or after it arrives but is still unread.
    for cancels_first in [true, false] {
        let mut table = table();
        let request_id = acquire(&mut table, "k", 5).expect("request queued");
        written(&mut table);
        let granted = Reply::Acquired {
            request_id,
            token: 7,
        };
        if cancels_first {
            cancel(&mut table, request_id);
            deliver(&mut table, granted);
        } else {
            deliver(&mut table, granted);
            cancel(&mut table, request_id);
        }
        assert_eq!(queued_release(&mut table), Some(7));
        assert_eq!((table.len(), table.abandoned()), (1, 0));
        assert_eq!(table.counters.unwanted_grants, 1);
    }
    // If the grant's connection is down, the release is retried on another connection.
    let mut table = table();
    let request_id = acquire(&mut table, "k", 5).expect("request queued");
    written(&mut table);
    deliver(
        &mut table,
        Reply::Acquired {
            request_id,
            token: 7,
        },
    );
    table.on_disconnected(1_000, &gone(), &mut Effects::default());
    assert_eq!(retried(&cancel(&mut table, request_id)), [7]);
    assert_eq!(table.len(), 0);
}

#[test]
fn cancellation_without_a_grant_releases_nothing() {
    let mut table = table();
    let request_id = acquire(&mut table, "k", 5).expect("request queued");
    written(&mut table);
    deliver(&mut table, Reply::Busy { request_id });
    assert!(retried(&cancel(&mut table, request_id)).is_empty());
    assert_eq!((table.len(), table.has_queued()), (0, false));
}

#[test]
fn canceled_release_continues_in_the_background() {
    let mut table = table();
    // A release canceled before it is written is still sent.
    let id = called_release(&mut table, 7);
    assert!(retried(&cancel(&mut table, id)).is_empty());
    assert_eq!(written(&mut table), [id]);
    // The canceled release is retried after an Indeterminate reply, but not after Released.
    let effects = deliver(&mut table, Reply::Indeterminate { request_id: id });
    assert_eq!(retried(&effects), [7]);
    assert_eq!(table.len(), 0);
    let id = called_release(&mut table, 8);
    written(&mut table);
    cancel(&mut table, id);
    let effects = deliver(&mut table, Reply::Released { request_id: id });
    assert!(retried(&effects).is_empty() && table.len() == 0);
    assert_eq!(
        table.budget.used(),
        1,
        "only the first release, which awaits a retry, should hold a permit"
    );
}

#[test]
fn a_cancelled_release_outlives_its_connection() {
    for is_written in [true, false] {
        let mut table = table();
        let id = called_release(&mut table, 7);
        if is_written {
            written(&mut table);
        }
        cancel(&mut table, id);
        let mut effects = Effects::default();
        table.on_disconnected(1_000, &gone(), &mut effects);
        assert_eq!((retried(&effects), table.len()), (vec![7], 0));
    }
}

#[test]
fn release_canceled_after_its_reply_retries_if_needed() {
    let replies: [Case; 4] = [
        (|request_id| Reply::Indeterminate { request_id }, &[7]),
        (
            |request_id| Reply::Moved {
                request_id,
                slot: 255,
            },
            &[7],
        ),
        (|request_id| Reply::Released { request_id }, &[]),
        (|request_id| Reply::NotFound { request_id }, &[]),
    ];
    for (reply, expected) in replies {
        let mut table = table();
        let id = called_release(&mut table, 7);
        written(&mut table);
        deliver(&mut table, reply(id));
        assert_eq!(retried(&cancel(&mut table, id)), expected);
        assert_eq!(table.len(), 0);
    }
    // A lost connection also causes a retry.
    let mut table = table();
    let id = called_release(&mut table, 7);
    written(&mut table);
    table.on_disconnected(1_000, &gone(), &mut Effects::default());
    assert_eq!(retried(&cancel(&mut table, id)), [7]);
}

#[test]
fn timed_out_release_is_retried_with_its_permit() {
    for is_written in [true, false] {
        let mut table = table();
        release(&mut table, 7);
        if is_written {
            written(&mut table);
        }
        let mut effects = Effects::default();
        let later = Instant::now() + RELEASE_ATTEMPT;
        assert!(table.sweep(later, &mut effects).is_ok());
        assert_eq!(retried(&effects), [7]);
        assert_eq!(table.abandoned(), usize::from(is_written));
        assert_eq!(table.budget.used(), 1);
        drop(effects);
        assert_eq!(table.budget.used(), 0);
    }
}

#[test]
fn timeout_reports_whether_the_request_was_sent() {
    for is_written in [true, false] {
        let mut table = table();
        let id = acquire(&mut table, "k", 1).expect("request queued");
        if is_written {
            written(&mut table);
        }
        let later = Instant::now() + Duration::from_secs(1);
        assert!(table.sweep(later, &mut Effects::default()).is_ok());
        assert_eq!(
            polled(&mut table, id),
            CallResult::Expired { sent: is_written }
        );
        // A request reported as unsent must never be written later.
        assert_eq!(table.len(), usize::from(is_written));
        assert!(written(&mut table).is_empty());
    }
}

#[test]
fn close_reports_whether_the_request_was_sent() {
    for is_written in [true, false] {
        let mut table = table();
        let id = acquire(&mut table, "k", 9).expect("request queued");
        if is_written {
            written(&mut table);
        }
        table.expire_acquires(&mut Effects::default());
        assert_eq!(
            polled(&mut table, id),
            CallResult::Expired { sent: is_written }
        );
    }
}

#[test]
fn partly_written_request_counts_as_sent() {
    let frame = 14;
    for (sent_bytes_max, lost) in [(0, 0), (1, 1), (frame, 1), (frame + 1, 2), (2 * frame, 2)] {
        let mut table = table();
        let ids = [(); 3].map(|()| acquire(&mut table, "k", 5).expect("request queued"));
        written(&mut table);
        table.on_disconnected(sent_bytes_max, &gone(), &mut Effects::default());
        let results = ids.map(|id| polled(&mut table, id));
        for (turn, result) in results.into_iter().enumerate() {
            let expected = match turn < lost {
                true => CallResult::Lost(gone()),
                false => CallResult::NotSent,
            };
            assert_eq!(result, expected, "{sent_bytes_max} bytes, request {turn}");
        }
        assert_eq!(table.counters.lost, lost as u64);
    }
}

/// Checks every request and reply combination against the protocol reference.
#[test]
fn rejects_replies_of_the_wrong_kind() {
    let replies: Vec<(&str, Replies)> = {
        use ticketing_protocol::ErrorCode::*;
        let error =
            |code| -> Replies { Box::new(move |request_id| Reply::Error { request_id, code }) };
        vec![
            (
                "A",
                Box::new(|request_id| Reply::Acquired {
                    request_id,
                    token: 5,
                }),
            ),
            (
                "S",
                Box::new(|request_id| Reply::SetAcquired {
                    request_id,
                    token: 5,
                }),
            ),
            ("R", Box::new(|request_id| Reply::Released { request_id })),
            (
                "G",
                Box::new(|request_id| Reply::SetReleased { request_id }),
            ),
            ("N", Box::new(|request_id| Reply::NotFound { request_id })),
            ("T", Box::new(|request_id| Reply::TimedOut { request_id })),
            ("B", Box::new(|request_id| Reply::Busy { request_id })),
            (
                "M",
                Box::new(|request_id| Reply::Moved {
                    request_id,
                    slot: 255,
                }),
            ),
            (
                "I",
                Box::new(|request_id| Reply::Indeterminate { request_id }),
            ),
            ("1", error(BadKey)),
            ("2", error(BadLease)),
            ("3", error(NotActive)),
            ("4", error(NoLeader)),
            ("5", error(BadKeySet)),
            ("6", error(GroupMismatch)),
            ("7", error(BadToken)),
        ]
    };
    let allowed = [
        (false, false, "ATBMI1234"),
        (true, false, "STBMI12345"),
        (false, true, "RNMI13467"),
        (true, true, "GNMI134567"),
    ];
    for (is_set, is_release, allowed) in allowed {
        // The same replies must be accepted whether or not a caller is still waiting for them.
        for owner in [Owner::Caller, Owner::Library, Owner::Abandoned] {
            for (name, reply) in &replies {
                let mut table = table();
                let keys = match is_set {
                    true => Keys::set(&["a", "b"]).expect("a set"),
                    false => keys("k"),
                };
                let now = Instant::now();
                let body = if is_release {
                    let permit =
                        Permit::take(&table.budget).expect("a release permit should be available");
                    Body::Release(Job::new(keys, 5, now + RELEASE_TIMEOUT, permit))
                } else {
                    Body::Acquire {
                        keys,
                        wait_s: 5,
                        lease_s: 9,
                        attempt_started: now,
                        ends: now + Duration::from_secs(5),
                    }
                };
                let by = now + Duration::from_secs(5);
                let id = table
                    .call(body, by, Waker::noop())
                    .expect("the connection should be up");
                written(&mut table);
                match owner {
                    Owner::Caller => {}
                    Owner::Library => {
                        table.entry(id).expect("the request should exist").owner = owner
                    }
                    Owner::Abandoned => table.abandon(id),
                }
                let taken = table.on_reply(reply(id), now, &mut Effects::default());
                let expected = match allowed.contains(name) {
                    true => Ok(()),
                    false => Err(Fault::WrongKind(id)),
                };
                let what = (is_set, is_release, owner, name);
                assert_eq!(taken, expected, "{what:?}");
            }
        }
    }
}
