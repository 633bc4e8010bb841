//! After a failed fsync the disk's contents are unknown, so the server must exit immediately
//! without sending further replies.

use std::path::Path;
use std::time::{Duration, Instant};

use fastrand::Rng;
use ticketing_harness::history::LEASE_S;
use ticketing_harness::raw::is_closed;
use ticketing_harness::{RawClient, Server, TIMEOUT, time_limit, try_wait_for};
use ticketing_protocol::Reply;

use crate::fuse::{SharedDisk, SyncMode, locked};
use crate::machine::{Machine, start_granting};

/// The documented exit code for a failed write or fsync.
const EXIT_DISK: i32 = 14;
/// The allowed time from the failed fsync to process exit.
const EXIT_TIME_MAX: Duration = Duration::from_secs(5);
const LOG: &str = "segment_bytes = 1048576\n";

/// Fails one fsync under load and another during graceful shutdown.
pub fn run(binary: &Path, seed: u64) -> Result<(), String> {
    let mut machine = Machine::new(binary, Rng::with_seed(seed));
    let (held, elapsed) = machine.power_cycle("sync", LOG, under_load)?;
    println!("powercut: the server exited with code {EXIT_DISK} {elapsed:?} after a failed fsync");
    machine.power_cycle("sync", LOG, |_, mut server| {
        start_granting(&mut server)?;
        let mut client = RawClient::connect(server.address);
        for (key, token) in &held {
            match (client.acquire(key, 0, LEASE_S), client.release(key, *token)) {
                (Reply::Busy { .. }, Reply::Released { .. }) => {}
                other => {
                    return Err(format!(
                        "{key} should still be held with token {token}, got {other:?}"
                    ));
                }
            }
        }
        Ok(())
    })?;
    machine.power_cycle("memory", LOG, |disk, mut server| {
        start_granting(&mut server)?;
        RawClient::connect(server.address).hold("key", LEASE_S);
        locked(disk).sync_mode = SyncMode::Fail;
        server.terminate();
        expect_disk_failure_exit(&mut server)
    })
}

/// Returns the locks that must survive and the time that the server took to exit.
fn under_load(
    disk: &SharedDisk,
    mut server: Server,
) -> Result<(Vec<(String, u64)>, Duration), String> {
    server.try_start()?;
    let mut client = RawClient::connect(server.address);
    let keys = ["held", "released"].map(str::to_owned);
    let mut held: Vec<_> = keys
        .map(|key| (key.clone(), client.hold(&key, LEASE_S)))
        .into();
    locked(disk).sync_mode = SyncMode::Hang;
    for number in 0..8 {
        client.send_acquire(&format!("late-{number}"), 0, LEASE_S);
    }
    // This release may or may not be persisted, but it must not be acknowledged.
    let (key, token) = held.pop().expect("two locks");
    client.send_release(&key, token);
    try_wait_for("a sync is pending", || {
        (locked(disk).faulted_syncs > 0).then_some(())
    })?;
    locked(disk).sync_mode = SyncMode::Fail;
    let failed = Instant::now();
    match client.try_reply(TIMEOUT) {
        Err(error) if is_closed(&error) => {}
        other => return Err(format!("expected the connection to close, got {other:?}")),
    }
    expect_disk_failure_exit(&mut server)?;
    let elapsed = failed.elapsed();
    if elapsed > time_limit(EXIT_TIME_MAX) {
        return Err(format!("the server took {elapsed:?} to exit"));
    }
    Ok((held, elapsed))
}

fn expect_disk_failure_exit(server: &mut Server) -> Result<(), String> {
    let (status, stderr) = server.wait_exit();
    if status.code() != Some(EXIT_DISK) || !stderr.contains("check the disk") {
        return Err(format!(
            "expected a disk failure exit, got {status}:\n{stderr}"
        ));
    }
    Ok(())
}
