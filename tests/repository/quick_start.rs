//! Runs the README's quick start and compares the output.

use std::fs;
use std::path::{Path, PathBuf};

use ticketing_harness::process::clean_command;

/// Parses the quick start into commands and their expected output lines.
fn quick_start() -> Vec<(String, Vec<String>)> {
    let readme = Path::new(env!("CARGO_MANIFEST_DIR")).join("README.md");
    let readme = fs::read_to_string(readme).expect("read README");
    let block = readme
        .split("```console\n")
        .nth(1)
        .and_then(|rest| rest.split("```").next())
        .expect("the README should have a quick start");
    let mut steps: Vec<(String, Vec<String>)> = Vec::new();
    for line in block.lines() {
        match (line.strip_prefix("$ "), steps.last_mut()) {
            (Some(command), _) => steps.push((command.to_owned(), Vec::new())),
            (None, Some((_, output))) => output.push(line.to_owned()),
            (None, None) => panic!("output without a command: {line}"),
        }
    }
    steps
}

/// Masks the values that vary between runs: tokens and the shard count.
fn normalize(line: &str) -> String {
    let line = line.split_once(" shard").map_or(line, |it| it.0);
    line.trim_end_matches(|c: char| c.is_ascii_digit())
        .to_owned()
}

#[test]
fn quick_start_output_matches() {
    let mut steps = quick_start();
    assert_eq!(steps[0].0, "export PATH=$PWD/target/debug:$PATH");
    let dir = tempfile::tempdir().expect("create directory");
    // Skip that command, because `CARGO_TARGET_DIR` may have moved the binary.
    let binary = PathBuf::from(env!("CARGO_BIN_EXE_ticketing"));
    let bin_dir = binary.parent().expect("parent directory");
    let path = format!(
        "{}:{}",
        bin_dir.display(),
        std::env::var("PATH").unwrap_or_default()
    );
    // The Rust example needs the same server. `--workspace` reuses the test build, whereas
    // `cargo run` selects other features and would recompile for minutes.
    let example = format!(
        "cargo build --quiet --workspace --locked --manifest-path '{}/Cargo.toml' --example buy_a_seat && '{}'",
        env!("CARGO_MANIFEST_DIR"),
        bin_dir.join("examples/buy_a_seat").display()
    );
    let output = ["acquired seat/A-12, fencing token 1", "released seat/A-12"];
    steps.insert(steps.len() - 1, (example, output.map(String::from).into()));
    let mut script = String::from("set -u\n");
    for (command, _) in &steps[1..] {
        script.push_str("echo '@@@'\n");
        if command.ends_with('&') {
            // Wait for the ready line, as a user would.
            script.push_str(": > served\n");
            script.push_str(&command.replace('&', "> served 2> log &\n"));
            script.push_str(
                "for i in $(seq 1 300); do grep -q ready served && break; sleep 0.1; done; cat served\n",
            );
        } else {
            script.push_str(command);
            script.push('\n');
        }
    }
    script.push_str("wait\n");
    let script = format!("set -m\n{script}");
    let output = clean_command("timeout")
        .args(["300", "bash", "-c", &script])
        .current_dir(dir.path())
        .env("PATH", path)
        .output()
        .expect("bash runs");
    let (stdout, stderr) = (
        String::from_utf8_lossy(&output.stdout).into_owned(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    );
    let printed: Vec<&str> = stdout.split("@@@\n").skip(1).collect();
    assert_eq!(printed.len(), steps.len() - 1, "{stdout}\n{stderr}");
    for ((command, expected), printed) in steps[1..].iter().zip(printed) {
        let printed: Vec<String> = printed.lines().map(normalize).collect();
        let expected: Vec<String> = expected.iter().map(|line| normalize(line)).collect();
        assert_eq!(
            printed, expected,
            "the output of `{command}` differs from the README\n{stderr}"
        );
    }
}
