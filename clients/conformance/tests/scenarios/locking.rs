//! Locks on a healthy server.

use std::thread::sleep;
use std::time::{Duration, Instant};

use ticketing_harness::{RawClient, millis, secs};

use crate::driver::{Driver, LEASE_MS, WAIT_MS};
use crate::start_server;

#[test]
fn held_key_gives_busy_or_a_grant_in_fifo_order() {
    let server = start_server();
    let client = Driver::single(server.address, false);
    let mut held = client.acquire(&["k"]).ticket();
    client
        .acquire_with(&["k"], 0, LEASE_MS, 0)
        .fails("busy", &[]);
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
    let server = start_server();
    let client = Driver::single(server.address, false);
    // The last two keys sort in the opposite order in UTF-16.
    let keys = ["b", "a", "B", "\u{1f3ab}", "\u{ff21}"];
    let set = client.acquire(&keys).ticket();
    for key in keys {
        client
            .acquire_with(&[key], 0, LEASE_MS, 0)
            .fails("busy", &[]);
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
    let server = start_server();
    let client = Driver::single(server.address, false);
    let held = client.acquire(&["k"]).ticket();
    let waiter = client.acquire_with(&["k"], WAIT_MS, 3_000, 0);
    waiter.queued();
    sleep(secs(4));
    client.release(&held).expect("released");
    assert!(waiter.ticket().time_left_ms <= 3_000);
}

#[test]
fn signals_the_end_of_the_lease() {
    let server = start_server();
    let client = Driver::single(server.address, false);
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
    let server = start_server();
    let client = Driver::single(server.address, false);
    let lost = client.acquire(&["k"]).ticket();
    RawClient::connect(server.address).release_held("k", lost.token);
    let current = client.acquire(&["k"]).ticket();
    client.release(&lost).expect("not_current");
    client.release(&current).expect("released");
}

#[test]
fn cancel_removes_the_waiter() {
    let server = start_server();
    let client = Driver::single(server.address, true);
    client.acquire(&["k"]).ticket();
    for keys in [&["k"][..], &["z", "k"]] {
        let waiter = client.acquire_with(keys, 255_000, LEASE_MS, 0);
        server.wait_metric("waiting", 1);
        client.cancel(&waiter);
        waiter.fails("canceled", &[]);
        server.wait_metric("waiting", 0);
    }
}

#[test]
fn cancel_racing_a_grant_leaks_no_lock() {
    let server = start_server();
    let client = Driver::single(server.address, true);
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
    let server = start_server();
    RawClient::connect(server.address).hold("k", 200);
    let client = Driver::single(server.address, true);
    let waiter = client.acquire_with(&["k"], 255_000, LEASE_MS, 0);
    server.wait_metric("waiting", 1);
    waiter.queued();
    client.close().expect("closed");
    waiter.fails("indeterminate", &[]);
    server.wait_metric("waiting", 0);
    client.acquire(&["other"]).fails("closed", &[]);
    client.close().expect("closed");
}
