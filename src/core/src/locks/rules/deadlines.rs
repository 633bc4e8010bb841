//! When a request times out, and which reply it gets if it cannot complete.

use crate::locks::limits::{
    FRESH_LEADER_MS, FRESH_LEADER_SHORTEN_MS, FRESH_LEADER_WAIT_S_MIN, GRANT_REPLY_MS,
    RELEASE_REPLY_MS, TRY_REPLY_MS,
};
use crate::locks::types::{LockReply, Refusal, Request, Waiter};

/// How far a pending request has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// An acquire that waits for its key, or for one of its keys.
    Waiting,
    /// An acquire whose grant is in flight. It waited for at least `queued_ms`.
    Granting { queued_ms: u32 },
    /// The release of a key set, while the keys' shards check its token.
    Checking,
    /// A release whose command is in flight.
    Releasing,
    /// A release that waits for another Release or Expire of the same grant.
    Duplicate,
}

/// How a leader steps down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepDown {
    /// By a leadership transfer. The new leader is reachable, and will soon settle every proposal.
    Planned,
    Unplanned,
}

impl Phase {
    /// The reply at the deadline. Wait 0 never gets TimedOut.
    pub fn timeout_reply(self, try_once: bool) -> LockReply {
        match self {
            Self::Waiting if try_once => LockReply::Busy(Refusal::Deadline),
            Self::Waiting => LockReply::TimedOut,
            _ => LockReply::Indeterminate,
        }
    }

    /// The reply when the leader steps down, or `None` to wait for the outcome of the command in flight.
    ///
    /// A release does not wait after an unplanned step-down, because retrying it is harmless.
    pub fn step_down_reply(self, step_down: StepDown) -> Option<LockReply> {
        match self {
            Self::Releasing | Self::Duplicate if step_down == StepDown::Unplanned => {
                Some(LockReply::Indeterminate)
            }
            Self::Waiting | Self::Checking | Self::Duplicate => Some(LockReply::NotActive),
            Self::Granting { .. } | Self::Releasing => None,
        }
    }
}

/// The reply to a request that is still parked at its [`crate::locks::LockTable::parked_timeout_ms`].
pub fn parked_timeout_reply(request: &Request<'_>) -> LockReply {
    match request.waiter() {
        Some(waiter) => Phase::Waiting.timeout_reply(waiter.tries_once()),
        None => LockReply::Indeterminate,
    }
}

/// The deadlines of one request, which count from its arrival at the node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Deadlines {
    arrived_ms: u64,
    /// How long an acquire may wait for its turn, or a release for its reply.
    wait_ms: u32,
    /// How much longer an acquire waits for a grant that is in flight.
    commit_ms: u16,
    /// Whether an acquire whose wait runs out before it reaches the table still gets a free lock.
    may_start_late: bool,
}

impl Deadlines {
    /// `ready_ms` is when this leader began to serve. A version 3 wait ends `margin_ms` early.
    pub fn new(request: &Request<'_>, now_ms: u64, ready_ms: u64, margin_ms: u64) -> Self {
        let arrived_ms = request.arrived_ms.min(now_ms);
        let (wait_ms, commit_ms, may_start_late) = match request.waiter() {
            None => (RELEASE_REPLY_MS, 0, false),
            Some(waiter) if waiter.tries_once() => (TRY_REPLY_MS, 0, false),
            Some(Waiter::Owned { wait_ms, .. }) => (wait_ms.into(), GRANT_REPLY_MS, true),
            Some(Waiter::Anonymous { wait_s }) => {
                let mut wait_ms = u64::from(wait_s) * 1_000 - margin_ms;
                let is_fresh = arrived_ms <= ready_ms.saturating_add(FRESH_LEADER_MS);
                if is_fresh && wait_s >= FRESH_LEADER_WAIT_S_MIN {
                    wait_ms -= FRESH_LEADER_SHORTEN_MS;
                }
                (wait_ms, margin_ms.div_ceil(2), false)
            }
        };
        Self {
            arrived_ms,
            wait_ms: wait_ms as u32,
            commit_ms: commit_ms as u16,
            may_start_late,
        }
    }

    /// When a request in this phase gets [`Phase::timeout_reply`].
    pub fn timeout_ms(self, phase: Phase) -> u64 {
        self.end_ms(matches!(phase, Phase::Granting { .. }))
    }

    /// When a request times out that has not reached the table, because it is being forwarded or is parked.
    pub fn parked_timeout_ms(self) -> u64 {
        self.end_ms(self.may_start_late)
    }

    /// The deadlines of an acquire that reaches the table now, or `None` if it is too late.
    ///
    /// A wait that has run out is extended just enough to grant a free lock. The client's own deadline
    /// does not move, so that time is taken from the commit.
    pub fn start(mut self, now_ms: u64) -> Option<Self> {
        if now_ms >= self.parked_timeout_ms() {
            return None;
        }
        let overdue_ms = (now_ms + 1).saturating_sub(self.timeout_ms(Phase::Waiting));
        self.wait_ms += overdue_ms as u32;
        self.commit_ms -= overdue_ms as u16;
        Some(self)
    }

    /// The phase of an acquire whose grant is proposed now.
    pub fn granting(self, now_ms: u64) -> Phase {
        // Both readings are rounded down, and the result must be a lower bound.
        let queued_ms = now_ms.saturating_sub(self.arrived_ms + 1) as u32;
        Phase::Granting { queued_ms }
    }

    fn end_ms(self, includes_commit: bool) -> u64 {
        let commit_ms = if includes_commit { self.commit_ms } else { 0 };
        self.arrived_ms
            .saturating_add(u64::from(self.wait_ms) + u64::from(commit_ms))
    }
}
