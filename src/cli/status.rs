//! `ticketing status`

mod verdicts;

use std::cmp::Reverse;

use ticketing_node::admin::health::{Kind, Severity};
use ticketing_node::admin::{MemberStatus, NodeStatus};

use super::Failure;
use super::admin::{Endpoint, Nodes, statuses};
use super::output::{Format, Output};
use crate::table;
use crate::table::Column::{Left, Right};

/// Show each member's role, indexes, lag, version, address and problems, and the lock counts.
///
/// Exits with code 1 if there is no leader. The JSON is an object, or an array if --admin lists
/// several nodes.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    nodes: Nodes,
    #[command(flatten)]
    format: Format,
    /// Print one node's verdicts on the health of its cluster, for scripts that restart nodes. Exits
    /// with code 0 if the node replies.
    #[arg(long, conflicts_with = "json")]
    verdicts: bool,
}

pub(super) fn run(args: &Args) -> Result<(), Failure> {
    let endpoints = args.nodes.endpoints()?;
    let output = args.format.open()?;
    // A directory also lists replaced nodes and those on other hosts, so one reply is enough.
    if endpoints.len() > 1 && args.nodes.dir.is_none() && !args.verdicts {
        return show_each(&output, &endpoints);
    }
    let mut replies = Vec::from_iter(endpoints.iter().zip(statuses(&endpoints)));
    replies.sort_by_key(|(_, status)| {
        Reverse(
            status
                .as_ref()
                .ok()
                .map(|it| (it.is_leader(), it.connected_peers().count())),
        )
    });
    let (endpoint, status) = replies.swap_remove(0);
    let report = Report::collect(endpoint, status?);
    if args.verdicts {
        let single = || Failure::bad_usage("--verdicts needs a cluster; omit it for a single node");
        let cluster = report.status.cluster.as_ref().ok_or_else(single)?;
        outln!("{}", verdicts::lines(&report.status, cluster).join("\n"));
        return Ok(());
    }
    output.json(&report.status);
    output.text(|| report.print());
    require_leader(&[report.status])
}

fn require_leader(statuses: &[NodeStatus]) -> Result<(), Failure> {
    if statuses.iter().any(NodeStatus::knows_leader) {
        return Ok(());
    }
    let is_blocked = |status: &&NodeStatus| {
        (status.health().iter()).any(|problem| problem.kind == Kind::Blocked)
    };
    let explainer = statuses.iter().find(is_blocked).unwrap_or(&statuses[0]);
    Err(Failure::failed(format!(
        "no leader is known, so no locks can be granted; {}",
        explainer.remedy_without_leader()
    )))
}

fn show_each(output: &Output, endpoints: &[Endpoint]) -> Result<(), Failure> {
    let mut shown = Vec::new();
    for (endpoint, status) in endpoints.iter().zip(statuses(endpoints)) {
        match status.map(|status| Report::collect(endpoint, status)) {
            Ok(report) => {
                output.text(|| {
                    let gap = if shown.is_empty() { "" } else { "\n" };
                    outln!("{gap}{}", endpoint.name());
                    report.print();
                });
                shown.push(report.status);
            }
            Err(failure) => ticketing_console::report(format_args!("ticketing: {failure}")),
        }
    }
    if !shown.is_empty() {
        output.json(&shown);
    }
    match endpoints.len() - shown.len() {
        0 => require_leader(&shown),
        failed => Err(Failure::failed(format!(
            "{failed} of {} nodes did not report a status",
            endpoints.len()
        ))),
    }
}

/// One node's status, with its members and its problems completed from its peers' statuses.
struct Report {
    status: NodeStatus,
    /// Only the leader has wait queues.
    waiting: u64,
    /// Why peers did not report their statuses.
    peer_errors: Vec<String>,
}

impl Report {
    fn collect(endpoint: &Endpoint, status: NodeStatus) -> Self {
        let (names, peers): (Vec<_>, Vec<_>) = status
            .connected_peers()
            .map(|it| (it.name(), endpoint.peer(it)))
            .unzip();
        let mut report = Self {
            peer_errors: Vec::new(),
            waiting: status.waiting,
            status,
        };
        for (name, peer) in names.iter().zip(statuses(&peers)) {
            match peer {
                Ok(peer) => report.merge(&peer),
                Err(failure) => report.peer_errors.push(format!("{name}: {failure}")),
            }
        }
        report
    }

    fn merge(&mut self, peer: &NodeStatus) {
        self.waiting += peer.waiting;
        self.merge_problems(peer);
        for member in &mut self.status.members {
            match peer.members.iter().find(|it| it.node_id == member.node_id) {
                Some(own) if own.is_self => {
                    member.term = own.term;
                    member.commit_index = own.commit_index;
                    member.applied_index = own.applied_index;
                    member.synced_index = own.synced_index;
                }
                Some(seen) if peer.is_leader() => {
                    member.synced_index = member.synced_index.or(seen.synced_index);
                    member.lag = seen.lag;
                    member.last_contact_ms = seen.last_contact_ms;
                }
                _ => {}
            }
        }
    }

    /// A partitioned node reports all others as unreachable, so only the leader is believed about other members.
    fn merge_problems(&mut self, peer: &NodeStatus) {
        let mut health = self.status.health();
        let peer_health = peer.health();
        for member in &peer.members {
            if !member.is_self && !peer.is_leader() {
                continue;
            }
            for fact in peer.problems_of(member) {
                if !self.status.problems.contains(fact) {
                    self.status.problems.push(fact.clone());
                }
            }
            for problem in &peer_health {
                let is_about_member = problem.subject.node_id == member.node_id;
                if is_about_member && !problem.kind.is_momentary() && !health.contains(problem) {
                    health.push(problem.clone());
                }
            }
        }
        self.status.health = Some(health);
    }

    fn print(&self) {
        print_summary(&self.status, self.waiting);
        print_members(&self.status);
        for problem in self.status.health() {
            match problem.severity {
                Severity::Warning => outln!("warning: {problem}"),
                _ => outln!("{problem}"),
            }
        }
        for error in &self.peer_errors {
            outln!("warning: {error}");
        }
    }
}

fn print_summary(status: &NodeStatus, waiting: u64) {
    // The line shows the phase anyway.
    let is_degraded = (status.health().iter())
        .any(|problem| problem.severity > Severity::Warning && problem.kind != Kind::NotServing);
    outln!(
        "ticketing {} · {} · {} · {}{} · {} shard{}",
        status.version,
        status.mode,
        status.durability,
        status.phase,
        if is_degraded { ", degraded" } else { "" },
        status.shards,
        if status.shards == 1 { "" } else { "s" }
    );
    if let Some(placement) = status.placement.summary() {
        outln!("{placement}");
    }
    outln!(
        "locks held {} · waiting {} · connections {}",
        status.locks_held,
        waiting,
        status.connections
    );
    if let Some(cluster) = &status.cluster {
        outln!(
            "cluster {} · this node is slot {} · leader {}",
            cluster.cluster_id,
            cluster.slot,
            match cluster.leader_slot {
                Some(slot) => format!("slot {slot}"),
                None => "unknown".to_owned(),
            }
        );
    }
}

fn print_members(status: &NodeStatus) {
    let columns = [
        Left("slot"),
        Left("node id"),
        Left("role"),
        Right("term"),
        Right("committed"),
        Right("applied"),
        Right("synced"),
        Right("lag"),
        Right("last seen"),
        Left("version"),
        Left("address"),
    ];
    let rows = Vec::from_iter(status.members.iter().map(member_row));
    for line in table::render(columns, &rows).lines() {
        outln!("{line}");
    }
    for member in &status.members {
        if let Some(error) = &member.last_error {
            outln!("{} is unreachable at {error}", member.name());
        }
    }
}

fn member_row(member: &MemberStatus) -> [String; 11] {
    [
        or_dash(member.slot),
        member.node_id.clone(),
        member.role.clone(),
        or_dash(member.term),
        or_dash(member.commit_index),
        or_dash(member.applied_index),
        or_dash(member.synced_index),
        or_dash(member.lag.or((member.role == "leader").then_some(0))),
        match (member.is_self, member.last_contact_ms) {
            (true, _) => "self".to_owned(),
            (false, Some(ms)) => format!("{ms} ms"),
            (false, None) if member.is_connected => "connected".to_owned(),
            (false, None) => "offline".to_owned(),
        },
        or_dash(member.version.as_ref()),
        or_dash(member.address.as_ref()),
    ]
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}
