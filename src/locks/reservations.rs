//! Key reservations for key sets, and the messages that coordinate them across shards.
//!
//! The *home shard*, which owns a set's first key, reserves the keys in order and then proposes one
//! GrantSet (`docs/adr/0012-key-sets.md`).

use super::entry::{PendingGrant, Removal};
use super::owner::{Attempt, Sequence};
use super::pending::{Pending, Phase};
use super::queues::FRONT;
use super::refusal::Refusal;
use super::request::Origin;
use super::table::{LockTable, Role};
use super::types::{LockReply, Outputs, key_hash};

/// Identifies a multi-key acquire's claim on one of its keys, whether still queued or granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reservation {
    /// The shard that coordinates the set.
    pub home: u16,
    /// Identifies the multi-key acquire within its coordinating shard. The counter wraps around,
    /// but a value is reused only long after its request has completed.
    pub set: u32,
    /// The key's index within the set.
    pub key_index: u8,
}

/// The result of trying to reserve a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReserveResult {
    Reserved,
    Queued,
    /// The key is busy and the request does not wait, or a limit was reached.
    Refused(Refusal),
}

/// A message about a key set between two lock tables of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetMessage {
    /// Requests the shard that owns a key to queue a multi-key acquire for it. When that acquire's
    /// turn comes, the shard sets the key aside for it.
    Reserve {
        /// Identifies the key set and the key's index in it.
        reservation: Reservation,
        /// The lock's name.
        key: Box<[u8]>,
        /// Fail instead of queueing if the key is busy.
        try_once: bool,
        /// The set's attempt, if it has an owner.
        attempt: Option<Attempt>,
    },
    /// To the shard that owns a key: cancel a reservation.
    Withdraw {
        /// The reservation to cancel.
        reservation: Reservation,
        /// The lock's name.
        key: Box<[u8]>,
    },
    /// To the shard that owns a key: check whether it is held with `token`.
    Check {
        /// Identifies the key set and the key's index in it.
        reservation: Reservation,
        /// The lock's name.
        key: Box<[u8]>,
        /// The fencing token to check.
        token: u64,
    },
    /// To the coordinating shard of a set that has an owner: the set has to wait for the key.
    Queued {
        /// The reservation that is waiting.
        reservation: Reservation,
        /// About how many waiters are ahead.
        ahead: u32,
    },
    /// To the set's coordinating shard: the key is reserved.
    Reserved {
        /// The reservation that succeeded.
        reservation: Reservation,
    },
    /// Informs the shard coordinating a multi-key acquire that one of its keys cannot be obtained.
    Refused {
        /// Identifies the multi-key acquire that failed, and which of its keys it failed on.
        reservation: Reservation,
        /// The reply for the client.
        reply: LockReply,
    },
    /// Replies to a `Check` message: informs the shard coordinating a multi-key release whether one
    /// of the keys is held with the given fencing token.
    Checked {
        /// Identifies the key that was checked.
        reservation: Reservation,
        /// Whether the key is held with the token.
        is_current: bool,
    },
    /// Informs the shard that proposed a multi-key command that another shard has applied it.
    Applied {
        /// The token of the command's log entry.
        entry_token: u64,
        /// For a GrantSet, whether the reporting shard granted all of the set's keys that it owns.
        all: bool,
    },
}

impl LockTable {
    /// Handles a message from another shard's table.
    pub fn handle_set_message(&mut self, now_ms: u64, message: SetMessage, out: &mut Outputs) {
        self.observe(now_ms);
        // A Withdraw must not overtake a deferred Reserve that has just been requeued.
        self.flush_set_messages(out);
        self.process_set_message(message, out);
        self.flush_set_messages(out);
    }

    /// Queues a message for [`LockTable::flush_set_messages`].
    pub(super) fn send_set_message(&mut self, to: u16, message: SetMessage) {
        self.set_messages.push_back((to, message));
    }

    /// Handles the queued key set messages addressed to this shard, and moves the rest to `out`.
    pub(super) fn flush_set_messages(&mut self, out: &mut Outputs) {
        while let Some((to, message)) = self.set_messages.pop_front() {
            if to == self.sharding.shard {
                self.process_set_message(message, out);
            } else {
                out.set_messages.push((to, message));
            }
        }
    }

    fn process_set_message(&mut self, message: SetMessage, out: &mut Outputs) {
        match message {
            // The sending shard knows that this node is the leader, but this shard does not yet.
            // Defer the message until it does.
            SetMessage::Reserve { .. } | SetMessage::Check { .. }
                if self.role == Role::Following =>
            {
                self.deferred.push(message);
            }
            SetMessage::Reserve { reservation, .. } if self.role == Role::Stopping => {
                self.refuse_reservation(reservation, LockReply::NotActive);
            }
            SetMessage::Reserve { .. } if self.in_grace => self.deferred.push(message),
            SetMessage::Reserve {
                reservation,
                key,
                try_once,
                attempt,
            } => match self.reserve(reservation, &key, try_once, attempt, None) {
                ReserveResult::Reserved => {
                    self.send_set_message(reservation.home, SetMessage::Reserved { reservation })
                }
                ReserveResult::Queued => {}
                ReserveResult::Refused(refusal) => {
                    self.refuse_reservation(reservation, LockReply::Busy(refusal))
                }
            },
            SetMessage::Withdraw { reservation, key } => self.withdraw(reservation, &key, out),
            SetMessage::Check {
                reservation,
                key,
                token,
            } => {
                let hash = key_hash(self.sharding.key_seed, &key);
                let is_current = self.locks.find(hash, &key).is_some_and(|lock| {
                    let lock = self.locks.get(lock);
                    lock.is_held() && lock.token == token
                });
                self.send_set_message(
                    reservation.home,
                    SetMessage::Checked {
                        reservation,
                        is_current,
                    },
                );
            }
            SetMessage::Queued { reservation, ahead } => {
                self.on_queued(reservation.set, ahead, out)
            }
            SetMessage::Reserved { reservation } => self.on_reserved(reservation.set, out),
            SetMessage::Refused { reservation, reply } => {
                self.on_refused(reservation.set, reply, out)
            }
            SetMessage::Checked {
                reservation,
                is_current,
            } => self.on_checked(reservation.set, is_current, out),
            SetMessage::Applied { entry_token, all } => self.on_applied(entry_token, all, out),
        }
    }

    pub(super) fn refuse_reservation(&mut self, reservation: Reservation, reply: LockReply) {
        self.send_set_message(reservation.home, SetMessage::Refused { reservation, reply });
    }

    /// Reserves a local key for a key set. If the key is busy, queues for it unless `try_once` is set.
    /// Without a `sequence` number, the set joins the queue at the tail.
    pub(super) fn reserve(
        &mut self,
        reservation: Reservation,
        key: &[u8],
        try_once: bool,
        attempt: Option<Attempt>,
        sequence: Option<Sequence>,
    ) -> ReserveResult {
        let hash = key_hash(self.sharding.key_seed, key);
        let Some(lock) = self.locks.find(hash, key) else {
            if self.locks.len() >= self.limits.locks_total {
                return ReserveResult::Refused(Refusal::LocksPerShard);
            }
            let lock = self.locks.insert(hash, key, self.epoch);
            self.locks.get_mut(lock).grant = PendingGrant::Reserved(reservation);
            return ReserveResult::Reserved;
        };
        let entry = self.locks.get(lock);
        // A resumed set may always wait for the release of its own earlier grant.
        let follows_itself = sequence == Some(FRONT)
            || (attempt.is_some_and(|attempt| entry.held_by(attempt.owner).is_some())
                && entry.waiters.is_empty()
                && entry.grant == PendingGrant::None);
        if try_once && !follows_itself {
            return ReserveResult::Refused(Refusal::KeyHeld);
        }
        if entry.waiters.is_empty() && self.can_reserve(lock, reservation) {
            self.locks.get_mut(lock).grant = PendingGrant::Reserved(reservation);
            return ReserveResult::Reserved;
        }
        if let Some(refusal) = self.queue_limit(lock)
            && !follows_itself
        {
            return ReserveResult::Refused(refusal);
        }
        let mut request = Pending::new(Origin::Reservation(reservation), lock, Phase::Queued);
        request.attempt = attempt;
        let (request, sequence) = (
            self.requests.insert(request),
            self.queues.sequence(sequence),
        );
        let ahead = self.enqueue(request, sequence);
        if attempt.is_some() && !try_once {
            self.send_set_message(reservation.home, SetMessage::Queued { reservation, ahead });
        }
        ReserveResult::Queued
    }

    /// Whether a multi-key acquire may reserve this key now.
    ///
    /// While the key's Release or Expire is uncommitted, only requests coordinated by this shard
    /// qualify. A GrantSet from another shard could enter the log before the key is freed.
    fn can_reserve(&self, lock: u32, reservation: Reservation) -> bool {
        let entry = self.locks.get(lock);
        let is_own = reservation.home == self.sharding.shard;
        entry.awaits_grant() && (entry.removal == Removal::None || is_own)
    }

    /// If the key is available, reserves it for the multi-key acquire at the head of its queue.
    pub(super) fn reserve_if_free(&mut self, lock: u32, waiter: u32, reservation: Reservation) {
        if self.can_reserve(lock, reservation) {
            self.dequeue(lock, waiter);
            self.remove_request(waiter);
            self.locks.get_mut(lock).grant = PendingGrant::Reserved(reservation);
            self.send_set_message(reservation.home, SetMessage::Reserved { reservation });
        }
    }

    /// Cancels a key set's claim on `key`, whether the claim is unprocessed, queued or already
    /// granted.
    pub(super) fn withdraw(&mut self, reservation: Reservation, key: &[u8], out: &mut Outputs) {
        if !self.deferred.is_empty() {
            let of = |message: &SetMessage| matches!(message, SetMessage::Reserve { reservation: of, .. } if *of == reservation);
            self.deferred.retain(|message| !of(message));
        }
        let hash = key_hash(self.sharding.key_seed, key);
        let Some(lock) = self.locks.find(hash, key) else {
            return;
        };
        if self.reserved_for(lock) == Some(reservation) {
            self.locks.get_mut(lock).grant = PendingGrant::None;
        } else if let Some(request) = self.requests.find(&Origin::Reservation(reservation)) {
            self.detach(request);
            self.remove_request(request);
        } else {
            return;
        }
        self.settle(lock, out);
    }

    /// Returns which multi-key acquire has reserved `lock`, if any.
    pub(super) fn reserved_for(&self, lock: u32) -> Option<Reservation> {
        match self.locks.get(lock).grant {
            PendingGrant::Reserved(reservation) => Some(reservation),
            PendingGrant::None | PendingGrant::For(_) | PendingGrant::Abandoned => None,
        }
    }

    /// On step-down, frees a key that a multi-key acquire has reserved.
    ///
    /// If the acquire's GrantSet is in flight, its first key stays reserved. That reservation is
    /// needed to find the request if the GrantSet commits.
    pub(super) fn drop_reservation(&mut self, lock: u32, out: &mut Outputs) {
        let Some(reservation) = self.reserved_for(lock) else {
            return;
        };
        let is_first = reservation.home == self.sharding.shard && reservation.key_index == 0;
        if !(is_first && self.set_requests.is_in_flight(reservation.set)) {
            self.locks.get_mut(lock).grant = PendingGrant::None;
            self.settle(lock, out);
        }
    }
}
