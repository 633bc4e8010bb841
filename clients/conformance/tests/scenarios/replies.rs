//! The requests that a client sends, and its reaction to each reply.

use std::thread::sleep;
use std::time::Instant;

use ticketing_harness::raw::frame;
use ticketing_harness::{Signal, millis, secs, wait_until};

use crate::driver::{LEASE_MS, WAIT_MS};
use crate::resume::SEQUENCE;
use crate::script::{REDIRECTS, Request, Script};

#[test]
fn sends_the_remaining_wait_and_rounds_the_lease_up() {
    let (script, client) = Script::single(false);
    for (wait_ms, lease_ms, lease_s) in [(0, 1_001, 2), (255_000, 250_000, 250)] {
        let started = Instant::now();
        client.acquire_with(&["k"], wait_ms, lease_ms, 0);
        let request = script.next();
        let sent = millis(request.wait_ms.into());
        assert!(sent <= millis(wait_ms) && sent + started.elapsed() + millis(1) >= millis(wait_ms));
        assert_eq!(
            (request.lease_s, request.attempt, request.sequence),
            (lease_s, 1, None)
        );
    }
}

#[test]
fn matches_pipelined_replies_by_id() {
    let (script, client) = Script::single(false);
    // These tokens fit neither a signed integer nor a double.
    let tokens = u64::MAX - 99..=u64::MAX;
    let calls: Vec<_> = tokens
        .clone()
        .map(|token| client.acquire(&[&token.to_string()]))
        .collect();
    let requests: Vec<_> = calls.iter().map(|_| script.next()).collect();
    for request in requests.iter().rev() {
        request.grant(request.keys[0].parse().expect("a number"), 0);
    }
    for (call, token) in calls.iter().zip(tokens) {
        let ticket = call.ticket();
        assert_eq!(ticket.token, token);
        client.release(&ticket);
        script.confirm_release(&[&token.to_string()], token);
    }
}

#[test]
fn reassembles_a_frame_that_arrives_byte_by_byte() {
    let (script, client) = Script::cluster(false);
    let call = client.acquire(&["k"]);
    // Use an idle connection, where no Pong can land in the middle of the frame.
    let leader = (script.next().slot + 1) % 3;
    for byte in frame(b'l', &[0, 0, 0, 0, 0, 0, 0, 2, leader as u8]) {
        script.servers[leader].send(0, vec![byte]);
        sleep(millis(5));
    }
    call.fails("indeterminate", &[]);
    client.acquire(&["next"]);
    assert_eq!(script.next().slot, leader);
}

#[test]
fn definite_failures_are_neither_retried_nor_canceled() {
    let (script, client) = Script::single(true);
    for (opcode, fields, kind) in [
        (b'b', &[][..], "held"),
        (b'B', &[], "overloaded"),
        (b'T', &[], "timed_out"),
        (b'E', &[1], "invalid_argument"),
        (b'E', &[2], "invalid_argument"),
        (b'E', &[8], "permission_denied"),
        (b'd', b"\0gone", "dismissed"),
    ] {
        let call = client.dismissible(&["k"]);
        script.next().reply(opcode, fields);
        call.fails(kind, &[]);
        script.hold(&client, "next");
    }
    assert_eq!(script.cancels(), 0);
}

#[test]
fn overload_is_not_mistaken_for_a_held_key_when_the_wait_is_0() {
    let (script, client) = Script::single(true);
    let call = client.acquire_with(&["k"], 0, LEASE_MS, 0);
    script.next().reply(b'B', &[]);
    call.fails("overloaded", &[]);
}

#[test]
fn only_an_acquire_with_a_callback_requests_position_updates() {
    let (script, client) = Script::single(true);
    for keys in [&["k"][..], &["a", "b"], &["k=shared"]] {
        client.without_callback(keys);
        let request = script.next();
        assert!(!request.sharing.watches_position);
        // The server sends the first position regardless.
        request.enqueue(SEQUENCE, 1, None);
        client.acquire(keys);
        let sharing = script.next().sharing;
        assert!(sharing.watches_position && !sharing.dismissible);
    }
}

#[test]
fn every_position_reaches_the_callback_also_after_a_resume() {
    let (script, client) = Script::single(true);
    let call = client.dismissible(&["k"]);
    script.next().disconnect();
    let request = script.next();
    assert!(request.sharing.watches_position && request.sharing.dismissible);
    for (ahead, wait_ms) in [
        (9, None),
        (5, Some(u32::MAX - 1)),
        (6, Some(1_500)),
        (0, Some(0)),
    ] {
        request.enqueue(SEQUENCE, ahead, wait_ms);
        assert_eq!(call.position(), (ahead as usize, wait_ms));
    }
    request.grant(7, 0);
    call.ticket();
}

#[test]
fn follows_a_redirect_and_remembers_the_leader() {
    let (script, client) = Script::cluster(false);
    let call = client.acquire(&["k"]);
    let mut request = script.next();
    let leader = (request.slot + 2) % 3;
    while request.slot != leader {
        request.reply(b'M', &[leader as u8]);
        request = script.next();
    }
    request.grant(7, 0);
    client.release(&call.ticket());
    assert_eq!(script.next().slot, leader);
}

#[test]
fn tries_every_node_while_the_leader_is_unknown() {
    let (script, client) = Script::cluster(false);
    client.acquire(&["k"]);
    let mut tried = [false; 3];
    while tried.contains(&false) {
        let request = script.next();
        tried[request.slot] = true;
        request.reply(b'E', &[4]);
    }
}

#[test]
fn lease_counts_from_the_send_time_plus_the_time_queued() {
    let (script, client) = Script::single(false);
    for queued_ms in [0, 400] {
        let started = Instant::now();
        let call = client.acquire(&["k"]);
        let request = script.next();
        sleep(millis(600));
        request.grant(7, queued_ms);
        let left = millis(call.ticket().time_left_ms);
        let credited = millis(LEASE_MS + u64::from(queued_ms));
        assert!(left <= credited - millis(600), "{left:?}");
        assert!(left + started.elapsed() + millis(5) >= credited, "{left:?}");
    }
}

#[test]
fn grant_that_ages_while_the_process_is_paused_is_released() {
    let (script, client) = Script::single(false);
    for (lease_ms, min_work_ms) in [(1_000, 0), (LEASE_MS, LEASE_MS - 1_000)] {
        let call = client.acquire_with(&["k"], WAIT_MS, lease_ms, min_work_ms);
        let request = script.next();
        client.signal(Signal::STOP);
        sleep(secs(1));
        request.grant(7, 0);
        client.signal(Signal::CONT);
        script.confirm_release(&["k"], 7);
        call.fails("lease_too_short", &[]);
    }
}

#[test]
fn grant_that_arrives_during_a_long_pause_is_read_before_silence_is_judged() {
    // Reading and timing out race after the pause, so several clients try it at once.
    let paused = [(); 4].map(|()| {
        let (script, client) = Script::single(false);
        let call = client.acquire_with(&["k"], 255_000, LEASE_MS, 0);
        let request = script.next();
        client.signal(Signal::STOP);
        sleep(millis(50));
        request.grant(7, 0);
        (script, client, call)
    });
    sleep(millis(3_500));
    for (_script, client, call) in paused {
        client.signal(Signal::CONT);
        assert_eq!(call.ticket().token, 7);
    }
}

#[test]
fn unclear_release_is_a_loss_only_if_the_work_outlasted_the_lease() {
    let (script, client) = Script::single(false);
    let cases = [
        (2_000, Some(b'R'), "done"),
        (2_000, Some(b'N'), "error\tlock_lost"),
        (LEASE_MS, Some(b'N'), "done"),
        (2_000, None, "error\tlock_lost"),
        (LEASE_MS, None, "done"),
    ];
    let scopes = cases.map(|(lease_ms, ..)| {
        let scope = client.scope(&["k"], lease_ms);
        script.next().grant(7, 0);
        scope.ticket();
        scope
    });
    sleep(secs(2));
    for (scope, (_, reply, _)) in scopes.iter().zip(cases) {
        client.finish(scope, "ok");
        script.next().reply(b'I', &[]);
        let retry = script.next();
        if let Some(opcode) = reply {
            retry.reply(opcode, &[]);
        }
    }
    for (scope, (.., expected)) in scopes.iter().zip(cases) {
        scope.expect(expected);
    }
}

#[test]
fn scope_waits_for_an_early_release_in_flight() {
    let (script, client) = Script::single(false);
    for (reply, expected) in [(b'R', "done"), (b'N', "error\tlock_lost")] {
        let scope = client.scope(&["k"], LEASE_MS);
        script.next().grant(7, 0);
        client.release(&scope.ticket());
        let release = script.next();
        client.finish(&scope, "ok");
        // This round trip gives the work time to end.
        script.hold(&client, "other");
        scope.assert_pending();
        release.reply(reply, &[]);
        scope.expect(expected);
    }
}

#[test]
fn release_is_retried_with_the_same_token() {
    let (script, client) = Script::single(false);
    let ticket = script.hold(&client, "k");
    let release = client.release(&ticket);
    for (opcode, fields) in REDIRECTS {
        script.next().reply(opcode, fields);
    }
    script.next().reply(b'I', &[]);
    script.next().disconnect();
    script.confirm_release(&["k"], ticket.token);
    release.expect("released");
}

#[test]
fn unanswered_calls_time_out_without_closing_the_connection() {
    let (script, client) = Script::single(true);
    let ticket = script.hold(&client, "k");
    let started = Instant::now();
    let release = client.release(&ticket);
    let acquires = [0, 4_000].map(|wait_ms| client.acquire_with(&["k"], wait_ms, LEASE_MS, 0));
    for acquire in acquires {
        acquire.fails("indeterminate", &[]);
        assert!(started.elapsed() >= millis(4_900));
    }
    release.fails("unconfirmed", &[]);
    wait_until("both acquires are canceled", || script.cancels() == 2);
    assert_eq!(script.servers[0].hellos().len(), 2);
}

#[test]
fn close_finishes_releases_and_cancels_before_disconnecting() {
    let (script, client) = Script::single(true);
    let ticket = script.hold(&client, "k");
    client.acquire(&["waits"]);
    let waiter = script.next();
    let release = client.release(&ticket);
    let first_attempt = script.next();
    let close = client.close();
    script.wait_cancel(0, &waiter);
    first_attempt.reply(b'I', &[]);
    script.confirm_release(&["k"], ticket.token);
    release.expect("released");
    close.expect("closed");
    wait_until("the connections are closed", || {
        script.servers[0].open() == 0
    });
}

#[test]
fn garbage_gives_a_protocol_error_and_a_reconnect() {
    type Garbage = fn(&Request<'_>) -> Vec<u8>;
    let cases: [(&str, Garbage); 17] = [
        ("text", |_| b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec()),
        ("unknown opcode", |it| it.frame(b'Z', &[])),
        ("oversized length", |_| b"a\xff\xff".to_vec()),
        ("short body", |it| it.frame(b'a', &[1; 11])),
        ("long body", |it| it.frame(b'B', &[0])),
        ("no estimated wait", |it| it.frame(b'q', &[1; 20])),
        ("token 0", |it| it.frame(b'a', &[0; 12])),
        ("unknown request", |it| {
            frame(b'B', &(it.id + (1 << 32)).to_be_bytes())
        }),
        ("reply to a release", |it| it.frame(b'R', &[])),
        ("reply to a Cancel", |it| it.frame(b'c', &[])),
        ("redirect to an invalid slot", |it| it.frame(b'M', &[9])),
        ("leader in an invalid slot", |_| frame(b'l', &[9; 9])),
        ("dismissal of an unknown key", |it| {
            it.frame(b'd', b"\x01gone")
        }),
        ("empty reason", |it| it.frame(b'd', &[0])),
        ("control character in a reason", |it| {
            it.frame(b'd', b"\0a\x1b")
        }),
        ("truncated address", |_| frame(b't', &[1; 30])),
        ("six slots", |_| frame(b't', &[0; 38])),
    ];
    let (script, client) = Script::single(false);
    let address = script.servers[0].address.to_string();
    for (number, (case, garbage)) in cases.into_iter().enumerate() {
        println!("case: {case}");
        let call = client.acquire(&["k"]);
        let request = script.next();
        request.send(&garbage(&request));
        call.fails("indeterminate", &["protocol", &address]);
        script.hold(&client, "next");
        script.wait_hellos(3 + number);
    }
}
