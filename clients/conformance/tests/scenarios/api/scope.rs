//! The scoped form and lost locks.

use super::start;
use crate::driver::LEASE_MS;

#[test]
fn releases_and_reports_a_loss_unless_the_work_failed() {
    let (_server, client) = start();
    for (is_lost, work, expected) in [
        (false, "ok", "done"),
        (false, "fail", "error\twork_failed"),
        (true, "ok", "error\tlock_lost"),
        (true, "fail", "error\twork_failed"),
    ] {
        let scope = client.scope(&["k"], LEASE_MS);
        let token = scope.ticket().token;
        client.assert_held(&["k"]);
        if is_lost {
            client.release_token(token, &["k"]).expect("released");
        }
        client.finish(&scope, work);
        scope.expect(expected);
        client.assert_usable("k");
    }
}

#[test]
fn expired_lease_passes_the_lock_on_and_is_a_loss() {
    let (_server, client) = start();
    client.assert_usable("k");
    let scope = client.scope(&["k", "z"], 2_000);
    let token = scope.ticket().token;
    let next = client.acquire(&["z"]).ticket();
    assert!(next.token > token);
    client.finish(&scope, "ok");
    scope.fails("lock_lost", &[]);
    client.release(&next).expect("released");
}
