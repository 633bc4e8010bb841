//! Mirrors each node's log as a hash chain, for use by the Raft safety checkers.

use std::collections::BTreeMap;

use ticketing_raftlog::raft::ConfigEntry;
use ticketing_raftlog::{Log, RecordRef};

use super::history::{Entry, History};

#[derive(Clone, Debug, Default)]
pub struct ShadowLog {
    base: u64,
    base_chain: u64,
    /// A single node skips indexes after a crash, so these need not be contiguous.
    entries: BTreeMap<u64, Entry>,
    /// The last durable index.
    durable: u64,
    /// The configuration in effect at the start of the log, followed by those in the log.
    configs: Vec<ConfigEntry>,
}

impl ShadowLog {
    /// An empty log that continues after the committed index `base`.
    pub fn after(base: u64, history: &History) -> Self {
        Self {
            base,
            base_chain: history.chain(base).unwrap_or(0),
            entries: BTreeMap::new(),
            durable: base,
            configs: history.config_at(base).into_iter().copied().collect(),
        }
    }

    pub fn last(&self) -> u64 {
        self.entries
            .last_key_value()
            .map_or(self.base, |(index, _)| *index)
    }

    pub fn durable(&self) -> u64 {
        self.durable
    }

    pub fn next_after(&self, index: u64) -> Option<&Entry> {
        Some(self.entries.range(index + 1..).next()?.1)
    }

    /// The active configuration: the last one in the log, committed or not.
    pub fn config(&self) -> Option<&ConfigEntry> {
        self.configs.last()
    }

    /// The configuration that preceded the active one.
    pub fn config_before(&self) -> Option<&ConfigEntry> {
        self.configs.iter().rev().nth(1)
    }

    /// Whether this log is durable up to `index`, and its hash at that index equals `chain`. The
    /// hash is not compared if the entry has been compacted.
    pub fn has_durable(&self, index: u64, chain: u64) -> bool {
        index <= self.durable && (index < self.base || self.chain(index) == Some(chain))
    }

    /// The hash of all entries through `index`. Also works for the index just before the log's
    /// start.
    pub fn chain(&self, index: u64) -> Option<u64> {
        let base = (index == self.base).then_some(self.base_chain);
        self.entries.get(&index).map(|entry| entry.chain).or(base)
    }

    pub fn append(&mut self, record: &RecordRef<'_>) -> &Entry {
        assert!(record.index.0 > self.last(), "an append overlaps the log");
        let entry = Entry::new(record, self.chain(self.last()).unwrap_or(0));
        self.configs.extend(entry.config.as_deref());
        self.entries.entry(entry.index).or_insert(entry)
    }

    pub fn truncate(&mut self, from: u64) {
        self.entries.split_off(&from);
        self.durable = self.durable.min(self.last());
        self.configs.retain(|entry| entry.index.0 < from);
    }

    /// Marks the entries that `log` has written as durable, unless they have been truncated since.
    pub fn written(&mut self, log: &Log) {
        let (last, term) = (log.index().next_index().0 - 1, log.index().last_term().0);
        if last > self.durable
            && self
                .entries
                .get(&last)
                .is_some_and(|entry| entry.term == term)
        {
            self.durable = last;
        }
    }
}
