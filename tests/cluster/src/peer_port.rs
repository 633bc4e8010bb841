//! Who comes to a node's peer port: strangers that must not disturb the nodes, and a node that comes back while
//! the disk of another one hangs.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use fastrand::Rng;
use ticketing_harness::TIMEOUT;
use ticketing_protocol::peer::hello::{DIALER_REPLY_LEN, HELLO_LEN};

use crate::disks::Disk;
use crate::load::Load;
use crate::nodes::{Cluster, host};

/// Silent connections with each node.
const SILENT: usize = 350;
/// How long strangers come while nothing else happens.
const STRANGE: Duration = Duration::from_secs(6);
/// Load goes on meanwhile.
const SILENCE_AT_MOST: Duration = Duration::from_millis(500);
/// A disk hangs for longer than a greeting may take.
const HANGS: Duration = Duration::from_secs(5);

/// Runs both.
pub fn run(binary: &Path) -> Result<(), String> {
    strangers(binary)?;
    a_greeting_while_the_disk_hangs(binary)
}

fn strangers(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, 3)?;
    let load = Load::start(&cluster.shape())?;
    load.wait_for_grant(TIMEOUT)?;
    let (before, leader) = (cluster.terms(), cluster.leader()?);
    let began = Instant::now();
    let strangers = Strangers::let_loose(cluster.slots());
    std::thread::sleep(STRANGE);
    let longest = load.longest_silence(began, Instant::now());
    let after = cluster.terms();
    println!(
        "peer port: {} strangers came, {SILENT} at a time silent with each node: terms {before:?} before, {after:?} \
         after; longest time without a grant {:.0} ms; {}",
        strangers.came.load(Ordering::Relaxed),
        longest.as_secs_f64() * 1e3,
        load.counts.summary()
    );
    if before != after || load.counts.failures() > 0 || longest > SILENCE_AT_MOST {
        cluster.print_logs();
        return Err("strangers on the peer ports disturb the cluster".to_owned());
    }
    // Who has a right to come gets in all the same.
    let follower = (leader + 1) % 3;
    cluster.kill(follower)?;
    let killed = Instant::now();
    cluster.spawn(follower)?;
    cluster.wait_until("the others are connected with it", || {
        connected(&cluster, follower)
    })?;
    println!(
        "peer port: among them a node that was killed was back after {:.0} ms",
        killed.elapsed().as_secs_f64() * 1e3
    );
    strangers.leave()?;
    load.wait_for_grant(TIMEOUT)?;
    load.counts.violation().map_or(Ok(()), Err)
}

/// Another node has to remember who is let in, and cannot while its disk hangs: it does so later.
fn a_greeting_while_the_disk_hangs(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::create(binary, 3)?;
    let all = Disk::for_each(&cluster)?;
    for slot in 0..3 {
        cluster.spawn(slot)?;
    }
    for slot in 0..3 {
        cluster.wait_listening(slot)?;
    }
    let leader = cluster.leader()?;
    let (back, hung) = ((leader + 1) % 3, (leader + 2) % 3);
    let frozen = all[hung].freeze_for(HANGS)?;
    cluster.kill(back)?;
    cluster.spawn(back)?;
    frozen.wait()?;
    cluster.wait_until("all are connected", || {
        connected(&cluster, back) && connected(&cluster, hung)
    })?;
    // The node whose disk hung goes on: it hears of members that come and go.
    cluster.replace(back)?;
    cluster.wait_until("all are connected with a new node", || {
        connected(&cluster, back) && connected(&cluster, hung)
    })?;
    println!("peer port: a node comes back while another one's disk hangs, and both go on");
    Ok(())
}

/// Whether every running node has a connection with every other, as it says itself and they do.
fn connected(cluster: &Cluster, slot: usize) -> bool {
    let sees = |at: usize, wanted: &dyn Fn(u64) -> bool| {
        let members = cluster.status(at)?["members"].as_array()?.clone();
        let mut members = members
            .iter()
            .filter(|m| m["slot"].as_u64().is_some_and(wanted));
        Some(members.all(|member| member["is_connected"] == true))
    };
    let own = sees(slot, &|_| true) == Some(true);
    own && (0..cluster.slots()).all(|at| sees(at, &|of| of == slot as u64) == Some(true))
}

/// Those who come to every node's peer port and have no business there.
struct Strangers {
    came: Arc<AtomicU64>,
    leave: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Strangers {
    fn let_loose(slots: usize) -> Self {
        let (came, leave) = (Arc::default(), Arc::<AtomicBool>::default());
        let kinds: [fn(SocketAddr, &AtomicBool, &AtomicU64); 2] = [silent, rude];
        let mut threads = Vec::new();
        for slot in 0..slots {
            for kind in kinds {
                let (came, leave) = (Arc::clone(&came), Arc::clone(&leave));
                threads.push(std::thread::spawn(move || {
                    let address = format!("{}:6225", host(slot));
                    if let Ok(address) = address.parse() {
                        kind(address, &leave, &came);
                    }
                }));
            }
        }
        Self {
            came,
            leave,
            threads,
        }
    }

    fn leave(self) -> Result<(), String> {
        self.leave.store(true, Ordering::Release);
        for thread in self.threads {
            thread.join().map_err(|_| "a stranger has panicked")?;
        }
        Ok(())
    }
}

/// Keeps many connections and says nothing; new ones take the places of the oldest.
fn silent(address: SocketAddr, leave: &AtomicBool, came: &AtomicU64) {
    let mut open = std::collections::VecDeque::new();
    while !leave.load(Ordering::Acquire) {
        if let Ok(stream) = TcpStream::connect(address) {
            came.fetch_add(1, Ordering::Relaxed);
            open.push_back(stream);
        }
        if open.len() > SILENT {
            open.pop_front();
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

/// Answers the hello with half of one, with another node's of before, or with anything at all.
fn rude(address: SocketAddr, leave: &AtomicBool, came: &AtomicU64) {
    let mut rng = Rng::with_seed(u64::from(address.port()));
    let mut heard = [0; HELLO_LEN];
    for number in 0.. {
        if leave.load(Ordering::Acquire) {
            return;
        }
        std::thread::sleep(Duration::from_millis(5));
        let Ok(mut stream) = TcpStream::connect(address) else {
            continue;
        };
        came.fetch_add(1, Ordering::Relaxed);
        // Errors are what they come for.
        let _ = stream.set_read_timeout(Some(Duration::from_millis(50)));
        let _ = stream.set_write_timeout(Some(Duration::from_millis(50)));
        let mut answer = vec![0; DIALER_REPLY_LEN];
        answer[..HELLO_LEN].copy_from_slice(&heard);
        match number % 4 {
            0 => answer.truncate(HELLO_LEN / 2),
            1 => {}
            2 => answer = (0..1 << 20).map(|_| rng.u8(..)).collect(),
            _ => answer.extend([u8::MAX; 64]),
        }
        let _ = stream.read_exact(&mut heard);
        let _ = stream.write_all(&answer);
        let _ = stream.read(&mut [0; 64]);
    }
}
