//! A bug in the server must keep its figures out of the documentation.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;
use ticketing_bench::published::PAGE;
use ticketing_harness::process::{binary, temp_dir, write_script};

const DOCUMENTS: [&str; 2] = ["README.md", PAGE];
const CRASH: &str = "--only ticketing-single --loads --faults";
const LOAD: &str = "--only ticketing-single --loads lone --faults --no-crash";

/// A copy of the documents, and a server that first runs the shell commands in the file `bug`.
struct Checkout(TempDir);

impl Checkout {
    fn new() -> Self {
        let checkout = Self(temp_dir());
        for name in DOCUMENTS {
            checkout.write(name, &original(name));
        }
        let script = "#!/bin/bash\n. ./bug\nexec \"$REAL_SERVER\" \"$@\"\n";
        write_script(&checkout.0.path().join("server"), script);
        checkout
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Returns the error message, if there is one. The documents must not change.
    fn compare(&self, bug: &str, args: &str) -> Option<String> {
        self.write("bug", bug);
        let mut command = Command::new(env!("CARGO_BIN_EXE_compare"));
        command.current_dir(&self.0).env("REAL_SERVER", binary());
        command.env("TARGET_DIR", ".");
        command.args(["--server=./server", "--rivals=.", "--json=saved.json"]);
        let output = command.args(args.split(' ')).output().unwrap();
        for name in DOCUMENTS {
            assert!(fs::read_to_string(self.0.path().join(name)).unwrap() == original(name));
        }
        (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
    }

    #[track_caller]
    fn assert_fails(&self, bug: &str, args: &str, expected: &str) {
        let error = self.compare(bug, args).unwrap_or_default();
        assert!(error.contains(expected), "{args}: {error}");
    }
}

fn original(name: &str) -> String {
    fs::read_to_string(Path::new("../..").join(name)).unwrap()
}

fn assert_blocks_publishing(bug: &str, args: &str, cause: &str) {
    let (checkout, expected) = (Checkout::new(), format!("{cause}; cannot publish"));
    checkout.assert_fails(bug, args, &expected);
    // From now on, the bug does not show.
    for rerun in ["--resume", "--publish --resume", "--publish --render"] {
        checkout.assert_fails("", &format!("{CRASH} {rerun}"), &expected);
    }
    assert_eq!(checkout.compare("", CRASH), None);
    checkout.assert_fails("", &format!("{CRASH} --publish"), &expected);

    // Deleting the record admits new runs, but not the one that failed.
    fs::remove_file(checkout.0.path().join("bench-failures.txt")).unwrap();
    checkout.assert_fails("", &format!("{CRASH} --publish"), "cannot publish without");
    checkout.assert_fails("", "--publish --render --json saved.1.json", &expected);
}

#[test]
fn lost_locks_block_publishing() {
    // The data directory is the last argument.
    let forget = r#"set -- "${@:1:$#-1}" "${!#}.$$""#;
    assert_blocks_publishing(forget, CRASH, "20 locks were lost in the crash");
}

#[test]
fn a_server_that_dies_in_the_warm_up_blocks_publishing() {
    // The server prints one line, when it is ready.
    let die = "(until [ -s /proc/$$/fd/1 ]; do sleep 0.1; done; sleep 1; kill -9 $$) &";
    assert_blocks_publishing(die, LOAD, "a server exited");
}

#[test]
fn partial_and_shortened_runs_are_not_published() {
    let checkout = Checkout::new();
    assert_eq!(checkout.compare("", CRASH), None);
    for (args, expected) in [
        ("--render", "cannot publish without"),
        ("--resume", "cannot publish without"),
        ("--quick", "cannot be published"),
        ("--warm-up 5", "cannot be published"),
    ] {
        checkout.assert_fails("", &format!("{CRASH} --publish {args}"), expected);
    }
}
