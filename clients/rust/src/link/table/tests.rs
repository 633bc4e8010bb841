use std::task::Waker;
use std::time::Duration;

use ticketing_protocol::{Parsed, parse_request};

use super::*;
use crate::error::LinkError;
use crate::limits::{OVERDUE_TIMEOUT, RELEASES_MAX, SILENCE_TIMEOUT, WRITE_CHUNK};
use crate::link::request::wait_to_send;

pub(super) fn table() -> Table {
    let mut table = Table::new(Mode::Single, 1, Arc::new(ReleaseBudget::default()));
    table.on_connected(Instant::now());
    table
}

pub(super) fn keys(key: &str) -> Keys {
    Keys::one(key.into()).expect("a key")
}

pub(super) fn acquire(table: &mut Table, key: &str, wait_s: u8) -> Result<u64, CallResult> {
    let attempt_started = Instant::now();
    let ends = attempt_started + Duration::from_secs(u64::from(wait_s));
    let body = Body::Acquire {
        keys: keys(key),
        wait_s,
        lease_s: 9,
        attempt_started,
        ends,
    };
    table.call(body, ends, Waker::noop())
}

pub(super) fn release(table: &mut Table, token: u64) {
    let now = Instant::now();
    let permit = Permit::take(&table.budget).expect("a release permit should be available");
    let job = Job::new(keys("k"), token, now + RELEASE_TIMEOUT, permit);
    table
        .release(job, now)
        .expect("the connection should be up");
}

/// Encodes the queued requests and returns their IDs.
pub(super) fn written(table: &mut Table) -> Vec<u64> {
    let mut bytes = Vec::new();
    table.encode(Instant::now(), 0, &mut bytes);
    let (mut ids, mut at) = (Vec::new(), 0);
    while let Parsed::Frame { request, consumed } = parse_request(&bytes[at..]) {
        ids.push(request.expect("a valid request").request_id());
        at += consumed;
    }
    ids
}

#[test]
fn releases_are_written_before_acquires_and_each_in_order() {
    let mut table = table();
    let a = acquire(&mut table, "a", 5).expect("request queued");
    release(&mut table, 7);
    let b = acquire(&mut table, "b", 5).expect("request queued");
    release(&mut table, 8);
    let ids = written(&mut table);
    assert_eq!((ids.len(), &ids[2..]), (4, &[a, b][..]));
    assert!(!table.has_queued());
}

#[test]
fn reused_slot_gets_a_new_id() {
    let mut table = table();
    let mut effects = Effects::default();
    let first = acquire(&mut table, "k", 5).expect("request queued");
    written(&mut table);
    let busy = |request_id| Reply::Busy { request_id };
    let now = Instant::now();
    assert_eq!(table.on_reply(busy(first), now, &mut effects), Ok(()));
    let again = table.on_reply(busy(first), now, &mut effects);
    assert_eq!(
        again,
        Err(Fault::UnknownRequest(first)),
        "a duplicate reply should be rejected"
    );
    assert!(table.poll(first, Waker::noop()).is_ready());
    let second = acquire(&mut table, "k", 5).expect("request queued");
    assert!(slot_of(first) == slot_of(second) && first != second);
    let early = table.on_reply(busy(second), now, &mut effects);
    assert_eq!(
        early,
        Err(Fault::UnknownRequest(second)),
        "a reply to an unsent request should be rejected"
    );
    written(&mut table);
    let late = table.on_reply(busy(first), now, &mut effects);
    assert_eq!(late, Err(Fault::UnknownRequest(first)));
}

#[test]
fn tags_skip_zero_when_they_wrap() {
    let mut table = table();
    table.last_tag = u32::MAX - 1;
    let last = acquire(&mut table, "k", 5).expect("request queued");
    let wrapped = acquire(&mut table, "k", 5).expect("request queued");
    assert_eq!((tag_of(last), tag_of(wrapped)), (u32::MAX, 1));
}

#[test]
fn limits_abandoned_requests() {
    let mut table = table();
    let mut effects = Effects::default();
    let mut ids = Vec::new();
    for _ in 0..ABANDONED_MAX {
        let id = acquire(&mut table, "k", 5).expect("acquires should be accepted below the limit");
        written(&mut table);
        table.cancel(id, Instant::now(), &mut effects);
        ids.push(id);
    }
    assert_eq!(table.abandoned(), ABANDONED_MAX);
    assert_eq!(acquire(&mut table, "k", 5), Err(CallResult::Full));
    // Reaching `ABANDONED_MAX` blocks only acquires; a release is still accepted.
    release(&mut table, 7);
    let timed_out = Reply::TimedOut { request_id: ids[0] };
    table
        .on_reply(timed_out, Instant::now(), &mut effects)
        .expect("the reply should match its request");
    assert!(acquire(&mut table, "k", 5).is_ok());
}

#[test]
fn limits_pending_releases() {
    let budget = Arc::new(ReleaseBudget::default());
    let held: Vec<_> = (0..RELEASES_MAX)
        .map(|_| Permit::take(&budget).expect("a release permit should be available"))
        .collect();
    assert!(Permit::take(&budget).is_none());
    assert_eq!((budget.used(), budget.dropped()), (RELEASES_MAX, 1));
    drop(held);
    assert!(Permit::take(&budget).is_some() && budget.used() == 0);
}

#[test]
fn canceled_requests_do_not_pile_up() {
    let mut table = table();
    let mut effects = Effects::default();
    let kept = acquire(&mut table, "kept", 5).expect("request queued");
    for _ in 0..100_000 {
        let id = acquire(&mut table, "k", 5).expect("request queued");
        table.cancel(id, Instant::now(), &mut effects);
    }
    assert!(table.acquires.len() < 256, "{}", table.acquires.len());
    assert_eq!((table.len(), table.abandoned()), (1, 0));
    assert_eq!(written(&mut table), [kept]);
}

#[test]
fn limits_write_size() {
    let mut table = table();
    let count = WRITE_CHUNK / 16;
    for _ in 0..count {
        acquire(&mut table, "a-key-of-some-length", 5).expect("request queued");
    }
    let mut bytes = Vec::new();
    table.encode(Instant::now(), 0, &mut bytes);
    assert!(bytes.len() >= WRITE_CHUNK && bytes.len() < WRITE_CHUNK + 64);
    assert!(table.has_queued());
}

#[test]
fn disconnect_separates_sent_from_unsent() {
    let mut table = table();
    let ids: Vec<u64> = (0..4)
        .map(|_| acquire(&mut table, "k", 5).expect("request queued"))
        .collect();
    written(&mut table);
    let queued = acquire(&mut table, "k", 5).expect("request queued");
    let frame = 14;
    let reason = LinkError::Closed {
        address: "here".into(),
    };
    // Disconnect after sending all of the first request and one byte of the second.
    table.on_disconnected(frame + 1, &reason, &mut Effects::default());
    let mut result = |id| match table.poll(id, Waker::noop()) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the disconnect should have completed the call"),
    };
    assert_eq!(result(ids[0]), CallResult::Lost(reason.clone()));
    assert_eq!(result(ids[1]), CallResult::Lost(reason.clone()));
    for id in [ids[2], ids[3], queued] {
        assert_eq!(result(id), CallResult::NotSent);
    }
}

#[test]
fn a_wait_held_up_locally_is_rounded_down() {
    let attempt_started = Instant::now();
    let ends = attempt_started + Duration::from_secs(5);
    let after = |millis| {
        wait_to_send(
            5,
            attempt_started,
            ends,
            attempt_started + Duration::from_millis(millis),
        )
    };
    assert_eq!([after(0), after(25), after(26), after(1_000)], [5, 5, 4, 4]);
    assert_eq!([after(1_001), after(4_001), after(9_000)], [3, 0, 0]);
}

#[test]
fn overdue_reply_closes_the_connection() {
    let start = Instant::now();
    let sent = |heard_until: Duration| {
        let mut table = table();
        let ends = start + Duration::from_secs(1);
        let body = Body::Acquire {
            keys: keys("k"),
            wait_s: 1,
            lease_s: 9,
            attempt_started: start,
            ends,
        };
        let id = table
            .call(body, ends, Waker::noop())
            .expect("request queued");
        table.encode(start, 0, &mut Vec::new());
        table.cancel(id, start, &mut Effects::default());
        table.heard(start + heard_until);
        table
    };
    let sweep = |table: &mut Table, after: Duration| {
        table.sweep_at = Some(start);
        table.sweep(start + after, &mut Effects::default())
    };
    let due = Duration::from_secs(1);
    let tick = Duration::from_millis(1);
    let mut silent = sent(Duration::ZERO);
    assert_eq!(sweep(&mut silent, due + SILENCE_TIMEOUT - tick), Ok(false));
    assert_eq!(sweep(&mut silent, due + SILENCE_TIMEOUT), Err(Dead));
    // While the server keeps sending data, the client waits longer for an overdue reply, but no
    // longer than `OVERDUE_TIMEOUT`.
    let mut speaking = sent(due + SILENCE_TIMEOUT);
    assert_eq!(
        sweep(&mut speaking, due + SILENCE_TIMEOUT * 2 - tick),
        Ok(false)
    );
    assert_eq!(sweep(&mut speaking, due + SILENCE_TIMEOUT * 2), Err(Dead));
    let mut forgetful = sent(due + OVERDUE_TIMEOUT);
    assert_eq!(
        sweep(&mut forgetful, due + OVERDUE_TIMEOUT - tick),
        Ok(false)
    );
    assert_eq!(sweep(&mut forgetful, due + OVERDUE_TIMEOUT), Err(Dead));
}
