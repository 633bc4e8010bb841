//! Decides which acquires get Busy. The lock table adds only its own limits.

use super::{ConnectionId, Shard};
use crate::auth::credentials::Credential;
use crate::locks::{Refusal, Request};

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
    /// table knows its owner. Exempt resumes add at most one grant in flight per waiter.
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
                if request.is_excess && !waiter.is_resume() {
                    return Err(Refusal::Shed);
                }
                // This check comes last, because it counts the acquire.
                let credential = self.connections.get(id).and_then(|it| it.login.named());
                credential.and_then(|it| count_acquire(it, request).err())
            }
            Checkpoint::Execution if request.is_over_quota && !self.table.knows_owner(request) => {
                Some(Refusal::CredentialAcquires)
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

/// A resume may still have its earlier attempt counted, on a connection that is dead but open. So
/// it passes here up to twice the limit, and executes only if it replaces that attempt.
fn count_acquire(credential: &Credential, request: &mut Request<'_>) -> Result<(), Refusal> {
    let (usage, limit) = (&credential.usage, u64::from(credential.acquires_max));
    if !usage.outstanding_acquires.increment_below(limit) {
        usage.limited.add(1);
        if !(request.is_resume() && usage.outstanding_acquires.increment_below(2 * limit)) {
            return Err(Refusal::CredentialAcquires);
        }
        request.is_over_quota = true;
    }
    usage.acquires.add(1);
    Ok(())
}
