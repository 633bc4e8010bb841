//! Logging to stderr must never block or crash a command, and floods of log lines are rate-limited.

use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::process::{Command, Stdio};
use std::time::Instant;

use rustix::io::ioctl_fionbio;
use rustix::process::Signal;
use ticketing_console::{QUEUE_LINES_MAX, dropped_lines, report, report_fatal};
use ticketing_core::fatal::Fatal;
use ticketing_harness::admin::{http_get, metric};
use ticketing_harness::process::{binary, run, ticketing};
use ticketing_harness::raw::open_from;
use ticketing_harness::{Cluster, Options, Process, Result, Server, TIMEOUT, wait_until};
use ticketing_node::limits::{LOG_BURST_LINES, LOG_LINES_PER_SECOND, RING_DEPTH};
use ticketing_node::runtime::{self, Executor};
use ticketing_node::server::crash::exit_on_panic;

/// Set when this test binary runs one of its `child_` functions as a subprocess.
const CHILD: &str = "TICKETING_TEST_CHILD";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    ClosedPipe,
    FullPipe,
    FullNonBlockingPipe,
    FullDisk,
}

const FAULTS: [Fault; 4] = [
    Fault::ClosedPipe,
    Fault::FullPipe,
    Fault::FullNonBlockingPipe,
    Fault::FullDisk,
];

impl Fault {
    /// Opens a descriptor whose writes fail or block as `self` describes. For a full pipe, also
    /// returns the read end, which must stay open.
    fn open(self) -> (OwnedFd, Option<PipeReader>) {
        let (reader, mut writer) = io::pipe().expect("create pipe");
        match self {
            Self::ClosedPipe => (writer.into(), None),
            Self::FullDisk => (File::create("/dev/full").expect("/dev/full").into(), None),
            Self::FullPipe | Self::FullNonBlockingPipe => {
                ioctl_fionbio(&writer, true).expect("non-blocking");
                while writer.write(&[b'\n'; 4_096]).is_ok() {}
                ioctl_fionbio(&writer, self == Self::FullNonBlockingPipe).expect("restored");
                (writer.into(), Some(reader))
            }
        }
    }

    /// Runs `command` with its stderr broken as `self` describes, and returns the exit code.
    fn exit_code(self, command: &mut Command) -> Option<i32> {
        let (stderr, _reader) = self.open();
        let child = command.stdout(Stdio::null()).stderr(stderr).spawn();
        Process(child.expect("spawn")).wait().expect("exit").code()
    }
}

fn child(name: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("test executable"));
    command
        .args(["--exact", &format!("diagnostics::{name}"), "--nocapture"])
        .env(CHILD, "1");
    command
}

/// Waits until the cluster grants `key`, and returns the leader's slot.
fn wait_for_grant(cluster: &Cluster, key: &str) -> usize {
    let config = cluster.node_dir(0).with_file_name("client/client.toml");
    let config = config.to_str().expect("valid string");
    let lock = [
        "lock", key, "--config", config, "--wait", "1", "--lease", "4", "--", "true",
    ];
    let mut leader = None;
    wait_until("a lock is granted", || {
        leader = (0..3).find(|&slot| {
            http_get(cluster.admin(slot), "/status")
                .is_ok_and(|json| json.contains("\"is_ready\":true"))
        });
        leader.is_some() && run(&lock).status.success()
    });
    leader.expect("the loop above should have found the leader")
}

#[test]
#[ignore = "slow: make slow-tests"]
fn cluster_works_with_broken_outputs() -> Result {
    for fault in FAULTS {
        println!("{fault:?}");
        let (output, _reader) = fault.open();
        let mut cluster = Cluster::create()?;
        cluster.output = Some(output);
        cluster.start_all()?;
        let leader = wait_for_grant(&cluster, "at-start");
        (0..3).try_for_each(|slot| cluster.signal(slot, Signal::HUP))?;

        let follower = (leader + 1) % 3;
        cluster.kill(follower)?;
        let leader = wait_for_grant(&cluster, "without-a-follower");
        cluster.start_node(follower)?;
        cluster.kill(leader)?;
        let leader = wait_for_grant(&cluster, "after-failover");

        if matches!(fault, Fault::ClosedPipe | Fault::FullDisk) {
            assert!(metric(cluster.admin(leader), "stderr_lines_dropped") > 0);
        }
        let other = (0..3)
            .find(|&slot| slot != leader && http_get(cluster.admin(slot), "/healthz").is_ok());
        let other = other.expect("healthy follower");
        cluster.signal(other, Signal::TERM)?;
        assert_eq!(cluster.wait_exit(other)?.code(), Some(0));
    }
    Ok(())
}

#[test]
fn a_full_stdout_fails_the_command() {
    let server = Server::start(Options::shards(1));
    let admin = server.admin.to_string();
    for args in [&["status", "--admin", &admin][..], &["completions", "bash"]] {
        let (stdout, _) = Fault::FullDisk.open();
        let output = Command::new(binary()).args(args).stdout(stdout).output();
        let output = output.expect("spawn");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains("cannot write to stdout"), "{stderr}");
    }
}

#[test]
fn exit_codes_survive_broken_stderr() {
    let server = Server::start(Options::shards(1));
    let cases = [
        ("--no-such-flag".to_owned(), 2),
        ("check-config /no/such/file".to_owned(), 2),
        (format!("status --admin 127.0.0.1:1,{}", server.admin), 1),
        (
            format!("lock k --connect {} -- /no/such/file", server.address),
            127,
        ),
        (
            "serve --listen 127.0.0.1:0 --data-dir /dev/null/x".to_owned(),
            Fatal::DataDir.code(),
        ),
    ];
    // In parallel, because each command waits for a while for a full pipe to drain.
    std::thread::scope(|scope| {
        for (args, code) in &cases {
            for fault in FAULTS {
                scope.spawn(move || {
                    let actual = fault.exit_code(ticketing().args(args.split(' ')));
                    assert_eq!(actual, Some(*code), "{fault:?}: {args}");
                });
            }
        }
    });
}

#[test]
fn file_size_limit_on_stderr_is_not_fatal() {
    let status = Command::new("sh")
        .args(["-c", "ulimit -f 0; exec \"$0\" --no-such-flag"])
        .arg(binary())
        .stderr(tempfile::tempfile().expect("file"))
        .status();
    assert_eq!(status.expect("run command").code(), Some(2));
}

#[test]
#[ignore = "slow: make slow-tests"]
fn rate_limit_does_not_hide_other_log_lines() -> Result {
    let started = Instant::now();
    let mut cluster = Cluster::create()?;
    cluster.start_node(0)?;
    // Each source also has a limit of its own.
    for [high, low] in (0..1_000).map(u16::to_be_bytes) {
        let mut stream = open_from([127, high, low, 2], cluster.peer(0)).expect("connect");
        stream.write_all(&[b'x'; 512]).expect("send");
        let _ = stream.read_to_end(&mut Vec::new());
    }
    cluster.signal(0, Signal::HUP)?;
    wait_until("the reload and the suppressed lines are logged", || {
        let log = cluster.log(0);
        log.contains("reloaded tokens") && log.contains("log lines lost")
    });
    let logged = cluster.log(0).matches("peer authentication failed").count() as u64;
    let burst = u64::from(LOG_BURST_LINES.get());
    let sustained = u64::from(LOG_LINES_PER_SECOND.get()) * (started.elapsed().as_secs() + 1);
    assert!(
        (burst..=burst + sustained).contains(&logged),
        "unexpected number of handshake log lines: {logged}"
    );
    assert!(logged + metric(cluster.admin(0), "stderr_lines_suppressed") >= 990);
    Ok(())
}

#[test]
fn child_overflows_the_queue() {
    if std::env::var_os(CHILD).is_some() {
        (0..2 * QUEUE_LINES_MAX).for_each(|_| report("filler"));
        println!("dropped {}", dropped_lines());
        report_fatal("the fatal line");
        std::thread::sleep(TIMEOUT);
    }
}

#[test]
fn full_queue_counts_drops_and_keeps_the_fatal_line() {
    let (stderr, reader) = Fault::FullPipe.open();
    let spawned = child("child_overflows_the_queue")
        .stdout(Stdio::piped())
        .stderr(stderr)
        .spawn();
    let mut child = Process(spawned.expect("spawn"));
    let stdout = BufReader::new(child.0.stdout.as_mut().expect("piped"));
    let dropped = stdout
        .lines()
        .find_map(|line| line.ok()?.split_once("dropped ")?.1.parse().ok());
    // One line fewer is dropped if the writer thread dequeued a line before it blocked.
    assert!((QUEUE_LINES_MAX - 1..=QUEUE_LINES_MAX).contains(&dropped.expect("count")));
    let mut stderr = BufReader::new(reader.expect("open")).lines();
    assert!(stderr.any(|line| line.expect("valid string") == "the fatal line"));
}

/// Subprocess: one task panics while the executor's main task keeps running.
#[test]
fn child_panics_in_a_task() {
    if std::env::var_os(CHILD).is_none() {
        return;
    }
    exit_on_panic();
    let executor = Executor::spawn("test", None, RING_DEPTH, || async {
        runtime::spawn_local(async { panic!("a fault in one task") });
        loop {
            runtime::sleep(std::time::Duration::from_secs(1)).await;
        }
    })
    .expect("executor");
    executor
        .join()
        .expect("the process should exit before this returns");
}

#[test]
fn panic_in_any_task_exits_the_process() {
    let mut command = child("child_panics_in_a_task");
    let child = command.output().expect("run the child process");
    for fault in FAULTS {
        assert_eq!(
            fault.exit_code(&mut command),
            Some(Fatal::Panic.code()),
            "{fault:?}"
        );
    }
    let stderr = String::from_utf8_lossy(&child.stderr);
    assert_eq!(child.status.code(), Some(Fatal::Panic.code()), "{stderr}");
    assert!(stderr.contains("a fault in one task"), "{stderr}");
}

#[test]
fn closed_stdout_exits_without_a_panic() {
    let (reader, mut writer) = io::pipe().expect("create pipe");
    drop(reader);
    // A child forked by another test keeps the reader open until it executes.
    wait_until("the pipe is closed", || writer.write(b"\n").is_err());
    let output = ticketing()
        .args(["check-config", "--reference"])
        .stdout(writer)
        .stderr(std::process::Stdio::piped())
        .output()
        .expect("run command");
    assert_eq!(output.status.code(), Some(128 + 13), "{output:?}");
    assert!(output.stderr.is_empty(), "{output:?}");
}

#[test]
fn lines_carry_their_priority_only_to_the_journal() {
    let dir = ticketing_harness::process::temp_dir();
    let path = dir.path().join("log");
    // The node logs that it has opened its log, and then fails, because the admin address is in use.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let admin = format!("--admin={}", taken.local_addr().unwrap());
    for (format, is_journal) in [("text", true), ("json", true), ("text", false)] {
        let log = File::create(&path).unwrap();
        let stream = log.metadata().unwrap();
        let inode = stream.ino() + u64::from(!is_journal);
        let mut node = ticketing();
        node.args(["serve", "--listen=127.0.0.1:0", "--data-dir=data", &admin])
            .args(["--log-format", format])
            .env("JOURNAL_STREAM", format!("{}:{inode}", stream.dev()));
        Process::spawn(node.current_dir(&dir).stderr(log))
            .wait()
            .unwrap();
        let log = std::fs::read_to_string(&path).unwrap();
        assert!(
            log.lines().all(|it| it.starts_with('<') == is_journal),
            "{log}"
        );
        for (prefix, text) in [
            ("<6>", "log opened"),
            ("<3>", "stopping: "),
            ("<3>", "ticketing: cannot"),
        ] {
            let line = log.lines().find(|it| it.contains(text)).expect(text);
            assert_eq!(line.starts_with(prefix), is_journal, "{line}");
        }
    }
}
