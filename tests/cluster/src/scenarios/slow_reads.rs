//! A node catches up from a leader whose disk reads slowly. That must cause no election and no failed call.

use std::path::Path;
use std::time::{Duration, Instant};

use ticketing_core::limits::RECENT_BYTES;
use ticketing_harness::usage::{inspect, thread_read_bytes};
use ticketing_harness::{Cgroup, Result, Signal};
use ticketing_raftlog::limits::BLOCK_BYTES;

use crate::disks::Disk;
use crate::load::Load;
use crate::locks::{acquire, hold, release_all};
use crate::nodes::Cluster;

/// Each takes a block on disk, but all of them fit in one flow control window.
const SMALL_BATCHES: usize = 18_000;
/// Enough grants and releases, of over 100 bytes each, to displace those batches from the leader's cache.
const RUSH_KEYS: usize = RECENT_BYTES / 200;

#[derive(clap::Args)]
pub struct Args {
    /// Runs of each case at each rate.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// The leader's read rates to test.
    #[arg(long, value_delimiter = ',', default_values_t = [125, 20])]
    mib_per_second: Vec<u64>,
    /// The nodes that catch up.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "paused,restarted,learner"
    )]
    cases: Vec<Case>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Case {
    Paused,
    Restarted,
    Learner,
}

pub fn run(binary: &Path, args: &Args) -> Result {
    for _ in 0..args.rounds {
        for &rate in &args.mib_per_second {
            for &case in &args.cases {
                let mut cluster = Cluster::create(binary, 3)?;
                let disks = Disk::for_each(&cluster)?;
                cluster.start_all()?;
                let result = catch_up(&mut cluster, &disks, case, rate << 20);
                let result = result.inspect_err(|_| cluster.print_logs());
                // The nodes must exit before their disks go away.
                drop((cluster, disks));
                let (took, gap) = result?;
                println!(
                    "{case:?} at {rate} MiB/s: caught up in {took:.1?}; longest gap {gap:.0?}"
                );
            }
        }
    }
    Ok(())
}

/// Returns how long the catch-up took, and the longest time without a grant meanwhile.
fn catch_up(
    cluster: &mut Cluster,
    disks: &[Disk],
    case: Case,
    bytes_per_second: u64,
) -> Result<(Duration, Duration)> {
    let leader = cluster.leader()?;
    let (follower, pid) = ((leader + 1) % 3, cluster.pid(leader));
    let term = cluster.status_field(leader, "term");
    let _limit = Cgroup::limit_reads(pid, &disks[leader].device()?, bytes_per_second)?;
    match case {
        Case::Paused => cluster.signal(follower, Signal::STOP)?,
        Case::Restarted | Case::Learner => cluster.kill(follower)?,
    }
    write_log(cluster, leader)?;

    let load = Load::start(&cluster.workload())?;
    let read_bytes = || inspect(pid).io().map_or(0, |it| it.read_bytes);
    let consensus_bytes = || thread_read_bytes(pid, "consensus");
    let (began, read_before, consensus_before) = (Instant::now(), read_bytes(), consensus_bytes());
    match case {
        Case::Paused => cluster.signal(follower, Signal::CONT)?,
        Case::Restarted => cluster.spawn(follower)?,
        Case::Learner => cluster.replace(follower)?,
    }
    cluster.wait_caught_up(follower)?;
    let took = began.elapsed();
    load.wait_for_turnover()?;
    if !cluster.is_leader(leader) || cluster.status_field(leader, "term") != term {
        return Err("the catch-up caused an election".to_owned());
    }
    load.check_no_failures()?;
    // Allow for pages of the binary.
    let (read, log_bytes) = (
        read_bytes() - read_before,
        (SMALL_BATCHES * BLOCK_BYTES) as u64,
    );
    match consensus_bytes() - consensus_before {
        bytes if bytes > log_bytes / 100 => Err(format!("the consensus thread read {bytes} bytes")),
        _ if read < log_bytes / 2 => {
            Err(format!("inconclusive: the leader read only {read} bytes"))
        }
        _ => Ok((took, load.longest_gap(began))),
    }
}

fn write_log(cluster: &Cluster, leader: usize) -> Result {
    let mut client = cluster.connect(leader)?;
    for _ in 0..SMALL_BATCHES / 2 {
        let token = hold(&mut client, "small", 10)?;
        client.release_held("small", token);
    }
    release_all(cluster, &acquire(cluster, "rush", RUSH_KEYS)?)
}
