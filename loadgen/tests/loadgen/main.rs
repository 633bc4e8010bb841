//! End-to-end tests of the `loadgen` binary.

mod assessments;
mod faulty_servers;
mod multi_process;
mod overload;
mod scenarios;
mod waiting_room;

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use ticketing_harness::process::clean_command;

const LOADGEN: &str = env!("CARGO_BIN_EXE_loadgen");
/// An environment variable for runs against a service that will never reply.
const SHORT_TIMEOUTS: &str = "LOADGEN_TEST_SHORT_TIMEOUTS";

fn loadgen(args: &str) -> Command {
    let mut command = clean_command(LOADGEN);
    command.args(args.split(' '));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// A run against `address` with no warm-up and JSON output.
fn against(address: SocketAddr, args: &str) -> Command {
    loadgen(&format!("{args} --connect {address} --warm-up 0 --json -"))
}

/// Checks the exit code and parses the JSON report.
fn parse(output: &Output, exit_code: i32) -> Value {
    assert_eq!(output.status.code(), Some(exit_code), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("no JSON in {output:?}"))
}

fn run(mut command: Command, exit_code: i32) -> Value {
    parse(&command.output().unwrap(), exit_code)
}

fn assert_stderr(output: &Output, exit_code: i32, expected: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(exit_code), "{stderr}");
    assert!(stderr.contains(expected), "no {expected:?} in {stderr}");
}

/// Reads the child's stderr up to a line that contains `expected`.
fn wait_for_progress(child: &mut Child, expected: &str) {
    let mut lines = BufReader::new(child.stderr.as_mut().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains(expected)));
}

fn interrupt(child: Child, signal: Signal) -> Value {
    send(&child, signal);
    let report = parse(&child.wait_with_output().unwrap(), 0);
    assert_eq!(report["interrupted"], true);
    report
}

fn send(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

#[test]
fn man_pages_have_the_installed_name_and_the_required_arguments() {
    let dir = tempfile::tempdir().unwrap();
    let man = |args| loadgen(args).current_dir(&dir).output().unwrap();
    assert_stderr(&man("man --dir man1"), 0, "");
    let read = |page: &str| std::fs::read_to_string(dir.path().join("man1").join(page)).unwrap();
    assert!(read("ticketing-loadgen.1").contains(r"ticketing\-loadgen\-sale(1)"));
    assert!(read("ticketing-loadgen-sale.1").contains(r"\-\-buyers"));
    let service = "<--config <FILE>|--connect <HOST:PORT>|--local-cluster <BINARY>>";
    for (command, arguments) in [
        ("sale", format!("[OPTIONS] {service}")),
        ("capacity", format!("[OPTIONS] --p99 <DURATION> {service}")),
        ("merge", "[OPTIONS] <RESULT.json> <RESULT.json>...".into()),
        ("man", "--dir <DIR>".into()),
    ] {
        let page = read(&format!("ticketing-loadgen-{command}.1")).replace(r"\-", "-");
        let synopsis = format!("SYNOPSIS\n\\fBticketing-loadgen {command}\\fR {arguments}\n");
        assert!(page.contains(&synopsis), "{page}");
    }
    let output = man("man --dir man1/ticketing-loadgen.1");
    assert_stderr(&output, 1, "man1/ticketing-loadgen.1: File exists");
}
