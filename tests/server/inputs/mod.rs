//! Files and values as people save and type them. The conformance suite has the libraries' side.

mod certificates;
mod configs;
mod flags;
mod sizes;
mod tokens;

use std::path::Path;
use std::process::Command;

use ticketing_harness::process::{run_to_exit, ticketing};

const BOM: &str = "\u{feff}";
const TOKEN: &str = "0123456789abcdefghijklmnopqrstuv";
const NODE_CONFIG: &str = "mode = 'single'\nlisten = '127.0.0.1:5225'\ndata_dir = 'data'\n";

/// Writes a file that only its owner may read, and returns its path.
fn save(dir: &Path, name: &str, contents: impl AsRef<[u8]>) -> String {
    let path = dir.join(name);
    ticketing_security::files::write(&path, contents.as_ref(), 0o600).unwrap();
    path.display().to_string()
}

fn check_config(path: &str) -> Command {
    let mut command = ticketing();
    command.args(["check-config", "--file-only", path]);
    command
}

/// Returns the message.
#[track_caller]
fn assert_refused(command: &mut Command, words: &[&str]) -> String {
    let output = run_to_exit(command);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        matches!(output.status.code(), Some(1 | 2)),
        "{command:?}: {output:?}"
    );
    for word in words {
        assert!(
            message.contains(word),
            "{command:?}: no {word:?} in {message}"
        );
    }
    message
}
