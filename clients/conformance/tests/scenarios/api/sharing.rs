//! Shared locks, permits and dismissal.

use super::start;

#[test]
fn shared_waiters_are_granted_together_but_never_pass_an_exclusive_one() {
    let (_server, client) = start();
    let readers = [(); 2].map(|()| client.acquire(&["k=shared"]).ticket());
    assert!(readers[0].token < readers[1].token);
    let [writer, late @ ..] =
        ["k", "k=shared", "k=shared"].map(|key| client.acquire(&[key]).waiting());
    client.assert_busy(&["k=shared"]);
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
    client.assert_busy(&["k=shared"]);
    client.release(&strict).expect("released");
    client.acquire(&["k=shared"]).ticket();
    client.assert_busy(&["k=2"]);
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
    client.assert_busy(&["pay=shared"]);
    client.assert_busy(&["seat=shared"]);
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
        .dismiss(&held, &reason, &["quota"])
        .expect("released");
    for waiter in [buyer, set] {
        assert_eq!(waiter.fails("dismissed", &[]), format!("quota\t{reason}"));
    }
    other.ticket();
    client.assert_usable("a");
    let (refund, late) = (refund.ticket(), client.dismissible(&["quota"]).waiting());
    client
        .dismiss(&refund, "sold out", &["quota"])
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
        .dismiss(&lost, "sold out", &["k"])
        .expect("not_current");
    client.release(&current).expect("released");
    waiter.ticket();
}

#[test]
fn invalid_dismissal_only_releases() {
    let (_server, client) = start();
    let long = "é".repeat(32) + "x";
    for (reason, key) in [
        ("", "k"),
        (&long, "k"),
        ("a\u{7}", "k"),
        ("a\u{9f}", "k"),
        ("gone", "event"),
        ("gone", "other"),
    ] {
        let held = client.acquire(&["event=shared", "k"]).ticket();
        let waiter = client.dismissible(&["k"]).waiting();
        client
            .dismiss(&held, reason, &[key])
            .fails("invalid_argument", &[]);
        client.release(&waiter.ticket()).expect("released");
    }
}
