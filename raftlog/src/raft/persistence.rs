//! Disk completions and hung-disk detection.

use super::core::Core;
use super::types::{Epoch, Output, Role};
use crate::bug;
use crate::types::{HardState, LogIndex};

impl Core {
    /// Whether an outstanding write has made no progress for `disk_hung_ms`.
    pub(super) fn disk_is_hung(&self) -> bool {
        self.write_is_stalled(self.timing.disk_hung_ms)
    }

    pub(super) fn write_is_stalled(&self, timeout_ms: u64) -> bool {
        self.writing_since_ms
            .is_some_and(|since_ms| self.now_ms - since_ms >= timeout_ms)
    }

    pub(super) fn disk_write_started(&mut self) {
        self.writing_since_ms.get_or_insert(self.now_ms);
    }

    pub(super) fn disk_write_finished(&mut self) {
        if let Some(since_ms) = self.writing_since_ms {
            self.backoff
                .record_write(self.now_ms, self.now_ms - since_ms);
        }
        let idle = self.hard_persisted && self.persisted == self.log.last().index;
        self.writing_since_ms = (!idle).then_some(self.now_ms);
    }

    pub(super) fn hard_state_persisted(&mut self, hard: HardState, outputs: &mut Vec<Output>) {
        assert!(
            hard.term <= self.hard.term,
            "persisted term is ahead of the current term"
        );
        if hard != self.hard || self.hard_persisted {
            return;
        }
        self.hard_persisted = true;
        self.disk_write_finished();
        if hard.voted_for.is_some() && !bug::FixedTimeouts.injected() {
            // The vote is sent only now, so the election gets a whole timeout from here.
            self.reset_election_timer();
        }
        self.request_votes(outputs);
        self.send_pending_vote(outputs);
        self.acknowledge(outputs);
        self.begin_install(outputs);
    }

    pub(super) fn log_persisted(
        &mut self,
        epoch: Epoch,
        up_to: LogIndex,
        outputs: &mut Vec<Output>,
    ) {
        assert!(
            epoch <= self.epoch,
            "a completed write is tagged with more log truncations (a higher epoch) than have \
             occurred"
        );
        if epoch < self.epoch {
            return;
        }
        assert!(
            up_to <= self.log.last().index,
            "persisted index {up_to} is past the last index {}",
            self.log.last().index
        );
        assert!(
            up_to >= self.persisted,
            "persisted index decreased to {up_to} from {}",
            self.persisted
        );
        if up_to == self.persisted {
            return;
        }
        self.persisted = up_to;
        self.disk_write_finished();
        if self.role() == Role::Leader {
            self.maybe_commit(outputs);
        } else {
            self.acknowledge(outputs);
        }
    }
}
