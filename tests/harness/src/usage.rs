//! Resource usage of a running process, read from `/proc`.

use std::time::Duration;

use procfs::process::{FDTarget, Process, Status};
use rustix::process::{Resource, getrlimit, setrlimit};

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

/// Total CPU time of the threads that are still running.
pub fn cpu_time(pid: u32) -> Duration {
    let tasks = inspect(pid).tasks().expect("list threads");
    let stats = tasks.flat_map(|task| task?.schedstat());
    Duration::from_nanos(stats.map(|stat| stat.sum_exec_runtime).sum())
}

/// Raises this process's soft limit on open files to the hard limit and returns it.
pub fn raise_open_files() -> u64 {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).expect("raise the open file limit");
    limit.maximum.unwrap_or(u64::MAX)
}
