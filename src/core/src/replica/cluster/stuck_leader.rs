//! Makes a leader give way when the other voters would do better without it. Raft itself notices only
//! a lost majority and a stalled append.
//!
//! - If any disk operation hangs, the leader transfers leadership, usually before clients are affected.
//! - If it cannot commit, for any reason, it steps down. That also works if it cannot bring a successor
//!   up to date.

use ticketing_raftlog::raft::{Input, PeerDelay, Role};
use ticketing_raftlog::{LogIndex, NodeId, Term};

use super::of;
use crate::bug;
use crate::fatal::FatalError;
use crate::limits::DIR_CHECK_MS;
use crate::metrics::health::Problem;
use crate::replica::{DiskOpKind, Replica};

/// A transfer starts after this many disk timeouts plus [`DIR_CHECK_MS`]. By then even an idle peer has
/// reported a disk that is just as slow.
const TRANSFER_TIMEOUTS: u64 = 2;
/// A leader steps down after this many disk timeouts or election timeouts, whichever are longer.
const STEP_DOWN_TIMEOUTS: u64 = 6;
/// Both waits are this many times longer if there are signs that the other nodes are no better.
const PATIENCE_FACTOR: u64 = 3;
/// Leading again this soon after giving way is such a sign. Only a leader reads for peers, for example,
/// so a follower cannot report that those reads are slow.
const RETURNED_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct StuckLeader {
    // The state of replication, and since when this leader has been failing to advance it.
    stalled: Option<(Replicated, u64)>,
    // The term and the time of the last attempt to transfer leadership.
    yielded: Option<(Term, u64)>,
}

/// Changes with every step toward the next commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Replicated {
    term: Term,
    commit: LogIndex,
    // The committed entries that the peers lack, in total.
    missing: u64,
}

impl StuckLeader {
    fn transfer_after_ms(&self, now_ms: u64, term: Term, disk_timeout_ms: u64) -> u64 {
        let limit_ms = TRANSFER_TIMEOUTS * disk_timeout_ms + DIR_CHECK_MS;
        match self.yielded {
            Some((led, at_ms)) if led < term && now_ms < at_ms + RETURNED_MS => {
                PATIENCE_FACTOR * limit_ms
            }
            _ => limit_ms,
        }
    }
}

impl Replica {
    /// Call this after each review of the members' health.
    pub(super) fn yield_if_stuck(&mut self) -> Result<(), FatalError> {
        if self.core.role() != Role::Leader {
            return Ok(());
        }
        if let Some(waited_ms) = self.overdue_commit_ms()
            && !bug::StuckLeaderStays.injected()
        {
            tracing::warn!(
                "stepping down: nothing has committed for {waited_ms} ms, although a majority is \
                 waiting for this node; check its disk and network"
            );
            return self.step(Input::StepDown);
        }
        if let Some(kind) = self.reason_to_transfer()
            && !bug::HungLeaderStays.injected()
            && of(&mut self.cluster).admin.should_transfer(self.now.ms())
        {
            tracing::warn!(
                "transferring leadership, because {} hangs",
                kind.description()
            );
            of(&mut self.cluster).stuck.yielded = Some((self.core.term(), self.now.ms()));
            return self.step(Input::Transfer { to: None });
        }
        Ok(())
    }

    /// How long this leader has held up the next commit, if that is too long.
    fn overdue_commit_ms(&mut self) -> Option<u64> {
        let (core, health) = (&self.core, &self.health);
        let (term, commit) = (core.term(), core.commit());
        let is_waiting = |node| match core.delay_of(node) {
            None => node != health.node_id(),
            Some(PeerDelay::Snapshot) => health.is_disk_hung(),
            Some(PeerDelay::Network | PeerDelay::Disk) => false,
        };
        let has_work = core.last_index() > commit || !self.proposals.is_empty();
        let is_at_fault = has_work && !self.has_diverged() && core.is_quorum(is_waiting);
        let mut limit_ms =
            STEP_DOWN_TIMEOUTS * health.disk_timeout_ms.max(core.election_timeout_ms());
        if !core.is_quorum(|node| self.is_healthy_peer(node)) {
            limit_ms *= PATIENCE_FACTOR;
        }
        let lags = core.peers().map(|it| commit.0.saturating_sub(it.matched.0));
        let missing = lags.fold(0, u64::wrapping_add);
        let state = Replicated {
            term,
            commit,
            missing,
        };
        let stalled = &mut of(&mut self.cluster).stuck.stalled;
        let unchanged = stalled.filter(|(before, _)| *before == state);
        *stalled = is_at_fault.then(|| unchanged.unwrap_or((state, self.now.ms())));
        Some(health.waited_ms((*stalled)?.1)).filter(|waited_ms| *waited_ms >= limit_ms)
    }

    /// An operation that has hung for too long, if a healthy successor can be elected.
    fn reason_to_transfer(&self) -> Option<DiskOpKind> {
        let (core, health) = (&self.core, &self.health);
        let stuck = &self.cluster.as_ref()?.stuck;
        let limit_ms = stuck.transfer_after_ms(self.now.ms(), core.term(), health.disk_timeout_ms);
        // This node may be unable to persist its vote. So it risks an election that needs that vote only
        // if it cannot serve anyway.
        let may_elect = |kind| {
            matches!(
                kind,
                DiskOpKind::ReadLogForShards | DiskOpKind::LoadSnapshot
            ) || core.is_quorum(|node| self.is_healthy_peer(node))
                || bug::YieldsWithoutMajority.injected()
        };
        let mut ops = self.actions.in_flight.iter();
        let (kind, _) = ops
            .find(|&(kind, since_ms)| health.waited_ms(since_ms) >= limit_ms && may_elect(kind))?;
        self.is_healthy_peer(core.known_successor()?)
            .then_some(kind)
    }

    /// Lag does not count, because this leader may be its cause.
    fn is_healthy_peer(&self, node: NodeId) -> bool {
        let mut problems = self.health.problems_of(node).iter();
        self.cluster
            .as_ref()
            .is_some_and(|it| it.peers.is_connected(node))
            && problems.all(|it| it.allows_leading() || it == Problem::Lagging)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_that_has_just_returned_waits_longer() {
        let stuck = StuckLeader {
            stalled: None,
            yielded: Some((Term(1), 0)),
        };
        assert_eq!(stuck.transfer_after_ms(0, Term(1), 700), 2_400);
        assert_eq!(
            stuck.transfer_after_ms(RETURNED_MS - 1, Term(3), 700),
            7_200
        );
        assert_eq!(stuck.transfer_after_ms(RETURNED_MS, Term(3), 700), 2_400);
    }
}
