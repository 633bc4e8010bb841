//! A reference model of the lock table, built from plain lists and linear searches.

use std::collections::VecDeque;

use ticketing::locks::{Origin, TableLimits};

/// A key, by number.
pub type Key = usize;

/// A reply without the table's internal grant reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reply {
    Acquired(u64),
    Released,
    NotFound,
    TimedOut,
    Busy,
    Indeterminate,
    NotActive,
}

/// A command without its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Grant { lease_ms: u64 },
    Release { token: u64 },
    Expire { token: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Queued,
    GrantInLog,
    ReleaseInLog,
    Parked,
}

/// A request awaiting its reply.
#[derive(Clone, Debug)]
struct Pending {
    origin: Origin,
    key: Key,
    phase: Phase,
    /// The deadline in milliseconds, and a sequence number that breaks ties.
    deadline: (u64, u64),
    /// The time at which an acquire fails with Indeterminate if its Grant has not committed.
    indeterminate_ms: u64,
    lease_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Holder {
    token: u64,
    lease_end_ms: u64,
}

/// A command in the log, and the request that waits for it.
#[derive(Clone, Copy, Debug)]
struct InLog {
    key: Key,
    change: Change,
    requester: Option<Origin>,
}

/// A key's observable state: (token, waiters, Grant in flight, Release or Expire in flight).
pub type View = (Option<u64>, usize, bool, bool);

pub struct Model {
    limits: TableLimits,
    holders: Vec<Option<Holder>>,
    /// The requests awaiting a reply, in order of arrival.
    pending: Vec<Pending>,
    log: VecDeque<InLog>,
    ready_ms: u64,
    serving: bool,
    timers_set: u64,
    /// The last call's replies.
    pub replies: Vec<(Origin, Reply)>,
    /// The last call's proposals. The commands in each inner list must be appended together.
    pub units: Vec<Vec<(Key, Change)>>,
}

impl Model {
    pub fn new(limits: TableLimits, keys: usize, ready_ms: u64) -> Self {
        Self {
            limits,
            holders: vec![None; keys],
            pending: Vec::new(),
            log: VecDeque::new(),
            ready_ms,
            serving: true,
            timers_set: 0,
            replies: Vec::new(),
            units: Vec::new(),
        }
    }

    pub fn acquire(
        &mut self,
        now: u64,
        origin: Origin,
        arrived: u64,
        key: Key,
        wait_s: u64,
        lease_s: u64,
    ) {
        if !self.serving {
            return self.reply(origin, Reply::NotActive);
        }
        let shorten_ms = if wait_s >= 2 && arrived <= self.ready_ms + 5_000 {
            1_000
        } else {
            0
        };
        let margin = self.limits.wait_margin_ms;
        let (timeout_ms, indeterminate_ms) = match wait_s {
            0 => (arrived + 4_500, arrived + 4_500),
            _ => (
                arrived + wait_s * 1_000 - shorten_ms - margin,
                arrived + wait_s * 1_000 - shorten_ms - margin / 2,
            ),
        };
        if now >= timeout_ms {
            return self.reply(
                origin,
                if wait_s == 0 {
                    Reply::Busy
                } else {
                    Reply::TimedOut
                },
            );
        }
        let held = self.holders[key].is_some();
        let (granting, removing) = (self.grant_in_log(key), self.removal_in_log(key));
        let free = !held && !granting && !removing;
        let no_next = removing && !granting;
        let mut pending = Pending {
            origin,
            key,
            phase: Phase::GrantInLog,
            deadline: (0, 0),
            indeterminate_ms,
            lease_ms: lease_s * 1_000,
        };
        if free || (no_next && wait_s > 0) {
            if self.locks() >= self.limits.locks_total {
                return self.reply(origin, Reply::Busy);
            }
            pending.deadline = self.timer(indeterminate_ms);
            let grant = self.grant(&pending);
            self.pending.push(pending);
            self.propose(vec![grant]);
        } else if wait_s == 0
            || self.queue(key).len() >= self.limits.waiters_per_key
            || self
                .pending
                .iter()
                .filter(|pending| pending.phase == Phase::Queued)
                .count()
                >= self.limits.waiters_total
        {
            self.reply(origin, Reply::Busy);
        } else {
            pending.phase = Phase::Queued;
            pending.deadline = self.timer(timeout_ms);
            self.pending.push(pending);
        }
    }

    pub fn release(&mut self, now: u64, origin: Origin, arrived: u64, key: Key, token: u64) {
        if self.holders[key].is_none_or(|holder| holder.token != token) {
            return self.reply(origin, Reply::NotFound);
        }
        let parked = self
            .pending
            .iter()
            .filter(|pending| pending.phase == Phase::Parked)
            .count();
        let first = !self.removal_in_log(key);
        if !first && parked >= self.limits.parked_releases {
            return self.reply(origin, Reply::Indeterminate);
        }
        let phase = if first {
            Phase::ReleaseInLog
        } else {
            Phase::Parked
        };
        let deadline = self.timer(arrived + 1_500);
        self.pending.push(Pending {
            origin,
            key,
            phase,
            deadline,
            indeterminate_ms: 0,
            lease_ms: 0,
        });
        if first {
            self.remove(now, key, Change::Release { token }, Some(origin));
        }
    }

    pub fn disconnect(&mut self, origin: Origin) {
        self.pending.retain(|pending| pending.origin != origin);
        self.detach(origin);
    }

    pub fn undelivered(&mut self, now: u64, key: Key, token: u64) {
        let current = self.holders[key].is_some_and(|holder| holder.token == token);
        if current && !self.removal_in_log(key) {
            self.remove(now, key, Change::Release { token }, None);
        }
    }

    /// Applies the oldest command in the log.
    pub fn apply(&mut self, now: u64, index: u64) {
        let Some(InLog {
            key,
            change,
            requester,
        }) = self.log.pop_front()
        else {
            return;
        };
        match change {
            Change::Grant { lease_ms } => {
                assert!(
                    self.holders[key].is_none(),
                    "granted a key that is already held"
                );
                let lease_end_ms = now + (lease_ms * 1_001).div_ceil(1_000) + 20;
                self.holders[key] = Some(Holder {
                    token: index,
                    lease_end_ms,
                });
                let in_time = requester.map(|origin| (origin, self.take(origin)));
                if let Some((origin, pending)) = in_time {
                    if now < pending.deadline.0 {
                        return self.reply(origin, Reply::Acquired(index));
                    }
                    self.reply(origin, Reply::Indeterminate);
                }
                self.remove(now, key, Change::Release { token: index }, None);
            }
            Change::Release { token } | Change::Expire { token } => {
                let gone = self.holders[key].take();
                assert_eq!(
                    gone.map(|holder| holder.token),
                    Some(token),
                    "removed a grant that was not held"
                );
                if let Some(origin) = requester {
                    self.take(origin);
                    self.reply(origin, Reply::Released);
                }
                while let Some(at) = self
                    .pending
                    .iter()
                    .position(|pending| pending.key == key && pending.phase == Phase::Parked)
                {
                    let pending = self.pending.remove(at);
                    self.reply(pending.origin, Reply::NotFound);
                }
                assert!(
                    self.grant_in_log(key) || self.queue(key).is_empty(),
                    "a free key should have no waiters"
                );
            }
        }
    }

    pub fn advance(&mut self, now: u64) {
        let mut late: Vec<Pending> = self
            .pending
            .iter()
            .filter(|pending| pending.deadline.0 <= now)
            .cloned()
            .collect();
        late.sort_by_key(|pending| pending.deadline);
        for pending in late {
            self.take(pending.origin);
            self.detach(pending.origin);
            let queued = pending.phase == Phase::Queued;
            self.reply(
                pending.origin,
                if queued {
                    Reply::TimedOut
                } else {
                    Reply::Indeterminate
                },
            );
        }
        if !self.serving {
            return;
        }
        let mut ended: Vec<(u64, u64, Key)> = self
            .running_leases()
            .filter(|lease| lease.0 <= now)
            .collect();
        ended.sort_unstable();
        for (_, token, key) in ended {
            self.remove(now, key, Change::Expire { token }, None);
        }
    }

    pub fn stop(&mut self) {
        self.serving = false;
        let (queued, rest) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|pending| pending.phase == Phase::Queued);
        self.pending = rest;
        let queued: Vec<Pending> = queued;
        for pending in queued {
            self.reply(pending.origin, Reply::NotActive);
        }
    }

    pub fn set_ready(&mut self, now: u64) {
        self.serving = true;
        self.ready_ms = now;
    }

    pub fn earliest_ms(&self) -> Option<u64> {
        let waits = self.pending.iter().map(|pending| pending.deadline.0);
        let leases = self
            .running_leases()
            .map(|lease| lease.0)
            .filter(|_| self.serving);
        waits.chain(leases).min()
    }

    /// The pending requests and their keys, in arrival order.
    pub fn pending(&self) -> Vec<(Origin, Key)> {
        self.pending
            .iter()
            .map(|pending| (pending.origin, pending.key))
            .collect()
    }

    pub fn holder(&self, key: Key) -> Option<u64> {
        self.holders[key].map(|holder| holder.token)
    }

    /// `None` for a free key.
    pub fn view(&self, key: Key) -> Option<View> {
        let view = (
            self.holder(key),
            self.queue(key).len(),
            self.grant_in_log(key),
            self.removal_in_log(key),
        );
        (view != (None, 0, false, false)).then_some(view)
    }

    pub fn log_len(&self) -> usize {
        self.log.len()
    }

    fn remove(&mut self, now: u64, key: Key, change: Change, requester: Option<Origin>) {
        let mut unit = vec![InLog {
            key,
            change,
            requester,
        }];
        while !self.grant_in_log(key) && unit.len() == 1 {
            let Some(&origin) = self.queue(key).first() else {
                break;
            };
            let at = self
                .pending
                .iter()
                .position(|pending| pending.origin == origin)
                .unwrap_or_default();
            if now >= self.pending[at].deadline.0 {
                self.pending.remove(at);
                self.reply(origin, Reply::TimedOut);
            } else {
                self.pending[at].phase = Phase::GrantInLog;
                self.pending[at].deadline = self.timer(self.pending[at].indeterminate_ms);
                unit.push(self.grant(&self.pending[at]));
            }
        }
        self.propose(unit);
    }

    fn grant(&self, pending: &Pending) -> InLog {
        let change = Change::Grant {
            lease_ms: pending.lease_ms,
        };
        InLog {
            key: pending.key,
            change,
            requester: Some(pending.origin),
        }
    }

    fn propose(&mut self, unit: Vec<InLog>) {
        self.units.push(
            unit.iter()
                .map(|in_log| (in_log.key, in_log.change))
                .collect(),
        );
        self.log.extend(unit);
    }

    fn reply(&mut self, origin: Origin, reply: Reply) {
        self.replies.push((origin, reply));
    }

    fn take(&mut self, origin: Origin) -> Pending {
        let at = self
            .pending
            .iter()
            .position(|pending| pending.origin == origin)
            .expect("a pending request");
        self.pending.remove(at)
    }

    fn detach(&mut self, origin: Origin) {
        for in_log in self
            .log
            .iter_mut()
            .filter(|in_log| in_log.requester == Some(origin))
        {
            in_log.requester = None;
        }
    }

    fn queue(&self, key: Key) -> Vec<Origin> {
        let queued = self
            .pending
            .iter()
            .filter(|pending| pending.key == key && pending.phase == Phase::Queued);
        queued.map(|pending| pending.origin).collect()
    }

    fn grant_in_log(&self, key: Key) -> bool {
        self.log
            .iter()
            .any(|in_log| in_log.key == key && matches!(in_log.change, Change::Grant { .. }))
    }

    fn removal_in_log(&self, key: Key) -> bool {
        self.log
            .iter()
            .any(|in_log| in_log.key == key && !matches!(in_log.change, Change::Grant { .. }))
    }

    fn locks(&self) -> usize {
        (0..self.holders.len())
            .filter(|&key| self.view(key).is_some())
            .count()
    }

    /// The expiry time, token and key of each running lease.
    fn running_leases(&self) -> impl Iterator<Item = (u64, u64, Key)> + '_ {
        self.holders.iter().enumerate().filter_map(|(key, holder)| {
            let holder = holder.filter(|_| !self.removal_in_log(key))?;
            Some((holder.lease_end_ms, holder.token, key))
        })
    }

    fn timer(&mut self, deadline_ms: u64) -> (u64, u64) {
        self.timers_set += 1;
        (deadline_ms, self.timers_set)
    }
}
