//! The rules for stopping a node or a gateway. `health.rs` says whether one is serving, down or unknown.

use ticketing_core::address::Address;

use super::health::Status;
use super::{Gate, Host, MAJORITY_DOWN, Planner, block, has_no_majority, require};
use crate::bug;
use crate::goal::{Operation, Target};

impl Planner<'_> {
    /// May this node stop?
    pub(super) fn may_stop(&self, node: Host<'_>) -> Gate {
        let is_replaced = matches!(self.goal.operation, Operation::Replace(_));
        let refusal = |reason| format!("{node} was not restarted because {reason}");
        let timeout = self.goal.healthy_timeout;

        // A node with damaged files still serves, and may repair them. Once stopped, it is lost.
        if !is_replaced {
            let damage = self.verdicts_on("unrestartable", node.index, &[node.target]);
            require(damage, timeout, refusal("it would not start again"))?;
        }

        let problems = self.problems(&[node.target]);
        match self.status(node.target) {
            // No majority depends on it, and its restart may be the repair.
            Status::Down(_) => return Ok(()),
            Status::Unknown(_) => {
                let reason = "it may be serving; if a node above hangs, stop it with systemctl";
                return block(problems, timeout, refusal(reason));
            }
            Status::Serving => {}
        }

        // There must be a leader, and the other nodes must be healthy. A repair, which replaces this
        // node or restarts an unhealthy one, requires only that no other node is unknown.
        let is_repair = is_replaced || !problems.is_empty();
        let matters = |&other: &Target| {
            other != node.target && (!is_repair || matches!(self.status(other), Status::Unknown(_)))
        };
        let others = self.nodes().into_iter().map(|other| other.target);
        let problems = self.problems(&Vec::from_iter(others.filter(matters)));
        let reason = "another node is unhealthy, or its health is unknown";
        require(problems, timeout, refusal(reason))?;

        // A rollback accepts about one second without a majority, because a bad binary is worse.
        if matches!(self.goal.operation, Operation::Rollback) {
            return Ok(());
        }
        self.can_spare(node.index, &refusal("the majority needs it"))
    }

    /// Does the leader say that it can commit without this slot? `refusal` starts the error.
    pub(super) fn can_spare(&self, slot: usize, refusal: &str) -> Gate {
        let timeout = self.goal.majority_timeout;
        let others = (0..self.goal.inventory.nodes.len()).filter(|&other| other != slot);
        let Some((leader, verdicts)) = self.leader() else {
            let problems = self.problems(&Vec::from_iter(others.map(Target::Node)));
            let conclusion = match has_no_majority(self.hosts) {
                true => format!("{refusal}; see {MAJORITY_DOWN}"),
                false => format!("only the leader knows whether the majority needs slot {slot}"),
            };
            return block(problems, timeout, conclusion);
        };
        if verdicts.has("spare", slot) || bug::IgnoresMajority.injected() {
            return Ok(());
        }
        let mut problems = vec![format!("the leader cannot commit without slot {slot}:")];
        let causes = |other| self.verdicts_on("unhealthy", other, &[leader.target]);
        problems.extend(others.flat_map(causes));
        let conclusion = format!("{refusal}; repair or replace the nodes above first");
        block(problems, timeout, conclusion)
    }

    /// May this gateway stop? If it has *spares*, one must be ready. A spare is another gateway with
    /// the same credential, where neither listens only on loopback, so that callers can fail over.
    pub(super) fn may_stop_gateway(&mut self, gateway: Host<'_>) -> Gate {
        let (lines, timeout) = (&self.goal.inventory.gateways, self.goal.majority_timeout);
        let refusal = |reason| format!("{gateway} was not changed because {reason}");
        match self.status(gateway.target) {
            _ if matches!(self.goal.operation, Operation::Rollback) => return Ok(()),
            Status::Down(_) => return Ok(()),
            Status::Unknown(_) => {
                let reason = "it may be serving; if it hangs, run systemctl stop ticketing-gateway \
                              on its host";
                return block(self.unready(&[gateway.target]), timeout, refusal(reason));
            }
            Status::Serving => {}
        }
        for flag in ["--listen", "--rooms-listen"] {
            let own = gateway.index;
            let is_shared =
                |index| (self.listener(index, flag)).is_some_and(|at| !at.host.is_loopback());
            let is_spare = |&other: &usize| {
                let is_alike = lines[other].credential == lines[own].credential;
                other != own && is_alike && is_shared(other) && is_shared(own)
            };
            let spares = Vec::from_iter((0..lines.len()).filter(is_spare).map(Target::Gateway));
            let problems = self.unready(&spares);
            if problems.len() == spares.len() {
                let reason = "no other gateway would serve its callers; repair those above, or \
                              remove them from the inventory";
                require(problems, timeout, refusal(reason))?;
            }
            if spares.is_empty() && flag == "--rooms-listen" && gateway.flag(flag).is_some() {
                self.warn(format!(
                    "warning: any visitors of {gateway} get 503 while it restarts; give each proxy \
                     two gateways whose rooms= is not on loopback, or set rooms=off"
                ));
            }
        }
        Ok(())
    }

    /// Until its restart, a gateway may have other addresses than the inventory.
    fn listener(&self, index: usize, flag: &str) -> Option<Address> {
        let line = &self.goal.inventory.gateways[index];
        match self.host(Target::Gateway(index)) {
            Some(host) if host.process.is_some() => host.flag(flag)?.parse().ok(),
            _ if flag == "--listen" => Some(line.listen.clone()),
            _ => line.rooms.clone(),
        }
    }
}
