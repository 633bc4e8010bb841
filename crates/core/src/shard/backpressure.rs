//! Pauses reading while a shard has more requests under way than its memory allows
//! (`docs/adr/0018-load-shedding.md`).
//!
//! These limits are internal, and the requests that reach them finish without any client's help. So a
//! burst waits in the sockets instead of being refused.

use std::sync::Arc;

use super::{ConnectionId, Shard};
use crate::metrics::counters::Counter;

#[derive(Default)]
pub(super) struct Intake {
    pub read_bytes_in_turn: usize,
    /// The total of all requests that this shard has forwarded.
    pub forwarded_bytes: u64,
    /// The part of that total that the other shards have processed.
    pub processed_bytes: Arc<Counter>,
}

impl Shard {
    /// Whether the driver may read from the connection now. If not, it must wait for
    /// [`super::Action::ResumeReading`]. Paused connections resume in the order in which they asked.
    pub fn may_read(&mut self, id: ConnectionId) -> bool {
        self.connections
            .may_read(self.now_ms(), id, self.is_congested())
    }

    pub(super) fn is_congested(&self) -> bool {
        let (intake, limits) = (&self.intake, &self.setup.limits);
        intake.read_bytes_in_turn >= limits.read_bytes_per_turn
            || intake.forwarded_bytes - intake.processed_bytes.get()
                >= limits.forwarded_bytes as u64
            || self.connections.releases_in_flight() >= limits.releases_in_flight
    }

    /// Resumes the paused connections at the end of a turn. Returns whether they must wait longer.
    pub(super) fn resume_reading(&mut self) -> bool {
        self.intake.read_bytes_in_turn = 0;
        self.connections.wake_paused(self.is_congested())
    }
}
