//! Key set requests, coordinated by the shard that owns the set's first key
//! (`docs/adr/0012-key-sets.md`).

mod acquire;
mod release;
mod resume;

use std::collections::{BTreeMap, BTreeSet};

use crate::bug;
use crate::locks::Sharing;
use crate::locks::reservations::{Reservation, SetMessage};
use crate::locks::table::LockTable;
use crate::locks::types::key_set::KeySet;
use crate::locks::types::outputs::{LockReply, Outputs};
use crate::locks::types::owner::{Attempt, Owner, Sequence};
use crate::locks::types::refusal::Refusal;
use crate::locks::types::request::Origin;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The acquire is claiming its keys one at a time. `requested` is the number of keys claimed so
    /// far, plus one for the key it is waiting for.
    Reserving { requested: usize },
    /// An acquire whose GrantSet is in flight.
    Granting,
    /// An acquire whose GrantSet is applied here, and not yet on every shard.
    Applying,
    /// A release that waits until the waiters of `left` more keys are being dismissed. If it were
    /// proposed now, another shard could apply it and choose the next holder first.
    Dismissing { left: usize, token: u64 },
    /// The key set is being released, and some shards have not applied the release yet.
    Releasing,
    /// A duplicate release, waiting for an in-flight ReleaseSet or ExpireSet of the same grant.
    Duplicate,
    /// A release whose token matches no held key set. The reply is GroupMismatch if any of its keys
    /// is held with that token, and NotFound otherwise. `left` keys remain to be checked.
    Checking { left: usize, is_current: bool },
}

/// A request that has not been replied to, or whose GrantSet is in flight.
#[derive(Debug)]
struct SetRequest {
    /// Where to send the reply. `None` once the reply is sent or the client has disconnected.
    origin: Option<Origin>,
    state: State,
    /// When the request times out. Once the grant is proposed, this is the time at which to reply
    /// Indeterminate.
    deadline_ms: u64,
    arrived_ms: u64,
    /// Set when the GrantSet is proposed.
    queued_ms: u32,
    attempt: Option<Attempt>,
    credential: u32,
    /// An acquire's position in the queue of its first key.
    sequence: Option<Sequence>,
    /// The number of waiters ahead in the last Queued reply.
    ahead: Option<u32>,
    /// Whether the next position that a key's shard sends is reported.
    wants_position: bool,
    try_once: bool,
    /// How much the wait was extended, because it ran out before the request reached the table.
    overdue_ms: u16,
    /// 0 for a release.
    lease_s: u8,
    sharing: Sharing,
    keys: Box<[u8]>,
}

impl SetRequest {
    fn new(
        origin: Origin,
        state: State,
        keys: KeySet<'_>,
        arrived_ms: u64,
        deadline_ms: u64,
    ) -> Self {
        Self {
            origin: Some(origin),
            state,
            deadline_ms,
            arrived_ms,
            queued_ms: 0,
            attempt: None,
            credential: origin.credential(),
            sequence: None,
            ahead: None,
            wants_position: true,
            try_once: false,
            overdue_ms: 0,
            lease_s: 0,
            sharing: Sharing::default(),
            keys: keys.as_bytes().into(),
        }
    }

    fn release_keys(&self) -> usize {
        match self.lease_s {
            0 => self.keys().len(),
            _ => 0,
        }
    }

    fn keys(&self) -> KeySet<'_> {
        KeySet::known(&self.keys)
    }
}

/// Tracks which shards have applied a key set command that this table proposed.
#[derive(Debug, Default)]
struct Progress {
    /// The action to take once all shards have applied the command. `None` until this shard has
    /// applied the command itself.
    completion: Option<Completion>,
    /// How many other shards must apply the command. `seen` counts those that have done so.
    needed: usize,
    seen: usize,
    /// For a GrantSet command: whether every shard that has reported so far granted its keys.
    all: bool,
}

#[derive(Debug)]
enum Completion {
    Granted(u32),
    Removed {
        token: u64,
        releaser: Option<u32>,
        duplicates: Vec<u32>,
        was_held: bool,
    },
}

/// This shard's key set requests, indexed by number, origin and deadline.
#[derive(Debug, Default)]
pub(in crate::locks) struct SetRequests {
    last: u32,
    requests: BTreeMap<u32, SetRequest>,
    by_origin: BTreeMap<Origin, u32>,
    /// An owner's requests: those with a GrantSet in flight, and its latest resume.
    by_owner: BTreeSet<(Owner, u32)>,
    deadlines: BTreeSet<(u64, u32)>,
    progress: BTreeMap<u64, Progress>,
    key_bytes: usize,
    /// The total number of keys of the releases.
    pub(in crate::locks) release_keys: usize,
}

impl SetRequests {
    pub(in crate::locks) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(in crate::locks) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Total encoded key bytes of all requests.
    pub(in crate::locks) fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    pub(in crate::locks) fn timers(&self) -> usize {
        self.deadlines.len()
    }

    pub(in crate::locks) fn next_deadline_ms(&self) -> Option<u64> {
        self.deadlines.first().map(|&(at_ms, _)| at_ms)
    }

    pub(in crate::locks) fn pop_due(&mut self, now_ms: u64) -> Option<u32> {
        let (_, number) = *self
            .deadlines
            .first()
            .filter(|&&(at_ms, _)| at_ms <= now_ms)?;
        self.deadlines.pop_first();
        Some(number)
    }

    /// Whether the request's GrantSet is proposed but not yet applied on every shard.
    pub(in crate::locks) fn is_in_flight(&self, number: u32) -> bool {
        let request = self.requests.get(&number);
        request.is_some_and(|r| matches!(r.state, State::Granting | State::Applying))
    }

    /// Returns an empty request table that keeps the counter, so request numbers are not reused.
    pub(in crate::locks) fn renewed(&self) -> Self {
        Self {
            last: self.last,
            ..Self::default()
        }
    }

    /// Discards other shards' `Applied` messages for `entry_token` if no request is waiting for them.
    pub(in crate::locks) fn forget_reports(&mut self, entry_token: u64) {
        if self
            .progress
            .get(&entry_token)
            .is_some_and(|p| p.completion.is_none())
        {
            self.progress.remove(&entry_token);
        }
    }

    /// Stops tracking key set commands up to `entry_token`, because every shard has applied them.
    pub(in crate::locks) fn applied_everywhere(&mut self, entry_token: u64) {
        self.progress.retain(|at, _| *at > entry_token);
    }

    /// Returns the list of duplicate release requests for `token`, which get their replies once
    /// every shard has freed the set's keys. `None` if the set is not being freed.
    fn duplicates_of(&mut self, token: u64) -> Option<&mut Vec<u32>> {
        let mut pending = self.progress.values_mut();
        pending.find_map(|progress| match &mut progress.completion {
            Some(Completion::Removed {
                token: of,
                duplicates,
                ..
            }) if *of == token => Some(duplicates),
            _ => None,
        })
    }

    fn insert(&mut self, request: SetRequest) -> u32 {
        // Request numbers wrap around, so skip any that a pending request still uses.
        let mut number = self.last.wrapping_add(1);
        while self.requests.contains_key(&number) {
            number = number.wrapping_add(1);
        }
        self.last = number;
        self.insert_as(number, request);
        number
    }

    fn insert_as(&mut self, number: u32, request: SetRequest) {
        self.by_owner
            .extend(request.attempt.map(|attempt| (attempt.owner, number)));
        self.deadlines.insert((request.deadline_ms, number));
        if let Some(origin) = request.origin {
            self.by_origin.insert(origin, number);
        }
        self.release_keys += request.release_keys();
        self.key_bytes += request.keys.len();
        self.requests.insert(number, request);
    }

    fn remove(&mut self, number: u32) -> Option<SetRequest> {
        let request = self.requests.remove(&number)?;
        self.release_keys -= request.release_keys();
        self.key_bytes -= request.keys.len();
        if let Some(attempt) = request.attempt {
            self.by_owner.remove(&(attempt.owner, number));
        }
        Some(request)
    }

    fn numbers(&self) -> Vec<u32> {
        self.requests.keys().copied().collect()
    }
}

/// The set's keys with their positions, in ascending order so that two sets cannot deadlock.
fn reservation_order(number: u32, keys: KeySet<'_>) -> impl Iterator<Item = (usize, &[u8])> {
    let start = 2 * usize::from(bug::ReservesOutOfOrder.injected() && number % 2 == 1);
    let all = || keys.iter().enumerate();
    all().skip(start).chain(all().take(start))
}

impl LockTable {
    fn reservation(&self, number: u32, key_index: usize) -> Reservation {
        Reservation {
            home: self.sharding.shard,
            set: number,
            // The cast is safe: a set has at most 16 keys.
            key_index: key_index as u8,
        }
    }

    /// Detaches the request from its client and cancels its timers. Returns where to send the reply.
    fn detach_set(&mut self, number: u32) -> Option<Origin> {
        let all = &mut self.set_requests;
        let request = all.requests.get_mut(&number)?;
        all.deadlines.remove(&(request.deadline_ms, number));
        let origin = request.origin.take()?;
        all.by_origin.remove(&origin);
        self.positions.unwatch(origin);
        Some(origin)
    }

    /// Replies if the client is still waiting, then removes the request and its reservations.
    fn end_set_request(&mut self, number: u32, reply: LockReply, out: &mut Outputs) {
        if let Some(origin) = self.detach_set(number) {
            self.reply(origin, reply, out);
        }
        self.remove_set_request(number, Some(out));
    }

    /// Removes a multi-key request and frees the keys that it has reserved. If `out` is `None`,
    /// keys on this shard are freed later, through queued messages.
    fn remove_set_request(&mut self, number: u32, mut out: Option<&mut Outputs>) {
        let Some(request) = self.set_requests.remove(number) else {
            return;
        };
        let requested = match request.state {
            State::Reserving { requested } => requested,
            State::Granting | State::Applying => request.keys().len(),
            State::Duplicate => {
                self.stats.duplicate_releases -= 1;
                0
            }
            State::Releasing | State::Checking { .. } | State::Dismissing { .. } => 0,
        };
        let owner = request.attempt.map(|attempt| attempt.owner);
        for (key_index, key) in reservation_order(number, request.keys()).take(requested) {
            let (reservation, shard) = (
                self.reservation(number, key_index),
                self.sharding.shard_of(key),
            );
            match &mut out {
                Some(out) if shard == self.sharding.shard => {
                    self.withdraw(reservation, owner, key, out)
                }
                _ => {
                    let key = key.into();
                    self.send_set_message(
                        shard,
                        SetMessage::Withdraw {
                            reservation,
                            owner,
                            key,
                        },
                    );
                }
            }
        }
    }

    fn applied_here(
        &mut self,
        entry_token: u64,
        keys: KeySet<'_>,
        completion: Completion,
        all: bool,
        out: &mut Outputs,
    ) {
        let shards = keys.iter().map(|key| self.sharding.shard_of(key));
        let mut others: Vec<u16> = shards.filter(|&o| o != self.sharding.shard).collect();
        others.sort_unstable();
        others.dedup();
        if bug::RepliesBeforeAllApplied.injected() {
            others.clear();
        }
        let progress = self.set_requests.progress.entry(entry_token).or_default();
        progress.all = all && (progress.seen == 0 || progress.all);
        progress.completion = Some(completion);
        progress.needed = others.len();
        self.finish_if_applied(entry_token, out);
    }

    pub(in crate::locks) fn on_applied(&mut self, entry_token: u64, all: bool, out: &mut Outputs) {
        let is_known = self.set_requests.progress.contains_key(&entry_token);
        if !is_known && entry_token <= self.applied_token {
            // Ignore the other shard's report: this entry is already applied and no request awaits
            // it.
            return;
        }
        let progress = self.set_requests.progress.entry(entry_token).or_default();
        let is_first = progress.seen == 0 && progress.completion.is_none();
        progress.all = all && (is_first || progress.all);
        progress.seen += 1;
        self.finish_if_applied(entry_token, out);
    }

    fn finish_if_applied(&mut self, entry_token: u64, out: &mut Outputs) {
        let is_done = |p: &Progress| p.completion.is_some() && p.seen >= p.needed;
        if !self
            .set_requests
            .progress
            .get(&entry_token)
            .is_some_and(is_done)
        {
            return;
        }
        let Some(Progress {
            completion, all, ..
        }) = self.set_requests.progress.remove(&entry_token)
        else {
            return;
        };
        match completion {
            Some(Completion::Granted(number)) => self.deliver_set(number, entry_token, all, out),
            Some(Completion::Removed {
                releaser,
                duplicates,
                was_held,
                ..
            }) => {
                let reply = if was_held {
                    LockReply::Released
                } else {
                    LockReply::NotFound
                };
                if let Some(releaser) = releaser {
                    self.end_set_request(releaser, reply, out);
                }
                for number in duplicates {
                    self.end_set_request(number, LockReply::NotFound, out);
                }
            }
            None => {}
        }
    }
}

impl LockTable {
    /// Handles a request's deadline.
    pub(in crate::locks) fn time_out_set(&mut self, number: u32, out: &mut Outputs) {
        let Some(request) = self.set_requests.requests.get(&number) else {
            return;
        };
        match request.state {
            State::Reserving { .. } if request.try_once => {
                self.end_set_request(number, LockReply::Busy(Refusal::Deadline), out);
            }
            State::Reserving { .. } => self.end_set_request(number, LockReply::TimedOut, out),
            State::Granting | State::Applying => {
                if let Some(origin) = self.detach_set(number) {
                    self.reply(origin, LockReply::Indeterminate, out);
                }
            }
            State::Releasing
            | State::Duplicate
            | State::Checking { .. }
            | State::Dismissing { .. } => {
                self.end_set_request(number, LockReply::Indeterminate, out);
            }
        }
    }

    /// Cancels a key set request because its client disconnected. Keys that it has reserved are
    /// freed later, by the next method call that has [`Outputs`] to send messages through.
    /// Returns whether it was waiting.
    pub(in crate::locks) fn disconnect_set(&mut self, origin: &Origin) -> bool {
        let Some(&number) = self.set_requests.by_origin.get(origin) else {
            return false;
        };
        self.stats.disconnected += 1;
        self.detach_set(number);
        let was_waiting = !self.set_requests.is_in_flight(number);
        if was_waiting {
            self.remove_set_request(number, None);
        }
        was_waiting
    }

    /// For a graceful shutdown, fails the multi-key acquires that are still waiting for some keys.
    pub(in crate::locks) fn stop_sets(&mut self, out: &mut Outputs) {
        for number in self.set_requests.numbers() {
            self.on_refused(number, LockReply::NotActive, out);
        }
    }

    /// Fails pending requests after a loss of leadership.
    pub(in crate::locks) fn step_down_sets(&mut self, planned: bool, out: &mut Outputs) {
        for number in self.set_requests.numbers() {
            let Some(request) = self.set_requests.requests.get(&number) else {
                continue;
            };
            match request.state {
                State::Reserving { .. } | State::Checking { .. } | State::Dismissing { .. } => {
                    self.end_set_request(number, LockReply::NotActive, out);
                }
                State::Releasing if planned => {}
                State::Duplicate if planned => {
                    self.end_set_request(number, LockReply::NotActive, out)
                }
                State::Releasing | State::Duplicate => {
                    self.end_set_request(number, LockReply::Indeterminate, out);
                }
                // These requests have already proposed a GrantSet, so they keep waiting for its
                // outcome.
                State::Granting | State::Applying => {}
            }
        }
    }

    /// Replies Indeterminate to all requests, before a snapshot replaces the table.
    pub(in crate::locks) fn abandon_sets(&mut self, out: &mut Outputs) {
        for number in self.set_requests.numbers() {
            self.end_set_request(number, LockReply::Indeterminate, out);
        }
        self.set_messages.clear();
    }
}
