//! A shard's part of graceful shutdown: reject new acquires, finish in-flight commands, and close
//! connections as they go idle.
//!
//! An idle shard can still receive a forwarded release or an undeliverable grant. So the replica
//! polls the shards until all of them have been idle for a whole round.

use crate::channels::messages::ToConsensus;
use crate::limits::{STOP_AT_MOST, STOP_SILENCE};

use super::state::{ConnectionRef, Shard, millis};

/// How often to check for idle connections during shutdown.
const LOOK_EVERY_MS: u64 = 25;

/// Parked requests are rejected this long before the shutdown deadline, so that the reply can pass
/// through another shard before it closes the connection.
const REFUSE_AHEAD_MS: u64 = 4 * LOOK_EVERY_MS;

#[derive(Debug, Default)]
pub(super) struct Stop {
    asked_at_ms: Option<u64>,
    look_at_ms: Option<u64>,
    still_leads: bool,
    drained: bool,
    handed_over: bool,
    refuses: bool,
    told: bool,
    idle_since_told: bool,
}

impl Stop {
    /// Whether shutdown has begun.
    pub(super) fn asked(&self) -> bool {
        self.asked_at_ms.is_some()
    }

    /// Whether proposals are suspended for a leadership transfer.
    pub(super) fn hands_over(&self) -> bool {
        self.asked() && !self.still_leads
    }

    /// Resumes proposing releases after a failed transfer.
    pub(super) fn still_leads(&mut self) {
        self.still_leads = true;
    }

    /// Starts draining for another transfer attempt.
    pub(super) fn hands_over_again(&mut self) {
        self.still_leads = false;
        self.drained = false;
    }

    /// True once it is too late to wait for another leader.
    pub(super) fn refuses(&self) -> bool {
        self.refuses
    }

    /// Records activity that may have sent a message to another shard.
    pub(super) fn had_work(&mut self) {
        self.idle_since_told = false;
    }

    /// Records that this node is no longer the leader.
    pub(super) fn handed_over(&mut self) {
        self.handed_over = true;
    }

    /// Starts another round of idle reports.
    pub(super) fn ask_again(&mut self) {
        self.told = false;
    }

    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        self.look_at_ms
    }
}

impl Shard {
    /// Advances the shutdown, if one was requested.
    pub(super) fn pump_stop(&mut self, now_ms: u64) {
        if !self.setup.signals.stop_asked() {
            return;
        }
        let asked_at_ms = match self.stop.asked_at_ms {
            Some(at_ms) => at_ms,
            None => {
                self.stop.asked_at_ms = Some(now_ms);
                self.table.stop_acquires(now_ms, &mut self.outputs);
                now_ms
            }
        };
        let ends_at_ms = asked_at_ms + millis(STOP_AT_MOST);
        let refuses_at_ms = ends_at_ms - REFUSE_AHEAD_MS;
        // Requests still in transit from other shards do not matter: they are parked on arrival.
        let drained = self.stop.hands_over() && self.table.is_quiet();
        if self.setup.is_cluster && drained && !self.stop.drained {
            self.stop.drained = true;
            self.tell_consensus(ToConsensus::Drained);
        }
        if now_ms >= refuses_at_ms && !self.stop.refuses {
            // Give parked requests a definite error before their connections close.
            self.stop.refuses = true;
            self.refuse_parked();
        }
        if self.stop.told {
            // Keep the timer: requests from other shards' clients may be parked here.
            self.stop.look_at_ms = (!self.stop.refuses).then_some(refuses_at_ms);
            return;
        }
        let late = now_ms >= ends_at_ms;
        if late {
            // Flush pending replies before closing the connections.
            self.send_out(now_ms);
        }
        if late || self.stop.handed_over || !self.setup.is_cluster {
            self.close_silent(now_ms, late);
        }
        let quiet = self.connections.is_empty() && self.table.is_quiet() && self.is_idle();
        if quiet || late {
            let active = !self.stop.idle_since_told && !late;
            self.stop.told = true;
            self.stop.idle_since_told = true;
            self.stop.look_at_ms = (!self.stop.refuses).then_some(refuses_at_ms);
            self.tell_consensus(ToConsensus::Quiet { active });
        } else {
            self.stop.look_at_ms = Some(now_ms + LOOK_EVERY_MS);
        }
    }

    fn close_silent(&mut self, now_ms: u64, late: bool) {
        let silence_ms = millis(STOP_SILENCE);
        let over: Vec<ConnectionRef> = self
            .connections
            .iter()
            .filter(|(_, connection)| {
                let silent = connection.in_flight.is_empty()
                    && connection.output_waiting() == 0
                    && now_ms >= connection.active_ms + silence_ms;
                !connection.closing && (silent || late)
            })
            .map(|(index, connection)| ConnectionRef {
                index,
                generation: connection.generation,
            })
            .collect();
        for at in over {
            if let Some(connection) = self.connection(at) {
                connection.close();
            }
        }
    }
}
