//! The replica's part of graceful shutdown.

use ticketing_raftlog::Durability;
use ticketing_raftlog::raft::Input;

use crate::channels::messages::FromReplica;
use crate::limits::HEARTBEAT_MS;

use super::jobs::{self, Job};
use super::state::Replica;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ShutdownPhase {
    /// Shutdown has not been requested, or it is still waiting for the shards to become idle.
    Serving,
    /// All shards are idle. The remaining proposals are being written.
    Closing,
    /// Everything written is being synced.
    Syncing,
    /// A final empty batch is being written, to record that the whole log is synced.
    Marking,
    /// The clean shutdown is being recorded in the state file.
    Recording,
    Ended,
}

/// The state of the leadership transfer during shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferState {
    /// The leadership transfer will start once no shard has proposals in flight.
    Due,
    Tried,
    /// The leadership transfer failed. Shards resume processing releases until it is retried.
    Retry {
        at_ms: u64,
    },
}

impl Replica {
    /// Records that a shard is idle during shutdown. The log is closed once all shards report that
    /// they did no work since their previous report.
    pub(super) fn quiet(&mut self, active: bool) {
        self.quiet += 1;
        self.any_active |= active;
        if self.quiet < self.shards {
            return;
        }
        if self.any_active {
            self.quiet = 0;
            self.any_active = false;
            self.dispatcher.broadcast(|| FromReplica::ReportIdle);
        } else {
            self.stop = ShutdownPhase::Closing;
            self.leave_cluster();
        }
    }

    /// Transfers leadership once the shards have no commands in flight, and retries until this node
    /// has stepped down.
    ///
    /// Raft refuses proposals during a transfer, so the shards queue incoming releases and propose
    /// them between attempts.
    pub(super) fn shutdown_transfer(&mut self, now_ms: u64) {
        if self.cluster.is_none() || self.stop != ShutdownPhase::Serving {
            return;
        }
        if let TransferState::Retry { at_ms } = self.shutdown_transfer
            && now_ms >= at_ms
        {
            self.shutdown_transfer = TransferState::Due;
            self.dispatcher.broadcast(|| FromReplica::RetryTransfer);
        }
        if self.drained < self.shards {
            return;
        }
        if self.leading.is_some()
            && self.shutdown_transfer == TransferState::Due
            && !self.core.is_transferring()
        {
            self.shutdown_transfer = TransferState::Tried;
            self.step(Input::TransferForShutdown);
        }
        if self.leading.is_none() {
            // If this node is re-elected during shutdown, it must transfer leadership again.
            self.shutdown_transfer = TransferState::Due;
            if !std::mem::replace(&mut self.stepped_down, true) {
                self.dispatcher.broadcast(|| FromReplica::SteppedDown);
            }
        } else if !self.core.is_transferring() {
            // The leadership transfer timed out or found no eligible follower. Retry shortly.
            let at_ms = now_ms + HEARTBEAT_MS;
            self.shutdown_transfer = TransferState::Retry { at_ms };
            self.drained = 0;
            self.dispatcher.broadcast(|| FromReplica::TransferFailed);
        }
    }

    /// Advances to the next phase of closing the log, and returns its disk job.
    pub(super) fn close(&mut self) -> Option<Job> {
        match self.stop {
            ShutdownPhase::Serving | ShutdownPhase::Ended => None,
            ShutdownPhase::Closing => {
                self.stop = ShutdownPhase::Syncing;
                Some(jobs::sync_all(self.log.segments().cloned().collect()))
            }
            ShutdownPhase::Syncing => {
                self.stop = ShutdownPhase::Marking;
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
            ShutdownPhase::Marking => {
                self.stop = ShutdownPhase::Recording;
                let store = self.take_store();
                Some(jobs::clean_stop(store))
            }
            ShutdownPhase::Recording => {
                self.end();
                None
            }
        }
    }

    pub(super) fn end(&mut self) {
        self.stop = ShutdownPhase::Ended;
        self.dispatcher.end();
    }
}
