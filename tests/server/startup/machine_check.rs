//! `make demo` and `make test` name what the machine lacks before they compile anything.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;
use ticketing_harness::Memlock;
use ticketing_harness::process::{clean_command, run_to_exit, stdout_of, temp_dir};

use crate::sandbox::denying;

const RUNS_NODES: [&str; 2] = ["demo", "test"];
const BUILDS_FOR_HOSTS: [&str; 3] = ["build", "dist", "deploy INVENTORY=deploy/example.inventory"];
/// The probe locks this much for a moment.
const PROBED_EXECUTORS: usize = 15;

/// A `PATH` with only the commands that the check needs. `make --dry-run` makes the check, and builds nothing.
struct Machine(TempDir);

impl Machine {
    fn new() -> Self {
        let machine = Self(temp_dir());
        let names =
            "as bash cc cut dirname git grep ld make mkdir mktemp realpath rm sed sort uname";
        let path = std::env::var_os("PATH").unwrap();
        for name in names.split(' ') {
            let mut found = std::env::split_paths(&path).map(|dir| dir.join(name));
            if let Some(command) = found.find(|it| it.is_file()) {
                symlink(command, machine.0.path().join(name)).unwrap();
            }
        }
        machine.set("cargo", "");
        machine.set("rustc", "echo rustc 1.100.0");
        machine
    }

    fn remove(&self, name: &str) {
        let _ = fs::remove_file(self.0.path().join(name));
    }

    fn set(&self, name: &str, script: &str) {
        self.remove(name);
        // A file that this process wrote could be open in another test's fork, and fail with ETXTBSY.
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#;
        let file = self.0.path().join(name);
        stdout_of(Command::new("sh").args(["-c", write]).arg(file).arg(script)).unwrap();
    }

    fn make(&self, setup: &str, goal: &str) -> Output {
        let script = format!(r#"{setup}; PATH=$0 exec make --dry-run {goal}"#);
        let mut command = clean_command("sh");
        command.args(["-c", &script]).arg(self.0.path());
        for name in ["MAKEFLAGS", "MAKELEVEL", "BINARY", "RUSTC"] {
            command.env_remove(name);
        }
        command.env("CARGO_TARGET_DIR", self.0.path().join("target"));
        run_to_exit(command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR"))))
    }

    #[track_caller]
    fn assert_refuses(&self, setup: &str, goals: &[&str], remedy: &str) {
        for goal in goals {
            let output = self.make(setup, goal);
            let stderr = String::from_utf8_lossy(&output.stderr);
            let is_one_message = stderr.lines().count() == 1 && output.stdout.is_empty();
            assert!(
                !output.status.success() && is_one_message && stderr.contains(remedy),
                "{goal}: {output:?}"
            );
        }
    }

    #[track_caller]
    fn assert_accepts(&self, setup: &str, goals: &[&str]) {
        for goal in goals {
            let output = self.make(setup, goal);
            assert!(output.status.success(), "{goal}: {output:?}");
        }
    }
}

#[test]
fn accepts_this_machine_with_any_soft_limit() {
    let _memlock = Memlock::reserve(PROBED_EXECUTORS);
    Machine::new().assert_accepts("ulimit -S -l 64", &RUNS_NODES);
}

#[test]
fn names_the_remedy_for_io_uring_and_still_builds_for_other_hosts() {
    const DOCKER: &str = "--security-opt seccomp=unconfined";
    let machine = Machine::new();
    for (syscall, errno, remedy) in [
        (libc::SYS_io_uring_setup, libc::EPERM, DOCKER),
        (libc::SYS_io_uring_setup, libc::ENOSYS, DOCKER),
        (libc::SYS_io_uring_enter, libc::EPERM, DOCKER),
        (libc::SYS_io_uring_register, libc::EPERM, DOCKER),
        (libc::SYS_io_uring_setup, libc::EACCES, "SELinux"),
    ] {
        denying(syscall, errno, || {
            machine.assert_refuses(":", &RUNS_NODES, remedy);
            machine.assert_accepts(":", &BUILDS_FOR_HOSTS);
        });
    }
}

#[test]
fn names_the_remedy_for_a_low_limit() {
    let (machine, remedy) = (Machine::new(), "--ulimit memlock=-1");
    machine.assert_refuses("ulimit -l 64", &RUNS_NODES, remedy);
    machine.assert_accepts("ulimit -l 64", &BUILDS_FOR_HOSTS);
    machine.assert_refuses(
        "ulimit -l 64; ulimit -n 1024",
        &RUNS_NODES,
        "--ulimit nofile=",
    );
    denying(libc::SYS_io_uring_register, libc::ENOMEM, || {
        machine.assert_refuses(":", &["demo"], remedy);
    });
}

#[test]
fn names_a_missing_or_unsuitable_tool() {
    for (name, script, remedy) in [
        ("uname", Some("echo Darwin"), "needs Linux"),
        ("cargo", None, "rustup.rs"),
        ("rustc", Some("exit 1"), "rustup default"),
        ("rustc", Some("echo rustc 1.9.0"), "1.9.0 is too old"),
        ("cc", None, "install gcc"),
        ("cc", Some("echo error: no stdio.h; exit 1"), "no stdio.h"),
    ] {
        let machine = Machine::new();
        match script {
            Some(script) => machine.set(name, script),
            None => machine.remove(name),
        }
        // Without locked memory, the probe takes none from other tests.
        machine.assert_refuses("ulimit -l 0", &["test", "build"], remedy);
    }
}

#[test]
fn a_deployment_is_checked_before_its_build() {
    let (machine, deploy) = (Machine::new(), BUILDS_FOR_HOSTS[2]);
    machine.assert_refuses(
        ":",
        &["deploy INVENTORY=typo"],
        "cannot read the file that INVENTORY names",
    );
    machine.remove("cc");
    machine.assert_refuses(":", &[deploy], "install gcc");
}

#[test]
fn a_deployment_refuses_a_variable_that_it_would_ignore() {
    let machine = Machine::new();
    for (setup, goal, variable) in [
        (":", "deploy DRYRUN=1", "DRYRUN"),
        (":", "upgrade RESTORE=1", "RESTORE"),
        (":", "rolling-restart SLOT=1", "SLOT"),
        (":", "rolling-restart RESTORE=1", "RESTORE"),
        (":", "cluster-down", "INVENTORY"),
        ("export DRY_RUN=1", "cluster-down", "DRY_RUN"),
    ] {
        let goal = format!("{goal} INVENTORY=hosts");
        machine.assert_refuses(setup, &[&goal], &format!("does not take {variable},"));
    }
}

#[test]
fn a_deployment_refuses_a_dry_run_that_may_mean_off() {
    let machine = Machine::new();
    for (setup, goal) in [(":", "deploy DRY_RUN=0"), ("export DRY_RUN=no", "rollback")] {
        let goal = format!("{goal} INVENTORY=deploy/example.inventory");
        machine.assert_refuses(setup, &[&goal], "set DRY_RUN=1 for a dry run");
    }
}

#[test]
fn every_deployment_target_passes_on_a_dry_run_but_no_inherited_restore() {
    let machine = Machine::new();
    for target in [
        "deploy",
        "upgrade",
        "rollback",
        "rolling-restart",
        "replace-node SLOT=1 HOST=d",
    ] {
        let goal = format!("{target} INVENTORY=deploy/example.inventory");
        let output = machine.make("export DRY_RUN=1 RESTORE=1", &goal);
        let commands = String::from_utf8_lossy(&output.stdout);
        assert!(
            commands.contains("--dry-run") && !commands.contains("--restore"),
            "{output:?}"
        );
    }
}
