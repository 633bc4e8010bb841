//! The key set messages that this table has yet to send or handle. A table sends messages to itself too, so
//! that serving one wait queue never recurses into another. Messages keep their order, also when they are deferred.
//!
//! # Invariants
//! - Exactly the deferred reservations are indexed, so that a withdrawn one is not among the deferred messages.

use std::collections::{BTreeMap, VecDeque};

use crate::locks::types::{Reservation, SetMessage};

#[derive(Default)]
pub struct Mailbox {
    /// With their destination shards.
    queued: VecDeque<(u16, SetMessage)>,
    /// The messages that arrived before this table became ready, or in its grace period, by arrival.
    deferred: BTreeMap<u64, SetMessage>,
    arrivals: BTreeMap<Reservation, u64>,
    in_grace: bool,
}

impl Mailbox {
    /// Deferred messages do not count.
    pub fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    pub fn send(&mut self, to: u16, message: SetMessage) {
        self.queued.push_back((to, message));
    }

    pub fn pop(&mut self) -> Option<(u16, SetMessage)> {
        self.queued.pop_front()
    }

    pub fn defer(&mut self, message: SetMessage) {
        let arrival = self.deferred.last_key_value().map_or(0, |it| it.0 + 1);
        if let SetMessage::Reserve { reservation, .. } = message {
            self.arrivals.insert(reservation, arrival);
        }
        self.deferred.insert(arrival, message);
    }

    pub fn withdraw_deferred(&mut self, reservation: Reservation) {
        if let Some(arrival) = self.arrivals.remove(&reservation) {
            self.deferred.remove(&arrival);
        }
    }

    /// Whether the reservations of later keys must be deferred.
    pub fn in_grace(&self) -> bool {
        self.in_grace
    }

    pub fn begin_grace(&mut self) {
        self.in_grace = true;
    }

    /// Ends a grace period, and queues the deferred messages for this table again.
    pub fn requeue_deferred(&mut self, own_shard: u16) {
        self.in_grace = false;
        self.arrivals.clear();
        let deferred = std::mem::take(&mut self.deferred).into_values();
        self.queued.extend(deferred.map(|it| (own_shard, it)));
    }
}

/// Invariants.
impl Mailbox {
    pub fn check_invariants(&self) {
        assert!(self.deferred_reservations_are_indexed());
    }

    fn deferred_reservations_are_indexed(&self) -> bool {
        let mut reserves = self
            .deferred
            .iter()
            .filter_map(|(arrival, message)| match message {
                SetMessage::Reserve { reservation, .. } => Some((reservation, arrival)),
                _ => None,
            });
        reserves.clone().count() == self.arrivals.len()
            && reserves
                .all(|(reservation, arrival)| self.arrivals.get(reservation) == Some(arrival))
    }
}

#[test]
fn each_invariant_can_fail() {
    let mut mailbox = Mailbox::default();
    mailbox.defer(SetMessage::Reserve {
        reservation: Reservation {
            home: 0,
            set: Default::default(),
            key_index: 1,
        },
        key: [1].into(),
        claim: Default::default(),
    });
    let (check, invariant) = (
        Mailbox::check_invariants,
        "deferred_reservations_are_indexed",
    );
    crate::locks::assert_violates(mailbox, check, invariant, |mailbox| {
        mailbox.arrivals.clear()
    });
}
