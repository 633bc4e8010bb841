//! CPU affinity of executors and helper threads. The CPU sets of glommio and rustix end at 1,024 CPUs.

use std::sync::OnceLock;
use std::{fs, io};

use super::fd;

/// The highest `CONFIG_NR_CPUS` of any architecture.
const CPUS_MAX: usize = 8_192;

type Mask = [u64; CPUS_MAX / 64];

/// The affinity of the threads that are not pinned. Unset if they keep the process's.
static HELPERS: OnceLock<Mask> = OnceLock::new();

/// The CPUs that the calling thread may run on, in ascending order. Empty if a sandbox hides them.
#[must_use]
pub fn allowed_cpus() -> Vec<usize> {
    cpus_of(0).unwrap_or_default()
}

/// The name and the current affinity of each thread, oldest first.
#[must_use]
pub fn thread_cpus() -> Vec<(String, Vec<usize>)> {
    Vec::from_iter(threads().filter_map(|thread| {
        let name = fs::read_to_string(format!("/proc/self/task/{thread}/comm")).ok()?;
        Some((name.trim_end().to_owned(), cpus_of(thread)?))
    }))
}

/// Moves all present and future threads to `cpus`, except for pinned executors. Call it once, before
/// starting those.
///
/// # Errors
/// A sandbox forbids it, or none of the CPUs is available any more.
pub fn confine_helpers(cpus: &[usize]) -> io::Result<()> {
    if cpus == allowed_cpus() {
        return Ok(());
    }
    let mask = HELPERS.get_or_init(|| mask_of(cpus));
    for thread in threads() {
        // The thread may have exited.
        let _ = fd::set_affinity(thread, mask);
    }
    fd::set_affinity(0, mask)
}

pub(super) fn pin(cpu: usize) -> io::Result<()> {
    fd::set_affinity(0, &mask_of(&[cpu]))
}

/// Drops the affinity that a helper thread inherits from the pinned thread that started it.
pub(super) fn unpin() {
    if let Some(mask) = HELPERS.get() {
        // Ignore errors: the thread then shares the executor's core, which is slower but correct.
        let _ = fd::set_affinity(0, mask);
    }
}

/// Moves the calling shard's io_uring workers and its glommio thread to the helpers' CPUs.
pub(super) async fn unpin_workers() {
    if HELPERS.get().is_none() {
        return;
    }
    // glommio hides its rings, but all rings of a thread share their workers.
    if let Ok(ring) = io_uring::IoUring::new(1) {
        unpin_ring_workers(&ring);
    }
    let moved = glommio::executor().spawn_blocking(|| {
        // It also inherits the executor's name.
        let _ = rustix::thread::set_name(c"glommio-helper");
        unpin();
    });
    moved.await;
}

/// Moves the io_uring workers of the calling thread, which has created `ring`, to the helpers' CPUs.
pub(super) fn unpin_ring_workers(ring: &io_uring::IoUring) {
    if let Some(mask) = HELPERS.get() {
        // Ignore errors: before Linux 5.14, the workers cannot be moved.
        let _ = fd::set_worker_affinity(ring, mask);
    }
}

fn threads() -> impl Iterator<Item = libc::pid_t> {
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten();
    tasks.filter_map(|it| it.ok()?.file_name().to_str()?.parse().ok())
}

fn cpus_of(thread: libc::pid_t) -> Option<Vec<usize>> {
    let mut mask = mask_of(&[]);
    fd::get_affinity(thread, &mut mask).ok()?;
    Some(cpus_in(&mask))
}

fn mask_of(cpus: &[usize]) -> Mask {
    let mut mask = [0; _];
    for cpu in cpus {
        mask[cpu / 64] |= 1 << (cpu % 64);
    }
    mask
}

fn cpus_in(mask: &Mask) -> Vec<usize> {
    let words = mask
        .iter()
        .rposition(|&word| word != 0)
        .map_or(0, |last| last + 1);
    Vec::from_iter((0..words * 64).filter(|cpu| (mask[cpu / 64] >> (cpu % 64)) & 1 == 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::RING_DEPTH;
    use crate::runtime::Executor;

    #[test]
    fn a_mask_holds_every_possible_cpu() {
        let cpus = [0, 63, 64, 1_024, CPUS_MAX - 1];
        assert_eq!(cpus_in(&mask_of(&cpus)), cpus);
    }

    #[test]
    fn pinning_to_a_missing_cpu_fails() {
        assert!(Executor::spawn("test", Some(CPUS_MAX - 1), RING_DEPTH, || async {}).is_err());
    }
}
