//! Mirrors each node's log as a hash chain, for use by the Raft safety checkers.

use std::collections::{BTreeMap, VecDeque};

use ticketing_raftlog::LogIndex;
use ticketing_raftlog::raft::{AppendKind, ConfigEntry, EntryId};

use super::history::{History, chain_with};
use crate::memlog::MemLog;
use crate::node::journal::Journal;

#[derive(Clone, Debug, Default)]
pub struct ShadowLog {
    base: u64,
    base_chain: u64,
    entries: VecDeque<(u64, u64)>,
    /// The last durable index.
    durable: u64,
    /// The configuration in effect at the start of the log, followed by those in the log.
    configs: Vec<ConfigEntry>,
}

impl ShadowLog {
    #[must_use]
    pub fn last(&self) -> u64 {
        self.base + self.entries.len() as u64
    }

    /// Term and hash at `index`.
    #[must_use]
    pub fn at(&self, index: u64) -> Option<(u64, u64)> {
        self.entries
            .get(index.checked_sub(self.base + 1)? as usize)
            .copied()
    }

    /// The active configuration: the last one in the log, committed or not.
    #[must_use]
    pub fn config(&self) -> Option<&ConfigEntry> {
        self.configs.last()
    }

    /// The configuration that preceded the active one.
    #[must_use]
    pub fn config_before(&self) -> Option<&ConfigEntry> {
        self.configs.iter().rev().nth(1)
    }

    /// Whether this log is durable up to `index`, and its hash at that index equals `chain`. The
    /// hash is not compared if the entry has been compacted.
    #[must_use]
    pub fn has_durable(&self, index: u64, chain: u64) -> bool {
        let known = self.chain(index);
        index <= self.durable && (index < self.base || known == Some(chain))
    }

    /// The hash of all entries through `index`. Also works for the index just before the log's
    /// start.
    #[must_use]
    pub fn chain(&self, index: u64) -> Option<u64> {
        if index == self.base {
            return Some(self.base_chain);
        }
        self.at(index).map(|(_, chain)| chain)
    }
}

#[derive(Debug, Default)]
pub struct Logs {
    shadows: BTreeMap<usize, ShadowLog>,
}

impl Logs {
    #[must_use]
    pub fn of(&self, node: usize) -> Option<&ShadowLog> {
        self.shadows.get(&node)
    }

    /// Rebuilds the checker's copy of the node's log from what `node` recovered at startup.
    pub fn started(&mut self, node: usize, log: &MemLog, first: ConfigEntry, history: &History) {
        self.reset(node, log.base(), first, history);
        self.appended(node, log.last().index, log, |_, _, _| {});
        // Mark the whole log as durable, because recovery syncs every entry that it keeps.
        self.synced(node, log.last().index);
    }

    pub fn synced(&mut self, node: usize, up_to: LogIndex) {
        if let Some(shadow) = self.shadows.get_mut(&node) {
            shadow.durable = shadow.durable.max(up_to.0.min(shadow.last()));
        }
    }

    /// The nodes that durably store the log prefix ending at `index` with hash `chain`.
    pub fn with_durable(&self, index: u64, chain: u64) -> impl Iterator<Item = usize> {
        let has = move |shadow: &ShadowLog| shadow.has_durable(index, chain);
        let nodes = self.shadows.iter().filter(move |(_, shadow)| has(shadow));
        nodes.map(|(&node, _)| node)
    }

    /// Clears the checker's copy of the node's log, which now starts after the entry `base`.
    pub fn reset(&mut self, node: usize, base: EntryId, config: ConfigEntry, history: &History) {
        let shadow = ShadowLog {
            base: base.index.0,
            // The log's hash up to `base`, or 0 if `base` is not a committed entry, as on a new
            // node.
            base_chain: history.chain(base.index.0).unwrap_or(0),
            entries: VecDeque::new(),
            durable: base.index.0,
            configs: vec![config],
        };
        self.shadows.insert(node, shadow);
    }

    pub fn truncated(&mut self, node: usize, from: LogIndex) {
        if let Some(shadow) = self.shadows.get_mut(&node) {
            let kept = from.0.saturating_sub(shadow.base + 1);
            shadow.entries.truncate(kept as usize);
            shadow.durable = shadow.durable.min(shadow.last());
            let base = shadow.base;
            let kept = |entry: &ConfigEntry| entry.index < from || entry.index.0 <= base;
            shadow.configs.retain(kept);
        }
    }

    /// Adds entries up to `last` to the checker's copy of the node's log, and calls `each` with
    /// every new entry's index, term and hash.
    pub fn appended(
        &mut self,
        node: usize,
        last: LogIndex,
        log: &MemLog,
        mut each: impl FnMut(u64, u64, u64),
    ) {
        let Some(shadow) = self.shadows.get_mut(&node) else {
            return;
        };
        while shadow.last() < last.0 {
            let index = shadow.last() + 1;
            let Some(entry) = log.entry(LogIndex(index)) else {
                return;
            };
            let chain = chain_with(shadow.chain(index - 1).unwrap_or(0), entry);
            shadow.entries.push_back((entry.term.0, chain));
            if let AppendKind::Config(config) = entry.kind {
                let index = LogIndex(index);
                shadow.configs.push(ConfigEntry { index, config });
            }
            each(index, entry.term.0, chain);
        }
    }
}
