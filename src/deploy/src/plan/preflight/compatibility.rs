//! Refuses an upgrade or a rollback to a binary that cannot share the cluster or its data.
//!
//! This compares the versions that the binaries support. Where a binary supports several, only the data shows which
//! one is in use, so `roll.rs` also has the new binary check every node's data directory before the first stop.

use std::collections::BTreeSet;

use crate::error::Lines;
use crate::formats::{Formats, Supported};
use crate::goal::Operation;
use crate::plan::{Cluster, Host, PlanBuilder, Refusal};
use crate::step::Check;

/// `new` and `old` are the versions of two binaries.
#[derive(Debug, thiserror::Error)]
#[error(
    "{new} cannot read the data of {old}: it supports {read} of the {format} format, and the data has {written}"
)]
pub(crate) struct DataMismatch {
    new: String,
    old: String,
    format: String,
    read: Supported,
    written: Supported,
}

/// `new` and `old` are the versions of two binaries.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum ProtocolMismatch {
    #[error(
        "cannot tell whether {new} can share a cluster with {node}, which does not run an installed binary"
    )]
    UnknownBinary { new: String, node: String },
    #[error(
        "cannot tell whether {new} can share a cluster with {old}, because {silent} does not report its formats; it \
         may be older than release 0.1.0"
    )]
    UnknownFormats {
        new: String,
        old: String,
        silent: String,
    },
    #[error(
        "{new} cannot share a cluster with {old}: it supports {supported} of the peer protocol, and the running nodes \
         support {running}. If there are releases between the two, install each in turn"
    )]
    NoCommonVersion {
        new: String,
        old: String,
        supported: Supported,
        running: Supported,
    },
}

/// Checks that the hosts can change to the version `new`. If this adds steps, the decision has to wait for them.
pub(in crate::plan) fn check(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    new: &str,
) -> Result<(), Refusal> {
    // No order of restarts helps with the data, so that refusal comes first.
    let data_mismatches = data_mismatches(cluster, new);
    if !data_mismatches.is_empty() {
        return Err(Refusal::CannotReadData(Lines(data_mismatches)));
    }
    let protocol_mismatches = protocol_mismatches(cluster, new);
    if protocol_mismatches.is_empty() {
        return Ok(());
    }
    // The refusal advises an outage, which can end only if every node starts with the new binary.
    check_all_would_start(cluster, plan, new);
    match plan.has_steps() {
        true => Ok(()),
        false => Err(Refusal::CannotShareCluster(Lines(protocol_mismatches))),
    }
}

/// The stored formats of the running binaries that `new` cannot read. A binary whose formats are unknown is left out,
/// because it may be broken and must not block the return from it.
fn data_mismatches(cluster: &Cluster<'_>, new: &str) -> Vec<DataMismatch> {
    let Some(new_formats) = formats_of(cluster, new) else {
        return Vec::new();
    };
    // A binary that does not run may never have started, and then has written nothing.
    let running = BTreeSet::from_iter(
        cluster
            .active_hosts()
            .into_iter()
            .filter_map(|host| host.facts.running_version()),
    );
    let mut mismatches = Vec::new();
    for old in running {
        let Some(old_formats) = formats_of(cluster, old) else {
            continue;
        };
        for (format, &written) in &old_formats.stored {
            if let Some(&read) = new_formats.stored.get(format)
                && !read.overlaps(written)
            {
                mismatches.push(DataMismatch {
                    new: new.to_owned(),
                    old: old.to_owned(),
                    format: format.clone(),
                    read,
                    written,
                });
            }
        }
    }
    mismatches
}

/// Why `new` may be unable to talk to the nodes that serve. Those that are down restart first, and so never meet it.
fn protocol_mismatches(cluster: &Cluster<'_>, new: &str) -> Vec<ProtocolMismatch> {
    let mut mismatches = Vec::new();
    for node in cluster.active_nodes() {
        if node.process.is_some()
            && !cluster.health.is_down(node)
            && let Some(mismatch) = protocol_mismatch(cluster, node, new)
            && !mismatches.contains(&mismatch)
        {
            mismatches.push(mismatch);
        }
    }
    mismatches
}

/// Returns `None` only if `new` is known to have a version of the peer protocol in common with the node's binary.
fn protocol_mismatch(cluster: &Cluster<'_>, node: Host<'_>, new: &str) -> Option<ProtocolMismatch> {
    let new = new.to_owned();
    let Some(old) = node.running_version().map(str::to_owned) else {
        let node = node.to_string();
        return Some(ProtocolMismatch::UnknownBinary { new, node });
    };
    if old == new {
        return None;
    }
    let protocol_of = |version: &str| Some(formats_of(cluster, version)?.peer_protocol);
    match (protocol_of(&new), protocol_of(&old)) {
        (Some(supported), Some(running)) if supported.overlaps(running) => None,
        (Some(supported), Some(running)) => Some(ProtocolMismatch::NoCommonVersion {
            new,
            old,
            supported,
            running,
        }),
        (None, _) => Some(ProtocolMismatch::UnknownFormats {
            silent: new.clone(),
            new,
            old,
        }),
        (_, None) => Some(ProtocolMismatch::UnknownFormats {
            silent: old.clone(),
            new,
            old,
        }),
    }
}

/// Has each node check its config and data with `new`: with its own copy, or in an upgrade with a temporary one.
fn check_all_would_start(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, new: &str) {
    for node in cluster.active_nodes() {
        let version = new.to_owned();
        if node.versions.contains(new) {
            let new_files = Vec::new();
            plan.check(node, Check::Start { version, new_files });
        } else if matches!(cluster.goal.operation, Operation::Upgrade { .. }) {
            plan.check(node, Check::Candidate { version });
        }
    }
}

/// The formats that this version reports. Its name has its checksum, so any copy of the binary speaks for all.
fn formats_of<'a>(cluster: &Cluster<'a>, version: &str) -> Option<&'a Formats> {
    match &cluster.goal.operation {
        Operation::Upgrade {
            version: supplied,
            formats,
        } if supplied == version => formats.as_ref(),
        _ => {
            let mut hosts = cluster.hosts.values().flatten();
            hosts.find_map(|host| host.machine.formats.get(version))
        }
    }
}
