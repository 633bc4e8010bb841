//! Pauses reading while a shard has more requests under way than its memory allows
//! (`docs/adr/0018-load-shedding.md`).
//!
//! A shard has a window of requests for every shard, itself included, and stops parsing when one is full.
//! The key's shard returns *credit* after its immediate replies, and only while it is not *backlogged*.
//! Credit for replies and key set messages is never withheld, so two shards cannot deadlock.
//!
//! These limits are internal, and the requests that reach them finish without any client's help. So a
//! burst waits in the sockets instead of being refused.

use std::collections::VecDeque;

use super::{ConnectionId, Shard};
use crate::bug;

#[derive(Default)]
pub(super) struct Intake {
    pub read_bytes_in_turn: usize,
    pub is_window_full: bool,
    /// The rest of the read that filled a window. Reading pauses until it is parsed.
    pub unparsed: VecDeque<(ConnectionId, VecDeque<u8>)>,
}

impl Shard {
    /// Whether the driver may read from the connection now. If not, it must wait for
    /// [`super::Action::ResumeReading`]. Paused connections resume in the order in which they asked.
    pub fn may_read(&mut self, id: ConnectionId) -> bool {
        self.connections
            .may_read(self.now_ms(), id, self.is_congested())
    }

    pub(super) fn is_congested(&self) -> bool {
        self.intake.read_bytes_in_turn >= self.setup.limits.read_bytes_per_turn
            || self.intake.is_window_full
            || !self.intake.unparsed.is_empty()
    }

    /// Whether the effects of executed requests are piling up, because another executor is slow.
    pub(super) fn is_backlogged(&self) -> bool {
        let limits = &self.setup.limits;
        let releases = self.table.releases_waiting()
            + self.leadership.releases_waiting()
            + self.resumption.releases_waiting();
        (releases >= limits.releases_waiting && !bug::IgnoresWaitingReleases.injected())
            || self.has_stalled_receiver()
    }

    /// Whether messages for another shard are piling up.
    pub(super) fn has_stalled_receiver(&self) -> bool {
        // The replies to one window of requests must not make a shard hold up the others.
        let limit = 2 * self.setup.limits.window_keys;
        self.to_shards.iter().any(|it| it.used.messages >= limit)
            && !bug::IgnoresStalledShard.injected()
    }

    /// Counts a request that is routed to `shard`.
    pub(super) fn use_window(&mut self, shard: u16, keys: usize) {
        let used = &mut self.to_shards[usize::from(shard)].used.keys;
        *used += keys;
        self.intake.is_window_full |=
            *used >= self.setup.limits.window_keys && !bug::IgnoresWindow.injected();
    }

    pub(super) fn check_windows(&mut self) {
        let (limit, mut outboxes) = (self.setup.limits.window_keys, self.to_shards.iter());
        self.intake.is_window_full =
            self.intake.is_window_full && outboxes.any(|it| it.used.keys >= limit);
    }

    /// Resumes the paused connections at the end of a turn, if possible.
    pub(super) fn resume_reading(&mut self) {
        self.intake.read_bytes_in_turn = 0;
        if !self.is_backlogged() {
            self.to_shards[usize::from(self.setup.id)].used.keys = 0;
            self.check_windows();
        }
        if !self.is_congested() {
            self.connections.wake_paused();
        } else if !self.intake.is_window_full {
            self.setup.doorbell.ring();
        }
    }
}
