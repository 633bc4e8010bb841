//! Ends requests that get no reply: timeouts and connection loss.

use tokio::time::Instant;

use super::{Dead, Effects, Entry, Owner, Stage, Table, earliest};
use crate::error::LinkError;
use crate::limits::{OVERDUE_TIMEOUT, SILENCE_TIMEOUT, SWEEP_INTERVAL};
use crate::link::request::{Body, CallResult, id_of};
use crate::release::Job;

impl Table {
    /// When to check for timeouts next.
    pub(crate) fn sweep_at(&self) -> Option<Instant> {
        self.sweep_at
    }

    /// Times out overdue requests. Returns `true` if the server has sent nothing at all since a
    /// timed-out request was sent, or `Dead` if the connection must be closed.
    pub(crate) fn sweep(&mut self, now: Instant, effects: &mut Effects) -> Result<bool, Dead> {
        if self.sweep_at.is_none_or(|at| at > now) {
            return Ok(false);
        }
        let last_heard = self.last_heard;
        let mut next: Option<Instant> = None;
        let mut is_suspect = false;
        let mut expired_jobs = Vec::new();
        for (slot, entry) in &mut self.entries {
            if entry.deadline <= now && !entry.is_expired && !entry.is_done() {
                entry.is_expired = true;
                effects.wakers.extend(entry.waker.take());
                if let Stage::Sent { sent_at, .. } = entry.stage {
                    is_suspect |= last_heard.is_none_or(|heard| heard < sent_at);
                }
                if entry.owner == Owner::Library {
                    expired_jobs.push(id_of(entry.tag, slot));
                }
            }
            let check_at = match entry.stage {
                Stage::Sent { due, .. } => {
                    let quiet_from = last_heard.map_or(due, |heard| heard.max(due));
                    let dead_at = (quiet_from + SILENCE_TIMEOUT).min(due + OVERDUE_TIMEOUT);
                    if dead_at <= now {
                        return Err(Dead);
                    }
                    Some(if entry.is_expired {
                        dead_at
                    } else {
                        entry.deadline.min(dead_at)
                    })
                }
                Stage::Queued if !entry.is_expired => Some(entry.deadline),
                _ => None,
            };
            next = earliest(next, check_at);
        }
        for id in expired_jobs {
            self.requeue_release(id, effects);
        }
        self.sweep_at = next.map(|at| at.max(now + SWEEP_INTERVAL));
        Ok(is_suspect)
    }

    /// Times out all pending acquires.
    pub(crate) fn expire_acquires(&mut self, effects: &mut Effects) {
        for (_, entry) in &mut self.entries {
            if entry.body.kind().is_acquire() && !entry.is_done() {
                entry.is_expired = true;
                effects.wakers.extend(entry.waker.take());
            }
        }
    }

    /// If an acquire is in flight, starts closing only the write side of the socket, so that a
    /// grant can still be received. Returns whether an acquire was in flight.
    pub(crate) fn half_close_if_acquiring(&mut self) -> bool {
        let is_due = |entry: &Entry| {
            entry.body.kind().is_acquire() && matches!(entry.stage, Stage::Sent { .. })
        };
        let are_due = self.entries.iter().any(|(_, entry)| is_due(entry));
        if are_due {
            self.is_closing = true;
            self.is_up = false;
        }
        are_due
    }

    /// Handles connection loss. At most the first `sent_bytes_max` bytes can have reached the
    /// server.
    pub(crate) fn on_disconnected(
        &mut self,
        sent_bytes_max: u64,
        reason: &LinkError,
        effects: &mut Effects,
    ) {
        self.is_up = false;
        self.is_closing = false;
        self.abandoned = 0;
        self.stale = 0;
        self.sweep_at = None;
        self.writer = None;
        self.acquires.clear();
        self.releases.clear();
        self.counters.disconnected += 1;
        let mut left = Vec::new();
        for (slot, entry) in &mut self.entries {
            let is_sent = match entry.stage {
                Stage::Done(_) => continue,
                Stage::Queued => false,
                Stage::Sent { position, .. } => position < sent_bytes_max,
            };
            if entry.owner != Owner::Caller {
                left.push(slot);
                continue;
            }
            let result = if is_sent {
                CallResult::Lost(reason.clone())
            } else {
                CallResult::NotSent
            };
            if is_sent && entry.body.kind().is_acquire() {
                self.counters.lost += 1;
            }
            entry.stage = Stage::Done(result);
            effects.wakers.extend(entry.waker.take());
        }
        for slot in left {
            let entry = self.entries.remove(slot);
            if let (Owner::Library, Body::Release(job)) = (entry.owner, entry.body) {
                effects.jobs.push(job);
            }
        }
    }

    /// Requeues a background release whose attempt timed out.
    fn requeue_release(&mut self, id: u64, effects: &mut Effects) {
        let Some(entry) = self.entry(id) else { return };
        let Body::Release(job) = &mut entry.body else {
            return;
        };
        if matches!(entry.stage, Stage::Queued) {
            if let Some(Entry {
                body: Body::Release(job),
                ..
            }) = self.remove(id)
            {
                effects.jobs.push(job);
            }
            return;
        }
        let next = job.clone_without_permit();
        // The retry inherits the permit, so the release counts only once against the release limit.
        // The timed-out attempt is tracked as an abandoned request instead.
        let permit = job.permit.take();
        effects.jobs.push(Job { permit, ..next });
        self.abandon(id);
    }
}
