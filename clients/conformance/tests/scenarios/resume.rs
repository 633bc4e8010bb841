//! Attempts, Cancel, and the rule that only the latest attempt's grant may be used.

use ticketing_protocol::extension::Sequence;

use crate::script::{REDIRECTS, Script};

pub const SEQUENCE: Sequence = Sequence {
    term: 1,
    arrival: u64::MAX,
};

#[test]
fn every_attempt_carries_the_owner_and_the_first_sequence_number() {
    let (script, client) = Script::cluster(true);
    let call = client.acquire(&["k"]);
    let first = script.next();
    first.enqueue(SEQUENCE, 70_000, None);
    assert_eq!(call.queued(), 70_000);
    first.disconnect();
    let failures = REDIRECTS.into_iter().chain([(b'I', &[][..]), (b'x', &[])]);
    for (attempt, (opcode, fields)) in (2..).zip(failures) {
        let request = script.next();
        assert_eq!(
            (request.acquire_id, request.attempt),
            (first.acquire_id, attempt)
        );
        assert_eq!(request.sequence, Some(SEQUENCE));
        request.enqueue(
            Sequence {
                term: 2,
                arrival: 1,
            },
            3,
            None,
        );
        assert_eq!(call.queued(), 3);
        request.reply(opcode, fields);
    }
    let last = script.next();
    assert!(last.wait_ms < first.wait_ms);
    last.grant(7, 0);
    assert_eq!(call.ticket().token, 7);
    script.hold(&client, "next");
    assert_eq!(script.cancels(), 0);
}

#[test]
fn grant_of_an_earlier_attempt_is_released_by_token() {
    let (script, client) = Script::cluster(true);
    let call = client.acquire(&["k"]);
    let first = script.next();
    let leader = (first.slot + 1) % 3;
    script.elect(leader, 2);
    let second = script.next();
    assert_eq!((second.slot, second.attempt), (leader, 2));
    first.grant(7, 0);
    script.confirm_release(&["k"], 7);
    second.grant(8, 0);
    assert_eq!(call.ticket().token, 8);
    assert_eq!(script.cancels(), 0);
}

#[test]
fn old_leader_can_neither_fail_nor_attract_a_resumed_acquire() {
    let (script, client) = Script::cluster(true);
    let [(call, first), (_, marker)] =
        ["k", "marker"].map(|key| (client.acquire(&[key]), script.next()));
    let leader = (first.slot + 1) % 3;
    script.elect(leader, 3);
    let [second, _] = [script.next(), script.next()];
    assert_eq!(second.keys, ["k"], "the oldest acquire resumes first");
    script.elect(first.slot, 2);
    first.reply(b'T', &[]);
    // The release of this grant shows that the client has read the two frames before it.
    marker.grant(7, 0);
    let release = script.next();
    assert_eq!((release.slot, release.token), (leader, 7));
    second.grant(8, 0);
    assert_eq!(call.ticket().token, 8);
}

#[test]
fn grant_after_cancel_is_released_by_token() {
    let (script, client) = Script::single(true);
    for keys in [&["k"][..], &["a", "b"]] {
        let call = client.acquire(keys);
        let request = script.next();
        client.cancel(&call);
        script.wait_cancel(0, &request);
        request.grant(7, 0);
        script.confirm_release(keys, 7);
        call.fails("canceled", &[]);
    }
}

#[test]
fn failure_after_a_lost_attempt_sends_cancel() {
    let (script, client) = Script::single(true);
    // A single node that lost its state replies Indeterminate to every resume.
    for (opcode, kind) in [
        (b'T', "timed_out"),
        (b'b', "held"),
        (b'B', "overloaded"),
        (b'I', "indeterminate"),
    ] {
        let call = client.acquire(&["k"]);
        script.next().disconnect();
        let second = script.next();
        second.reply(opcode, &[]);
        call.fails(kind, &[]);
        script.wait_cancel(0, &second);
        script.hold(&client, "next");
    }
}

#[test]
fn without_resume_only_redirects_are_retried() {
    let (script, client) = Script::single(false);
    for is_connection_lost in [false, true] {
        let call = client.acquire(&["k"]);
        for (opcode, fields) in REDIRECTS {
            script.next().reply(opcode, fields);
        }
        let request = script.next();
        if is_connection_lost {
            request.disconnect();
        } else {
            request.reply(b'I', &[]);
        }
        call.fails("indeterminate", &[]);
        script.wait_cancel(0, &request);
        script.hold(&client, "next");
    }
}

#[test]
fn without_resume_a_leader_change_cancels_at_the_new_leader() {
    let (script, client) = Script::cluster(false);
    let call = client.acquire_with(&["k"], 255_000, 1_000, 0);
    let request = script.next();
    let leader = (request.slot + 1) % 3;
    script.elect(leader, 2);
    call.fails("indeterminate", &[]);
    script.wait_cancel(leader, &request);
    script.hold(&client, "next");
}

#[test]
fn every_attempt_repeats_its_modes_or_its_dismissal() {
    let (script, client) = Script::single(true);
    let call = client.dismissible(&["seat", "event=shared"]);
    let first = script.next();
    first.disconnect();
    let second = script.next();
    assert!(second.sharing.dismissible && second.sharing == first.sharing);
    second.grant(7, 0);
    let release = client.dismiss(&call.ticket(), 60_000, "sold out", &["seat"]);
    for opcode in *b"IG" {
        let request = script.next();
        let dismissal = request.dismissal.expect("a dismissal");
        assert_eq!(
            (dismissal.keys, dismissal.reason.unwrap().as_str()),
            (0b10, "sold out")
        );
        assert_eq!(dismissal.duration_ms, 60_000);
        request.reply(opcode, &[]);
    }
    release.expect("released");
}
