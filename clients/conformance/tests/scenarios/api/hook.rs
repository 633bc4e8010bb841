//! The hook's events about calls.

use std::thread::sleep;
use std::time::Instant;

use ticketing_harness::millis;

use crate::driver::Driver;
use crate::start_server;

#[test]
fn reports_each_call_once_even_if_it_throws() {
    let server = start_server();
    let client = Driver::with_hook(server.address, "throw");
    let started = Instant::now();
    let held = client.acquire(&["z", "k"]).ticket();
    client.call_event("acquire_ended", "acquired", "k\tz");
    client.acquire(&["in valid"]).fails("invalid_argument", &[]);
    client.assert_held(&["k"]);
    client.call_event("acquire_ended", "held", "k");
    let waiter = client.acquire(&["k"]).waiting();
    sleep(millis(110));
    client.cancel(&waiter);
    let wait = client.call_event("acquire_ended", "canceled", "k");
    client.release(&held).expect("released");
    let hold = client.call_event("lock_ended", "released", "k\tz");
    for time in [wait, hold] {
        assert!(
            (millis(100)..started.elapsed() + millis(2)).contains(&time),
            "{time:?}"
        );
    }

    let lost = client.acquire(&["k"]).ticket();
    client.call_event("acquire_ended", "acquired", "k");
    client.release_token(lost.token, &["k"]).expect("released");
    client.release(&lost).expect("not_current");
    client.call_event("lock_ended", "lost", "k");
    client.detach(&client.acquire(&["k"]).ticket());
    client.call_event("acquire_ended", "acquired", "k");
    client.call_event("lock_ended", "detached", "k");
}

#[test]
fn blocked_hook_delays_no_call() {
    let server = start_server();
    let client = Driver::with_hook(server.address, "block");
    client.assert_usable("k");
    client.hook_event(|_| true);
    (0..20).for_each(|_| client.assert_usable("k"));
    client.close().expect("closed");
}
