//! `make rolling-restart`, `make upgrade` and `make rollback`.
//!
//! Nodes that are down restart first, because a majority may need them, then unhealthy ones, and the leader last.
//! Gateways follow the nodes, but precede them in a rollback, and while they
//! [switch to their own credential](super::gateways::switch).

use std::collections::BTreeSet;

use super::install::Install;
use super::preflight::{compatibility, requirements};
use super::serial::{Freshness, old_copy};
use super::{
    Cluster, Host, PlanBuilder, Refusal, binaries, gateways, require_none, safety, serial,
};
use crate::goal::{Goal, Operation};
use crate::layout::{self, PREVIOUS, Service};
use crate::step::{Admin, Change, Check, Step};

/// The binaries of one run.
#[derive(Clone, Copy, Default)]
struct Versions<'a> {
    /// `None` in a rolling restart, in which each target keeps its own.
    new: Option<&'a str>,
    /// In an upgrade, the one to which a later rollback would return.
    fallback: Option<&'a str>,
}

/// A target that has yet to restart, and the version with which it will.
#[derive(Clone, Copy)]
struct Due<'a> {
    host: Host<'a>,
    version: &'a str,
}

pub(super) fn plan(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) -> Result<(), Refusal> {
    let is_upgrade = matches!(cluster.goal.operation, Operation::Upgrade { .. });
    if is_upgrade {
        Refusal::if_any(requirements::unmet(cluster, &cluster.active_hosts()))?;
    }
    let versions = choose_versions(cluster)?;
    if let Some(new) = versions.new {
        compatibility::check(cluster, plan, new)?;
        if is_upgrade && !plan.has_steps() {
            gateways::switch::prepare(cluster, plan)?;
        }
        if plan.has_steps() {
            return Ok(());
        }
        binaries::record_checksum(cluster.goal, plan, new);
    }
    copy_binaries(cluster, plan, versions)?;
    // A binary that cannot read the nodes' data must be refused before a gateway stops too.
    check_starts(cluster, plan, versions);
    if is_upgrade {
        gateways::switch::write_credentials(cluster, plan)?;
    }

    if gateways_go_first(cluster) {
        restart_gateways(cluster, plan, versions);
        restart_nodes(cluster, plan, versions);
    } else {
        restart_nodes(cluster, plan, versions);
        restart_gateways(cluster, plan, versions);
    }
    // A rerun has no gateway left to restart, but must not pass while one is still failing.
    let must_be_healthy = match cluster.goal.operation {
        Operation::Rollback => cluster.active_nodes(),
        _ => cluster.active_hosts(),
    };
    plan.gate(cluster.health.are_healthy(&must_be_healthy));

    if is_upgrade {
        link_fallback(cluster, plan, versions);
        remove_unused_binaries(cluster, plan, versions);
    }
    advise(cluster, plan);
    Ok(())
}

/// Refuses a rollback without a previous version, and a `BINARY=` that a rollback or a restart would not use.
fn choose_versions<'a>(cluster: &Cluster<'a>) -> Result<Versions<'a>, Refusal> {
    let nodes = cluster.active_nodes();
    let named = binaries::named_version(cluster.goal).map(str::to_owned);
    match &cluster.goal.operation {
        Operation::Upgrade { version, .. } => Ok(Versions {
            new: Some(version),
            fallback: fallback(&nodes, version),
        }),
        Operation::Rollback => {
            let previous = binaries::previous_version(&nodes).ok_or(Refusal::NoPreviousVersion)?;
            if let Some(named) = named.filter(|named| named != previous) {
                let previous = previous.to_owned();
                return Err(Refusal::NotThePreviousBinary { named, previous });
            }
            Ok(Versions {
                new: Some(previous),
                fallback: None,
            })
        }
        _ => {
            let is_unused = |named: &String| {
                cluster
                    .active_hosts()
                    .iter()
                    .all(|host| host.known_version() != Some(named))
            };
            if let Some(named) = named.filter(is_unused) {
                let running = binaries::cluster_version(cluster)
                    .unwrap_or("another")
                    .to_owned();
                return Err(Refusal::NotTheRunningBinary { named, running });
            }
            if binaries::cluster_version(cluster).is_none() {
                return Err(Refusal::NoVersionLeft);
            }
            Ok(Versions::default())
        }
    }
}

/// The last version other than `new` that all nodes ran, so that a rollback never returns to a partial upgrade.
fn fallback<'a>(nodes: &[Host<'a>], new: &str) -> Option<&'a str> {
    let versions = BTreeSet::from_iter(nodes.iter().filter_map(|node| node.known_version()));
    match Vec::from_iter(versions)[..] {
        [common] if common != new => Some(common),
        _ => binaries::previous_version(nodes),
    }
}

/// The version with which the host restarts: the run's new one, or else its own, or else that of the cluster.
fn version_for<'a>(
    cluster: &Cluster<'a>,
    host: Host<'a>,
    versions: Versions<'a>,
) -> Option<&'a str> {
    let own_or_new = versions.new.or(host.known_version());
    own_or_new.or_else(|| binaries::cluster_version(cluster))
}

/// Gives each host the binary with which it will restart, unless it has that intact.
fn copy_binaries(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    versions: Versions<'_>,
) -> Result<(), Refusal> {
    for host in cluster.active_hosts() {
        if let Some(version) = version_for(cluster, host, versions)
            && let Some(copy) = binaries::copy_change(cluster, host, version)?
        {
            // A gateway's host may just have got the binary for its node.
            if host.target.is_gateway() {
                plan.require_fresh_facts();
            }
            plan.change(host, copy);
        }
    }
    Ok(())
}

/// Whether the gateways restart before the nodes. They need a leader, and the order cannot change after the first node.
fn gateways_go_first(cluster: &Cluster<'_>) -> bool {
    let Cluster {
        health, progress, ..
    } = cluster;
    let is_ready =
        |gateway: &Host<'_>| progress.has_restarted(gateway.target) || health.is_serving(*gateway);
    let is_wanted = match cluster.goal.operation {
        // A gateway that is not ready must not hold up the rollback of the nodes.
        Operation::Rollback => cluster.active_gateways().iter().all(is_ready),
        Operation::Upgrade { .. } => gateways::switch::is_in_progress(cluster),
        _ => false,
    };
    let has_restarted_node = progress
        .restarts()
        .any(|restart| !restart.target.is_gateway());
    is_wanted && health.leader().is_some() && !has_restarted_node
}

/// Those of the `hosts` that have yet to restart. In an upgrade or a rollback, one that runs the new version need not.
fn due<'a>(cluster: &Cluster<'a>, hosts: Vec<Host<'a>>, versions: Versions<'a>) -> Vec<Due<'a>> {
    let mut due = Vec::new();
    for host in hosts {
        let runs_new_version = versions.new.is_some()
            && host.version() == versions.new
            && host.running_version() == versions.new;
        if cluster.progress.has_restarted(host.target)
            || (runs_new_version && !host.is_restart_due())
        {
            continue;
        }
        if let Some(version) = version_for(cluster, host, versions) {
            due.push(Due { host, version });
        }
    }
    due
}

/// Checks that each remaining node would start again. This repeats after every restart, so that the run stops as early
/// as it can.
fn check_starts(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, versions: Versions<'_>) {
    let done = &cluster.progress.done;
    let is_restart = |step: &Step| matches!(step.as_change(), Some(Change::Restart { .. }));
    let since_last_restart = &done[done.iter().rposition(is_restart).unwrap_or(0)..];
    for Due { host, version } in due(cluster, cluster.active_nodes(), versions) {
        let step = Step::Check {
            target: host.target,
            check: Check::Start {
                version: version.to_owned(),
                new_files: Vec::new(),
            },
        };
        if !since_last_restart.contains(&step) {
            plan.step(step);
        }
    }
}

/// Restarts the nodes that are due, one at a time and each only when it may stop.
fn restart_nodes(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, versions: Versions<'_>) {
    let health = &cluster.health;
    let leader = health.leader().map(|leader| leader.host.target);
    let mut nodes = due(cluster, cluster.active_nodes(), versions);
    // False sorts first: the nodes that are down, then the unhealthy ones, and the leader last.
    nodes.sort_by_cached_key(|&Due { host, .. }| {
        let is_healthy = health.reasons_not_healthy(&[host.target]).is_empty();
        (
            !health.is_down(host),
            is_healthy,
            Some(host.target) == leader,
        )
    });
    let has_stopped_live_service = cluster.progress.restarts().any(|restart| !restart.was_down);

    safety::reach_leader(cluster, plan);
    for Due { host, version } in nodes {
        let was_down = health.is_down(host);
        // The nodes that are down at the start restart without waiting, because they may need each other for a
        // majority.
        let is_recovering_majority = was_down && !has_stopped_live_service;
        if !is_recovering_majority {
            await_restarted_nodes(cluster, plan);
        }
        plan.gate(safety::may_stop(cluster, host));
        link_fallback(cluster, plan, versions);
        if Some(host.target) == leader {
            plan.change(host, Change::Admin(leadership_transfer(cluster, host)));
            plan.require_fresh_facts();
        }
        let version = version.to_owned();
        plan.change(host, Change::Restart { version, was_down });
    }
    await_restarted_nodes(cluster, plan);
}

/// Restarts the gateways that are due, one at a time and each only when it may stop.
fn restart_gateways(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, versions: Versions<'_>) {
    for Due { host, version } in due(cluster, gateways::restart::in_order(cluster), versions) {
        gateways::restart::await_turn(cluster, plan, host);
        link_fallback(cluster, plan, versions);
        gateways::restart::restart(plan, host, version);
    }
    gateways::restart::await_restarted(cluster, plan);
}

/// Points the nodes' `previous` links to the fallback of an upgrade. Call it only once a restart is certain, so that a
/// refused upgrade leaves the rollback as it was.
fn link_fallback(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, versions: Versions<'_>) {
    let Some(fallback) = versions.fallback else {
        return;
    };
    for host in cluster.active_nodes() {
        if let Some(link) = host.link_change(PREVIOUS, layout::link_target(fallback)) {
            plan.change(host, link);
        }
    }
    plan.require_fresh_facts();
}

/// The command with which the leader gives up its leadership. A drain lets it choose its successor, so if the run
/// cannot query every node, it names one that it can.
fn leadership_transfer(cluster: &Cluster<'_>, leader: Host<'_>) -> Admin {
    if cluster.progress.unreachable.is_empty() && !old_copy::has_old_inventory(cluster) {
        return Admin::Drain;
    }
    let can_lead =
        |other: &Host<'_>| other.index != leader.index && !cluster.health.is_down(*other);
    match cluster.active_nodes().into_iter().find(can_lead) {
        Some(successor) => Admin::TransferTo {
            slot: successor.index,
        },
        None => Admin::Drain,
    }
}

/// Waits until each node that this run has restarted is healthy, even one that is now skipped because it is lost.
fn await_restarted_nodes(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) {
    let goal = cluster.goal;
    for restart in cluster.progress.restarts() {
        if restart.target.is_gateway() {
            continue;
        }
        let conclusion = format!(
            "{} was restarted, but was not healthy within {} s; see journalctl -u ticketing on its host. {}",
            goal.name(restart.target),
            goal.healthy_timeout.as_secs(),
            remedy_after_restart(goal)
        );
        let problems = cluster.health.reasons_not_healthy(&[restart.target]);
        plan.gate(require_none(problems, goal.healthy_timeout, conclusion));
    }
    plan.require_fresh_facts();
}

/// The advice for a node or a gateway that fails after its restart.
pub(super) fn remedy_after_restart(goal: &Goal) -> &'static str {
    match goal.operation {
        Operation::Upgrade { .. } => "Fix the cause and rerun the command, or run make rollback",
        Operation::Rollback => {
            "Fix the cause and rerun the command, or install the newer binary again with make upgrade"
        }
        _ => "Fix the cause and rerun the command",
    }
}

/// After an upgrade, removes each binary other than the new one and the fallback.
fn remove_unused_binaries(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    versions: Versions<'_>,
) {
    for host in cluster.active_hosts() {
        // The other service on the host may have been skipped, and then still needs its binary.
        let other_service = match host.target.is_gateway() {
            true => Service::NODE,
            false => Service::GATEWAY,
        };
        let kept = [
            versions.new,
            versions.fallback,
            host.linked_version(other_service.link),
        ];
        for version in host.versions.union(&host.machine.damaged_versions) {
            if !kept.contains(&Some(version)) {
                let version = version.clone();
                plan.change(host, Change::RemoveBinary { version });
            }
        }
        plan.require_fresh_facts();
    }
}

/// Says if the hosts need a deployment, because this command has not changed their files.
fn advise(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) {
    for line in serial::revoked::outdated_hosts(cluster) {
        plan.advise(line);
    }
    // The differences from an old copy are those that it must not deploy.
    if cluster.freshness == Freshness::Outdated {
        return;
    }
    let is_stale_node =
        |install: &Install<'_>| !install.host.file_changes(&install.files).is_empty();
    let is_stale_gateway = |&host: &Host<'_>| {
        let changes = gateways::install::changes(cluster, host, host.version().unwrap_or_default());
        changes.is_ok_and(|changes| !changes.is_empty())
    };
    if Install::all(cluster, &cluster.goal.inventory)
        .iter()
        .any(is_stale_node)
        || cluster.active_gateways().iter().any(is_stale_gateway)
    {
        let command = cluster.goal.make("deploy");
        plan.advise(format!(
            "the inventory, the state directory or this release has changes that the hosts lack; run {command}"
        ));
    }
}
