//! Locks on a healthy server.

use std::thread::sleep;
use std::time::{Duration, Instant};

use ticketing_harness::{millis, secs, wait_until};

use super::start;
use crate::driver::{LEASE_MS, WAIT_MS};

#[test]
fn held_key_is_refused_or_granted_in_fifo_order() {
    let (_server, client) = start();
    let mut held = client.acquire(&["k"]).ticket();
    client.assert_held(&["k"]);
    let waiters = [0, 1, 2, 3].map(|ahead| {
        let waiter = client.acquire(&["k"]);
        assert_eq!(waiter.queued(), ahead);
        waiter
    });
    for waiter in waiters {
        client.release(&held).expect("released");
        let next = waiter.ticket();
        assert!(next.token > held.token);
        held = next;
    }
}

#[test]
fn key_set_is_sorted_bytewise_and_held_atomically() {
    let (_server, client) = start();
    // The last two keys sort in the opposite order in UTF-16.
    let keys = ["b", "a", "B", "\u{1f3ab}", "\u{ff21}"];
    let set = client.without_callback(&keys).ticket();
    for key in keys {
        client.assert_held(&[key]);
    }
    client.release(&set).expect("released");
    keys.iter().for_each(|key| client.assert_usable(key));

    let longest: Vec<_> = (0..16).map(|number| format!("{number:0128}")).collect();
    let longest: Vec<_> = longest.iter().map(String::as_str).collect();
    client
        .release(&client.acquire(&longest).ticket())
        .expect("released");
}

#[test]
fn wait_may_exceed_the_lease_and_the_silence_timeout() {
    let (_server, client) = start();
    let held = client.acquire(&["k"]).ticket();
    let waiter = client.acquire_with(&["k"], WAIT_MS, 3_000, 0);
    waiter.queued();
    sleep(secs(4));
    client.release(&held).expect("released");
    assert!(waiter.ticket().time_left_ms <= 3_000);
}

#[test]
fn signals_the_end_of_the_lease() {
    let (_server, client) = start();
    let started = Instant::now();
    let ticket = client.acquire(&["k"]).ticket();
    let margin_ms = LEASE_MS - 500;
    let left = client.ending(&ticket, margin_ms).expect("ending");
    // Timers may round to whole milliseconds.
    assert!(started.elapsed() >= millis(490));
    assert!(left.parse::<u64>().expect("a number") <= margin_ms + 10);
    client.ending(&ticket, 2 * LEASE_MS).expect("ending");
    client.release(&ticket).expect("released");
}

#[test]
fn release_of_a_lost_lock_is_not_current() {
    let (_server, client) = start();
    let lost = client.acquire(&["k"]).ticket();
    client.release_token(lost.token, &["k"]).expect("released");
    let current = client.acquire(&["k"]).ticket();
    client.release(&lost).expect("not_current");
    client.release(&current).expect("released");
}

#[test]
fn detached_lock_stays_held_until_it_is_released_by_token() {
    let (_server, client) = start();
    for keys in [&["k"][..], &["z", "k"]] {
        let ticket = client.acquire(keys).ticket();
        client.detach(&ticket);
        client
            .release_token(ticket.token + 1, keys)
            .expect("not_current");
        client
            .release_token(ticket.token, &["k", "other"])
            .fails("invalid_argument", &[]);
        client.assert_held(&["k"]);
        client.release_token(ticket.token, keys).expect("released");
        client
            .release_token(ticket.token, keys)
            .expect("not_current");
    }
}

#[test]
fn forgotten_ticket_keeps_its_lock() {
    let (_server, client) = start();
    let ticket = client.acquire(&["k"]).ticket();
    client.forget(&ticket);
    client.assert_held(&["k"]);
    client
        .release_token(ticket.token, &["k"])
        .expect("released");
}

#[test]
fn waiter_times_out_and_drops_its_reservations() {
    let (_server, client) = start();
    client.acquire(&["k"]).ticket();
    wait_until("TimedOut arrives in time", || {
        let call = client.acquire_with(&["a", "k"], 100, LEASE_MS, 0);
        call.expect("error").starts_with("timed_out")
    });
    client.assert_usable("a");
}

#[test]
fn cancel_removes_the_waiter_and_its_reservations() {
    let (_server, client) = start();
    client.acquire(&["k=shared"]).ticket();
    for keys in [&["k"][..], &["z", "k"], &["a", "k"]] {
        let waiter = client.acquire_with(keys, 255_000, LEASE_MS, 0).waiting();
        client.assert_held(&[if keys[0] == "a" { "a" } else { "k=shared" }]);
        client.cancel(&waiter);
        waiter.fails("canceled", &[]);
        client.assert_usable("k=shared");
        client.assert_usable("a");
    }
}

#[test]
fn cancel_racing_a_grant_leaks_no_lock() {
    let (_server, client) = start();
    for round in 0..200 {
        let call = client.acquire(&["k"]);
        sleep(Duration::from_micros(round % 40 * 25));
        client.cancel(&call);
        if let Some(ticket) = call.ticket_unless("canceled") {
            client.release(&ticket).expect("released");
        }
        client.assert_usable("k");
    }
}

#[test]
fn close_fails_pending_and_later_acquires() {
    let (_server, client) = start();
    client.acquire(&["k"]).ticket();
    let waiter = client.acquire_with(&["k"], 255_000, LEASE_MS, 0);
    waiter.queued();
    client.close().expect("closed");
    waiter.fails("indeterminate", &[]);
    client.acquire(&["other"]).fails("closed", &[]);
    client.close().expect("closed");
}

#[test]
fn invalid_arguments_are_rejected() {
    let (_server, client) = start();
    // 65 characters, but 129 bytes.
    let long = "é".repeat(64) + "k";
    let seventeen: Vec<_> = "a b c d e f g h i j k l m n o p q".split(' ').collect();
    let invalid: [&[&str]; 9] = [
        &[""],
        &["a b"],
        &[&long],
        &["a", "a"],
        &["a", "b c"],
        &seventeen,
        &["a=0"],
        &["a=65536"],
        &["a", "a=shared"],
    ];
    for keys in invalid {
        client.acquire(keys).fails("invalid_argument", &[]);
    }
    for (wait, lease, min_work) in [
        (255_001, 1_000, 0),
        (0, 0, 0),
        (0, 30, 0),
        (0, 999, 0),
        (0, 250_001, 0),
        (0, 5_000, 5_001),
    ] {
        client
            .acquire_with(&["k"], wait, lease, min_work)
            .fails("invalid_argument", &[]);
    }
    for (token, key) in [(0, "k"), (7, ""), (7, &long)] {
        client
            .release_token(token, &[key])
            .fails("invalid_argument", &[]);
    }
    client.assert_usable("valid");
}
