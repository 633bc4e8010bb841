//! Secrets stay where they are: not in logs, answers, errors, records or core dumps.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};

use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use ticketing_harness::admin::http_get;
use ticketing_harness::process::ticketing;
use ticketing_harness::{Options, RawClient, Server};

const CLIENT: &str = "clients-know-this-one";
const ADMIN: &str = "operators-know-this-one";

/// Ends a process the way that makes a core dump, with room for one.
fn abort(pid: u32) {
    let pid = Pid::from_raw(pid.cast_signed()).expect("a pid");
    let all = Rlimit {
        current: None,
        maximum: None,
    };
    prlimit(Some(pid), Resource::Core, all).expect("root, or no limit above");
    kill_process(pid, Signal::ABORT).expect("it runs");
}

/// How a program that does nothing about it ends there.
fn usual_end(folder: &std::path::Path) -> ExitStatus {
    let mut usual = Command::new("sleep")
        .arg("60")
        .current_dir(folder)
        .spawn()
        .expect("it starts");
    abort(usual.id());
    usual.wait().expect("it ends")
}

#[test]
fn secrets_are_in_no_output_record_or_core_dump() {
    let mut server = Server::start(Options::shards(1).token(CLIENT).admin_token(ADMIN));
    let mut client = RawClient::connect_with(server.address, CLIENT.as_bytes());
    let token = client.hold("seat", 100).to_string();
    assert!(RawClient::try_connect(server.address, b"clients-know-this-onE").is_err());
    let mut said = String::new();
    for path in ["/status", "/metrics", "/locks", "/orders", "/"] {
        said += &http_get(server.admin, path).unwrap_or_default();
    }
    assert!(said.contains("seat"), "the locks are there");
    for admin_token in [ADMIN, "operators-know-this-onE"] {
        let output = ticketing()
            .args(["force-release", "seat", "--token", &token])
            .args(["--reason", "x", "--admin", &server.admin.to_string()])
            .env("TICKETING_ADMIN_TOKEN", admin_token)
            .output()
            .expect("it runs");
        said += &String::from_utf8_lossy(&[output.stdout, output.stderr].concat());
    }
    // The same token for two purposes is refused, and not shown.
    let output = ticketing()
        .args(["serve", "--data-dir", "/nonexistent"])
        .env("TICKETING_CLIENT_TOKEN", CLIENT)
        .env("TICKETING_ADMIN_TOKEN", CLIENT)
        .output()
        .expect("it runs");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    said += &String::from_utf8_lossy(&output.stderr);
    let record = std::fs::read_to_string(server.data_dir().join("orders.jsonl"));
    said += &record.expect("there was an order");

    abort(server.pid());
    let (status, stderr) = server.wait_exit();
    said += &stderr;
    assert_eq!(status.signal(), Some(libc_abort()), "{status:?}");
    if usual_end(&server.data_dir()).core_dumped() {
        assert!(!status.core_dumped(), "its memory is in a core dump");
    } else {
        eprintln!("this machine makes no core dumps: nothing is known of ours");
    }
    for secret in [CLIENT, ADMIN] {
        assert!(!said.contains(secret), "a secret was told:\n{said}");
    }
}

fn libc_abort() -> i32 {
    Signal::ABORT.as_raw()
}
