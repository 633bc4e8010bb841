//! Starts the disk operations that close, unmap and unlink files for the replica and its other operations.
//!
//! One operation normally empties the queue within a millisecond. If jobs are left waiting, the disk is slow to
//! free files, so further operations work through the queue in parallel.

use std::io;

use ticketing_raftlog::fs::CleanupQueue;

use super::submit::Submit;
use crate::limits::CLEANUP_THREADS_MAX;

/// The most operations that clean up at once, unless [`WAITING_URGENT`] jobs are waiting. Slow calls can occupy all
/// the request slots of a network or FUSE file system, which appends need too.
const RUNNING_USUAL_MAX: usize = CLEANUP_THREADS_MAX / 2;
/// An operation ends after this many jobs, so that their number falls again.
const JOBS_PER_OPERATION: usize = 32;
/// The time between the starts of operations that overlap.
const OVERLAP_DELAY_MS: u64 = 10;
/// While this many jobs are waiting, a disk operation cleans up after itself. That bounds the open files.
pub(super) const WAITING_MAX: usize = 96;
/// The same for the periodic operations, which no request waits for. They cause most jobs, so slowing them down
/// keeps the queue open for the others.
pub(super) const WAITING_MAX_PERIODIC: usize = 32;
/// The periodic operations alone never queue this many jobs.
const WAITING_URGENT: usize = WAITING_MAX_PERIODIC + 8;

#[derive(Debug, Default)]
pub(crate) struct Cleaner {
    running: usize,
    overlap_from_ms: u64,
    deadline_ms: Option<u64>,
}

/// Works through the queue.
#[derive(Debug)]
pub(crate) struct CleanUp;

impl CleanUp {
    pub(crate) fn run(self, queue: &CleanupQueue) -> io::Result<()> {
        queue.run(JOBS_PER_OPERATION)
    }
}

impl Cleaner {
    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        self.deadline_ms
    }

    /// Call this at the end of each turn. A job from another thread needs no wake-up of its own, because its
    /// operation ends with a turn.
    pub(crate) fn turn(&mut self, now_ms: u64, waiting: usize, actions: &mut impl Submit<CleanUp>) {
        let running_max = match waiting {
            0 => 0,
            1..WAITING_URGENT => RUNNING_USUAL_MAX,
            _ => CLEANUP_THREADS_MAX,
        };
        let is_due = self.running == 0 || now_ms >= self.overlap_from_ms;
        if is_due && self.running < running_max {
            self.running += 1;
            self.overlap_from_ms = now_ms + OVERLAP_DELAY_MS;
            actions.submit(CleanUp);
        }
        self.deadline_ms = (self.running < running_max).then_some(self.overlap_from_ms);
    }

    pub(crate) fn done(&mut self) {
        self.running -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Submit<CleanUp> for usize {
        fn submit(&mut self, _: CleanUp) {
            *self += 1;
        }
    }

    #[test]
    fn overlaps_operations_only_while_jobs_are_left_waiting() {
        let (mut cleaner, mut started) = (Cleaner::default(), 0);
        cleaner.turn(0, 5, &mut started);
        cleaner.turn(OVERLAP_DELAY_MS - 1, 4, &mut started);
        cleaner.turn(OVERLAP_DELAY_MS, 0, &mut started);
        assert_eq!((started, cleaner.next_deadline_ms()), (1, None));

        for (now_ms, waiting, running) in [
            (1_000, WAITING_MAX_PERIODIC, RUNNING_USUAL_MAX),
            (2_000, WAITING_URGENT, CLEANUP_THREADS_MAX),
        ] {
            cleaner.turn(now_ms, waiting, &mut started);
            while let Some(at_ms) = cleaner.next_deadline_ms() {
                cleaner.turn(at_ms, waiting, &mut started);
            }
            assert_eq!(started, running);
        }
        cleaner.done();
        cleaner.turn(3_000, WAITING_URGENT, &mut started);
        assert_eq!(started, CLEANUP_THREADS_MAX + 1);
    }
}
