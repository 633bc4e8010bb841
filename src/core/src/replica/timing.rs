//! Measures commit latency.

use std::collections::VecDeque;

use ticketing_raftlog::LogIndex;

use crate::metrics::counters::ReplicaCounters;

/// The maximum number of uncommitted batches whose latency is being measured. Others are skipped.
const TIMED_BATCHES_MAX: usize = 256;

/// The last index and append time of each uncommitted batch.
#[derive(Debug, Default)]
pub(super) struct Commits {
    waiting: VecDeque<(LogIndex, u64)>,
}

impl Commits {
    /// Starts timing the batch that ends at `last`.
    pub(super) fn proposed(&mut self, last: LogIndex, now_us: u64) {
        if self.waiting.len() < TIMED_BATCHES_MAX {
            self.waiting.push_back((last, now_us));
        }
    }

    /// Records the latency of batches up to `commit`. After a step-down the samples are discarded,
    /// because other entries may commit at those indexes.
    pub(super) fn committed(
        &mut self,
        is_leader: bool,
        commit: LogIndex,
        now_us: u64,
        counters: &ReplicaCounters,
    ) {
        if !is_leader {
            self.waiting.clear();
        }
        while let Some((_, since_us)) = self.waiting.pop_front_if(|(last, _)| *last <= commit) {
            counters.commit_us.record(now_us - since_us);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_whole_batches_and_only_while_leader() {
        let counters = ReplicaCounters::new(1);
        let mut commits = Commits::default();
        let timed = |counters: &ReplicaCounters| {
            let all = counters.commit_us.buckets().map(|(_, count)| count);
            (all.sum::<u64>(), counters.commit_us.sum())
        };
        commits.proposed(LogIndex(5), 100);
        commits.proposed(LogIndex(9), 150);
        commits.committed(true, LogIndex(4), 200, &counters);
        assert_eq!(timed(&counters), (0, 0));
        commits.committed(true, LogIndex(8), 300, &counters);
        assert_eq!(timed(&counters), (1, 200));
        commits.committed(false, LogIndex(8), 400, &counters);
        commits.committed(true, LogIndex(9), 500, &counters);
        assert_eq!(
            timed(&counters),
            (1, 200),
            "samples should be discarded at step-down"
        );
        for index in 10..1_000 {
            commits.proposed(LogIndex(index), 500);
        }
        assert_eq!(commits.waiting.len(), TIMED_BATCHES_MAX);
    }
}
