//! `make cluster-status`, and the summary that ends every run.

use std::time::Duration;

use ticketing_node::admin::health::Kind;

use super::health::Status;
use super::{Cluster, Host, PlanBuilder, binaries, data, require_none, serial, skip};
use crate::facts::Role;
use crate::goal::Target;
use crate::step::Check;

/// Shows the leader's status, and fails at once if any target is unhealthy, outdated or lost.
pub(super) fn plan(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) {
    let health = &cluster.health;
    if let Some(leader) = health.leader() {
        plan.check(leader.host, Check::ShowStatus);
    }
    let targets = cluster.goal.targets();
    let mut problems = health.reasons_not_healthy(&targets);
    problems.extend(serial::revoked::outdated_hosts(cluster));
    for node in &cluster.state.slots {
        if let Some(loss) = data::loss(cluster, node) {
            problems.push(format!(
                "{}: {loss}",
                cluster.goal.name(Target::Node(node.slot))
            ));
        }
        // Only this command fails for different settings. They must not stop the restart that repairs them.
        problems.extend(health.reported_problems(node.slot, &targets, |problem| {
            problem.kind == Kind::SettingsDiffer
        }));
    }
    for host in cluster.active_hosts() {
        if skip::is_installed(cluster, host) && !binaries::can_start(host) {
            problems.push(format!(
                "{host} would not start again, because its binary is missing or damaged; run make deploy or make \
                 rolling-restart"
            ));
        }
    }
    plan.gate(require_none(
        problems,
        Duration::ZERO,
        "not known to be healthy",
    ));
}

/// One line for each target of the inventory.
pub(super) fn summary(cluster: &Cluster<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for &target in cluster.hosts.keys() {
        if cluster.skipped.contains(&target) {
            lines.push(format!("{}: skipped", cluster.goal.name(target)));
        } else if target != Target::OldNode {
            lines.push(summary_line(cluster, target));
        }
    }
    lines
}

/// The target's state and its binary, and for a gateway its URLs.
fn summary_line(cluster: &Cluster<'_>, target: Target) -> String {
    let goal = cluster.goal;
    let role = cluster.health.report(target).map(|report| report.role);
    let state = match (role, cluster.health.status(target)) {
        (Some(Role::Leader), _) => "leader",
        (Some(Role::Follower), _) => "follower",
        (Some(Role::Leaderless), _) => "without a leader",
        (None, Status::Unknown(_)) => "unknown",
        (None, _) if !target.is_gateway() => "not responding",
        (None, Status::Serving) => "ready",
        (None, Status::Down(_)) => "not ready",
    };
    let version = cluster
        .host(target)
        .and_then(Host::version)
        .unwrap_or("unknown");
    let mut line = format!("{}: {state}, binary {version}", goal.name(target));
    if let Target::Gateway(index) = target {
        let gateway = &goal.inventory.gateways[index];
        let scheme = if goal.inventory.is_cleartext {
            "http"
        } else {
            "https"
        };
        line += &format!(", {scheme}://{}", gateway.listen);
        if let Some(rooms) = &gateway.rooms {
            line += &format!(", rooms on {scheme}://{rooms}");
        }
    }
    line
}
