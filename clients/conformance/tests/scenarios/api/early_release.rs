//! Scopes whose ticket is released or detached before the work ends.

use super::start;
use crate::driver::{Call, Driver, LEASE_MS, Ticket};

type Release = fn(&Driver, &Ticket) -> Call;

#[test]
fn scope_reports_a_loss_however_the_ticket_was_released() {
    let (_server, client) = start();
    let releases: [Release; 5] = [
        |client, ticket| client.release(ticket),
        |client, ticket| client.dismiss(ticket, 0, "sold out", &[]),
        |client, ticket| client.reopen(ticket, &[]),
        // These two are invalid, but still release the lock.
        |client, ticket| client.dismiss(ticket, 0, "", &[]),
        |client, ticket| client.reopen(ticket, &["other"]),
    ];
    for release in releases {
        for (is_lost, work, expected) in [
            (false, "ok", "done"),
            (true, "ok", "error\tlock_lost"),
            (true, "fail", "error\twork_failed"),
        ] {
            let scope = client.scope(&["k"], LEASE_MS);
            let ticket = scope.ticket();
            if is_lost {
                client
                    .release_token(ticket.token, &["k"])
                    .expect("released");
            }
            release(&client, &ticket).result();
            client.finish(&scope, work);
            scope.expect(expected);
        }
    }
}

#[test]
fn only_a_lease_that_ended_before_the_release_or_detach_is_a_loss() {
    let (_server, client) = start();
    let [released, detached, late_dismissal, late_detach] = ["a", "b", "c", "d"].map(|key| {
        let scope = client.scope(&[key], 2_000);
        let ticket = scope.ticket();
        match key {
            "a" => drop(client.release(&ticket).expect("released")),
            "b" => client.detach(&ticket),
            _ => {}
        }
        (scope, ticket)
    });
    client.acquire(&["a", "b", "c", "d"]).ticket();
    client
        .dismiss(&late_dismissal.1, 0, "sold out", &[])
        .expect("not_current");
    client.detach(&late_detach.1);
    for ((scope, _), expected) in [
        (released, "done"),
        (detached, "done"),
        (late_dismissal, "error\tlock_lost"),
        (late_detach, "error\tlock_lost"),
    ] {
        client.finish(&scope, "ok");
        scope.expect(expected);
    }
}
