//! Whatever makes `loadgen` exit with an error also appears in its HTML and JSON.

use std::fs::{self, File};
use std::io::Read;
use std::process::{Child, Command};

use serde_json::Value;
use tempfile::TempDir;
use ticketing_harness::fake::{Action, FakeServer, grant_all};
use ticketing_harness::{Options, Server, Signal};
use ticketing_protocol::RequestKind;

use crate::{SHORT_TIMEOUTS, assert_stderr, loadgen, send, wait_for_progress};

const PASSED: &str = "No violations.";

/// A run whose output files still hold the reports of a run that passed.
struct Run {
    child: Child,
    dir: TempDir,
}

impl Run {
    fn start(args: &str) -> Self {
        Self::start_with(args, |command| command)
    }

    fn start_with(args: &str, adjust: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("page"), PASSED).unwrap();
        fs::write(dir.path().join("json"), r#"{"passed": true}"#).unwrap();
        let mut command = loadgen(&format!("{args} --html page --json=json"));
        let child = adjust(command.current_dir(&dir)).spawn().unwrap();
        Self { child, dir }
    }

    /// Returns the directory with the reports.
    fn assert_fails(self, exit_code: i32, reason: &str) -> TempDir {
        let output = self.child.wait_with_output().unwrap();
        assert_stderr(&output, exit_code, reason);
        assert!(!String::from_utf8_lossy(&output.stdout).contains(PASSED));
        assert_eq!(assert_reports(&self.dir, reason)["exit_code"], exit_code);
        self.dir
    }
}

fn assert_reports(dir: &TempDir, reason: &str) -> Value {
    let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
    let (page, json) = (read("page"), read("json").parse::<Value>().unwrap());
    let (_, assessment) = page.split_once("assessment failed\">FAILED: ").unwrap();
    assert!(
        assessment.split("</p>").next().unwrap().contains(reason),
        "{assessment}"
    );
    assert!(!page.contains(PASSED) && !page.contains("assessment passed"));
    assert_eq!(json["passed"], false, "{json}");
    assert!(json["failures"].to_string().contains(reason), "{json}");
    json
}

#[test]
fn failure_before_the_run() {
    for (args, exit_code, reason) in [
        ("hot-key --no-such-flag", 2, "--no-such-flag"),
        ("hot-key --config /no/client.toml", 2, "/no/client.toml"),
        ("hot-key --connect 127.0.0.1:1,127.0.0.1:2", 1, "identity"),
        (
            "hot-key --local-cluster /no/such/binary",
            1,
            "give the path",
        ),
        (
            "hot-key --connect 127.0.0.1:1 --history /no/file",
            1,
            "/no/file",
        ),
        ("merge /no/a /no/b", 1, "/no/a"),
        // None of these secrets may be quoted.
        ("hot-key 0123456789abcdef0123", 2, "redacted"),
        ("merge 0123456789abcdef0123 /no/b", 1, "redacted"),
        ("waiting-room http://ann:pw@127.0.0.1:1/", 2, "redacted"),
    ] {
        Run::start(args).assert_fails(exit_code, reason);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_of_the_run_and_of_its_merge() {
    let server = FakeServer::single(grant_all()).await;
    let start =
        |args: &str| Run::start(&format!("{args} --warm-up 0 --connect {}", server.address));
    let mut runs = [
        (
            "uncontended --tasks 1 --stall-at-most 0",
            "--stall-at-most is 0",
        ),
        ("uncontended --tasks 1 --history /dev/full", "--history"),
        ("hot-key --tasks 2", "violations"),
    ]
    .map(|(args, reason)| (start(&format!("{args} --hold 20 --seconds 600")), reason));
    for (run, _) in &mut runs {
        wait_for_progress(&mut run.child, "grants/s");
    }
    runs.iter()
        .for_each(|(run, _)| send(&run.child, Signal::INT));
    let [stalled, _, overlapping] = runs.map(|(run, reason)| run.assert_fails(1, reason));
    let unstarted = Run::start("hot-key").assert_fails(2, "--connect");

    let merge = |dirs: [&TempDir; 2]| {
        Run::start_with("merge", |it| {
            it.args(dirs.map(|dir| dir.path().join("json")))
        })
    };
    merge([&stalled, &overlapping]).assert_fails(1, "--stall-at-most is 0");
    merge([&stalled, &unstarted]).assert_fails(1, "the run has no results");

    for (dir, expected, kept) in [
        (&stalled, "would overwrite", "--stall-at-most is 0"),
        (&unstarted, "both an input and an output", "--connect"),
    ] {
        for flag in ["--json", "--html"] {
            let mut command = loadgen(&format!("merge json json {flag} json"));
            assert_stderr(&command.current_dir(dir).output().unwrap(), 2, expected);
            assert_reports(dir, kept);
        }
    }
    let mut command = loadgen("merge json json --json same --html same");
    assert_stderr(
        &command.current_dir(&stalled).output().unwrap(),
        2,
        "the same file",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn service_stops_replying() {
    let closing = FakeServer::single(|_| Action::Close).await;
    let silent = FakeServer::single(|_| Action::Ignore).await;
    let runs = [
        (&closing, "steady --rate 20"),
        (&silent, "hot-key --tasks 2"),
    ]
    .map(|(server, args)| {
        let args = format!(
            "{args} --warm-up 0 --seconds 1 --wait 1 --connect {}",
            server.address
        );
        Run::start_with(&args, |it| it.env(SHORT_TIMEOUTS, "1"))
    });
    for run in runs {
        let report = assert_reports(&run.assert_fails(1, "stopped replying"), "");
        assert_eq!(report["lost_service"], true, "{report}");
        assert_ne!(report["load"]["saturated"], true, "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn signals() {
    let waiting = async |adjust: fn(&mut Command) -> &mut Command| {
        let server = FakeServer::single(|_| Action::Ignore).await;
        let run = Run::start_with(&format!("hot-key --connect {}", server.address), adjust);
        server.wait_received(RequestKind::Acquire, 1).await;
        (run, server)
    };
    let (run, _server) = waiting(|it| it.env(SHORT_TIMEOUTS, "1")).await;
    send(&run.child, Signal::INT);
    run.assert_fails(1, "stopped replying");

    let (run, _server) = waiting(|it| it).await;
    // Send two different signals, because a prompt repeat of the same one counts once.
    send(&run.child, Signal::INT);
    send(&run.child, Signal::TERM);
    run.assert_fails(1, "interrupted twice");

    let (mut run, _server) = waiting(|it| it).await;
    run.child.kill().unwrap();
    run.child.wait().unwrap();
    assert_reports(&run.dir, "it was killed");
}

#[tokio::test(flavor = "multi_thread")]
async fn output_cannot_be_written() {
    let server = FakeServer::single(grant_all()).await;
    let args = format!(
        "steady --rate 1 --warm-up 0 --seconds 1 --connect {}",
        server.address
    );
    let no_stdout = Run::start_with(&args, |it| it.stdout(File::create("/dev/full").unwrap()));
    let page = no_stdout.dir.path().join("other");
    let mut no_json = loadgen(&format!("{args} --json /dev/full --html"));
    let output = no_json.arg(&page).output().unwrap();
    let table = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.code() == Some(1) && table.contains("p99.9"),
        "{table}"
    );
    for text in [table, fs::read_to_string(page).unwrap()] {
        assert!(text.contains("FAILED: cannot write /dev/full"), "{text}");
    }
    no_stdout.assert_fails(1, "cannot write to stdout");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_machine_is_reported_and_passes() {
    let server = FakeServer::single(grant_all()).await;
    let args =
        "uncontended --tasks 1 --hold 5 --warm-up 0 --seconds 600 --failed-at-most 0 --connect";
    let Run { child, dir } = Run::start(&format!("{args} {}", server.address));
    server.wait_received(RequestKind::Acquire, 1).await;
    send(&child, Signal::STOP);
    tokio::time::sleep(ticketing_harness::secs(1)).await;
    send(&child, Signal::CONT);
    send(&child, Signal::INT);
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
    let (page, json) = (read("page"), read("json").parse::<Value>().unwrap());
    assert_eq!(
        [&json["passed"], &json["scheduling"]["slow_machine"]],
        [true; 2]
    );
    for text in [&page, str::from_utf8(&output.stdout).unwrap()] {
        for expected in [PASSED, "Slow machine", "was interrupted"] {
            assert!(text.contains(expected), "no {expected:?} in {text}");
        }
    }
    assert!(page.contains("<script>chart("));
    for external in ["src=", "href=", "url(", "@import"] {
        assert!(!page.contains(external), "{external}");
    }
}

#[test]
fn a_terminal_shows_one_progress_line_and_ends_with_the_assessment() {
    let server = Server::start(Options::in_memory());
    let terminal = nix::pty::openpty(None, None).unwrap();
    let args = "sale --buyers 60000 --seconds 600 --connect";
    let mut run = Run::start_with(&format!("{args} {}", server.address), |it| {
        it.stdout(terminal.slave.try_clone().unwrap())
            .stderr(terminal.slave)
            .env("TERM", "xterm")
    });
    let (mut screen, mut output) = (File::from(terminal.master), Vec::new());
    let mut read_until = |text: &str, count: usize| loop {
        let mut buffer = [0; 4096];
        let len = screen.read(&mut buffer).expect(text);
        output.extend_from_slice(&buffer[..len]);
        let output = String::from_utf8_lossy(&output);
        if output.matches(text).count() >= count {
            return output.into_owned();
        }
    };
    assert_eq!(read_until(" s left", 2).matches('\n').count(), 1);
    send(&run.child, Signal::INT);
    let output = read_until(&format!("{PASSED}\r\n"), 1);
    assert!(run.child.wait().unwrap().success());

    // Each redraw erases its row.
    let rows = Vec::from_iter(output.lines().filter_map(|it| it.rsplit("\x1b[K").next()));
    assert!(rows[1].starts_with("Report with charts"), "{rows:#?}");
    assert!(rows[3].contains("buyers wanted"), "{rows:#?}");
    assert!(output.contains("seats sold twice"), "{rows:#?}");
    assert_eq!(rows.last(), Some(&PASSED));
    let page = fs::read_to_string(run.dir.path().join("page")).unwrap();
    assert!(page.contains("p99.9 ms") && !output.contains("p99.9 ms"));
}
