//! Kills the leader while thousands of requests wait for one key.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ticketing_harness::raw::is_closed;
use ticketing_harness::{RawClient, TIMEOUT};
use ticketing_loadgen::checker::ExclusionChecker;
use ticketing_protocol::Reply;

use crate::locks::hold;
use crate::nodes::Cluster;

const KEY: &str = "the-one-seat";
/// Long enough that no waiter times out.
const WAIT_S: u8 = 60;
const LEASE_S: u8 = 20;
/// The first waiter must be granted this soon after the key becomes free.
const FIRST_GRANT_MAX: Duration = Duration::from_secs(1);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How the key becomes free on the new leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Freed {
    Released,
    Expired,
}

pub fn run(binary: &Path, nodes: usize, connections: usize, waiters: usize) -> Result<(), String> {
    for freed in [Freed::Released, Freed::Expired] {
        let mut cluster = Cluster::start(binary, nodes)?;
        run_case(&mut cluster, connections, waiters, freed)
            .inspect_err(|_| cluster.print_logs())?;
    }
    Ok(())
}

fn run_case(
    cluster: &mut Cluster,
    connections: usize,
    waiters: usize,
    freed: Freed,
) -> Result<(), String> {
    let leader = cluster.leader()?;
    let mut holder = cluster.connect(leader)?;
    let token = hold(&mut holder, KEY, LEASE_S)?;
    let held = Instant::now();
    let mut clients = enqueue(cluster, leader, connections, waiters)?;
    let count = (connections * waiters) as u64;
    wait_for_waiters(cluster, leader, count)?;
    cluster.kill(leader)?;
    let died = Instant::now();
    // Every waiter must get a reply or a closed connection.
    let mut replies = 0;
    for client in &mut clients {
        replies += read_until_closed(client, waiters)?;
    }
    println!(
        "wait-queue ({freed:?}): {count} waiters on {connections} connections, {replies} \
         replies; all connections closed {:.0} ms after the kill",
        died.elapsed().as_secs_f64() * 1e3
    );

    let new_leader = cluster.leader()?;
    let clients = enqueue(cluster, new_leader, connections, waiters)?;
    wait_for_waiters(cluster, new_leader, count)?;
    let began = Instant::now();
    let grants = Arc::new(Grants {
        checker: ExclusionChecker::new(1),
        granted: AtomicU64::new(0),
        first: std::sync::OnceLock::new(),
    });
    grants
        .checker
        .granted(&[0], Some(token))
        .map_err(|it| it.to_string())?;
    grants.checker.releasing(&[0]);
    let threads: Vec<JoinHandle<Result<(), String>>> = clients
        .into_iter()
        .map(|client| {
            let grants = Arc::clone(&grants);
            std::thread::spawn(move || drain(client, waiters, &grants))
        })
        .collect();
    let free = match freed {
        Freed::Released => {
            let mut holder = cluster.connect(new_leader)?;
            holder.send_release(KEY, token);
            let free = Instant::now();
            match holder.try_reply(TIMEOUT) {
                Ok(Reply::Released { .. }) => free,
                other => return Err(format!("the release on the new leader failed: {other:?}")),
            }
        }
        Freed::Expired => held + Duration::from_secs(LEASE_S.into()),
    };
    for thread in threads {
        thread.join().map_err(|_| "a client thread panicked")??;
    }
    let first = grants.first(began).ok_or("no waiter was granted the key")?;
    let after = first.saturating_duration_since(free);
    println!(
        "wait-queue ({freed:?}): first grant {:.0} ms after the key became free, all {count} \
         within {:.1} s",
        after.as_secs_f64() * 1e3,
        free.elapsed().as_secs_f64()
    );
    if freed == Freed::Expired && first < free {
        return Err("a waiter was granted the key before the holder's lease expired".to_owned());
    }
    if after > FIRST_GRANT_MAX {
        return Err(format!(
            "the first waiter was granted too late, {after:?} after the key became free"
        ));
    }
    match grants.granted.load(Ordering::SeqCst) {
        granted if granted == count => Ok(()),
        granted => Err(format!("{granted} grants for {count} waiters")),
    }
}

struct Grants {
    checker: ExclusionChecker,
    granted: AtomicU64,
    first: std::sync::OnceLock<Instant>,
}

impl Grants {
    fn first(&self, since: Instant) -> Option<Instant> {
        self.first.get().copied().filter(|first| *first >= since)
    }
}

fn enqueue(
    cluster: &Cluster,
    leader: usize,
    connections: usize,
    waiters: usize,
) -> Result<Vec<RawClient>, String> {
    let mut clients = Vec::new();
    for _ in 0..connections {
        let mut client = cluster.connect(leader)?;
        for _ in 0..waiters {
            client.send_acquire(KEY, WAIT_S, LEASE_S);
        }
        clients.push(client);
    }
    Ok(clients)
}

fn wait_for_waiters(cluster: &Cluster, slot: usize, count: u64) -> Result<(), String> {
    cluster.wait_until(&format!("slot {slot} has {count} waiters"), || {
        cluster
            .status(slot)
            .is_some_and(|status| status["waiting"] == count)
    })
}

/// Counts replies until the connection closes. None may be a grant.
fn read_until_closed(client: &mut RawClient, waiters: usize) -> Result<usize, String> {
    let mut replies = 0;
    loop {
        match client.try_reply(TIMEOUT) {
            Ok(Reply::Acquired { .. }) => {
                return Err("a waiter was granted a key that is held".to_owned());
            }
            Ok(_) if replies < waiters => replies += 1,
            Ok(reply) => return Err(format!("more replies than requests: {reply:?}")),
            Err(error) if is_closed(&error) => return Ok(replies),
            Err(error) => return Err(format!("a waiter's connection was not closed: {error}")),
        }
    }
}

/// Releases each grant immediately, checking that every waiter is granted exactly once.
fn drain(mut client: RawClient, waiters: usize, grants: &Grants) -> Result<(), String> {
    let mut granted = vec![false; waiters + 1];
    let mut left = waiters;
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    while left > 0 {
        let within = deadline.saturating_duration_since(Instant::now());
        match client.try_reply(within) {
            Ok(Reply::Acquired { request_id, token }) => {
                grants.first.get_or_init(Instant::now);
                grants
                    .checker
                    .granted(&[0], Some(token))
                    .map_err(|it| it.to_string())?;
                let was_granted = granted.get_mut(request_id as usize);
                if was_granted.is_none_or(|was_granted| std::mem::replace(was_granted, true)) {
                    return Err(format!("request {request_id} was granted twice"));
                }
                grants.granted.fetch_add(1, Ordering::SeqCst);
                grants.checker.releasing(&[0]);
                client.send_release(KEY, token);
            }
            Ok(Reply::Released { .. }) => left -= 1,
            other => return Err(format!("expected a grant or a release, got {other:?}")),
        }
    }
    Ok(())
}
