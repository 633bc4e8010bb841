//! `make rolling-restart`, `make upgrade` and `make rollback`.
//!
//! Nodes that are down restart first, because a majority may need them, then unhealthy ones, and the
//! leader last. Gateways follow the nodes, but precede them in a rollback, and while they
//! [switch to their own credential](super::gateway_switch).

use super::deploy::Install;
use super::{Host, Planner, refuse_if_any, require};
use crate::goal::Operation;
use crate::layout::{PREVIOUS, Service};
use crate::step::{Admin, Change, Check, Step};
use crate::{Result, bail};

impl<'a> Planner<'a> {
    pub(super) fn roll(&mut self) -> Result {
        let is_rollback = matches!(self.goal.operation, Operation::Rollback);
        let is_upgrade = matches!(self.goal.operation, Operation::Upgrade(..));
        // Without a version, each target restarts with its own. A rollback would return to `fallback`.
        let (version, fallback) = match &self.goal.operation {
            Operation::Upgrade(version, _) => {
                refuse_if_any(self.unmet(&self.active()))?;
                (Some(version.as_str()), self.fallback(version))
            }
            Operation::Rollback => {
                let none = "there is no previous version to roll back to; install one with make \
                            upgrade BINARY=PATH";
                let previous = self.previous_version().ok_or(none)?;
                if let Some(named) = self.named_version().filter(|&named| named != previous) {
                    bail!(
                        "BINARY is {named}, but the previous binary is {previous}; name that one, or \
                         install another with make upgrade"
                    );
                }
                (Some(previous), None)
            }
            _ => (None, None),
        };
        if let Some(version) = version {
            self.check_compatibility(version)?;
            if is_upgrade && !self.has_steps() {
                self.prepare_gateway_switch()?;
            }
            if self.has_steps() {
                return Ok(());
            }
            self.record_checksum(version);
        }
        for (host, version) in self.active().into_iter().zip(version.into_iter().cycle()) {
            // A gateway's host may just have got the binary for its node.
            self.observe();
            self.change(host, self.copy_binary(host, version)?);
        }

        let gateways_go_first = self.gateways_go_first();
        // A binary that cannot read the nodes' data must be refused before a gateway stops too.
        self.check_starts(version);
        if is_upgrade {
            self.write_gateway_credentials()?;
        }
        if !gateways_go_first {
            self.roll_nodes(version, fallback);
        }
        for (host, version) in self.due(self.gateways_in_order(), version) {
            self.await_turn(host);
            if is_upgrade && gateways_go_first {
                self.link_fallback(fallback);
            }
            self.restart_gateway(host, version);
        }
        self.await_restarted_gateways();
        if gateways_go_first {
            self.roll_nodes(version, fallback);
        }
        // A rerun has no gateway left to restart, but must not pass while one is still failing.
        let hosts = if is_rollback {
            self.nodes()
        } else {
            self.active()
        };
        self.gate(self.is_healthy(&hosts));

        if is_upgrade {
            self.link_fallback(fallback);
            self.remove_binaries([version, fallback]);
        }
        self.plan.summary.extend(self.outdated_hosts());
        let is_stale = |own: &Install<'_>| !own.host.file_changes(&own.files).is_empty();
        let is_stale_gateway = |&host: &Host<'_>| {
            let changes = self.gateway_changes(host, host.version().unwrap_or_default());
            changes.is_ok_and(|changes| !changes.is_empty())
        };
        if self.installs(&self.goal.inventory).iter().any(is_stale)
            || self.gateways().iter().any(is_stale_gateway)
        {
            let sources = "the inventory, the state directory or this release";
            let command = self.goal.make("deploy");
            self.advise(format!(
                "{sources} has changes that the hosts lack; run {command}"
            ));
        }
        Ok(())
    }

    fn gateways_go_first(&self) -> bool {
        let is_ready = |gateway: Host<'_>| self.has_restarted(gateway) || self.is_serving(gateway);
        let is_wanted = match self.goal.operation {
            // A gateway that is not ready must not hold up the rollback of the nodes.
            Operation::Rollback => self.gateways().into_iter().all(is_ready),
            Operation::Upgrade(..) => self.is_switching_gateways(),
            _ => false,
        };
        is_wanted
            && self.leader().is_some()
            && self.restarts().all(|(target, _)| target.is_gateway())
    }

    /// The targets that have yet to restart, each with its version.
    fn due(&self, hosts: Vec<Host<'a>>, version: Option<&'a str>) -> Vec<(Host<'a>, &'a str)> {
        let due = |host: Host<'a>| match version {
            _ if self.has_restarted(host) => None,
            _ if host.is_restart_due() => Some((host, version.or(host.version())?)),
            Some(_) if host.version() == version && host.running_version() == version => None,
            _ => Some((host, version.or(host.version())?)),
        };
        hosts.into_iter().filter_map(due).collect()
    }

    /// Checks all remaining nodes before each restart, so that the run stops as early as it can.
    fn check_starts(&mut self, version: Option<&'a str>) {
        let is_restart = |step: &Step| matches!(step, Step::Change(_, Change::Restart { .. }));
        let recent = self.progress.done.rsplit(is_restart).next();
        for (node, version) in self.due(self.nodes(), version) {
            let check = Step::Check(node.target, Check::Start(version.to_owned(), Vec::new()));
            if !recent.unwrap_or_default().contains(&check) {
                self.step(check);
            }
        }
    }

    fn roll_nodes(&mut self, version: Option<&'a str>, fallback: Option<&str>) {
        let leader = self.leader().map(|(leader, _)| leader.target);
        let mut due = self.due(self.nodes(), version);
        due.sort_by_cached_key(|&(node, _)| {
            let is_healthy = self.problems(&[node.target]).is_empty();
            (!self.is_down(node), is_healthy, Some(node.target) == leader)
        });

        self.reach_leader();
        for (node, version) in due {
            let (version, was_down) = (version.to_owned(), self.is_down(node));
            // A node that was down may become healthy only with the others that are down.
            if !was_down || self.restarts().any(|(_, was_down)| !was_down) {
                self.await_restarted_nodes();
            }
            self.gate(self.may_stop(node));
            self.link_fallback(fallback);
            if Some(node.target) == leader {
                self.change(node, [Change::Admin(self.transfer_from(node))]);
                self.observe();
            }
            self.change(node, [Change::Restart { version, was_down }]);
        }
        self.await_restarted_nodes();
    }

    /// Waits until a restart is certain, so that a refused upgrade leaves the rollback as it was.
    fn link_fallback(&mut self, fallback: Option<&str>) {
        for host in self.nodes() {
            self.change(
                host,
                fallback.and_then(|to| host.link(PREVIOUS, format!("versions/{to}"))),
            );
        }
        self.observe();
    }

    fn transfer_from(&self, leader: Host<'_>) -> Admin {
        let mut others = self.nodes().into_iter();
        match others.find(|&other| other.index != leader.index && !self.is_down(other)) {
            // A drain could choose a successor whose verdicts cannot be read.
            Some(other) if !self.progress.unreachable.is_empty() => Admin::TransferTo(other.index),
            _ => Admin::Drain,
        }
    }

    /// This includes a node that its restart has lost, and that is therefore skipped.
    fn await_restarted_nodes(&mut self) {
        let timeout = self.goal.healthy_timeout;
        for (target, _) in self.restarts().filter(|(target, _)| !target.is_gateway()) {
            let (name, seconds) = (self.goal.name(target), timeout.as_secs());
            let conclusion = format!(
                "{name} was restarted, but was not healthy within {seconds} s; see journalctl -u \
                 ticketing on its host. {}",
                self.remedy_after_restart()
            );
            self.gate(require(self.problems(&[target]), timeout, conclusion));
        }
        self.observe();
    }

    /// The advice for a node or a gateway that fails after its restart.
    pub(super) fn remedy_after_restart(&self) -> &'static str {
        match self.goal.operation {
            Operation::Upgrade(..) => "Fix the cause and rerun the command, or run make rollback",
            Operation::Rollback => {
                "Fix the cause and rerun the command, or install the newer binary again with make \
                 upgrade"
            }
            _ => "Fix the cause and rerun the command",
        }
    }

    fn remove_binaries(&mut self, kept: [Option<&str>; 2]) {
        for host in self.active() {
            // The other service on the host may have been skipped.
            let mut services = [Service::NODE, Service::GATEWAY].into_iter();
            let other = services.find(|&service| service != host.target.service());
            let linked = other.and_then(|other| host.linked_version(other.link));
            let mut unused = host.versions.clone();
            unused.retain(|old| !kept.contains(&Some(old)) && linked != Some(old));
            self.change(host, unused.into_iter().map(Change::RemoveBinary));
            self.observe();
        }
    }

    /// The most common target of the nodes' `previous` links. A reused host's may be missing or stale.
    pub(super) fn previous_version(&self) -> Option<&'a str> {
        let nodes = self.nodes().into_iter();
        let all = nodes.filter_map(|host| host.facts.linked_version(PREVIOUS));
        (all.clone()).max_by_key(|version| all.clone().filter(|other| other == version).count())
    }

    /// The last version other than `new` that all nodes ran, so a partial upgrade is never returned to.
    fn fallback(&self, new: &str) -> Option<&'a str> {
        let mut linked = self.nodes().into_iter().map(Host::version);
        let first = linked.next()?;
        let common = first.filter(|&version| version != new && linked.all(|other| other == first));
        common.or_else(|| self.previous_version())
    }
}
