//! Executes membership and leadership commands.

use ticketing_raftlog::raft::{
    Change, ChangeRefusal, Config, Core, Input, Role, Slot, TransferResult,
};
use ticketing_raftlog::{FIXED_SIZE, NodeId};

use super::health::HealthMonitor;
use super::uncertain_tail;
use crate::channels::admin::{AdminCommand, AdminRequest, AdminResult};
use crate::metrics::health::Problem;
use crate::peers::Peers;
use crate::replica::leadership::leader_slot;

/// How often a leader that is drained, or cannot serve, retries transferring its leadership.
const TRANSFER_RETRY_MS: u64 = 2_000;

pub(super) const SINGLE_MODE: &str =
    "this command requires a cluster, but the node runs in single mode";
const CHANGING: &str = "another membership change is in progress";
const TRANSFERRING: &str = "a leadership transfer is in progress";

/// The admin commands in progress.
#[derive(Debug, Default)]
pub(crate) struct Admin {
    transfer: Option<AdminRequest>,
    change: Option<AdminRequest>,
    drained: bool,
    // When to retry giving up leadership, if the operator has drained this node and it still leads.
    next_transfer_ms: u64,
}

impl Admin {
    /// Whether a leader that is drained or cannot serve should start another leadership transfer now.
    /// It may have been re-elected since the last transfer.
    pub(super) fn should_transfer(&mut self, now_ms: u64) -> bool {
        let is_due = self.transfer.is_none() && now_ms >= self.next_transfer_ms;
        if is_due {
            self.next_transfer_ms = now_ms + TRANSFER_RETRY_MS;
        }
        is_due
    }

    /// Whether the operator has asked this node not to lead.
    pub(super) fn is_drained(&self) -> bool {
        self.drained
    }

    /// Starts a command, and returns its input for Raft if it needs one.
    pub(crate) fn begin(
        &mut self,
        request: AdminRequest,
        core: &Core,
        peers: &mut Peers,
        health: &HealthMonitor,
    ) -> Option<Input> {
        let input = match self.input_for(&request.command, core, peers, health) {
            Ok(input) => input,
            Err(result) => {
                request.done(result);
                return None;
            }
        };
        match input {
            Input::Change(Change::Replace { old, .. }) if core.leader() == Some(old) => {
                // The CLI retries the command on the new leader.
                request.done(later(
                    "the node being replaced is the leader; transferring leadership first",
                ));
                return (!core.is_transferring()).then_some(Input::Transfer { to: None });
            }
            Input::AcceptDataLoss => request.done(AdminResult::Accepted),
            Input::Change(_) => self.change = Some(request),
            _ => self.transfer = Some(request),
        }
        Some(input)
    }

    /// Translates a command for Raft. The error is the result of a command that needs no input.
    fn input_for(
        &mut self,
        command: &AdminCommand,
        core: &Core,
        peers: &mut Peers,
        health: &HealthMonitor,
    ) -> Result<Input, AdminResult> {
        let config = core.config().config;
        match *command {
            // Record the new node's address even on a follower, because this node may have become
            // the leader by the time the command is retried.
            AdminCommand::AddLearner { node, ref address } if config.slot_of(node).is_none() => {
                peers.note_address(node, address.clone());
            }
            AdminCommand::Drain => self.drained = true,
            AdminCommand::AcceptDataLoss { longest_lease_s } => {
                return uncertain_tail::accept_loss(longest_lease_s, core, peers, health)
                    .map_err(refused);
            }
            _ => {}
        }
        if core.role() != Role::Leader {
            return Err(match command {
                AdminCommand::Drain => AdminResult::Accepted,
                _ => AdminResult::NotLeader {
                    leader_slot: leader_slot(core),
                },
            });
        }
        let standing = |node| standing_of(node, core, peers, health);
        if let Some(result) = precheck(&config, command, standing) {
            return Err(result);
        }
        let voter = |slot: u8| {
            let slots = config.voters().len();
            let voter = config.voters().get(usize::from(slot)).copied();
            voter.ok_or_else(|| {
                refused(format!(
                    "no such slot: this cluster has {slots} slots, numbered from 0; {FIXED_SIZE}"
                ))
            })
        };
        Ok(match *command {
            AdminCommand::AddLearner { node, .. } => Input::Change(Change::AddLearner { node }),
            AdminCommand::RemoveLearner(node) => Input::Change(Change::RemoveLearner { node }),
            AdminCommand::Replace { slot, new } => {
                let (slot, old) = (Slot(slot), voter(slot)?);
                Input::Change(Change::Replace { slot, old, new })
            }
            AdminCommand::Transfer(Some(slot)) if core.leader() == Some(voter(slot)?) => {
                return Err(AdminResult::Accepted);
            }
            _ if core.is_transferring() => return Err(later(TRANSFERRING)),
            AdminCommand::Transfer(slot) => Input::Transfer {
                to: slot.map(voter).transpose()?,
            },
            AdminCommand::Drain => Input::Transfer { to: None },
            AdminCommand::AcceptDataLoss { .. } => unreachable!("any role handles this command"),
        })
    }

    /// Replies to the command that started a leadership transfer.
    pub(crate) fn transfer_ended(&mut self, result: TransferResult, core: &Core) {
        let leader_slot = leader_slot(core);
        let result = match result {
            TransferResult::SteppedDown => AdminResult::Accepted,
            TransferResult::NotLeader => AdminResult::NotLeader { leader_slot },
            TransferResult::TimedOut => later("the leadership transfer timed out"),
            // The transfer in progress reports its own result later.
            TransferResult::Busy => return,
            TransferResult::NoTarget => later(
                "the successor is not ready: it must be reachable, not drained, keep up with \
                 the log, have free disk space, and have accepted clients for 4 s",
            ),
        };
        tracing::info!("leadership transfer: {result}");
        if let Some(request) = self.transfer.take() {
            request.done(result);
        }
    }

    /// Replies to the pending membership command, if any.
    pub(crate) fn change_ended(&mut self, refusal: Option<ChangeRefusal>, core: &Core) {
        let Some(request) = self.change.take() else {
            return;
        };
        let leader_slot = leader_slot(core);
        request.done(match refusal {
            None => AdminResult::Accepted,
            Some(ChangeRefusal::NotLeader) => AdminResult::NotLeader { leader_slot },
            Some(ChangeRefusal::NotReady) => later("the new leader is not ready yet"),
            Some(ChangeRefusal::Busy) => later(CHANGING),
            Some(ChangeRefusal::Transferring) => later(TRANSFERRING),
            Some(ChangeRefusal::NotCaughtUp) => {
                later("the learner is unreachable or has not caught up with the log")
            }
            Some(ChangeRefusal::AlreadyMember) => refused("the node is already a member"),
            Some(ChangeRefusal::NotLearner) => refused(
                "the node is not a learner; only learners can be removed or promoted (see \
                 `ticketing member add-learner`)",
            ),
            Some(ChangeRefusal::NotInSlot) => refused("the slot's voter has changed"),
            Some(ChangeRefusal::TooManyLearners) => refused("too many learners; remove one first"),
            Some(ChangeRefusal::SingleMode) => refused(SINGLE_MODE),
        });
    }
}

pub(super) fn later(message: &str) -> AdminResult {
    let message = message.to_owned();
    AdminResult::Later { message }
}

pub(super) fn refused(message: impl Into<String>) -> AdminResult {
    let message = message.into();
    AdminResult::Refused { message }
}

/// The leader's knowledge of a node, beyond its place in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Standing {
    /// A usable member, or an unknown node.
    Clear,
    /// A former member. Its peers refuse it for good, and it exits when it learns of its removal.
    Removed,
    /// Not a member, but its removal may be uncommitted or unsaved.
    Unsettled,
    /// A member that a peer refuses for lost state, with the evidence.
    Refused(String),
}

fn standing_of(node: NodeId, core: &Core, peers: &Peers, health: &HealthMonitor) -> Standing {
    if core.config().config.is_member(node) {
        return match peers.refusal_of(node) {
            Some(refusal) => Standing::Refused(refusal.to_string()),
            None if health.problems_of(node).contains(Problem::Refused) => Standing::Refused(
                format!("a peer refuses node {node}; its log has the reason"),
            ),
            None => Standing::Clear,
        };
    }
    match peers.was_removed(node) {
        Some(true) => Standing::Removed,
        Some(false) if core.config().index <= core.commit() => Standing::Clear,
        _ => Standing::Unsettled,
    }
}

/// Returns a result immediately if `command` is invalid or has already taken effect. Returns `None`
/// if the command still has to run.
fn precheck(
    config: &Config,
    command: &AdminCommand,
    standing: impl Fn(NodeId) -> Standing,
) -> Option<AdminResult> {
    let refused = |message: String| Some(AdminResult::Refused { message });
    let unusable = |node| match standing(node) {
        Standing::Clear => None,
        Standing::Unsettled => Some(later(CHANGING)),
        Standing::Removed => refused(format!(
            "node {node} was removed or replaced, and a node ID cannot be reused; stop that node, \
             and create a new one with `ticketing cluster add-node`"
        )),
        Standing::Refused(evidence) => refused(format!(
            "this learner cannot replicate the log: {evidence}; remove it with `ticketing member \
             remove --node-id {node}`, and create a new one with `ticketing cluster add-node`"
        )),
    };
    match *command {
        AdminCommand::AddLearner { node, .. } => match config.slot_of(node) {
            Some(Slot(slot)) => refused(format!("node {node} is already the voter of slot {slot}")),
            None => unusable(node).or(config.is_member(node).then_some(AdminResult::Accepted)),
        },
        AdminCommand::RemoveLearner(node) => {
            if let Some(Slot(slot)) = config.slot_of(node) {
                return refused(format!(
                    "node {node} is the voter of slot {slot}; voters can only be replaced \
                     (ticketing member replace --slot {slot}); {FIXED_SIZE}"
                ));
            }
            if config.is_member(node) {
                return None;
            }
            match standing(node) {
                Standing::Removed => Some(AdminResult::Accepted),
                Standing::Unsettled => Some(later(CHANGING)),
                Standing::Clear | Standing::Refused(_) => refused(format!(
                    "node {node} has never been a member; see `ticketing member list`"
                )),
            }
        }
        AdminCommand::Replace { slot, new } => {
            let Some(Slot(in_slot)) = config.slot_of(new) else {
                return unusable(new);
            };
            if in_slot == slot {
                return Some(AdminResult::Accepted);
            }
            refused(format!(
                "node {new} is already the voter of slot {in_slot}; create a new node (ticketing \
                 cluster add-node --slot {slot})"
            ))
        }
        AdminCommand::Transfer(_) | AdminCommand::Drain | AdminCommand::AcceptDataLoss { .. } => {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_a_transfer_periodically() {
        let mut admin = Admin::default();
        assert!(admin.should_transfer(10));
        assert!(!admin.should_transfer(10 + TRANSFER_RETRY_MS - 1));
        assert!(admin.should_transfer(10 + TRANSFER_RETRY_MS));
    }

    const LEARNER: NodeId = NodeId([9; 16]);
    const WIPED: NodeId = NodeId([8; 16]);
    const LEFT: NodeId = NodeId([7; 16]);
    const LEAVING: NodeId = NodeId([6; 16]);

    fn voter(slot: u8) -> NodeId {
        NodeId([slot + 1; 16])
    }

    fn result_of(command: AdminCommand) -> Option<AdminResult> {
        let voters = [voter(0), voter(1), voter(2)];
        let config = Config::new(&voters, &[LEARNER, WIPED]).expect("valid");
        precheck(&config, &command, |node| match node {
            LEFT => Standing::Removed,
            LEAVING => Standing::Unsettled,
            WIPED => Standing::Refused("its state is lost".to_owned()),
            _ => Standing::Clear,
        })
    }

    fn refusal(command: AdminCommand) -> String {
        match result_of(command) {
            Some(AdminResult::Refused { message }) => message,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn completed_commands_are_idempotent() {
        let address = "node-1:6225".parse().expect("an address");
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
        let address = "node-1:6225".parse().expect("an address");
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
    fn a_node_that_cannot_join_is_neither_added_nor_promoted() {
        let commands = |node| {
            let address = "node-1:6225".parse().expect("an address");
            let promote = AdminCommand::Replace { slot: 0, new: node };
            [AdminCommand::AddLearner { node, address }, promote]
        };
        for (node, cause) in [(LEFT, "cannot be reused"), (WIPED, "its state is lost")] {
            for message in commands(node).map(refusal) {
                assert!(
                    message.contains(cause) && message.contains("add-node"),
                    "{message}"
                );
            }
        }
        assert_eq!(result_of(AdminCommand::RemoveLearner(WIPED)), None);
        let remove = AdminCommand::RemoveLearner(LEAVING);
        for command in commands(LEAVING).into_iter().chain([remove]) {
            assert_eq!(result_of(command), Some(later(CHANGING)));
        }
    }

    #[test]
    fn rejects_removal_of_an_unknown_node() {
        let typo = NodeId([0xAB; 16]);
        assert!(refusal(AdminCommand::RemoveLearner(typo)).contains("never been a member"));
    }

    #[test]
    fn real_changes_go_to_raft() {
        let address = "node-1:6225".parse().expect("an address");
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
