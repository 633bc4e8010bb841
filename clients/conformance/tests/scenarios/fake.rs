//! The controls of a library's fake.

use crate::driver::{Driver, LEASE_MS, command_of};

fn start() -> Driver {
    let name = std::env::var("DRIVER").unwrap_or("rust-fake".into());
    Driver::start(&mut command_of(&name, "missing".as_ref()))
}

#[test]
fn scripted_failures_apply_in_order_and_hold_nothing() {
    let client = start();
    let kinds = ["indeterminate", "held", "overloaded", "indeterminate"];
    for kind in kinds {
        client.send(&format!("fail_next\t{kind}")).expect("done");
    }
    client.acquire(&[""]).fails("invalid_argument", &[]);
    for kind in kinds {
        client.acquire(&["k"]).fails(kind, &[]);
    }
    client.assert_usable("k");
}

#[test]
fn lose_ends_every_current_hold_of_the_key() {
    let client = start();
    client.send("lose\tk").expect("done");
    let scope = client.scope(&["k=shared", "z"], LEASE_MS);
    scope.ticket();
    let reader = client.acquire(&["k=shared"]).ticket();
    let waiters = ["k", "z"].map(|key| client.acquire(&[key]).waiting());
    client.send("lose\tk").expect("done");
    for waiter in waiters {
        client.release(&waiter.ticket()).expect("released");
    }
    client.release(&reader).expect("not_current");
    client.finish(&scope, "ok");
    scope.fails("lock_lost", &[]);
}

#[test]
fn a_later_fake_passes_the_fence_of_an_earlier_one() {
    let earlier = start();
    (0..20).for_each(|_| earlier.assert_usable("k"));
    let fence = earlier.acquire(&["k"]).ticket();
    let next = start().acquire(&["k"]).ticket();
    assert_eq!(next.domain, fence.domain);
    assert_eq!(next.domain, format!("single:{:032}", 0));
    // Like a server's tokens, these must be exact in JSON.
    assert!((fence.token + 1..1 << 53).contains(&next.token));
}
