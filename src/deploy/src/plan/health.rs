//! Which nodes and gateways serve. Each host's binary judges health; this module selects its verdicts.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Gate, Host, Hosts, Planner, require};
use crate::facts::{Reply, Role, Verdicts};
use crate::goal::Target;
use crate::step::{Admin, Change, Check};
use crate::{Result, bug};

/// An election takes under a second, so a cluster without a leader for this long is down.
const OUTAGE_MIN: Duration = Duration::from_secs(10);

/// Each string continues a sentence that starts with the target's name.
pub(super) enum Status {
    Serving,
    /// There is evidence that it does not serve.
    Down(String),
    /// A check failed, or the evidence is not conclusive.
    Unknown(String),
}

/// Whether a majority of the nodes is known to be stopped or without a leader.
pub(crate) fn has_no_majority(hosts: &Hosts) -> bool {
    let nodes = hosts.range(..Target::OldNode).map(|(_, facts)| facts);
    let out = nodes.clone().flatten().filter(|facts| {
        facts.process.is_none() || facts.verdicts().map(|own| own.role) == Some(Role::Leaderless)
    });
    2 * out.count() > nodes.count()
}

impl<'a> Planner<'a> {
    pub(super) fn status(&self, target: Target) -> Status {
        use Status::{Down, Serving, Unknown};
        let facts = match &self.hosts[&target] {
            Ok(facts) => facts,
            Err(error) => return Unknown(format!("cannot be queried: {error}")),
        };
        // A node that is no member, such as a replaced one, counts as disconnected.
        let is_connected = (self.leader().zip(facts.live_origin()))
            .map(|((_, leader), own)| leader.peer(own.node_id).is_some_and(|own| own.is_connected));
        let is_outage = self.progress.outage >= OUTAGE_MIN
            || (bug::ElectionIsOutage.injected() && has_no_majority(self.hosts));
        let is_copied =
            "is stopped, but the leader is connected to it; look for a copy of the host";
        match (facts.process.as_ref().map(|own| &own.reply), is_connected) {
            (Some(Ok(Reply::Gateway(Ok(())))), _) => Serving,
            (Some(Ok(Reply::Gateway(Err(reason)))), _) => Down(format!("is not ready: {reason}")),
            (None, _) if target.is_gateway() => Down("is not ready: it is not running".into()),
            (None, Some(true)) => Unknown(is_copied.into()),
            (None, _) => Down("is not running".into()),
            (_, Some(false)) => Down("is not connected to the leader".into()),
            (_, None) if is_outage && facts.config.is_some() => Down("is not responding".into()),
            (Some(Ok(_)), Some(true)) => Serving,
            (Some(Ok(_)), None) => Unknown("may be electing a leader".into()),
            (Some(Err(error)), _) if bug::UnknownIsDown.injected() => Down(error.clone()),
            // The query uses the new token or certificate, which the process has yet to load.
            (Some(Err(_)), _) if facts.files.contains_key(&target.service().reload_marker()) => {
                Unknown(
                    "cannot be queried, and has an unfinished deployment; run make deploy".into(),
                )
            }
            (Some(Err(error)), _) => Unknown(format!("cannot be queried: {error}")),
        }
    }

    pub(super) fn is_down(&self, host: Host<'_>) -> bool {
        matches!(self.status(host.target), Status::Down(_))
    }

    pub(super) fn is_serving(&self, host: Host<'_>) -> bool {
        matches!(self.status(host.target), Status::Serving)
    }

    /// Ignores a node of another cluster.
    pub(super) fn verdicts(&self, target: Target) -> Option<&'a Verdicts> {
        let facts = self.host(target)?.facts;
        let found = facts.live_origin()?.cluster_id;
        (facts.verdicts()).filter(|_| self.state.cluster_id().is_none_or(|own| own == found))
    }

    /// Returns `None` unless exactly one node says that it leads. Two targets may share a node.
    pub(super) fn leader(&self) -> Option<(Host<'a>, &'a Verdicts)> {
        let all = (self.hosts.keys()).filter_map(|&own| self.host(own).zip(self.verdicts(own)));
        let mut leaders = all.filter(|(_, verdicts)| verdicts.role == Role::Leader);
        let first = leaders.next()?;
        let is_alone = leaders.all(|(other, _)| other.live_origin() == first.0.live_origin());
        is_alone.then_some(first)
    }

    /// The slot in which the host's node votes, according to the leader.
    pub(super) fn voting_slot(&self, host: Host<'_>) -> Option<usize> {
        self.leader()?.1.peer(host.live_origin()?.node_id)?.slot
    }

    /// The observers' messages about a slot.
    pub(super) fn verdicts_on(&self, kind: &str, slot: usize, observers: &[Target]) -> Vec<String> {
        let all = observers.iter().filter_map(|&own| self.verdicts(own));
        let details = BTreeSet::from_iter(all.flat_map(|verdicts| verdicts.details(kind, slot)));
        let named = |detail: &str| match detail.strip_prefix(&format!("slot {slot}")) {
            Some(rest) => self.goal.name(Target::Node(slot)) + rest,
            None => detail.to_owned(),
        };
        details.into_iter().map(named).collect()
    }

    /// One line for each of these targets that is not known to serve.
    pub(super) fn unready(&self, targets: &[Target]) -> Vec<String> {
        let problem = |&target| match self.status(target) {
            Status::Serving => None,
            Status::Down(why) | Status::Unknown(why) => {
                Some(format!("{} {why}", self.goal.name(target)))
            }
        };
        targets.iter().filter_map(problem).collect()
    }

    /// Returns nothing only if these targets are known to be healthy, and there is a leader. Only they
    /// and the leader count as observers, because a partitioned node reports all others as unreachable.
    pub(super) fn problems(&self, targets: &[Target]) -> Vec<String> {
        let (leader, mut problems) = (self.leader().map(|(host, _)| host.target), Vec::new());
        let observers = [targets, leader.as_slice()].concat();
        // Any node that cannot be queried may be the leader.
        let mut hidden = self.hidden_nodes();
        hidden.retain(|target| leader.is_none() && !targets.contains(target));
        for &target in targets.iter().chain(&hidden) {
            let (verdicts, name) = (self.verdicts(target), self.goal.name(target));
            let mut own = self.unready(&[target]);
            own.retain(|_| verdicts.is_none() || leader.is_some());
            if let Target::Node(slot) = target {
                own.extend(self.verdicts_on("unhealthy", slot, &observers));
            }
            if let Some(verdicts) = verdicts.filter(|_| !own.is_empty() || leader.is_none()) {
                let peers = 0..self.goal.inventory.nodes.len();
                let errors = peers.flat_map(|peer| verdicts.details("disconnected", peer));
                let errors = errors.filter(|error| !error.is_empty());
                own.extend(errors.map(|error| format!("{name} cannot reach {error}")));
            }
            problems.append(&mut own);
        }
        problems.dedup();
        match leader {
            None if has_no_majority(self.hosts) => {
                problems.push("the cluster has no leader".into())
            }
            None => problems.push("the leader is unknown".into()),
            Some(_) => {}
        }
        problems
    }

    pub(super) fn is_healthy(&self, hosts: &[Host<'_>]) -> Gate {
        let problems = self.problems(&Vec::from_iter(hosts.iter().map(|host| host.target)));
        let (timeout, logs) = (self.goal.healthy_timeout, "journalctl -u 'ticketing*'");
        let seconds = timeout.as_secs();
        let conclusion = format!("not healthy within {seconds} s; see {logs} on the host");
        require(problems, timeout, conclusion)
    }

    /// The nodes that may be running, but cannot be queried.
    fn hidden_nodes(&self) -> Vec<Target> {
        let mut targets = self.goal.targets();
        targets.retain(|&target| !target.is_gateway() && self.verdicts(target).is_none());
        targets.retain(|&target| self.host(target).is_none_or(|host| host.process.is_some()));
        targets
    }

    /// Moves leadership to a node that can be queried, if the leader may be one that the run does without.
    pub(super) fn reach_leader(&mut self) {
        self.observe();
        let role = |node: &Host<'_>| Some(self.verdicts(node.target)?.role);
        let is_left = |&own: &Target| own == Target::OldNode || self.host(own).is_none();
        if self.leader().is_none()
            && self.hidden_nodes().iter().any(is_left)
            && let Some(node) =
                (self.nodes().into_iter()).find(|node| role(node) == Some(Role::Follower))
        {
            self.change(node, [Change::Admin(Admin::TransferTo(node.index))]);
        }
    }

    /// The target's line in the summary.
    pub(super) fn describe(&self, target: Target) -> Option<String> {
        let (name, inventory) = (self.goal.name(target), &self.goal.inventory);
        let role = self.verdicts(target).map(|verdicts| verdicts.role);
        let state = match (target, role, self.status(target)) {
            (Target::OldNode, ..) => return None,
            _ if self.skipped.contains(&target) => return Some(format!("{name}: skipped")),
            (_, Some(Role::Leader), _) => "leader",
            (_, Some(Role::Follower), _) => "follower",
            (_, Some(Role::Leaderless), _) => "without a leader",
            (_, _, Status::Unknown(_)) => "unknown",
            (Target::Node(_), ..) => "not responding",
            (_, _, Status::Serving) => "ready",
            (_, _, Status::Down(_)) => "not ready",
        };
        let version = self.host(target).and_then(Host::version);
        let mut line = format!("{name}: {state}, binary {}", version.unwrap_or("unknown"));
        let secure = if inventory.is_cleartext { "" } else { "s" };
        for (kind, address) in self.goal.listeners(target) {
            match kind {
                "listen" => line += &format!(", http{secure}://{address}"),
                "rooms" => line += &format!(", rooms on http{secure}://{address}"),
                _ => {}
            }
        }
        Some(line)
    }

    /// `make cluster-status`
    pub(super) fn report_status(&mut self) -> Result {
        if let Some((leader, _)) = self.leader() {
            self.check(leader, Check::ShowStatus);
        }
        let targets = self.goal.targets();
        let mut problems = [self.problems(&targets), self.outdated_hosts()].concat();
        for node in &self.state.slots {
            let name = self.goal.name(Target::Node(node.slot));
            problems.extend(self.loss(node).map(|reason| format!("{name}: {reason}")));
            // Elsewhere, different settings would stop the restart that repairs them.
            problems.extend(self.verdicts_on("differs", node.slot, &targets));
        }
        self.gate(require(problems, Duration::ZERO, "not known to be healthy"));
        Ok(())
    }
}
