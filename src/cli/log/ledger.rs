//! Replays log entries to reconstruct each "hold": the period from a lock's grant to its end.
//!
//! A release carries its grant's fencing token, so it identifies the grant even if that entry was
//! compacted away. Memory use depends on the number of locks held at once, plus one hash
//! per key seen before the snapshot's index.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};

use crate::locks::Command;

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
    /// Whether the lock may already be free: a snapshot installed after the grant skipped log
    /// entries that could include its release.
    is_uncertain: bool,
}

/// The held locks and their start times at the current replay position.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    held: HashMap<Box<[u8]>, Held>,
    clock: Clock,
    /// Hashes of the keys seen in the log so far. Tracked only until replay reaches the snapshot.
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
        match command {
            Command::Grant { lease_ms, .. } | Command::GrantSet { lease_ms, .. } => {
                self.grant(entry_token, &keys, lease_ms)
            }
            Command::Release { token, .. } | Command::ReleaseSet { token, .. } => {
                self.end(&keys, token, End::Released(now))
            }
            Command::Expire { token, .. } | Command::ExpireSet { token, .. } => {
                self.end(&keys, token, End::Expired(now))
            }
        }
    }

    fn grant(&mut self, token: u64, keys: &[&[u8]], lease_ms: u32) -> Vec<Hold> {
        let mut finished = Vec::new();
        for &key in keys {
            self.touch(key);
            if let Some(held) = self.held.get(key) {
                if !held.is_uncertain {
                    // The key is already held, so ignore this grant, as the server's lock table
                    // does.
                    continue;
                }
                finished.push((Box::from(key), *held));
            }
            let held = Held {
                token,
                lease_ms: Some(lease_ms),
                since: Since::Granted(self.clock.now_ms),
                set_back_ms: self.clock.set_back_ms,
                in_snapshot: false,
                is_uncertain: false,
            };
            self.held.insert(key.into(), held);
        }
        self.holds(finished, End::NotInLog)
    }

    fn end(&mut self, keys: &[&[u8]], token: u64, end: End) -> Vec<Hold> {
        let (mut ended, mut unseen) = (Vec::new(), Vec::new());
        for &key in keys {
            let is_new = self.touch(key);
            match self.held.get(key) {
                Some(held) if held.token == token => ended.extend(self.held.remove_entry(key)),
                Some(held) if !held.is_uncertain => {}
                None if !is_new => {}
                // No grant with this token was seen, so assume that the grant was compacted out of
                // the log.
                _ => {
                    unseen.extend(self.held.remove_entry(key));
                    let held = Held {
                        token,
                        lease_ms: None,
                        since: Since::BeforeLog,
                        set_back_ms: self.clock.set_back_ms,
                        in_snapshot: false,
                        is_uncertain: false,
                    };
                    ended.push((key.into(), held));
                }
            }
        }
        let mut finished = self.holds(unseen, End::NotInLog);
        finished.extend(self.holds(ended, end));
        finished
    }

    /// Marks `key` as seen. Returns true if this is its first appearance in a compacted log, in
    /// which case its earlier state is unknown.
    fn touch(&mut self, key: &[u8]) -> bool {
        self.is_partial && self.touched.insert(self.hashed_with.hash_one(key))
    }

    /// Handles a log reset after the installation of a leader's snapshot.
    pub(super) fn reset(&mut self) -> Vec<Hold> {
        if self.is_partial {
            for held in self.held.values_mut() {
                held.is_uncertain = true;
            }
            self.touched.clear();
            return Vec::new();
        }
        let finished = self.held.drain().collect();
        self.holds(finished, End::NotInLog)
    }

    /// Records one lock of the snapshot. Call [`Ledger::snapshot_ends`] after the last one.
    pub(super) fn snapshot(&mut self, key: &[u8], token: u64, lease_ms: u32) -> Vec<Hold> {
        let known = self.held.get_mut(key);
        if let Some(held) = known.filter(|held| held.token == token) {
            held.in_snapshot = true;
            held.is_uncertain = false;
            return Vec::new();
        }
        let held = Held {
            token,
            lease_ms: Some(lease_ms),
            since: Since::BeforeLog,
            set_back_ms: self.clock.set_back_ms,
            in_snapshot: true,
            is_uncertain: false,
        };
        let before = self.held.insert(key.into(), held);
        let finished = before.map(|held| (key.into(), held)).into_iter().collect();
        self.holds(finished, End::NotInLog)
    }

    /// Call after reading the whole snapshot. Removes and returns the tracked locks that are
    /// missing from the snapshot, since they are no longer held.
    pub(super) fn snapshot_ends(&mut self) -> Vec<Hold> {
        self.is_partial = false;
        self.touched = HashSet::new();
        let finished = self.held.extract_if(|_, held| !held.in_snapshot).collect();
        self.holds(finished, End::NotInLog)
    }

    /// Returns the locks that are still held at the end of the log.
    pub(super) fn finish(mut self) -> Vec<Hold> {
        let held = self.held.drain().collect();
        self.holds(held, End::Held)
    }

    /// Groups keys that share a fencing token into one `Hold` each, sorted by token.
    fn holds(&self, finished: Vec<(Box<[u8]>, Held)>, end: End) -> Vec<Hold> {
        let mut by_token = BTreeMap::new();
        for (key, held) in finished {
            let hold = by_token.entry(held.token).or_insert_with(|| Hold {
                keys: Vec::new(),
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
        }
        let mut holds: Vec<Hold> = by_token.into_values().collect();
        for hold in &mut holds {
            hold.keys.sort_unstable();
        }
        holds
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::KeySet;

    const KEY: &[u8] = b"seat";

    fn grant(key: &[u8]) -> Command<'_> {
        Command::Grant {
            key,
            lease_ms: 9,
            attempt: None,
        }
    }

    fn release(key: &[u8], token: u64) -> Command<'_> {
        Command::Release { key, token }
    }

    fn seen(holds: &[Hold]) -> Vec<(u64, Since, End)> {
        let seen = |hold: &Hold| (hold.token, hold.since, hold.end);
        holds.iter().map(seen).collect()
    }

    #[test]
    fn hold_spans_grant_to_matching_release() {
        let mut ledger = Ledger::new(false);
        ledger.at(Some(1_000));
        assert_eq!(ledger.apply(7, grant(KEY)), []);
        ledger.at(Some(4_000));
        // A grant of a held key and releases with wrong tokens have no effect.
        assert_eq!(ledger.apply(8, grant(KEY)), []);
        assert_eq!(ledger.apply(9, release(KEY, 8)), []);
        assert_eq!(ledger.apply(10, release(b"other", 7)), []);
        let hold = Hold {
            keys: vec![KEY.into()],
            token: 7,
            lease_ms: Some(9),
            since: Since::Granted(Some(1_000)),
            end: End::Released(Some(4_000)),
            set_back_ms: 0,
        };
        assert_eq!(ledger.apply(11, release(KEY, 7)), [hold]);
        assert_eq!(ledger.apply(12, release(KEY, 7)), []);
        ledger.apply(13, grant(KEY));
        let finished = ledger.apply(
            14,
            Command::Expire {
                key: KEY,
                token: 13,
            },
        );
        let (since, end) = (Since::Granted(Some(4_000)), End::Expired(Some(4_000)));
        assert_eq!(seen(&finished), [(13, since, end)]);
        ledger.apply(15, grant(KEY));
        assert_eq!(seen(&ledger.finish()), [(15, since, End::Held)]);
    }

    #[test]
    fn key_set_is_one_hold() {
        let mut ledger = Ledger::new(false);
        let keys = KeySet::parse(b"\x02\x01a\x01b").expect("a set");
        ledger.apply(
            1,
            Command::GrantSet {
                keys,
                lease_ms: 9,
                attempt: None,
            },
        );
        assert_eq!(ledger.apply(2, grant(b"b")), []);
        let finished = ledger.apply(3, Command::ReleaseSet { keys, token: 1 });
        assert_eq!(finished.len(), 1);
        assert_eq!(finished[0].keys, [Box::from(*b"a"), Box::from(*b"b")]);
        ledger.apply(
            4,
            Command::GrantSet {
                keys,
                lease_ms: 9,
                attempt: None,
            },
        );
        assert_eq!(ledger.finish()[0].keys.len(), 2);
    }

    #[test]
    fn infers_compacted_grants_from_release_or_snapshot() {
        let mut ledger = Ledger::new(true);
        let finished = ledger.apply(100, release(KEY, 50));
        assert_eq!(
            seen(&finished),
            [(50, Since::BeforeLog, End::Released(None))]
        );
        // Only a key's first log entry can release a grant that was compacted away. Later releases
        // with unknown tokens are ignored.
        assert_eq!(ledger.apply(101, release(KEY, 50)), []);
        ledger.apply(102, grant(b"other"));
        assert_eq!(ledger.apply(103, release(b"other", 51)), []);
        assert_eq!(ledger.snapshot(b"other", 102, 9), []);
        assert_eq!(ledger.snapshot(b"long", 52, 9), []);
        assert_eq!(ledger.snapshot_ends(), []);
        // The snapshot listed every held lock, so from here on a release of an unknown grant is
        // ignored.
        assert_eq!(ledger.apply(104, release(b"never", 53)), []);
        let finished = ledger.apply(105, release(b"long", 52));
        assert_eq!(
            seen(&finished),
            [(52, Since::BeforeLog, End::Released(None))]
        );
        assert_eq!(
            seen(&ledger.finish()),
            [(102, Since::Granted(None), End::Held)]
        );
    }

    #[test]
    fn holds_skipped_by_a_reset_end_at_an_unknown_time() {
        let mut ledger = Ledger::new(true);
        for (index, key) in [(1, b"a"), (2, b"b"), (3, b"c"), (4, b"d")] {
            ledger.apply(index, grant(key));
        }
        assert_eq!(ledger.reset(), []);
        let begun = Since::Granted(None);
        // The earlier holder must have lost the lock if the log shows a new grant of the key, or a
        // release with a newer token.
        assert_eq!(
            seen(&ledger.apply(100, grant(b"a"))),
            [(1, begun, End::NotInLog)]
        );
        let ended = (50, Since::BeforeLog, End::Released(None));
        assert_eq!(
            seen(&ledger.apply(101, release(b"b", 50))),
            [(2, begun, End::NotInLog), ended]
        );
        assert_eq!(ledger.snapshot(b"a", 100, 9), []);
        assert_eq!(ledger.snapshot(b"c", 3, 9), []);
        assert_eq!(seen(&ledger.snapshot_ends()), [(4, begun, End::NotInLog)]);
        let held = [(3, begun, End::Held), (100, begun, End::Held)];
        assert_eq!(seen(&ledger.finish()), held);
    }

    #[test]
    fn rejects_grant_of_held_key_after_reset() {
        let mut ledger = Ledger::new(true);
        // A new log also starts with a reset record.
        assert_eq!(ledger.reset(), []);
        assert_eq!(ledger.apply(1, grant(KEY)), []);
        assert_eq!(ledger.apply(2, grant(KEY)), []);
        // A later reset means that entries were skipped for a snapshot. Locks granted before it may
        // have been released, unless the snapshot lists them as held.
        assert_eq!(ledger.reset(), []);
        let begun = Since::Granted(None);
        let finished = ledger.apply(10, grant(KEY));
        assert_eq!(seen(&finished), [(1, begun, End::NotInLog)]);
        assert_eq!(ledger.apply(11, grant(KEY)), []);
        assert_eq!(ledger.reset(), []);
        assert_eq!(ledger.snapshot(KEY, 10, 9), []);
        assert_eq!(ledger.snapshot_ends(), []);
        assert_eq!(ledger.apply(20, grant(KEY)), []);
        assert_eq!(seen(&ledger.finish()), [(10, begun, End::Held)]);
    }

    #[test]
    fn reports_backward_clock_jumps() {
        let mut ledger = Ledger::new(false);
        ledger.at(Some(10_000));
        ledger.apply(1, grant(KEY));
        ledger.at(Some(4_000));
        ledger.at(None);
        ledger.at(Some(12_000));
        let finished = ledger.apply(2, release(KEY, 1));
        assert_eq!(finished[0].end, End::Released(Some(12_000)));
        assert_eq!(finished[0].set_back_ms, 6_000);
        ledger.apply(3, grant(KEY));
        assert_eq!(ledger.apply(4, release(KEY, 3))[0].set_back_ms, 0);
    }
}
