//! Decides which acquires get Busy. The lock table adds only its own limits.

use crate::locks::{Refusal, Request};

use super::{ConnectionId, Shard};

/// A request is checked twice, because its connection and its key can belong to different shards.
#[derive(Clone, Copy)]
pub(super) enum Checkpoint {
    /// On the shard of connection `id`, before the request is routed to `shard`.
    Arrival { id: ConnectionId, shard: u16 },
    /// On the key's shard, just before the request enters the lock table.
    Execution,
}

impl Shard {
    /// Releases and Cancels are always admitted, because they free capacity.
    ///
    /// Load and a full disk refuse only *new* acquires. The attempt number does not identify those,
    /// because a redirect raises it too. A resume is new unless it has a sequence number, or the lock
    /// table knows its owner. Exempt resumes add at most one grant in flight per lock.
    pub(super) fn admit(
        &mut self,
        request: &mut Request<'_>,
        at: Checkpoint,
    ) -> Result<(), Refusal> {
        let Some(waiter) = request.waiter() else {
            return Ok(());
        };
        let (setup, limits) = (&self.setup, &self.setup.limits);
        let was_queued = waiter.is_resume() && waiter.sequence().is_some();
        let refusal = match at {
            Checkpoint::Arrival { id, shard } => {
                // These two limits bound memory, so no acquire is exempt.
                let in_flight = self.connections.get(id).map_or(0, |it| it.in_flight());
                if in_flight >= limits.in_flight as usize {
                    return Err(Refusal::RequestsInFlight);
                }
                if !self.to_shards[usize::from(shard)].has_capacity(request, setup) {
                    return Err(Refusal::ShardBacklog);
                }
                // A follower must redirect, whatever its load was while it led.
                request.is_excess = !was_queued
                    && self.leadership.term().is_some()
                    && !self.shedders[usize::from(shard)].admit(self.now_us, id);
                // Only the key's shard can tell whether a resume is new.
                (request.is_excess && !waiter.is_resume()).then_some(Refusal::Shed)
            }
            Checkpoint::Execution => {
                let backlogged = self.outputs.proposals.byte_len() >= limits.proposal_bytes;
                let log_refusal = setup.flags.log_refusal();
                log_refusal
                    .or(backlogged.then_some(Refusal::ProposalBacklog))
                    .or(request.is_excess.then_some(Refusal::Shed))
                    .filter(|_| !was_queued && !self.table.knows_owner(request))
            }
        };
        refusal.map_or(Ok(()), Err)
    }
}
