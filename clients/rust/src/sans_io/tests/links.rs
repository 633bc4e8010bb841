//! Heartbeats, reconnects, leader tracking and backpressure.

use super::*;
use crate::limits::{IN_FLIGHT_MAX, IN_FLIGHT_RELEASE_RESERVE, WRITE_CHUNK};

#[test]
fn silence_counts_only_while_requests_are_outstanding() {
    let mut s = Script::single();
    assert_eq!(s.core.next_timeout(), None);
    s.advance(secs(60));
    s.acquire(secs(10));
    s.expect_attempt(0);
    // An incomplete frame does not keep the connection alive.
    s.core.received(s.now, 0, b"B\0");
    s.advance(millis(2_999));
    assert_eq!((s.events(), s.sent(0)), (vec![], vec![ExtRequest::Ping]));
    assert_eq!(s.sent(1), [ExtRequest::Ping]);
    s.reply(1, ExtReply::Pong);
    s.advance(millis(1));
    assert!(matches!(
        s.events()[..],
        [Event::Down(0, LinkError::Silent { .. })]
    ));
    assert!(
        matches!(s.sent(1)[..], [ExtRequest::Ping, ExtRequest::Acquire(it)] if it.attempt == 2)
    );
}

#[test]
fn idle_link_closes_with_a_silent_one_unless_it_answers_the_probe() {
    for is_alive in [false, true] {
        let mut s = Script::single();
        s.advance(secs(60));
        s.acquire(secs(10));
        s.expect_attempt(0);
        for tick in 1..=5 {
            s.advance(millis(500));
            assert_eq!(s.sent(1).len(), usize::from(tick > 1));
            if is_alive && tick > 1 {
                s.reply(1, ExtReply::Pong);
            }
        }
        s.advance(millis(500));
        assert_eq!(s.core.stats().links_up, usize::from(is_alive));
    }
}

#[test]
fn pings_when_either_direction_is_quiet() {
    for is_sending in [false, true] {
        let mut s = Script::single();
        s.acquire(secs(10));
        s.expect_attempt(0);
        s.advance(millis(499));
        if is_sending {
            s.acquire(secs(10));
            s.expect_attempt(0);
        } else {
            s.reply(0, ExtReply::Pong);
        }
        s.advance(millis(1));
        assert_eq!(s.sent(0), [ExtRequest::Ping]);
    }
}

#[test]
fn unanswered_hello_closes_the_connection() {
    let mut s = Script::single();
    s.disconnect(0);
    s.advance(millis(100));
    s.core.connected(s.now, 0, SLOT_UNKNOWN);
    s.advance(secs(3));
    assert!(matches!(
        s.events().pop(),
        Some(Event::Down(0, LinkError::Silent { .. }))
    ));
}

#[test]
fn redials_every_100_ms_only_while_acquires_are_pending() {
    let mut s = Script::single();
    let id = s.acquire(secs(10));
    for round in 0..10 {
        if round == 9 {
            s.core.cancel(id);
        }
        s.disconnect(0);
        s.advance(millis(100));
        assert_eq!(
            s.events().contains(&Event::Connect(0, "node:1".into())),
            round < 9
        );
    }
}

#[test]
fn notice_ends_a_pause_even_if_it_precedes_the_redirect() {
    let mut s = Script::cluster(Recovery::Cancel);
    s.acquire(secs(10));
    let request_id = s.expect_attempt(0).request_id;
    s.reply(0, moved(request_id, 1));
    assert_eq!(s.sent(1), []);
    s.elect(1, 2);
    let request_id = s.expect_attempt(1).request_id;
    s.elect(2, 3);
    s.reply(1, moved(request_id, 0));
    s.expect_attempt(2);
}

#[test]
fn ignores_old_terms_and_undecided_elections() {
    let mut s = Script::cluster(Recovery::Resume);
    s.elect(1, 5);
    s.acquire(secs(10));
    s.expect_attempt(1);
    s.elect(0, 4);
    s.reply(
        2,
        ExtReply::Leader {
            term: 6,
            slot: SLOT_UNKNOWN,
        },
    );
    assert!(s.core.links()[1].is_leader);
    assert!((0..3).all(|link| s.sent(link).is_empty()));
    // After losing every connection, the client accepts a lower term.
    (0..3).for_each(|link| s.disconnect(link));
    s.advance(millis(100));
    s.connect(2, 1, 2);
    assert!(s.core.links()[2].is_leader);
}

#[test]
fn limits_write_size_and_unanswered_requests() {
    let mut s = Script::single();
    for _ in 0..=IN_FLIGHT_MAX {
        s.acquire(secs(10));
    }
    let mut out = Vec::new();
    s.core.transmit(s.now, 0, &mut out);
    assert!((WRITE_CHUNK..WRITE_CHUNK + 64).contains(&out.len()));
    s.sent(0);
    assert_eq!(s.core.stats().acquires_sent, IN_FLIGHT_MAX as u64);
    for _ in 0..=IN_FLIGHT_RELEASE_RESERVE {
        s.core.release_in_background(s.now, key(), 7);
    }
    assert_eq!(s.sent(0).len(), IN_FLIGHT_RELEASE_RESERVE);
}
