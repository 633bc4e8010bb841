//! A single-mode server must not leak its secret tokens into logs, responses, the audit log or core
//! dumps.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};

use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use ticketing_harness::admin::http_get;
use ticketing_harness::process::ticketing;
use ticketing_harness::{Options, RawClient, Server};

const CLIENT_TOKEN: &str = "test-secret-client-value";
const ADMIN_TOKEN: &str = "test-secret-admin-value";

/// Enables core dumps for a process and sends it SIGABRT.
fn abort(pid: u32) {
    let pid = Pid::from_raw(pid.cast_signed()).expect("pid");
    let maximum = rustix::process::getrlimit(Resource::Core).maximum;
    let all = Rlimit {
        current: maximum,
        maximum,
    };
    prlimit(Some(pid), Resource::Core, all).expect("raise the core size limit");
    kill_process(pid, Signal::ABORT).expect("send signal");
}

/// Aborts an ordinary process, to find out whether this machine produces core dumps at all.
fn abort_control_process(dir: &std::path::Path) -> ExitStatus {
    let mut control = Command::new("sleep")
        .arg("60")
        .current_dir(dir)
        .spawn()
        .expect("spawn");
    abort(control.id());
    control.wait().expect("wait for exit")
}

#[test]
fn tokens_are_not_in_output_or_core_dumps() {
    let mut server = Server::start(
        Options::shards(1)
            .token(CLIENT_TOKEN)
            .admin_token(ADMIN_TOKEN),
    );
    let mut client = RawClient::connect_with(server.address, CLIENT_TOKEN.as_bytes());
    let token = client.hold("seat", 100).to_string();
    assert!(RawClient::try_connect(server.address, b"test-secret-client-valuE").is_err());
    let mut captured = String::new();
    for path in ["/status", "/metrics", "/locks", "/commands", "/"] {
        captured += &http_get(server.admin, path).unwrap_or_default();
    }
    assert!(captured.contains("seat"), "the lock list was not captured");
    for admin_token in [ADMIN_TOKEN, "test-secret-admin-valuE"] {
        let output = ticketing()
            .args(["force-release", "seat", "--token", &token])
            .args(["--reason", "x", "--admin", &server.admin.to_string()])
            .env("TICKETING_ADMIN_TOKEN", admin_token)
            .output()
            .expect("run command");
        captured += &String::from_utf8_lossy(&[output.stdout, output.stderr].concat());
    }
    // Using one secret as both client and admin token is an error, whose message must not reveal
    // the secret.
    let output = ticketing()
        .args(["serve", "--data-dir", "/nonexistent"])
        .env("TICKETING_CLIENT_TOKEN", CLIENT_TOKEN)
        .env("TICKETING_ADMIN_TOKEN", CLIENT_TOKEN)
        .output()
        .expect("run command");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    captured += &String::from_utf8_lossy(&output.stderr);
    let audit_log = std::fs::read_to_string(server.data_dir().join("audit.jsonl"));
    captured += &audit_log.expect("read audit log");

    abort(server.pid());
    let (status, stderr) = server.wait_exit();
    captured += &stderr;
    assert_eq!(status.signal(), Some(libc::SIGABRT), "{status:?}");
    if abort_control_process(&server.data_dir()).core_dumped() {
        assert!(!status.core_dumped(), "the server dumped core");
    } else {
        ticketing_harness::skip("core dumps are disabled on this machine");
    }
    for secret in [CLIENT_TOKEN, ADMIN_TOKEN] {
        assert!(!captured.contains(secret), "a token leaked:\n{captured}");
    }
}
