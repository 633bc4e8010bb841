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
    pub(super) fn admit(&mut self, request: &Request<'_>, at: Checkpoint) -> Result<(), Refusal> {
        let Some(waiter) = request.waiter() else {
            return Ok(());
        };
        let (setup, limits) = (&self.setup, &self.setup.limits);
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
                let is_excess = !waiter.is_resume()
                    && self.leadership.term().is_some()
                    && !self.shedders[usize::from(shard)].admit(self.now_us, id);
                is_excess.then_some(Refusal::Shed)
            }
            Checkpoint::Execution => {
                let backlogged = self.outputs.proposals.byte_len() >= limits.proposal_bytes;
                setup
                    .flags
                    .log_refusal()
                    .filter(|_| waiter.sequence().is_none())
                    .or((backlogged && !waiter.is_resume()).then_some(Refusal::ProposalBacklog))
            }
        };
        refusal.map_or(Ok(()), Err)
    }
}
