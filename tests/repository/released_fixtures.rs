//! The fixtures of a release never change; see `tests/fixtures/README.md`.

use std::fs;
use std::path::Path;
use std::process::Command;

use ticketing_harness::process::{clean_command, stdout_of};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");

fn releases() -> impl Iterator<Item = &'static str> {
    let lines = include_str!("../releases.txt").lines();
    let entries = lines.filter(|line| !line.starts_with('#'));
    entries.filter_map(|line| line.split_whitespace().next())
}

/// Compares the files in `dir` with the checksums of a release.
fn verify(dir: &Path, version: &str) -> Result<(), String> {
    let list = format!("{version}.sha256");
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
    assert_eq!(releases().next(), Some("0.1.0"));
    for version in releases() {
        if let Err(error) = verify(FIXTURES.as_ref(), version) {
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
        ("rm 0.1.0.tar.gz; sed -i /0.1.0.tar.gz/d 0.1.0.sha256", true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let create = "touch 0.1.0{,-deployment,-rooms}.tar.gz; sha256sum *.gz > 0.1.0.sha256";
        let mut bash = Command::new("bash");
        bash.args(["-ec", &format!("{create}; {edit}")]);
        stdout_of(bash.current_dir(&dir)).unwrap();
        assert_eq!(verify(dir.path(), "0.1.0").is_err(), is_detected, "{edit}");
    }
}

#[test]
fn make_fixtures_refuses_a_released_version() {
    let mut make = clean_command("make");
    make.env_remove("MAKEFLAGS");
    let error = stdout_of(make.args(["--dry-run", "fixtures", "VERSION=0.1.0"])).unwrap_err();
    assert!(error.contains("0.1.0 is released"), "{error}");
}
