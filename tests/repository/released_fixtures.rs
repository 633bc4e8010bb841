//! The fixtures of a release never change; see `tests/fixtures/README.md`.

use std::fs;
use std::path::Path;
use std::process::Command;

use ticketing_harness::process::{clean_command, stdout_of};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");

/// Each release's version, and the checksum of its list of fixtures.
fn releases() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = include_str!("../releases.txt").lines();
    let entries = lines.filter(|line| !line.starts_with('#'));
    entries.map(|line| match Vec::from_iter(line.split_whitespace())[..] {
        [version, _commit, list_sum] => (version, list_sum),
        _ => panic!("expected a version, a commit and a checksum in tests/releases.txt: {line}"),
    })
}

fn sum_of_list(dir: &Path, version: &str) -> Result<String, String> {
    let mut command = Command::new("sha256sum");
    let output = stdout_of(command.arg(format!("{version}.sha256")).current_dir(dir))?;
    Ok(output[..64].to_owned())
}

/// Compares the files in `dir` with the checksums of a release.
fn verify(dir: &Path, version: &str, list_sum: &str) -> Result<(), String> {
    let list = format!("{version}.sha256");
    if sum_of_list(dir, version)? != list_sum {
        return Err(format!("{list} has changed"));
    }
    let mut command = Command::new("sha256sum");
    command.args(["--check", "--strict", "--quiet", &list]);
    stdout_of(command.current_dir(dir))?;
    let sums = fs::read_to_string(dir.join(&list)).unwrap();
    for part in ["", "-deployment", "-rooms"] {
        let archive = format!("{version}{part}.tar.gz");
        if !sums.contains(&format!("  {archive}\n")) {
            return Err(format!("{list} lacks {archive}"));
        }
    }
    Ok(())
}

#[test]
fn no_released_fixture_has_changed() {
    assert_eq!(releases().next().unwrap().0, "0.1.0");
    for (version, list_sum) in releases() {
        if let Err(error) = verify(FIXTURES.as_ref(), version, list_sum) {
            panic!(
                "{error}\n{version} is released, so its fixtures and their checksums never change; restore \
                 them from git. A changed format needs a new version: see tests/fixtures/README.md"
            );
        }
    }
}

#[test]
fn a_changed_removed_or_renamed_fixture_is_detected() {
    for (edit, is_detected) in [
        ("touch 0.2.0.tar.gz", false),
        ("echo >> 0.1.0.tar.gz", true),
        ("rm 0.1.0.tar.gz", true),
        ("mv 0.1.0.tar.gz 0.2.0.tar.gz", true),
        ("rm 0.1.0*", true),
        ("echo >> 0.1.0.tar.gz; sha256sum *.gz > 0.1.0.sha256", true),
        ("rm 0.1.0.tar.gz; sed -i /0.1.0.tar.gz/d 0.1.0.sha256", true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let run = |script| {
            stdout_of(Command::new("bash").args(["-ec", script]).current_dir(&dir)).unwrap()
        };
        run("touch 0.1.0{,-deployment,-rooms}.tar.gz; sha256sum *.gz > 0.1.0.sha256");
        let list_sum = sum_of_list(dir.path(), "0.1.0").unwrap();
        run(edit);
        let result = verify(dir.path(), "0.1.0", &list_sum);
        assert_eq!(result.is_err(), is_detected, "{edit}");
    }
}

#[test]
fn make_fixtures_refuses_a_released_version() {
    let mut make = clean_command("make");
    make.env_remove("MAKEFLAGS");
    let error = stdout_of(make.args(["--dry-run", "fixtures", "VERSION=0.1.0"])).unwrap_err();
    assert!(error.contains("0.1.0 is released"), "{error}");
}
