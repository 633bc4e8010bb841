//! Decides whether this node must stay out of Raft, or exit, when its peers refuse to admit it.

use super::{Consequence, PeerRegistry, Reason};
use crate::format::RefusalRecord;
use crate::limits::{DUPLICATE_PROCESS_RETRY_MS, MAX_REMEMBERED_NODES};
use crate::raft::Config;
use crate::types::NodeId;

/// The reasons with [`Consequence::Exit`], most significant first, and their codes on disk.
const STANDING: [(Reason, u8); 5] = [
    (Reason::Replaced, 1),
    (Reason::IncarnationMismatch, 2),
    (Reason::StaleStartCounter, 3),
    (Reason::LogLost, 4),
    (Reason::Forked, 5),
];

/// What this node should do after peers have refused its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Keep running and retry the refused connections.
    Continue,
    /// Exit: the refusal is permanent.
    Exit(Reason),
}

/// Tracks which peers have refused this node's handshake.
///
/// One refusal for lost state keeps the node out of Raft. Exiting retires its data, which a faulty
/// peer must not cause, so that takes a majority of voters (both majorities under joint consensus).
#[derive(Debug, Clone)]
pub struct RefusalTracker {
    node_id: NodeId,
    /// The handshake refusals received, at most one per peer.
    refusals: Vec<ReceivedRefusal>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ReceivedRefusal {
    by: NodeId,
    reason: Reason,
    /// Whether the refusal counts toward an exit.
    is_trusted: bool,
    since_ms: u64,
    last_ms: u64,
}

impl RefusalTracker {
    /// Starts with the refusals that were saved in `registry`.
    #[must_use]
    pub fn new(node_id: NodeId, registry: &PeerRegistry) -> Self {
        let refusals = registry.refusals.iter().filter_map(decode).collect();
        Self { node_id, refusals }
    }

    /// Copies the standing refusals to `registry`. Returns whether that changed it.
    pub fn save_to(&self, registry: &mut PeerRegistry) -> bool {
        let records = self.refusals.iter().filter_map(|refusal| {
            Some(RefusalRecord {
                node_id: refusal.by.0,
                reason: STANDING.iter().find(|it| it.0 == refusal.reason)?.1,
                is_mutual: u8::from(!refusal.is_trusted),
            })
        });
        std::mem::replace(&mut registry.refusals, records.collect()) != registry.refusals
    }

    /// A peer that has refused this node for lost state or removal, and has not admitted it since.
    #[must_use]
    pub fn standing(&self) -> Option<(NodeId, Reason)> {
        STANDING.iter().find_map(|(reason, _)| {
            let refusal = self.refusals.iter().find(|it| it.reason == *reason)?;
            Some((refusal.by, refusal.reason))
        })
    }

    /// Whether `peer` has refused this node, and has not admitted it since.
    #[must_use]
    pub fn is_refused_by(&self, peer: NodeId) -> bool {
        self.refusals.iter().any(|refusal| refusal.by == peer)
    }

    /// Whether `peer` and this node refuse each other.
    #[must_use]
    pub fn is_mutual(&self, peer: NodeId) -> bool {
        self.refusals
            .iter()
            .any(|it| it.by == peer && !it.is_trusted)
    }

    /// Records that peer `by` admitted this node, which clears its earlier refusal.
    pub fn record_admission(&mut self, by: NodeId) {
        self.refusals.retain(|refusal| refusal.by != by);
    }

    /// Records that the authenticated peer `by` refused this node's handshake. `is_trusted` is
    /// whether this node would admit that peer. `now_ms` is monotonic time.
    ///
    /// The peer need not be a known voter, because a restored backup has an old configuration.
    pub fn refused(&mut self, by: NodeId, reason: Reason, is_trusted: bool, now_ms: u64) {
        if by == self.node_id || reason.consequence() == Consequence::Retry {
            return;
        }
        let stands = |reason: Reason| reason.consequence() == Consequence::Exit;
        let refusal = ReceivedRefusal {
            by,
            reason,
            is_trusted,
            since_ms: now_ms,
            last_ms: now_ms,
        };
        match self.refusals.iter_mut().find(|refusal| refusal.by == by) {
            Some(known) if known.reason == reason => {
                (known.last_ms, known.is_trusted) = (now_ms, is_trusted);
            }
            // Only an admission lifts a standing refusal.
            Some(known) if stands(known.reason) && !stands(reason) => {}
            Some(known) => *known = refusal,
            None => self.refusals.push(refusal),
        }
        if self.refusals.len() > MAX_REMEMBERED_NODES {
            let temporary = self.refusals.iter().position(|it| !stands(it.reason));
            self.refusals.remove(temporary.unwrap_or(0));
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
            // Either side of a fork may have committed entries that the other lacks.
            Consequence::Exit => refusal.reason != Reason::Forked,
        };
        (is_final && refusal.is_trusted).then_some(refusal.reason)
    }
}

/// `None` if the record is invalid.
pub(super) fn decode(record: &RefusalRecord) -> Option<ReceivedRefusal> {
    (record.is_mutual <= 1).then_some(ReceivedRefusal {
        by: NodeId(record.node_id),
        reason: STANDING.iter().find(|it| it.1 == record.reason)?.0,
        is_trusted: record.is_mutual == 0,
        since_ms: 0,
        last_ms: 0,
    })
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

    fn refused_by(voters: &[u8], reason: Reason) -> RefusalTracker {
        let mut tracker = RefusalTracker::new(SELF, &PeerRegistry::default());
        for voter in voters {
            tracker.refused(node(*voter), reason, true, 0);
        }
        tracker
    }

    fn restart(tracker: &RefusalTracker) -> RefusalTracker {
        let mut registry = PeerRegistry::default();
        assert!(tracker.save_to(&mut registry));
        RefusalTracker::new(
            SELF,
            &PeerRegistry::decode(0, 0, &registry.encode()).unwrap(),
        )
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
                let all = refused_by(&voters, reason);
                assert_eq!(all.outcome(&config), Outcome::Exit(reason));
                let one_less = refused_by(&voters[1..], reason);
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
            let mut all = refused_by(&[1, 2], reason);
            for voter in [1, 2] {
                all.refused(node(voter), reason, true, u64::MAX);
            }
            assert_eq!(all.outcome(&config), Outcome::Continue);
        }
    }

    #[test]
    fn counts_each_other_voter_once() {
        let config = cluster(4);
        let mut tracker = refused_by(&[1, 2, 2, 1, 9, 50, 51], Reason::Replaced);
        assert_eq!(tracker.outcome(&config), Outcome::Continue);
        tracker.refused(node(3), Reason::Replaced, true, 0);
        assert_eq!(tracker.outcome(&config), Outcome::Exit(Reason::Replaced));
        // Once nodes 2 and 3 are no longer voters, their refusals must not make this node exit.
        let later = Config::new(&[1, 6, 7, 8, 9].map(node), &[]).unwrap();
        assert_eq!(tracker.outcome(&later), Outcome::Continue);
        let unknown = Config::unknown();
        assert_eq!(tracker.outcome(&unknown), Outcome::Continue);
    }

    #[test]
    fn one_refusal_stands_until_that_peer_admits_this_node() {
        for (reason, _) in STANDING {
            // Node 50 joined after this node's backup was taken.
            let mut tracker = refused_by(&[50], reason);
            tracker.refused(node(50), Reason::DuplicateProcess, true, 0);
            tracker.refused(node(50), Reason::NotAMember, true, 0);
            tracker.record_admission(node(1));
            let mut restarted = restart(&tracker);
            assert_eq!(restarted.standing(), Some((node(50), reason)));
            restarted.record_admission(node(50));
            assert_eq!(restarted.standing(), None);
            assert!(!restarted.save_to(&mut PeerRegistry::default()));
        }
        assert_eq!(refused_by(&[1], Reason::DuplicateProcess).standing(), None);
    }

    #[test]
    fn rejects_invalid_saved_refusals() {
        let is_valid = |end: &[u8], count| {
            PeerRegistry::decode(0, 0, &[&[7; 16], end].concat().repeat(count)).is_some()
        };
        assert!(is_valid(&[5, 1], MAX_REMEMBERED_NODES));
        assert!(!is_valid(&[5, 1], MAX_REMEMBERED_NODES + 1));
        for end in [&[0, 0][..], &[6, 0], &[1, 2], &[1]] {
            assert!(!is_valid(end, 1), "{end:?}");
        }
    }

    #[test]
    fn peers_that_this_node_refuses_cannot_make_it_exit() {
        let mut tracker = refused_by(&[1], Reason::IncarnationMismatch);
        tracker.refused(node(2), Reason::IncarnationMismatch, false, 0);
        let restarted = restart(&tracker);
        assert!(restarted.is_mutual(node(2)) && !restarted.is_mutual(node(1)));
        for tracker in [tracker, restarted, refused_by(&[1, 2], Reason::Forked)] {
            assert_eq!(tracker.outcome(&cluster(2)), Outcome::Continue);
        }
    }

    #[test]
    fn remembers_a_bounded_number_of_refusals() {
        let mut tracker = refused_by(&[1], Reason::LogLost);
        for peer in 10..200 {
            tracker.refused(node(peer), Reason::DuplicateProcess, true, 0);
        }
        assert_eq!(tracker.refusals.len(), MAX_REMEMBERED_NODES);
        assert_eq!(tracker.standing(), Some((node(1), Reason::LogLost)));
    }

    #[test]
    fn joint_config_needs_both_majorities() {
        let replacement = Some(Replacement {
            slot: Slot(1),
            new: node(4),
        });
        let voters = [node(1), node(2), SELF];
        let joint = Config::joint(&voters, replacement, &[]).unwrap();
        let outcome = |voters: &[u8]| refused_by(voters, Reason::LogLost).outcome(&joint);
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
        let both = refused_by(&[1, 2], Reason::Replaced);
        assert_eq!(both.outcome(&leaving), Outcome::Exit(Reason::Replaced));
    }

    #[test]
    fn duplicate_process_exits_after_retry_period() {
        let config = cluster(2);
        let refused_until = |last_ms| {
            let mut tracker = refused_by(&[1, 2], Reason::DuplicateProcess);
            for voter in [1, 2] {
                tracker.refused(node(voter), Reason::DuplicateProcess, true, last_ms);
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
            node(2),
            Reason::DuplicateProcess,
            true,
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
        let mut tracker = refused_by(&[1, 2], Reason::LogLost);
        tracker.refused(node(3), Reason::Replaced, true, 0);
        assert_eq!(tracker.outcome(&config), Outcome::Exit(Reason::LogLost));
        tracker.refused(node(4), Reason::Replaced, true, 0);
        assert_eq!(tracker.outcome(&config), Outcome::Exit(Reason::Replaced));
    }
}
