//! Once a node learns that it was replaced or removed, it must exit promptly, and must not
//! campaign. A leader first transfers leadership.

use std::collections::BTreeMap;

use super::Check;
use super::history::History;
use crate::host::node_id;
use crate::plan::{MS, SECOND};
use crate::world::events::Us;

/// Time allowed for a removed node to exit. A leadership transfer takes at most one election
/// timeout.
const EXIT_TIMEOUT_US: Us = SECOND;

#[derive(Debug, Default)]
struct Node {
    /// The node's last observed commit index.
    known: u64,
    was_member: bool,
    /// The node has committed the configuration that removes it from the cluster.
    removed: bool,
    /// When the node learned that it must exit.
    since_us: Option<Us>,
}

#[derive(Debug, Default)]
pub struct Replaced {
    nodes: BTreeMap<usize, Node>,
}

impl Replaced {
    pub fn started(&mut self, node: usize, base: u64, history: &History) {
        let config = history.config_at(base);
        let known = Node {
            known: base,
            was_member: config.is_some_and(|entry| entry.config.is_member(node_id(node))),
            ..Node::default()
        };
        self.nodes.insert(node, known);
    }

    pub fn ended(&mut self, node: usize) {
        self.nodes.remove(&node);
    }

    /// Records the new commit index of `node` and the membership changes that it has now seen. A
    /// node that installs a snapshot sees only the snapshot's membership.
    pub fn committed(
        &mut self,
        node: usize,
        index: u64,
        snapshot: bool,
        now_us: Us,
        history: &History,
    ) {
        let Some(known) = self.nodes.get_mut(&node) else {
            return;
        };
        let seen = if snapshot { index } else { known.known };
        let first = history.config_at(seen).map_or(0, |entry| entry.index.0);
        for entry in history.configs() {
            let at = entry.index.0;
            if at < first || at > index {
                continue;
            }
            let is_member = entry.config.is_member(node_id(node));
            known.removed = known.was_member && !is_member;
            known.was_member |= is_member;
        }
        known.known = index;
        if known.removed {
            known.since_us.get_or_insert(now_us);
        }
    }

    pub fn still_running(&self, node: usize, now_us: Us) -> Check {
        let known = self.nodes.get(&node);
        match known.and_then(|known| known.since_us) {
            Some(since_us) if now_us > since_us + EXIT_TIMEOUT_US => Err(format!(
                "node {node} is still running {} ms after learning that it was removed",
                (now_us - since_us) / MS
            )),
            _ => Ok(()),
        }
    }

    /// Fails if `node` performs `action` after learning that it was removed from the cluster.
    pub fn acts(&self, node: usize, action: &str) -> Check {
        if self.nodes.get(&node).is_some_and(|known| known.removed) {
            return Err(format!(
                "node {node} {action} after learning that it was removed from the cluster"
            ));
        }
        Ok(())
    }
}
