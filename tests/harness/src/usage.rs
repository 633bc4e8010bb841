//! Resource usage of a running process, read from `/proc`.

use std::time::{Duration, Instant};

use procfs::process::{FDTarget, Process, Status};
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::{TIMEOUT, secs, strict_timing, wait_until};

/// Covers each of the server's periodic checks at least once.
const IDLE_WINDOW: Duration = secs(2);
/// Several times the rate of the watchdog, the health checks and the data directory check together.
const IDLE_WAKE_UPS_PER_SECOND_MAX: f64 = 200.0;
const IDLE_CORES_MAX: f64 = 0.01;

/// Opens `/proc/PID`. Panics if the process does not exist.
pub fn inspect(pid: u32) -> Process {
    Process::new(pid.cast_signed()).expect("process exists")
}

/// Whether the process exists and is not a zombie.
pub fn is_alive(pid: u32) -> bool {
    Process::new(pid.cast_signed()).is_ok_and(|process| process.is_alive())
}

/// Anonymous RSS in KiB. It excludes mapped log segments.
pub fn anonymous_kib(pid: u32) -> u64 {
    inspect(pid)
        .status()
        .expect("read status")
        .rssanon
        .expect("RssAnon field")
}

/// The targets of the open file descriptors. Requires root unless the process is dumpable.
pub fn descriptors(pid: u32) -> Vec<FDTarget> {
    let descriptors = inspect(pid).fd().expect("list descriptors");
    descriptors.flatten().map(|fd| fd.target).collect()
}

/// The status of every thread, main thread first.
pub fn threads(pid: u32) -> Vec<Status> {
    let tasks = inspect(pid).tasks().expect("list threads");
    tasks.flat_map(|task| task?.status()).collect()
}

/// The bytes that the threads called `name` have read from a disk, including those of page faults.
pub fn thread_read_bytes(pid: u32, name: &str) -> u64 {
    let tasks = inspect(pid).tasks().expect("list threads").flatten();
    let named = tasks.filter(|task| task.stat().is_ok_and(|it| it.comm == name));
    let bytes = named.map(|task| task.io().expect("read io").read_bytes);
    bytes.reduce(|a, b| a + b).expect("a thread of that name")
}

/// Total CPU time of the threads that are still running.
pub fn cpu_time(pid: u32) -> Duration {
    let tasks = inspect(pid).tasks().expect("list threads");
    let stats = tasks.flat_map(|task| task?.schedstat());
    Duration::from_nanos(stats.map(|stat| stat.sum_exec_runtime).sum())
}

/// Panics unless a single server settles into neither spinning nor polling. A busy machine cannot
/// cause a failure, because CPU time is bounded only under [`strict_timing`].
pub fn assert_idle(pid: u32) {
    let wake_ups = || -> u64 {
        threads(pid)
            .iter()
            .filter_map(|it| it.voluntary_ctxt_switches)
            .sum()
    };
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (began, wake_ups_before, cpu_before) = (Instant::now(), wake_ups(), cpu_time(pid));
        std::thread::sleep(IDLE_WINDOW);
        // The totals can fall when a thread exits.
        let count = wake_ups().checked_sub(wake_ups_before);
        let cpu = cpu_time(pid).saturating_sub(cpu_before);
        let seconds = began.elapsed().as_secs_f64();
        let rate = count.map_or(f64::INFINITY, |count| count as f64 / seconds);
        let cores = cpu.as_secs_f64() / seconds;
        println!("idle: {rate:.0} wake-ups per second, {cores:.4} cores");
        if rate <= IDLE_WAKE_UPS_PER_SECOND_MAX && (cores <= IDLE_CORES_MAX || !strict_timing()) {
            break;
        }
        assert!(Instant::now() < deadline, "the server never became idle");
    }
    // A spinning thread has no wake-ups, but is always runnable.
    wait_until("no thread is runnable", || {
        threads(pid).iter().all(|it| !it.state.starts_with('R'))
    });
}

/// Raises this process's soft limit on open files to the hard limit and returns it.
pub fn raise_open_files() -> u64 {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).expect("raise the open file limit");
    limit.maximum.unwrap_or(u64::MAX)
}
