//! A disk whose sync fails. What it holds is not known any more, so the server ends: at once, with
//! the exit code for that, and without another answer.

use std::path::Path;
use std::time::{Duration, Instant};

use fastrand::Rng;
use ticketing_harness::history::LEASE_S;
use ticketing_harness::raw::is_closed;
use ticketing_harness::{RawClient, Server, TIMEOUT, try_wait_for};
use ticketing_protocol::Reply;

use crate::fuse::{SharedDisk, Syncs, locked};
use crate::machine::Machine;

/// A write or a sync failed: the code in the operations guide.
const EXIT_DISK: i32 = 14;
/// From the failed sync to the end of the process: milliseconds, on an idle machine.
const AT_ONCE: Duration = Duration::from_secs(5);
const LOG: &str = "segment_bytes = 1048576\n";

/// Lets a sync fail under load, and another one while the server stops; the reason when something
/// does not hold.
pub fn run(binary: &Path, seed: u64) -> Result<(), String> {
    let mut machine = Machine::new(binary, Rng::with_seed(seed));
    let (held, took) = machine.power_cycle("sync", LOG, under_load)?;
    println!("powercut: a failed sync ends the server with exit code {EXIT_DISK} after {took:?}");
    machine.power_cycle("sync", LOG, |_, mut server| {
        server.try_start()?;
        let mut client = RawClient::connect(server.address);
        for (key, token) in &held {
            match (client.acquire(key, 0, LEASE_S), client.release(key, *token)) {
                (Reply::Busy { .. }, Reply::Released { .. }) => {}
                other => return Err(format!("{key} was held by {token}, and now: {other:?}")),
            }
        }
        Ok(())
    })?;
    machine.power_cycle("memory", LOG, |disk, mut server| {
        server.try_start()?;
        RawClient::connect(server.address).hold("key", LEASE_S);
        locked(disk).syncs = Syncs::Fail;
        server.terminate();
        ends_for_the_disk(&mut server)
    })
}

/// What was acknowledged before and not given back, and how long the end took.
fn under_load(
    disk: &SharedDisk,
    mut server: Server,
) -> Result<(Vec<(String, u64)>, Duration), String> {
    server.try_start()?;
    let mut client = RawClient::connect(server.address);
    let keys = ["held", "given-back"].map(str::to_owned);
    let mut held: Vec<_> = keys
        .map(|key| (key.clone(), client.hold(&key, LEASE_S)))
        .into();
    locked(disk).syncs = Syncs::Hang;
    for number in 0..8 {
        client.send_acquire(&format!("late-{number}"), 0, LEASE_S);
    }
    // It may be given back or not, but nobody may say so.
    let (key, token) = held.pop().expect("two of them");
    client.send_release(&key, token);
    try_wait_for("a sync is pending", || {
        (locked(disk).syncs_met > 0).then_some(())
    })?;
    locked(disk).syncs = Syncs::Fail;
    let failed = Instant::now();
    match client.try_reply(TIMEOUT) {
        Err(error) if is_closed(&error) => {}
        other => return Err(format!("an answer, or none and no end either: {other:?}")),
    }
    ends_for_the_disk(&mut server)?;
    let took = failed.elapsed();
    if took > AT_ONCE {
        return Err(format!("it ended only after {took:?}"));
    }
    Ok((held, took))
}

fn ends_for_the_disk(server: &mut Server) -> Result<(), String> {
    let (status, stderr) = server.wait_exit();
    if status.code() != Some(EXIT_DISK) || !stderr.contains("check the disk") {
        return Err(format!("it ended with {status}:\n{stderr}"));
    }
    Ok(())
}
