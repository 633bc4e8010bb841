//! A shard's part of graceful shutdown: reject new acquires, finish in-flight commands, and close
//! connections as they go idle.
//!
//! An idle shard can still get work from another shard. So the replica polls all shards
//! repeatedly, until none has had any work since the previous poll.

use crate::channels::messages::ToReplica;

use super::Shard;
use super::outbox::Outbox;

/// How often to check for idle connections during shutdown.
const CHECK_INTERVAL_MS: u64 = 25;

/// During shutdown, requests wait to be redirected to the next leader. They are rejected this long
/// before the shutdown deadline, so that the replies go out before the connections close.
const REFUSE_AHEAD_MS: u64 = 4 * CHECK_INTERVAL_MS;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Running,
    /// Requests are parked for the next leader.
    Parking { ends_ms: u64 },
    /// No time is left to wait for the next leader.
    Refusing { ends_ms: u64 },
    /// The shutdown deadline has passed.
    Overdue,
}

/// The shard's part in the leadership transfer.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Transfer {
    /// Waiting for in-flight commands to finish.
    #[default]
    Draining,
    Drained,
    /// Releases are served until the next attempt.
    Failed,
}

#[derive(Default)]
pub(super) struct Shutdown {
    phase: Phase,
    transfer: Transfer,
    stepped_down: bool,
    /// Whether the replica's latest poll has been replied to.
    reported: bool,
    idle_since_report: bool,
    check_at_ms: u64,
}

impl Shutdown {
    pub fn is_requested(&self) -> bool {
        self.phase != Phase::Running
    }

    /// Whether proposals are suspended for a leadership transfer.
    pub fn is_transferring(&self) -> bool {
        self.is_requested() && self.transfer != Transfer::Failed
    }

    /// Whether it is too late to park requests.
    pub fn refuses(&self) -> bool {
        matches!(self.phase, Phase::Refusing { .. } | Phase::Overdue)
    }

    pub fn transfer_failed(&mut self) {
        self.transfer = Transfer::Failed;
    }

    pub fn retry_transfer(&mut self) {
        self.transfer = Transfer::Draining;
    }

    pub fn stepped_down(&mut self) {
        self.stepped_down = true;
    }

    /// Marks this shard as not idle, so that shutdown waits for any messages it has just sent.
    pub fn had_work(&mut self) {
        self.idle_since_report = false;
    }

    /// Makes this shard report again once it is idle.
    pub fn request_report(&mut self) {
        self.reported = false;
    }

    pub fn next_deadline_ms(&self) -> Option<u64> {
        match self.phase {
            Phase::Running => None,
            _ if !self.reported => Some(self.check_at_ms),
            // Other shards may still forward requests, which must be refused in time.
            Phase::Parking { ends_ms } => Some(ends_ms - REFUSE_AHEAD_MS),
            Phase::Refusing { .. } | Phase::Overdue => None,
        }
    }
}

impl Shard {
    /// Advances the shutdown, if one was requested.
    pub(super) fn advance_shutdown(&mut self) {
        if !self.setup.flags.shutdown_requested() {
            return;
        }
        let now_ms = self.now_ms();
        self.shutdown.check_at_ms = now_ms + CHECK_INTERVAL_MS;
        match self.shutdown.phase {
            Phase::Running => {
                let ends_ms = now_ms + self.setup.limits.shutdown_timeout_ms;
                self.shutdown.phase = Phase::Parking { ends_ms };
                self.table.stop_acquires(now_ms, &mut self.outputs);
            }
            Phase::Parking { ends_ms } if now_ms + REFUSE_AHEAD_MS >= ends_ms => {
                self.shutdown.phase = Phase::Refusing { ends_ms };
                self.retry_parked();
            }
            Phase::Refusing { ends_ms } if now_ms >= ends_ms => {
                self.shutdown.phase = Phase::Overdue
            }
            _ => {}
        }
        // Requests in transit from other shards cannot delay the transfer: they will be parked.
        let draining = self.setup.is_cluster && self.shutdown.transfer == Transfer::Draining;
        if draining && self.table.is_quiet() {
            self.shutdown.transfer = Transfer::Drained;
            self.to_replica.push(ToReplica::Drained);
        }
        if !self.shutdown.reported {
            self.close_and_report();
        }
    }

    fn close_and_report(&mut self) {
        let overdue = self.shutdown.phase == Phase::Overdue;
        if overdue {
            self.flush();
            self.connections.close_all();
        } else if self.shutdown.stepped_down || !self.setup.is_cluster {
            self.connections.close_idle(self.now_ms());
        }
        if overdue || self.is_idle() {
            let active = !self.shutdown.idle_since_report && !overdue;
            self.shutdown.reported = true;
            self.shutdown.idle_since_report = true;
            self.to_replica.push(ToReplica::Idle { active });
        }
    }

    fn is_idle(&self) -> bool {
        self.connections.is_empty()
            && self.table.is_quiet()
            && self.outputs.is_empty()
            && self.to_replica.is_empty()
            && self.to_shards.iter().all(Outbox::is_empty)
            && self.setup.from_shards.depth() == 0
    }
}
