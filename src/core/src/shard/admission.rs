//! Decides which acquires get Busy. The lock table adds only its own limits.

use std::collections::{BTreeMap, BTreeSet};

use super::{ConnectionId, Shard};
use crate::auth::credentials::Credential;
use crate::bug;
use crate::locks::limits::LEASE_MS_MAX;
use crate::locks::{Owner, Refusal, Request, Waiter};

/// Bounds the resumes that are admitted in spite of overload or a full disk. A client can make up a
/// sequence number or an attempt, so a claim counts only as far as real events could have caused it.
#[derive(Default)]
pub(super) struct Exemptions {
    /// How many waiters may still resume after a leader change or a closed connection has displaced them. The key
    /// is the second at which their exemptions expire.
    displaced: BTreeMap<u64, usize>,
    /// Known owners that have had an exemption. Each resume of a holder writes to the log again.
    owners: BTreeSet<Owner>,
    owners_until_ms: u64,
}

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
    /// because a redirect raises it too. See [`Exemptions`].
    pub(super) fn admit(
        &mut self,
        request: &mut Request<'_>,
        at: Checkpoint,
    ) -> Result<(), Refusal> {
        let Some(waiter) = request.waiter() else {
            return Ok(());
        };
        let limits = &self.setup.limits;
        let refusal = match at {
            Checkpoint::Arrival { id, shard } => {
                let in_flight = self.connections.get(id).map_or(0, |it| it.in_flight());
                if in_flight >= limits.in_flight as usize
                    || (bug::RefusesWhileCongested.injected() && self.is_congested())
                {
                    return Err(Refusal::RequestsInFlight);
                }
                // A follower must redirect, whatever its load was while it led.
                request.is_excess = self.leadership.term().is_some()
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
                let blocked_us = self.to_replica.blocked_us(self.now_us as u32);
                let is_stuck = blocked_us >= Some(u64::from(limits.proposals_blocked_ms) * 1_000);
                let refusal = (self.setup.flags.log_refusal())
                    .or(is_stuck.then_some(Refusal::ProposalBacklog))
                    .or(request.is_excess.then_some(Refusal::Shed));
                refusal.filter(|_| !self.take_exemption(request, waiter))
            }
        };
        refusal.map_or(Ok(()), Err)
    }

    /// Allows for the resumes of up to `waiters` more waiters.
    pub(super) fn expect_resumes(&mut self, waiters: usize) {
        // A client notices a dead connection within its silence timeout, and then has to reconnect.
        let until_s = (self.now_ms() + 2 * u64::from(self.setup.limits.silence_ms)) / 1_000;
        self.exemptions.expire(self.now_ms());
        let count = self.exemptions.displaced.entry(until_s).or_default();
        *count = (*count + waiters).min(self.setup.table.waiters_total);
    }

    fn take_exemption(&mut self, request: &Request<'_>, waiter: Waiter) -> bool {
        let Some(attempt) = waiter.attempt().filter(|it| it.is_resume()) else {
            return false;
        };
        // Moving a waiter to its next attempt costs no more than refusing that.
        if self.table.is_waiting(request) {
            return true;
        }
        let (now_ms, exemptions) = (self.now_ms(), &mut self.exemptions);
        if now_ms >= exemptions.owners_until_ms {
            exemptions.owners.clear();
            exemptions.owners_until_ms = now_ms + u64::from(LEASE_MS_MAX);
        }
        let is_known = self.table.knows_owner(request);
        if is_known
            && exemptions.owners.len() < self.setup.table.waiters_total
            && exemptions.owners.insert(attempt.owner)
        {
            return true;
        }
        (is_known || waiter.sequence().is_some()) && exemptions.take_displaced(now_ms)
    }
}

impl Exemptions {
    fn expire(&mut self, now_ms: u64) {
        while let Some(first) = self.displaced.first_entry()
            && (*first.key() <= now_ms / 1_000 || *first.get() == 0)
        {
            first.remove();
        }
    }

    fn take_displaced(&mut self, now_ms: u64) -> bool {
        self.expire(now_ms);
        self.displaced
            .first_entry()
            .map(|mut it| *it.get_mut() -= 1)
            .is_some()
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
