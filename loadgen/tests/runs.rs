//! The real program against the real server.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

use ticketing_harness::{Options, Server};

fn loadgen(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_loadgen"));
    command.args(args).env_remove("TICKETING_CLIENT_TOKEN");
    command
}

fn json(output: &Output) -> serde_json::Value {
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[test]
fn every_scenario_runs_and_every_promise_holds() {
    let server = Server::start(Options::in_memory());
    let scenarios: [(&[&str], f64); 3] = [
        (
            &["steady", "--rate", "500", "--keys", "40", "--hold", "2"],
            400.0,
        ),
        (&["hot-key", "--tasks", "40"], 100.0),
        (&["uncontended", "--tasks", "20"], 100.0),
    ];
    for (args, at_least) in scenarios {
        let output = loadgen(args)
            .args([
                "--connect",
                &server.address.to_string(),
                "--connections",
                "3",
            ])
            .args(["--warm-up", "1", "--seconds", "2", "--json", "-"])
            .output()
            .expect("it runs");
        let report = json(&output);
        assert_eq!(report["scenario"], args[0]);
        assert_eq!(report["violations"], 0, "{report}");
        assert!(report["pairs_per_s"].as_f64() > Some(at_least), "{report}");
        assert!(report["acquire"]["p99_ms"].as_f64() > Some(0.0), "{report}");
        assert!(report["outcomes"]["granted"].as_u64() > Some(0), "{report}");
        let shown = String::from_utf8(output.stderr).expect("text");
        assert!(shown.lines().count() >= 2, "a line a second: {shown}");
    }
    let output = loadgen(&[
        "steady",
        "--rate",
        "200",
        "--connect",
        &server.address.to_string(),
    ])
    .args(["--warm-up", "0", "--seconds", "2"])
    .output()
    .expect("it runs");
    assert!(output.status.success(), "{output:?}");
    let table = String::from_utf8(output.stdout).expect("text");
    assert!(
        table.contains("Every promise was kept") && table.contains("p99.9"),
        "{table}"
    );
}

#[tokio::test]
async fn a_full_or_closed_stderr_does_not_stop_the_load() {
    let server = Server::start(Options::in_memory());
    let (reader, full) = std::io::pipe().expect("a pipe");
    rustix::io::ioctl_fionbio(&full, true).expect("non-blocking");
    while rustix::io::write(&full, &[0; 4_096]).is_ok() {}
    rustix::io::ioctl_fionbio(&full, false).expect("blocking");
    let exit_code = async |args: &[&str]| {
        let mut command = tokio::process::Command::from(loadgen(args));
        command.stderr(full.try_clone().expect("a descriptor"));
        let status = command.stdout(Stdio::null()).kill_on_drop(true).status();
        let status = tokio::time::timeout(std::time::Duration::from_secs(60), status).await;
        status.expect("it does not hang").expect("it runs").code()
    };
    let address = server.address.to_string();
    let run = [
        "steady",
        "--warm-up=0",
        "--seconds=1",
        "--connect",
        &address,
    ];
    assert_eq!(exit_code(&run).await, Some(0));
    drop(reader);
    assert_eq!(
        exit_code(&["merge", "/no/such/a", "/no/such/b"]).await,
        Some(1)
    );
}

#[test]
fn a_sale_sells_no_seat_twice() {
    let server = Server::start(Options::in_memory());
    let output = loadgen(&["sale", "--buyers", "3000", "--seats", "100", "--hold", "1"])
        .args([
            "--connect",
            &server.address.to_string(),
            "--seconds",
            "2",
            "--json",
            "-",
        ])
        .output()
        .expect("it runs");
    let report = json(&output);
    let sale = &report["sale"];
    let count = |of: &str| sale[of].as_u64().expect("a count");
    assert_eq!((count("seats"), count("oversold")), (300, 0), "{report}");
    let granted = report["outcomes"]["granted"].as_u64().expect("some");
    assert_eq!(granted, 3_000, "{report}");
    assert_eq!(count("sold") + count("taken"), granted, "{report}");
    assert!(count("sold") > 100, "{report}");
}

#[test]
fn an_interrupted_run_tells_what_was_done_until_then_in_every_form() {
    let server = Server::start(Options::in_memory());
    let folder = tempfile::tempdir().expect("a folder");
    for signal in ["-INT", "-TERM"] {
        let page = folder.path().join("dashboard.html");
        let mut child = loadgen(&["uncontended", "--tasks", "4"])
            .args(["--connect", &server.address.to_string(), "--html"])
            .arg(&page)
            .args(["--warm-up", "0", "--seconds", "600", "--json", "-"])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it starts");
        let lines = BufReader::new(child.stderr.take().expect("piped")).lines();
        let told = lines
            .map_while(Result::ok)
            .find(|line| line.contains("granted a second"));
        assert!(told.is_some(), "a second has passed");
        let interrupted = Command::new("kill")
            .args([signal, &child.id().to_string()])
            .status();
        assert!(interrupted.expect("it runs").success());
        let report = json(&child.wait_with_output().expect("it ends"));
        assert_eq!(report["is_cut_short"], true);
        assert!(report["outcomes"]["granted"].as_u64() > Some(0), "{report}");
        assert!(report["measured_s"].as_f64() < Some(60.0), "{report}");
        let page = std::fs::read_to_string(&page).expect("it is there");
        assert!(
            page.contains("ended before its time") && page.contains("</svg>"),
            "{page}"
        );
        for from_elsewhere in ["<script", "http:", "https:", "src=", "@import"] {
            // An SVG's name for itself is not an address that is opened.
            let page = page.replace("http://www.w3.org/2000/svg", "");
            assert!(!page.contains(from_elsewhere), "{from_elsewhere}");
        }
    }
}

/// Longer than an interrupted run waits for those who hold keys.
const HELD_MS: &str = "60000";

#[test]
fn what_was_held_when_a_run_was_cut_off_is_in_its_history() {
    let server = Server::start(Options::in_memory());
    let folder = tempfile::tempdir().expect("a folder");
    let history = folder.path().join("history");
    let child = loadgen(&["uncontended", "--tasks", "4", "--hold", HELD_MS])
        .args(["--wait", "5", "--lease", "200", "--warm-up", "0"])
        .args(["--seconds", "600", "--json", "-", "--history"])
        .arg(&history)
        .args(["--connect", &server.address.to_string()])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("it starts");
    let deadline = std::time::Instant::now() + ticketing_harness::TIMEOUT;
    while server.metric("locks_held") < 4 {
        assert!(std::time::Instant::now() < deadline, "not all hold keys");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    let interrupted = Command::new("kill")
        .args(["-INT", &child.id().to_string()])
        .status();
    assert!(interrupted.expect("it runs").success());
    let report = json(&child.wait_with_output().expect("it ends"));
    assert_eq!(report["is_cut_short"], true);
    let (_, held) = ticketing_loadgen::history::read(&history, 100).expect("it is whole");
    assert_eq!(held.len(), 4, "{held:?}");
    assert!(held.iter().all(|it| it.until_ns > it.from_ns), "{held:?}");
}

/// With `files` as the hard limit of open files.
fn with_files(files: u64, args: &[&str]) -> Output {
    Command::new("sh")
        .args(["-c", "ulimit -n \"$0\" && exec \"$@\"", &files.to_string()])
        .arg(env!("CARGO_BIN_EXE_loadgen"))
        .args(args)
        .env_remove("TICKETING_CLIENT_TOKEN")
        .output()
        .expect("it runs")
}

#[test]
fn connections_need_open_files_and_that_is_told_before_the_start() {
    let server = Server::start(Options::in_memory());
    let address = server.address.to_string();
    let args = ["uncontended", "--connect", &address, "--connections", "101"];
    let args = [
        &args[..],
        &["--warm-up", "0", "--seconds", "1", "--json", "-"],
    ]
    .concat();
    let needed = 101 + ticketing_loadgen::connect::FILES_BESIDE;
    let report = json(&with_files(needed, &args));
    assert_eq!(report["connections"], 101);
    assert_eq!(
        report["outcomes"].as_object().map(|it| it.len()),
        Some(1),
        "{report}"
    );
    let refused = with_files(needed - 1, &args);
    let shown = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(1), "{shown}");
    for told in [
        &format!("need {needed} open files"),
        &format!("may have {}", needed - 1),
    ] {
        assert!(shown.contains(told.as_str()), "{shown}");
    }
}

#[test]
fn what_cannot_be_run_is_told() {
    let cases: [(&[&str], i32, &str); 8] = [
        (&["steady"], 2, "--connect"),
        (
            &[
                "steady",
                "--connect",
                "127.0.0.1:1",
                "--wait",
                "9",
                "--lease",
                "9",
            ],
            2,
            "--lease",
        ),
        (
            &[
                "hot-key",
                "--connect",
                "127.0.0.1:1,127.0.0.1:2,127.0.0.1:3",
            ],
            1,
            "--identity",
        ),
        (
            &["hot-key", "--connect", "127.0.0.1:1", "--tasks", "0"],
            2,
            "1..=100000",
        ),
        (
            &[
                "hot-key",
                "--connect",
                "127.0.0.1:1",
                "--connections",
                "20001",
            ],
            2,
            "1..=20000",
        ),
        (
            &["hot-key", "--connect", "127.0.0.1:1", "--chaos"],
            2,
            "--pids",
        ),
        (
            &["hot-key", "--connect", "127.0.0.1:1", "--gap-at-most", "9"],
            2,
            "--chaos",
        ),
        (
            &["hot-key", "--local-cluster", "/no/such/program"],
            1,
            "make build",
        ),
    ];
    for (args, code, says) in cases {
        let output = loadgen(args).output().expect("it runs");
        let shown = String::from_utf8(output.stderr).expect("text");
        assert_eq!(output.status.code(), Some(code), "{args:?}: {shown}");
        assert!(shown.contains(says), "{args:?}: {shown}");
    }
}
