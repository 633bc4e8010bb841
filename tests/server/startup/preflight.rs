//! Startup on a machine where io_uring, locked memory or threads are unavailable.

use std::process::{Command, Output};

use ticketing_core::fatal::Fatal;
use ticketing_harness::process::{binary, run_to_exit};
use ticketing_harness::{Options, RawClient, Server};

use crate::sandbox::denying;

/// Runs the shell command `setup`, then `ticketing serve`, and waits for the server to exit.
fn serve(setup: &str) -> Output {
    let dir = tempfile::tempdir().expect("create directory");
    let script =
        format!("{setup}; exec \"$0\" serve --listen 127.0.0.1:0 --shards 1 --data-dir \"$1\"");
    run_to_exit(
        Command::new("sh")
            .args(["-c", &script])
            .arg(binary())
            .arg(dir.path().join("data")),
    )
}

#[track_caller]
fn assert_refused(output: &Output, remedy: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        output.status.code(),
        Some(Fatal::Environment.code()),
        "{stderr}"
    );
    assert!(
        stderr.contains(remedy) && !stderr.contains("panicked"),
        "{stderr}"
    );
}

#[test]
fn reports_denied_io_uring() {
    for syscall in [
        libc::SYS_io_uring_setup,
        libc::SYS_io_uring_enter,
        libc::SYS_io_uring_register,
    ] {
        for errno in [libc::EPERM, libc::ENOSYS] {
            assert_refused(
                &denying(syscall, errno, || serve(":")),
                "--security-opt seccomp=seccomp.json",
            );
        }
    }
}

#[test]
fn names_what_the_kernel_lacks() {
    for (syscall, errno, text) in [
        // The call is skipped, so the list of supported operations stays empty.
        (libc::SYS_io_uring_register, 0, "IORING_OP_ACCEPT"),
        (
            libc::SYS_io_uring_register,
            libc::EINVAL,
            "lacks IORING_REGISTER_PROBE; upgrade",
        ),
        (libc::SYS_io_uring_setup, libc::EACCES, "SELinux"),
    ] {
        assert_refused(&denying(syscall, errno, || serve(":")), text);
    }
}

#[test]
fn ignores_the_kernel_version() {
    let launcher = ["setarch", std::env::consts::ARCH, "--uname-2.6"].map(Into::into);
    let server =
        Server::start(Options::shards(1).launcher([&launcher[..], &[binary().into()]].concat()));
    RawClient::connect(server.address).assert_usable();
}

#[test]
fn reports_low_memlock_limit() {
    for kib in [0, 64, 511] {
        assert_refused(&serve(&format!("ulimit -l {kib}")), "LimitMEMLOCK");
    }
}

#[test]
fn reports_exhausted_memlock() {
    // Inject the error, because only some kernels count io_uring memory against the memlock limit.
    let injected = denying(libc::SYS_io_uring_setup, libc::ENOMEM, || serve(":"));
    assert_refused(&injected, "LimitMEMLOCK");
}

#[test]
fn reports_thread_limit() {
    // `ulimit -u` does not apply to root. Instead, make thread creation fail with 256 MiB stacks
    // and a limited address space.
    for mib in [512, 4_096] {
        let setup = format!(
            "export RUST_MIN_STACK={}; ulimit -v {}",
            256 << 20,
            mib << 10
        );
        assert_refused(&serve(&setup), "TasksMax");
    }
}
