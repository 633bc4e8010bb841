//! Lock table tests that `matrix.rs` does not cover: readiness, deadlines, shutdown and
//! undeliverable grants.

use ticketing_core::locks::limits::{FRESH_LEADER_MS, RELEASE_REPLY_MS, TRY_REPLY_MS};
use ticketing_core::locks::{
    Command, LockReply, Outputs, Proposer, Refusal, TableLimits, key_hash,
};

use crate::origin;
use crate::script::{Runner, START_MS, run};

#[test]
fn follower_rejects_requests_and_expires_nothing() {
    let mut runner = Runner::not_ready(TableLimits::default());
    runner.run(
        "not ready",
        &[
            ("acquire a 0", "a=X"),
            ("acquire b 5", "b=X"),
            ("foreign grant", "Granted { token: 1 }"),
            ("release c 1", "c=X"),
            ("stop", ""),
            ("release c 1", "c=X"),
            ("at 100120", ""),
            ("at 200000", ""),
        ],
    );
    assert_eq!(runner.table.next_deadline_ms(), None);
    // The lease kept running on the follower, so it does not restart after the election.
    runner.run("ready", &[("ready", ""), ("acquire d 5", "")]);
    assert_eq!(runner.table.next_deadline_ms(), Some(START_MS + 200_000));
    runner.run(
        "ready",
        &[("at 200000", "[E1 G]"), ("apply", ""), ("apply", "d=A3")],
    );
}

#[test]
fn recovered_lock_gets_a_full_lease() {
    run(&[
        ("foreign grant", "Granted { token: 1 }"),
        ("acquire a 250", ""),
        ("at 100119", ""),
        ("at 100120", "[E1 G]"),
        ("apply", ""),
        ("apply", "a=A3"),
        ("release b 3", "[R3]"),
        ("apply", "b=R"),
    ]);
}

#[test]
fn new_leader_shortens_waits() {
    let mut runner = Runner::not_ready(TableLimits::default());
    runner.run(
        "fresh",
        &[
            ("ready", ""),
            ("now 5000", ""),
            ("acquire held 9", "[G]"),
            ("apply", "held=A1"),
            ("acquire one 1", ""),
            ("acquire two 2", ""),
            ("acquire log@other 2", "[G]"),
            ("at 5949", ""),
            ("at 5950", "one=T two=T"),
            ("at 5974", ""),
            ("at 5975", "log=I"),
        ],
    );
    assert_eq!(FRESH_LEADER_MS, 5_000);
    runner.run(
        "past",
        &[
            ("now 10000", ""),
            ("acquire past 2", ""),
            ("at 11949", ""),
            ("at 11950", "past=T"),
        ],
    );
}

#[test]
fn waits_are_normal_after_the_new_leader_period() {
    let mut runner = Runner::not_ready(TableLimits::default());
    runner.run(
        "fresh",
        &[
            ("ready", ""),
            ("now 5001", ""),
            ("acquire held 9", "[G]"),
            ("acquire two 2", ""),
            ("at 6950", ""),
            ("at 6951", "two=T"),
        ],
    );
}

#[test]
fn overdue_request_is_not_proposed() {
    let mut table = crate::checked_table(TableLimits::default());
    let mut out = Outputs::default();
    table.set_ready(0);
    let hash = key_hash(0, b"k");
    let now_ms = 20_000;
    let late_ms = [
        (0, TRY_REPLY_MS, LockReply::Busy(Refusal::Deadline)),
        (3, 3_000 - 50, LockReply::TimedOut),
    ];
    for (request_id, (wait_s, after_ms, reply)) in (1..).zip(late_ms) {
        let late = now_ms - after_ms;
        let request = crate::acquire(origin(request_id), late, hash, b"k", wait_s, 9);
        table.execute(now_ms, &request, &mut out);
        assert_eq!(out.replies, [(origin(request_id), reply)]);
        assert!(out.proposals.is_empty());
        out.clear();
        // One millisecond before its deadline, the request is still proposed.
        let request = crate::acquire(origin(request_id), late + 1, hash, b"k", wait_s, 9);
        table.execute(now_ms, &request, &mut out);
        assert_eq!((out.replies.len(), out.proposals.len()), (0, 1));
        out.clear();
        table.apply(
            now_ms,
            request_id * 10,
            hash,
            Command::Grant {
                key: b"k",
                lease_ms: 1,
                attempt: None,
                max_holders: Default::default(),
                credential: 0,
            },
            Proposer::Own,
            &mut out,
        );
        let removal = Command::Expire {
            key: b"k",
            token: request_id * 10,
        };
        table.apply(
            now_ms,
            request_id * 10 + 1,
            hash,
            removal,
            Proposer::Foreign,
            &mut out,
        );
        out.clear();
    }
}

#[test]
fn release_gets_one_reply_by_its_deadline() {
    assert_eq!(RELEASE_REPLY_MS, 1_500);
    let runner = run(&[
        ("acquire h 9", "[G]"),
        ("apply", "h=A1"),
        ("release a 1", "[R1]"),
        ("release b 1", ""),
        ("now 100", ""),
        ("release c 1", ""),
        ("at 1499", ""),
        ("at 1500", "a=I b=I"),
        ("apply", "c=N"),
        ("at 1600", ""),
    ]);
    assert_eq!(runner.table.stats().timers, 0);
}

#[test]
fn undelivered_grant_is_released_once() {
    let runner = run(&[
        ("acquire a 9", "[G]"),
        ("acquire b 9", ""),
        ("apply", "a=A1"),
        ("gone a", ""),
        ("undelivered a", "[R1 G]"),
        ("undelivered a", ""),
        ("apply", ""),
        ("undelivered a", ""),
        ("apply", "b=A3"),
        ("undelivered a", ""),
        ("release c 3", "[R3]"),
        ("undelivered b", ""),
        ("apply", "c=R"),
        ("undelivered b", ""),
        // The lock on `other` reuses the table entry of b's old lock. Reporting b's grant as
        // undelivered must not release the new lock.
        ("acquire d@other 9", "[G]"),
        ("apply", "d=A5"),
        ("undelivered b", ""),
    ]);
    assert_eq!(runner.table.stats().grants_abandoned, 1);
}

#[test]
fn shutdown_finishes_commands_in_flight() {
    let mut runner = run(&[
        ("acquire h 9 1", "[G]"),
        ("apply", "h=A1"),
        ("acquire x 9", ""),
        ("acquire y 9", ""),
        ("acquire z@other 9", "[G]"),
        ("stop", "x=X y=X"),
        ("acquire w 9", "w=X"),
        ("acquire v 0", "v=X"),
        ("release r 1", "[R1]"),
    ]);
    assert!(!runner.table.is_quiet());
    runner.run("finish", &[("apply", "z=A2"), ("apply", "r=R")]);
    assert!(runner.table.is_quiet());
    // Leases do not expire during shutdown. Overdue leases expire once the table serves again.
    runner.run("idle", &[("at 500000", "")]);
    assert_eq!(runner.table.next_deadline_ms(), None);
    runner.run(
        "resume",
        &[("ready", ""), ("at 500000", "[E2]"), ("apply", "")],
    );
    assert_eq!(runner.table.stats().locks, 0);
}

#[test]
fn abandoned_grant_is_released_during_shutdown() {
    run(&[
        ("acquire h 9", "[G]"),
        ("stop", ""),
        ("apply", "h=A1"),
        ("undelivered h", "[R1]"),
        ("apply", ""),
    ]);
}

#[test]
fn ignores_time_going_backwards() {
    run(&[
        ("acquire h 9", "[G]"),
        ("acquire x 1", ""),
        ("at 950", "x=T"),
        ("now 0", ""),
        // The clock went back to 0. This 2 s wait counts from that arrival time, not from 950.
        ("acquire y 2", ""),
        ("at 10", ""),
        ("at 1949", ""),
        ("at 1950", "y=T"),
    ]);
}

#[test]
fn view_shows_token_lease_and_waiters() {
    let mut runner = run(&[
        ("acquire h 9 2", "[G]"),
        ("apply", "h=A1"),
        ("acquire x 9", ""),
    ]);
    runner.run("other", &[("acquire o@other 9", "[G]"), ("at 500", "")]);
    let views: Vec<_> = runner.table.locks(START_MS + 500).collect();
    assert_eq!(views.len(), 2);
    assert_eq!(
        (views[0].key, views[0].token, views[0].waiters),
        (&b"k"[..], Some(1), 1)
    );
    assert_eq!(
        (
            views[0].lease_ms,
            views[0].lease_left_ms,
            views[0].held_for_ms
        ),
        (2_000, 1_500, 500)
    );
    assert_eq!(
        (views[1].key, views[1].token, views[1].lease_ms),
        (&b"other"[..], None, 0)
    );
    let stats = runner.table.stats();
    assert_eq!(
        (stats.held, stats.locks, stats.waiting, stats.requests),
        (1, 2, 1, 2)
    );
    assert_eq!((stats.in_flight, stats.timers, stats.grants), (1, 3, 1));
}
