//! A shard's part of graceful shutdown: reject new acquires, finish in-flight commands, and close
//! connections as they go idle.
//!
//! An idle shard can still get work from another shard. So the Raft loop polls all shards
//! repeatedly, until none has had any work since the previous poll.

use crate::channels::messages::ToReplica;
use crate::limits::{SHUTDOWN_IDLE_TIMEOUT, SHUTDOWN_TIMEOUT};

use super::state::{ConnectionRef, Shard, millis};

/// How often to check for idle connections during shutdown.
const CHECK_INTERVAL_MS: u64 = 25;

/// During shutdown, requests wait to be redirected to the next leader. They are rejected this long
/// before the shutdown deadline, so that the replies go out before the connections close.
const REFUSE_AHEAD_MS: u64 = 4 * CHECK_INTERVAL_MS;

#[derive(Debug, Default)]
pub(super) struct Shutdown {
    started_ms: Option<u64>,
    check_at_ms: Option<u64>,
    transfer_failed: bool,
    drained: bool,
    stepped_down: bool,
    refuses: bool,
    reported: bool,
    idle_since_report: bool,
}

impl Shutdown {
    /// Whether shutdown has begun.
    pub(super) fn is_requested(&self) -> bool {
        self.started_ms.is_some()
    }

    /// Whether proposals are suspended for a leadership transfer.
    pub(super) fn is_transferring(&self) -> bool {
        self.is_requested() && !self.transfer_failed
    }

    /// Resumes proposing releases after a failed transfer.
    pub(super) fn transfer_failed(&mut self) {
        self.transfer_failed = true;
    }

    /// Prepares for another leadership transfer attempt by letting in-flight commands finish.
    pub(super) fn retry_transfer(&mut self) {
        self.transfer_failed = false;
        self.drained = false;
    }

    /// Whether to reject requests, because shutdown has no time left to wait for a new leader.
    pub(super) fn refuses(&self) -> bool {
        self.refuses
    }

    /// Marks this shard as not idle, so that shutdown waits for any messages it has just sent.
    pub(super) fn had_work(&mut self) {
        self.idle_since_report = false;
    }

    /// Records that this node is no longer the leader.
    pub(super) fn stepped_down(&mut self) {
        self.stepped_down = true;
    }

    /// Makes this shard report again, during shutdown, once it is idle.
    pub(super) fn request_report(&mut self) {
        self.reported = false;
    }

    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        self.check_at_ms
    }
}

impl Shard {
    /// Advances the shutdown, if one was requested.
    pub(super) fn pump_shutdown(&mut self, now_ms: u64) {
        if !self.setup.flags.shutdown_requested() {
            return;
        }
        let started_ms = match self.shutdown.started_ms {
            Some(at_ms) => at_ms,
            None => {
                self.shutdown.started_ms = Some(now_ms);
                self.table.stop_acquires(now_ms, &mut self.outputs);
                now_ms
            }
        };
        let ends_at_ms = started_ms + millis(SHUTDOWN_TIMEOUT);
        let refuses_at_ms = ends_at_ms - REFUSE_AHEAD_MS;
        // Requests still in transit from other shards cannot delay the leadership transfer, because
        // this shard will queue them instead of proposing them.
        let drained = self.shutdown.is_transferring() && self.table.is_quiet();
        if self.setup.is_cluster && drained && !self.shutdown.drained {
            self.shutdown.drained = true;
            self.send_to_replica(ToReplica::Drained);
        }
        if now_ms >= refuses_at_ms && !self.shutdown.refuses {
            // The shutdown deadline is near. Reject the requests that are still waiting for a new
            // leader, so that their clients get a reply before being disconnected.
            self.shutdown.refuses = true;
            self.refuse_parked();
        }
        if self.shutdown.reported {
            // This shard has finished, but others may still forward requests to it. Wake just
            // before the shutdown deadline to reject them.
            self.shutdown.check_at_ms = (!self.shutdown.refuses).then_some(refuses_at_ms);
            return;
        }
        let late = now_ms >= ends_at_ms;
        if late {
            // Flush pending replies before closing the connections.
            self.send_out(now_ms);
        }
        if late || self.shutdown.stepped_down || !self.setup.is_cluster {
            self.close_idle(now_ms, late);
        }
        let quiet = self.connections.is_empty() && self.table.is_quiet() && self.is_idle();
        if quiet || late {
            let active = !self.shutdown.idle_since_report && !late;
            self.shutdown.reported = true;
            self.shutdown.idle_since_report = true;
            self.shutdown.check_at_ms = (!self.shutdown.refuses).then_some(refuses_at_ms);
            self.send_to_replica(ToReplica::Idle { active });
        } else {
            self.shutdown.check_at_ms = Some(now_ms + CHECK_INTERVAL_MS);
        }
    }

    fn close_idle(&mut self, now_ms: u64, late: bool) {
        let idle_ms = millis(SHUTDOWN_IDLE_TIMEOUT);
        let closable: Vec<ConnectionRef> = self
            .connections
            .iter()
            .filter(|(_, connection)| {
                let silent = connection.in_flight.is_empty()
                    && connection.output_waiting() == 0
                    && now_ms >= connection.active_ms + idle_ms;
                !connection.closing && (silent || late)
            })
            .map(|(index, connection)| ConnectionRef {
                index,
                generation: connection.generation,
            })
            .collect();
        for at in closable {
            if let Some(connection) = self.connection(at) {
                connection.close();
            }
        }
    }
}
