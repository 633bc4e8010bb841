//! Shared locks, permits and dismissal.

use ticketing_harness::wait_until;

use super::start;

#[test]
fn shared_waiters_are_granted_together_but_never_pass_an_exclusive_one() {
    let (_server, client) = start();
    let readers = [(); 2].map(|()| client.acquire(&["k=shared"]).ticket());
    assert!(readers[0].token < readers[1].token);
    let [writer, late @ ..] =
        ["k", "k=shared", "k=shared"].map(|key| client.acquire(&[key]).waiting());
    client.assert_held(&["k=shared"]);
    for reader in readers {
        writer.assert_pending();
        client.release(&reader).expect("released");
        client.assert_usable("other");
    }
    let writer = writer.ticket();
    client.release(&writer).expect("released");
    assert!(late.iter().all(|it| it.ticket().token > writer.token));
}

#[test]
fn lowest_limit_among_the_holders_and_the_waiter_applies() {
    let (_server, client) = start();
    let strict = client.acquire(&["k=2"]).ticket();
    client.acquire(&["k=65535"]).ticket();
    client.assert_held(&["k=shared"]);
    client.release(&strict).expect("released");
    client.acquire(&["k=shared"]).ticket();
    client.assert_held(&["k=2"]);
    client.acquire(&["k=3"]).ticket();
}

#[test]
fn canceling_a_blocked_head_admits_the_waiters_behind_it() {
    let (_server, client) = start();
    client.acquire(&["k=shared"]).ticket();
    let [writer, reader] = ["k", "k=shared"].map(|key| client.acquire(&[key]).waiting());
    client.cancel(&writer);
    writer.fails("canceled", &[]);
    reader.ticket();
}

#[test]
fn modes_stay_with_their_keys_when_a_set_is_sorted() {
    let (_server, client) = start();
    client.acquire(&["seat", "event=shared", "pay=2"]).ticket();
    client.acquire(&["pay=shared", "event=shared"]).ticket();
    client.acquire(&["event=shared"]).ticket();
    client.assert_held(&["pay=shared"]);
    client.assert_held(&["seat=shared"]);
}

#[test]
fn dismissal_ends_only_the_dismissible_waiters_of_the_named_keys() {
    let (_server, client) = start();
    let held = client.acquire(&["quota", "b"]).ticket();
    let buyer = client.dismissible(&["quota"]).waiting();
    let refund = client.acquire(&["quota"]).waiting();
    let other = client.dismissible(&["b"]).waiting();
    let set = client.dismissible(&["z", "quota", "a=shared"]).waiting();
    let reason = "é".repeat(32);
    client
        .dismiss(&held, 0, &reason, &["quota"])
        .expect("released");
    for waiter in [buyer, set] {
        assert_eq!(waiter.fails("dismissed", &[]), format!("quota\t{reason}"));
    }
    other.ticket();
    client.assert_usable("a");
    let (refund, late) = (refund.ticket(), client.dismissible(&["quota"]).waiting());
    client
        .dismiss(&refund, 0, "sold out", &["quota"])
        .expect("released");
    late.fails("dismissed", &["sold out"]);
    client.dismissible(&["quota"]).ticket();
}

#[test]
fn lost_lock_dismisses_no_waiter() {
    let (_server, client) = start();
    let lost = client.acquire(&["k"]).ticket();
    client.release_token(lost.token, &["k"]).expect("released");
    let current = client.acquire(&["k"]).ticket();
    let waiter = client.dismissible(&["k"]).waiting();
    client
        .dismiss(&lost, 60_000, "sold out", &["k"])
        .expect("not_current");
    client.release(&current).expect("released");
    waiter.ticket();
}

#[test]
fn any_holder_dismisses_a_single_key_by_default() {
    let (_server, client) = start();
    for key in ["k", "k=2", "k=shared"] {
        let held = client.acquire(&[key]).ticket();
        let waiter = client.dismissible(&["k"]).waiting();
        client.dismiss(&held, 0, "gone", &[]).expect("released");
        waiter.fails("dismissed", &["gone"]);
    }
}

#[test]
fn set_dismisses_its_exclusive_keys_unless_it_names_others() {
    let (_server, client) = start();
    for (named, expected) in [(&[][..], "c"), (&["b", "a"], "ab")] {
        let held = client.acquire(&["a=shared", "b=2", "c"]).ticket();
        let waiters = ["a", "b", "c"].map(|key| (key, client.dismissible(&[key]).waiting()));
        client.dismiss(&held, 0, "gone", named).expect("released");
        for (key, waiter) in waiters {
            if expected.contains(key) {
                waiter.fails("dismissed", &["gone"]);
            } else {
                client.release(&waiter.ticket()).expect("released");
            }
        }
    }
}

#[test]
fn lasting_dismissal_refuses_dismissible_acquires_until_the_key_is_reopened() {
    let (_server, client) = start();
    let hold = || client.acquire(&["k=2"]).ticket();
    for named in [&[][..], &["k"]] {
        client
            .dismiss(&hold(), 60_000, "gone", named)
            .expect("released");
        client.dismissible(&["k"]).fails("dismissed", &["gone"]);
        // Neither a plain release nor a shorter dismissal ends it.
        client.assert_usable("k");
        client
            .dismiss(&hold(), 0, "later", named)
            .expect("released");
        let refund = hold();
        let set = client.dismissible(&["a", "k"]);
        assert_eq!(set.fails("dismissed", &[]), "k\tlater");
        client.assert_usable("a");
        client.reopen(&refund, named).expect("released");
        client
            .release(&client.dismissible(&["k"]).ticket())
            .expect("released");
    }
}

#[test]
fn lasting_dismissal_ends_waiting_sets_when_they_reach_its_key() {
    let (_server, client) = start();
    let [a, k] = ["a", "k"].map(|key| client.acquire(&[key]).ticket());
    let sets = [(); 2].map(|()| client.dismissible(&["a", "k"]).waiting());
    let next = client.acquire(&["a", "k"]).waiting();
    client.dismiss(&k, 60_000, "gone", &[]).expect("released");
    client.release(&a).expect("released");
    for set in sets {
        assert_eq!(set.fails("dismissed", &[]), "k\tgone");
    }
    next.ticket();
    client.assert_held(&["a"]);
    client.assert_held(&["k"]);
}

#[test]
fn lasting_dismissal_expires() {
    let (_server, client) = start();
    let held = client.acquire(&["k"]).ticket();
    client.dismiss(&held, 200, "gone", &[]).expect("released");
    wait_until("the dismissal has ended", || {
        client
            .dismissible(&["k"])
            .ticket_unless("dismissed")
            .is_some()
    });
}

#[test]
fn reopening_affects_only_its_keys_and_dismisses_no_waiter() {
    let (_server, client) = start();
    let hold = || client.acquire(&["a", "b", "c"]).ticket();
    client
        .dismiss(&hold(), 60_000, "gone", &["a", "b"])
        .expect("released");
    let refund = hold();
    let waiter = client.dismissible(&["c"]).waiting();
    client.reopen(&refund, &["b", "c"]).expect("released");
    waiter.ticket();
    client.dismissible(&["a"]).fails("dismissed", &[]);
    client.dismissible(&["b"]).ticket();
}

#[test]
fn invalid_dismissal_only_releases() {
    let (_server, client) = start();
    let long = "é".repeat(32) + "x";
    // No reason stands for a reopening.
    for (duration_ms, reason, named) in [
        (0, Some(""), &["k"][..]),
        (0, Some(&long), &["k"]),
        (0, Some("a\u{7}"), &["k"]),
        (0, Some("a\u{9f}"), &["k"]),
        (60_001, Some("gone"), &["k"]),
        (0, Some("gone"), &["k", "other"]),
        (0, None, &["other"]),
        // The set has no exclusive key.
        (0, Some("gone"), &[]),
        (0, None, &[]),
    ] {
        let held = client.acquire(&["event=shared", "k=2"]).ticket();
        let waiter = client.dismissible(&["k"]).waiting();
        let release = match reason {
            Some(reason) => client.dismiss(&held, duration_ms, reason, named),
            None => client.reopen(&held, named),
        };
        release.fails("invalid_argument", &[]);
        client.release(&waiter.ticket()).expect("released");
    }
}
