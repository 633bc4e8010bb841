//! The rules for positions and lasting dismissals that `random` does not reach.

use ticketing_core::locks::limits::DISMISSALS_MAX;

use crate::script::run;

const HELD: [(&str, &str); 2] = [("acquire x 0", "[G]"), ("apply", "x=A1")];

#[test]
fn the_estimated_wait_follows_the_grant_rate() {
    run(&HELD).run(
        "script",
        &[
            ("acquire a 99", ""),
            ("acquire b 99", ""),
            ("named p 1", "p=Q2"),
            ("now 400", ""),
            ("release x 1", "[R1 G]"),
            ("named q 2", "p=S q=Q1~800"),
            // The queue stalls.
            ("now 3000", ""),
            ("named r 3", "q=S r=Q1~6000"),
        ],
    );
}

#[test]
fn a_dismissal_without_a_duration_spares_later_attempts() {
    run(&HELD).run(
        "script",
        &[
            ("named p 1", "p=Q0"),
            ("dismiss x 1", "p=D [R1]"),
            ("named q 2 1", "[G]"),
        ],
    );
}

#[test]
fn a_leader_change_ends_a_dismissal() {
    run(&HELD).run(
        "script",
        &[
            ("dismiss x 1 60000", "[R1]"),
            ("apply", "x=R"),
            ("share a 1 900", "a=D"),
            ("depose", ""),
            ("ready", ""),
            ("share a 1 900", "[G]"),
        ],
    );
}

#[test]
fn the_oldest_dismissal_is_forgotten_at_the_limit() {
    let mut runner = run(&[]);
    for key in 0..=DISMISSALS_MAX {
        if key == DISMISSALS_MAX {
            assert_eq!(runner.step("share a@0 1 900"), "a=D");
        }
        runner.step(&format!("acquire x@{key} 0"));
        runner.step("apply");
        runner.step(&format!("dismiss x@{key} {} 60000", 2 * key + 1));
        assert_eq!(runner.step("apply"), "x=R");
    }
    assert_eq!(runner.step("share a@1 1 900"), "a=D");
    assert_eq!(runner.step("share a@0 1 900"), "[G]");
}
