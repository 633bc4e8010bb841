//! Checks the kernel and resource limits before the data directory is opened.

use std::{fs, io, thread};

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::limits::{
    CONNECTIONS_MIN, MEMLOCK_MIN_BYTES, THREADS_PER_EXECUTOR, THREADS_RESERVE,
    memlock_per_executor_bytes, open_files_reserved,
};
use crate::runtime;

const MEMLOCK_REMEDY: &str = "raise LimitMEMLOCK (ulimit -l), which all processes of this user share; for a container, pass \
     --ulimit memlock=-1";

/// The inputs of the checks, collected up front so that the checks are testable.
#[derive(Clone, Debug)]
struct Machine {
    is_memlock_exempt: bool,
    memlock_bytes: Option<u64>,
    page_bytes: u64,
    open_files_hard: Option<u64>,
}

/// Checks that the machine can run `executors` executors, and raises the soft limits on open files
/// and locked memory to the hard limits. `connections` is the configured limit, if any.
///
/// # Errors
/// A one-line message with the missing requirement and its remedy.
pub fn machine(executors: usize, connections: Option<u32>) -> Result<(), String> {
    let machine = Machine::detect();
    check(&machine, executors, connections)?;
    for (resource, name) in [
        (Resource::Nofile, "open-files"),
        (Resource::Memlock, "memlock"),
    ] {
        let mut limit = getrlimit(resource);
        limit.current = limit.maximum;
        setrlimit(resource, limit)
            .map_err(|error| format!("the {name} limit could not be raised: {error}"))?;
    }
    let threads = THREADS_RESERVE + THREADS_PER_EXECUTOR * executors;
    probe_threads(threads).map_err(|error| {
        format!("cannot start {threads} threads: {error}; raise TasksMax (ulimit -u)")
    })?;
    kernel()
}

fn kernel() -> Result<(), String> {
    let missing = runtime::probe_io_uring().map_err(|error| {
        let sysctl = fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
        let remedy = io_uring_remedy(&error, sysctl.trim());
        format!("io_uring is unavailable: {error}; {remedy}")
    })?;
    if !missing.is_empty() {
        return Err(format!(
            "this kernel's io_uring lacks {}; upgrade to Linux 5.12 or later, or to a kernel with its \
             io_uring backported, such as 5.10.162",
            missing.join(", ")
        ));
    }
    runtime::probe_membarrier().map_err(|error| {
        format!(
            "membarrier is unavailable: {error}; use a kernel with CONFIG_MEMBARRIER, and in a \
             container or sandbox allow that system call"
        )
    })
}

/// Builds the error message for an executor that failed to start, with the limits to check.
#[must_use]
pub fn explain_executor_failure(error: &io::Error) -> String {
    let remedy = match error.kind() {
        io::ErrorKind::OutOfMemory => MEMLOCK_REMEDY,
        _ => "check LimitMEMLOCK (ulimit -l), TasksMax (ulimit -u) and the cores setting",
    };
    format!("cannot start an executor: {error}; {remedy}")
}

/// Checks that `count` threads can run at once. The blocking pool spawns threads on demand, so
/// hitting a thread limit later would hang it.
fn probe_threads(count: usize) -> io::Result<()> {
    if count == 0 {
        return Ok(());
    }
    let next = thread::Builder::new().spawn(move || probe_threads(count - 1))?;
    next.join().map_err(|_| io::ErrorKind::Other)?
}

fn io_uring_remedy(error: &io::Error, io_uring_disabled: &str) -> &'static str {
    match (Errno::from_io_error(error), io_uring_disabled) {
        (Some(Errno::NOMEM), _) => MEMLOCK_REMEDY,
        (Some(Errno::ACCESS), _) => {
            "a security module denies it; find the denial in the audit log, and allow this process \
             io_uring in the SELinux or AppArmor policy"
        }
        (Some(Errno::PERM), "2") => {
            "enable it with sysctl -w kernel.io_uring_disabled=0, and persist that in /etc/sysctl.d"
        }
        (Some(Errno::PERM), "1") => {
            "enable it with sysctl -w kernel.io_uring_disabled=0, or add this user to the group \
             in kernel.io_uring_group"
        }
        _ => {
            "use a kernel with CONFIG_IO_URING, and in a container or sandbox allow the system \
             calls io_uring_setup, io_uring_enter and io_uring_register; for Docker or Podman, pass \
             --security-opt seccomp=seccomp.json with the release's profile, or without that file \
             --security-opt seccomp=unconfined"
        }
    }
}

impl Machine {
    fn detect() -> Self {
        Self {
            is_memlock_exempt: runtime::is_memlock_exempt(),
            memlock_bytes: getrlimit(Resource::Memlock).maximum,
            page_bytes: procfs::page_size(),
            open_files_hard: getrlimit(Resource::Nofile).maximum,
        }
    }
}

fn check(machine: &Machine, executors: usize, connections: Option<u32>) -> Result<(), String> {
    let charged = if machine.is_memlock_exempt {
        0
    } else {
        executors
    };
    let executor_bytes = memlock_per_executor_bytes(machine.page_bytes);
    let needed_bytes = MEMLOCK_MIN_BYTES.max(executor_bytes * charged as u64);
    if let Some(memlock_bytes) = machine.memlock_bytes
        && memlock_bytes < needed_bytes
    {
        return Err(format!(
            "the memlock limit is {} KiB but this node needs {} KiB; {MEMLOCK_REMEDY}",
            memlock_bytes / 1024,
            needed_bytes / 1024
        ));
    }
    let open_files = machine.open_files_hard.unwrap_or(u64::MAX);
    let connections_min = connections.unwrap_or(CONNECTIONS_MIN);
    let needed = u64::from(connections_min) + open_files_reserved(executors);
    if open_files >= needed {
        return Ok(());
    }
    Err(format!(
        "the open-files limit is {open_files}, but {connections_min} connections need {needed}; raise \
         LimitNOFILE (ulimit -Hn), or lower limits.connections"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> Machine {
        Machine {
            is_memlock_exempt: false,
            memlock_bytes: Some(8 * 1024 * 1024),
            page_bytes: 4 << 10,
            open_files_hard: Some(1_048_576),
        }
    }

    #[test]
    fn sufficient_machine_passes() {
        assert_eq!(check(&good(), 3, Some(500)), Ok(()));
        assert_eq!(check(&good(), 3, None), Ok(()));
    }

    #[test]
    fn the_io_uring_remedy_matches_the_cause() {
        for (errno, sysctl, remedy) in [
            (Errno::PERM, "2", "io_uring_disabled=0"),
            (Errno::PERM, "1", "io_uring_group"),
            (Errno::PERM, "0", "io_uring_setup"),
            (Errno::NOSYS, "", "CONFIG_IO_URING"),
            (Errno::ACCESS, "1", "SELinux"),
            (Errno::NOMEM, "1", "LimitMEMLOCK"),
        ] {
            assert!(
                io_uring_remedy(&errno.into(), sysctl).contains(remedy),
                "{remedy}"
            );
        }
    }

    #[test]
    fn locked_memory_is_counted_per_executor_and_root_is_exempt() {
        let mut machine = good();
        machine.memlock_bytes = Some(512 << 10);
        assert!(check(&machine, 2, None).is_ok());
        let refused = check(&machine, 3, None)
            .expect_err("the memlock limit should be too low for 3 executors");
        assert!(refused.contains("LimitMEMLOCK"), "{refused}");
        machine.is_memlock_exempt = true;
        assert!(check(&machine, 3, None).is_ok());
        machine.is_memlock_exempt = false;
        machine.memlock_bytes = None;
        assert!(check(&machine, 3, None).is_ok(), "unlimited");
    }

    #[test]
    fn large_pages_need_more_locked_memory() {
        let mut machine = good();
        machine.page_bytes = 64 << 10;
        assert!(check(&machine, 10, None).is_ok());
        assert!(check(&machine, 11, None).is_err());
    }

    #[test]
    fn open_files_bound_the_connections() {
        let reserved = open_files_reserved(1);
        let mut machine = good();
        machine.open_files_hard = Some(reserved + 1_000);
        assert_eq!(
            check(&machine, 1, None),
            Ok(()),
            "the default connection limit should shrink to fit the open-files limit"
        );
        assert!(check(&machine, 1, Some(1_000)).is_ok());
        let refused = check(&machine, 1, Some(1_001))
            .expect_err("1,001 connections should exceed the open-files limit");
        assert!(refused.contains("LimitNOFILE"), "{refused}");
        machine.open_files_hard = Some(reserved + u64::from(CONNECTIONS_MIN) - 1);
        assert!(check(&machine, 1, None).is_err());
    }
}
