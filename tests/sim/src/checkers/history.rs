//! The cluster's committed log, and a reference model of the lock state that applies it.

use std::collections::BTreeMap;
use std::rc::Rc;

use ticketing::locks::{Applied, Command};
use ticketing_raftlog::LogIndex;
use ticketing_raftlog::raft::{AppendKind, ConfigEntry};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::host::{GENESIS, HASH_EVERY};
use crate::node::journal::Entry;
use crate::node::messages::keys_of;
use crate::world::events::Us;

#[derive(Clone, Debug)]
pub struct Committed {
    pub term: u64,
    /// Hash of the log up to and including this entry.
    pub chain: u64,
    /// The term that a node was in when it became the first to see this entry committed.
    pub known_in_term: u64,
    /// The result of applying the entry to the reference lock model, or `None` if it is not a
    /// command.
    pub applied: Option<Applied>,
    /// Whether the entry involves a multi-key grant that got only some of its keys. If so, the
    /// result of applying the entry can differ between shards.
    pub is_partial: bool,
}

#[derive(Clone, Debug)]
pub struct Granted {
    /// The requested key or encoded key set.
    pub name: Rc<[u8]>,
    /// The keys that were actually granted.
    pub keys: Vec<Rc<[u8]>>,
    /// Whether all requested keys were granted.
    pub is_complete: bool,
    pub lease_s: u64,
    pub term: u64,
    /// When a node first saw the Grant committed.
    pub at_us: Us,
    /// The log index and time at which the grant ended, and whether it expired.
    pub ended: Option<(u64, Us, bool)>,
    /// The index of the single-key Release or Expire that last freed this key.
    pub after_removal: Option<u64>,
}

/// The effect of an entry on the lock state. Grants are identified by token.
#[derive(Clone, Debug)]
pub enum Change {
    Granted(u64),
    Ended(u64),
    None,
}

#[derive(Debug, Default)]
pub struct History {
    entries: Vec<Committed>,
    held: BTreeMap<Rc<[u8]>, u64>,
    last_removal: BTreeMap<Rc<[u8]>, u64>,
    grants: BTreeMap<u64, Granted>,
    attempts: BTreeMap<(Rc<[u8]>, u64), u64>,
    state_hashes: BTreeMap<u64, u128>,
    configs: Vec<ConfigEntry>,
}

/// Extends the log hash `chain` with `entry`.
#[must_use]
pub fn chain_with(chain: u64, entry: &Entry) -> u64 {
    let mut bytes = chain.to_le_bytes().to_vec();
    bytes.extend_from_slice(&entry.term.0.to_le_bytes());
    bytes.push(match entry.kind {
        AppendKind::Noop => 1,
        AppendKind::Commands => 2,
        AppendKind::Config(_) => 3,
    });
    bytes.extend_from_slice(&entry.payload);
    if let AppendKind::Config(config) = entry.kind {
        config.encode(&mut bytes);
    }
    xxh3_64(&bytes)
}

impl History {
    #[must_use]
    pub fn new(genesis: ConfigEntry) -> Self {
        Self {
            configs: vec![genesis],
            ..Self::default()
        }
    }

    /// The committed configurations, oldest first.
    #[must_use]
    pub fn configs(&self) -> &[ConfigEntry] {
        &self.configs
    }

    /// The committed configuration in effect at `index`.
    #[must_use]
    pub fn config_at(&self, index: u64) -> Option<&ConfigEntry> {
        self.configs.iter().rfind(|entry| entry.index.0 <= index)
    }

    #[must_use]
    pub fn last(&self) -> u64 {
        GENESIS.index.0 + self.entries.len() as u64
    }

    #[must_use]
    pub fn at(&self, index: u64) -> Option<&Committed> {
        self.entries
            .get(index.checked_sub(GENESIS.index.0 + 1)? as usize)
    }

    /// Hash of the log up to `index`; 0 at [`GENESIS`].
    #[must_use]
    pub fn chain(&self, index: u64) -> Option<u64> {
        if index == GENESIS.index.0 {
            return Some(0);
        }
        self.at(index).map(|entry| entry.chain)
    }

    /// All grants by token.
    #[must_use]
    pub fn grants(&self) -> &BTreeMap<u64, Granted> {
        &self.grants
    }

    /// The token granted to the acquire attempt with this lock name and lease.
    #[must_use]
    pub fn granted_to(&self, name: &Rc<[u8]>, lease_s: u64) -> Option<u64> {
        self.attempts.get(&(name.clone(), lease_s)).copied()
    }

    /// The current token of each held key.
    #[must_use]
    pub fn held(&self) -> &BTreeMap<Rc<[u8]>, u64> {
        &self.held
    }

    /// The number of committed Expires that matched no grant.
    #[must_use]
    pub fn noop_expires(&self) -> usize {
        let idle = |entry: &&Committed| entry.applied == Some(Applied::Expired { existed: false });
        self.entries.iter().filter(idle).count()
    }

    /// The model's state hash at `index`, available at multiples of [`HASH_EVERY`].
    #[must_use]
    pub fn sum(&self, index: u64) -> Option<u128> {
        self.state_hashes.get(&index).copied()
    }

    /// Applies the next committed entry, first seen by a node in term `known_in_term`.
    pub fn push(&mut self, entry: &Entry, known_in_term: u64, now_us: Us) -> Change {
        let index = self.last() + 1;
        let chain = chain_with(self.chain(self.last()).unwrap_or(0), entry);
        let (applied, is_partial, change) = self.apply(index, entry, now_us);
        self.entries.push(Committed {
            is_partial,
            term: entry.term.0,
            chain,
            known_in_term,
            applied,
        });
        if let AppendKind::Config(config) = entry.kind {
            let index = LogIndex(index);
            self.configs.push(ConfigEntry { index, config });
        }
        if index.is_multiple_of(HASH_EVERY) {
            let sum = self.current_state_hash();
            self.state_hashes.insert(index, sum);
        }
        change
    }

    fn apply(&mut self, index: u64, entry: &Entry, now_us: Us) -> (Option<Applied>, bool, Change) {
        if entry.kind != AppendKind::Commands {
            return (None, false, Change::None);
        }
        let Ok(command) = Command::decode(&entry.payload) else {
            return (Some(Applied::Noop), false, Change::None);
        };
        let name: Rc<[u8]> = match command.keys() {
            Some(keys) => Rc::from(keys.as_bytes()),
            None => Rc::from(command.key()),
        };
        let (token, expires) = match command {
            Command::Grant { lease_ms, .. } | Command::GrantSet { lease_ms, .. } => {
                return self.grant(index, entry.term.0, &name, lease_ms, now_us);
            }
            Command::Release { token, .. } | Command::ReleaseSet { token, .. } => (token, false),
            Command::Expire { token, .. } | Command::ExpireSet { token, .. } => (token, true),
        };
        let keys = keys_of(&name);
        let is_set = keys.len() > 1;
        let mut existed = false;
        for key in keys {
            if self.held.get(&key) != Some(&token) {
                continue;
            }
            existed = true;
            self.held.remove(&key);
            // Record the entry that freed a single key, to check later that the next Grant directly
            // follows it. Key sets are exempt from that check.
            match is_set {
                true => self.last_removal.remove(&key),
                false => self.last_removal.insert(key, index),
            };
        }
        let granted = self.grants.get_mut(&token);
        let is_partial = granted.as_ref().is_some_and(|granted| !granted.is_complete);
        if existed && let Some(granted) = granted {
            granted.ended = Some((index, now_us, expires));
        }
        let applied = match (expires, existed) {
            (true, existed) => Applied::Expired { existed },
            (false, true) => Applied::Released,
            (false, false) => Applied::NotFound,
        };
        let change = if existed {
            Change::Ended(token)
        } else {
            Change::None
        };
        (Some(applied), is_partial, change)
    }

    fn grant(
        &mut self,
        index: u64,
        term: u64,
        name: &Rc<[u8]>,
        lease_ms: u32,
        now_us: Us,
    ) -> (Option<Applied>, bool, Change) {
        let requested = keys_of(name);
        let free: Vec<Rc<[u8]>> = requested
            .iter()
            .filter(|key| !self.held.contains_key(*key))
            .cloned()
            .collect();
        let is_complete = free.len() == requested.len();
        if free.is_empty() {
            return (Some(Applied::GrantRejected), false, Change::None);
        }
        for key in &free {
            self.held.insert(key.clone(), index);
        }
        let lease_s = u64::from(lease_ms / 1_000);
        if is_complete {
            self.attempts.insert((name.clone(), lease_s), index);
        }
        let after_removal = match &requested[..] {
            [key] => self.last_removal.get(key).copied(),
            _ => None,
        };
        let granted = Granted {
            name: name.clone(),
            keys: free,
            is_complete,
            lease_s,
            term,
            at_us: now_us,
            ended: None,
            after_removal,
        };
        self.grants.insert(index, granted);
        let applied = Applied::Granted { token: index };
        let change = match is_complete {
            true => Change::Granted(index),
            // Only some of the requested keys were granted. No client is notified of such a grant,
            // so there is nothing to check yet.
            false => Change::None,
        };
        (Some(applied), !is_complete, change)
    }

    fn current_state_hash(&self) -> u128 {
        self.held.iter().fold(0, |sum, (key, token)| {
            let lease_s = self.grants.get(token).map_or(0, |granted| granted.lease_s);
            let mut bytes = key.to_vec();
            bytes.extend_from_slice(&token.to_le_bytes());
            bytes.extend_from_slice(&(lease_s as u32 * 1_000).to_le_bytes());
            sum.wrapping_add(xxh3_128(&bytes))
        })
    }
}
