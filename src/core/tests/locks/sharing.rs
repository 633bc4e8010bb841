//! Shared locks, permits and dismissal on single keys. `random` compares them with the model.

use ticketing_core::locks::{Command, KeySet, TableLimits};

use crate::script::{Runner, run};

#[test]
fn the_strictest_limit_applies() {
    run(&[
        ("share a 2 0", "[G]"),
        ("share b 0 0", "[G]"),
        ("share c 0 0", "c=B"),
        ("share d 0 900", ""),
        ("share e 3 900", ""),
        ("share f 0 900", ""),
        ("apply", "a=A1"),
        ("release a 1", "[R1 G] [G]"),
    ]);
}

#[test]
fn a_blocked_head_holds_up_the_queue_until_it_leaves() {
    run(&[
        ("share a 0 0", "[G]"),
        ("acquire x 1", ""),
        ("share b 0 0", "b=B"),
        ("share c 0 5000", ""),
        ("acquire y 9", ""),
        ("share d 0 5000", ""),
        ("at 950", "x=T [G]"),
        ("gone y", ""),
        ("at 950", "[G]"),
    ]);
}

#[test]
fn apply_checks_the_rule_again() {
    run(&[
        ("share a 0 0", "[G]"),
        ("foreign grant", "Granted { token: 1 }"),
        ("apply", "a=B"),
        ("foreign release 1", "Released"),
        ("share b 0 0", "[G]"),
        ("apply", "b=A4"),
        ("foreign grant", "GrantRejected"),
    ]);
}

#[test]
fn each_holder_counts_as_a_lock() {
    let limits = TableLimits {
        locks_total: 2,
        ..TableLimits::default()
    };
    Runner::new(limits).run(
        "script",
        &[
            ("acquire x 0", "[G]"),
            ("share a 0 900", ""),
            ("share b 0 900", ""),
            ("share c 0 900", ""),
            ("apply", "x=A1"),
            ("release x 1", "c=B [R1 G] [G]"),
            ("share d 0 900", "d=B"),
            ("acquire y@other 1", "y=B"),
        ],
    );
}

#[test]
fn grants_in_slices() {
    let limits = TableLimits {
        waiters_per_slice: 2,
        ..TableLimits::default()
    };
    Runner::new(limits).run(
        "script",
        &[
            ("acquire x 0", "[G]"),
            ("share a 0 900", ""),
            ("share b 0 900", ""),
            ("share c 0 900", ""),
            ("apply", "x=A1"),
            ("release x 1", "[R1 G] [G]"),
            ("share d 0 900", ""),
            ("at 0", "[G] [G]"),
        ],
    );
}

#[test]
fn dismisses_in_slices_before_the_next_grant() {
    let limits = TableLimits {
        waiters_per_slice: 2,
        ..TableLimits::default()
    };
    Runner::new(limits).run(
        "script",
        &[
            ("acquire x 0", "[G]"),
            ("share a 1 900", ""),
            ("acquire refund 9", ""),
            ("share b 1 900", ""),
            ("share c 0 900", ""),
            ("share d 1 900", ""),
            ("apply", "x=A1"),
            ("dismiss x 1", "a=D [R1]"),
            ("share late 1 900", ""),
            ("apply", "x=R"),
            ("acquire y@other 0", "[G]"),
            ("at 0", "b=D c=D"),
            ("at 0", "d=D [G]"),
            ("apply", "y=A3"),
            ("apply", "refund=A4"),
            ("release refund 4", "[R4 G]"),
        ],
    );
}

#[test]
fn only_the_first_release_of_a_holder_dismisses() {
    run(&[
        ("acquire x 0", "[G]"),
        ("share a 0 900", ""),
        ("share b 1 900", ""),
        ("apply", "x=A1"),
        ("dismiss wrong 7", "wrong=N"),
        ("release x 1", "[R1 G]"),
        ("dismiss retry 1", ""),
        ("apply", "x=R retry=N"),
        ("apply", "a=A3"),
        ("dismiss retry 1", "retry=N"),
        ("dismiss a 3", "b=D [R3]"),
    ]);
}

#[test]
fn the_modes_of_a_set_have_one_encoding() {
    let (keys, mut bytes) = (crate::key_set(["a", "b"]), Vec::new());
    let command = Command::GrantSet {
        keys: KeySet::parse(&keys).expect("a set"),
        lease_ms: 1,
        attempt: None,
        modes: crate::sharing(&[1, 0], false).modes,
        credential: 0,
    };
    command.encode(&mut bytes);
    assert_eq!(Command::decode(&bytes), Ok(command));
    assert_eq!((bytes[2], &bytes[13..17]), (1, &[0, 0, 255, 255][..]));
    bytes[15..17].fill(0);
    assert!(Command::decode(&bytes).is_err());
}
