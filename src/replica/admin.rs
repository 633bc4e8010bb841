//! Executes membership and leadership commands, and publishes the cluster state.

use ticketing_protocol::handshake::cluster_fingerprint;
use ticketing_raftlog::NodeId;
use ticketing_raftlog::raft::{
    Change, ChangeRefusal, Config, Input, Role as RaftRole, Slot, TransferResult,
};

use crate::channels::admin::{Done, Order, Slip};
use crate::limits::{DRAIN_AGAIN_MS, PUBLISH_CLUSTER_MS};
use crate::metrics::cluster_view::{ClusterState, MemberView};
use crate::runtime;

use super::state::Role;

/// The state of admin commands in progress.
#[derive(Debug, Default)]
pub(super) struct Orders {
    transfer: Option<Slip>,
    refused: Option<ChangeRefusal>,
    pub(super) drained: bool,
    // The earliest time for a drained leader's next transfer attempt.
    drain_again_ms: u64,
}

impl Orders {
    /// Whether a drained leader should start another transfer now. It may have been re-elected
    /// after the previous one.
    fn hands_over_again(&mut self, now_ms: u64) -> bool {
        let is_due = self.drained && self.transfer.is_none() && now_ms >= self.drain_again_ms;
        if is_due {
            self.drain_again_ms = now_ms + DRAIN_AGAIN_MS;
        }
        is_due
    }
}

impl Role {
    pub(super) fn take_order(&mut self, slip: Slip) {
        if self.cluster.is_none() {
            return slip.done(Done::Refused {
                why: "this command requires a cluster, but the node runs in single mode".to_owned(),
            });
        }
        let config = self.core.config().config;
        if let (Order::AddLearner { node, address }, Some(cluster)) = (slip.order, &self.cluster)
            && config.slot_of(node).is_none()
        {
            // Record the address even on a follower, which may be the leader when the command is
            // retried.
            cluster.peers.note_address(node, address);
        }
        let leads = self.core.role() == RaftRole::Leader;
        if !leads && slip.order != Order::Drain {
            let leader_slot = self.leader_slot();
            return slip.done(Done::NotLeader { leader_slot });
        }
        let has_left = |node| self.cluster.as_ref()?.peers.has_left(node);
        if let Some(done) = without_a_change(&config, slip.order, has_left) {
            return slip.done(done);
        }
        let no_such_slot = || Done::Refused {
            why: format!(
                "no such slot: this cluster has {} slots, numbered from 0",
                config.voters().len()
            ),
        };
        match slip.order {
            Order::AddLearner { node, .. } => self.change(&slip, Change::AddLearner { node }),
            Order::RemoveLearner(node) => self.change(&slip, Change::RemoveLearner { node }),
            Order::Replace { slot, new } => {
                let slot = Slot(slot);
                let Some(&old) = config.voters().get(usize::from(slot.0)) else {
                    return slip.done(no_such_slot());
                };
                if old == self.node_id {
                    // The CLI retries the command on the new leader.
                    self.step(Input::Transfer { to: None });
                    return slip.done(Done::Later {
                        why: "the node being replaced is the leader; transferring leadership first"
                            .to_owned(),
                    });
                }
                self.change(&slip, Change::Replace { slot, old, new });
            }
            Order::Transfer(slot) => {
                let to = slot.map(|slot| config.voters().get(usize::from(slot)).copied());
                if to == Some(None) {
                    return slip.done(no_such_slot());
                }
                if to == Some(Some(self.node_id)) {
                    return slip.done(Done::Accepted);
                }
                self.transfer(slip, to.flatten());
            }
            Order::Drain => {
                if let Some(cluster) = &mut self.cluster {
                    cluster.orders.drained = true;
                }
                if leads {
                    self.transfer(slip, None);
                } else {
                    slip.done(Done::Accepted);
                }
            }
        }
    }

    fn transfer(&mut self, slip: Slip, to: Option<NodeId>) {
        if let Some(cluster) = &mut self.cluster {
            if cluster.orders.transfer.is_some() {
                return slip.done(Done::Later {
                    why: "a leadership transfer is in progress".to_owned(),
                });
            }
            cluster.orders.transfer = Some(slip);
        }
        self.step(Input::Transfer { to });
    }

    /// Replies to the admin command that started a leadership transfer.
    pub(super) fn transfer_ended(&mut self, result: TransferResult) {
        let leader_slot = self.leader_slot();
        let done = match result {
            TransferResult::SteppedDown => Done::Accepted,
            TransferResult::NotLeader => Done::NotLeader { leader_slot },
            TransferResult::TimedOut => Done::Later {
                why: "the leadership transfer timed out".to_owned(),
            },
            TransferResult::Busy => Done::Later {
                why: "a leadership transfer is in progress".to_owned(),
            },
            TransferResult::NoTarget => Done::Later {
                why: "no eligible target: it must be reachable, not drained, have free disk \
                     space, and have accepted clients for 4 s"
                    .to_owned(),
            },
        };
        tracing::info!("leadership transfer: {done}");
        if let Some(slip) = self.cluster.as_mut().and_then(|c| c.orders.transfer.take()) {
            slip.done(done);
        }
    }

    fn change(&mut self, slip: &Slip, change: Change) {
        if let Some(cluster) = &mut self.cluster {
            cluster.orders.refused = None;
        }
        self.step(Input::Change(change));
        let refused = self.cluster.as_mut().and_then(|c| c.orders.refused.take());
        let leader_slot = self.leader_slot();
        let later = |why: &str| Done::Later {
            why: why.to_owned(),
        };
        let refuse = |why: &str| Done::Refused {
            why: why.to_owned(),
        };
        slip.done(match refused {
            None => Done::Accepted,
            Some(ChangeRefusal::NotLeader) => Done::NotLeader { leader_slot },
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
            cluster.orders.refused = Some(reason);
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
        let is_news = cluster.published.1 != (self.ready, leader_slot);
        if !is_news && now_ms < cluster.published.0 + PUBLISH_CLUSTER_MS {
            return;
        }
        cluster.published = (now_ms, (self.ready, leader_slot));
        let entry = self.core.config();
        let config = entry.config;
        let leads = self.core.role() == RaftRole::Leader;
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
            let heard = progress.filter(|_| leads && !is_self);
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
        let hands_over = self.ready && cluster.orders.hands_over_again(now_ms);
        if is_news {
            // The state hash verdict depends on which node is the leader.
            self.judge_hashes();
        }
        if hands_over {
            self.step(Input::Transfer { to: None });
        }
    }
}

/// Returns the result of a command that needs no membership change, because it is a retry of a
/// completed one or is invalid.
///
/// `has_left` reports whether a node is a former member, or `None` if that is temporarily unknown.
fn without_a_change(
    config: &Config,
    order: Order,
    has_left: impl Fn(NodeId) -> Option<bool>,
) -> Option<Done> {
    let refused = |why: String| Some(Done::Refused { why });
    match order {
        Order::AddLearner { node, .. } => {
            if config.learners().contains(&node) {
                return Some(Done::Accepted);
            }
            let slot = config.slot_of(node)?.0;
            refused(format!("node {node} is already the voter of slot {slot}"))
        }
        Order::RemoveLearner(node) => {
            if let Some(Slot(slot)) = config.slot_of(node) {
                return refused(format!(
                    "node {node} is the voter of slot {slot}; voters can only be replaced \
                     (ticketing member replace --slot {slot})"
                ));
            }
            if config.is_member(node) {
                return None;
            }
            match has_left(node) {
                Some(true) => Some(Done::Accepted),
                Some(false) => refused(format!(
                    "node {node} has never been a member; see `ticketing member list`"
                )),
                None => Some(Done::Later {
                    why: "the list of former members is being updated".to_owned(),
                }),
            }
        }
        Order::Replace { slot, new } => {
            let in_slot = config.slot_of(new)?.0;
            if in_slot == slot {
                return Some(Done::Accepted);
            }
            refused(format!(
                "node {new} is already the voter of slot {in_slot}; create a new node (ticketing \
                 cluster add-node --slot {slot})"
            ))
        }
        Order::Transfer(_) | Order::Drain => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drained_leader_retries_transfer_periodically() {
        let mut orders = Orders::default();
        assert!(!orders.hands_over_again(10), "it is not drained");
        orders.drained = true;
        assert!(orders.hands_over_again(10));
        assert!(!orders.hands_over_again(10 + DRAIN_AGAIN_MS - 1));
        assert!(orders.hands_over_again(10 + DRAIN_AGAIN_MS));
    }

    const LEARNER: NodeId = NodeId([9; 16]);
    const LEFT: NodeId = NodeId([7; 16]);

    fn voter(slot: u8) -> NodeId {
        NodeId([slot + 1; 16])
    }

    fn answer(order: Order) -> Option<Done> {
        let voters = [voter(0), voter(1), voter(2)];
        let config = Config::new(&voters, &[LEARNER]).expect("valid");
        without_a_change(&config, order, |node| Some(node == LEFT))
    }

    fn refusal(order: Order) -> String {
        match answer(order) {
            Some(Done::Refused { why }) => why,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn completed_commands_are_idempotent() {
        let address = ([127, 0, 0, 1], 6225).into();
        let node = LEARNER;
        assert_eq!(
            answer(Order::AddLearner { node, address }),
            Some(Done::Accepted)
        );
        assert_eq!(answer(Order::RemoveLearner(LEFT)), Some(Done::Accepted));
        let new = voter(1);
        assert_eq!(
            answer(Order::Replace { slot: 1, new }),
            Some(Done::Accepted)
        );
    }

    #[test]
    fn rejects_a_voter_where_a_learner_is_expected() {
        let address = ([127, 0, 0, 1], 6225).into();
        let node = voter(2);
        assert!(refusal(Order::AddLearner { node, address }).contains("the voter of slot 2"));
        assert!(refusal(Order::RemoveLearner(node)).contains("member replace --slot 2"));
        for slot in [0, 9] {
            let why = refusal(Order::Replace { slot, new: node });
            assert!(why.contains("the voter of slot 2"), "{why}");
        }
    }

    #[test]
    fn rejects_removal_of_an_unknown_node() {
        let typo = NodeId([0xAB; 16]);
        assert!(refusal(Order::RemoveLearner(typo)).contains("never been a member"));
    }

    #[test]
    fn real_changes_go_to_raft() {
        let address = ([127, 0, 0, 1], 6225).into();
        let node = NodeId([0xAB; 16]);
        assert_eq!(answer(Order::AddLearner { node, address }), None);
        assert_eq!(answer(Order::RemoveLearner(LEARNER)), None);
        assert_eq!(
            answer(Order::Replace {
                slot: 0,
                new: LEARNER
            }),
            None
        );
    }
}
