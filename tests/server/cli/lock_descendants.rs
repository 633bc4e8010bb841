//! No descendant of a command outlives the lock that `ticketing lock` holds for it.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};

use rustix::process::{Pid, kill_process, kill_process_group};
use tempfile::TempDir;
use ticketing_harness::process::{binary, clean_command, temp_dir};
use ticketing_harness::usage::is_alive;
use ticketing_harness::{
    Options, Process, RawClient, Server, Signal, strict_timing, wait_for, wait_until,
};
use ticketing_protocol::Reply;

/// Starts a worker that ignores SIGTERM and has left its parent, process group and session.
const START_WORKER: &str = r#"
    (setsid sh -c 'trap "" TERM; echo $$ > worker; exec sleep 60' &)
    until [ -s worker ]; do sleep 0.01; done
    echo $PPID > guard; echo $$ > command"#;

struct Job {
    wrapper: Process,
    terminal: File,
    server: Server,
    dir: TempDir,
}

impl Job {
    /// Runs the worker and then `script` under a lock.
    fn start(on_terminal: bool, lease_s: u8, script: &str) -> Self {
        let (server, dir) = (Server::start(Options::in_memory()), temp_dir());
        let pty = nix::pty::openpty(None, None).expect("open a terminal");
        let mut command = clean_command("setsid");
        if on_terminal {
            command.arg("--ctty").stdin(pty.slave);
        }
        command
            .arg(binary())
            .args(["lock", "k", "--connect", &server.address.to_string()])
            .args(["--lease", &lease_s.to_string(), "--", "sh", "-c"])
            .arg(format!("{START_WORKER}\n{script}"))
            .current_dir(&dir);
        let wrapper = Process::spawn(&mut command);
        let job = Self {
            wrapper,
            terminal: pty.master.into(),
            server,
            dir,
        };
        job.pid("command");
        job
    }

    fn pid(&self, name: &str) -> u32 {
        wait_for(&format!("the file {name} is written"), || {
            fs::read_to_string(self.dir.path().join(name))
                .ok()?
                .trim()
                .parse()
                .ok()
        })
    }

    fn signal(&self, name: &str, signal: Signal) {
        let pid = Pid::from_raw(self.pid(name).cast_signed()).expect("valid PID");
        kill_process(pid, signal).expect("send signal");
    }

    fn assert_next_holder_is_alone(&self) {
        let reply = RawClient::connect(self.server.address).acquire("k", 25, 1);
        assert!(matches!(reply, Reply::Acquired { .. }), "{reply:?}");
        let are_gone = || !is_alive(self.pid("worker")) && !is_alive(self.pid("command"));
        // A release always follows the exits, but an overloaded machine can miss a lease's expiry.
        if self.server.metric("expired") > 0 && !strict_timing() {
            wait_until("the command's processes are gone", are_gone);
        }
        assert!(are_gone(), "the command overlaps with the next holder");
    }

    /// A negative `code` is the signal that the wrapper must die of.
    fn assert_ends_with(&mut self, code: i32) {
        self.assert_next_holder_is_alone();
        let status = self.wrapper.wait().expect("exit");
        assert_eq!(
            status.code().or(status.signal().map(|signal| -signal)),
            Some(code)
        );
    }
}

#[test]
#[ignore = "slow: make slow-tests"]
fn wrapper_and_its_process_group_are_killed_or_stopped() {
    let jobs = [false, true].map(|on_terminal| {
        [Signal::KILL, Signal::STOP].map(|signal| {
            let job = Job::start(on_terminal, 4, "sleep 60");
            kill_process_group(Pid::from_child(&job.wrapper.0), signal).expect("send signal");
            job
        })
    });
    jobs.iter()
        .flatten()
        .for_each(Job::assert_next_holder_is_alone);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn guard_or_command_is_killed_or_stopped() {
    let jobs = ["guard", "command"].map(|victim| {
        [(Signal::KILL, 16, 128 + 9), (Signal::STOP, 4, 123)].map(|(signal, lease_s, code)| {
            let job = Job::start(false, lease_s, "sleep 60");
            job.signal(victim, signal);
            (job, code)
        })
    });
    for (mut job, code) in jobs.into_iter().flatten() {
        job.assert_ends_with(code);
    }
}

#[test]
fn command_on_a_terminal_exits_is_interrupted_or_expires() {
    let jobs = [("7\n", 16, 7), ("\x03", 16, -2), ("", 4, 123)].map(|(keys, lease_s, code)| {
        let mut job = Job::start(true, lease_s, "read code < /dev/tty; exit $code");
        job.terminal.write_all(keys.as_bytes()).expect("type");
        (job, code)
    });
    for (mut job, code) in jobs {
        job.assert_ends_with(code);
    }
}

#[test]
fn spares_children_from_before_exec() {
    let (server, dir) = (Server::start(Options::in_memory()), temp_dir());
    let script = r#"sleep 60 & echo $! > pid; exec "$0" lock k --connect "$1" -- true"#;
    let mut command = clean_command("sh");
    command
        .args(["-c", script])
        .arg(binary())
        .arg(server.address.to_string());
    let mut wrapper = Process::spawn(command.current_dir(&dir).process_group(0));
    assert!(wrapper.wait().expect("exit").success());
    let pid = fs::read_to_string(dir.path().join("pid")).expect("read PID");
    assert!(is_alive(pid.trim().parse().expect("valid PID")));
    kill_process_group(Pid::from_child(&wrapper.0), Signal::KILL).expect("send signal");
}

#[test]
fn sighup_stays_ignored_under_nohup() {
    let server = Server::start(Options::in_memory());
    let mut command = clean_command("nohup");
    command
        .arg(binary())
        .args(["lock", "k", "--connect", &server.address.to_string()])
        .args(["--", "sh", "-c", "kill -HUP $$"]);
    assert!(
        ticketing_harness::process::run_to_exit(&mut command)
            .status
            .success()
    );
}
