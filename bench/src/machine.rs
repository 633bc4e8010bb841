//! Describes the machine that runs the benchmark, and measures the CPU time of processes.

use std::fmt;
use std::fs;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use procfs::process::Process;
use procfs::{CurrentSI as _, KernelStats, ProcResult};
use ticketing_harness::process::temp_dir;
use ticketing_loadgen::report::Machine;

use crate::Result;

/// A measurement with more steal time is repeated, whatever its figures.
pub const STEAL_PERCENT_MAX: f64 = 10.0;
/// A benchmark stops when one measurement has been attempted this often in a row.
pub const ATTEMPTS_MAX: usize = 5;

/// While this file is open, cores avoid sleep states with a higher wake-up latency than the value
/// written to it.
const LATENCY_FILE: &str = "/dev/cpu_dma_latency";

/// Names the cpuidle driver. Without one, as on some virtual machines, cores cannot be kept awake.
const IDLE_DRIVER_FILE: &str = "/sys/devices/system/cpu/cpuidle/current_driver";

/// Keeps idle cores awake until dropped, because wake-up latency would distort the results.
pub struct Awake(Option<fs::File>);

impl Awake {
    /// Keeps cores awake, or warns on stderr if that is not possible.
    pub fn keep() -> Self {
        if fs::read_to_string(IDLE_DRIVER_FILE).is_ok_and(|driver| driver.trim() == "none") {
            eprintln!("idle cores may sleep: the kernel has no cpuidle driver");
            return Self(None);
        }
        let opened = fs::OpenOptions::new().write(true).open(LATENCY_FILE);
        let kept = opened.and_then(|mut file| {
            file.write_all(&0_i32.to_ne_bytes())?;
            Ok(file)
        });
        if let Err(error) = &kept {
            eprintln!("idle cores may sleep: cannot write {LATENCY_FILE}: {error}; run as root");
        }
        Self(kept.ok())
    }
}

/// Describes this machine and the file system of the servers' data.
pub fn describe(awake: &Awake) -> io::Result<String> {
    let file_system = file_system_name(rustix::fs::statfs(temp_dir().path())?.f_type as u64);
    let idle = awake.0.as_ref().map_or("may sleep", |_| "kept awake");
    Ok(format!(
        "{}, data on {file_system}, idle cores {idle}",
        Machine::detect()
    ))
}

/// The commit as the Makefile names it, with a suffix if the code has changed.
pub fn commit() -> String {
    let commit = std::env::var("COMMIT").ok().filter(|it| !it.is_empty());
    commit.unwrap_or_else(|| "unknown".to_owned())
}

/// The processes in `pids`, followed by their children.
pub fn with_children(pids: &[u32]) -> ProcResult<Vec<u32>> {
    let all = procfs::process::all_processes()?.flat_map(|it| it?.stat());
    let children = all
        .filter(|it| pids.contains(&(it.ppid as u32)))
        .map(|it| it.pid as u32);
    Ok(pids.iter().copied().chain(children).collect())
}

/// The user and system CPU time of a process. Fails if the process does not exist.
pub fn cpu_time(pid: u32) -> ProcResult<Duration> {
    // `stat` rounds down to 10 ms ticks, and `schedstat` misses threads that have exited. Both
    // underestimate, so take the larger.
    let process = Process::new(pid as i32)?;
    let stat = process.stat()?;
    let coarse_ns = (stat.utime + stat.stime) * (1_000_000_000 / procfs::ticks_per_second());
    let threads = process.tasks()?.flat_map(|task| task?.schedstat());
    let precise_ns = threads.map(|thread| thread.sum_exec_runtime).sum();
    Ok(Duration::from_nanos(coarse_ns.max(precise_ns)))
}

/// The CPU time of a process's threads whose names start with `prefix`.
pub fn thread_cpu_time(pid: u32, prefix: &str) -> ProcResult<Duration> {
    let threads = Process::new(pid as i32)?.tasks()?.flatten();
    let named = threads.filter(|it| it.stat().is_ok_and(|stat| stat.comm.starts_with(prefix)));
    let times_ns = named.flat_map(|it| it.schedstat().map(|stat| stat.sum_exec_runtime));
    Ok(Duration::from_nanos(times_ns.sum()))
}

/// Runs `measure` and returns its result, with the percentage of the machine's CPU time that the hypervisor
/// withheld meanwhile.
pub fn with_steal<T>(measure: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
    let (before, start) = (steal_time()?, Instant::now());
    let result = measure()?;
    let stolen = steal_time()?.saturating_sub(before);
    Ok((result, 100.0 * stolen.div_duration_f64(start.elapsed())))
}

/// Counts the measurements that were repeated because of steal time. Displays as a sentence for the benchmark page.
#[derive(Default)]
pub struct Repeats(usize);

impl Repeats {
    /// Repeats a measurement whose steal percentage is too high. Returns an error at once.
    pub fn undisturbed<T>(&mut self, mut measure: impl FnMut() -> Result<(T, f64)>) -> Result<T> {
        for _ in 0..ATTEMPTS_MAX {
            match measure()? {
                (result, ..=STEAL_PERCENT_MAX) => return Ok(result),
                (_, percent) => eprintln!("discarded a measurement with {percent:.0}% steal time"),
            }
            self.0 += 1;
        }
        Err(format!("steal time stays above {STEAL_PERCENT_MAX}%; use a quieter machine").into())
    }
}

impl fmt::Display for Repeats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Repeats because of steal time: {}.", self.0)
    }
}

/// The time since boot for which the hypervisor withheld a core, averaged over the cores.
pub fn steal_time() -> ProcResult<Duration> {
    let stats = KernelStats::current()?;
    Ok(stats.total.steal_duration().unwrap_or_default() / stats.cpu_time.len().max(1) as u32)
}

fn file_system_name(magic: u64) -> String {
    match magic {
        0xef53 => "ext4".to_owned(),
        0x5846_5342 => "xfs".to_owned(),
        0x9123_683e => "btrfs".to_owned(),
        0x794c_7630 => "overlay".to_owned(),
        0x0102_1994 => "tmpfs (syncs are free)".to_owned(),
        other => format!("0x{other:x}"),
    }
}

#[test]
fn discards_measurements_by_their_steal_time_alone() {
    let first_kept = |steal: &[f64]| {
        let (mut attempts, mut repeats) = ((1..).zip(steal.iter().copied()), Repeats::default());
        let kept = repeats.undisturbed(|| Ok(attempts.next().unwrap()));
        (kept.ok(), repeats.0)
    };
    assert_eq!(first_kept(&[57.0, 10.1, 10.0, 0.0]), (Some(3), 2));
    assert_eq!(first_kept(&[57.0; ATTEMPTS_MAX]), (None, ATTEMPTS_MAX));
}
