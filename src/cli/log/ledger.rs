//! Replays log entries to reconstruct each "hold": the period from a lock's grant to its end.
//!
//! A release carries its grant's fencing token, so it identifies the grant even if that entry was
//! compacted away. Memory use depends on the number of locks held at once, plus one hash
//! per key seen before the snapshot's index.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};

use ticketing_core::locks::{Command, MaxHolders};

/// The node's wall-clock time in Unix milliseconds, if the log records it.
pub(super) type UnixMs = Option<u64>;

/// When a lock was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Since {
    /// The grant was compacted away, or skipped by a snapshot installation.
    BeforeLog,
    /// The grant is in the log.
    Granted(UnixMs),
}

/// How a held lock ended, or that it is still held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Released by the holder, by an operator, or by the server after the client disconnected.
    Released(UnixMs),
    Expired(UnixMs),
    /// The grant ended, but this log does not show how: a snapshot from the leader replaced that
    /// part of the log.
    NotInLog,
    Held,
}

/// One period during which a lock was held, from its grant to its release or expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hold {
    /// One key, or all keys of a key set.
    pub(super) keys: Vec<Box<[u8]>>,
    /// The mode of each key. Empty unless all are known.
    pub(super) modes: Vec<MaxHolders>,
    pub(super) token: u64,
    /// The lease duration, or `None` if the grant is in neither the log nor the snapshot.
    pub(super) lease_ms: Option<u32>,
    pub(super) since: Since,
    pub(super) end: End,
    /// How many milliseconds the wall clock jumped backward while the lock was held.
    pub(super) set_back_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Held {
    token: u64,
    lease_ms: Option<u32>,
    since: Since,
    set_back_ms: u64,
    in_snapshot: bool,
    mode: Option<MaxHolders>,
}

/// The holders of one key.
#[derive(Debug, Default)]
struct Holders {
    by_token: HashMap<u64, Held>,
    /// The limits and tokens of the certain holders. The others may have left in entries that an
    /// installed snapshot skipped.
    certain: BTreeSet<(MaxHolders, u64)>,
}

impl Held {
    fn limit(&self) -> (MaxHolders, u64) {
        (self.mode.unwrap_or(MaxHolders::SHARED), self.token)
    }
}

impl Holders {
    fn insert(&mut self, held: Held) {
        self.certain.insert(held.limit());
        self.by_token.insert(held.token, held);
    }

    fn remove(&mut self, token: u64) -> Option<Held> {
        let held = self.by_token.remove(&token)?;
        self.certain.remove(&held.limit());
        Some(held)
    }

    fn admits(&self, mode: MaxHolders) -> bool {
        self.certain
            .first()
            .map_or(mode, |it| it.0.min(mode))
            .allows(self.certain.len() + 1)
    }

    /// Removes the uncertain holders that must have left before one with `mode` was admitted.
    fn displace(&mut self, key: &[u8], mode: MaxHolders, finished: &mut Vec<(Box<[u8]>, Held)>) {
        let was_exclusive = self.by_token.len() == 1
            && self.by_token.values().all(|it| it.limit().0.is_exclusive());
        if self.certain.is_empty() && (mode.is_exclusive() || was_exclusive) {
            finished.extend(self.by_token.drain().map(|(_, held)| (key.into(), held)));
        }
    }
}

/// The held locks and their start times at the current replay position.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    held: HashMap<Box<[u8]>, Holders>,
    /// The token of the first entry since the last reset.
    first_token: Option<u64>,
    clock: Clock,
    /// Hashes of the `(key, token)` pairs that are known to have ended, where token 0 stands for all
    /// earlier holders. Tracked only until replay reaches the snapshot.
    touched: HashSet<u64>,
    hashed_with: RandomState,
    /// True until the replay reaches the snapshot. Until then, locks granted in the compacted part
    /// of the log are unknown.
    is_partial: bool,
}

/// Tracks backward jumps of the wall clock, so that misleading timestamps can be flagged.
#[derive(Debug, Default)]
struct Clock {
    now_ms: UnixMs,
    set_back_ms: u64,
}

impl Ledger {
    /// Creates an empty ledger. Set `is_partial` if the log was compacted and [`Ledger::snapshot`]
    /// will supply the missing locks.
    pub(super) fn new(is_partial: bool) -> Self {
        Self {
            is_partial,
            ..Self::default()
        }
    }

    /// Sets the timestamp for the following entries.
    pub(super) fn at(&mut self, written: UnixMs) {
        if let (Some(before), Some(now)) = (self.clock.now_ms, written) {
            self.clock.set_back_ms += before.saturating_sub(now);
        }
        self.clock.now_ms = written.or(self.clock.now_ms);
    }

    /// Applies a committed entry, and returns a `Hold` for each grant that the entry ended.
    pub(super) fn apply(&mut self, entry_token: u64, command: Command<'_>) -> Vec<Hold> {
        let keys: Vec<&[u8]> = match command.keys() {
            Some(keys) => keys.iter().collect(),
            None => vec![command.key()],
        };
        let now = self.clock.now_ms;
        self.first_token.get_or_insert(entry_token);
        match command {
            Command::Grant { lease_ms, .. } | Command::GrantSet { lease_ms, .. } => {
                self.grant(entry_token, &keys, command.modes(), lease_ms)
            }
            Command::Release { token, .. } | Command::ReleaseSet { token, .. } => {
                self.end(&keys, token, End::Released(now))
            }
            Command::Expire { token, .. } | Command::ExpireSet { token, .. } => {
                self.end(&keys, token, End::Expired(now))
            }
        }
    }

    fn grant(
        &mut self,
        token: u64,
        keys: &[&[u8]],
        modes: &[MaxHolders],
        lease_ms: u32,
    ) -> Vec<Hold> {
        let mut finished = Vec::new();
        for (&key, &mode) in keys.iter().zip(modes) {
            if mode.is_exclusive() {
                self.touch(key, 0);
            }
            let held = Held {
                lease_ms: Some(lease_ms),
                since: Since::Granted(self.clock.now_ms),
                mode: Some(mode),
                ..self.before_log(token)
            };
            let holders = self.held.entry(key.into()).or_default();
            // The server's lock table also ignores a grant that breaks the holder rule.
            if holders.admits(mode) {
                holders.displace(key, mode, &mut finished);
                holders.insert(held);
            }
        }
        self.holds(finished, End::NotInLog)
    }

    fn before_log(&self, token: u64) -> Held {
        Held {
            token,
            lease_ms: None,
            since: Since::BeforeLog,
            set_back_ms: self.clock.set_back_ms,
            in_snapshot: false,
            mode: None,
        }
    }

    fn end(&mut self, keys: &[&[u8]], token: u64, end: End) -> Vec<Hold> {
        let (mut ended, mut unseen) = (Vec::new(), Vec::new());
        for &key in keys {
            let was_compacted = Some(token) < self.first_token && self.touch(key, token);
            let (name, mut holders) = self.held.remove_entry(key).unwrap_or_default();
            if let Some(held) = holders.remove(token) {
                ended.push((key.into(), held));
            } else if was_compacted {
                holders.displace(key, MaxHolders::SHARED, &mut unseen);
                ended.push((key.into(), self.before_log(token)));
            }
            if !holders.by_token.is_empty() {
                self.held.insert(name, holders);
            }
        }
        let mut finished = self.holds(unseen, End::NotInLog);
        finished.extend(self.holds(ended, end));
        finished
    }

    /// Marks a hold from before a compacted log as ended. Returns whether it can have lasted until now.
    fn touch(&mut self, key: &[u8], token: u64) -> bool {
        let hash = |token: u64| self.hashed_with.hash_one((key, token));
        self.is_partial && !self.touched.contains(&hash(0)) && self.touched.insert(hash(token))
    }

    fn extract(&mut self, has_ended: impl Fn(&Held) -> bool) -> Vec<(Box<[u8]>, Held)> {
        let mut finished = Vec::new();
        self.held.retain(|key, holders| {
            for (_, held) in holders.by_token.extract_if(|_, held| has_ended(held)) {
                holders.certain.remove(&held.limit());
                finished.push((key.clone(), held));
            }
            !holders.by_token.is_empty()
        });
        finished
    }

    /// Handles a log reset after the installation of a leader's snapshot.
    pub(super) fn reset(&mut self) -> Vec<Hold> {
        if self.is_partial {
            for holders in self.held.values_mut() {
                holders.certain.clear();
            }
            self.first_token = None;
            self.touched.clear();
            return Vec::new();
        }
        let finished = self.extract(|_| true);
        self.holds(finished, End::NotInLog)
    }

    /// Records one lock of the snapshot. Call [`Ledger::snapshot_ends`] after the last one.
    pub(super) fn snapshot(
        &mut self,
        key: &[u8],
        token: u64,
        lease_ms: u32,
        mode: Option<MaxHolders>,
    ) {
        let unseen = self.before_log(token);
        let holders = self.held.entry(key.into()).or_default();
        let held = holders.remove(token).unwrap_or(unseen);
        holders.insert(Held {
            lease_ms: Some(lease_ms),
            in_snapshot: true,
            mode: mode.or(held.mode),
            ..held
        });
    }

    /// Call after reading the whole snapshot. Removes and returns the tracked locks that are
    /// missing from the snapshot, since they are no longer held.
    pub(super) fn snapshot_ends(&mut self) -> Vec<Hold> {
        self.is_partial = false;
        self.touched = HashSet::new();
        let finished = self.extract(|held| !held.in_snapshot);
        self.holds(finished, End::NotInLog)
    }

    /// Returns the locks that are still held at the end of the log.
    pub(super) fn finish(mut self) -> Vec<Hold> {
        let held = self.extract(|_| true);
        self.holds(held, End::Held)
    }

    /// Groups keys that share a fencing token into one `Hold` each, sorted by token.
    fn holds(&self, mut finished: Vec<(Box<[u8]>, Held)>, end: End) -> Vec<Hold> {
        finished.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let mut by_token = BTreeMap::new();
        for (key, held) in finished {
            let hold = by_token.entry(held.token).or_insert_with(|| Hold {
                keys: Vec::new(),
                modes: Vec::new(),
                token: held.token,
                lease_ms: held.lease_ms,
                since: held.since,
                end,
                set_back_ms: match (held.since, end) {
                    (Since::Granted(_), End::Released(_) | End::Expired(_)) => {
                        self.clock.set_back_ms - held.set_back_ms
                    }
                    _ => 0,
                },
            });
            hold.keys.push(key);
            hold.modes.extend(held.mode);
        }
        let mut holds: Vec<Hold> = by_token.into_values().collect();
        for hold in &mut holds {
            if hold.modes.len() < hold.keys.len() {
                hold.modes.clear();
            }
        }
        holds
    }
}

#[cfg(test)]
mod tests;
