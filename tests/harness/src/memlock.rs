//! Admits test servers against the memlock limit, which all processes of a user share.
//!
//! Cargo runs one test binary at a time, so the accounting covers only this process, and the user's
//! processes that were running before it.

use std::sync::{Condvar, LazyLock, Mutex, MutexGuard};
use std::thread::{self, ThreadId};

use rustix::process::{Resource, getrlimit, getuid};

use crate::TIMEOUT;

/// An executor locks 240 KiB. The rest allows for dead processes, whose rings the kernel frees in
/// the background.
const EXECUTOR_BYTES: u64 = 256 << 10;
/// The part of that which the kernel reports as `VmPin`: the registered buffers, but not the rings.
const EXECUTOR_PINNED_KIB: u64 = 192;
/// Keeps a high memlock limit from overloading a small machine.
const EXECUTORS_PER_CORE_MAX: usize = 16;
/// Executors that only running tests may take, so that a test can start a second server.
const HEADROOM: usize = 4;

static BUDGET: LazyLock<usize> = LazyLock::new(|| {
    // The admitted tests also share this process's file descriptors.
    crate::usage::raise_open_files();
    // The server raises its soft limit to the hard one.
    let limit = getrlimit(Resource::Memlock).maximum.unwrap_or(u64::MAX);
    let cores = thread::available_parallelism().map_or(1, usize::from);
    budget(limit, foreign_pinned_kib(), cores)
});
/// The owner of each reserved executor.
static OWNERS: Mutex<Vec<ThreadId>> = Mutex::new(Vec::new());
static FREED: Condvar = Condvar::new();

/// Locked memory for a number of executors: one per shard and one for consensus, in each process.
///
/// [`Server`](crate::Server) and [`Cluster::create`](crate::Cluster::create) reserve their own and
/// keep it across restarts. A test needs this only if it starts a server in another way.
#[must_use]
pub struct Memlock {
    owner: ThreadId,
    executors: usize,
}

impl Memlock {
    /// Blocks until other tests leave enough locked memory.
    pub fn reserve(executors: usize) -> Self {
        let mut memlock = Self {
            owner: thread::current().id(),
            executors: 0,
        };
        memlock.grow_to(executors);
        memlock
    }

    pub(crate) fn grow_to(&mut self, executors: usize) {
        let extra = executors.saturating_sub(self.executors);
        if extra == 0 {
            return;
        }
        let owners = owners();
        let is_full = |owners: &mut Vec<ThreadId>| must_wait(owners, self.owner, extra, *BUDGET);
        let mut owners = if owners.contains(&self.owner) {
            // If every running test waits here, going over the budget is the only way forward.
            let waited = FREED.wait_timeout_while(owners, TIMEOUT, is_full);
            waited.expect("not poisoned").0
        } else {
            FREED.wait_while(owners, is_full).expect("not poisoned")
        };
        owners.extend(std::iter::repeat_n(self.owner, extra));
        self.executors = executors;
    }
}

impl Drop for Memlock {
    fn drop(&mut self) {
        owners().retain(|&owner| {
            let is_freed = owner == self.owner && self.executors > 0;
            self.executors -= usize::from(is_freed);
            !is_freed
        });
        FREED.notify_all();
    }
}

fn owners() -> MutexGuard<'static, Vec<ThreadId>> {
    OWNERS.lock().expect("not poisoned")
}

/// How many executors this process's tests may run at once.
fn budget(limit_bytes: u64, foreign_pinned_kib: u64, cores: usize) -> usize {
    let foreign = foreign_pinned_kib.div_ceil(EXECUTOR_PINNED_KIB);
    let free = (limit_bytes / EXECUTOR_BYTES).saturating_sub(foreign);
    free.min((cores * EXECUTORS_PER_CORE_MAX) as u64) as usize
}

/// Whether `test` must wait for `extra` executors. A test that exceeds the budget runs alone.
fn must_wait(owners: &[ThreadId], test: ThreadId, extra: usize, budget: usize) -> bool {
    let headroom = if owners.contains(&test) { 0 } else { HEADROOM };
    owners.len() + extra + headroom > budget && owners.iter().any(|&it| it != test)
}

/// The memory that this user's other processes have pinned, such as `make cluster-up`'s.
fn foreign_pinned_kib() -> u64 {
    let processes = procfs::process::all_processes().into_iter().flatten();
    let own = processes
        .flat_map(|it| it?.status())
        .filter(|it| it.ruid == getuid().as_raw());
    own.filter_map(|it| it.vmpin).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL_LIMIT_BYTES: u64 = 8 << 20;

    fn two_tests() -> [ThreadId; 2] {
        [(); 2].map(|()| thread::spawn(|| ()).thread().id())
    }

    #[test]
    fn budget_leaves_locked_memory_to_running_servers() {
        let beside = |pinned_kib| budget(USUAL_LIMIT_BYTES, pinned_kib, 64);
        assert_eq!(beside(0), 32);
        assert_eq!(beside(1), 31);
        assert_eq!(beside(9 * EXECUTOR_PINNED_KIB), 23);
        assert_eq!(beside(40 * EXECUTOR_PINNED_KIB), 0);
    }

    #[test]
    fn cores_bound_the_budget_without_a_limit() {
        assert_eq!(budget(u64::MAX, 0, 2), 2 * EXECUTORS_PER_CORE_MAX);
    }

    #[test]
    fn only_running_tests_take_the_headroom() {
        let [running, new] = two_tests();
        let (owners, budget) = ([running; 3], 5 + HEADROOM);
        assert!(!must_wait(&owners, new, 2, budget));
        assert!(must_wait(&owners, new, 3, budget));

        let owners = [running, running, running, new, new];
        assert!(!must_wait(&owners, running, HEADROOM, budget));
        assert!(must_wait(&owners, running, HEADROOM + 1, budget));
    }

    #[test]
    fn test_that_exceeds_the_budget_runs_alone() {
        let [large, other] = two_tests();
        assert!(must_wait(&[other], large, 27, 8));
        assert!(!must_wait(&[], large, 27, 8));
        assert!(!must_wait(&[large; 27], large, 9, 8));
        assert!(must_wait(&[large; 27], other, 2, 8));
    }
}
