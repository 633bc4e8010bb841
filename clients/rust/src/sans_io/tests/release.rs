//! Releases, Cancels and closing.

use super::*;

#[test]
fn unsent_release_is_reported_as_not_connected() {
    let mut s = Script::single();
    s.core.release_in_background(s.now, key(), 7);
    (0..2).for_each(|link| s.disconnect(link));
    s.advance(secs(5));
    let Some(Event::Released(_, Err(ReleaseError::Unconfirmed(why)))) = s.events().pop() else {
        panic!("expected a failed release")
    };
    assert!(matches!(why, Unconfirmed::NotConnected(_)), "{why}");
}

#[test]
fn release_follows_the_leader_and_reports_that_it_was_retried() {
    let mut s = Script::cluster(Recovery::Cancel);
    let id = s.core.release(s.now, key(), 7).unwrap();
    s.expect_release(0, 7);
    s.elect(1, 2);
    let request_id = s.expect_release(1, 7);
    s.reply(1, Reply::NotFound { request_id });
    assert_eq!(
        s.events(),
        [Event::Released(id, Ok(Released::NotCurrentAfterRetry))]
    );
}

#[test]
fn releases_are_sent_before_acquires() {
    let mut s = Script::single();
    s.acquire(secs(10));
    s.core.release_in_background(s.now, key(), 7);
    assert!(matches!(
        s.sent(0)[..],
        [ExtRequest::V3(_), ExtRequest::Acquire(_)]
    ));
}

#[test]
fn releases_and_cancels_share_one_limit() {
    let mut s = Script::single();
    let id = s.acquire(secs(10));
    s.expect_attempt(0);
    for _ in 0..RELEASES_MAX {
        s.core.release(s.now, key(), 7).unwrap();
    }
    assert_eq!(s.core.release(s.now, key(), 7), Err(Unconfirmed::QueueFull));
    s.core.cancel(id);
    let stats = s.core.stats();
    assert_eq!(
        (stats.releases_pending, stats.releases_dropped),
        (RELEASES_MAX, 1)
    );
}

#[test]
fn cancel_follows_its_acquire_and_then_the_leader() {
    let mut s = Script::cluster(Recovery::Resume);
    s.disconnect(0);
    let id = s.acquire(secs(10));
    s.expect_attempt(1);
    s.advance(millis(100));
    s.connect(0, 1, 0);
    s.core.cancel(id);
    assert_eq!(s.sent(0), []);
    let request_id = s.expect_cancel(1, id);
    s.reply(1, moved(request_id, 0));
    s.advance(millis(10));
    s.expect_cancel(0, id);
}

#[test]
fn cancel_outlasts_an_outage_but_not_five_seconds_with_a_leader() {
    let mut s = Script::cluster(Recovery::Cancel);
    let id = s.acquire(secs(10));
    s.expect_attempt(0);
    s.disconnect(0);
    s.disconnect(2);
    for _ in 0..100 {
        let request_id = s.expect_cancel(1, id);
        s.reply(1, moved(request_id, SLOT_UNKNOWN));
        s.advance(millis(200));
    }
    s.elect(1, 2);
    for _ in 0..25 {
        let request_id = s.expect_cancel(1, id);
        s.reply(1, Reply::Indeterminate { request_id });
        s.advance(millis(200));
    }
    assert_eq!((s.sent(1), s.core.stats().releases_dropped), (vec![], 1));
}

#[test]
fn close_waits_up_to_five_seconds_for_cancels() {
    for is_answered in [false, true] {
        let mut s = Script::single();
        let id = s.acquire(secs(10));
        s.expect_attempt(0);
        s.acquire(secs(10));
        s.core.close(s.now);
        let sent = AcquireError::Indeterminate(Unknown::Closed);
        let unsent = AcquireError::NotAcquired(NotAcquired::Closed);
        assert_eq!(s.results(), [Err(sent), Err(unsent)]);
        let request_id = s.expect_cancel(0, id);
        if is_answered {
            s.reply(0, ExtReply::Cancelled { request_id });
        }
        s.advance(millis(4_999));
        assert_eq!(s.core.is_stopped(), is_answered);
        s.advance(millis(1));
        assert_eq!(s.events().pop(), Some(Event::Stopped));
    }
}
