//! Very many locks that are held, so that a snapshot goes to another node in many parts: what that node holds then
//! is what the others hold, and no lock is lost with the leader that sent it.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use ticketing_harness::TIMEOUT;
use ticketing_harness::cluster::extend_config;
use ticketing_protocol::Reply;
use ticketing_raftlog::limits::SNAPSHOT_CHUNK_BYTES;

use crate::clients::Clients;
use crate::nodes::Cluster;

/// The longest that can be asked for: no lease may end in this test.
const LEASE_S: u8 = 250;
/// All of it is done before one does.
const DONE_WITHIN: Duration = Duration::from_secs(240);
/// Requests on their way.
const WINDOW: usize = 512;
/// A snapshot is due so often that a node which was away needs one.
const SNAPSHOT_LOG_ENTRIES: usize = 10_000;
/// Indexes between two comparisons of what the nodes hold.
const COMPARED_EVERY: usize = 65_536;
/// Fewer parts of a snapshot than that would show nothing.
const PARTS_AT_LEAST: u64 = 4;

/// Who has been gone for so long is not waited for: until then the log keeps what it lacks, and it would need no
/// snapshot.
pub const FORGOTTEN_AFTER: Duration = Duration::from_secs(1);

/// A key that is held, under that token.
pub type Held = (String, u64);

/// Runs it.
pub fn run(binary: &Path, count: usize) -> Result<(), String> {
    let mut cluster = Cluster::create(binary, 3)?;
    for slot in 0..cluster.slots() {
        let log = format!("\n[log]\nsnapshot_log_entries = {SNAPSHOT_LOG_ENTRIES}\n");
        extend_config(&cluster.node_dir(slot), &log)?;
        cluster.spawn(slot)?;
    }
    for slot in 0..cluster.slots() {
        cluster.wait_listening(slot)?;
    }
    let done = through_snapshots(&mut cluster, count);
    done.inspect_err(|_| cluster.print_logs())
}

fn through_snapshots(cluster: &mut Cluster, count: usize) -> Result<(), String> {
    let began = Instant::now();
    let leader = cluster.leader()?;
    let (away, replaced) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut held = acquire(cluster, "early", count / 2)?;
    // One node misses half of it, is killed again while it takes that in, and then goes on with what it has.
    cluster.kill(away)?;
    std::thread::sleep(FORGOTTEN_AFTER);
    held.extend(acquire(cluster, "late", count - count / 2)?);
    cluster.spawn(away)?;
    cluster.wait_until("a snapshot comes", || {
        installed(cluster, away).next().is_some()
    })?;
    cluster.kill(away)?;
    cluster.spawn(away)?;
    agree(cluster, held.len())?;
    let mut parts = self::parts(cluster, away)?;
    // Another one begins with nothing.
    cluster.replace(replaced)?;
    agree(cluster, held.len())?;
    parts = parts.min(self::parts(cluster, replaced)?);
    // And one has its place by a snapshot alone: the entries that gave it are gone when it asks for them.
    let newcomer = cluster.add_node(replaced)?;
    cluster.promote_and_kill(newcomer)?;
    std::thread::sleep(FORGOTTEN_AFTER);
    held.extend(acquire(cluster, "meanwhile", 3 * SNAPSHOT_LOG_ENTRIES)?);
    cluster.spawn(replaced)?;
    agree(cluster, held.len())?;
    parts = parts.min(self::parts(cluster, replaced)?);
    cluster.wait_listening(replaced)?;
    // What they hold is compared at the latest then, and whoever is wrong stops.
    let more = acquire(cluster, "compared", COMPARED_EVERY)?;
    held.extend(more);
    agree(cluster, held.len())?;
    for slot in 0..cluster.slots() {
        if !cluster.is_running(slot) {
            return Err(format!("slot {slot} has stopped"));
        }
    }
    // Both that were sent all of it lead, one after the other.
    for survivor in [away, replaced] {
        let before = cluster.leader()?;
        if before != survivor {
            cluster.wait_until("the wanted node leads", || {
                cluster.transfer(survivor);
                cluster.is_leader(survivor)
            })?;
        }
        none_is_free(cluster, &held)?;
    }
    cluster.signal(replaced, Signal::KILL)?;
    cluster.wait_exit(replaced)?;
    none_is_free(cluster, &held)?;
    give_all_back(cluster, &held)?;
    if began.elapsed() > DONE_WITHIN {
        return Err(format!(
            "it took {:?}: leases may have ended",
            began.elapsed()
        ));
    }
    println!(
        "held: {} locks through snapshots of at least {parts} parts, a node killed meanwhile, and three leaders: \
         none lost, all given back, within {:.0} s",
        held.len(),
        began.elapsed().as_secs_f64()
    );
    Ok(())
}

/// How many parts the smallest snapshot had that a slot's node was sent.
fn parts(cluster: &Cluster, slot: usize) -> Result<u64, String> {
    let bytes = installed(cluster, slot)
        .min()
        .ok_or("a node was sent no snapshot")?;
    let parts = bytes.div_ceil(SNAPSHOT_CHUNK_BYTES.into());
    match parts {
        PARTS_AT_LEAST.. => Ok(parts),
        _ => Err(format!("a snapshot of {bytes} bytes shows nothing")),
    }
}

/// The sizes of the snapshots that a slot's node says it was sent.
fn installed(cluster: &Cluster, slot: usize) -> impl Iterator<Item = u64> + use<> {
    let log = cluster.log(slot);
    let sizes: Vec<u64> = log
        .lines()
        .filter(|line| line.contains("installing the leader's snapshot"))
        .filter_map(|line| {
            line.split("bytes=")
                .nth(1)?
                .split_whitespace()
                .next()?
                .parse()
                .ok()
        })
        .collect();
    sizes.into_iter()
}

/// Waits until every node has applied the same, and holds that many locks.
fn agree(cluster: &Cluster, count: usize) -> Result<(), String> {
    let mut seen = Vec::new();
    let agreed = cluster.wait_until(&format!("all hold {count} locks"), || {
        seen = (0..cluster.slots())
            .map(|slot| {
                let held = cluster.status(slot)?["locks_held"].as_u64()?;
                Some((cluster.status_field(slot, "applied_index")?, held))
            })
            .collect();
        let holds = |one: &Option<(u64, u64)>| one.is_some_and(|(_, held)| held == count as u64);
        seen.iter().all(|one| *one == seen[0] && holds(one))
    });
    agreed.map_err(|why| format!("{why}; applied and held: {seen:?}"))
}

/// Acquires that many keys.
pub fn acquire(cluster: &Cluster, name: &str, count: usize) -> Result<Vec<Held>, String> {
    let keys: Vec<String> = (0..count)
        .map(|number| format!("{name}-seat-in-a-hall-with-a-long-name-{number:0>60}"))
        .collect();
    let mut held: Vec<Held> = keys.into_iter().map(|key| (key, 0)).collect();
    let tokens = ask(cluster, &held, Asked::Acquire)?
        .into_iter()
        .enumerate()
        .map(|(at, reply)| match reply {
            Reply::Acquired { token, .. } => Ok(token),
            other => Err(format!("{} is not free: {other:?}", held[at].0)),
        });
    let tokens: Vec<u64> = tokens.collect::<Result<_, String>>()?;
    for (one, token) in held.iter_mut().zip(tokens) {
        one.1 = token;
    }
    Ok(held)
}

fn none_is_free(cluster: &Cluster, held: &[Held]) -> Result<(), String> {
    let replies = ask(cluster, held, Asked::Acquire)?;
    let free = |(at, reply): (usize, &Reply)| {
        let is_busy = matches!(reply, Reply::Busy { .. });
        (!is_busy).then(|| format!("{} is held, and asked for: {reply:?}", held[at].0))
    };
    match replies.iter().enumerate().find_map(free) {
        Some(why) => Err(why),
        None => Ok(()),
    }
}

/// Gives them back, and fails if one was lost.
pub fn give_all_back(cluster: &Cluster, held: &[Held]) -> Result<(), String> {
    let replies = ask(cluster, held, Asked::Release)?;
    let lost = |(at, reply): (usize, &Reply)| {
        let is_released = matches!(reply, Reply::Released { .. });
        (!is_released).then(|| format!("{:?} is not given back: {reply:?}", held[at]))
    };
    match replies.iter().enumerate().find_map(lost) {
        Some(why) => Err(why),
        None => Ok(()),
    }
}

#[derive(Clone, Copy)]
enum Asked {
    Acquire,
    Release,
}

/// Asks the leader once for each of them; gives the answers, in the order of the keys.
fn ask(cluster: &Cluster, keys: &[Held], asked: Asked) -> Result<Vec<Reply>, String> {
    let mut client = Clients::of(cluster)?.connect()?;
    let mut replies: Vec<Option<Reply>> = keys.iter().map(|_| None).collect();
    let mut sent = 0;
    for answered in 0..keys.len() {
        while sent < keys.len() && sent < answered + WINDOW {
            let (key, token) = &keys[sent];
            match asked {
                Asked::Acquire => client.send_acquire(key, 0, LEASE_S),
                Asked::Release => client.send_release(key, *token),
            };
            sent += 1;
        }
        let reply = client
            .try_reply(TIMEOUT)
            .map_err(|error| format!("no answer: {error}"))?;
        let at = reply
            .request_id()
            .and_then(|id| (id as usize).checked_sub(1));
        let place = at.and_then(|at| replies.get_mut(at));
        *place.ok_or("an answer to nothing")? = Some(reply);
    }
    replies
        .into_iter()
        .collect::<Option<_>>()
        .ok_or_else(|| "a request was answered twice".to_owned())
}
