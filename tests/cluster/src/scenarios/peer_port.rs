//! Peer connections must survive a flood of unauthenticated connections and a hung disk.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use fastrand::Rng;
use ticketing_core::peers::wire::hello::{DIALER_REPLY_LEN, HELLO_LEN};
use ticketing_harness::TIMEOUT;

use crate::disks::Disk;
use crate::load::Load;
use crate::nodes::{Cluster, host};

/// Idle connections kept open to each node.
const IDLE_CONNECTIONS: usize = 350;
const FLOOD_DURATION: Duration = Duration::from_secs(6);
const GAP_MAX: Duration = Duration::from_millis(500);
/// How long the disk hangs: longer than the peer handshake timeout.
const HANG_DURATION: Duration = Duration::from_secs(5);

pub fn run(binary: &Path) -> Result<(), String> {
    flood(binary)?;
    handshake_during_disk_hang(binary)
}

fn flood(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    let load = Load::start(&cluster.workload())?;
    load.wait_for_grant(TIMEOUT)?;
    let (before, leader) = (cluster.terms(), cluster.leader()?);
    let began = Instant::now();
    let flood = Flood::start(cluster.slots());
    std::thread::sleep(FLOOD_DURATION);
    let longest = load.longest_gap(began);
    let after = cluster.terms();
    println!(
        "peer-port: {} unauthenticated connections, {IDLE_CONNECTIONS} idle per node: terms {before:?} \
         before, {after:?} after; longest gap {:.0} ms; {}",
        flood.opened.load(Ordering::Relaxed),
        longest.as_secs_f64() * 1e3,
        load.summary()
    );
    if before != after || load.failures() > 0 || longest > GAP_MAX {
        cluster.print_logs();
        return Err("the flood caused an election, a failed request or a long gap".to_owned());
    }
    // A real peer must still be able to connect.
    let follower = (leader + 1) % 3;
    cluster.kill(follower)?;
    let killed = Instant::now();
    cluster.spawn(follower)?;
    cluster.wait_until("the restarted node reconnects", || {
        connected(&cluster, follower)
    })?;
    println!(
        "peer-port: a restarted node reconnected in {:.0} ms during the flood",
        killed.elapsed().as_secs_f64() * 1e3
    );
    flood.stop()?;
    load.wait_for_grant(TIMEOUT)?;
    load.check()
}

/// Accepting a restarted peer requires a disk write, so the handshake can complete only after the
/// disk recovers.
fn handshake_during_disk_hang(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::create(binary, 3)?;
    let all = Disk::for_each(&cluster)?;
    cluster.start_all()?;
    let leader = cluster.leader()?;
    let (restarted, hung) = ((leader + 1) % 3, (leader + 2) % 3);
    let frozen = all[hung].freeze_for(HANG_DURATION)?;
    cluster.kill(restarted)?;
    cluster.spawn(restarted)?;
    frozen.wait()?;
    cluster.wait_until("all nodes are connected", || {
        connected(&cluster, restarted) && connected(&cluster, hung)
    })?;
    // The node whose disk hung must still process membership changes.
    cluster.replace(restarted)?;
    cluster.wait_until("all nodes are connected to the replacement", || {
        connected(&cluster, restarted) && connected(&cluster, hung)
    })?;
    println!("peer-port: a node rejoined after a peer's disk hung during the handshake");
    Ok(())
}

/// Whether the node in `slot` is connected to all its peers, according to both itself and the
/// peers.
fn connected(cluster: &Cluster, slot: usize) -> bool {
    let sees = |at: usize, wanted: &dyn Fn(u64) -> bool| {
        let members = cluster.status(at)?["members"].as_array()?.clone();
        let mut members = members
            .iter()
            .filter(|m| m["slot"].as_u64().is_some_and(wanted));
        Some(members.all(|member| member["is_connected"] == true))
    };
    let own = sees(slot, &|_| true) == Some(true);
    own && (0..cluster.slots()).all(|at| sees(at, &|peer| peer == slot as u64) == Some(true))
}

/// Threads that open unauthenticated connections to every peer port.
struct Flood {
    opened: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Flood {
    fn start(slots: usize) -> Self {
        let (opened, stop) = (Arc::default(), Arc::<AtomicBool>::default());
        let kinds: [fn(SocketAddr, &AtomicBool, &AtomicU64); 2] = [hold_idle, send_garbage];
        let mut threads = Vec::new();
        for slot in 0..slots {
            for kind in kinds {
                let (opened, stop) = (Arc::clone(&opened), Arc::clone(&stop));
                threads.push(std::thread::spawn(move || {
                    let address = format!("{}:6225", host(slot));
                    if let Ok(address) = address.parse() {
                        kind(address, &stop, &opened);
                    }
                }));
            }
        }
        Self {
            opened,
            stop,
            threads,
        }
    }

    fn stop(self) -> Result<(), String> {
        self.stop.store(true, Ordering::Release);
        for thread in self.threads {
            thread.join().map_err(|_| "a flood thread panicked")?;
        }
        Ok(())
    }
}

/// Keeps [`IDLE_CONNECTIONS`] connections open without sending, replacing the oldest continuously.
fn hold_idle(address: SocketAddr, stop: &AtomicBool, opened: &AtomicU64) {
    let mut open = std::collections::VecDeque::new();
    while !stop.load(Ordering::Acquire) {
        if let Ok(stream) = TcpStream::connect(address) {
            opened.fetch_add(1, Ordering::Relaxed);
            open.push_back(stream);
        }
        if open.len() > IDLE_CONNECTIONS {
            open.pop_front();
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

/// Sends truncated, replayed, random and oversized handshakes.
fn send_garbage(address: SocketAddr, stop: &AtomicBool, opened: &AtomicU64) {
    let mut rng = Rng::with_seed(u64::from(address.port()));
    let mut last_hello = [0; HELLO_LEN];
    for number in 0.. {
        if stop.load(Ordering::Acquire) {
            return;
        }
        std::thread::sleep(Duration::from_millis(5));
        let Ok(mut stream) = TcpStream::connect(address) else {
            continue;
        };
        opened.fetch_add(1, Ordering::Relaxed);
        // Ignore I/O errors below: the node is expected to close these invalid connections.
        let _ = stream.set_read_timeout(Some(Duration::from_millis(50)));
        let _ = stream.set_write_timeout(Some(Duration::from_millis(50)));
        let mut reply = vec![0; DIALER_REPLY_LEN];
        reply[..HELLO_LEN].copy_from_slice(&last_hello);
        match number % 4 {
            0 => reply.truncate(HELLO_LEN / 2),
            1 => {}
            2 => reply = (0..1 << 20).map(|_| rng.u8(..)).collect(),
            _ => reply.extend([u8::MAX; 64]),
        }
        let _ = stream.read_exact(&mut last_hello);
        let _ = stream.write_all(&reply);
        let _ = stream.read(&mut [0; 64]);
    }
}
