//! The history checker. While the load runs, it verifies the holder rule, unique and increasing
//! fencing tokens, timely replies, and that leases do not expire early. [`QueueChecker`] verifies
//! FIFO order.
//!
//! Callers record an acquire before sending it, a grant after receiving it, and a release before
//! sending it. A recorded hold therefore lies within the real one, so recorded overlaps are real
//! however slow the machine is. Idle keys are forgotten, which bounds memory.
//!
//! Disconnects and local stalls can legitimately delay replies. A late reply is therefore only a
//! suspect until [`HistoryChecker::settle`] finds no [`Disturbance`] that explains it.

pub mod cross_process;
mod exclusion;
mod holders;
mod numbers;
mod queues;
mod violation;

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use ticketing_client::MaxHolders;

use crate::locked;

pub use exclusion::ExclusionChecker;
pub use numbers::{NumberChecker, Sent, Visit};
pub use queues::{QueueChecker, QueueSummary};
pub use violation::{Violation, Violations};

/// The client completes an acquire at most this long after its wait timeout.
pub const REPLY_GRACE_NS: u64 = 250_000_000;
/// The client's timeout for an acquire that does not wait.
pub const TRY_TIMEOUT_NS: u64 = 5_000_000_000;
/// Allowance for scheduling delays on a busy machine.
pub const SCHEDULING_NS: u64 = 500_000_000;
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
    /// A connection was lost or a request was retried.
    Disconnected,
}

/// An acquire awaiting its reply.
#[derive(Clone, Copy, Debug)]
pub struct Pending {
    key: u32,
    pub sent_ns: u64,
    wait_ns: u64,
    /// The highest token seen before the acquire was sent.
    floor: u64,
    mode: MaxHolders,
    is_first: bool,
}

impl Pending {
    /// Sets the mode, and whether this is the acquire's first key. A key set has one `Pending` per key.
    #[must_use]
    pub fn with_mode(self, mode: MaxHolders, is_first: bool) -> Self {
        Self {
            mode,
            is_first,
            ..self
        }
    }

    fn late_reply(&self, now_ns: u64) -> Violation {
        Violation::LateReply {
            key: self.key,
            elapsed_ms: now_ns.saturating_sub(self.sent_ns) / 1_000_000,
            wait_ms: self.wait_ns / 1_000_000,
        }
    }
}

/// Checks the operations of one process as they happen.
pub struct HistoryChecker {
    keys: Box<[Mutex<HashMap<u32, Key>>]>,
    highest: AtomicU64,
    tokens: Mutex<Tokens>,
    findings: Mutex<Findings>,
}

#[derive(Default)]
struct Key {
    pending: usize,
    holders: holders::Holders,
    last_token: u64,
    last_exclusive_token: u64,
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
}

const ANY_DISTURBANCE: &[Disturbance] = &[Disturbance::Stalled, Disturbance::Disconnected];
const STALLS: &[Disturbance] = &[Disturbance::Stalled];

impl Default for HistoryChecker {
    fn default() -> Self {
        Self {
            keys: (0..SHARDS).map(|_| Mutex::default()).collect(),
            highest: AtomicU64::new(0),
            tokens: Mutex::default(),
            findings: Mutex::default(),
        }
    }
}

impl HistoryChecker {
    /// Records an acquire that is about to be sent.
    pub fn requested(&self, key: u32, now_ns: u64, wait_ns: u64) -> Pending {
        let pending = Pending {
            key,
            sent_ns: now_ns,
            wait_ns,
            mode: MaxHolders::EXCLUSIVE,
            is_first: true,
            floor: self.highest.load(Ordering::SeqCst),
        };
        self.shard(key).entry(key).or_default().pending += 1;
        pending
    }

    /// Records a grant received at `now_ns`.
    pub fn granted(&self, pending: &Pending, token: u64, now_ns: u64, valid_until_ns: u64) {
        self.check_reply_time(pending, now_ns);
        let mut found = Vec::new();
        let mut keys = self.shard(pending.key);
        let state = keys.entry(pending.key).or_default();
        state.pending -= 1;
        if now_ns >= valid_until_ns {
            // Skip the checks: the lease has already expired, so other clients may have held the
            // key since.
            if state.is_idle() {
                keys.remove(&pending.key);
            }
            return;
        }
        if let Some(first) = state
            .holders
            .add(pending.mode, token, now_ns, valid_until_ns)
        {
            found.push(Violation::Overlap {
                key: pending.key,
                first,
                second: token,
            });
        }
        // Co-holders can learn of their grants in any order.
        let previous = pending.floor.max(match pending.mode.is_exclusive() {
            true => state.last_token,
            false => state.last_exclusive_token,
        });
        if token < previous || (token == previous && token > 0) {
            found.push(match token == previous {
                true => Violation::DuplicateToken { token },
                false => Violation::TokenRegression { token, previous },
            });
        } else if pending.is_first && !locked(&self.tokens).insert(token) {
            found.push(Violation::DuplicateToken { token });
        }
        state.last_token = state.last_token.max(token);
        if pending.mode.is_exclusive() {
            state.last_exclusive_token = state.last_token;
        }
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
        self.canceled(pending);
    }

    /// Records an acquire that got no reply although its connection appeared healthy.
    pub fn no_reply(&self, pending: &Pending, now_ns: u64) {
        locked(&self.findings).suspects.push(Suspect {
            violation: pending.late_reply(now_ns),
            from_ns: pending.sent_ns,
            explained_by: ANY_DISTURBANCE,
            decide_at_ns: now_ns + DISCONNECT_DELAY_NS,
        });
    }

    /// Records a timeout. If no key has been held since `held_until_ns`, and that covers the second
    /// half of the wait, then the waiters were blocking each other.
    pub fn timed_out(&self, pending: &Pending, held_until_ns: u64, now_ns: u64) {
        if held_until_ns + pending.wait_ns / 2 < now_ns {
            locked(&self.findings).suspects.push(Suspect {
                violation: Violation::Deadlock { key: pending.key },
                from_ns: pending.sent_ns,
                explained_by: ANY_DISTURBANCE,
                decide_at_ns: now_ns + DETECTION_DELAY_NS,
            });
        }
    }

    /// Forgets a pending acquire.
    pub fn canceled(&self, pending: &Pending) {
        let mut keys = self.shard(pending.key);
        if let Some(state) = keys.get_mut(&pending.key) {
            state.pending -= 1;
            if state.is_idle() {
                keys.remove(&pending.key);
            }
        }
    }

    /// Records a release that is about to be sent.
    pub fn releasing(&self, key: u32, token: u64, mode: MaxHolders) {
        let mut keys = self.shard(key);
        if let Some(state) = keys.get_mut(&key) {
            state.holders.remove(mode, token);
            if state.is_idle() {
                keys.remove(&key);
            }
        }
    }

    /// Records that the token was no longer current for a release that cannot have committed before.
    pub fn release_rejected(&self, key: u32, token: u64, now_ns: u64, valid_until_ns: u64) {
        if now_ns < valid_until_ns {
            let left_ms = (valid_until_ns - now_ns) / 1_000_000;
            let violation = Violation::EarlyExpiry {
                key,
                token,
                left_ms,
            };
            locked(&self.findings).violations.add(&violation);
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

    /// The total duration of all stalls and disconnects.
    #[must_use]
    pub fn disturbed_ns(&self) -> u64 {
        locked(&self.findings).disturbed_ns
    }

    #[must_use]
    pub fn violations(&self) -> Violations {
        locked(&self.findings).violations.clone()
    }

    #[must_use]
    pub fn has_suspects(&self) -> bool {
        !locked(&self.findings).suspects.is_empty()
    }

    /// The number of keys with a holder or a pending acquire.
    #[cfg(test)]
    fn active_keys(&self) -> usize {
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
                violation: pending.late_reply(now_ns),
                from_ns: pending.sent_ns + max_ns,
                explained_by: STALLS,
                decide_at_ns: now_ns + DETECTION_DELAY_NS,
            });
        }
    }
}

impl Key {
    /// Whether the key's state can be dropped. Losing `last_token` is safe, because later grants
    /// are checked against the highest token seen on any key.
    fn is_idle(&self) -> bool {
        self.pending == 0 && self.holders.is_empty()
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
