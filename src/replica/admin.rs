//! Executes membership and leadership commands, and publishes the cluster state.

use ticketing_protocol::handshake::cluster_fingerprint;
use ticketing_raftlog::NodeId;
use ticketing_raftlog::raft::{
    Change, ChangeRefusal, Config, Input, Role as RaftRole, Slot, TransferResult,
};

use crate::channels::admin::{AdminCommand, AdminRequest, AdminResult};
use crate::limits::{DRAIN_RETRY_MS, PUBLISH_CLUSTER_MS};
use crate::metrics::cluster_view::{ClusterState, MemberView};
use crate::runtime;

use super::state::Replica;

/// The state of admin commands in progress.
#[derive(Debug, Default)]
pub(super) struct AdminState {
    transfer: Option<AdminRequest>,
    refused: Option<ChangeRefusal>,
    pub(super) drained: bool,
    // When to retry giving up leadership, if the operator has drained this node and it still leads.
    next_transfer_ms: u64,
}

impl AdminState {
    /// Whether this leader, which an operator has drained, should start another leadership transfer
    /// now. It may have been re-elected since the last transfer.
    fn should_transfer(&mut self, now_ms: u64) -> bool {
        let is_due = self.drained && self.transfer.is_none() && now_ms >= self.next_transfer_ms;
        if is_due {
            self.next_transfer_ms = now_ms + DRAIN_RETRY_MS;
        }
        is_due
    }
}

impl Replica {
    pub(super) fn handle_admin(&mut self, request: AdminRequest) {
        if self.cluster.is_none() {
            return request.done(AdminResult::Refused {
                message: "this command requires a cluster, but the node runs in single mode"
                    .to_owned(),
            });
        }
        let config = self.core.config().config;
        if let (AdminCommand::AddLearner { node, address }, Some(cluster)) =
            (request.command, &mut self.cluster)
            && config.slot_of(node).is_none()
        {
            // Record the new node's address even on a follower, because this node may have become
            // the leader by the time the command is retried.
            cluster.peers.note_address(node, address);
        }
        let is_leader = self.core.role() == RaftRole::Leader;
        if !is_leader && request.command != AdminCommand::Drain {
            let leader_slot = self.leader_slot();
            return request.done(AdminResult::NotLeader { leader_slot });
        }
        let was_removed = |node| self.cluster.as_ref()?.peers.was_removed(node);
        if let Some(done) = precheck(&config, request.command, was_removed) {
            return request.done(done);
        }
        let no_such_slot = || AdminResult::Refused {
            message: format!(
                "no such slot: this cluster has {} slots, numbered from 0",
                config.voters().len()
            ),
        };
        match request.command {
            AdminCommand::AddLearner { node, .. } => {
                self.change(&request, Change::AddLearner { node })
            }
            AdminCommand::RemoveLearner(node) => {
                self.change(&request, Change::RemoveLearner { node })
            }
            AdminCommand::Replace { slot, new } => {
                let slot = Slot(slot);
                let Some(&old) = config.voters().get(usize::from(slot.0)) else {
                    return request.done(no_such_slot());
                };
                if old == self.node_id {
                    // Transfer leadership first. The CLI then retries the command on the new
                    // leader.
                    self.step(Input::Transfer { to: None });
                    return request.done(AdminResult::Later {
                        message:
                            "the node being replaced is the leader; transferring leadership first"
                                .to_owned(),
                    });
                }
                self.change(&request, Change::Replace { slot, old, new });
            }
            AdminCommand::Transfer(slot) => {
                let to = slot.map(|slot| config.voters().get(usize::from(slot)).copied());
                if to == Some(None) {
                    return request.done(no_such_slot());
                }
                if to == Some(Some(self.node_id)) {
                    return request.done(AdminResult::Accepted);
                }
                self.transfer(request, to.flatten());
            }
            AdminCommand::Drain => {
                if let Some(cluster) = &mut self.cluster {
                    cluster.admin.drained = true;
                }
                if is_leader {
                    self.transfer(request, None);
                } else {
                    request.done(AdminResult::Accepted);
                }
            }
        }
    }

    fn transfer(&mut self, request: AdminRequest, to: Option<NodeId>) {
        if let Some(cluster) = &mut self.cluster {
            if cluster.admin.transfer.is_some() {
                return request.done(AdminResult::Later {
                    message: "a leadership transfer is in progress".to_owned(),
                });
            }
            cluster.admin.transfer = Some(request);
        }
        self.step(Input::Transfer { to });
    }

    /// Replies to the admin command that started a leadership transfer.
    pub(super) fn transfer_ended(&mut self, result: TransferResult) {
        let leader_slot = self.leader_slot();
        let done = match result {
            TransferResult::SteppedDown => AdminResult::Accepted,
            TransferResult::NotLeader => AdminResult::NotLeader { leader_slot },
            TransferResult::TimedOut => AdminResult::Later {
                message: "the leadership transfer timed out".to_owned(),
            },
            TransferResult::Busy => AdminResult::Later {
                message: "a leadership transfer is in progress".to_owned(),
            },
            TransferResult::NoTarget => AdminResult::Later {
                message: "no eligible target: it must be reachable, not drained, have free disk \
                     space, and have accepted clients for 4 s"
                    .to_owned(),
            },
        };
        tracing::info!("leadership transfer: {done}");
        if let Some(request) = self.cluster.as_mut().and_then(|c| c.admin.transfer.take()) {
            request.done(done);
        }
    }

    fn change(&mut self, request: &AdminRequest, change: Change) {
        if let Some(cluster) = &mut self.cluster {
            cluster.admin.refused = None;
        }
        self.step(Input::Change(change));
        let refused = self.cluster.as_mut().and_then(|c| c.admin.refused.take());
        let leader_slot = self.leader_slot();
        let later = |message: &str| AdminResult::Later {
            message: message.to_owned(),
        };
        let refuse = |message: &str| AdminResult::Refused {
            message: message.to_owned(),
        };
        request.done(match refused {
            None => AdminResult::Accepted,
            Some(ChangeRefusal::NotLeader) => AdminResult::NotLeader { leader_slot },
            Some(ChangeRefusal::NotReady) => later("the new leader is not ready yet"),
            Some(ChangeRefusal::Busy) => later("another membership change is in progress"),
            Some(ChangeRefusal::Transferring) => later("a leadership transfer is in progress"),
            Some(ChangeRefusal::NotCaughtUp) => {
                later("the learner is unreachable or has not caught up with the log")
            }
            Some(ChangeRefusal::AlreadyMember) => refuse("the node is already a member"),
            Some(ChangeRefusal::NotLearner) => refuse(
                "the node is not a learner; only learners can be removed or promoted (see \
                 `ticketing member add-learner`)",
            ),
            Some(ChangeRefusal::NotInSlot) => refuse("the slot's voter has changed"),
            Some(ChangeRefusal::TooManyLearners) => refuse("too many learners; remove one first"),
            Some(ChangeRefusal::SingleMode) => {
                refuse("this command requires a cluster, but the node runs in single mode")
            }
        });
    }

    pub(super) fn change_refused(&mut self, reason: ChangeRefusal) {
        if let Some(cluster) = &mut self.cluster {
            cluster.admin.refused = Some(reason);
        }
    }

    fn leader_slot(&self) -> Option<u8> {
        let leader = self.core.leader()?;
        self.core.config().config.slot_of(leader).map(|slot| slot.0)
    }

    /// Publishes the cluster state for the admin server, periodically and on leader changes.
    pub(super) fn publish_cluster(&mut self, now_ms: u64) {
        let leader_slot = self.leader_slot();
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        let changed = cluster.published.1 != (self.ready, leader_slot);
        if !changed && now_ms < cluster.published.0 + PUBLISH_CLUSTER_MS {
            return;
        }
        cluster.published = (now_ms, (self.ready, leader_slot));
        let entry = self.core.config();
        let config = entry.config;
        let is_leader = self.core.role() == RaftRole::Leader;
        let member = |node| {
            let is_self = node == self.node_id;
            let progress = self.core.peers().find(|peer| peer.node == node);
            let is_connected = is_self || cluster.peers.is_connected(node);
            let role = if config.learners().contains(&node) {
                "learner"
            } else if config.replacement().is_some_and(|r| r.new == node) {
                "joining"
            } else if self.core.leader() == Some(node) {
                "leader"
            } else if is_self && self.core.role() != RaftRole::Follower {
                "candidate"
            } else {
                "follower"
            };
            let heard = progress.filter(|_| is_leader && !is_self);
            MemberView {
                slot: config.slot_of(node).map(|slot| slot.0),
                node_id: node.to_string(),
                role,
                is_self,
                synced_index: match heard {
                    Some(peer) => Some(peer.matched.0),
                    None => is_self.then(|| self.core.persisted().0),
                },
                last_contact_ms: heard.map(|peer| now_ms.saturating_sub(peer.heard_ms)),
                is_connected,
            }
        };
        let mut members: Vec<MemberView> = config.members().map(member).collect();
        if !config.is_member(self.node_id) {
            members.push(member(self.node_id));
        }
        let fingerprint = cluster_fingerprint(&cluster.cluster_id.0);
        let state = ClusterState {
            cluster_id: cluster.cluster_id.to_string(),
            fingerprint: fingerprint
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect(),
            slot: cluster.slot,
            term: self.core.term().0,
            leader_slot,
            is_ready: self.ready,
            last_index: self.core.last_index().0,
            config_index: entry.index.0,
            config_committed: entry.index <= self.core.commit(),
            members,
        };
        cluster.view.set(runtime::unix_ms(), state);
        let transfer_due = self.ready && cluster.admin.should_transfer(now_ms);
        if changed {
            // Recheck for diverged lock state, since how it is handled depends on which node is
            // leader.
            self.compare_hashes();
        }
        if transfer_due {
            self.step(Input::Transfer { to: None });
        }
    }
}

/// Returns a result immediately if `command` is invalid or has already taken effect. Returns `None`
/// if the command still has to run.
///
/// `was_removed` reports whether a node is a former member, or `None` if that is temporarily
/// unknown.
fn precheck(
    config: &Config,
    command: AdminCommand,
    was_removed: impl Fn(NodeId) -> Option<bool>,
) -> Option<AdminResult> {
    let refused = |message: String| Some(AdminResult::Refused { message });
    match command {
        AdminCommand::AddLearner { node, .. } => {
            if config.learners().contains(&node) {
                return Some(AdminResult::Accepted);
            }
            let slot = config.slot_of(node)?.0;
            refused(format!("node {node} is already the voter of slot {slot}"))
        }
        AdminCommand::RemoveLearner(node) => {
            if let Some(Slot(slot)) = config.slot_of(node) {
                return refused(format!(
                    "node {node} is the voter of slot {slot}; voters can only be replaced \
                     (ticketing member replace --slot {slot})"
                ));
            }
            if config.is_member(node) {
                return None;
            }
            match was_removed(node) {
                Some(true) => Some(AdminResult::Accepted),
                Some(false) => refused(format!(
                    "node {node} has never been a member; see `ticketing member list`"
                )),
                None => Some(AdminResult::Later {
                    message: "the list of former members is being updated".to_owned(),
                }),
            }
        }
        AdminCommand::Replace { slot, new } => {
            let in_slot = config.slot_of(new)?.0;
            if in_slot == slot {
                return Some(AdminResult::Accepted);
            }
            refused(format!(
                "node {new} is already the voter of slot {in_slot}; create a new node (ticketing \
                 cluster add-node --slot {slot})"
            ))
        }
        AdminCommand::Transfer(_) | AdminCommand::Drain => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drained_leader_retries_transfer_periodically() {
        let mut admin = AdminState::default();
        assert!(
            !admin.should_transfer(10),
            "a leader that was not asked to drain should keep leadership"
        );
        admin.drained = true;
        assert!(admin.should_transfer(10));
        assert!(!admin.should_transfer(10 + DRAIN_RETRY_MS - 1));
        assert!(admin.should_transfer(10 + DRAIN_RETRY_MS));
    }

    const LEARNER: NodeId = NodeId([9; 16]);
    const LEFT: NodeId = NodeId([7; 16]);

    fn voter(slot: u8) -> NodeId {
        NodeId([slot + 1; 16])
    }

    fn result_of(command: AdminCommand) -> Option<AdminResult> {
        let voters = [voter(0), voter(1), voter(2)];
        let config = Config::new(&voters, &[LEARNER]).expect("valid");
        precheck(&config, command, |node| Some(node == LEFT))
    }

    fn refusal(command: AdminCommand) -> String {
        match result_of(command) {
            Some(AdminResult::Refused { message }) => message,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn completed_commands_are_idempotent() {
        let address = ([127, 0, 0, 1], 6225).into();
        let node = LEARNER;
        assert_eq!(
            result_of(AdminCommand::AddLearner { node, address }),
            Some(AdminResult::Accepted)
        );
        assert_eq!(
            result_of(AdminCommand::RemoveLearner(LEFT)),
            Some(AdminResult::Accepted)
        );
        let new = voter(1);
        assert_eq!(
            result_of(AdminCommand::Replace { slot: 1, new }),
            Some(AdminResult::Accepted)
        );
    }

    #[test]
    fn rejects_a_voter_where_a_learner_is_expected() {
        let address = ([127, 0, 0, 1], 6225).into();
        let node = voter(2);
        assert!(
            refusal(AdminCommand::AddLearner { node, address }).contains("the voter of slot 2")
        );
        assert!(refusal(AdminCommand::RemoveLearner(node)).contains("member replace --slot 2"));
        for slot in [0, 9] {
            let message = refusal(AdminCommand::Replace { slot, new: node });
            assert!(message.contains("the voter of slot 2"), "{message}");
        }
    }

    #[test]
    fn rejects_removal_of_an_unknown_node() {
        let typo = NodeId([0xAB; 16]);
        assert!(refusal(AdminCommand::RemoveLearner(typo)).contains("never been a member"));
    }

    #[test]
    fn real_changes_go_to_raft() {
        let address = ([127, 0, 0, 1], 6225).into();
        let node = NodeId([0xAB; 16]);
        assert_eq!(result_of(AdminCommand::AddLearner { node, address }), None);
        assert_eq!(result_of(AdminCommand::RemoveLearner(LEARNER)), None);
        assert_eq!(
            result_of(AdminCommand::Replace {
                slot: 0,
                new: LEARNER
            }),
            None
        );
    }
}
