//! What the consensus role publishes of the cluster, for whoever asks at the admin address.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use crate::limits::EVENTS_KEPT;

/// One member, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    /// Its place; none of a learner.
    pub slot: Option<u8>,
    /// Its identity.
    pub node_id: String,
    /// `leader`, `follower`, `candidate`, `learner`, `joining` (is to take a voter's place), `leaving`.
    pub role: &'static str,
    /// Whether it is this node.
    pub is_self: bool,
    /// Log index it has on its disk; known of this node, and of all where this node leads.
    pub synced_index: Option<u64>,
    /// Milliseconds since it was last heard of, where that is known.
    pub last_contact_ms: Option<u64>,
    /// Whether there is a connection with it.
    pub is_connected: bool,
}

/// The cluster as of a moment ago.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// The cluster's identity.
    pub cluster_id: String,
    /// What its clients are configured with.
    pub fingerprint: String,
    /// This node's place.
    pub slot: u8,
    /// The current term.
    pub term: u64,
    /// The leader's place, if one is known.
    pub leader_slot: Option<u8>,
    /// Whether this node leads and serves.
    pub is_ready: bool,
    /// Last log index of this node, as of when `members` was looked at.
    pub last_index: u64,
    /// Log index of the configuration in force, and whether it is committed.
    pub config_index: u64,
    /// See `config_index`.
    pub config_committed: bool,
    /// Everybody in it, by slot; learners last.
    pub members: Vec<MemberView>,
}

/// Somebody leads in a term, as this node learnt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderChange {
    /// When, in milliseconds since 1970 by this node's clock.
    pub at_ms: u64,
    /// The leader's place.
    pub slot: u8,
    /// Its term.
    pub term: u64,
}

/// Written by the consensus role, read by the admin address.
#[derive(Debug, Default)]
pub struct ClusterView(Mutex<Published>);

#[derive(Debug, Default)]
struct Published {
    state: ClusterState,
    // The latest last.
    changes: VecDeque<LeaderChange>,
    changes_in_all: u64,
}

impl ClusterView {
    /// The last state that was published.
    #[must_use]
    pub fn get(&self) -> ClusterState {
        self.lock().state.clone()
    }

    /// Publishes a state, as of `at_ms` (milliseconds since 1970).
    pub fn set(&self, at_ms: u64, state: ClusterState) {
        let mut published = self.lock();
        if let Some(slot) = state.leader_slot {
            let term = state.term;
            let last = published.changes.back();
            if last.is_none_or(|last| (last.slot, last.term) != (slot, term)) {
                if published.changes.len() == EVENTS_KEPT {
                    published.changes.pop_front();
                }
                published
                    .changes
                    .push_back(LeaderChange { at_ms, slot, term });
                published.changes_in_all += 1;
            }
        }
        published.state = state;
    }

    /// The latest changes of leader since the start, the last one first.
    #[must_use]
    pub fn leader_changes(&self) -> Vec<LeaderChange> {
        self.lock().changes.iter().rev().copied().collect()
    }

    /// How many there were, those that are forgotten included.
    #[must_use]
    pub fn leader_changes_in_all(&self) -> u64 {
        self.lock().changes_in_all
    }

    fn lock(&self) -> MutexGuard<'_, Published> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_leadership_is_one_change_and_the_latest_are_kept() {
        let view = ClusterView::default();
        let publish = |at_ms, leader_slot, term| {
            let state = ClusterState {
                leader_slot,
                term,
                ..ClusterState::default()
            };
            view.set(at_ms, state);
        };
        publish(1, None, 1);
        assert!(view.leader_changes().is_empty());
        for at_ms in 2..5 {
            publish(at_ms, Some(2), 1);
        }
        publish(5, None, 2);
        // The same node leads again: there was an election.
        publish(6, Some(2), 3);
        let change = |at_ms, term| LeaderChange {
            at_ms,
            slot: 2,
            term,
        };
        assert_eq!(view.leader_changes(), [change(6, 3), change(2, 1)]);
        for term in 4..104 {
            publish(term + 3, Some(2), term);
        }
        assert_eq!(view.leader_changes().len(), EVENTS_KEPT);
        assert_eq!(view.leader_changes()[0], change(106, 103));
        assert_eq!(view.leader_changes_in_all(), 102);
    }
}
