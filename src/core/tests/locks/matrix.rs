//! Tests every combination of event (row) and key state (column) on the key `k`.

use ticketing_core::locks::TableLimits;

use crate::script::Runner;

type Script = &'static [(&'static str, &'static str)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Column {
    Free,
    /// The key is held or its Grant is in flight, and no Release or Expire is pending.
    Taken,
    /// The lock's Release or Expire is in flight, followed by a Grant to the next waiter.
    Next,
    /// The lock's Release or Expire is in flight, and no Grant to a waiter follows it.
    NoNext,
}
use Column::{Free, Next, NoNext, Taken};

const COLUMNS: [Column; 4] = [Free, Taken, Next, NoNext];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Row {
    AcquireOnce,
    AcquireWait,
    AcquireFull,
    ReleaseCurrent,
    ReleaseOther,
    TimeoutQueued,
    TimeoutInFlight,
    DisconnectQueued,
    DisconnectInFlight,
    Expiry,
}
use Row::{
    AcquireFull, AcquireOnce, AcquireWait, DisconnectInFlight, DisconnectQueued, Expiry,
    ReleaseCurrent, ReleaseOther, TimeoutInFlight, TimeoutQueued,
};

const ROWS: [Row; 10] = [
    AcquireOnce,
    AcquireWait,
    AcquireFull,
    ReleaseCurrent,
    ReleaseOther,
    TimeoutQueued,
    TimeoutInFlight,
    DisconnectQueued,
    DisconnectInFlight,
    Expiry,
];

/// Scripts that set up each state. Client `h` holds a 1 s lease that expires at 1,021 ms, `r`
/// releases it, and `n` is the next holder.
const FREE: Script = &[];
const GRANTING: Script = &[("acquire h 9 1", "[G]")];
const HELD: Script = &[("acquire h 9 1", "[G]"), ("apply", "h=A1")];
const RELEASING_NEXT: Script = &[
    ("acquire h 9 1", "[G]"),
    ("apply", "h=A1"),
    ("acquire n 9", ""),
    ("release r 1", "[R1 G]"),
];
const MID_HANDOFF: Script = &[
    ("acquire h 9 1", "[G]"),
    ("apply", "h=A1"),
    ("acquire n 9", ""),
    ("release r 1", "[R1 G]"),
    ("apply", "r=R"),
];
const EXPIRING_NEXT: Script = &[
    ("acquire h 9 1", "[G]"),
    ("apply", "h=A1"),
    ("acquire n 9", ""),
    ("at 1021", "[E1 G]"),
];
const RELEASING: Script = &[
    ("acquire h 9 1", "[G]"),
    ("apply", "h=A1"),
    ("release r 1", "[R1]"),
];
const EXPIRING: Script = &[
    ("acquire h 9 1", "[G]"),
    ("apply", "h=A1"),
    ("at 1021", "[E1]"),
];

struct Case {
    row: Row,
    column: Column,
    name: &'static str,
    given: Script,
    when: Script,
    /// The key's state at the end.
    then: &'static str,
}

const fn case(
    row: Row,
    column: Column,
    name: &'static str,
    given: Script,
    when: Script,
    then: &'static str,
) -> Case {
    Case {
        row,
        column,
        name,
        given,
        when,
        then,
    }
}

/// Unreachable combinations, with the reason.
const IMPOSSIBLE: &[(Row, Column, &str)] = &[
    (ReleaseCurrent, Free, "a free key has no current token"),
    (TimeoutQueued, Free, "a free key has no waiters"),
    (
        TimeoutQueued,
        NoNext,
        "a waiter would have become the next holder",
    ),
    (
        TimeoutInFlight,
        Free,
        "a key with a Grant in flight is not free",
    ),
    (DisconnectQueued, Free, "a free key has no waiters"),
    (
        DisconnectQueued,
        NoNext,
        "a waiter would have become the next holder",
    ),
    (
        DisconnectInFlight,
        Free,
        "a free key has no Grant in flight",
    ),
    (Expiry, Free, "a free key has no lease"),
];

#[rustfmt::skip]
const CASES: &[Case] = &[
    case(AcquireOnce, Free, "free", FREE, &[("acquire x 0", "[G]"), ("apply", "x=A1")], "held 1, waiters 0"),
    case(AcquireOnce, Taken, "granting", GRANTING, &[("acquire x 0", "x=B")], "granting, waiters 0"),
    case(AcquireOnce, Taken, "held", HELD, &[("acquire x 0", "x=B")], "held 1, waiters 0"),
    case(AcquireOnce, Taken, "mid-handoff", MID_HANDOFF, &[("acquire x 0", "x=B")], "granting, waiters 0"),
    case(AcquireOnce, Next, "releasing", RELEASING_NEXT, &[("acquire x 0", "x=B")], "releasing to next 1, waiters 0"),
    case(AcquireOnce, Next, "expiring", EXPIRING_NEXT, &[("acquire x 0", "x=B")], "expiring to next 1, waiters 0"),
    case(AcquireOnce, NoNext, "releasing", RELEASING, &[("acquire x 0", "x=B")], "releasing 1, waiters 0"),
    case(AcquireOnce, NoNext, "expiring", EXPIRING, &[("acquire x 0", "x=B")], "expiring 1, waiters 0"),

    case(AcquireWait, Free, "free", FREE, &[("acquire x 5", "[G]"), ("apply", "x=A1")], "held 1, waiters 0"),
    case(AcquireWait, Taken, "granting", GRANTING, &[("acquire x 5", ""), ("apply", "h=A1")], "held 1, waiters 1"),
    case(AcquireWait, Taken, "held: first come, first served", HELD,
        &[("acquire x 5", ""), ("acquire y 5", ""), ("release r 1", "[R1 G]"), ("apply", "r=R"), ("apply", "x=A3"),
          ("release s 3", "[R3 G]"), ("apply", "s=R"), ("apply", "y=A5")], "held 5, waiters 0"),
    case(AcquireWait, Taken, "held: not reentrant", HELD, &[("acquire h 5", "")], "held 1, waiters 1"),
    case(AcquireWait, Taken, "mid-handoff", MID_HANDOFF, &[("acquire x 5", ""), ("apply", "n=A3")], "held 3, waiters 1"),
    case(AcquireWait, Next, "releasing", RELEASING_NEXT,
        &[("acquire x 5", ""), ("apply", "r=R"), ("apply", "n=A3")], "held 3, waiters 1"),
    case(AcquireWait, Next, "expiring", EXPIRING_NEXT,
        &[("acquire x 5", ""), ("apply", ""), ("apply", "n=A3")], "held 3, waiters 1"),
    case(AcquireWait, NoNext, "releasing", RELEASING,
        &[("acquire x 5", "[G]"), ("acquire y 5", ""), ("apply", "r=R"), ("apply", "x=A3")], "held 3, waiters 1"),
    case(AcquireWait, NoNext, "expiring", EXPIRING,
        &[("acquire x 5", "[G]"), ("acquire y 5", ""), ("apply", ""), ("apply", "x=A3")], "held 3, waiters 1"),

    // These cases run with limits of one lock, and one waiter per key.
    case(AcquireFull, Free, "no lock left", FREE,
        &[("acquire o@other 5", "[G]"), ("acquire x 5", "x=B"), ("acquire y 0", "y=B")], "free"),
    case(AcquireFull, Taken, "granting", GRANTING, &[("acquire x 5", ""), ("acquire y 5", "y=B")], "granting, waiters 1"),
    case(AcquireFull, Taken, "held", HELD, &[("acquire x 5", ""), ("acquire y 5", "y=B")], "held 1, waiters 1"),
    case(AcquireFull, Taken, "mid-handoff", MID_HANDOFF,
        &[("acquire x 5", ""), ("acquire y 5", "y=B")], "granting, waiters 1"),
    case(AcquireFull, Next, "releasing", RELEASING_NEXT,
        &[("acquire x 5", ""), ("acquire y 5", "y=B")], "releasing to next 1, waiters 1"),
    case(AcquireFull, Next, "expiring", EXPIRING_NEXT,
        &[("acquire x 5", ""), ("acquire y 5", "y=B")], "expiring to next 1, waiters 1"),
    case(AcquireFull, NoNext, "releasing", RELEASING, &[("acquire x 5", "x=B")], "releasing 1, waiters 0"),
    case(AcquireFull, NoNext, "expiring", EXPIRING, &[("acquire x 5", "x=B")], "expiring 1, waiters 0"),

    case(ReleaseCurrent, Taken, "held, no waiters", HELD, &[("release x 1", "[R1]"), ("apply", "x=R")], "free"),
    case(ReleaseCurrent, Taken, "held, with a waiter", HELD,
        &[("acquire y 5", ""), ("release x 1", "[R1 G]"), ("apply", "x=R"), ("apply", "y=A3")], "held 3, waiters 0"),
    case(ReleaseCurrent, Next, "releasing", RELEASING_NEXT,
        &[("release x 1", ""), ("apply", "r=R x=N"), ("apply", "n=A3")], "held 3, waiters 0"),
    case(ReleaseCurrent, Next, "expiring", EXPIRING_NEXT,
        &[("release x 1", ""), ("apply", "x=N"), ("apply", "n=A3")], "held 3, waiters 0"),
    case(ReleaseCurrent, NoNext, "releasing", RELEASING, &[("release x 1", ""), ("apply", "r=R x=N")], "free"),
    case(ReleaseCurrent, NoNext, "expiring", EXPIRING, &[("release x 1", ""), ("apply", "x=N")], "free"),

    case(ReleaseOther, Free, "free", FREE, &[("release x 1", "x=N")], "free"),
    case(ReleaseOther, Taken, "granting", GRANTING, &[("release x 1", "x=N"), ("release y 7", "y=N")], "granting, waiters 0"),
    case(ReleaseOther, Taken, "held", HELD, &[("release x 2", "x=N")], "held 1, waiters 0"),
    case(ReleaseOther, Taken, "mid-handoff", MID_HANDOFF, &[("release x 1", "x=N")], "granting, waiters 0"),
    case(ReleaseOther, Next, "releasing", RELEASING_NEXT, &[("release x 9", "x=N")], "releasing to next 1, waiters 0"),
    case(ReleaseOther, Next, "expiring", EXPIRING_NEXT, &[("release x 9", "x=N")], "expiring to next 1, waiters 0"),
    case(ReleaseOther, NoNext, "releasing", RELEASING, &[("release x 9", "x=N")], "releasing 1, waiters 0"),
    case(ReleaseOther, NoNext, "expiring", EXPIRING, &[("release x 9", "x=N")], "expiring 1, waiters 0"),

    case(TimeoutQueued, Taken, "granting", GRANTING, &[("acquire x 1", ""), ("at 949", ""), ("at 950", "x=T")], "granting, waiters 0"),
    case(TimeoutQueued, Taken, "held", HELD, &[("acquire x 1", ""), ("at 949", ""), ("at 950", "x=T")], "held 1, waiters 0"),
    case(TimeoutQueued, Taken, "held, an overdue waiter is skipped", HELD,
        &[("acquire x 1", ""), ("acquire y 5", ""), ("now 950", ""), ("release r 1", "x=T [R1 G]"), ("apply", "r=R"),
          ("apply", "y=A3")], "held 3, waiters 0"),
    case(TimeoutQueued, Taken, "held, the only waiter is overdue", HELD,
        &[("acquire x 1", ""), ("now 950", ""), ("release r 1", "x=T [R1]"), ("apply", "r=R")], "free"),
    case(TimeoutQueued, Taken, "mid-handoff", MID_HANDOFF, &[("acquire x 1", ""), ("at 950", "x=T")], "granting, waiters 0"),
    case(TimeoutQueued, Next, "releasing", RELEASING_NEXT,
        &[("acquire x 1", ""), ("at 950", "x=T")], "releasing to next 1, waiters 0"),
    case(TimeoutQueued, Next, "expiring", EXPIRING_NEXT,
        &[("acquire x 1", ""), ("at 1970", ""), ("at 1971", "x=T")], "expiring to next 1, waiters 0"),

    case(TimeoutInFlight, Taken, "granting, applied in time", FREE,
        &[("acquire x 1", "[G]"), ("at 974", ""), ("apply", "x=A1"), ("at 2000", "")], "held 1, waiters 0"),
    case(TimeoutInFlight, Taken, "granting, applied too late", FREE,
        &[("acquire x 1", "[G]"), ("at 974", ""), ("at 975", "x=I"), ("apply", "[R1]"), ("apply", "")], "free"),
    case(TimeoutInFlight, Taken, "granting, applied after the deadline but before its timer fires", FREE,
        &[("acquire x 1", "[G]"), ("now 975", ""), ("apply", "x=I [R1]"), ("apply", "")], "free"),
    case(TimeoutInFlight, Taken, "granting, applied too late, with a waiter", FREE,
        &[("acquire x 1", "[G]"), ("acquire y 5", ""), ("at 975", "x=I"), ("apply", "[R1 G]"), ("apply", ""),
          ("apply", "y=A3")], "held 3, waiters 0"),
    case(TimeoutInFlight, Taken, "granting, wait 0", FREE,
        &[("acquire x 0", "[G]"), ("at 4499", ""), ("at 4500", "x=I"), ("apply", "[R1]"), ("apply", "")], "free"),
    case(TimeoutInFlight, Taken, "mid-handoff", MID_HANDOFF,
        &[("at 8974", ""), ("at 8975", "n=I"), ("apply", "[R3]"), ("apply", "")], "free"),
    case(TimeoutInFlight, Next, "releasing", RELEASING_NEXT,
        &[("at 1500", "r=I"), ("at 8975", "n=I"), ("apply", ""), ("apply", "[R3]"), ("apply", "")], "free"),
    case(TimeoutInFlight, Next, "expiring", EXPIRING_NEXT,
        &[("at 8975", "n=I"), ("apply", ""), ("apply", "[R3]"), ("apply", "")], "free"),
    case(TimeoutInFlight, NoNext, "releasing, then granting", RELEASING,
        &[("acquire x 1", "[G]"), ("at 975", "x=I"), ("apply", "r=R"), ("apply", "[R3]"), ("apply", "")], "free"),
    case(TimeoutInFlight, NoNext, "expiring, then granting", EXPIRING,
        &[("acquire x 1", "[G]"), ("at 1996", "x=I"), ("apply", ""), ("apply", "[R3]"), ("apply", "")], "free"),

    case(DisconnectQueued, Taken, "granting", GRANTING, &[("acquire x 5", ""), ("gone x", ""), ("at 5000", "")], "granting, waiters 0"),
    case(DisconnectQueued, Taken, "held, in the middle of the queue", HELD,
        &[("acquire x 5", ""), ("acquire y 5", ""), ("acquire z 5", ""), ("gone y", ""), ("release r 1", "[R1 G]"),
          ("apply", "r=R"), ("apply", "x=A3"), ("release s 3", "[R3 G]"), ("apply", "s=R"), ("apply", "z=A5")], "held 5, waiters 0"),
    case(DisconnectQueued, Taken, "mid-handoff", MID_HANDOFF, &[("acquire x 5", ""), ("gone x", "")], "granting, waiters 0"),
    case(DisconnectQueued, Next, "releasing", RELEASING_NEXT, &[("acquire x 5", ""), ("gone x", "")], "releasing to next 1, waiters 0"),
    case(DisconnectQueued, Next, "expiring", EXPIRING_NEXT, &[("acquire x 5", ""), ("gone x", "")], "expiring to next 1, waiters 0"),

    case(DisconnectInFlight, Taken, "granting", GRANTING, &[("gone h", ""), ("at 9000", ""), ("apply", "[R1]"), ("apply", "")], "free"),
    case(DisconnectInFlight, Taken, "granting, with a waiter", GRANTING,
        &[("acquire x 5", ""), ("gone h", ""), ("apply", "[R1 G]"), ("apply", ""), ("apply", "x=A3")], "held 3, waiters 0"),
    case(DisconnectInFlight, Taken, "mid-handoff", MID_HANDOFF, &[("gone n", ""), ("apply", "[R3]"), ("apply", "")], "free"),
    case(DisconnectInFlight, Next, "releasing", RELEASING_NEXT,
        &[("acquire x 5", ""), ("gone n", ""), ("apply", "r=R"), ("apply", "[R3 G]"), ("apply", ""), ("apply", "x=A5")],
        "held 5, waiters 0"),
    case(DisconnectInFlight, Next, "expiring", EXPIRING_NEXT,
        &[("gone n", ""), ("apply", ""), ("apply", "[R3]"), ("apply", "")], "free"),
    case(DisconnectInFlight, NoNext, "releasing, then granting", RELEASING,
        &[("acquire x 5", "[G]"), ("gone x", ""), ("apply", "r=R"), ("apply", "[R3]"), ("apply", "")], "free"),
    case(DisconnectInFlight, NoNext, "expiring, then granting", EXPIRING,
        &[("acquire x 5", "[G]"), ("gone x", ""), ("apply", ""), ("apply", "[R3]"), ("apply", "")], "free"),

    case(Expiry, Taken, "granting: no lease runs yet", GRANTING, &[("at 5000", ""), ("apply", "h=A1"), ("at 6020", "")], "held 1, waiters 0"),
    case(Expiry, Taken, "held, no waiters", HELD, &[("at 1020", ""), ("at 1021", "[E1]"), ("apply", "")], "free"),
    case(Expiry, Taken, "held, with a waiter", HELD,
        &[("acquire x 5", ""), ("at 1020", ""), ("at 1021", "[E1 G]"), ("apply", ""), ("apply", "x=A3")], "held 3, waiters 0"),
    case(Expiry, Next, "releasing", RELEASING_NEXT, &[("at 1021", ""), ("apply", "r=R"), ("apply", "n=A3")], "held 3, waiters 0"),
    case(Expiry, Next, "expiring", EXPIRING_NEXT, &[("at 1100", "")], "expiring to next 1, waiters 0"),
    case(Expiry, NoNext, "releasing", RELEASING, &[("at 1021", ""), ("apply", "r=R")], "free"),
    case(Expiry, NoNext, "expiring", EXPIRING, &[("at 1100", ""), ("apply", "")], "free"),
];

#[test]
fn all_cases_pass() {
    for case in CASES {
        let limits = match case.row {
            AcquireFull => TableLimits {
                locks_total: 1,
                waiters_per_key: 1,
                ..TableLimits::default()
            },
            _ => TableLimits::default(),
        };
        let name = format!("{:?} x {:?}, {}", case.row, case.column, case.name);
        let mut runner = Runner::new(TableLimits {
            waiters_total: 64,
            ..limits
        });
        runner.run(&name, case.given);
        runner.run(&name, case.when);
        assert_eq!(runner.state(), case.then, "{name}");
    }
}

#[test]
fn every_reachable_cell_has_a_case() {
    for row in ROWS {
        for column in COLUMNS {
            let cases = CASES
                .iter()
                .filter(|case| (case.row, case.column) == (row, column))
                .count();
            let impossible = IMPOSSIBLE
                .iter()
                .filter(|cell| (cell.0, cell.1) == (row, column))
                .count();
            assert_eq!(impossible, usize::from(cases == 0), "{row:?} x {column:?}");
        }
    }
}
