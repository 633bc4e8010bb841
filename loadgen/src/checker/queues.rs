//! Measures stalls and checks FIFO order per key, also across faults.
//!
//! A key *stalls* while it has waiters and no client holds it. A waiter is *overtaken* if an
//! acquire sent after the waiter's first Queued reply is granted before it. That rests on causality
//! alone, so the check needs no time margin and exempts no period.
//!
//! A waiter that resumes late loses the turns given out while it was in no queue. Losing any later
//! turn is a violation.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Violation, Violations};
use crate::clock::{millis, now_ns};
use crate::engine::{Observer, Op, Outcome, Release};
use crate::locked;

/// If all waiters of a key fail, a retry within this time continues their stall.
const RETRY_WINDOW_NS: u64 = 250_000_000;
/// Waits are rounded to milliseconds, so the server may time a waiter out slightly early.
const EARLY_TIMEOUT_NS: u64 = 10_000_000;

/// The stalls, failed calls and order that callers saw.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct QueueSummary {
    /// The longest time for which any one key had waiters but no holder.
    pub longest_stall_ms: f64,
    /// Failed acquires and releases.
    pub failed_calls: u64,
    /// Waiters whose order was checked.
    pub waiters: u64,
    /// Waiters that were overtaken only before they had resumed.
    pub late: u64,
    /// Waiters that were overtaken while in the queue. Each is a violation.
    pub overtaken: u64,
}

impl QueueSummary {
    /// Adds the results of another run.
    pub fn merge(&mut self, other: &Self) {
        self.longest_stall_ms = self.longest_stall_ms.max(other.longest_stall_ms);
        self.failed_calls += other.failed_calls;
        self.waiters += other.waiters;
        self.late += other.late;
        self.overtaken += other.overtaken;
    }
}

impl fmt::Display for QueueSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "longest stall {:.0} ms; {} failed calls; {} of {} waiters overtaken in the queue, {} \
             before a late resume",
            self.longest_stall_ms, self.failed_calls, self.overtaken, self.waiters, self.late
        )
    }
}

/// Observes a workload. A key set must not overtake the waiters of any of its keys, but its own wait
/// is not checked for order, and counts toward the stall of its first key.
pub struct QueueChecker {
    wait_ns: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    keys: HashMap<u32, Key>,
    summary: QueueSummary,
    violations: Violations,
    measure_from_ns: u64,
}

#[derive(Default)]
struct Key {
    waiters: usize,
    waiting_since_ns: u64,
    /// When the latest acquire failed, unless a grant followed.
    failed_ns: Option<u64>,
    /// The latest time at which a hold ended.
    released_ns: u64,
    /// The end of the lease and the time of the grant, for each holder that has not sent its release.
    holders: BTreeSet<(u64, u64)>,
    /// Grants, oldest first, without those that a later grant of a later acquire supersedes. Send
    /// times therefore decrease, so there are never more entries than concurrent waiters.
    turns: Vec<Turn>,
}

struct Turn {
    token: u64,
    sent_ns: u64,
    /// The server cannot have chosen this acquire before this time.
    chosen_after_ns: u64,
    granted_ns: u64,
}

impl QueueChecker {
    #[must_use]
    pub fn new(wait: Duration) -> Self {
        Self {
            wait_ns: wait.as_nanos() as u64,
            state: Mutex::default(),
        }
    }

    /// Ignores stalls before `from_ns`, such as those of a warm-up.
    pub fn measure_stalls_from(&self, from_ns: u64) {
        let mut state = self.state();
        (state.measure_from_ns, state.summary.longest_stall_ms) = (from_ns, 0.0);
    }

    /// Forgets keys whose waiters have all failed. Call it periodically to bound memory.
    pub fn prune(&self, now_ns: u64) {
        self.state().keys.retain(|_, key| !key.is_idle(now_ns));
    }

    /// The results so far. A stall counts once an acquire of its key completes or is canceled.
    #[must_use]
    pub fn summary(&self) -> QueueSummary {
        self.state().summary
    }

    /// The number of acquires that have been sent and have not completed.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.state().keys.values().map(|key| key.waiters).sum()
    }

    /// The FIFO violations.
    #[must_use]
    pub fn violations(&self) -> Violations {
        self.state().violations.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }
}

impl Observer for QueueChecker {
    /// The key.
    type Pending = u32;

    fn requested(&self, op: &Op) -> u32 {
        let mut state = self.state();
        let key = state.keys.entry(op.keys[0]).or_default();
        if !key.is_wanted(op.sent_ns) {
            key.waiting_since_ns = op.sent_ns;
        }
        key.waiters += 1;
        op.keys[0]
    }

    fn canceled(&self, key: u32) {
        self.state().remove_waiter(key, now_ns());
    }

    fn replied(&self, key: u32, op: &Op) {
        let mut state = self.state();
        // Other clients may have held the key since a grant that arrived after its lease.
        let is_held = op.outcome == Outcome::Granted && op.replied_ns < op.valid_until_ns;
        if is_held {
            state.check_order(op, op.replied_ns);
        } else if op.outcome == Outcome::TimedOut {
            state.check_order(
                op,
                (op.sent_ns + self.wait_ns).saturating_sub(EARLY_TIMEOUT_NS),
            );
        }
        let key = state.remove_waiter(key, op.replied_ns);
        key.failed_ns = (!is_held).then_some(op.replied_ns);
        for (key, mode) in op.modes().filter(|_| is_held) {
            let key = state.keys.entry(key).or_default();
            let mut chosen_after_ns = op.sent_ns;
            if mode.is_exclusive() {
                chosen_after_ns = chosen_after_ns.max(key.free_from_ns());
                key.holders.clear();
            }
            while key.turns.pop_if(|it| it.sent_ns <= op.sent_ns).is_some() {}
            key.turns.push(Turn {
                token: op.token.unwrap_or(0),
                sent_ns: op.sent_ns,
                chosen_after_ns,
                granted_ns: op.replied_ns,
            });
            key.holders.insert((op.valid_until_ns, op.replied_ns));
        }
    }

    fn releasing(&self, op: &Op) {
        let keys = &mut self.state().keys;
        for number in &op.keys {
            if let Some(key) = keys.get_mut(number)
                && key.holders.remove(&(op.valid_until_ns, op.replied_ns))
            {
                key.released_ns = key
                    .released_ns
                    .max(op.valid_until_ns.min(op.release_sent_ns));
                if key.is_idle(op.release_sent_ns) {
                    keys.remove(number);
                }
            }
        }
    }

    fn finished(&self, op: &Op) {
        if matches!(op.release, Release::None | Release::Failed(_))
            && op.outcome != Outcome::Dismissed
        {
            self.state().summary.failed_calls += 1;
        }
    }
}

impl State {
    fn remove_waiter(&mut self, key: u32, now_ns: u64) -> &mut Key {
        let key = self.keys.get_mut(&key).expect("keys with waiters are kept");
        key.waiters -= 1;
        let since_ns = key.free_from_ns().max(key.waiting_since_ns);
        let stall_ms = millis(now_ns.saturating_sub(since_ns.max(self.measure_from_ns)));
        self.summary.longest_stall_ms = self.summary.longest_stall_ms.max(stall_ms);
        key
    }

    /// Checks an acquire that was certainly waiting until `until_ns`.
    fn check_order(&mut self, op: &Op, until_ns: u64) {
        let Some(queued) = op.queued else { return };
        self.summary.waiters += 1;
        let turns = &self.keys[&op.keys[0]].turns;
        let lost =
            turns.partition_point(|it| it.sent_ns > queued.first_ns && it.granted_ns < until_ns);
        // Co-holders can learn of their grants in any order, so their tokens decide.
        let own = op.token.filter(|_| !op.terms.mode(0).is_exclusive());
        let Some(turn) = turns[..lost]
            .iter()
            .rfind(|it| own.is_none_or(|own| it.token < own))
        else {
            return;
        };
        if queued
            .last_attempt_ns
            .is_some_and(|ns| ns < turn.chosen_after_ns)
        {
            self.summary.overtaken += 1;
            self.violations.add(&Violation::OutOfOrder {
                key: op.keys[0],
                token: turn.token,
                later_ms: (turn.sent_ns - op.sent_ns) / 1_000_000,
            });
        } else {
            self.summary.late += 1;
        }
    }
}

impl Key {
    fn free_from_ns(&self) -> u64 {
        self.released_ns
            .max(self.holders.last().map_or(0, |it| it.0))
    }

    fn is_wanted(&self, now_ns: u64) -> bool {
        self.waiters > 0
            || self
                .failed_ns
                .is_some_and(|ns| now_ns <= ns + RETRY_WINDOW_NS)
    }

    fn is_idle(&self, now_ns: u64) -> bool {
        !self.is_wanted(now_ns) && self.free_from_ns() <= now_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Queued;

    const MS: u64 = 1_000_000;

    fn checker() -> QueueChecker {
        QueueChecker::new(Duration::from_secs(1))
    }

    fn send(checker: &QueueChecker, key: u32, at_ms: u64) -> Op {
        let op = Op {
            keys: vec![key],
            sent_ns: at_ms * MS,
            valid_until_ns: u64::MAX,
            ..Op::default()
        };
        checker.requested(&op);
        op
    }

    /// Completes the acquire. A granted key is held for 10 ms.
    fn reply(checker: &QueueChecker, mut op: Op, outcome: Outcome, at_ms: u64) {
        (op.outcome, op.replied_ns) = (outcome, at_ms * MS);
        checker.replied(op.keys[0], &op);
        if outcome == Outcome::Granted {
            (op.release, op.release_sent_ns) = (Release::Released, (at_ms + 10) * MS);
            checker.releasing(&op);
        }
        checker.finished(&op);
    }

    #[test]
    fn stall_ignores_other_keys_holds_and_idle_time() {
        let checker = checker();
        let (first, second) = (send(&checker, 1, 0), send(&checker, 1, 0));
        reply(&checker, first, Outcome::Granted, 5);
        reply(&checker, send(&checker, 2, 50), Outcome::Granted, 51);
        reply(&checker, second, Outcome::Granted, 115);
        reply(&checker, send(&checker, 1, 900), Outcome::Granted, 901);
        assert_eq!(checker.summary().longest_stall_ms, 100.0);
        assert!(checker.state().keys.is_empty());
    }

    #[test]
    fn stall_continues_through_prompt_retries() {
        let last_ms = 500 + RETRY_WINDOW_NS / MS;
        for (retry_ms, stall_ms) in [(last_ms, 900.0), (last_ms + 1, 500.0)] {
            let checker = checker();
            reply(&checker, send(&checker, 1, 0), Outcome::Unknown, 500);
            checker.prune(retry_ms * MS);
            assert_eq!(checker.state().keys.is_empty(), retry_ms > last_ms);
            reply(&checker, send(&checker, 1, retry_ms), Outcome::Granted, 900);
            let summary = checker.summary();
            assert_eq!(
                (summary.longest_stall_ms, summary.failed_calls),
                (stall_ms, 1)
            );
        }
    }

    #[test]
    fn orders_co_holders_by_token() {
        for (rival_token, overtaken) in [(4, 1), (6, 0)] {
            let checker = checker();
            let [mut waiter, rival] = [0, 20].map(|ms| send(&checker, 1, ms));
            waiter.queued = Some(Queued {
                first_ns: MS,
                last_attempt_ns: Some(MS),
            });
            for (mut op, token, at_ms) in [(rival, rival_token, 30), (waiter, 5, 31)] {
                (op.token, op.terms.modes) =
                    (Some(token), vec![ticketing_client::MaxHolders::SHARED]);
                reply(&checker, op, Outcome::Granted, at_ms);
            }
            assert_eq!(checker.summary().overtaken, overtaken);
        }
    }

    #[test]
    fn separates_violations_from_late_resumes() {
        use Outcome::{Granted, TimedOut, Unknown};
        // A rival is sent at 20 ms, and the key becomes free at 40 ms.
        for (first_ms, last_ms, rival_granted_ms, outcome, overtaken_and_late) in [
            (19, Some(19), 50, Granted, (1, 0)),
            (20, Some(20), 50, Granted, (0, 0)),
            (19, Some(39), 50, Granted, (1, 0)),
            (19, Some(41), 50, Granted, (0, 1)),
            (19, None, 50, Granted, (0, 1)),
            (19, Some(19), 50, TimedOut, (1, 0)),
            (19, Some(19), 995, TimedOut, (0, 0)),
            (19, Some(19), 50, Unknown, (0, 0)),
        ] {
            let checker = checker();
            let [holder, mut waiter, rival] = [0, 1, 20].map(|ms| send(&checker, 1, ms));
            waiter.queued = Some(Queued {
                first_ns: first_ms * MS,
                last_attempt_ns: last_ms.map(|ms| ms * MS),
            });
            reply(&checker, holder, Granted, 30);
            reply(&checker, rival, Granted, rival_granted_ms);
            reply(&checker, waiter, outcome, 1_010);
            let QueueSummary {
                overtaken, late, ..
            } = checker.summary();
            assert_eq!(
                (overtaken, late),
                overtaken_and_late,
                "{last_ms:?} {outcome:?}"
            );
            assert_eq!(checker.violations().count() as u64, overtaken);
        }
    }
}
