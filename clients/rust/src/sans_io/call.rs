//! The life cycle that acquires, releases and Cancels share.

use std::collections::BTreeSet;
use std::time::Duration;

use ticketing_protocol::extension::{Dismissal, MaxHolders, RoomRequest, Sequence};

use super::backoff::retry_pause;
use super::{CallId, Core, Event, Keys, NEVER, QueuePosition, Recovery, Time};
use crate::error::{
    AcquireError, InvalidArgument, NotAcquired, ReleaseError, Unconfirmed, Unknown,
};
use crate::limits::{
    ACQUIRE_RETRY_MAX, CATCH_UP_INTERVAL, CATCH_UPS_MAX, RELEASE_RETRY_MAX, RELEASES_MAX,
};
use crate::{NamedAttempt, RoomError};

/// Minimum interval from one check of all calls' deadlines to the next scheduled one.
const SWEEP_INTERVAL: Duration = Duration::from_millis(10);

/// Calls in the order of sending. Resumes go by sequence number, so that the head of a wait queue reaches
/// a new leader within its grace period.
pub(super) type ReadyQueue = BTreeSet<(Sequence, CallId)>;

const UNQUEUED: Sequence = Sequence {
    term: u64::MAX,
    arrival: u64::MAX,
};

#[derive(Debug)]
pub(super) struct Call {
    pub(super) keys: Keys,
    pub(super) kind: Kind,
    pub(super) stage: Stage,
    pub(super) named: Option<Box<NamedAttempt>>,
    /// Its key in a [`ReadyQueue`].
    rank: Sequence,
    /// The number of the latest attempt; 0 before the first.
    pub(super) attempt: u32,
    /// Why an earlier attempt may have taken effect. Never cleared, because later replies speak
    /// only for their own attempt.
    pub(super) doubt: Option<Box<Unknown>>,
    /// The backoff exponent.
    pub(super) pauses: u32,
    /// How often a deadline was postponed, because the client was behind with reading.
    catch_ups: u16,
    /// The deadline in the Ready and Paused stages.
    pub(super) send_by: Time,
    /// The deadline in the Sent stage.
    pub(super) reply_by: Time,
}

#[derive(Clone, Debug)]
pub(super) enum Kind {
    Acquire(Acquire),
    Release {
        token: u64,
        dismissal: Option<Box<Dismissal>>,
    },
    Cancel {
        acquire_id: CallId,
    },
    /// A Cancel that a caller awaits.
    CancelNamed,
    Room(RoomRequest),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Acquire {
    pub(super) lease_s: u8,
    pub(super) max_holders: MaxHolders,
    pub(super) dismissible: bool,
    pub(super) watches_position: bool,
    /// `None` for wait 0.
    pub(super) wait_until: Option<Time>,
    pub(super) position: Option<QueuePosition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// To be sent to the leader.
    Ready,
    /// A Cancel to be sent on its acquire's link, so that it cannot overtake the acquire.
    ReadyOn(usize),
    /// The latest attempt awaits its reply. `term` is the link's term when it was sent, and
    /// `lost_at` is set once another node is announced as the leader of a later term.
    Sent {
        link: usize,
        term: u64,
        lost_at: Time,
    },
    Paused {
        until: Time,
    },
}

impl Call {
    pub(super) fn new(keys: Keys, kind: Kind, send_by: Time, reply_by: Time) -> Self {
        Self {
            keys,
            kind,
            stage: Stage::Ready,
            named: None,
            rank: UNQUEUED,
            attempt: 0,
            doubt: None,
            pauses: 0,
            catch_ups: 0,
            send_by,
            reply_by,
        }
    }

    pub(super) fn named(self, named: Option<NamedAttempt>) -> Self {
        Self {
            named: named.map(Box::new),
            ..self
        }
    }

    /// The sequence number that the next attempt of an acquire presents.
    pub(super) fn sequence(&self) -> Option<Sequence> {
        let Kind::Acquire(acquire) = &self.kind else {
            return None;
        };
        acquire.position.map(|it| it.sequence)
    }

    pub(super) fn is_acquire(&self) -> bool {
        matches!(self.kind, Kind::Acquire(_))
    }

    pub(super) fn is_room(&self) -> bool {
        matches!(self.kind, Kind::Room(_))
    }

    pub(super) fn sent_on(&self) -> Option<usize> {
        match self.stage {
            Stage::Sent { link, .. } => Some(link),
            _ => None,
        }
    }

    /// Clears a Cancel's deadline until it is next sent: only time with a ready leader counts.
    pub(super) fn suspend_cancel_deadline(&mut self) {
        if matches!(self.kind, Kind::Cancel { .. }) {
            (self.send_by, self.reply_by) = (NEVER, NEVER);
        }
    }

    /// Awaits the reply to the latest attempt until at least `until`.
    fn postpone(&mut self, until: Time) {
        self.catch_ups += 1;
        self.reply_by = self.reply_by.max(until);
        if let Stage::Sent { lost_at, .. } = &mut self.stage {
            *lost_at = until.max(*lost_at);
        }
    }

    pub(super) fn timeout(&self) -> Time {
        match self.stage {
            Stage::Ready | Stage::ReadyOn(_) => self.send_by,
            Stage::Sent { lost_at, .. } => lost_at.min(self.reply_by),
            Stage::Paused { until } => until.min(self.send_by),
        }
    }
}

impl Core {
    pub(super) fn start(&mut self, call: Call) -> CallId {
        self.last_id += 1;
        self.insert(self.last_id, call);
        self.last_id
    }

    pub(super) fn set_stage(&mut self, id: CallId, stage: Stage) {
        let call = self.remove(id);
        self.insert(id, Call { stage, ..call });
    }

    pub(super) fn finish(&mut self, id: CallId) -> Call {
        let call = self.remove(id);
        self.acquires -= usize::from(call.is_acquire());
        self.room_calls -= usize::from(call.is_room());
        call
    }

    pub(super) fn call(&mut self, id: CallId) -> &mut Call {
        self.calls.get_mut(&id).expect("the call is pending")
    }

    /// The matching calls, oldest first. This scans all calls, so it must not run per request.
    pub(super) fn select(&self, matches: impl Fn(&Call) -> bool) -> Vec<CallId> {
        let matching = self.calls.iter().filter(|(_, call)| matches(call));
        let mut ids: Vec<_> = matching.map(|(&id, _)| id).collect();
        ids.sort_unstable();
        ids
    }

    pub(super) fn pause(&mut self, now: Time, id: CallId) {
        let call = self.call(id);
        let max = if call.is_acquire() {
            ACQUIRE_RETRY_MAX
        } else {
            RELEASE_RETRY_MAX
        };
        let until = now + retry_pause(call.pauses, max);
        call.pauses = call.pauses.saturating_add(1);
        self.set_stage(id, Stage::Paused { until });
    }

    /// Whether the call may be sent again although its last attempt may have taken effect.
    pub(super) fn may_repeat(&self, id: CallId) -> bool {
        self.config.recovery == Recovery::Resume || !self.calls[&id].is_acquire()
    }

    /// Stops waiting for the reply to the latest attempt.
    pub(super) fn lose_attempt(&mut self, id: CallId, why: Unknown) {
        if !self.may_repeat(id) {
            return self.give_up(id, why);
        }
        let call = self.call(id);
        call.doubt = Some(Box::new(why));
        call.suspend_cancel_deadline();
        self.set_stage(id, Stage::Ready);
    }

    /// Ends a call that has no definite reply. `why` is reported if an attempt is outstanding.
    pub(super) fn give_up(&mut self, id: CallId, why: Unknown) {
        let call = &self.calls[&id];
        if call.is_room() {
            return self.finish_room(id, Err(RoomError::Unavailable));
        }
        let doubt = call
            .sent_on()
            .map(|_| why)
            .or_else(|| call.doubt.as_deref().cloned());
        let is_reachable = self.route().is_some() && self.unreachable_leader().is_none();
        let was_redirected = call.attempt > 0 && is_reachable;
        if call.is_acquire() {
            let error = match doubt {
                Some(_) if !is_reachable && self.may_repeat(id) && !self.is_closed() => {
                    AcquireError::Indeterminate(Unknown::NotResumed(self.problem()))
                }
                Some(why) => AcquireError::Indeterminate(why),
                None if self.is_closed() => AcquireError::NotAcquired(NotAcquired::Closed),
                None if self.is_refused() => InvalidArgument::Refused(self.problem()).into(),
                None if was_redirected => AcquireError::NotAcquired(NotAcquired::NoLeader),
                None => AcquireError::NotAcquired(NotAcquired::NotConnected {
                    last: self.problem(),
                }),
            };
            return self.fail_acquire(id, error);
        }
        self.stats.releases_dropped += 1;
        if let Kind::Release { .. } | Kind::CancelNamed = self.finish(id).kind {
            let why = match doubt {
                Some(_) => Unconfirmed::NoReply,
                None if self.is_stopped() => Unconfirmed::Closed,
                None if was_redirected => Unconfirmed::NoLeader,
                None => Unconfirmed::NotConnected(self.problem()),
            };
            let error = ReleaseError::Unconfirmed(why);
            self.events.push_back(Event::Released(id, Err(error)));
        }
    }

    pub(super) fn fail_acquire(&mut self, id: CallId, error: AcquireError) {
        self.abandon_acquire(id);
        self.events.push_back(Event::Acquired(id, Err(error)));
    }

    /// Ends an acquire without a grant, and sends Cancel if the server may still know it.
    pub(super) fn abandon_acquire(&mut self, id: CallId) {
        let call = self.finish(id);
        self.stats.abandoned += u64::from(call.sent_on().is_some());
        let stage = match call.stage {
            Stage::Sent {
                link,
                lost_at: NEVER,
                ..
            } if self.links[link].is_up() => Stage::ReadyOn(link),
            Stage::Sent { .. } => Stage::Ready,
            _ if call.doubt.is_some() => Stage::Ready,
            _ => return,
        };
        self.start_cancel(id, call.keys, stage, call.named.map(|it| *it));
    }

    pub(super) fn start_cancel(
        &mut self,
        acquire_id: CallId,
        keys: Keys,
        stage: Stage,
        named: Option<NamedAttempt>,
    ) {
        if self.releases_pending() >= RELEASES_MAX {
            self.stats.releases_dropped += 1;
        } else if self.is_extended() {
            let call = Call::new(keys, Kind::Cancel { acquire_id }, NEVER, NEVER).named(named);
            self.start(Call { stage, ..call });
        }
    }

    /// Runs the calls' timers. Few calls ever time out, so an occasional scan is cheaper than
    /// keeping every call in a priority queue.
    pub(super) fn sweep(&mut self, now: Time) {
        for id in self.select(|call| call.timeout() <= now) {
            let call = &self.calls[&id];
            match call.stage {
                Stage::Paused { .. } if now < call.send_by => self.set_stage(id, Stage::Ready),
                Stage::Sent { link, .. }
                    if now < self.links[link].behind_until && call.catch_ups < CATCH_UPS_MAX =>
                {
                    self.call(id).postpone(now + CATCH_UP_INTERVAL)
                }
                Stage::Sent { lost_at, .. } if lost_at <= now => {
                    self.give_up(id, Unknown::LeaderChanged)
                }
                _ => self.give_up(id, Unknown::NoReply),
            }
        }
        let next = self.calls.values().map(Call::timeout).min();
        self.sweep_at = next.unwrap_or(NEVER).max(now + SWEEP_INTERVAL);
    }

    fn insert(&mut self, id: CallId, mut call: Call) {
        call.rank = call.sequence().unwrap_or(UNQUEUED);
        if let Some(queue) = self.queue_of(&call) {
            queue.insert((call.rank, id));
        }
        self.sweep_at = self.sweep_at.min(call.timeout());
        self.calls.insert(id, call);
    }

    fn remove(&mut self, id: CallId) -> Call {
        let call = self.calls.swap_remove(&id).expect("the call is pending");
        if let Some(queue) = self.queue_of(&call) {
            queue.remove(&(call.rank, id));
        }
        call
    }

    fn queue_of(&mut self, call: &Call) -> Option<&mut ReadyQueue> {
        match call.stage {
            Stage::Ready if call.is_acquire() || call.is_room() => Some(&mut self.ready_acquires),
            Stage::Ready => Some(&mut self.ready_releases),
            Stage::ReadyOn(link) => Some(&mut self.links[link].ready_cancels),
            Stage::Sent { .. } | Stage::Paused { .. } => None,
        }
    }
}
