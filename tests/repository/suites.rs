//! Tests the runner in `tests/runner.mk`, and that the table of suites is complete.

use std::fs;

use ticketing_harness::process::clean_command;

const TABLE: &str = "\
$(call suite,bad,full) := Fails in a pipeline
bad: ; false | cat
$(call suite,good,ci,bash) := Passes, and doesn't inherit the selection
good: ; test -z '$(ONLY)'
$(call suite,unmet,full,no-such-tool) := Lacks a requirement
unmet: ; true
$(call suite,unfit,full) := Skips itself
unfit: ; @echo 'test a ... skipped: no second CPU'
$(call suite,empty,full) := Has no recipe
$(call suite,hung,release) := Hangs
hung: ; sleep 600
";

/// Runs make on [`TABLE`] and the `extra` lines. Returns whether it succeeded, and its output.
fn make(extra: &str, args: &str) -> (bool, String) {
    let dir = tempfile::tempdir().unwrap();
    let table = dir.path().join("suites.mk");
    fs::write(&table, [TABLE, extra].concat()).unwrap();
    let output = clean_command("make")
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| name == "PATH"))
        .env("CARGO_TARGET_DIR", dir.path())
        .arg(format!("SUITE_TABLE={}", table.display()))
        .args(args.split(' '))
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.success(), text)
}

#[test]
fn a_run_continues_after_a_failure_and_gives_each_reason() {
    let (passed, output) = make("", "test-all");
    let (_, summary) = output.split_once("Summary").expect(&output);
    for text in [
        "bad.log",
        "needs no-such-tool",
        "no second CPU",
        "no recipe",
        "1 passed, 2 failed, 2 skipped",
    ] {
        assert!(!passed && summary.contains(text), "{output}");
    }
}

#[test]
fn the_cause_of_a_failure_is_repeated_before_the_summary() {
    let noisy =
        "$(call suite,noisy,full) := Fails\nnoisy: ; @echo FAILED: the cause; seq 100; false";
    let (_, output) = make(noisy, "test-all ONLY=noisy");
    let repeated = "First errors of noisy\nFAILED: the cause\n";
    assert!(output.contains(repeated), "{output}");
}

#[test]
fn only_a_run_whose_suites_all_pass_succeeds() {
    for (args, passes, text) in [
        ("test-all TIER=ci", true, "1 passed, 0 failed"),
        ("test-all ONLY=good", true, "1 passed, 0 failed"),
        ("test-all ONLY=unmet", false, "1 skipped"),
        ("test-all TIER=release SUITE_TIMEOUT=0.1", false, "1 failed"),
        ("test-all TIER=ci SKIP=good", false, "no suite is selected"),
        ("test-all ONLY=god", false, "unknown suite god"),
        ("test-all TIER=all", false, "unknown tier all"),
        ("unmet", false, "unmet needs no-such-tool"),
        ("suites", true, "Passes, and doesn't inherit"),
    ] {
        let (passed, output) = make("", args);
        assert!(
            passed == passes && output.contains(text),
            "{args}: {output}"
        );
    }
}

#[test]
fn a_second_run_does_not_change_the_verdict() {
    let second = "$(call suite,second,full) := Runs\nsecond: ; make test-all ONLY=good";
    let (passed, output) = make(second, "test-all");
    assert!(!passed && output.contains("2 passed, 2 failed"), "{output}");
}

#[test]
fn mistakes_in_the_table_are_refused() {
    for (line, error) in [
        ("$(call suite,good,ci) := Again", "two suites named good"),
        ("$(call suite,new,ci,a,b) := New", "with spaces"),
        ("$(call suite,new,nightly) := New", "unknown tier 'nightly'"),
    ] {
        let (passed, output) = make(line, "suites");
        assert!(!passed && output.contains(error), "{output}");
    }
}

#[test]
fn every_deployment_case_has_a_suite() {
    let table = include_str!("../suites.mk");
    for dir in ["deploy/test", "deploy/test/guests"] {
        for path in fs::read_dir(dir).unwrap().map(|it| it.unwrap().path()) {
            let name = path.file_stem().unwrap().to_string_lossy();
            let has_cases = fs::read_to_string(&path).is_ok_and(|it| it.contains("\nbegin_case "));
            let is_listed = [",deploy-", ",dist-", "guests,"]
                .iter()
                .any(|it| table.contains(&format!("{it}{name},")));
            assert!(!has_cases || is_listed, "add {path:?} to tests/suites.mk");
        }
    }
}
