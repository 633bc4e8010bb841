//! The history checker. While the load runs, it verifies mutual exclusion, unique and increasing
//! fencing tokens, FIFO order, timely replies, and that leases do not expire early.
//!
//! Callers record an acquire before sending it, a grant after receiving it, and a release before
//! sending it. A recorded hold therefore lies within the real one, so recorded overlaps are real
//! however slow the machine is. Idle keys are forgotten, which bounds memory.
//!
//! Disconnects and local stalls can legitimately reorder or delay requests. Ordering and timing
//! violations are therefore only suspects until [`HistoryChecker::settle`] finds no [`Disturbance`] that
//! explains them.

pub mod cross_process;
mod exclusion;
mod violation;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

pub use exclusion::ExclusionChecker;
pub use violation::{Violation, Violations};

/// Requests sent this far apart are assumed to reach the server in order.
pub const FIFO_MARGIN_NS: u64 = 200_000_000;
/// A waiter this close to its timeout is exempt from the FIFO check: after a leader change, it may
/// time out up to a second early.
pub const EARLY_TIMEOUT_NS: u64 = 1_500_000_000;
/// FIFO order can be checked only for acquires whose wait timeout is longer than this.
pub const FIFO_WAIT_MIN_NS: u64 = FIFO_MARGIN_NS + EARLY_TIMEOUT_NS;
/// The client completes an acquire at most this long after its wait timeout.
pub const REPLY_GRACE_NS: u64 = 250_000_000;
/// The client's timeout for an acquire that does not wait.
pub const TRY_TIMEOUT_NS: u64 = 5_000_000_000;
/// Allowance for scheduling delays on a busy machine.
pub const SCHEDULING_NS: u64 = 500_000_000;
/// If a key has waiters but no known holder for this long, assume an orphaned grant: one that
/// committed but never reached its client.
pub const ORPHAN_THRESHOLD_NS: u64 = 1_000_000_000;
/// How many recent fencing tokens are remembered to detect duplicates. This covers about 10 minutes
/// of heavy load, which is longer than any acquire.
pub const TOKEN_WINDOW: u64 = 1 << 26;

const SHARDS: usize = 64;
/// Stalls and disconnects are detected by polling, so they may be reported this late.
const DETECTION_DELAY_NS: u64 = 300_000_000;
/// The client drops an unresponsive connection within this time of a missed reply.
const DISCONNECT_DELAY_NS: u64 = 4_000_000_000;
/// How long stalls and disconnects are remembered: longer than any acquire and release take.
const DISTURBANCE_RETENTION_NS: u64 = 900_000_000_000;

/// A stall or disconnect, which can make a correct server appear to violate an invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disturbance {
    /// This process was not scheduled in time, so its timestamps are late.
    Stalled,
    /// A connection was lost or a request was retried, so waiters may have lost their position.
    Disconnected,
}

/// An acquire awaiting its reply.
#[derive(Clone, Copy, Debug)]
pub struct Pending {
    key: u32,
    sequence: u64,
    /// When the acquire was sent.
    pub sent_ns: u64,
    wait_ns: u64,
    /// The highest token seen before the acquire was sent.
    floor: u64,
}

/// Checks the operations of one process as they happen.
pub struct HistoryChecker {
    keys: Box<[Mutex<HashMap<u32, Key>>]>,
    highest: AtomicU64,
    sequence: AtomicU64,
    tokens: Mutex<Tokens>,
    findings: Mutex<Findings>,
    /// Time of the first grant after the leader was killed, or 0.
    recovered_ns: AtomicU64,
}

#[derive(Default)]
struct Key {
    /// Send time and sequence number of each waiter.
    waiters: BTreeSet<(u64, u64)>,
    /// Sequence numbers of pending acquires that are exempt from the FIFO check.
    unordered: BTreeSet<u64>,
    holder: Option<Holder>,
    last_token: u64,
    free_since_ns: u64,
}

struct Holder {
    token: u64,
    valid_until_ns: u64,
}

/// A suspected violation. It is dismissed if a stall or disconnect between `from_ns` and
/// `decide_at_ns` explains it.
struct Suspect {
    violation: Violation,
    from_ns: u64,
    explained_by: &'static [Disturbance],
    decide_at_ns: u64,
}

#[derive(Default)]
struct Findings {
    suspects: Vec<Suspect>,
    disturbances: VecDeque<(u64, u64, Disturbance)>,
    disturbed_ns: u64,
    disturbed_until_ns: u64,
    violations: Violations,
    orphaned: HashMap<u32, u64>,
}

const ANY_DISTURBANCE: &[Disturbance] = &[Disturbance::Stalled, Disturbance::Disconnected];
const STALLS: &[Disturbance] = &[Disturbance::Stalled];

impl Default for HistoryChecker {
    fn default() -> Self {
        Self {
            keys: (0..SHARDS).map(|_| Mutex::default()).collect(),
            highest: AtomicU64::new(0),
            sequence: AtomicU64::new(0),
            tokens: Mutex::default(),
            findings: Mutex::default(),
            recovered_ns: AtomicU64::new(0),
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl HistoryChecker {
    /// Records an acquire that is about to be sent. `is_sent_at_once` is false if the client will
    /// queue it locally, which exempts it from the FIFO check.
    pub fn requested(&self, key: u32, now_ns: u64, wait_ns: u64, is_sent_at_once: bool) -> Pending {
        let pending = Pending {
            key,
            sequence: self.sequence.fetch_add(1, Ordering::Relaxed),
            sent_ns: now_ns,
            wait_ns,
            floor: self.highest.load(Ordering::SeqCst),
        };
        let mut keys = self.shard(key);
        let state = keys.entry(key).or_default();
        if wait_ns > 0 && is_sent_at_once {
            state.waiters.insert((pending.sent_ns, pending.sequence));
        } else {
            state.unordered.insert(pending.sequence);
        }
        pending
    }

    /// Records a grant received at `now_ns`.
    pub fn granted(&self, pending: &Pending, token: u64, now_ns: u64, valid_until_ns: u64) {
        self.check_reply_time(pending, now_ns);
        let mut found = Vec::new();
        let mut keys = self.shard(pending.key);
        let state = keys.entry(pending.key).or_default();
        self.detect_orphan(pending, state, now_ns);
        state.remove(pending);
        if now_ns >= valid_until_ns {
            // Skip the checks: the lease has already expired, so other clients may have held the
            // key since.
            if state.is_idle() {
                keys.remove(&pending.key);
            }
            return;
        }
        if let Some(holder) = &state.holder
            && now_ns < holder.valid_until_ns
        {
            found.push(Violation::Overlap {
                key: pending.key,
                first: holder.token,
                second: token,
            });
        }
        let previous = pending.floor.max(state.last_token);
        if token < previous || (token == previous && token > 0) {
            found.push(match token == previous {
                true => Violation::DuplicateToken { token },
                false => Violation::TokenRegression { token, previous },
            });
        } else if !locked(&self.tokens).insert(token) {
            found.push(Violation::DuplicateToken { token });
        }
        // FIFO check: did this grant overtake an earlier waiter? If it overtook several, report the
        // latest, which is least likely to be excused by a stall or disconnect.
        let clearly_before_ns = pending.sent_ns.saturating_sub(FIFO_MARGIN_NS);
        if let Some((first_ns, _)) = state.waiters.range(..(clearly_before_ns, 0)).next_back()
            && first_ns + pending.wait_ns > now_ns + EARLY_TIMEOUT_NS
        {
            locked(&self.findings).suspects.push(Suspect {
                violation: Violation::OutOfOrder {
                    key: pending.key,
                    token,
                    later_ms: (pending.sent_ns - first_ns) / 1_000_000,
                },
                from_ns: *first_ns,
                explained_by: ANY_DISTURBANCE,
                decide_at_ns: now_ns + DETECTION_DELAY_NS,
            });
        }
        state.last_token = state.last_token.max(token);
        state.holder = Some(Holder {
            token,
            valid_until_ns,
        });
        drop(keys);
        self.highest.fetch_max(token, Ordering::SeqCst);
        if !found.is_empty() {
            let mut findings = locked(&self.findings);
            found.iter().for_each(|it| findings.violations.add(it));
        }
    }

    /// Records an acquire that failed or has an unknown outcome.
    pub fn not_granted(&self, pending: &Pending, now_ns: u64) {
        self.check_reply_time(pending, now_ns);
        if let Some(state) = self.shard(pending.key).get(&pending.key) {
            self.detect_orphan(pending, state, now_ns);
        }
        self.canceled(pending);
    }

    /// Records an acquire that got no reply although its connection appeared healthy.
    pub fn no_reply(&self, pending: &Pending, now_ns: u64) {
        locked(&self.findings).suspects.push(Suspect {
            violation: Violation::LateReply {
                key: pending.key,
                elapsed_ms: now_ns.saturating_sub(pending.sent_ns) / 1_000_000,
                wait_ms: pending.wait_ns / 1_000_000,
            },
            from_ns: pending.sent_ns,
            explained_by: ANY_DISTURBANCE,
            decide_at_ns: now_ns + DISCONNECT_DELAY_NS,
        });
    }

    /// Forgets a pending acquire.
    pub fn canceled(&self, pending: &Pending) {
        let mut keys = self.shard(pending.key);
        if let Some(state) = keys.get_mut(&pending.key) {
            state.remove(pending);
            if state.is_idle() {
                keys.remove(&pending.key);
            }
        }
    }

    /// Records a release that is about to be sent.
    pub fn releasing(&self, key: u32, token: u64, now_ns: u64) {
        let mut keys = self.shard(key);
        if let Some(state) = keys.get_mut(&key)
            && state.holder.as_ref().is_some_and(|it| it.token == token)
        {
            state.holder = None;
            state.free_since_ns = now_ns;
            if state.is_idle() {
                keys.remove(&key);
            }
        }
    }

    /// Records that the server rejected a release because the token was no longer current.
    pub fn release_rejected(
        &self,
        key: u32,
        token: u64,
        release_sent_ns: u64,
        now_ns: u64,
        valid_until_ns: u64,
    ) {
        if now_ns < valid_until_ns {
            // The lease seems to have expired early. Record only a suspicion, because the release
            // may instead be a retry whose first attempt succeeded but whose reply was lost.
            locked(&self.findings).suspects.push(Suspect {
                violation: Violation::EarlyExpiry {
                    key,
                    token,
                    left_ms: (valid_until_ns - now_ns) / 1_000_000,
                },
                from_ns: release_sent_ns,
                explained_by: ANY_DISTURBANCE,
                decide_at_ns: now_ns + DETECTION_DELAY_NS,
            });
        }
    }

    /// Records that a valid request was rejected as invalid.
    pub fn acquire_rejected(&self, reason: String) {
        locked(&self.findings)
            .violations
            .add(&Violation::Rejected { reason });
    }

    /// Records a stall or disconnect over the given period.
    pub fn disturbed(&self, from_ns: u64, until_ns: u64, disturbance: Disturbance) {
        let mut findings = locked(&self.findings);
        findings.disturbed_ns += until_ns.saturating_sub(from_ns.max(findings.disturbed_until_ns));
        findings.disturbed_until_ns = findings.disturbed_until_ns.max(until_ns);
        if let Some((_, last_ns, _)) =
            findings
                .disturbances
                .iter_mut()
                .rev()
                .find(|(_, last_ns, kind)| {
                    *kind == disturbance && *last_ns + DETECTION_DELAY_NS >= from_ns
                })
        {
            *last_ns = until_ns.max(*last_ns);
        } else {
            findings
                .disturbances
                .push_back((from_ns, until_ns, disturbance));
        }
        while let Some((_, until, _)) = findings.disturbances.front()
            && until + DISTURBANCE_RETENTION_NS < from_ns
        {
            findings.disturbances.pop_front();
        }
    }

    /// Confirms or dismisses suspected violations, once any stall or disconnect that could explain
    /// them would have been reported. Pass [`u64::MAX`] at the end of a run.
    pub fn settle(&self, now_ns: u64) {
        let mut findings = locked(&self.findings);
        let suspects = std::mem::take(&mut findings.suspects);
        for suspect in suspects {
            if suspect.decide_at_ns > now_ns {
                findings.suspects.push(suspect);
                continue;
            }
            let explains = |(from_ns, until_ns, disturbance): &(u64, u64, Disturbance)| {
                suspect.explained_by.contains(disturbance)
                    && *from_ns <= suspect.decide_at_ns
                    && until_ns + DETECTION_DELAY_NS >= suspect.from_ns
            };
            if !findings.disturbances.iter().any(explains) {
                findings.violations.add(&suspect.violation);
            }
        }
    }

    /// Records when grants resumed after the leader was killed. From then on, the checker looks for
    /// keys blocked by a grant that never reached its client.
    pub fn recovered(&self, now_ns: u64) {
        self.recovered_ns.store(now_ns, Ordering::Relaxed);
    }

    /// The number of keys blocked by a grant that never reached its client, and the longest
    /// blockage in nanoseconds.
    #[must_use]
    pub fn orphaned(&self) -> (u64, u64) {
        let findings = locked(&self.findings);
        let longest = findings.orphaned.values().max();
        (
            findings.orphaned.len() as u64,
            longest.copied().unwrap_or(0),
        )
    }

    /// The total duration of all stalls and disconnects.
    #[must_use]
    pub fn disturbed_ns(&self) -> u64 {
        locked(&self.findings).disturbed_ns
    }

    /// The confirmed violations.
    #[must_use]
    pub fn violations(&self) -> Violations {
        locked(&self.findings).violations.clone()
    }

    /// Whether any suspected violation is undecided.
    #[must_use]
    pub fn has_suspects(&self) -> bool {
        !locked(&self.findings).suspects.is_empty()
    }

    /// The number of keys with a holder or a pending acquire.
    #[must_use]
    pub fn active_keys(&self) -> usize {
        self.keys.iter().map(|keys| locked(keys).len()).sum()
    }

    fn shard(&self, key: u32) -> MutexGuard<'_, HashMap<u32, Key>> {
        locked(&self.keys[key as usize % SHARDS])
    }

    fn check_reply_time(&self, pending: &Pending, now_ns: u64) {
        let elapsed_ns = now_ns.saturating_sub(pending.sent_ns);
        let max_ns = match pending.wait_ns {
            0 => TRY_TIMEOUT_NS,
            wait_ns => wait_ns + REPLY_GRACE_NS,
        };
        if elapsed_ns > max_ns + SCHEDULING_NS {
            locked(&self.findings).suspects.push(Suspect {
                violation: Violation::LateReply {
                    key: pending.key,
                    elapsed_ms: elapsed_ns / 1_000_000,
                    wait_ms: pending.wait_ns / 1_000_000,
                },
                from_ns: pending.sent_ns + max_ns,
                explained_by: STALLS,
                decide_at_ns: now_ns + DETECTION_DELAY_NS,
            });
        }
    }

    /// Detects a key blocked after a failover by a grant whose reply was lost: requests waited for
    /// the key although no client held it.
    fn detect_orphan(&self, pending: &Pending, state: &Key, now_ns: u64) {
        let recovered_ns = self.recovered_ns.load(Ordering::Relaxed);
        if recovered_ns == 0 {
            return;
        }
        let held_until_ns = match &state.holder {
            Some(holder) => holder.valid_until_ns,
            None => state.free_since_ns,
        };
        let waited_since_ns = state
            .waiters
            .first()
            .map_or(pending.sent_ns, |first| first.0);
        let since_ns = held_until_ns.max(waited_since_ns).max(recovered_ns);
        let vacant_ns = now_ns.saturating_sub(since_ns);
        if vacant_ns >= ORPHAN_THRESHOLD_NS {
            let mut findings = locked(&self.findings);
            let longest = findings.orphaned.entry(pending.key).or_default();
            *longest = vacant_ns.max(*longest);
        }
    }
}

impl Key {
    fn remove(&mut self, pending: &Pending) {
        self.waiters.remove(&(pending.sent_ns, pending.sequence));
        self.unordered.remove(&pending.sequence);
    }

    /// Whether the key's state can be dropped. Losing `last_token` is safe, because later grants
    /// are checked against the highest token seen on any key.
    fn is_idle(&self) -> bool {
        self.waiters.is_empty() && self.unordered.is_empty() && self.holder.is_none()
    }
}

/// A ring bitmap of the [`TOKEN_WINDOW`] most recent token values.
#[derive(Default)]
struct Tokens {
    highest: u64,
    bits: Vec<u64>,
}

impl Tokens {
    /// Inserts `token` and returns false if it is a known duplicate.
    fn insert(&mut self, token: u64) -> bool {
        if self.bits.is_empty() {
            self.bits = vec![0; (TOKEN_WINDOW / 64) as usize];
            self.highest = token.saturating_sub(1);
        }
        if token > self.highest {
            if token - self.highest >= TOKEN_WINDOW {
                self.bits.fill(0);
            } else {
                for passed in self.highest + 1..=token {
                    let (word, bit) = Self::position(passed);
                    self.bits[word] &= !bit;
                }
            }
            self.highest = token;
        } else if self.highest - token >= TOKEN_WINDOW {
            return true;
        }
        let (word, bit) = Self::position(token);
        let is_new = self.bits[word] & bit == 0;
        self.bits[word] |= bit;
        is_new
    }

    fn position(token: u64) -> (usize, u64) {
        let at = token % TOKEN_WINDOW;
        ((at / 64) as usize, 1 << (at % 64))
    }
}

#[cfg(test)]
mod tests;
