//! A reference model of the lock table, built from plain lists and linear searches.

use std::collections::{BTreeMap, VecDeque};

use ticketing_core::locks::{
    Attempt, Dismissal, GrantToRelease, MaxHolders, Origin, Owner, Sharing, TableLimits, Waiter,
};

/// A key, by number.
pub type Key = usize;

/// A reply without the table's internal grant reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reply {
    Acquired(u64),
    Queued { sequence: u64, ahead: usize },
    Stale,
    Mismatch,
    Dismissed,
    Released,
    NotFound,
    TimedOut,
    Held,
    Busy,
    Indeterminate,
    NotActive,
}

/// A command without its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Grant {
        lease_ms: u64,
        max_holders: MaxHolders,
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
    Duplicate(u64),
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
    sharing: Sharing,
    lease_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Holder {
    max_holders: MaxHolders,
    token: u64,
    granted_ms: u64,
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

/// An owner's grants since it last joined the tail.
#[derive(Debug, Default)]
struct Window {
    sequence: u64,
    next_attempt: u32,
    lease_ends_ms: Vec<u64>,
}

/// A waiter that watches its position.
#[derive(Clone, Copy, Debug)]
struct Watcher {
    origin: Origin,
    due_ms: u64,
    ahead: usize,
}

/// A key's observable state: its holders' tokens, each with whether its removal is in flight, and the
/// number of waiters.
pub type View = (Vec<(u64, bool)>, usize);

pub struct Model {
    limits: TableLimits,
    holders: Vec<Vec<Holder>>,
    /// The requests awaiting a reply.
    pending: Vec<Pending>,
    log: VecDeque<InLog>,
    windows: BTreeMap<(Key, Owner), Window>,
    dismissed_until_ms: Vec<u64>,
    watchers: VecDeque<Watcher>,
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
            holders: vec![Vec::new(); keys],
            pending: Vec::new(),
            log: VecDeque::new(),
            windows: BTreeMap::new(),
            dismissed_until_ms: vec![0; keys],
            watchers: VecDeque::new(),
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
        (waiter, sharing): (Waiter, Sharing),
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
        let (mut inherited, mut old_token, mut has_grant) = (None, None, false);
        if let Some(new) = attempt {
            let known = self.attempts_of(key, new.owner);
            let differs = known.iter().any(|it| it.1 != sharing.modes.0[0]);
            if differs && new.is_named() {
                return self.reply(origin, Reply::Mismatch);
            }
            if differs || self.is_superseded(key, new) {
                return self.reply(origin, Reply::Stale);
            }
            inherited = self.request_of(key, new.owner).map(|old| old.position);
            match self.supersede(key, new.owner) {
                GrantToRelease::InFlight => (inherited, has_grant) = (Some(0), true),
                GrantToRelease::Held(token) if !self.removal_in_log(token) => {
                    (inherited, old_token, has_grant) = (Some(0), Some(token), true)
                }
                _ => {}
            }
        }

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
            sharing,
        };
        // In version 3, wait 0 needs a key that is entirely unused.
        let is_v3_busy = try_once && attempt.is_none() && self.view(key).is_some();
        let own = waiter.sequence().map(|it| it.arrival);
        let presented = match attempt.is_some_and(Attempt::is_named) {
            true => inherited.into_iter().chain(own).min(),
            false => inherited.or(own),
        };
        let replaced = self.holders[key]
            .iter()
            .find(|it| Some(it.token) == old_token);
        if let Some(&old) = replaced {
            self.count_grant(key, old.attempt, old.granted_ms + pending.lease_ms);
        }
        let presented = self.allowed_position(now, &pending, presented, inherited > Some(0));
        if has_grant && presented != Some(0) {
            (inherited, has_grant) = (None, false);
        }
        if self.is_dismissed(now, &pending, presented) {
            self.reply(origin, Reply::Dismissed);
        } else if self.queue(key).is_empty() && self.admits(&pending) && !is_v3_busy {
            if self.locks() >= self.limits.locks_total {
                return self.reply(origin, Reply::Busy);
            }
            pending.deadline = self.timer(indeterminate_ms);
            self.grant(pending, Vec::new());
        } else if try_once && !has_grant {
            self.reply(origin, Reply::Held);
        } else if inherited.is_none()
            && (self.queue(key).len() >= self.limits.waiters_per_key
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
            pending.position = presented.unwrap_or_else(|| {
                self.positions += 1;
                self.positions
            });
            self.pending.push(pending);
            self.report_position(now, origin, None);
        }
        if let Some(token) = old_token {
            self.remove(now, key, Change::Release { token }, None);
        }
        self.grant_waiters(now, key, Vec::new());
    }

    fn count_grant(&mut self, key: Key, attempt: Option<Attempt>, lease_end_ms: u64) {
        let Some(attempt) = attempt else { return };
        let window = self.windows.entry((key, attempt.owner)).or_default();
        if attempt.number.get() >= window.next_attempt {
            window.next_attempt = attempt.number.get() + 1;
            window.lease_ends_ms.push(lease_end_ms);
        }
    }

    /// An owner yields to other waiters once it has had two grants, and the first one's lease has passed.
    fn allowed_position(
        &mut self,
        now: u64,
        new: &Pending,
        claimed: Option<u64>,
        was_queued: bool,
    ) -> Option<u64> {
        let is_alone = self.queue(new.key).is_empty();
        let attempt = new.attempt.filter(|it| it.is_resume() || it.is_named());
        let window = attempt.and_then(|it| self.windows.get_mut(&(new.key, it.owner)));
        let (Some(attempt), Some(window)) = (attempt, window) else {
            return claimed;
        };
        let is_over = matches!(window.lease_ends_ms[..], [first, _, ..] if first <= now);
        window.next_attempt = window.next_attempt.min(attempt.number.get());
        if claimed.is_none() || (is_over && !is_alone && !was_queued) {
            self.positions += 1;
            (window.sequence, window.next_attempt) = (self.positions, attempt.number.get());
            window.lease_ends_ms.clear();
        }
        match claimed == Some(0) && (is_alone || !window.lease_ends_ms.is_empty()) {
            true => claimed,
            false => claimed.max(Some(window.sequence)),
        }
    }

    /// Only the Cancel of a named acquire counts as an attempt.
    pub fn cancel(&mut self, now: u64, origin: Origin, key: Key, attempt: Attempt) {
        if attempt.is_named() && self.is_superseded(key, attempt) {
            return self.reply(origin, Reply::Stale);
        }
        let remaining = self.supersede(key, attempt.owner);
        self.grant_waiters(now, key, Vec::new());
        match remaining {
            GrantToRelease::None => self.reply(origin, Reply::NotFound),
            GrantToRelease::InFlight => self.reply(origin, Reply::Indeterminate),
            GrantToRelease::Held(token) => self.release(now, origin, now, key, token, None),
        }
    }

    /// The owner's attempts that are pending, in the log or holding, with their modes.
    fn attempts_of(&self, key: Key, owner: Owner) -> Vec<(Attempt, MaxHolders)> {
        let pending = self.pending.iter().filter(|pending| pending.key == key);
        let held = self.holders[key].iter();
        pending
            .map(|it| (it.attempt, it.sharing.modes.0[0]))
            .chain(self.granting(key))
            .chain(held.map(|it| (it.attempt, it.max_holders)))
            .filter_map(|(attempt, mode)| Some((attempt.filter(|it| it.owner == owner)?, mode)))
            .collect()
    }

    fn is_superseded(&self, key: Key, new: Attempt) -> bool {
        let of_caller = |it: Attempt| it.number.get() / 4_096;
        self.attempts_of(key, new.owner).iter().any(|&(known, _)| {
            known.number >= new.number
                || (known.sender != new.sender && of_caller(known) == of_caller(new))
        })
    }

    /// An owner that has had its turn is exempt.
    fn is_dismissed(&self, now: u64, new: &Pending, sequence: Option<u64>) -> bool {
        new.sharing.dismissible && sequence != Some(0) && now < self.dismissed_until_ms[new.key]
    }

    fn dismiss(&mut self, now: u64, key: Key, dismissal: Dismissal) {
        let waiters = self.queue(key);
        let until_ms = &mut self.dismissed_until_ms[key];
        if dismissal.reason.is_none() {
            *until_ms = 0;
        } else {
            *until_ms = (now + u64::from(dismissal.duration_ms)).max(*until_ms);
            for waiter in waiters.iter().filter(|it| it.sharing.dismissible) {
                self.take(waiter.origin);
                self.reply(waiter.origin, Reply::Dismissed);
            }
        }
    }

    /// Sends Queued if the request is waiting for its turn, and is not where it was last `reported`.
    fn report_position(&mut self, now: u64, origin: Origin, reported: Option<usize>) {
        let is_waiting =
            |it: &Pending| it.origin == origin && it.phase == Phase::Queued && it.position > 0;
        let Some(waiter) = self.pending.iter().find(|it| is_waiting(it)).cloned() else {
            return;
        };
        let queue = self.queue(waiter.key);
        let ahead = queue.iter().take_while(|it| it.origin != origin).count();
        if reported != Some(ahead) {
            let sequence = waiter.position;
            self.reply(origin, Reply::Queued { sequence, ahead });
        }
        if waiter.sharing.watches_position {
            let due_ms = now + 1_000;
            self.watchers.push_back(Watcher {
                origin,
                due_ms,
                ahead,
            });
        }
    }

    fn supersede(&mut self, key: Key, owner: Owner) -> GrantToRelease {
        if let Some(origin) = self.request_of(key, owner).map(|pending| pending.origin) {
            self.disconnect(origin);
            self.reply(origin, Reply::Stale);
        }
        match self.holders[key].iter().find(|it| is_of(it.attempt, owner)) {
            _ if self.granting(key).any(|it| is_of(it.0, owner)) => GrantToRelease::InFlight,
            Some(holder) => GrantToRelease::Held(holder.token),
            _ => GrantToRelease::None,
        }
    }

    pub fn release(
        &mut self,
        now: u64,
        origin: Origin,
        arrived: u64,
        key: Key,
        token: u64,
        dismissal: Option<Dismissal>,
    ) {
        if !self.tokens(key).contains(&token) {
            return self.reply(origin, Reply::NotFound);
        }
        let duplicates = self
            .pending
            .iter()
            .filter(|pending| matches!(pending.phase, Phase::Duplicate(_)))
            .count();
        let first = !self.removal_in_log(token);
        if !first && duplicates >= self.limits.duplicate_releases {
            return self.reply(origin, Reply::Indeterminate);
        }
        let phase = if first {
            Phase::ReleaseInLog
        } else {
            Phase::Duplicate(token)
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
            sharing: Sharing::default(),
        });
        if first {
            if let Some(dismissal) = dismissal {
                self.dismiss(now, key, dismissal);
            }
            self.remove(now, key, Change::Release { token }, Some(origin));
        }
    }

    pub fn disconnect(&mut self, origin: Origin) {
        self.pending.retain(|pending| pending.origin != origin);
        self.detach(origin);
    }

    pub fn undelivered(&mut self, now: u64, key: Key, token: u64) {
        if self.tokens(key).contains(&token) && !self.removal_in_log(token) {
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
            Change::Grant {
                lease_ms,
                attempt,
                max_holders,
            } => {
                let lease_end_ms = now + (lease_ms * 1_001).div_ceil(1_000) + 20;
                self.count_grant(key, attempt.filter(|it| it.is_resume()), now + lease_ms);
                let holders = &mut self.holders[key];
                holders.push(Holder {
                    token: index,
                    granted_ms: now,
                    lease_end_ms,
                    attempt,
                    max_holders,
                });
                assert!(
                    holders
                        .iter()
                        .all(|it| it.max_holders.allows(holders.len())),
                    "too many holders: {holders:?}"
                );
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
                assert!(self.tokens(key).contains(&token), "{token} is not held");
                self.holders[key].retain(|holder| holder.token != token);
                if let Some(origin) = requester {
                    self.take(origin);
                    self.reply(origin, Reply::Released);
                }
                while let Some(at) = self
                    .pending
                    .iter()
                    .position(|pending| pending.phase == Phase::Duplicate(token))
                {
                    let pending = self.pending.remove(at);
                    self.reply(pending.origin, Reply::NotFound);
                }
                assert!(!self.can_grant(key), "an admissible waiter was left queued");
            }
        }
    }

    pub fn advance(&mut self, now: u64) {
        for key in 0..self.holders.len() {
            self.grant_waiters(now, key, Vec::new());
        }
        let mut late: Vec<Pending> = self
            .pending
            .iter()
            .filter(|pending| pending.deadline.0 <= now)
            .cloned()
            .collect();
        late.sort_by_key(|pending| pending.deadline);
        for pending in late {
            if self.pending.iter().all(|it| it.origin != pending.origin) {
                continue;
            }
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
            self.grant_waiters(now, pending.key, Vec::new());
        }
        self.watchers
            .make_contiguous()
            .sort_by_key(|it| (it.due_ms, it.origin));
        while let Some(watcher) = self.watchers.pop_front_if(|it| it.due_ms <= now) {
            self.report_position(now, watcher.origin, Some(watcher.ahead));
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
        let is_queued = |origin| {
            self.pending
                .iter()
                .any(|it| (it.origin, it.phase) == (origin, Phase::Queued))
        };
        let updates = self
            .watchers
            .iter()
            .filter(|it| is_queued(it.origin))
            .map(|it| it.due_ms);
        waits.chain(leases).chain(updates).min()
    }

    /// The pending requests and their keys.
    pub fn pending(&self) -> Vec<(Origin, Key)> {
        self.pending
            .iter()
            .map(|pending| (pending.origin, pending.key))
            .collect()
    }

    pub fn tokens(&self, key: Key) -> Vec<u64> {
        self.holders[key]
            .iter()
            .map(|holder| holder.token)
            .collect()
    }

    /// Whether the head of the key's queue is admissible.
    pub fn can_grant(&self, key: Key) -> bool {
        self.queue(key)
            .first()
            .is_some_and(|head| self.admits(head))
    }

    /// `None` for a free key.
    pub fn view(&self, key: Key) -> Option<View> {
        let holders = self
            .tokens(key)
            .into_iter()
            .map(|token| (token, self.removal_in_log(token)));
        let is_used = !self.holders[key].is_empty() || self.granting(key).count() > 0;
        is_used.then(|| (holders.collect(), self.queue(key).len()))
    }

    pub fn log_len(&self) -> usize {
        self.log.len()
    }

    fn remove(&mut self, now: u64, key: Key, change: Change, requester: Option<Origin>) {
        self.log.push_back(InLog {
            key,
            change,
            requester,
        });
        self.grant_waiters(now, key, vec![(key, change)]);
    }

    /// The holder rule. An owner also waits for its own earlier grant.
    fn admits(&self, waiter: &Pending) -> bool {
        let others = self.active_holders(waiter.key);
        let is_own = |attempt| waiter.attempt.is_some_and(|new| is_of(attempt, new.owner));
        waiter.sharing.modes.0[0].allows(others.len() + 1)
            && others
                .iter()
                .all(|&(attempt, limit)| limit.allows(others.len() + 1) && !is_own(attempt))
    }

    /// The key's holders once the whole log is applied.
    fn active_holders(&self, key: Key) -> Vec<(Option<Attempt>, MaxHolders)> {
        let held = self.holders[key]
            .iter()
            .filter(|it| !self.removal_in_log(it.token));
        held.map(|it| (it.attempt, it.max_holders))
            .chain(self.granting(key))
            .collect()
    }

    /// Serves the admissible waiters. The first Grant completes `unit`.
    fn grant_waiters(&mut self, now: u64, key: Key, mut unit: Vec<(Key, Change)>) {
        while self.can_grant(key) {
            let mut head = self.take(self.queue(key)[0].origin);
            let adds_holder = head.position > 0 && !self.active_holders(key).is_empty();
            if now >= head.deadline.0 {
                self.reply(head.origin, head.timeout_reply);
            } else if adds_holder && self.locks() >= self.limits.locks_total {
                self.reply(head.origin, Reply::Busy);
            } else {
                (head.phase, head.deadline) =
                    (Phase::GrantInLog, self.timer(head.indeterminate_ms));
                self.grant(head, std::mem::take(&mut unit));
            }
        }
        if !unit.is_empty() {
            self.units.push(unit);
        }
    }

    fn grant(&mut self, pending: Pending, mut unit: Vec<(Key, Change)>) {
        let change = Change::Grant {
            lease_ms: pending.lease_ms,
            attempt: pending.attempt,
            max_holders: pending.sharing.modes.0[0],
        };
        let (key, requester) = (pending.key, Some(pending.origin));
        self.log.push_back(InLog {
            key,
            change,
            requester,
        });
        unit.push((key, change));
        self.units.push(unit);
        self.pending.push(pending);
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

    fn queue(&self, key: Key) -> Vec<Pending> {
        let queued = self
            .pending
            .iter()
            .filter(|pending| pending.key == key && pending.phase == Phase::Queued);
        // Of several waiters at the front, the latest comes first.
        let mut queued = Vec::from_iter(queued.rev().cloned());
        queued.sort_by_key(|pending| pending.position);
        queued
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
                let extended = if now < end + 1_000 {
                    end.max(now + 1)
                } else {
                    end
                };
                (extended, end + 1_000)
            }
        }
    }

    fn request_of(&self, key: Key, owner: Owner) -> Option<&Pending> {
        self.pending
            .iter()
            .find(|pending| pending.key == key && is_of(pending.attempt, owner))
    }

    fn granting(&self, key: Key) -> impl Iterator<Item = (Option<Attempt>, MaxHolders)> {
        self.log
            .iter()
            .filter_map(move |in_log| match in_log.change {
                Change::Grant {
                    attempt,
                    max_holders,
                    ..
                } if in_log.key == key => Some((attempt, max_holders)),
                _ => None,
            })
    }

    fn removal_in_log(&self, token: u64) -> bool {
        let removals = [Change::Release { token }, Change::Expire { token }];
        self.log
            .iter()
            .any(|in_log| removals.contains(&in_log.change))
    }

    fn locks(&self) -> usize {
        (0..self.holders.len())
            .filter(|&key| self.view(key).is_some())
            .map(|key| self.active_holders(key).len().max(1))
            .sum()
    }

    /// The expiry time, token and key of each running lease.
    fn running_leases(&self) -> impl Iterator<Item = (u64, u64, Key)> + '_ {
        let keys = self.holders.iter().enumerate();
        keys.flat_map(|(key, holders)| {
            holders
                .iter()
                .map(move |it| (it.lease_end_ms, it.token, key))
        })
        .filter(|lease| !self.removal_in_log(lease.1))
    }

    fn timer(&mut self, deadline_ms: u64) -> (u64, u64) {
        self.timers_set += 1;
        (deadline_ms, self.timers_set)
    }
}

fn is_of(attempt: Option<Attempt>, owner: Owner) -> bool {
    attempt.is_some_and(|attempt| attempt.owner == owner)
}
