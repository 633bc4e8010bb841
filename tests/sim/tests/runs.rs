//! Checks that sample simulation runs pass, are deterministic, and cover rare edge cases.

use ticketing_sim::{Coverage, Keep, Mutant, NodeBug, run, run_without_bug};

#[test]
fn runs_are_deterministic() {
    for seed in [3, 8, 21] {
        let (first, again) = (
            run(seed, Keep::Nothing, None),
            run(seed, Keep::Last(50), None),
        );
        assert_eq!(
            (first.hash, first.events),
            (again.hash, again.events),
            "seed {seed}"
        );
        assert_eq!(first.summary, again.summary);
        assert_eq!(again.event_log.len(), 50);
    }
    assert_ne!(
        run(3, Keep::Nothing, None).hash,
        run(8, Keep::Nothing, None).hash
    );
}

#[test]
fn first_seeds_pass() {
    let mut all = Coverage::default();
    for seed in 1..=25 {
        let outcome = run(seed, Keep::Nothing, None);
        assert_eq!(
            outcome.failure, None,
            "seed {seed} failed; replay with `make sim SEED={seed}`"
        );
        assert!(
            outcome.events > 1_000 && outcome.virtual_us > 80_000_000,
            "seed {seed}"
        );
        all.add(&outcome.coverage);
    }
    let [granted, expired, mismatched] = all.sets;
    assert!(
        granted > 250 && expired > 2 && mismatched > 5,
        "{:?}",
        all.sets
    );
}

#[test]
fn tuned_plans_reach_rare_situations() {
    let coverage_for = |bug| {
        let mut all = Coverage::default();
        for seed in 1..=8 {
            let outcome = run_without_bug(seed, Keep::Nothing, Mutant::Node(bug));
            assert_eq!(outcome.failure, None, "{bug:?}, seed {seed}");
            all.add(&outcome.coverage);
        }
        all
    };
    // Also run the `MovedAtTruncation` setup: it has five voters, which one scenario requires.
    let mut scenarios = coverage_for(NodeBug::NotFoundUnapplied);
    scenarios.add(&coverage_for(NodeBug::MovedAtTruncation));
    assert!(
        scenarios.scenarios.iter().all(|completed| *completed > 0),
        "{scenarios:?}"
    );
    assert!(coverage_for(NodeBug::ExpireWithoutToken).noop_expires > 0);
    let wrong_dirs = coverage_for(NodeBug::AdmitsStaleDataDir);
    let [injected, refused, exits] = wrong_dirs.wrong_dirs;
    assert!(
        exits > 0 && injected > exits && refused > injected,
        "{wrong_dirs:?}"
    );
}
