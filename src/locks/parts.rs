//! Key reservations for key sets, and the messages that coordinate them across shards.
//!
//! The *home shard*, which owns a set's first key, reserves the keys in order and then proposes one
//! GrantSet (`docs/adr/0012-sets-of-keys.md`).

use super::entry::{PendingGrant, Removal};
use super::requests::{Phase, Request};
use super::table::{LockTable, Role};
use super::types::{Answer, Origin, Outputs, key_hash};

/// The connection index that marks an [`Origin`] as a reservation instead of a client request.
const PLACE: u32 = u32::MAX;

/// Identifies a key set's queued or granted reservation of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The shard that coordinates the set.
    pub home: u16,
    /// The request's number on its home shard. Numbers wrap far more slowly than requests complete.
    pub set: u32,
    /// The key's index within the set.
    pub part: u8,
}

impl Place {
    /// Decodes the reservation from `origin`, or returns `None` for a client request.
    pub(super) fn of(origin: &Origin) -> Option<Self> {
        if origin.connection != PLACE {
            return None;
        }
        Some(Self {
            home: origin.shard,
            set: u32::try_from(origin.request_id).ok()?,
            part: u8::try_from(origin.generation).ok()?,
        })
    }

    fn origin(self) -> Origin {
        Origin {
            shard: self.home,
            connection: PLACE,
            generation: u32::from(self.part),
            request_id: self.set.into(),
        }
    }
}

/// The result of trying to reserve a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    Kept,
    InLine,
    /// The key is busy and the request does not wait, or a limit was reached.
    Refused,
}

/// A message about a key set between two lock tables of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// To a key's owner: queue for the key, and reserve it on reaching the head.
    Reserve {
        /// Identifies the key set and the key's index in it.
        place: Place,
        /// The lock's name.
        key: Box<[u8]>,
        /// Fail instead of queueing if the key is busy.
        once: bool,
    },
    /// To a key's owner: cancel a reservation.
    Withdraw {
        /// The reservation to cancel.
        place: Place,
        /// The lock's name.
        key: Box<[u8]>,
    },
    /// To a key's owner: check whether the key is held with `token`.
    Check {
        /// Identifies the key set and the key's index in it.
        place: Place,
        /// The lock's name.
        key: Box<[u8]>,
        /// The fencing token to check.
        token: u64,
    },
    /// To the home shard: the key is reserved.
    Reserved {
        /// The reservation that succeeded.
        place: Place,
    },
    /// To the home shard: the key cannot be reserved.
    Refused {
        /// The reservation that failed.
        place: Place,
        /// The reply for the client.
        answer: Answer,
    },
    /// To the home shard: the result of a `Check`.
    Checked {
        /// Identifies the key that was checked.
        place: Place,
        /// Whether the key is held with the token.
        is_current: bool,
    },
    /// To the home shard: the sender has applied a key set command that this node proposed.
    Applied {
        /// The command's log index.
        index: u64,
        /// For a GrantSet, whether all of the sender's keys were granted.
        all: bool,
    },
}

impl LockTable {
    /// Handles a message from another shard's table.
    pub fn part(&mut self, now_ms: u64, part: Part, out: &mut Outputs) {
        self.observe(now_ms);
        self.take_part(part, out);
        self.run_parts(out);
    }

    /// Queues a message for [`LockTable::run_parts`].
    pub(super) fn send_part(&mut self, to: u16, part: Part) {
        self.parts.push_back((to, part));
    }

    /// Handles queued messages addressed to this table, and outputs the others.
    pub(super) fn run_parts(&mut self, out: &mut Outputs) {
        while let Some((to, part)) = self.parts.pop_front() {
            if to == self.owners.shard {
                self.take_part(part, out);
            } else {
                out.parts.push((to, part));
            }
        }
    }

    fn take_part(&mut self, part: Part, out: &mut Outputs) {
        match part {
            // The sender learned before this shard that the node is the leader. Defer until ready.
            Part::Reserve { .. } | Part::Check { .. } if self.role == Role::Following => {
                self.early.push(part);
            }
            Part::Reserve { place, .. } if self.role == Role::Stopping => {
                self.refuse_place(place, Answer::NotActive);
            }
            Part::Reserve { place, key, once } => match self.ask_for(place, &key, once) {
                Asked::Kept => self.send_part(place.home, Part::Reserved { place }),
                Asked::InLine => {}
                Asked::Refused => self.refuse_place(place, Answer::Busy),
            },
            Part::Withdraw { place, key } => self.withdraw(place, &key, out),
            Part::Check { place, key, token } => {
                let hash = key_hash(self.owners.key_seed, &key);
                let is_current = self.locks.find(hash, &key).is_some_and(|lock| {
                    let lock = self.locks.get(lock);
                    lock.is_held() && lock.token == token
                });
                self.send_part(place.home, Part::Checked { place, is_current });
            }
            Part::Reserved { place } => self.part_reserved(place.set, out),
            Part::Refused { place, answer } => self.part_refused(place.set, answer, out),
            Part::Checked { place, is_current } => self.part_checked(place.set, is_current, out),
            Part::Applied { index, all } => self.part_applied(index, all, out),
        }
    }

    pub(super) fn refuse_place(&mut self, place: Place, answer: Answer) {
        self.send_part(place.home, Part::Refused { place, answer });
    }

    /// Reserves a local key for a key set. If the key is busy, queues for it unless `once` is set.
    pub(super) fn ask_for(&mut self, place: Place, key: &[u8], once: bool) -> Asked {
        let hash = key_hash(self.owners.key_seed, key);
        let Some(lock) = self.locks.find(hash, key) else {
            if self.locks.len() >= self.limits.locks_total {
                return Asked::Refused;
            }
            let lock = self.locks.insert(hash, key, self.epoch);
            self.locks.get_mut(lock).grant = PendingGrant::Kept(place);
            return Asked::Kept;
        };
        if once {
            return Asked::Refused;
        }
        let entry = self.locks.get(lock);
        if entry.waiters.is_empty() && self.may_keep(lock, place) {
            self.locks.get_mut(lock).grant = PendingGrant::Kept(place);
            return Asked::Kept;
        }
        if entry.waiters.len() >= self.limits.waiters_per_key
            || self.stats.waiting >= self.limits.waiters_total as u64
        {
            return Asked::Refused;
        }
        let request = Request::new(place.origin(), lock, Phase::Queued);
        let request = self.requests.insert(request);
        let entry = self.locks.get_mut(lock);
        entry.waiters.push_back(&mut self.requests, request);
        self.stats.waiting += 1;
        Asked::InLine
    }

    /// Whether the key can be reserved now. While a removal is in flight only a local set may
    /// reserve it, because another shard's GrantSet could overtake the removal in the log.
    fn may_keep(&self, lock: u32, place: Place) -> bool {
        let entry = self.locks.get(lock);
        let is_own = place.home == self.owners.shard;
        entry.awaits_grant() && (entry.removal == Removal::None || is_own)
    }

    /// Grants the reservation at the head of the wait queue, if the key is available.
    pub(super) fn keep_if_free(&mut self, lock: u32, waiter: u32, place: Place) {
        if self.may_keep(lock, place) {
            self.leave_line(lock, waiter);
            self.forget(waiter);
            self.locks.get_mut(lock).grant = PendingGrant::Kept(place);
            self.send_part(place.home, Part::Reserved { place });
        }
    }

    /// Cancels a reservation, whether deferred, queued or granted.
    pub(super) fn withdraw(&mut self, place: Place, key: &[u8], out: &mut Outputs) {
        if !self.early.is_empty() {
            let of = |part: &Part| matches!(part, Part::Reserve { place: of, .. } if *of == place);
            self.early.retain(|part| !of(part));
        }
        let hash = key_hash(self.owners.key_seed, key);
        let Some(lock) = self.locks.find(hash, key) else {
            return;
        };
        if self.kept_for(lock) == Some(place) {
            self.locks.get_mut(lock).grant = PendingGrant::None;
        } else if let Some(request) = self.requests.find(&place.origin()) {
            self.detach(request);
            self.forget(request);
        } else {
            return;
        }
        self.settle(lock, out);
    }

    /// The reservation that currently has `lock`, if any.
    pub(super) fn kept_for(&self, lock: u32) -> Option<Place> {
        match self.locks.get(lock).grant {
            PendingGrant::Kept(place) => Some(place),
            PendingGrant::None | PendingGrant::For(_) | PendingGrant::Ghost => None,
        }
    }

    /// Drops the lock's reservation at step-down. The first key of an in-flight GrantSet stays
    /// reserved, because the request is looked up through it.
    pub(super) fn give_up_kept(&mut self, lock: u32, out: &mut Outputs) {
        let Some(place) = self.kept_for(lock) else {
            return;
        };
        let is_first = place.home == self.owners.shard && place.part == 0;
        if !(is_first && self.set_requests.is_in_log(place.set)) {
            self.locks.get_mut(lock).grant = PendingGrant::None;
            self.settle(lock, out);
        }
    }
}
