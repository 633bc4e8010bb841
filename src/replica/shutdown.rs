//! The replica's part of graceful shutdown.

use ticketing_raftlog::Durability;
use ticketing_raftlog::raft::Input;

use crate::channels::messages::FromConsensus;
use crate::limits::HEARTBEAT_MS;

use super::jobs::{self, Job};
use super::state::Role;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// Running normally, or waiting for the shards to go idle.
    Serving,
    /// All shards are idle. The remaining proposals are being written.
    Closing,
    /// Everything written is being synced.
    Syncing,
    /// The final sync mark is being written to the log.
    Marking,
    /// The clean shutdown is being recorded in the state file.
    Recording,
    Ended,
}

/// The state of the leadership transfer during shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandOver {
    /// Starts once every shard has drained.
    Due,
    Tried,
    /// The attempt failed. Shards process releases until the retry.
    Again {
        at_ms: u64,
    },
}

impl Role {
    /// Handles a shard's idle report. Closes the log after a round in which no shard was active.
    pub(super) fn quiet(&mut self, active: bool) {
        self.quiet += 1;
        self.quiet_anew |= active;
        if self.quiet < self.shards {
            return;
        }
        if self.quiet_anew {
            self.quiet = 0;
            self.quiet_anew = false;
            self.fan_out.tell_all(|| FromConsensus::StillQuiet);
        } else {
            self.stop = Stop::Closing;
            self.leave_cluster();
        }
    }

    /// Transfers leadership once the shards have drained, retrying until this node has stepped
    /// down.
    ///
    /// Raft refuses proposals during a transfer, so the shards hold releases back and commit them
    /// between attempts.
    pub(super) fn hand_over(&mut self, now_ms: u64) {
        if self.cluster.is_none() || self.stop != Stop::Serving {
            return;
        }
        if let HandOver::Again { at_ms } = self.hand_over
            && now_ms >= at_ms
        {
            self.hand_over = HandOver::Due;
            self.fan_out.tell_all(|| FromConsensus::HandsOver);
        }
        if self.drained < self.shards {
            return;
        }
        if self.leading.is_some() && self.hand_over == HandOver::Due && !self.core.is_transferring()
        {
            self.hand_over = HandOver::Tried;
            self.step(Input::TransferForShutdown);
        }
        if self.leading.is_none() {
            // Transfer again if this node is re-elected.
            self.hand_over = HandOver::Due;
            if !std::mem::replace(&mut self.handed_over, true) {
                self.fan_out.tell_all(|| FromConsensus::HandedOver);
            }
        } else if !self.core.is_transferring() {
            // There was no eligible target, or the transfer timed out.
            let at_ms = now_ms + HEARTBEAT_MS;
            self.hand_over = HandOver::Again { at_ms };
            self.drained = 0;
            self.fan_out.tell_all(|| FromConsensus::StillLeads);
        }
    }

    /// Advances to the next phase of closing the log, and returns its disk job.
    pub(super) fn close(&mut self) -> Option<Job> {
        match self.stop {
            Stop::Serving | Stop::Ended => None,
            Stop::Closing => {
                self.stop = Stop::Syncing;
                Some(jobs::sync_all(self.log.segments().cloned().collect()))
            }
            Stop::Syncing => {
                self.stop = Stop::Marking;
                let mark = self.log.clean_stop_mark(Vec::new());
                self.write(mark, Durability::Sync);
                if self.writing.is_none() {
                    tracing::warn!(
                        "shutting down without a clean-shutdown record because the disk is full"
                    );
                    self.end();
                }
                None
            }
            Stop::Marking => {
                self.stop = Stop::Recording;
                let store = self.take_store();
                Some(jobs::clean_stop(store))
            }
            Stop::Recording => {
                self.end();
                None
            }
        }
    }

    pub(super) fn end(&mut self) {
        self.stop = Stop::Ended;
        self.fan_out.end();
    }
}
