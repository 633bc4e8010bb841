//! Batches messages for another shard, and buffers them while its channel is full.

use crate::channels::Sender;
use crate::channels::messages::{Forwarded, ForwardedRequest, ToShard};
use crate::locks::{Answer, GrantRef, Origin, Part};

/// The unsent messages for one other shard.
#[derive(Debug, Default)]
pub struct Outbox {
    forwarded: Forwarded,
    acquires: usize,
    answers: Vec<(Origin, Answer)>,
    parts: Vec<Part>,
}

impl Outbox {
    /// The number of buffered acquires.
    #[must_use]
    pub fn acquires_waiting(&self) -> usize {
        self.acquires
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.answers.is_empty() && self.forwarded.is_empty() && self.parts.is_empty()
    }

    /// Adds a request for a key that the other shard owns.
    pub fn forward(
        &mut self,
        origin: Origin,
        key_hash: u64,
        key: &[u8],
        request: ForwardedRequest,
    ) {
        if let ForwardedRequest::Acquire { .. } | ForwardedRequest::AcquireSet { .. } = request {
            self.acquires += 1;
        }
        self.forwarded.push(origin, key_hash, key, request);
    }

    /// Adds the reply to a request that arrived on the other shard.
    pub fn answer(&mut self, origin: Origin, answer: Answer) {
        self.answers.push((origin, answer));
    }

    /// Adds a key set message.
    pub fn part(&mut self, part: Part) {
        self.parts.push(part);
    }

    /// Returns an undeliverable grant to the shard that owns its key.
    pub fn undelivered(&mut self, origin: Origin, grant: GrantRef) {
        self.forward(origin, 0, &[], ForwardedRequest::Undelivered(grant));
    }

    /// Sends as much as the channel accepts. Returns whether the outbox is now empty.
    pub fn flush(&mut self, own: u16, lane: &Sender<ToShard>) -> bool {
        if !self.answers.is_empty() {
            let message = ToShard::Answers {
                owner: own,
                answers: std::mem::take(&mut self.answers),
            };
            if let Err(ToShard::Answers { answers, .. }) = lane.try_send(message) {
                self.answers = answers;
                return false;
            }
        }
        if !self.parts.is_empty() {
            let message = ToShard::Parts(std::mem::take(&mut self.parts));
            if let Err(ToShard::Parts(parts)) = lane.try_send(message) {
                self.parts = parts;
                return false;
            }
        }
        if !self.forwarded.is_empty() {
            let message = ToShard::Forwarded(std::mem::take(&mut self.forwarded));
            match lane.try_send(message) {
                Ok(()) => self.acquires = 0,
                Err(ToShard::Forwarded(forwarded)) => {
                    self.forwarded = forwarded;
                    return false;
                }
                Err(_) => {
                    unreachable!("try_send returns the rejected message")
                }
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channels::{Doorbell, lane};

    fn origin(request_id: u64) -> Origin {
        Origin {
            shard: 0,
            connection: 0,
            generation: 0,
            request_id,
        }
    }

    #[test]
    fn preserves_order_while_the_channel_is_full() {
        let (sender, receiver) = lane(1, &Doorbell::new());
        let mut outbox = Outbox::default();
        outbox.answer(origin(1), Answer::Released);
        assert!(outbox.flush(0, &sender));
        outbox.answer(origin(2), Answer::Busy);
        outbox.forward(
            origin(3),
            5,
            b"k",
            ForwardedRequest::Acquire {
                arrived_ms: 0,
                wait_s: 0,
                lease_s: 1,
            },
        );
        assert!(!outbox.flush(0, &sender), "the channel is full");
        outbox.answer(origin(4), Answer::NotFound);
        assert_eq!(outbox.acquires_waiting(), 1);

        assert!(matches!(receiver.try_recv(), Some(ToShard::Answers { .. })));
        assert!(!outbox.flush(0, &sender), "only the replies fit");
        match receiver.try_recv() {
            Some(ToShard::Answers { answers, .. }) => assert_eq!(
                answers,
                vec![(origin(2), Answer::Busy), (origin(4), Answer::NotFound)]
            ),
            other => panic!("expected replies, got {other:?}"),
        }
        assert!(outbox.flush(0, &sender));
        assert_eq!(outbox.acquires_waiting(), 0);
    }
}
