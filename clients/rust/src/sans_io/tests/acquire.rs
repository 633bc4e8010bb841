//! Attempts, the safety rule and leases.

use super::*;

#[test]
fn resumes_oldest_first_with_sequence_and_remaining_wait() {
    let mut s = Script::cluster(Recovery::Resume);
    let mut expected = Vec::new();
    for arrival in 0..10_000 {
        s.acquire(secs(10));
        let first = s.expect_attempt(0);
        let sequence = Sequence { term: 1, arrival };
        s.reply(
            0,
            ExtReply::Queued {
                request_id: first.request_id,
                sequence,
                position: ticketing_protocol::extension::Position {
                    ahead: 0,
                    wait_ms: None,
                },
            },
        );
        expected.push((first.acquire_id, 2, Some(sequence), 9_900));
    }
    s.advance(millis(100));
    s.elect(1, 2);
    let resumed = s.sent(1).into_iter().map(|frame| match frame {
        ExtRequest::Acquire(it) => (it.acquire_id, it.attempt, it.sequence, it.wait_ms),
        other => panic!("{other:?}"),
    });
    assert!(resumed.eq(expected));
    assert_eq!(s.results(), []);
}

#[test]
fn keeps_the_first_sequence_number_through_redirects() {
    let mut s = Script::cluster(Recovery::Cancel);
    s.acquire(secs(10));
    for term in [1, 2] {
        let request_id = s.expect_attempt(0).request_id;
        let sequence = Sequence { term, arrival: 5 };
        s.reply(
            0,
            ExtReply::Queued {
                request_id,
                sequence,
                position: ticketing_protocol::extension::Position {
                    ahead: 0,
                    wait_ms: None,
                },
            },
        );
        s.reply(0, moved(request_id, 0));
        s.advance(millis(10));
    }
    assert_eq!(s.expect_attempt(0).sequence.unwrap().term, 1);
}

#[test]
fn releases_the_grant_of_an_older_attempt_by_token() {
    let mut s = Script::cluster(Recovery::Resume);
    s.acquire(secs(10));
    let first = s.expect_attempt(0);
    s.elect(1, 2);
    let second = s.expect_attempt(1);
    s.grant(0, first.request_id, 7);
    assert_eq!(s.results(), []);
    s.expect_release(1, 7);
    s.grant(1, second.request_id, 8);
    assert_eq!(s.results(), [Ok(8)]);
    assert!(!s.core.cancel(first.acquire_id));
    assert_eq!(s.sent(1), []);
}

#[test]
fn releases_a_grant_that_arrives_after_cancel() {
    let mut s = Script::cluster(Recovery::Resume);
    let id = s.acquire(secs(10));
    let attempt = s.expect_attempt(0);
    assert!(s.core.cancel(id));
    s.expect_cancel(0, id);
    s.grant(0, attempt.request_id, 7);
    assert_eq!(s.results(), []);
    s.expect_release(0, 7);
}

#[test]
fn injected_bugs_break_the_safety_rule() {
    let older = releases_the_grant_of_an_older_attempt_by_token as fn();
    for (bug, test) in [
        (bug::AcceptsOlderAttempt, older),
        (bug::ReturnsGrantByCancel, older),
        (
            bug::AcceptsAfterCancel,
            releases_a_grant_that_arrives_after_cancel,
        ),
    ] {
        bug.inject();
        assert!(std::panic::catch_unwind(test).is_err(), "{bug:?}");
    }
}

#[test]
fn accepts_a_grant_that_arrives_before_the_resume_is_sent() {
    let mut s = Script::cluster(Recovery::Resume);
    s.acquire(secs(10));
    let first = s.expect_attempt(0);
    s.elect(1, 2);
    s.grant(0, first.request_id, 7);
    assert_eq!(s.results(), [Ok(7)]);
    assert_eq!(s.sent(1), []);
}

#[test]
fn lease_counts_from_the_latest_send_plus_its_queue_time() {
    let mut s = Script::cluster(Recovery::Resume);
    s.acquire(secs(120));
    s.expect_attempt(0);
    s.idle(0, 1);
    s.elect(1, 2);
    let request_id = s.expect_attempt(1).request_id;
    s.idle(1, 21);
    s.reply(
        1,
        ExtReply::Acquired {
            request_id,
            token: 7,
            queued_ms: 20_000,
        },
    );
    let Some(Event::Acquired(_, Ok(grant))) = s.events().pop() else {
        panic!("expected a grant")
    };
    assert_eq!(grant.valid_until, millis(1_000 + 19_980 + 2_000));
}

#[test]
fn without_resume_the_old_leader_has_250_ms_to_reply() {
    let mut s = Script::cluster(Recovery::Cancel);
    let [answered, lost] = [(); 2].map(|()| {
        s.acquire(secs(10));
        s.expect_attempt(0)
    });
    s.elect(1, 2);
    s.advance(millis(249));
    s.grant(0, answered.request_id, 7);
    assert_eq!((s.results(), s.sent(1)), (vec![Ok(7)], vec![]));
    s.advance(millis(1));
    assert_eq!(
        s.results(),
        [Err(AcquireError::Indeterminate(Unknown::LeaderChanged))]
    );
    s.expect_cancel(1, lost.acquire_id);
}

#[test]
fn backlog_postpones_a_deadline_for_a_limited_time_and_is_not_silence() {
    let mut s = Script::cluster(Recovery::Cancel);
    let [answered, _] = [(); 2].map(|()| {
        s.acquire(secs(1));
        s.expect_attempt(0)
    });
    let fall_behind = |s: &mut Script, seconds: u32| {
        for _ in 0..100 * seconds {
            s.core.behind(s.now, 0);
            s.advance(millis(10));
        }
    };
    fall_behind(&mut s, 31);
    let request_id = answered.request_id;
    s.reply(0, Reply::TimedOut { request_id });
    assert_eq!(
        s.results(),
        [Err(AcquireError::NotAcquired(NotAcquired::TimedOut))]
    );
    fall_behind(&mut s, 1);
    assert_eq!(
        s.results(),
        [Err(AcquireError::Indeterminate(Unknown::NoReply))]
    );
}

#[test]
fn late_first_attempt_has_250_ms_for_its_reply() {
    let mut s = Script::cluster(Recovery::Cancel);
    s.acquire(secs(1));
    s.now += secs(2);
    assert_eq!(s.expect_attempt(0).wait_ms, 1);
    s.advance(millis(249));
    assert_eq!(s.results(), []);
    s.advance(millis(1));
    assert_eq!(
        s.results(),
        [Err(AcquireError::Indeterminate(Unknown::NoReply))]
    );
}

#[test]
fn timeout_needs_a_cancel_only_after_an_attempt_in_doubt() {
    for is_in_doubt in [false, true] {
        let mut s = Script::cluster(Recovery::Resume);
        let id = s.acquire(secs(10));
        let request_id = s.expect_attempt(0).request_id;
        s.reply(
            0,
            if is_in_doubt {
                Reply::Indeterminate { request_id }
            } else {
                moved(request_id, 0)
            },
        );
        s.advance(millis(10));
        let request_id = s.expect_attempt(0).request_id;
        s.reply(0, Reply::TimedOut { request_id });
        assert_eq!(
            s.results(),
            [Err(AcquireError::NotAcquired(NotAcquired::TimedOut))]
        );
        if is_in_doubt {
            s.expect_cancel(0, id);
        }
        assert_eq!(s.sent(0), []);
    }
}

#[test]
fn resuming_ends_as_indeterminate_if_no_leader_replies() {
    for (wait, window) in [(0, 4_500), (1, 250), (2_000, 2_000)] {
        let mut s = Script::cluster(Recovery::Resume);
        s.acquire(millis(wait));
        s.expect_attempt(0);
        s.disconnect(0);
        let second = s.expect_attempt(1);
        assert_eq!(u64::from(second.wait_ms), wait);
        s.reply(1, moved(second.request_id, 0));
        s.advance(millis(window - 1));
        assert_eq!(s.results(), []);
        s.advance(millis(1));
        assert!(matches!(
            s.results()[..],
            [Err(AcquireError::Indeterminate(_))]
        ));
    }
}

#[test]
fn resumes_once_at_a_single_node_that_lost_its_state() {
    let mut s = Script::single();
    s.acquire(secs(10));
    s.expect_attempt(0);
    // The host rebooted, and only the standby connection has noticed.
    s.disconnect(1);
    s.advance(millis(100));
    s.connect(1, 2, SLOT_UNKNOWN);
    let request_id = s.expect_attempt(1).request_id;
    s.reply(1, Reply::Indeterminate { request_id });
    assert_eq!(
        s.results(),
        [Err(AcquireError::Indeterminate(Unknown::Server))]
    );
}

#[test]
fn key_set_is_resumed_whole_and_canceled_by_its_first_key() {
    let mut s = Script::cluster(Recovery::Resume);
    let keys = Keys::set(&["z", "k"]).unwrap();
    let id = s
        .core
        .acquire(s.now, keys.clone(), AcquireOptions::lease(secs(2)))
        .unwrap();
    s.expect_attempt(0);
    s.elect(1, 2);
    assert_eq!(s.expect_attempt(1).target, keys.target());
    s.core.cancel(id);
    s.expect_cancel(1, id);
}
