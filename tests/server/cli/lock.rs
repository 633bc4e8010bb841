//! `ticketing lock`, which runs a command while holding a lock.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal};
use ticketing_harness::process::{run_to_exit, ticketing};
use ticketing_harness::usage::is_alive;
use ticketing_harness::{
    Certificate, FaultProxy, NetworkFault, Options, RawClient, Server, wait_until,
};
use ticketing_protocol::Reply;

/// `ticketing lock KEY --connect ADDRESS ARGS...`
fn lock(address: SocketAddr, key: &str, args: &[&str]) -> Command {
    let mut command = ticketing();
    command
        .args(["lock", key, "--connect", &address.to_string()])
        .args(args)
        .stdin(Stdio::null());
    command
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap_or_else(|| panic!("{output:?}"))
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("valid string")
}

/// The lines of stderr, except for the notices that a slow machine can cause.
fn errors(output: &Output) -> Vec<&str> {
    let lines = text(&output.stderr).lines();
    lines.filter(|line| !line.contains("; retrying")).collect()
}

fn start(mut command: Command) -> Child {
    command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("spawn")
}

fn signal(child: &Child, signal: Signal) {
    let pid = Pid::from_raw(child.id() as i32).expect("pid");
    rustix::process::kill_process(pid, signal).expect("send signal");
}

#[test]
fn passes_on_exit_code_output_and_token() {
    let server = Server::start(Options::shards(2));
    let mut last = 0;
    for expected in [0, 7, 122] {
        let script = format!("echo $TICKETING_TOKEN; exit {expected}");
        let output = lock(server.address, "k", &["--", "sh", "-c", &script]).output();
        let output = output.expect("run command");
        assert_eq!(code(&output), expected, "{output:?}");
        let token: u64 = text(&output.stdout)
            .trim()
            .parse()
            .expect("stdout should be a fencing token");
        assert!(token > last);
        last = token;
        assert!(errors(&output).is_empty(), "{output:?}");
    }
    let output = lock(server.address, "k", &["--", "sh", "-c", "kill -9 $$"]).output();
    assert_eq!(code(&output.expect("run command")), 128 + 9);
    assert_eq!(server.metric("locks_held"), 0);
}

#[test]
fn serializes_commands_with_the_same_key() {
    let server = Server::start(Options::shards(2));
    let dir = tempfile::tempdir().expect("create directory");
    let count = dir.path().join("count");
    fs::write(&count, "0\n").expect("write file");
    let script = format!(
        "n=$(cat {0}); sleep 0.02; echo $((n + 1)) > {0}",
        count.display()
    );
    let running: Vec<Child> = (0..12)
        .map(|_| start(lock(server.address, "count", &["--", "sh", "-c", &script])))
        .collect();
    for child in running {
        let output = child.wait_with_output().expect("wait for exit");
        assert_eq!(code(&output), 0, "{output:?}");
    }
    assert_eq!(fs::read_to_string(&count).expect("number").trim(), "12");
}

#[test]
fn busy_and_timeout_have_distinct_exit_codes() {
    let server = Server::start(Options::shards(2));
    let mut holder = RawClient::connect(server.address);
    let token = holder.hold("k", 60);
    for (wait, expected) in [("0", 120), ("200ms", 121)] {
        let output = lock(server.address, "k", &["--wait", wait, "--", "echo", "ran"]).output();
        let output = output.expect("run command");
        assert_eq!(code(&output), expected, "{output:?}");
        assert!(output.stdout.is_empty(), "{output:?}");
        assert_eq!(errors(&output).len(), 1, "{output:?}");
    }
    holder.release_held("k", token);
}

#[test]
fn lost_connection_runs_the_command_only_if_resuming() {
    let server = Server::start(Options::shards(2));
    let runtime = tokio::runtime::Runtime::new().expect("start runtime");
    let proxy = runtime.block_on(FaultProxy::to(server.address));
    let mut holder = RawClient::connect(server.address);
    for (flag, expected) in [("--no-resume", (122, "")), ("--lease=30", (0, "ran\n"))] {
        let token = holder.hold("k", 60);
        let child = start(lock(proxy.address, "k", &[flag, "--", "echo", "ran"]));
        server.wait_metric("waiting", 1);
        proxy.set(NetworkFault::BlackHole);
        proxy.reset_all();
        server.wait_metric("waiting", 0);
        proxy.set(NetworkFault::None);
        proxy.reset_all();
        holder.release_held("k", token);
        let output = child.wait_with_output().expect("wait for exit");
        assert_eq!(
            (code(&output), text(&output.stdout)),
            expected,
            "{output:?}"
        );
    }
}

#[test]
#[ignore = "slow: make slow-tests"]
fn sends_sigterm_and_then_sigkill_before_the_lease_expires() {
    let server = Server::start(Options::shards(2));
    let dir = tempfile::tempdir().expect("create directory");
    let pids = dir.path().join("pids");
    // Both the command and its child survive SIGTERM.
    let script = format!(
        "trap 'echo terminated' TERM; (trap '' TERM; while :; do sleep 0.05; done) & echo $$ $! > {}; while :; do sleep 0.05; done",
        pids.display()
    );
    // The margins grow with the lease, and must allow for a busy machine.
    let args = ["--wait", "0", "--lease", "8", "--", "sh", "-c", &script];
    let child = start(lock(server.address, "k", &args));
    // `ticketing lock` releases the key itself, before the lease expires.
    let mut waiter = RawClient::connect(server.address);
    server.wait_metric("locks_held", 1);
    let reply = waiter.acquire("k", 60, 30);
    assert!(matches!(reply, Reply::Acquired { .. }), "{reply:?}");
    let output = child.wait_with_output().expect("wait for exit");
    assert_eq!(code(&output), 123, "{output:?}");
    assert_eq!(text(&output.stdout), "terminated\n");
    assert_eq!(server.metric("expired"), 0);
    for pid in fs::read_to_string(&pids).expect("pids").split_whitespace() {
        let gone = || !is_alive(pid.parse().expect("PID"));
        wait_until("the command and its child are gone", gone);
    }
}

#[test]
fn forwards_signals_to_the_command() {
    // Children inherit an ignored SIGHUP, but not a handler. This one acts like the default.
    signal_hook::flag::register_conditional_default(libc::SIGHUP, std::sync::Arc::new(true.into()))
        .expect("handle SIGHUP");
    let server = Server::start(Options::shards(2));
    let dir = tempfile::tempdir().expect("create directory");
    let ready = dir.path().join("ready");
    for (sent, name) in [
        (Signal::TERM, "TERM"),
        (Signal::INT, "INT"),
        (Signal::HUP, "HUP"),
    ] {
        let script = format!(
            "trap 'exit 9' {name}; touch {}; while :; do sleep 0.05; done",
            ready.display()
        );
        let child = start(lock(server.address, "k", &["--", "sh", "-c", &script]));
        wait_until("the command runs", || ready.exists());
        signal(&child, sent);
        let output = child.wait_with_output().expect("wait for exit");
        assert_eq!(code(&output), 9, "{name}: {output:?}");
        fs::remove_file(&ready).expect("removed");
    }
    assert_eq!(server.metric("locks_held"), 0);
}

#[test]
fn signal_cancels_the_wait() {
    let server = Server::start(Options::shards(2));
    let mut holder = RawClient::connect(server.address);
    holder.hold("k", 60);
    let child = start(lock(server.address, "k", &["--", "echo", "ran"]));
    server.wait_metric("waiting", 1);
    signal(&child, Signal::TERM);
    let output = child.wait_with_output().expect("wait for exit");
    assert_eq!(code(&output), 128 + 15, "{output:?}");
    assert!(output.stdout.is_empty(), "{output:?}");
    server.wait_metric("waiting", 0);
}

#[test]
fn releases_the_lock_if_the_command_cannot_start() {
    let server = Server::start(Options::shards(2));
    let dir = tempfile::tempdir().expect("create directory");
    let file = dir.path().join("not-a-program");
    fs::write(&file, "text\n").expect("write file");
    for (program, expected) in [
        ("/no/such/program", 127),
        (file.to_str().expect("valid string"), 126),
    ] {
        let output = lock(server.address, "k", &["--", program]).output();
        let output = output.expect("run command");
        assert_eq!(code(&output), expected, "{output:?}");
        assert_eq!(server.metric("locks_held"), 0);
    }
}

#[test]
fn names_the_cause_if_it_cannot_use_the_address() {
    let token = "a-client-token-of-enough-bytes";
    let (server, ca) = (
        Server::start(Options::shards(2).token(token)),
        Certificate::loopback(),
    );
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 1));
    for (address, flag, cause) in [
        (server.address, "--wait=60", "token"),
        (server.admin, "--wait=60", "is an admin port"),
        (
            server.admin,
            &format!("--tls-ca={}", ca.file.display()),
            "is an admin port",
        ),
        (nowhere, "--wait=100ms", "127.0.0.1:1: Connection refused"),
    ] {
        let output = run_to_exit(&mut lock(address, "k", &[flag, "--", "true"]));
        let errors = errors(&output).concat();
        assert_eq!(code(&output), 1, "{output:?}");
        assert!(
            errors.contains(cause) && !errors.contains("TLS"),
            "{output:?}"
        );
    }
    let mut right = lock(server.address, "k", &["--", "true"]);
    assert_eq!(
        code(&run_to_exit(right.env("TICKETING_CLIENT_TOKEN", token))),
        0
    );
}

#[test]
fn reports_an_outage_and_rides_it_out() {
    let mut server = Server::start(Options::shards(2));
    server.kill();
    let mut child = start(lock(server.address, "k", &["--", "true"]));
    let mut notice = String::new();
    let mut stderr = BufReader::new(child.stderr.take().expect("stderr"));
    stderr.read_line(&mut notice).expect("read stderr");
    assert!(
        notice.contains(&format!("cannot connect to {}", server.address)),
        "{notice}"
    );
    server.restart();
    assert!(child.wait().expect("wait for exit").success());
}

#[test]
fn shares_a_key_up_to_its_permits_and_lists_the_holders() {
    let server = Server::start(Options::shards(2));
    let holders = [(1, "--permits=2"), (2, "--shared")].map(|(count, mode)| {
        let holder = start(lock(
            server.address,
            "k",
            &[mode, "--lease=250", "--", "sleep", "200"],
        ));
        server.wait_metric("locks_held", count);
        holder
    });
    let third = lock(server.address, "k", &["--shared", "--wait=0", "--", "true"]).output();
    let listing = ticketing()
        .args(["locks", "--key=k", "--admin", &server.admin.to_string()])
        .output();
    for mut holder in holders {
        signal(&holder, Signal::TERM);
        holder.wait().expect("wait for exit");
    }
    assert_eq!(code(&third.expect("run command")), 120);
    let listing = listing.expect("run command");
    for part in [
        "(permits:2, 2 holding)",
        "holder 2 of 2: ",
        ", shared, token ",
    ] {
        assert!(text(&listing.stdout).contains(part), "{listing:?}");
    }
}
