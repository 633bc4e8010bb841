//! `ticketing lock`, the real program with a real server.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};
use ticketing_harness::process::ticketing;
use ticketing_harness::usage::is_alive;
use ticketing_harness::{
    Cluster, FaultProxy, NetworkFault, Options, RawClient, Result, Server, wait_until,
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
    std::str::from_utf8(bytes).expect("text")
}

fn start(mut command: Command) -> Child {
    command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts")
}

fn signal(child: &Child, signal: Signal) {
    let pid = Pid::from_raw(child.id() as i32).expect("a pid");
    rustix::process::kill_process(pid, signal).expect("it runs");
}

#[test]
fn the_commands_code_and_output_are_its_own_and_its_token_grows() {
    let server = Server::start(Options::shards(1));
    let mut last = 0;
    for expected in [0, 7, 122] {
        let script = format!("echo $TICKETING_TOKEN; exit {expected}");
        let output = lock(server.address, "k", &["--", "sh", "-c", &script]).output();
        let output = output.expect("it runs");
        assert_eq!(code(&output), expected, "{output:?}");
        let token: u64 = text(&output.stdout).trim().parse().expect("a token alone");
        assert!(token > last);
        last = token;
        assert!(output.stderr.is_empty(), "{output:?}");
    }
    let output = lock(server.address, "k", &["--", "sh", "-c", "kill -9 $$"]).output();
    assert_eq!(code(&output.expect("it runs")), 128 + 9);
    assert_eq!(server.metric("locks_held"), 0);
}

#[test]
fn commands_with_the_same_key_run_one_after_the_other() {
    let server = Server::start(Options::shards(1));
    let folder = tempfile::tempdir().expect("a folder");
    let count = folder.path().join("count");
    fs::write(&count, "0\n").expect("written");
    let script = format!(
        "n=$(cat {0}); sleep 0.02; echo $((n + 1)) > {0}",
        count.display()
    );
    let running: Vec<Child> = (0..12)
        .map(|_| start(lock(server.address, "count", &["--", "sh", "-c", &script])))
        .collect();
    for child in running {
        let output = child.wait_with_output().expect("it ends");
        assert_eq!(code(&output), 0, "{output:?}");
    }
    assert_eq!(fs::read_to_string(&count).expect("a number").trim(), "12");
}

#[test]
fn busy_and_timed_out_have_codes_of_their_own_and_run_nothing() {
    let server = Server::start(Options::shards(1));
    let mut holder = RawClient::connect(server.address);
    let token = holder.hold("k", 60);
    for (wait, expected) in [("0", 120), ("1", 121)] {
        let output = lock(server.address, "k", &["--wait", wait, "--", "echo", "ran"]).output();
        let output = output.expect("it runs");
        assert_eq!(code(&output), expected, "{output:?}");
        assert!(output.stdout.is_empty(), "{output:?}");
        assert_eq!(text(&output.stderr).lines().count(), 1, "{output:?}");
    }
    holder.release_held("k", token);
}

#[test]
fn a_grant_that_is_lost_on_the_way_is_unknown_and_runs_nothing() {
    let server = Server::start(Options::shards(1));
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let proxy = runtime.block_on(FaultProxy::to(server.address));
    let mut holder = RawClient::connect(server.address);
    let token = holder.hold("k", 60);
    let child = start(lock(proxy.address, "k", &["--", "echo", "ran"]));
    server.wait_metric("waiting", 1);
    proxy.set(NetworkFault::TruncateReplies(0));
    holder.release_held("k", token);
    let output = child.wait_with_output().expect("it ends");
    assert_eq!(code(&output), 122, "{output:?}");
    assert!(output.stdout.is_empty(), "{output:?}");
}

#[test]
fn a_command_that_does_not_end_is_stopped_with_all_that_it_started_before_the_lease_ends() {
    let server = Server::start(Options::shards(1));
    let folder = tempfile::tempdir().expect("a folder");
    let pids = folder.path().join("pids");
    // Deaf, and with a deaf child.
    let script = format!(
        "trap '' TERM; (trap '' TERM; while :; do sleep 0.05; done) & echo $$ $! > {}; while :; do sleep 0.05; done",
        pids.display()
    );
    let began = Instant::now();
    let args = ["--wait", "0", "--lease", "2", "--", "sh", "-c", &script];
    let child = start(lock(server.address, "k", &args));
    // The key is given back by its holder: nobody waits for the end of the lease.
    let mut waiter = RawClient::connect(server.address);
    server.wait_metric("locks_held", 1);
    let reply = waiter.acquire("k", 10, 30);
    assert!(matches!(reply, Reply::Acquired { .. }), "{reply:?}");
    assert!(
        began.elapsed() < Duration::from_secs(2),
        "{:?}",
        began.elapsed()
    );
    let output = child.wait_with_output().expect("it ends");
    assert_eq!(code(&output), 123, "{output:?}");
    assert_eq!(server.metric("expired"), 0);
    for pid in fs::read_to_string(&pids).expect("pids").split_whitespace() {
        let gone = || !is_alive(pid.parse().expect("PID"));
        wait_until("the command and its child are gone", gone);
    }
}

#[test]
fn a_command_that_listens_to_sigterm_has_time_to_end() {
    let server = Server::start(Options::shards(1));
    let script = "trap 'echo stopped; exit 5' TERM; while :; do sleep 0.05; done";
    let args = ["--wait", "0", "--lease", "2", "--", "sh", "-c", script];
    let output = lock(server.address, "k", &args).output().expect("it runs");
    assert_eq!(code(&output), 123, "{output:?}");
    assert_eq!(text(&output.stdout), "stopped\n");
}

#[test]
fn signals_are_passed_on_to_the_command() {
    let server = Server::start(Options::shards(1));
    let folder = tempfile::tempdir().expect("a folder");
    let ready = folder.path().join("ready");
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
        let output = child.wait_with_output().expect("it ends");
        assert_eq!(code(&output), 9, "{name}: {output:?}");
        fs::remove_file(&ready).expect("removed");
    }
    assert_eq!(server.metric("locks_held"), 0);
}

#[test]
fn a_signal_ends_the_wait_and_leaves_nothing_in_line() {
    let server = Server::start(Options::shards(1));
    let mut holder = RawClient::connect(server.address);
    holder.hold("k", 60);
    let child = start(lock(server.address, "k", &["--", "echo", "ran"]));
    server.wait_metric("waiting", 1);
    signal(&child, Signal::TERM);
    let output = child.wait_with_output().expect("it ends");
    assert_eq!(code(&output), 128 + 15, "{output:?}");
    assert!(output.stdout.is_empty(), "{output:?}");
    server.wait_metric("waiting", 0);
}

#[test]
fn a_command_that_cannot_be_run_gives_the_key_back() {
    let server = Server::start(Options::shards(1));
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("not-a-program");
    fs::write(&file, "text\n").expect("written");
    for (program, expected) in [("/no/such/program", 127), (shown(&file), 126)] {
        let output = lock(server.address, "k", &["--", program]).output();
        let output = output.expect("it runs");
        assert_eq!(code(&output), expected, "{output:?}");
        assert_eq!(server.metric("locks_held"), 0);
    }
}

fn shown(path: &Path) -> &str {
    path.to_str().expect("text")
}

#[test]
fn wrong_usage_and_servers_that_are_not_there_are_told_apart() {
    let token = "a-client-token-of-enough-bytes";
    let server = Server::start(Options::shards(1).token(token));
    let cases: [(&str, &[&str], i32, &str); 7] = [
        ("k", &["--wait", "250", "--", "true"], 2, "--lease"),
        (
            "k",
            &["--wait", "9", "--lease", "9", "--", "true"],
            2,
            "longer than that",
        ),
        ("k", &["--lease", "251", "--", "true"], 2, "1 to 250"),
        ("a b", &["--", "true"], 2, "key"),
        ("k", &["true"], 2, "--"),
        (
            "k",
            &["--token-file", "/no/such/file", "--", "true"],
            2,
            "/no/such/file",
        ),
        // Without the token the server lets nobody in.
        ("k", &["--wait", "2", "--", "true"], 1, "token"),
    ];
    for (key, args, expected, says) in cases {
        let output = lock(server.address, key, args).output().expect("it runs");
        assert_eq!(code(&output), expected, "{key} {args:?}: {output:?}");
        assert!(
            text(&output.stderr).contains(says),
            "{key} {args:?}: {output:?}"
        );
    }
    let mut right = lock(server.address, "k", &["--", "true"]);
    let output = right.env("TICKETING_CLIENT_TOKEN", token).output();
    assert_eq!(code(&output.expect("it runs")), 0);

    let nowhere = SocketAddr::from(([127, 0, 0, 1], 1));
    let output = lock(nowhere, "k", &["--wait", "1", "--", "true"]).output();
    let output = output.expect("it runs");
    assert_eq!(code(&output), 1, "{output:?}");
    assert!(text(&output.stderr).contains("127.0.0.1:1"), "{output:?}");

    let several = ticketing()
        .args([
            "lock",
            "k",
            "--connect",
            "127.0.0.1:1,127.0.0.1:2,127.0.0.1:3",
        ])
        .args(["--", "true"])
        .output()
        .expect("it runs");
    assert_eq!(code(&several), 2, "{several:?}");
    assert!(text(&several.stderr).contains("fingerprint"), "{several:?}");
}

#[test]
fn a_cluster_is_reached_by_the_file_that_its_making_leaves() -> Result {
    let mut cluster = Cluster::start()?;
    let dir = cluster.root();
    let config = dir.join("client.toml");
    let run = |args: &[&str]| {
        let mut command = ticketing();
        command.arg("lock").arg("k").args(args);
        command.stdin(Stdio::null());
        command.output().expect("it runs")
    };
    let script = "echo $TICKETING_TOKEN";
    let output = run(&["--config", shown(&config), "--", "sh", "-c", script]);
    assert_eq!(code(&output), 0, "{output:?}");
    let token: u64 = text(&output.stdout).trim().parse().expect("a token");
    assert!(token > 0);

    let said = ticketing()
        .args(["cluster", "fingerprint", "--dir", shown(&dir)])
        .output()
        .expect("it runs");
    let addresses = &cluster.client_addresses().join(",");
    let token_file = dir.join("slot-1/client.token");
    let output = run(&[
        "--connect",
        addresses,
        "--identity",
        text(&said.stdout).trim(),
        "--token-file",
        shown(&token_file),
        "--",
        "true",
    ]);
    assert_eq!(code(&output), 0, "{output:?}");

    // A node's file is no client's, and says so.
    let node_file = dir.join("slot-0/ticketing.toml");
    let output = run(&["--config", shown(&node_file), "--", "true"]);
    assert_eq!(code(&output), 2, "{output:?}");
    assert!(
        text(&output.stderr).contains("a client's configuration"),
        "{output:?}"
    );
    assert!((0..3).all(|slot| cluster.is_running(slot)));
    Ok(())
}
