//! How long resumes keep a key ahead of its waiters. Every lease is 100 s.

use ticketing_core::locks::limits::REGRANT_WINDOWS_MIN;

use crate::script::{Runner, run};

/// The named acquire got its first grant at 0 s, and holds token 3 since the end of that lease. `w` waits.
fn regranted() -> Runner {
    run(&[
        ("named a 1", "[G]"),
        ("apply", "a=A1"),
        ("acquire w 255", ""),
        ("now 99999", ""),
        ("named b 2", "[R1 G]"),
        ("apply", ""),
        ("apply", "b=A3"),
    ])
}

#[test]
fn after_one_lease_a_resume_waits_and_then_gets_a_new_window() {
    regranted().run(
        "script",
        &[
            ("named c 3", "[R3 G]"),
            ("now 100000", ""),
            ("named d 4", "c=S d=Q1"),
            // Neither its grant in flight nor an old sequence number brings it back.
            ("named e 5 1", "d=S e=Q1"),
            ("apply", ""),
            ("apply", "[R5 G]"),
            ("apply", ""),
            ("apply", "w=A7"),
            ("acquire x 255", ""),
            ("release w 7", "[R7 G]"),
            ("apply", "w=R"),
            ("apply", "e=A9"),
            ("named f 6", "[R9 G]"),
        ],
    );
}

#[test]
fn without_waiters_a_resume_is_always_granted() {
    regranted().run(
        "script",
        &[("gone w", ""), ("now 150000", ""), ("named c 3", "[R3 G]")],
    );
}

#[test]
fn windows_are_forgotten_only_after_many_others_have_ended() {
    for (others, are_released, expected) in [
        (REGRANT_WINDOWS_MIN, true, "c=Q1 [R3 G]"),
        (3 * REGRANT_WINDOWS_MIN, false, "c=Q1 [R3 G]"),
        (3 * REGRANT_WINDOWS_MIN, true, "[R3 G]"),
    ] {
        let mut runner = regranted();
        for key in 0..others {
            runner.step(&format!("named x@{key} 2"));
            let token = runner.step("apply").replace("x=A", "");
            if are_released {
                runner.step(&format!("release x@{key} {token}"));
                runner.step("apply");
            }
        }
        runner.run("script", &[("now 100000", ""), ("named c 3", expected)]);
    }
}
