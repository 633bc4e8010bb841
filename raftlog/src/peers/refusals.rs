//! Decides whether this node must exit when its peers refuse to admit it.

use super::{Consequence, Reason};
use crate::limits::DUPLICATE_PROCESS_RETRY_MS;
use crate::raft::Config;
use crate::types::NodeId;

/// What this node should do after peers have refused its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Keep running and retry the refused connections.
    Continue,
    /// Exit: the refusal is permanent.
    Exit(Reason),
}

/// Tracks which voters have rejected this node's handshake, to decide whether it must exit.
///
/// One faulty voter or misconfigured address must not stop a healthy node, so exiting requires
/// refusals from a majority of voters (both majorities under joint consensus).
#[derive(Debug, Clone)]
pub struct RefusalTracker {
    node_id: NodeId,
    /// The handshake refusals received, at most one per voter.
    refusals: Vec<ReceivedRefusal>,
}

#[derive(Debug, Clone, Copy)]
struct ReceivedRefusal {
    by: NodeId,
    reason: Reason,
    since_ms: u64,
    last_ms: u64,
}

impl RefusalTracker {
    /// Creates a tracker for the local node `node_id`.
    #[must_use]
    pub fn new(node_id: NodeId) -> Self {
        Self {
            node_id,
            refusals: Vec::new(),
        }
    }

    /// Records that peer `by` admitted this node, which clears its earlier refusal.
    pub fn record_admission(&mut self, by: NodeId) {
        self.refusals.retain(|refusal| refusal.by != by);
    }

    /// Records that the authenticated peer `by` refused this node's handshake. Refusals from
    /// non-voters are ignored. `now_ms` is monotonic time.
    pub fn refused(&mut self, config: &Config, by: NodeId, reason: Reason, now_ms: u64) {
        self.refusals.retain(|refusal| config.is_voter(refusal.by));
        if by == self.node_id || !config.is_voter(by) {
            return;
        }
        let refusal = ReceivedRefusal {
            by,
            reason,
            since_ms: now_ms,
            last_ms: now_ms,
        };
        match self.refusals.iter_mut().find(|refusal| refusal.by == by) {
            Some(known) if known.reason == reason => known.last_ms = now_ms,
            Some(known) => *known = refusal,
            None => self.refusals.push(refusal),
        }
    }

    /// Decides whether enough voters have rejected this node that it must exit. Reports their most
    /// common reason; ties go to the earliest [`Reason`] variant.
    #[must_use]
    pub fn outcome(&self, config: &Config) -> Outcome {
        let is_final = |node| self.final_reason(node).is_some();
        if !config.has_majority(is_final) {
            return Outcome::Continue;
        }
        let reasons = || config.members().filter_map(|node| self.final_reason(node));
        let times = |reason| reasons().filter(|other| *other == reason).count();
        let most_common =
            reasons().max_by_key(|reason| (times(*reason), std::cmp::Reverse(*reason as u8)));
        most_common.map_or(Outcome::Continue, Outcome::Exit)
    }

    /// Why `voter` refused this node's connection, if the refusal is permanent.
    fn final_reason(&self, voter: NodeId) -> Option<Reason> {
        let refusal = self.refusals.iter().find(|refusal| refusal.by == voter)?;
        let is_final = match refusal.reason.consequence() {
            Consequence::Retry => false,
            // Measure up to the latest refusal instead of up to now, because the other process
            // using this node's ID may have exited since.
            Consequence::RetryForAWhile => {
                refusal.last_ms - refusal.since_ms >= DUPLICATE_PROCESS_RETRY_MS
            }
            Consequence::Exit => true,
        };
        is_final.then_some(refusal.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{Replacement, Slot};

    const SELF: NodeId = node(9);

    const fn node(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    /// A configuration whose voters are nodes 1 to `others`, followed by this node.
    fn cluster(others: u8) -> Config {
        let voters: Vec<NodeId> = (1..=others).map(node).chain([SELF]).collect();
        Config::new(&voters, &[]).unwrap()
    }

    fn refused_by(config: &Config, voters: &[u8], reason: Reason) -> RefusalTracker {
        let mut tracker = RefusalTracker::new(SELF);
        for voter in voters {
            tracker.refused(config, node(*voter), reason, 0);
        }
        tracker
    }

    #[test]
    fn exits_only_when_a_majority_refuses() {
        for (others, majority) in [(2, 2), (4, 3)] {
            let config = cluster(others);
            let voters: Vec<u8> = (1..=majority).collect();
            for reason in [
                Reason::Replaced,
                Reason::IncarnationMismatch,
                Reason::StaleStartCounter,
                Reason::LogLost,
            ] {
                let all = refused_by(&config, &voters, reason);
                assert_eq!(all.outcome(&config), Outcome::Exit(reason));
                let one_less = refused_by(&config, &voters[1..], reason);
                assert_eq!(one_less.outcome(&config), Outcome::Continue);
                let mut changed = all.clone();
                changed.record_admission(node(1));
                assert_eq!(
                    changed.outcome(&config),
                    Outcome::Continue,
                    "being admitted by node 1 should clear its earlier refusal"
                );
            }
        }
    }

    #[test]
    fn transient_refusals_never_cause_exit() {
        let config = cluster(2);
        for reason in [Reason::OtherCluster, Reason::NotAMember] {
            let mut all = refused_by(&config, &[1, 2], reason);
            for voter in [1, 2] {
                all.refused(&config, node(voter), reason, u64::MAX);
            }
            assert_eq!(all.outcome(&config), Outcome::Continue);
        }
    }

    #[test]
    fn counts_each_other_voter_once() {
        let config = cluster(4);
        let mut tracker = refused_by(&config, &[1, 2, 2, 1, 9, 50, 51], Reason::Replaced);
        assert_eq!(tracker.refusals.len(), 2);
        assert_eq!(tracker.outcome(&config), Outcome::Continue);
        tracker.refused(&config, node(3), Reason::Replaced, 0);
        assert_eq!(tracker.outcome(&config), Outcome::Exit(Reason::Replaced));
        // Once nodes 2 and 3 are no longer voters, their refusals must not make this node exit.
        let later = Config::new(&[1, 6, 7, 8, 9].map(node), &[]).unwrap();
        assert_eq!(tracker.outcome(&later), Outcome::Continue);
        let unknown = Config::unknown();
        assert_eq!(tracker.outcome(&unknown), Outcome::Continue);
        tracker.refused(&later, node(6), Reason::Replaced, 0);
        assert_eq!(
            tracker.refusals.len(),
            2,
            "refusals from former voters should be dropped"
        );
    }

    #[test]
    fn joint_config_needs_both_majorities() {
        let replacement = Some(Replacement {
            slot: Slot(1),
            new: node(4),
        });
        let voters = [node(1), node(2), SELF];
        let joint = Config::joint(&voters, replacement, &[]).unwrap();
        let outcome = |voters: &[u8]| refused_by(&joint, voters, Reason::LogLost).outcome(&joint);
        assert_eq!(
            outcome(&[1, 2]),
            Outcome::Continue,
            "the node should keep running: only one voter in the new set refused it"
        );
        assert_eq!(outcome(&[2, 4]), Outcome::Continue);
        assert_eq!(outcome(&[1, 2, 4]), Outcome::Exit(Reason::LogLost));
        // When this node is the one being replaced, nodes 1 and 2 form a majority of both the old
        // and the new voters, so their refusals make it exit.
        let replacement = replacement.map(|r| Replacement { slot: Slot(2), ..r });
        let leaving = Config::joint(&voters, replacement, &[]).unwrap();
        let both = refused_by(&leaving, &[1, 2], Reason::Replaced);
        assert_eq!(both.outcome(&leaving), Outcome::Exit(Reason::Replaced));
    }

    #[test]
    fn duplicate_process_exits_after_retry_period() {
        let config = cluster(2);
        let refused_until = |last_ms| {
            let mut tracker = refused_by(&config, &[1, 2], Reason::DuplicateProcess);
            for voter in [1, 2] {
                tracker.refused(&config, node(voter), Reason::DuplicateProcess, last_ms);
            }
            tracker
        };
        let before = refused_until(DUPLICATE_PROCESS_RETRY_MS - 1);
        assert_eq!(before.outcome(&config), Outcome::Continue);
        let after = refused_until(DUPLICATE_PROCESS_RETRY_MS);
        assert_eq!(
            after.outcome(&config),
            Outcome::Exit(Reason::DuplicateProcess)
        );
        let mut again = after;
        again.record_admission(node(2));
        again.refused(
            &config,
            node(2),
            Reason::DuplicateProcess,
            DUPLICATE_PROCESS_RETRY_MS,
        );
        assert_eq!(
            again.outcome(&config),
            Outcome::Continue,
            "the node should keep retrying: a successful handshake resets the timeout for \
             refusals"
        );
    }

    #[test]
    fn reports_most_common_reason() {
        let config = cluster(4);
        let mut tracker = refused_by(&config, &[1, 2], Reason::LogLost);
        tracker.refused(&config, node(3), Reason::Replaced, 0);
        assert_eq!(tracker.outcome(&config), Outcome::Exit(Reason::LogLost));
        tracker.refused(&config, node(4), Reason::Replaced, 0);
        assert_eq!(tracker.outcome(&config), Outcome::Exit(Reason::Replaced));
    }
}
