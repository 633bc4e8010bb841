//! The cluster state that the replica publishes for the admin server.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use ticketing_raftlog::CommandFormat;

use super::health::Problems;
use crate::limits::EVENTS_KEPT;

/// The most differences of one member that a message describes. The metrics list all.
const DIFFERENCES_LISTED_MAX: usize = 8;

/// One member, as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberView {
    /// The member's slot; `None` for a learner.
    pub slot: Option<u8>,
    /// The node ID, in hex.
    pub node_id: String,
    /// `leader`, `follower`, `candidate`, `learner`, or `joining` (replacing a voter).
    pub role: &'static str,
    pub is_self: bool,
    /// Last persisted log index. Only the leader knows it for other members.
    pub synced_index: Option<u64>,
    /// Milliseconds since the leader last heard from this member, if known.
    pub last_contact_ms: Option<u64>,
    pub is_connected: bool,
    /// Empty for this node, whose problems are in [`super::health::Health`].
    pub problems: Problems,
    /// The address of a disconnected member, and why the last attempt to reach it failed.
    pub last_error: Option<String>,
    /// Where clients reach it.
    pub address: Option<String>,
    /// `None` while it is disconnected.
    pub version: Option<String>,
    /// The newest format of commands that it can read. `None` if it has not connected to this process.
    pub command_format: Option<CommandFormat>,
    /// Only those that have lasted.
    pub differences: Arc<[Difference]>,
}

/// A setting in which a member differs from most voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub setting: String,
    /// Names the setting and the other voters, and the values unless they are secret.
    pub description: String,
}

impl Difference {
    /// The `reason` in `/status`. It is no [`super::health::Problem`], because the member can serve
    /// and restart, and a restart is often the remedy.
    pub const REASON: &str = "settings_differ";

    /// The message for the log and `/status`.
    #[must_use]
    pub fn message(member: &str, all: &[Self]) -> String {
        let listed = all.iter().take(DIFFERENCES_LISTED_MAX);
        let mut listed = Vec::from_iter(listed.map(|it| it.description.clone()));
        if all.len() > listed.len() {
            listed.push(format!("and {} more", all.len() - listed.len()));
        }
        format!(
            "{member} differs from other members: {}: {}. Clients would notice a leader change; \
             give all members the same files and binary, then reload or restart",
            Self::REASON,
            listed.join("; ")
        )
    }
}

/// A recent copy of the replica's view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    pub cluster_id: String,
    /// The fingerprint that clients use to identify the cluster, in hex.
    pub fingerprint: String,
    /// This node's position in the voter list.
    pub slot: u8,
    pub term: u64,
    /// The leader's position in the voter list, if known.
    pub leader_slot: Option<u8>,
    /// On the leader, the slot that would take over if it stopped now.
    pub successor_slot: Option<u8>,
    /// Whether this node is the leader and ready to serve.
    pub is_ready: bool,
    /// This node's last log index, sampled together with `members`.
    pub last_index: u64,
    /// This node is catching up until it has applied this index.
    pub catch_up_index: u64,
    /// On the leader, the number of entries that it has appended in this term.
    pub term_entries: Option<u64>,
    /// Log index of the current membership configuration.
    pub config_index: u64,
    pub config_committed: bool,
    /// Why this node cannot take part in an election, and the remedy.
    pub blocked: Option<String>,
    /// Voters in slot order, then learners.
    pub members: Vec<MemberView>,
}

impl ClusterState {
    /// The phase of a node that accepts clients: `serving`, or `leaderless` while it can neither
    /// grant locks nor redirect clients to a leader.
    #[must_use]
    pub fn phase(&self) -> &'static str {
        match self.leader_slot {
            Some(_) => "serving",
            None => "leaderless",
        }
    }
}

/// A new leader or term observed by this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderChange {
    /// Time of the observation, in Unix milliseconds.
    pub at_ms: u64,
    pub slot: u8,
    pub term: u64,
}

/// The latest cluster status, written by the replica and read by the admin server.
#[derive(Debug, Default)]
pub struct ClusterView(Mutex<Published>);

#[derive(Debug, Default)]
struct Published {
    state: ClusterState,
    // Recent leader changes, oldest first.
    changes: VecDeque<LeaderChange>,
    changes_total: u64,
}

impl ClusterView {
    /// The last state that was published.
    #[must_use]
    pub fn get(&self) -> ClusterState {
        self.lock().state.clone()
    }

    /// Publishes `state`. `at_ms` is the current time in Unix milliseconds.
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
                published.changes_total += 1;
            }
        }
        published.state = state;
    }

    /// Recent leader changes, newest first.
    #[must_use]
    pub fn leader_changes(&self) -> Vec<LeaderChange> {
        self.lock().changes.iter().rev().copied().collect()
    }

    /// The number of leader changes since startup.
    #[must_use]
    pub fn leader_changes_total(&self) -> u64 {
        self.lock().changes_total
    }

    fn lock(&self) -> MutexGuard<'_, Published> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_recent_leader_changes() {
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
        // Re-election of the same node counts as a change.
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
        assert_eq!(view.leader_changes_total(), 102);
    }
}
