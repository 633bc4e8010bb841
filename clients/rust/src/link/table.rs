//! The requests of one connection, as a state machine without I/O or clocks.
//!
//! A request ID combines a slab index with a generation tag, so replies are matched in O(1) and
//! stale ones are detected.

mod timeouts;

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, Waker};

use slab::Slab;
use ticketing_protocol::Reply;
use ticketing_protocol::handshake::Mode;
use tokio::time::Instant;

use super::counters::Counters;
use super::request::{Body, CallResult, id_of, is_retried, slot_of, tag_of, token_of};
use crate::error::Fault;
use crate::key::Keys;
use crate::limits::{ABANDONED_MAX, RELEASE_ATTEMPT, RELEASE_TIMEOUT, WRITE_CHUNK};
use crate::release::{Job, Permit, ReleaseBudget};

/// The party waiting for a request's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    /// The application, which is awaiting the result of its call.
    Caller,
    /// The client itself, for a background release.
    Library,
    /// The caller canceled or timed out. If the lock is granted anyway, the client must release it.
    Abandoned,
}

#[derive(Debug)]
enum Stage {
    Queued,
    Sent {
        /// The offset of the request's first byte in the output stream.
        position: u64,
        sent_at: Instant,
        /// The server's reply deadline.
        due: Instant,
    },
    Done(CallResult),
}

#[derive(Debug)]
struct Entry {
    tag: u32,
    body: Body,
    stage: Stage,
    owner: Owner,
    waker: Option<Waker>,
    deadline: Instant,
    is_expired: bool,
}

/// Actions to run after unlocking the table.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    /// Wakers of the tasks whose requests have made progress.
    pub(crate) wakers: Vec<Waker>,
    /// Releases to try again.
    pub(crate) jobs: Vec<Job>,
    /// The most recently reported leader slot.
    pub(crate) leader: Option<u8>,
}

/// The connection must be closed because replies are overdue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Dead;

#[derive(Debug)]
pub(crate) struct Table {
    mode: Mode,
    voters: u8,
    budget: Arc<ReleaseBudget>,
    entries: Slab<Entry>,
    acquires: VecDeque<u64>,
    releases: VecDeque<u64>,
    /// The number of queued IDs whose requests were canceled.
    stale: usize,
    last_tag: u32,
    is_up: bool,
    /// The client is closing: accept no more requests, but read until EOF.
    is_closing: bool,
    abandoned: usize,
    last_heard: Option<Instant>,
    /// When to next check for timed-out requests: at or before the earliest request deadline.
    sweep_at: Option<Instant>,
    /// The connection task's waker, set while it is idle or blocked.
    pub(crate) writer: Option<Waker>,
    pub(crate) counters: Counters,
}

impl Table {
    pub(crate) fn new(mode: Mode, voters: u8, budget: Arc<ReleaseBudget>) -> Self {
        Self {
            mode,
            voters,
            budget,
            entries: Slab::new(),
            acquires: VecDeque::new(),
            releases: VecDeque::new(),
            stale: 0,
            last_tag: 0,
            is_up: false,
            is_closing: false,
            abandoned: 0,
            last_heard: None,
            sweep_at: None,
            writer: None,
            counters: Counters::default(),
        }
    }

    /// A connection is ready for requests.
    pub(crate) fn on_connected(&mut self, now: Instant) {
        self.is_up = true;
        self.last_heard = Some(now);
        self.counters.connected += 1;
    }

    /// Queues a request and returns its ID. `waker` is woken when it completes.
    pub(crate) fn call(
        &mut self,
        body: Body,
        deadline: Instant,
        waker: &Waker,
    ) -> Result<u64, CallResult> {
        if !self.is_up {
            return Err(CallResult::NotSent);
        }
        if body.kind().is_acquire() && self.abandoned >= ABANDONED_MAX {
            return Err(CallResult::Full);
        }
        Ok(self.insert(body, Owner::Caller, deadline, Some(waker.clone())))
    }

    /// Queues a background release, or returns the job as `Err` if the connection is down.
    pub(crate) fn release(&mut self, job: Job, now: Instant) -> Result<(), Job> {
        if !self.is_up {
            return Err(job);
        }
        let deadline = job.retry_until.min(now + RELEASE_ATTEMPT);
        self.insert(Body::Release(job), Owner::Library, deadline, None);
        Ok(())
    }

    /// Takes a call's result, or registers `waker`.
    pub(crate) fn poll(&mut self, id: u64, waker: &Waker) -> Poll<CallResult> {
        let Some(entry) = self.entry(id) else {
            // The request should always be in the table. If not, report that it may have been sent.
            return Poll::Ready(CallResult::Expired { sent: true });
        };
        match entry.stage {
            Stage::Done(_) => {
                let entry = self.remove(id);
                match entry.map(|entry| entry.stage) {
                    Some(Stage::Done(result)) => Poll::Ready(result),
                    _ => Poll::Ready(CallResult::Expired { sent: true }),
                }
            }
            Stage::Queued if entry.is_expired => {
                self.remove(id);
                Poll::Ready(CallResult::Expired { sent: false })
            }
            Stage::Sent { .. } if entry.is_expired => {
                self.abandon(id);
                Poll::Ready(CallResult::Expired { sent: true })
            }
            _ => {
                match &mut entry.waker {
                    Some(known) if known.will_wake(waker) => {}
                    other => *other = Some(waker.clone()),
                }
                Poll::Pending
            }
        }
    }

    /// Cleans up request `id` when the caller drops its future before receiving the result.
    pub(crate) fn cancel(&mut self, id: u64, now: Instant, effects: &mut Effects) {
        let Some(entry) = self.entry(id) else { return };
        entry.waker = None;
        match (&entry.stage, entry.body.kind().is_acquire()) {
            (Stage::Queued, true) => {
                self.remove(id);
                self.counters.cancelled += 1;
            }
            (Stage::Sent { .. }, true) => {
                self.abandon(id);
                self.counters.cancelled += 1;
            }
            (Stage::Done(_), true) => {
                self.counters.cancelled += 1;
                if let Some(entry) = self.remove(id) {
                    self.release_unclaimed(entry, now, effects);
                }
            }
            (Stage::Done(result), false) => {
                let is_settled = result.settles_release();
                if let Some(Entry {
                    body: Body::Release(job),
                    ..
                }) = self.remove(id)
                    && !is_settled
                {
                    effects.jobs.push(job);
                }
            }
            (_, false) => entry.owner = Owner::Library,
        }
    }

    /// Whether anything waits to be written.
    pub(crate) fn has_queued(&self) -> bool {
        self.acquires.len() + self.releases.len() > self.stale
    }

    /// Appends about one chunk of queued requests to `out`, releases first. `out` starts at stream
    /// offset `position`.
    pub(crate) fn encode(&mut self, now: Instant, position: u64, out: &mut Vec<u8>) {
        while out.len() < WRITE_CHUNK {
            let Some(id) = self
                .releases
                .pop_front()
                .or_else(|| self.acquires.pop_front())
            else {
                return;
            };
            let Some(entry) = self.entries.get_mut(slot_of(id)) else {
                self.stale -= 1;
                continue;
            };
            if entry.tag != tag_of(id) {
                self.stale -= 1;
                continue;
            }
            let due = entry
                .body
                .encode(id, now, out, &mut self.counters, position);
            entry.stage = Stage::Sent {
                position: due.position,
                sent_at: now,
                due: due.at,
            };
        }
    }

    /// Matches a reply to its request.
    pub(crate) fn on_reply(
        &mut self,
        reply: Reply,
        now: Instant,
        effects: &mut Effects,
    ) -> Result<(), Fault> {
        if !reply.allowed_in(self.mode, self.voters) {
            return Err(Fault::Slot);
        }
        let Some(id) = reply.request_id() else {
            if let Reply::Leader { slot } = reply {
                effects.leader = Some(slot);
            }
            return Ok(());
        };
        let entry = self
            .entries
            .get_mut(slot_of(id))
            .filter(|entry| entry.tag == tag_of(id))
            .ok_or(Fault::UnknownRequest(id))?;
        let Stage::Sent { sent_at, .. } = entry.stage else {
            return Err(Fault::UnknownRequest(id));
        };
        if !reply.allowed_for(entry.body.kind()) {
            return Err(Fault::WrongKind(id));
        }
        if let Reply::Moved { slot, .. } = reply {
            effects.leader = Some(slot);
        }
        self.counters.count(&reply);
        match entry.owner {
            Owner::Caller => {
                entry.stage = Stage::Done(CallResult::Reply { reply, sent_at });
                effects.wakers.extend(entry.waker.take());
            }
            Owner::Abandoned => {
                self.abandoned -= 1;
                if let Some(Entry {
                    body: Body::Acquire { keys, .. },
                    ..
                }) = self.remove(id)
                    && let Some(token) = token_of(&reply)
                {
                    self.counters.unwanted_grants += 1;
                    self.release_grant(keys, token, now, effects);
                }
            }
            Owner::Library => {
                if let Some(Entry {
                    body: Body::Release(job),
                    ..
                }) = self.remove(id)
                    && is_retried(&reply)
                {
                    effects.jobs.push(job);
                }
            }
        }
        Ok(())
    }

    /// Records that bytes were received.
    pub(crate) fn heard(&mut self, now: Instant) {
        self.last_heard = Some(now);
    }

    /// The number of requests that are queued, in flight, or completed but not yet polled.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The number of in-flight requests whose call was canceled or timed out.
    pub(crate) fn abandoned(&self) -> usize {
        self.abandoned
    }

    /// Whether to shut down the socket's write side: the client is closing and no request is
    /// queued.
    pub(crate) fn should_half_close(&self) -> bool {
        self.is_closing && !self.has_queued()
    }

    fn insert(&mut self, body: Body, owner: Owner, deadline: Instant, waker: Option<Waker>) -> u64 {
        // A request ID is a tag plus a slab index. Wrap the tag to 1, because ID 0 is reserved.
        self.last_tag = self.last_tag.checked_add(1).unwrap_or(1);
        let tag = self.last_tag;
        let is_acquire = body.kind().is_acquire();
        let slot = self.entries.insert(Entry {
            tag,
            body,
            stage: Stage::Queued,
            owner,
            waker,
            deadline,
            is_expired: false,
        });
        let id = id_of(tag, slot);
        let queue = if is_acquire {
            &mut self.acquires
        } else {
            &mut self.releases
        };
        queue.push_back(id);
        self.sweep_at = earliest(self.sweep_at, Some(deadline));
        id
    }

    fn entry(&mut self, id: u64) -> Option<&mut Entry> {
        self.entries
            .get_mut(slot_of(id))
            .filter(|entry| entry.tag == tag_of(id))
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.entries.try_remove(slot_of(id))?;
        if matches!(entry.stage, Stage::Queued) {
            self.stale += 1;
            self.forget_stale();
        }
        Some(entry)
    }

    /// Compacts the queues, so that canceled requests cannot pile up while writes are blocked.
    fn forget_stale(&mut self) {
        if self.stale < 64 || self.stale * 2 < self.acquires.len() + self.releases.len() {
            return;
        }
        let entries = &self.entries;
        let is_there = |id: &u64| {
            entries
                .get(slot_of(*id))
                .is_some_and(|entry| entry.tag == tag_of(*id))
        };
        self.acquires.retain(is_there);
        self.releases.retain(is_there);
        self.stale = 0;
    }

    /// Marks an in-flight request as having no caller.
    fn abandon(&mut self, id: u64) {
        if let Some(entry) = self.entry(id) {
            entry.owner = Owner::Abandoned;
            entry.is_expired = true;
            entry.waker = None;
            self.abandoned += 1;
            self.counters.abandoned += 1;
        }
    }

    fn release_unclaimed(&mut self, entry: Entry, now: Instant, effects: &mut Effects) {
        if let (Body::Acquire { keys, .. }, Stage::Done(CallResult::Reply { reply, .. })) =
            (entry.body, entry.stage)
            && let Some(token) = token_of(&reply)
        {
            self.counters.unwanted_grants += 1;
            self.release_grant(keys, token, now, effects);
        }
    }

    fn release_grant(&mut self, keys: Keys, token: u64, now: Instant, effects: &mut Effects) {
        let Some(permit) = Permit::take(&self.budget) else {
            return;
        };
        let job = Job::new(keys, token, now + RELEASE_TIMEOUT, permit);
        if let Err(job) = self.release(job, now) {
            effects.jobs.push(job);
        }
    }
}

impl Entry {
    fn is_done(&self) -> bool {
        matches!(self.stage, Stage::Done(_))
    }
}

fn earliest(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

#[cfg(test)]
mod cancel_tests;
#[cfg(test)]
mod tests;
