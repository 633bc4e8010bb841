//! The cluster's committed log, and a reference model of the lock state that applies it.

use std::collections::BTreeMap;
use std::rc::Rc;

use ticketing_core::fencing::Noop;
use ticketing_core::locks::{Attempt, Command, MaxHolders, Modes, Owner};
use ticketing_raftlog::raft::{Config, ConfigEntry};
use ticketing_raftlog::{RecordKind, RecordRef};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use crate::host::{GENESIS, HASH_EVERY};
use crate::messages::{AcquireId, keys_of};
use crate::world::events::Us;

#[derive(Clone, Debug)]
pub struct Entry {
    pub index: u64,
    pub term: u64,
    /// Hash of the log up to and including this entry.
    pub chain: u64,
    /// The encoded command. Empty for other kinds of entry.
    pub payload: Rc<[u8]>,
    pub config: Option<Box<ConfigEntry>>,
    /// The token offset that a no-op sets.
    pub token_offset: Option<u64>,
}

impl Entry {
    /// `chain` is the hash of the log before `record`.
    pub fn new(record: &RecordRef<'_>, chain: u64) -> Self {
        let fields = [record.kind as u64, record.term.0, record.index.0];
        let mut bytes = fields.map(u64::to_le_bytes).concat();
        record.encode(&mut bytes);
        let is_command = record.kind == RecordKind::Command;
        Self {
            index: record.index.0,
            term: record.term.0,
            chain: xxh3_64_with_seed(&bytes, chain),
            payload: if is_command { record.payload } else { &[] }.into(),
            config: record.config().map(Box::new),
            token_offset: Noop::of(record).map(|noop| noop.offset),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Granted {
    /// The requested key or encoded key set.
    pub name: Rc<[u8]>,
    pub keys: Vec<Rc<[u8]>>,
    pub modes: Modes,
    pub lease_s: u64,
    pub attempt: Option<Attempt>,
    pub term: u64,
    pub index: u64,
    /// When a node first saw the Grant committed.
    pub at_us: Us,
    /// The log index and time at which the grant ended, and whether it expired.
    pub ended: Option<(u64, Us, bool)>,
    /// The index of the single-key Release or Expire that last freed this key.
    pub after_removal: Option<u64>,
}

impl Granted {
    pub fn acquire_id(&self) -> AcquireId {
        (self.name.clone(), self.lease_s, self.attempt)
    }
}

/// The effect of an entry on the lock state.
#[derive(Debug)]
pub enum Change {
    Granted(u64, Granted),
    Released(u64),
    /// The grant with this token breaks the holder rule.
    Rejected(u64),
    /// The grant with this token expired.
    Expired(u64, Granted),
    Config,
    None,
}

#[derive(Clone, Debug, Default)]
pub struct History {
    /// Each entry, with the term of the node that first saw it committed, and the time.
    entries: BTreeMap<u64, (Entry, u64, Us)>,
    held: BTreeMap<Rc<[u8]>, BTreeMap<u64, MaxHolders>>,
    last_removal: BTreeMap<Rc<[u8]>, u64>,
    grants: BTreeMap<u64, Granted>,
    attempts: BTreeMap<AcquireId, u64>,
    owners: BTreeMap<Owner, Vec<u64>>,
    state_hashes: BTreeMap<u64, u128>,
    configs: Vec<ConfigEntry>,
    token_offset: u64,
}

impl History {
    pub fn new(genesis: ConfigEntry) -> Self {
        Self {
            configs: vec![genesis],
            ..Self::default()
        }
    }

    /// The history without the entries from `index` on.
    pub fn before(&self, index: u64) -> Self {
        let mut kept = Self::new(self.configs[0]);
        for (_, (entry, known_in_term, at_us)) in self.entries.range(..index) {
            kept.push(entry, *known_in_term, *at_us);
        }
        kept
    }

    /// The committed configurations, oldest first.
    pub fn configs(&self) -> &[ConfigEntry] {
        &self.configs
    }

    /// The committed configuration in effect at `index`.
    pub fn config_at(&self, index: u64) -> Option<&ConfigEntry> {
        self.configs.iter().rfind(|entry| entry.index.0 <= index)
    }

    /// The latest committed configuration.
    pub fn config(&self) -> Config {
        self.configs[self.configs.len() - 1].config
    }

    pub fn last(&self) -> u64 {
        self.last_known_before(u64::MAX)
    }

    /// The last index that was known to be committed in a term before `term`.
    pub fn last_known_before(&self, term: u64) -> u64 {
        let known = self
            .entries
            .values()
            .rfind(|(_, known_in, _)| *known_in < term);
        known.map_or(GENESIS.0, |(entry, ..)| entry.index)
    }

    pub fn at(&self, index: u64) -> Option<&Entry> {
        Some(&self.entries.get(&index)?.0)
    }

    /// Hash of the log up to `index`; 0 at [`GENESIS`].
    pub fn chain(&self, index: u64) -> Option<u64> {
        if index == GENESIS.0 {
            return Some(0);
        }
        self.at(index).map(|entry| entry.chain)
    }

    /// All grants by token.
    pub fn grants(&self) -> &BTreeMap<u64, Granted> {
        &self.grants
    }

    /// The first token granted to an acquire.
    pub fn granted_to(&self, acquire: &AcquireId) -> Option<u64> {
        self.attempts.get(acquire).copied()
    }

    /// The tokens granted to all attempts of `owner`, in order.
    pub fn tokens_of(&self, owner: Owner) -> &[u64] {
        self.owners.get(&owner).map_or(&[], Vec::as_slice)
    }

    /// The tokens and limits of the holders of each held key.
    pub fn held(&self) -> &BTreeMap<Rc<[u8]>, BTreeMap<u64, MaxHolders>> {
        &self.held
    }

    /// The model's state hash at `index`, available at multiples of [`HASH_EVERY`].
    pub fn sum(&self, index: u64) -> Option<u128> {
        self.state_hashes.get(&index).copied()
    }

    /// Applies the next committed entry, first seen by a node in term `known_in_term`.
    pub fn push(&mut self, entry: &Entry, known_in_term: u64, now_us: Us) -> Change {
        let (index, change) = (entry.index, self.apply(entry, now_us));
        self.entries
            .insert(index, (entry.clone(), known_in_term, now_us));
        if index.is_multiple_of(HASH_EVERY) && !matches!(change, Change::Rejected(_)) {
            let sum = self.current_state_hash();
            self.state_hashes.insert(index, sum);
        }
        change
    }

    fn apply(&mut self, entry: &Entry, now_us: Us) -> Change {
        self.token_offset = entry.token_offset.unwrap_or(self.token_offset);
        if let Some(config) = &entry.config {
            self.configs.push(**config);
            return Change::Config;
        }
        let (index, Ok(command)) = (entry.index, Command::decode(&entry.payload)) else {
            return Change::None;
        };
        let name: Rc<[u8]> = match command.keys() {
            Some(keys) => Rc::from(keys.as_bytes()),
            None => Rc::from(command.key()),
        };
        let (token, expires) = match command {
            Command::Grant { lease_ms, .. } | Command::GrantSet { lease_ms, .. } => {
                return self.grant(index, entry.term, &name, lease_ms, command, now_us);
            }
            Command::Release { token, .. } | Command::ReleaseSet { token, .. } => (token, false),
            Command::Expire { token, .. } | Command::ExpireSet { token, .. } => (token, true),
        };
        let keys = keys_of(&name);
        let is_set = keys.len() > 1;
        let mut existed = false;
        for key in keys {
            let Some(mode) = self.held.get_mut(&key).and_then(|it| it.remove(&token)) else {
                continue;
            };
            existed = true;
            if self.held[&key].is_empty() {
                self.held.remove(&key);
            }
            // Record the entry that freed a single key, to check later that the next Grant directly
            // follows it. Key sets and co-holders are exempt from that check.
            match is_set || !mode.is_exclusive() {
                true => self.last_removal.remove(&key),
                false => self.last_removal.insert(key, index),
            };
        }
        let Some(granted) = self.grants.get_mut(&token).filter(|_| existed) else {
            return Change::None;
        };
        granted.ended = Some((index, now_us, expires));
        match expires {
            true => Change::Expired(token, granted.clone()),
            false => Change::Released(token),
        }
    }

    fn grant(
        &mut self,
        index: u64,
        term: u64,
        name: &Rc<[u8]>,
        lease_ms: u32,
        command: Command<'_>,
        now_us: Us,
    ) -> Change {
        let (token, requested) = (index + self.token_offset, keys_of(name));
        let (attempt, modes) = (
            command.attempt(),
            Modes::from_iter(command.modes().iter().copied()),
        );
        for (key, mode) in requested.iter().zip(modes.0) {
            let holders = self.held.entry(key.clone()).or_default();
            holders.insert(token, mode);
            if !obeys_rule(holders.values().copied()) {
                return Change::Rejected(token);
            }
        }
        let lease_s = u64::from(lease_ms / 1_000);

        self.attempts
            .entry((name.clone(), lease_s, attempt))
            .or_insert(token);

        if let Some(attempt) = attempt {
            self.owners.entry(attempt.owner).or_default().push(token);
        }
        let after_removal = match &requested[..] {
            [key] => self.last_removal.remove(key),
            _ => None,
        };
        let granted = Granted {
            name: name.clone(),
            keys: requested,
            modes,
            lease_s,
            attempt,
            term,
            index,
            at_us: now_us,
            ended: None,
            after_removal,
        };
        self.grants.insert(token, granted.clone());
        Change::Granted(token, granted)
    }

    fn current_state_hash(&self) -> u128 {
        let all = self
            .held
            .iter()
            .flat_map(|(key, holders)| holders.iter().map(move |it| (key, it)));
        all.fold(0, |sum, (key, (token, mode))| {
            let Granted {
                lease_s, attempt, ..
            } = self.grants[token];
            let mut bytes = key.to_vec();
            bytes.extend_from_slice(&token.to_le_bytes());
            bytes.extend_from_slice(&(lease_s as u32 * 1_000).to_le_bytes());
            if let Some(
                attempt @ Attempt {
                    owner,
                    number,
                    sender,
                },
            ) = attempt
            {
                bytes.extend(owner.client.0);
                bytes.extend(owner.acquire_id.to_le_bytes());
                bytes.extend(number.get().to_le_bytes());
                if attempt.is_named() {
                    bytes.extend(sender.to_le_bytes());
                }
            }
            if !mode.is_exclusive() {
                bytes.extend(mode.others().to_le_bytes());
            }
            sum.wrapping_add(xxh3_128(&bytes))
        })
    }
}

/// Whether holders with these limits may hold one key together.
pub fn obeys_rule(limits: impl Iterator<Item = MaxHolders>) -> bool {
    let limits = Vec::from_iter(limits.map(MaxHolders::limit));
    limits
        .iter()
        .flatten()
        .all(|&limit| limits.len() <= limit.into())
}
