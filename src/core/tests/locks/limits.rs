//! Tests each limit of the lock table, both exactly at the limit and just over it.

use ticketing_core::locks::limits::{ADVANCE_BUDGET, COUNT_MAX, LEASE_MS_MAX, WAIT_MARGIN_MS_MAX};
use ticketing_core::locks::{Command, LockTable, Outputs, Proposer, TableLimits, key_hash};

use crate::script::Runner;

#[test]
fn wait_margin_is_configurable() {
    let limits = TableLimits {
        wait_margin_ms: 0,
        ..TableLimits::default()
    };
    Runner::new(limits).run(
        "no margin",
        &[
            ("acquire a 1", "[G]"),
            ("acquire b 1", ""),
            ("at 999", ""),
            ("at 1000", "a=I b=T"),
            ("apply", "[R1]"),
        ],
    );
    let limits = TableLimits {
        wait_margin_ms: WAIT_MARGIN_MS_MAX,
        ..TableLimits::default()
    };
    Runner::new(limits).run(
        "largest margin",
        &[
            ("acquire a 1", "[G]"),
            ("acquire b 1", ""),
            ("at 499", ""),
            ("at 500", "b=T"),
            ("at 750", "a=I"),
        ],
    );
}

#[test]
fn enforces_each_limit() {
    let small = TableLimits {
        waiters_per_key: 2,
        waiters_total: 3,
        locks_total: 2,
        duplicate_releases: 1,
        ..TableLimits::default()
    };
    let mut runner = Runner::new(small);
    runner.run(
        "bounds",
        &[
            ("acquire a@k 9", "[G]"),
            ("acquire b@l 9", "[G]"),
            // Grants in flight count towards `locks_total`.
            ("acquire c@m 9", "c=B"),
            ("acquire c@m 0", "c=B"),
            ("apply", "a=A1"),
            ("apply", "b=A2"),
            ("acquire c@m 9", "c=B"),
            // The third waiter for `k` exceeds `waiters_per_key` and gets Busy.
            ("acquire k1@k 9", ""),
            ("acquire k2@k 9", ""),
            ("acquire k3@k 9", "k3=B"),
            // The fourth waiter overall exceeds `waiters_total` and gets Busy.
            ("acquire l1@l 9", ""),
            ("acquire l2@l 9", "l2=B"),
            // A release dequeues the next waiter immediately, which frees capacity.
            ("release r@k 1", "[R1 G]"),
            ("acquire l2@l 9", ""),
            ("acquire k3@k 9", "k3=B"),
            // The second duplicate release exceeds `duplicate_releases` and gets Indeterminate.
            ("release s@k 1", ""),
            ("release t@k 1", "t=I"),
            ("apply", "r=R s=N"),
            ("apply", "k1=A4"),
            ("release b@l 2", "[R2 G]"),
            ("release s@l 2", ""),
            ("release t@l 2", "t=I"),
        ],
    );
    assert_eq!(runner.state(), "held 4, waiters 1");
}

#[test]
fn accepts_maximum_limits() {
    let largest = TableLimits {
        dismissals: 1,
        waiters_per_slice: 1,
        waiters_per_key: COUNT_MAX,
        waiters_total: COUNT_MAX,
        locks_total: COUNT_MAX,
        duplicate_releases: COUNT_MAX,
        wait_margin_ms: WAIT_MARGIN_MS_MAX,
        origin_seed: u64::MAX,
        checks_invariants: false,
    };
    LockTable::new(largest, 0);
}

#[test]
#[should_panic(expected = "WAIT_MARGIN_MS_MAX")]
fn rejects_excessive_margin() {
    let limits = TableLimits {
        wait_margin_ms: WAIT_MARGIN_MS_MAX + 1,
        ..TableLimits::default()
    };
    LockTable::new(limits, 0);
}

#[test]
#[should_panic(expected = "COUNT_MAX")]
fn rejects_excessive_count() {
    LockTable::new(
        TableLimits {
            locks_total: COUNT_MAX + 1,
            ..TableLimits::default()
        },
        0,
    );
}

#[test]
fn expires_a_burst_in_bounded_steps() {
    let mut table = LockTable::new(TableLimits::default(), 0);
    let mut out = Outputs::default();
    table.set_ready(0);
    let count = ADVANCE_BUDGET as u64 + 1;
    for index in 1..=count {
        let key = index.to_le_bytes();
        let hash = key_hash(0, &key);
        table.apply(
            0,
            index,
            hash,
            Command::Grant {
                key: &key,
                lease_ms: 1_000,
                attempt: None,
                max_holders: Default::default(),
                credential: 0,
            },
            Proposer::Foreign,
            &mut out,
        );
    }
    table.advance(1_020, &mut out);
    assert!(out.is_empty());
    table.advance(1_021, &mut out);
    assert_eq!(out.proposals.len(), ADVANCE_BUDGET);
    assert_eq!(table.next_deadline_ms(), Some(1_021));
    table.advance(1_021, &mut out);
    // Leases expire in the order they were granted.
    let tokens: Vec<u64> = out
        .proposals
        .payloads()
        .map(|payload| match Command::decode(payload) {
            Ok(Command::Expire { token, .. }) => token,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(tokens, (1..=count).collect::<Vec<u64>>());
    assert_eq!(table.next_deadline_ms(), None);
}

#[test]
fn clamps_excessive_lease_on_apply() {
    let mut table = LockTable::new(TableLimits::default(), 0);
    let mut out = Outputs::default();
    table.set_ready(0);
    for (index, key, lease_ms) in [(1, b"k", LEASE_MS_MAX), (2, b"l", u32::MAX)] {
        let hash = key_hash(0, key);
        table.apply(
            0,
            index,
            hash,
            Command::Grant {
                key,
                lease_ms,
                attempt: None,
                max_holders: Default::default(),
                credential: 0,
            },
            Proposer::Foreign,
            &mut out,
        );
        let view = table.lock(0, hash, key).expect("the lock should be held");
        assert_eq!(view.lease_ms, LEASE_MS_MAX);
    }
    assert_eq!(table.next_deadline_ms(), Some(250_270));
    table.advance(250_270, &mut out);
    assert_eq!(out.proposals.len(), 2);
}
