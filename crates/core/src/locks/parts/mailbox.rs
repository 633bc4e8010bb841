//! The key set messages that this table has yet to send or handle. A table sends messages to itself too, so
//! that serving one wait queue never recurses into another.
//!
//! # Invariants
//! - The messages for one shard leave in the order in which they were sent.
//! - Deferred messages keep their order, and a withdrawn reservation is not among them.

use std::collections::VecDeque;

use crate::locks::types::{Reservation, SetMessage};

#[derive(Default)]
pub struct Mailbox {
    /// With their destination shards.
    queued: VecDeque<(u16, SetMessage)>,
    /// The messages that arrived before this table became ready, or in its grace period.
    deferred: Vec<SetMessage>,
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
        self.deferred.push(message);
    }

    pub fn withdraw_deferred(&mut self, withdrawn: Reservation) {
        self.deferred.retain(|message| match message {
            SetMessage::Reserve { reservation, .. } => *reservation != withdrawn,
            _ => true,
        });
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
        self.queued
            .extend(self.deferred.drain(..).map(|it| (own_shard, it)));
    }
}
