//! Resuming and cancelling acquires of key sets.

use crate::locks::acquire::PriorAttempt;
use crate::locks::queues::FRONT;
use crate::locks::table::LockTable;
use crate::locks::types::key_set::KeySet;
use crate::locks::types::outputs::{LockReply, Outputs, key_hash};
use crate::locks::types::owner::{Attempt, Owner};
use crate::locks::{Modes, Origin, Position, SetMessage};

use super::{SetRequest, State};

impl LockTable {
    /// Sends Queued when the set first has to wait for one of its keys, and after [`Self::locate_set`].
    pub(in crate::locks) fn on_queued(
        &mut self,
        number: u32,
        position: Position,
        out: &mut Outputs,
    ) {
        if let Some(request) = self.set_requests.requests.get_mut(&number)
            && let (Some(origin), Some(sequence)) = (request.origin, request.sequence)
            && sequence != FRONT
            && std::mem::take(&mut request.wants_position)
            && request.ahead.replace(position.ahead) != Some(position.ahead)
        {
            self.reply(origin, LockReply::Queued { sequence, position }, out);
        }
    }

    /// Requests a set's position from the shard of the key that it waits for. Returns `false` if the
    /// origin is not that of a waiting set.
    pub(in crate::locks) fn locate_set(&mut self, origin: Origin) -> bool {
        if let Some(&number) = self.set_requests.by_origin.get(&origin)
            && let Some(request) = self.set_requests.requests.get_mut(&number)
            && let State::Reserving { requested } = request.state
        {
            request.wants_position = true;
            let awaited = super::reservation_order(number, request.keys())
                .take(requested)
                .last();
            if let Some((key_index, shard)) =
                awaited.map(|(index, key)| (index, self.sharding.shard_of(key)))
            {
                let reservation = self.reservation(number, key_index);
                self.send_set_message(shard, SetMessage::Locate { reservation });
            }
            return true;
        }
        false
    }

    /// Replies Stale to the owner's request. Returns whether the owner has a GrantSet in flight.
    pub(in crate::locks) fn cancel_set(
        &mut self,
        owner: Owner,
        first_key: &[u8],
        out: &mut Outputs,
    ) -> bool {
        let mut in_flight = false;
        for number in self.sets_of(owner) {
            let request = &self.set_requests.requests[&number];
            if request.keys().first() == first_key {
                in_flight |= request.state == State::Granting;
                self.reply_stale(number, out);
                if !self.set_requests.is_in_flight(number) {
                    self.remove_set_request(number, Some(out));
                }
            }
        }
        self.flush_set_messages(out);
        in_flight
    }

    /// Looks up the attempt's owner. A resume must repeat the keys, the lease and the modes.
    pub(in crate::locks) fn earlier_set(
        &self,
        attempt: Attempt,
        keys: KeySet<'_>,
        lease_s: u8,
        modes: Modes,
    ) -> PriorAttempt {
        let mut prior = PriorAttempt::None;
        for number in self.sets_of(attempt.owner) {
            let request = &self.set_requests.requests[&number];
            if (request.keys(), request.lease_s, request.sharing.modes) != (keys, lease_s, modes) {
                return PriorAttempt::Mismatch;
            }
            if !request
                .attempt
                .is_some_and(|known| attempt.supersedes(known))
            {
                return PriorAttempt::Conflict;
            }
            prior = match (request.state, request.sequence) {
                (State::Reserving { .. }, Some(sequence)) if sequence != FRONT => {
                    PriorAttempt::Waiter(sequence)
                }
                _ => PriorAttempt::Granting,
            };
        }
        let hash = key_hash(self.sharding.key_seed, keys.first());
        let Some(lock) = self.locks.find(hash, keys.first()) else {
            return prior;
        };
        if self.awaits_key(lock, attempt.owner) {
            return PriorAttempt::Mismatch;
        }
        if let Some(holder) = self.held_by(lock, attempt.owner) {
            if holder.lease_ms != u32::from(lease_s) * 1_000
                || self.sets.get(holder.token).map(|it| (it.keys(), it.modes))
                    != Some((keys, modes))
            {
                return PriorAttempt::Mismatch;
            }
            if !holder
                .attempt
                .is_some_and(|known| attempt.supersedes(known))
            {
                return PriorAttempt::Conflict;
            }
            if self.sets.is_releasable(holder.token) {
                return PriorAttempt::Holder(holder.token);
            }
        }
        prior
    }

    /// Replies Stale to the owner's lower attempt, and passes its position and reservations on to
    /// `request`. Returns `request` if it must start at its first key instead.
    pub(super) fn take_over_set(
        &mut self,
        mut request: SetRequest,
        out: &mut Outputs,
    ) -> Option<SetRequest> {
        let Some(attempt) = request.attempt else {
            return Some(request);
        };
        for number in self.sets_of(attempt.owner) {
            self.reply_stale(number, out);
            if self.set_requests.is_in_flight(number) {
                continue;
            }
            let old = &self.set_requests.requests[&number];
            // A request past its deadline may have skipped its GrantSet, so it cannot continue.
            // Nor can one whose owner has lost its position.
            if self.now_ms >= old.deadline_ms
                || request.sequence > old.sequence
                || (old.try_once, old.sharing.dismissible)
                    != (request.try_once, request.sharing.dismissible)
            {
                self.remove_set_request(number, Some(out));
                continue;
            }
            let origin = request.origin;
            request.state = old.state;
            self.set_requests.remove(number);
            self.set_requests.insert_as(number, request);
            self.locate_set(origin?);
            return None;
        }
        Some(request)
    }

    fn reply_stale(&mut self, number: u32, out: &mut Outputs) {
        if let Some(origin) = self.detach_set(number) {
            self.reply(origin, LockReply::Stale, out);
        }
    }

    pub(in crate::locks) fn set_attempts(
        &self,
        owner: Owner,
    ) -> impl Iterator<Item = Option<Attempt>> {
        self.sets_of(owner)
            .into_iter()
            .map(|it| self.set_requests.requests[&it].attempt)
    }

    pub(in crate::locks) fn sets_of(&self, owner: Owner) -> Vec<u32> {
        let found = self
            .set_requests
            .by_owner
            .range((owner, 0)..=(owner, u32::MAX));
        found.map(|&(_, number)| number).collect()
    }
}
