//! How long it takes until what the shards propose is committed.

use std::collections::VecDeque;

use ticketing_raftlog::LogIndex;

use crate::metrics::counters::ConsensusCounters;

/// Batches on their way that are timed at once; while there are more, only some are.
const TIMED_MOST: usize = 256;

/// Batches of proposals that are not committed yet: the last entry of each, and when it was taken in.
#[derive(Debug, Default)]
pub(super) struct Commits {
    waiting: VecDeque<(LogIndex, u64)>,
}

impl Commits {
    /// A batch was taken into the log, up to `last`.
    pub(super) fn proposed(&mut self, last: LogIndex, now_us: u64) {
        if self.waiting.len() < TIMED_MOST {
            self.waiting.push_back((last, now_us));
        }
    }

    /// All up to `commit` is committed. A node that does not lead any more has nothing that it could time: other
    /// entries may take those places.
    pub(super) fn committed(
        &mut self,
        leads: bool,
        commit: LogIndex,
        now_us: u64,
        counters: &ConsensusCounters,
    ) {
        if !leads {
            self.waiting.clear();
        }
        while let Some(&(last, since_us)) = self.waiting.front()
            && last <= commit
        {
            self.waiting.pop_front();
            counters.commit_us.note(now_us - since_us);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_timed_to_its_last_entry_and_only_by_who_leads() {
        let counters = ConsensusCounters::new(1);
        let mut commits = Commits::default();
        let timed = |counters: &ConsensusCounters| {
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
            "another one's entry may be there"
        );
        for index in 10..1_000 {
            commits.proposed(LogIndex(index), 500);
        }
        assert_eq!(commits.waiting.len(), TIMED_MOST);
    }
}
