//! `ticketing lock` fails if its lock was lost before the command exited.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::SocketAddr;
use std::process::Stdio;

use ticketing_harness::process::ticketing;
use ticketing_harness::usage::is_alive;
use ticketing_harness::{Options, Process, RawClient, Server, Signal, wait_until};

const LOCK_LOST: i32 = 118;

struct Job {
    wrapper: Process,
    token: u64,
    guard_pid: u32,
}

impl Job {
    /// Starts a command that runs until [`Job::end_command`].
    fn start(address: SocketAddr, lease: &str) -> Self {
        let script = "echo $TICKETING_TOKEN $PPID; read code; exit $code";
        let mut command = ticketing();
        command
            .args(["lock", "k", "--connect", &address.to_string()])
            .args(["--lease", lease, "--", "sh", "-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut wrapper = Process::spawn(&mut command);
        let mut stdout = BufReader::new(wrapper.0.stdout.take().expect("piped stdout"));
        let mut line = String::new();
        stdout.read_line(&mut line).expect("read stdout");
        let (token, guard_pid) = line.trim().split_once(' ').expect("two fields");
        Self {
            token: token.parse().expect("a token"),
            guard_pid: guard_pid.parse().expect("a PID"),
            wrapper,
        }
    }

    fn end_command(&mut self, code: i32) {
        let stdin = self.wrapper.0.stdin.as_mut().expect("piped stdin");
        writeln!(stdin, "{code}").expect("write to the command");
    }

    /// Ends the command successfully, and keeps the wrapper from noticing until `resume`.
    fn end_command_while_paused(&mut self) {
        self.wrapper.signal(Signal::STOP);
        self.end_command(0);
        wait_until("the guard has exited", || !is_alive(self.guard_pid));
    }

    fn resume(&mut self) {
        self.wrapper.signal(Signal::CONT);
    }

    #[track_caller]
    fn assert_ends_with(mut self, code: i32, message: &str) {
        let mut stderr = self.wrapper.0.stderr.take().expect("piped stderr");
        let mut errors = String::new();
        stderr.read_to_string(&mut errors).expect("read stderr");
        let status = self.wrapper.wait().expect("exit");
        assert_eq!(status.code(), Some(code), "{errors}");
        assert!(errors.contains(message), "{errors}");
    }
}

#[test]
fn release_by_another_process_is_a_loss_but_the_commands_failure_takes_precedence() {
    let server = Server::start(Options::in_memory());
    for (command_code, expected) in [(0, LOCK_LOST), (7, 7)] {
        let mut job = Job::start(server.address, "250");
        RawClient::connect(server.address).release_held("k", job.token);
        job.end_command(command_code);
        job.assert_ends_with(expected, "the lock was lost");
    }
}

#[test]
fn pause_past_the_lease_is_a_loss() {
    let server = Server::start(Options::in_memory());
    let mut job = Job::start(server.address, "3");
    job.end_command_while_paused();
    server.wait_metric("expired", 1);
    job.resume();
    job.assert_ends_with(LOCK_LOST, "the lock was lost");
}

#[test]
#[ignore = "slow: make slow-tests"]
fn unconfirmed_release_is_a_loss_only_after_the_lease() {
    let mut servers = [(); 2].map(|()| Server::start(Options::in_memory()));
    let mut in_time = Job::start(servers[0].address, "250");
    let mut late = Job::start(servers[1].address, "3");
    late.end_command_while_paused();
    servers[0].kill();
    in_time.end_command(0);
    servers[1].wait_metric("expired", 1);
    servers[1].kill();
    late.resume();
    in_time.assert_ends_with(0, "release");
    late.assert_ends_with(LOCK_LOST, "the lock was lost");
}
