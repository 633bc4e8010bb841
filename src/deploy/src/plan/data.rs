//! Whether a node's data is on its host, and whether the node can ever run again.

use std::fmt;

use super::{Cluster, Host, serial};
use crate::facts::Data;
use crate::goal::Target;
use crate::state::Member;

/// Why a slot's node cannot run on its listed host. It displays with the remedy.
#[derive(Debug)]
pub(crate) struct Loss {
    slot: usize,
    cause: Cause,
}

#[derive(Debug)]
enum Cause {
    /// A replacement that this copy of the state directory has missed.
    Moved {
        new_host: String,
    },
    OtherNode,
    Retired,
    Damaged,
    MemoryLost,
    NoIdentity,
    Missing {
        dir: String,
    },
}

/// The state of the node's data on `host`, or `None` if it has none.
pub(super) fn on_host(cluster: &Cluster<'_>, node: &Member, host: Host<'_>) -> Option<Data> {
    // The host's config comes first, because `data=` in the inventory may have been edited.
    let at_configured_dir = configured_dir(node, host).and_then(|dir| host.data.get(dir));
    let at_listed_dir = host.data.get(&listed_dir(cluster, node));
    at_configured_dir.or(at_listed_dir).copied()
}

/// Whether the host of a slot has the data of that slot's current node.
pub(super) fn has_slots_data(cluster: &Cluster<'_>, host: Host<'_>) -> bool {
    let node = cluster.state.slots.get(host.index);
    node.is_some_and(|node| on_host(cluster, node, host).is_some())
}

/// The node's data directory according to the host's config, if that config is the node's.
pub(super) fn configured_dir<'a>(node: &Member, host: Host<'a>) -> Option<&'a str> {
    let config = host.facts.config.as_ref()?;
    (config.data_dir.as_deref()).filter(|_| config.origin == Some(node.origin))
}

/// The node's data directory according to the inventory.
fn listed_dir(cluster: &Cluster<'_>, node: &Member) -> String {
    node.data_dir(&cluster.goal.inventory.nodes[node.slot].data)
}

/// Returns `None` unless the node is known to be unable to run again.
pub(super) fn loss(cluster: &Cluster<'_>, node: &Member) -> Option<Loss> {
    let slot = node.slot;
    let cause = match serial::old_copy::unlisted_successor(cluster, slot) {
        Some(new_host) => Cause::Moved { new_host },
        None => cause_on_host(cluster, node, cluster.host(Target::Node(slot))?)?,
    };
    Some(Loss { slot, cause })
}

/// Why the node cannot run on `host`, judging by its data there. `None` if that is intact, or has yet to be installed.
fn cause_on_host(cluster: &Cluster<'_>, node: &Member, host: Host<'_>) -> Option<Cause> {
    let data = on_host(cluster, node, host);
    let staging_dir = node.staging_dir(&cluster.goal.inventory.nodes[node.slot].data);
    let is_being_installed =
        host.data.contains_key(&staging_dir) || !cluster.state.is_placed(&node.dir);
    if data.is_none() && is_being_installed {
        return None;
    }
    if host.origin().is_some_and(|found| found != node.origin) {
        return Some(Cause::OtherNode);
    }
    match data {
        Some(Data::Present) => None,
        Some(Data::Retired) => Some(Cause::Retired),
        Some(Data::Damaged) => Some(Cause::Damaged),
        Some(Data::MemoryLost) => Some(Cause::MemoryLost),
        Some(Data::NoIdentity) => Some(Cause::NoIdentity),
        None => {
            let dir = configured_dir(node, host).map_or(listed_dir(cluster, node), str::to_owned);
            Some(Cause::Missing { dir })
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let replace = format!("run make replace-node SLOT={} HOST=...", self.slot);
        match &self.cause {
            Cause::Moved { new_host } => write!(
                f,
                "a later deployment has moved this slot to {new_host}; update its line in the inventory"
            ),
            Cause::OtherNode => write!(
                f,
                "the host now has another node than the state directory names; {replace}"
            ),
            Cause::Retired => write!(f, "the node is retired (see its log); {replace}"),
            Cause::Damaged => write!(f, "the data is damaged and must not be reused; {replace}"),
            Cause::MemoryLost => write!(
                f,
                "the host crashed while the log was in memory only; {replace}"
            ),
            Cause::NoIdentity => write!(
                f,
                "the data directory has no identity file; keep it, and {replace}"
            ),
            Cause::Missing { dir } => write!(
                f,
                "the data directory is missing and must not be recreated; mount the disk of {dir}, or {replace}"
            ),
        }
    }
}
