//! Paces the batches of a leader whose replica shares an executor with a shard (ADR 0010).
//!
//! Every batch costs each node a write and several wake-ups, however small it is. So the leader
//! keeps only one batch uncommitted. When that batch commits, the shard sends its replies and reads
//! its sockets before the next batch starts, so a prompt release does not miss that batch.
//! Followers that the quorum does not need get several batches at a time.

use ticketing_raftlog::raft::Thrifty;

use crate::limits::{
    PACING_COMMIT_MAX_US, PACING_PERIOD_US, PACING_TURNS, PROPOSAL_AHEAD_BYTES, THRIFTY_HEDGE_MS,
    THRIFTY_INTERVAL_MS,
};

/// Decides when queued proposals wait for more to join them.
#[derive(Debug)]
pub(super) struct Pacer {
    is_enabled: bool,
    // Pacing lasts until this time. It ends when commits are slow, because pipelining is faster
    // than waiting for a slow commit.
    until_us: u64,
    turns_left: u8,
}

impl Pacer {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            until_us: 0,
            turns_left: 0,
        }
    }

    /// Notes that a batch has committed, `latency_us` after it was proposed.
    pub(super) fn committed(&mut self, now_us: u64, latency_us: u64) {
        if self.is_enabled && latency_us <= PACING_COMMIT_MAX_US {
            self.until_us = now_us + PACING_PERIOD_US;
        }
        self.turns_left = PACING_TURNS;
    }

    /// How a batch that is proposed now should be replicated.
    pub(super) fn thrifty(&self, now_us: u64) -> Thrifty {
        match now_us < self.until_us {
            true => Thrifty {
                interval_ms: THRIFTY_INTERVAL_MS,
                hedge_ms: THRIFTY_HEDGE_MS,
            },
            false => Thrifty::default(),
        }
    }

    /// Decides whether `queued_bytes` of proposals start a batch now. Call this once per turn.
    pub(super) fn turn(&mut self, now_us: u64, queued_bytes: usize, has_uncommitted: bool) -> Pace {
        let turns_left = std::mem::take(&mut self.turns_left);
        if now_us >= self.until_us || !(1..PROPOSAL_AHEAD_BYTES).contains(&queued_bytes) {
            Pace::Propose
        } else if has_uncommitted {
            Pace::AwaitCommit
        } else if turns_left > 0 {
            self.turns_left = turns_left - 1;
            Pace::Yield
        } else {
            Pace::Propose
        }
    }
}

/// Whether the queued proposals start a batch now or wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    Propose,
    /// Keep them until the previous batch commits.
    AwaitCommit,
    /// Keep them, and take another turn once the executor has polled its sockets.
    Yield,
}

#[cfg(test)]
mod tests {
    use super::Pace::{AwaitCommit, Propose, Yield};
    use super::*;

    fn after_commit(is_enabled: bool, latency_us: u64) -> Pacer {
        let mut pacer = Pacer::new(is_enabled);
        pacer.committed(0, latency_us);
        pacer
    }

    #[test]
    fn waits_for_the_commit_and_then_for_a_bounded_number_of_turns() {
        let mut pacer = after_commit(true, PACING_COMMIT_MAX_US);
        assert_eq!(pacer.turn(0, 1, true), AwaitCommit);
        // One slow commit does not end pacing.
        pacer.committed(0, 10 * PACING_COMMIT_MAX_US);
        for _ in 0..PACING_TURNS {
            assert_eq!(pacer.turn(0, 1, false), Yield);
        }
        assert_eq!(pacer.turn(0, 1, false), Propose);
    }

    #[test]
    fn request_to_an_idle_leader_does_not_wait() {
        let mut pacer = after_commit(true, 0);
        assert_eq!(pacer.turn(0, 0, false), Propose);
        assert_eq!(pacer.turn(0, 1, false), Propose);
    }

    #[test]
    fn delays_appends_only_while_pacing() {
        let pacer = after_commit(true, 0);
        assert_ne!(pacer.thrifty(PACING_PERIOD_US - 1), Thrifty::default());
        assert_eq!(pacer.thrifty(PACING_PERIOD_US), Thrifty::default());
        assert_eq!(after_commit(false, 0).thrifty(0), Thrifty::default());
    }

    #[test]
    fn full_batch_does_not_wait() {
        let mut pacer = after_commit(true, 0);
        assert_eq!(pacer.turn(0, PROPOSAL_AHEAD_BYTES - 1, true), AwaitCommit);
        assert_eq!(pacer.turn(0, PROPOSAL_AHEAD_BYTES, true), Propose);
    }

    #[test]
    fn pipelines_on_a_dedicated_executor_or_if_commits_are_slow() {
        assert_eq!(after_commit(false, 0).turn(0, 1, true), Propose);
        let mut pacer = after_commit(true, PACING_COMMIT_MAX_US + 1);
        assert_eq!(pacer.turn(0, 1, true), Propose);
        pacer.committed(0, 0);
        pacer.committed(PACING_PERIOD_US - 1, PACING_COMMIT_MAX_US + 1);
        assert_eq!(pacer.turn(PACING_PERIOD_US - 1, 1, true), AwaitCommit);
        assert_eq!(pacer.turn(PACING_PERIOD_US, 1, true), Propose);
    }
}
