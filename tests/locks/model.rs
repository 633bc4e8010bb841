//! A reference model of the lock table, built from plain lists and linear searches.

use std::collections::VecDeque;

use ticketing::locks::{Attempt, Origin, Owner, Remaining, TableLimits, Waiter};

/// A key, by number.
pub type Key = usize;

/// A reply without the table's internal grant reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reply {
    Acquired(u64),
    Queued(u64),
    Stale,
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
    Grant {
        lease_ms: u64,
        attempt: Option<Attempt>,
    },
    Release {
        token: u64,
    },
    Expire {
        token: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Queued,
    GrantInLog,
    ReleaseInLog,
    Duplicate,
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
    attempt: Option<Attempt>,
    /// The sequence number, or 0 at the front of the queue.
    position: u64,
    timeout_reply: Reply,
    lease_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Holder {
    token: u64,
    lease_end_ms: u64,
    attempt: Option<Attempt>,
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
    positions: u64,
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
            positions: 0,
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
        waiter: Waiter,
        lease_s: u64,
    ) {
        if !self.serving {
            return self.reply(origin, Reply::NotActive);
        }
        let (try_once, attempt) = (waiter.tries_once(), waiter.attempt());
        let (timeout_ms, indeterminate_ms) = self.deadlines(now, arrived, waiter);
        let timeout_reply = if try_once {
            Reply::Busy
        } else {
            Reply::TimedOut
        };
        if now >= timeout_ms {
            return self.reply(origin, timeout_reply);
        }
        let (mut inherited, mut old_token) = (None, None);
        if let Some(new) = attempt {
            let pending = self.pending.iter().filter(|pending| pending.key == key);
            let granted = [
                self.granting(key),
                self.holders[key].and_then(|holder| holder.attempt),
            ];
            let mut known = pending
                .map(|pending| pending.attempt)
                .chain(granted)
                .flatten();
            if known.any(|known| known.owner == new.owner && known.number >= new.number) {
                return self.reply(origin, Reply::Stale);
            }
            inherited = self
                .request_of(key, new.owner)
                .filter(|_| !try_once)
                .map(|old| old.position);
            match self.cancel(key, new.owner) {
                Remaining::InFlight => inherited = Some(0),
                Remaining::Held(token) if !self.removal_in_log(key) => {
                    (inherited, old_token) = (Some(0), Some(token))
                }
                _ => {}
            }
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
            attempt,
            position: 0,
            timeout_reply,
        };
        if free || (no_next && !try_once) {
            if self.locks() >= self.limits.locks_total {
                return self.reply(origin, Reply::Busy);
            }
            pending.deadline = self.timer(indeterminate_ms);
            let grant = self.grant(&pending);
            self.pending.push(pending);
            self.propose(vec![grant]);
        } else if inherited.is_none()
            && (try_once
                || self.queue(key).len() >= self.limits.waiters_per_key
                || self
                    .pending
                    .iter()
                    .filter(|pending| pending.phase == Phase::Queued)
                    .count()
                    >= self.limits.waiters_total)
        {
            self.reply(origin, Reply::Busy);
        } else {
            pending.phase = Phase::Queued;
            pending.deadline = self.timer(timeout_ms);
            let presented = waiter.sequence().map(|sequence| sequence.arrival);
            pending.position = inherited.or(presented).unwrap_or_else(|| {
                self.positions += 1;
                self.positions
            });
            if attempt.is_some() && pending.position > 0 {
                self.reply(origin, Reply::Queued(pending.position));
            }
            self.pending.push(pending);
            if let Some(token) = old_token {
                self.remove(now, key, Change::Release { token }, None);
            }
        }
    }

    pub fn cancel(&mut self, key: Key, owner: Owner) -> Remaining {
        if let Some(origin) = self.request_of(key, owner).map(|pending| pending.origin) {
            self.disconnect(origin);
            self.reply(origin, Reply::Stale);
        }
        match self.holders[key] {
            _ if is_of(self.granting(key), owner) => Remaining::InFlight,
            Some(holder) if is_of(holder.attempt, owner) => Remaining::Held(holder.token),
            _ => Remaining::Nothing,
        }
    }

    pub fn release(&mut self, now: u64, origin: Origin, arrived: u64, key: Key, token: u64) {
        if self.holders[key].is_none_or(|holder| holder.token != token) {
            return self.reply(origin, Reply::NotFound);
        }
        let duplicates = self
            .pending
            .iter()
            .filter(|pending| pending.phase == Phase::Duplicate)
            .count();
        let first = !self.removal_in_log(key);
        if !first && duplicates >= self.limits.duplicate_releases {
            return self.reply(origin, Reply::Indeterminate);
        }
        let phase = if first {
            Phase::ReleaseInLog
        } else {
            Phase::Duplicate
        };
        let deadline = self.timer(arrived + 1_500);
        self.pending.push(Pending {
            origin,
            key,
            phase,
            deadline,
            indeterminate_ms: 0,
            lease_ms: 0,
            attempt: None,
            position: 0,
            timeout_reply: Reply::Indeterminate,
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
            Change::Grant { lease_ms, attempt } => {
                assert!(
                    self.holders[key].is_none(),
                    "granted a key that is already held"
                );
                let lease_end_ms = now + (lease_ms * 1_001).div_ceil(1_000) + 20;
                self.holders[key] = Some(Holder {
                    token: index,
                    lease_end_ms,
                    attempt,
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
                    .position(|pending| pending.key == key && pending.phase == Phase::Duplicate)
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
                    pending.timeout_reply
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
                let reply = self.pending.remove(at).timeout_reply;
                self.reply(origin, reply);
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
            attempt: pending.attempt,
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
        let mut queued = Vec::from_iter(queued);
        queued.sort_by_key(|pending| pending.position);
        queued.iter().map(|pending| pending.origin).collect()
    }

    /// When an acquire times out in the queue, and when it stops waiting for its Grant.
    fn deadlines(&self, now: u64, arrived: u64, waiter: Waiter) -> (u64, u64) {
        match waiter {
            _ if waiter.tries_once() => (arrived + 4_500, arrived + 4_500),
            Waiter::Anonymous { wait_s } => {
                let shortened = wait_s >= 2 && arrived <= self.ready_ms + 5_000;
                let end = arrived + u64::from(wait_s - u8::from(shortened)) * 1_000;
                let margin = self.limits.wait_margin_ms;
                (end - margin, end - margin / 2)
            }
            Waiter::Owned { wait_ms, .. } => {
                let end = arrived + u64::from(wait_ms);
                let end = if now < end + 1_000 {
                    end.max(now + 1)
                } else {
                    end
                };
                (end, end + 1_000)
            }
        }
    }

    fn request_of(&self, key: Key, owner: Owner) -> Option<&Pending> {
        self.pending
            .iter()
            .find(|pending| pending.key == key && is_of(pending.attempt, owner))
    }

    fn granting(&self, key: Key) -> Option<Attempt> {
        self.log.iter().find_map(|in_log| match in_log.change {
            Change::Grant { attempt, .. } if in_log.key == key => attempt,
            _ => None,
        })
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

fn is_of(attempt: Option<Attempt>, owner: Owner) -> bool {
    attempt.is_some_and(|attempt| attempt.owner == owner)
}
