//! Finds out which of the nodes in `cluster.json` are members. `add-node` records a node there whether or not it
//! ever joins.

use std::path::Path;

use ticketing_raftlog::{INCARNATION_FILE, RETIRED_FILE};

use super::file::{ClusterFile, Node};
use super::node_dir::CONFIG_FILE;
use super::template::Template;
use crate::admin::{endpoints_in, leader_or_any};

/// A node's membership status. `add-node` prefers to copy settings from the earlier variants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Membership {
    Voter,
    /// A voter that may have missed a rotation.
    Disconnected,
    /// One of several nodes that may have its slot.
    Unknown,
    /// Replaced, or never promoted.
    None,
}

/// Queries the leader. If this machine cannot reach it, goes by the nodes' directories.
pub(super) fn classify(dir: &Path, cluster: &ClusterFile) -> Vec<(Node, Membership)> {
    let nodes = cluster.nodes();
    let found = match endpoints_in(dir).and_then(|it| leader_or_any(&it)) {
        Ok((_, status)) if status.is_leader() => Vec::from_iter(nodes.iter().map(|node| {
            match status
                .members
                .iter()
                .find(|it| it.slot.is_some() && it.node_id == node.id)
            {
                Some(it) if it.is_connected || it.is_self => Membership::Voter,
                Some(_) => Membership::Disconnected,
                None => Membership::None,
            }
        })),
        _ => from_directories(dir, &nodes),
    };
    nodes.into_iter().zip(found).collect()
}

fn from_directories(dir: &Path, nodes: &[Node]) -> Vec<Membership> {
    let has = |node: &Node, file| {
        let template = Template::read(&dir.join(&node.dir_name).join(CONFIG_FILE));
        template.ok().map(|it| it.has_data_file(file))
    };
    // Unless its founders all ran in place, a cluster may have run a node from a copy of its directory.
    let runs_in_place = nodes
        .iter()
        .all(|it| it.is_replacement() || has(it, INCARNATION_FILE) == Some(true));
    let is_excluded = |node: &Node| {
        has(node, RETIRED_FILE) == Some(true)
            || (runs_in_place
                && node.peer.host.is_loopback()
                && has(node, INCARNATION_FILE) == Some(false))
    };
    let candidates = Vec::from_iter(nodes.iter().filter(|it| !is_excluded(it)));
    Vec::from_iter(nodes.iter().map(|node| {
        match candidates.iter().filter(|it| it.slot == node.slot).count() {
            _ if is_excluded(node) => Membership::None,
            1 => Membership::Voter,
            _ => Membership::Unknown,
        }
    }))
}
