//! Key reservations for key sets, and the messages that coordinate them across shards.
//!
//! The *home shard*, which owns a set's first key, reserves the keys in order and then proposes one
//! GrantSet (`docs/adr/0012-key-sets.md`).

use super::collections::wheel::NIL;
use super::pending::{Pending, Phase};
use super::queues::FRONT;
use super::table::{LockTable, Role};
use super::types::outputs::{LockReply, Outputs, key_hash};
use super::types::owner::{Attempt, Owner, Sequence};
use super::types::refusal::Refusal;
use super::types::request::Origin;
use super::{Dismissal, MaxHolders, Position};

/// Identifies a multi-key acquire's terms on one of its keys, whether still queued or granted.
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

/// The terms on which a key set requests one of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReservationTerms {
    /// Fail instead of queueing if the key is busy.
    pub try_once: bool,
    /// The set's attempt, if it has an owner.
    pub attempt: Option<Attempt>,
    /// The ID of the client's named credential, or 0.
    pub credential: u32,
    /// The set's limit on this key.
    pub max_holders: MaxHolders,
    /// Whether a dismissal ends the wait.
    pub dismissible: bool,
}

/// The result of trying to reserve a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReserveResult {
    Reserved,
    Queued,
    /// The key is busy and the request does not wait, or a limit was reached, or it is dismissed.
    Refused(LockReply),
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
        /// How to wait for the key and hold it.
        terms: ReservationTerms,
    },
    /// To the shard that owns a key: cancel a reservation.
    Withdraw {
        /// The set's owner, by which the key's holders are indexed.
        owner: Option<Owner>,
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
        /// If the token is current, dismiss the key's waiters or reopen it.
        dismiss: Option<Dismissal>,
    },
    /// To the shard that owns a key: send `Queued` again, if the set still waits for it.
    Locate {
        /// The reservation that is waiting.
        reservation: Reservation,
    },
    /// To the coordinating shard of a set that has an owner: the set has to wait for the key.
    Queued {
        /// The reservation that is waiting.
        reservation: Reservation,
        /// Where it stands in that key's queue.
        position: Position,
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
                terms,
            } => match self.reserve(reservation, &key, terms, None, out) {
                ReserveResult::Reserved => {
                    self.send_set_message(reservation.home, SetMessage::Reserved { reservation })
                }
                ReserveResult::Queued => {}
                ReserveResult::Refused(reply) => self.refuse_reservation(reservation, reply),
            },
            SetMessage::Locate { reservation } => {
                if let Some(waiter) = self.requests.find_waiter(&Origin::Reservation(reservation)) {
                    self.send_position(reservation, waiter);
                }
            }
            SetMessage::Withdraw {
                reservation,
                key,
                owner,
            } => self.withdraw(reservation, owner, &key, out),
            SetMessage::Check {
                reservation,
                key,
                token,
                dismiss,
            } => {
                let hash = key_hash(self.sharding.key_seed, &key);
                let holder = self.locks.current(hash, &key, token);
                if let (Some(holder), Some(dismissal)) = (holder, dismiss) {
                    self.dismiss(holder, &dismissal, out);
                    // The new head may be admissible beside a holder that is not exclusive.
                    self.settle(self.locks.holder(holder).lock, out);
                }
                let is_current = holder.is_some();
                self.send_set_message(
                    reservation.home,
                    SetMessage::Checked {
                        reservation,
                        is_current,
                    },
                );
            }
            SetMessage::Queued {
                reservation,
                position,
            } => self.on_queued(reservation.set, position, out),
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

    fn send_position(&mut self, reservation: Reservation, waiter: u32) {
        let position = self.position(waiter);
        self.send_set_message(
            reservation.home,
            SetMessage::Queued {
                reservation,
                position,
            },
        );
    }

    /// Reserves a local key for a key set. If the key is busy, queues for it unless `try_once` is set.
    /// Without a `sequence` number, the set joins the queue at the tail.
    pub(super) fn reserve(
        &mut self,
        reservation: Reservation,
        key: &[u8],
        terms: ReservationTerms,
        sequence: Option<Sequence>,
        out: &mut Outputs,
    ) -> ReserveResult {
        let ReservationTerms {
            try_once, attempt, ..
        } = terms;
        let mut request = Pending::new(Origin::Reservation(reservation), NIL, Phase::Queued);
        (request.attempt, request.try_once) = (attempt, try_once);
        (request.max_holders, request.dismissible) = (terms.max_holders, terms.dismissible);
        request.credential = terms.credential;
        let hash = key_hash(self.sharding.key_seed, key);
        let found = self.locks.find(hash, key);
        if let Some(reply) = self.dismissed(key, reservation.key_index, &request, sequence) {
            return ReserveResult::Refused(reply);
        }
        let Some(lock) = found.filter(|&lock| !self.is_immediate(lock, &request)) else {
            let takes_space = found.is_none_or(|lock| self.locks.get(lock).active_holders > 0);
            if let Err(refusal) = self.admit_holder(terms.credential, takes_space) {
                return ReserveResult::Refused(LockReply::Busy(refusal));
            }
            let lock = found.unwrap_or_else(|| self.locks.insert(hash, key));
            self.locks.add_holder(
                lock,
                reservation.into(),
                attempt,
                terms.credential,
                terms.max_holders,
            );
            return ReserveResult::Reserved;
        };
        // A resumed set may always wait for the release of its own earlier grant.
        let follows_itself = sequence == Some(FRONT)
            || (self.follows_itself(lock, &request) && self.locks.get(lock).waiters.is_empty());
        if try_once && !follows_itself {
            return ReserveResult::Refused(LockReply::Busy(Refusal::KeyHeld));
        }

        if let Some(refusal) = self.queue_limit(lock)
            && !follows_itself
        {
            return ReserveResult::Refused(LockReply::Busy(refusal));
        }
        request.parent = lock;
        let (request, sequence) = (
            self.requests.insert(request),
            self.queues.sequence(sequence),
        );
        self.enqueue(request, sequence);
        if attempt.is_some() && !try_once {
            self.send_position(reservation, request);
        }
        // A resume can become the head of the queue.
        self.settle(lock, out);
        ReserveResult::Queued
    }

    /// Cancels a key set's terms on `key`, whether the terms is unprocessed, queued or already
    /// granted.
    pub(super) fn withdraw(
        &mut self,
        reservation: Reservation,
        owner: Option<Owner>,
        key: &[u8],
        out: &mut Outputs,
    ) {
        if !self.deferred.is_empty() {
            let of = |message: &SetMessage| matches!(message, SetMessage::Reserve { reservation: of, .. } if *of == reservation);
            self.deferred.retain(|message| !of(message));
        }
        let hash = key_hash(self.sharding.key_seed, key);
        let Some(lock) = self.locks.find(hash, key) else {
            return;
        };
        if let Some(holder) = self
            .locks
            .by_owner(lock, owner, |it| it.reservation() == Some(reservation))
        {
            self.locks.remove_holder(holder);
        } else if let Some(request) = self.requests.find_waiter(&Origin::Reservation(reservation)) {
            self.detach(request);
            self.requests.remove(request);
        } else {
            return;
        }
        self.settle(lock, out);
    }

    /// The holder that reserves `lock` for the key set of `attempt`, or for an earlier attempt.
    pub(super) fn reserved_for(&self, lock: u32, attempt: Option<Attempt>) -> Option<u32> {
        self.locks.by_owner(lock, attempt.map(|it| it.owner), |it| {
            it.reservation().is_some()
        })
    }

    /// On step-down, frees a key that a multi-key acquire has reserved.
    ///
    /// If the acquire's GrantSet is in flight, its first key stays reserved. That reservation is
    /// needed to find the request if the GrantSet commits.
    pub(super) fn drop_reservation(&mut self, holder: u32, out: &mut Outputs) {
        let entry = self.locks.holder(holder);
        let (lock, Some(reservation)) = (entry.lock, entry.reservation()) else {
            return;
        };
        let is_first = reservation.home == self.sharding.shard && reservation.key_index == 0;
        if !(is_first && self.set_requests.is_in_flight(reservation.set)) {
            self.locks.remove_holder(holder);
            self.settle(lock, out);
        }
    }
}
