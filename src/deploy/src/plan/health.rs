//! Which nodes and gateways serve. The nodes judge their health; this module decides whose report to believe.

use std::collections::BTreeSet;
use std::time::Duration;

use ticketing_node::admin::health::{HealthProblem, Severity};
use ticketing_raftlog::ClusterId;

use super::cluster::targets_of;
use super::{Gate, Host, Hosts, require_none};
use crate::bug;
use crate::facts::{Process, Report, Response, Role};
use crate::goal::{Goal, Target};

/// An election takes under a second, so a cluster without a leader for this long is down.
const OUTAGE_MIN: Duration = Duration::from_secs(10);

pub(super) struct Health<'a> {
    pub goal: &'a Goal,
    pub hosts: &'a Hosts,
    /// `None` until the cluster exists.
    pub cluster_id: Option<ClusterId>,
    /// For how long the cluster has had no majority.
    pub outage: Duration,
}

/// Each string continues a sentence that starts with the target's name.
pub(super) enum Status {
    Serving,
    /// There is evidence that it does not serve.
    Down(String),
    /// A check failed, or the evidence is not conclusive.
    Unknown(String),
}

/// A node's connection to the leader, as the leader sees it.
#[derive(PartialEq)]
enum Link {
    Up,
    /// Also for a node that is no member, such as a replaced one.
    Down,
    /// The leader is unknown, or the host has no node.
    Unknown,
}

#[derive(Clone, Copy)]
pub(super) struct Leader<'a> {
    pub host: Host<'a>,
    pub report: &'a Report,
}

/// Whether a majority of the nodes is known to be stopped or without a leader.
pub(crate) fn has_no_majority(hosts: &Hosts) -> bool {
    let mut node_count = 0;
    let mut out_count = 0;
    for (target, facts) in hosts {
        if !matches!(target, Target::Node(_)) {
            continue;
        }
        node_count += 1;
        if let Ok(facts) = facts {
            let is_leaderless = facts
                .report()
                .is_some_and(|report| report.role == Role::Leaderless);
            out_count += usize::from(facts.process.is_none() || is_leaderless);
        }
    }
    2 * out_count > node_count
}

impl<'a> Health<'a> {
    /// Whether the target serves, as far as its own host and the leader show.
    pub fn status(&self, target: Target) -> Status {
        if let Err(error) = &self.hosts[&target] {
            return Status::Unknown(format!("cannot be queried: {error}"));
        }
        let host = Host::find(self.goal, self.hosts, target).expect("the target has facts");
        let Some(process) = &host.process else {
            return self.status_without_process(host);
        };
        match self.link_to_leader(host) {
            Link::Down => Status::Down("is not connected to the leader".into()),
            Link::Up if process.response.is_ok() => Status::Serving,
            Link::Unknown if self.is_outage() && host.config.is_some() => {
                Status::Down("is not responding".into())
            }
            Link::Up | Link::Unknown => status_by_response(host, process),
        }
    }

    /// A target without a process is down, unless the leader is connected to its node all the same.
    fn status_without_process(&self, host: Host<'_>) -> Status {
        if host.target.is_gateway() {
            Status::Down("is not ready: it is not running".into())
        } else if self.link_to_leader(host) == Link::Up {
            Status::Unknown(
                "is stopped, but the leader is connected to it; look for a copy of the host".into(),
            )
        } else {
            Status::Down("is not running".into())
        }
    }

    fn link_to_leader(&self, host: Host<'_>) -> Link {
        let (Some(origin), Some(leader)) = (host.live_origin(), self.leader()) else {
            return Link::Unknown;
        };
        match leader.report.peer(origin.node_id) {
            Some(peer) if peer.is_connected => Link::Up,
            _ => Link::Down,
        }
    }

    /// Whether the cluster has been without a leader for too long for an election to explain it.
    fn is_outage(&self) -> bool {
        self.outage >= OUTAGE_MIN
            || (bug::ElectionIsOutage.injected() && has_no_majority(self.hosts))
    }

    pub fn is_down(&self, host: Host<'_>) -> bool {
        matches!(self.status(host.target), Status::Down(_))
    }

    pub fn is_serving(&self, host: Host<'_>) -> bool {
        matches!(self.status(host.target), Status::Serving)
    }

    /// The report of the target's node. Ignores a node of another cluster.
    pub fn report(&self, target: Target) -> Option<&'a Report> {
        let facts = self.hosts.get(&target)?.as_ref().ok()?;
        let found_id = facts.live_origin()?.cluster_id;
        let is_own = self.cluster_id.is_none_or(|id| id == found_id);
        facts.report().filter(|_| is_own)
    }

    /// Returns `None` unless exactly one node says that it leads. Two targets may share that node.
    pub fn leader(&self) -> Option<Leader<'a>> {
        let mut found: Option<Leader<'a>> = None;
        for host in Host::all(self.goal, self.hosts) {
            let Some(report) = self
                .report(host.target)
                .filter(|report| report.role == Role::Leader)
            else {
                continue;
            };
            match found {
                None => found = Some(Leader { host, report }),
                Some(first) if first.host.live_origin() == host.live_origin() => {}
                Some(_) => return None,
            }
        }
        found
    }

    /// The slot in which the host's node votes, according to the leader.
    pub fn voting_slot(&self, host: Host<'_>) -> Option<usize> {
        let node_id = host.live_origin()?.node_id;
        self.leader()?.report.peer(node_id)?.slot
    }

    /// One line for each problem of the slot that one of the `observers` reports, if it `is_wanted`.
    pub fn reported_problems(
        &self,
        slot: usize,
        observers: &[Target],
        is_wanted: fn(&HealthProblem) -> bool,
    ) -> Vec<String> {
        let name = self.goal.name(Target::Node(slot));
        let mut lines = BTreeSet::new();
        for report in observers
            .iter()
            .filter_map(|&observer| self.report(observer))
        {
            let problems = report
                .problems_of(slot)
                .filter(|problem| is_wanted(problem));
            lines.extend(problems.map(|problem| problem.describe(&name)));
        }
        Vec::from_iter(lines)
    }

    /// One line for each of these targets that is not known to serve.
    pub fn reasons_not_serving(&self, targets: &[Target]) -> Vec<String> {
        let mut lines = Vec::new();
        for &target in targets {
            if let Status::Down(reason) | Status::Unknown(reason) = self.status(target) {
                lines.push(format!("{} {reason}", self.goal.name(target)));
            }
        }
        lines
    }

    /// Returns nothing only if these targets are known to be healthy, and there is a leader. Only they and the leader
    /// count as observers, because a partitioned node reports all others as unreachable.
    pub fn reasons_not_healthy(&self, targets: &[Target]) -> Vec<String> {
        let leader = self.leader();
        let mut subjects = targets.to_vec();
        let mut observers = targets.to_vec();
        match leader {
            Some(leader) => observers.push(leader.host.target),
            // Any node that cannot be queried may be the leader.
            None => subjects.extend(
                self.hidden_nodes()
                    .into_iter()
                    .filter(|node| !targets.contains(node)),
            ),
        }
        let mut problems = Vec::new();
        for target in subjects {
            problems.extend(self.reasons_for_target(target, &observers));
        }
        problems.dedup();
        match leader {
            Some(_) => {}
            None if has_no_majority(self.hosts) => {
                problems.push("the cluster has no leader".into())
            }
            None => problems.push("the leader is unknown".into()),
        }
        problems
    }

    /// Why one target is not known to be healthy, and then the connection errors that may explain it.
    fn reasons_for_target(&self, target: Target, observers: &[Target]) -> Vec<String> {
        let has_leader = self.leader().is_some();
        let mut problems = Vec::new();
        // Without a leader, a node's own report says more than its status.
        if has_leader || self.report(target).is_none() {
            problems.extend(self.reasons_not_serving(&[target]));
        }
        if let Target::Node(slot) = target {
            problems.extend(self.reported_problems(slot, observers, is_unhealthy));
        }
        if !problems.is_empty() || !has_leader {
            problems.extend(self.connection_errors(target));
        }
        problems
    }

    /// One line for each voter that the target's node has failed to connect to.
    fn connection_errors(&self, target: Target) -> Vec<String> {
        let Some(report) = self.report(target) else {
            return Vec::new();
        };
        let name = self.goal.name(target);
        let disconnected =
            (report.peers.iter()).filter(|peer| peer.slot.is_some() && !peer.is_connected);
        let errors = disconnected.filter_map(|peer| peer.last_error.as_ref());
        errors
            .map(|error| format!("{name} cannot reach {error}"))
            .collect()
    }

    /// A gate that is open once these hosts are healthy and there is a leader.
    pub fn are_healthy(&self, hosts: &[Host<'_>]) -> Gate {
        let timeout = self.goal.healthy_timeout;
        let conclusion = format!(
            "not healthy within {} s; see journalctl -u 'ticketing*' on the host",
            timeout.as_secs()
        );
        require_none(
            self.reasons_not_healthy(&targets_of(hosts)),
            timeout,
            conclusion,
        )
    }

    /// The nodes that may be running, but have given no report.
    pub fn hidden_nodes(&self) -> Vec<Target> {
        let is_known_stopped = |target: &Target| {
            let host = Host::find(self.goal, self.hosts, *target);
            host.is_some_and(|host| host.process.is_none())
        };
        let mut targets = self.goal.targets();
        targets.retain(|&target| !target.is_gateway() && self.report(target).is_none());
        targets.retain(|target| !is_known_stopped(target));
        targets
    }
}

/// Whether no other node should stop while a node has this problem.
pub(super) fn is_unhealthy(problem: &HealthProblem) -> bool {
    problem.severity >= Severity::Unhealthy
}

/// The status of a process about which the leader gives no evidence.
fn status_by_response(host: Host<'_>, process: &Process) -> Status {
    match &process.response {
        Ok(Response::GatewayReady) => Status::Serving,
        Ok(Response::GatewayNotReady(reason)) => Status::Down(format!("is not ready: {reason}")),
        Ok(Response::Node(_)) => Status::Unknown("may be electing a leader".into()),
        Err(error) if bug::UnknownIsDown.injected() => Status::Down(error.to_string()),
        // The query uses the new token or certificate, which the process has yet to load.
        Err(_) if host.is_reload_due() => Status::Unknown(
            "cannot be queried, and has an unfinished deployment; run make deploy".into(),
        ),
        Err(error) => Status::Unknown(format!("cannot be queried: {error}")),
    }
}
