//! The checks that `make dist` applies to the release files can fail.

use std::process::Command;

/// Runs `script` in an empty directory, with the functions of `scripts/dist-checks.sh`. Returns its stdout.
fn run(script: &str) -> String {
    let dir = tempfile::tempdir().expect("create a directory");
    let checks = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/dist-checks.sh");
    let mut bash = Command::new("bash");
    bash.args(["-c", &format!(". \"$0\"; {script}"), checks]);
    let output = bash.current_dir(&dir).output().expect("run bash");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_link_must_lead_to_a_released_file() {
    let links = "[a](here#x) [b](https://example.com) [c](#top) [d](gone.md#x) [e](../outside)";
    let dead = run(&format!(
        "mkdir release; touch release/here outside; echo '{links}' > release/page.md; LC_ALL=C dead_links release"
    ));
    assert_eq!(
        dead,
        "page.md links to ../outside\npage.md links to gone.md\n"
    );
}

#[test]
fn a_binary_must_not_have_the_builders_paths() {
    for (path, is_builders) in [
        ("/src/src/node", true),
        ("/src/tests/harness", true),
        ("/out/release/build", true),
        ("/home/a/.cargo/registry", true),
        ("/cargo/registry/src/lib.rs", false),
    ] {
        let found = run(&format!(
            r"printf '\0text%s\0' {path} > binary; builder_paths binary /src /out"
        ));
        assert_eq!(found.contains(path), is_builders, "{path}");
    }
}
