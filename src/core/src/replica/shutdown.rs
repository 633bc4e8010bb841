//! Coordinates graceful shutdown with the shards: first the leadership transfer, then waiting for
//! them to become idle.

use ticketing_raftlog::raft::{Core, Input, Role};

use super::dispatch::Dispatcher;
use crate::channels::messages::FromReplica;

/// Delay before a leader that is shutting down retries a failed leadership transfer.
const SHUTDOWN_TRANSFER_RETRY_MS: u64 = 40;

#[derive(Debug, Default)]
pub(super) struct Shutdown {
    transfer: Transfer,
    // How many shards have no proposals in flight.
    drained: usize,
    // How many shards have reported being idle since the last request.
    idle: usize,
    // Whether any of those shards had done work since its previous report.
    any_active: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Transfer {
    /// Starts once no shard has proposals in flight.
    #[default]
    Due,
    Started,
    /// The shards propose releases again until the retry.
    Failed {
        retry_ms: u64,
    },
    SteppedDown,
}

impl Shutdown {
    pub(super) fn shard_drained(&mut self) {
        self.drained += 1;
    }

    /// Records that a shard is idle. Returns `true` once no shard has done any work since its
    /// previous report, so that the log can be closed.
    pub(super) fn shard_idle(&mut self, was_active: bool, dispatcher: &mut Dispatcher) -> bool {
        self.idle += 1;
        self.any_active |= was_active;
        if self.idle == dispatcher.shards() && std::mem::take(&mut self.any_active) {
            self.idle = 0;
            dispatcher.broadcast(|| FromReplica::ReportIdle);
        }
        self.idle == dispatcher.shards()
    }

    /// Transfers leadership once the shards have no commands in flight, and retries until this node
    /// has stepped down. Returns the input that starts an attempt.
    ///
    /// Raft refuses proposals during a transfer, so the shards queue incoming releases and propose
    /// them between attempts.
    pub(super) fn transfer(
        &mut self,
        now_ms: u64,
        core: &Core,
        dispatcher: &mut Dispatcher,
    ) -> Option<Input> {
        let is_leader = core.role() == Role::Leader;
        match self.transfer {
            Transfer::Failed { retry_ms } if now_ms >= retry_ms || !is_leader => {
                self.transfer = Transfer::Due;
                dispatcher.broadcast(|| FromReplica::RetryTransfer);
            }
            Transfer::Failed { .. } => {}
            _ if self.drained < dispatcher.shards() || core.is_transferring() => {}
            // A node that is re-elected during shutdown must transfer leadership again.
            Transfer::Due | Transfer::SteppedDown if is_leader => {
                self.transfer = Transfer::Started;
                return Some(Input::TransferForShutdown);
            }
            Transfer::Started if is_leader => {
                let retry_ms = now_ms + SHUTDOWN_TRANSFER_RETRY_MS;
                self.transfer = Transfer::Failed { retry_ms };
                self.drained = 0;
                dispatcher.broadcast(|| FromReplica::TransferFailed);
            }
            Transfer::Due | Transfer::Started => {
                self.transfer = Transfer::SteppedDown;
                dispatcher.broadcast(|| FromReplica::SteppedDown);
            }
            Transfer::SteppedDown => {}
        }
        None
    }
}
