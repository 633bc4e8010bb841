//! The exit code after a failed write says whether a restart is enough.

use rustix::io::Errno;
use ticketing_core::fatal::Fatal;
use ticketing_harness::{RawClient, Server, raw};

use crate::clocks::Machine;

#[track_caller]
fn expect_exit(server: &mut Server, kind: Fatal, cause: &str) {
    let (status, stderr) = server.wait_exit();
    assert_eq!(status.code(), Some(kind.code()), "{stderr}");
    assert!(stderr.contains(cause), "{stderr}");
}

#[test]
fn restarts_outlast_a_run_of_transient_errors() {
    let machine = Machine::new();
    // With this durability, appends use `pwrite` and not io_uring.
    let mut server = Server::start(machine.options().durability("memory"));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("seat", 250);
    machine.fail("pwrite", Some(Errno::AGAIN));
    let id = client.new_id();
    client.send_bytes(&raw::acquire(id, "other", 0, 250));
    expect_exit(&mut server, Fatal::Transient, "temporarily unavailable");
    server.spawn();
    expect_exit(&mut server, Fatal::Transient, "temporarily unavailable");
    machine.fail("pwrite", None);
    server.restart();
    RawClient::connect(server.address).release_held("seat", token);
}

#[test]
fn a_failed_sync_is_never_transient() {
    let machine = Machine::new();
    let mut server = Server::start(machine.options());
    machine.fail("fdatasync", Some(Errno::NOMEM));
    // An idle node tests its disk every second.
    expect_exit(&mut server, Fatal::Disk, "fsync: Cannot allocate memory");
}
