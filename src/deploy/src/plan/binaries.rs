//! Decides which bytes may run on the operator's machine, or be copied to a host.
//!
//! A host may be compromised, so the name of a version only says which binary is needed. Its bytes come from the
//! operator, or from a host if they have the SHA-256 that the state directory recorded when an operator supplied them.
//! The hosts' records do not cover these checksums, so a copy of the directory that lacks one is still current.

use super::cluster::targets_of;
use super::{Cluster, Host, PlanBuilder, Refusal, data};
use crate::goal::{Goal, Supplied};
use crate::layout::{self, PREVIOUS};
use crate::state::CHECKSUMS_DIR;
use crate::step::{Change, Source};

/// Where to get a trusted copy of this version. The refusal asks the operator for one.
pub(super) fn source(cluster: &Cluster<'_>, version: &str) -> Result<Source, Refusal> {
    if supplied(cluster.goal, version).is_some() {
        return Ok(Source::Operator);
    }
    let version = version.to_owned();
    let Some(sha256) = cluster.state.checksum(&version) else {
        return Err(Refusal::NoChecksum { version });
    };
    let mut holders = Host::all(cluster.goal, cluster.hosts);
    holders.retain(|host| host.versions.contains(&version));
    if holders.is_empty() {
        return Err(Refusal::NoHolder { version });
    }
    Ok(Source::Hosts {
        holders: targets_of(&holders),
        sha256: sha256.to_owned(),
    })
}

/// The binary that the operator has named with `BINARY=`, which must not be ignored.
pub(super) fn named_version(goal: &Goal) -> Option<&str> {
    let binary = goal.binary.as_ref()?;
    (!binary.is_default).then_some(&binary.version)
}

/// Records the checksum of this version if it is the operator's, so that later runs can copy it between hosts.
pub(super) fn record_checksum(goal: &Goal, plan: &mut PlanBuilder<'_>, version: &str) {
    if let Some(Supplied { sha256, .. }) = supplied(goal, version) {
        plan.save(format!("{CHECKSUMS_DIR}/{version}"), format!("{sha256}\n"));
    }
}

/// The change that copies a binary to the host, unless that has it intact.
pub(super) fn copy_change(
    cluster: &Cluster<'_>,
    host: Host<'_>,
    version: &str,
) -> Result<Option<Change>, Refusal> {
    if host.versions.contains(version) {
        return Ok(None);
    }
    Ok(Some(Change::CopyBinary {
        version: version.to_owned(),
        source: source(cluster, version).map_err(|refusal| Refusal::on(host, refusal))?,
    }))
}

/// The changes that point the link `path` to a binary, which is copied first if the host lacks it.
pub(super) fn link_changes(
    cluster: &Cluster<'_>,
    host: Host<'_>,
    path: &str,
    version: &str,
) -> Result<Vec<Change>, Refusal> {
    let mut changes = Vec::new();
    changes.extend(copy_change(cluster, host, version)?);
    changes.extend(host.link_change(path, layout::link_target(version)));
    Ok(changes)
}

/// Whether the host's service has a link to an intact binary.
pub(super) fn can_start(host: Host<'_>) -> bool {
    host.version()
        .is_some_and(|version| host.versions.contains(version))
}

/// The binary for a host that has lost its own, or never had one: that of a node, preferably an intact one that serves.
/// The operator's may be unable to share a cluster with them.
pub(super) fn cluster_version<'a>(cluster: &Cluster<'a>) -> Option<&'a str> {
    let mut nodes = cluster.active_nodes();
    // Without the node's data, a host's binary is another node's.
    nodes.retain(|&host| data::has_slots_data(cluster, host));
    nodes.sort_by_key(|&host| {
        (
            !can_start(host),
            !cluster.health.is_serving(host),
            host.process.is_none(),
        )
    });
    nodes.into_iter().find_map(Host::known_version)
}

/// Reinstalls a node's binary if that is missing or damaged. If there is no trusted copy, a running node only gets a
/// warning, so that it cannot hold up a revocation.
pub(super) fn repair(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    node: Host<'_>,
) -> Result<(), Refusal> {
    let Some(version) = node.known_version() else {
        return Ok(());
    };
    match copy_change(cluster, node, version) {
        Ok(Some(copy)) => plan.change(node, copy),
        Ok(None) => {}
        Err(refusal) if node.process.is_some() => plan.warn(format!("warning: {refusal}")),
        Err(refusal) => return Err(refusal),
    }
    Ok(())
}

pub(super) fn warn_of_damage(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) {
    for host in Host::all(cluster.goal, cluster.hosts) {
        for version in &host.machine.damaged_versions {
            plan.warn(format!(
                "warning: {host}: {} cannot be run or does not match its checksum; it is damaged, or the host is \
                 compromised",
                layout::binary_path(version)
            ));
        }
    }
}

/// The most common target of the nodes' `previous` links. A reused host's may be missing or stale.
pub(super) fn previous_version<'a>(nodes: &[Host<'a>]) -> Option<&'a str> {
    let linked = Vec::from_iter(
        nodes
            .iter()
            .filter_map(|node| node.facts.linked_version(PREVIOUS)),
    );
    let count = |version: &&str| linked.iter().filter(|other| *other == version).count();
    linked.iter().copied().max_by_key(count)
}

/// The operator's binary, if it is this version.
fn supplied<'a>(goal: &'a Goal, version: &str) -> Option<&'a Supplied> {
    goal.binary
        .as_ref()
        .filter(|binary| binary.version == version)
}
