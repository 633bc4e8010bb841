//! The steps of an ordered end.

use ticketing_raftlog::Durability;
use ticketing_raftlog::raft::Input;

use crate::channels::messages::FromConsensus;
use crate::limits::HEARTBEAT_MS;

use super::jobs::{self, Job};
use super::state::Role;

/// Where a planned stop stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// Not every shard is quiet yet, if a stop was asked for at all.
    Serving,
    /// Every shard is quiet: nothing more is taken in, and what is here goes into
    /// the log.
    Closing,
    /// Everything written is being synced.
    Syncing,
    /// The last mark is on its way.
    Marking,
    /// The clean stop is being recorded.
    Recording,
    /// Done.
    Ended,
}

/// How far a stopping leader is with handing over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandOver {
    /// It does so as soon as every shard has drained.
    Due,
    /// It has tried.
    Tried,
    /// That failed: the shards take releases until it tries again.
    Again {
        /// When, in milliseconds of the node's clock.
        at_ms: u64,
    },
}

impl Role {
    /// One more shard is quiet.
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

    /// Once no shard has anything in the log any more, a leader hands over until it does not lead: it grants
    /// nothing, and nobody else can meanwhile. Then the shards say where the new one is until their clients have
    /// gone.
    ///
    /// The core takes nothing in during a try, so the shards keep releases back for as long. Between two tries they
    /// have them committed here.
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
            // Should it lead once more, that is handed over as well.
            self.hand_over = HandOver::Due;
            if !std::mem::replace(&mut self.handed_over, true) {
                self.fan_out.tell_all(|| FromConsensus::HandedOver);
            }
        } else if !self.core.is_transferring() {
            // It found nobody, or nothing came of it.
            let at_ms = now_ms + HEARTBEAT_MS;
            self.hand_over = HandOver::Again { at_ms };
            self.drained = 0;
            self.fan_out.tell_all(|| FromConsensus::StillLeads);
        }
    }

    /// The steps of an ordered end, one job after the other.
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
                    tracing::warn!("no room for the last mark: stopping without it");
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
