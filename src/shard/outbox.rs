//! Batches messages for the replica and the other shards, and buffers them while a channel is full.

use std::collections::VecDeque;

use ticketing_raftlog::Term;

use crate::channels::Sender;
use crate::channels::messages::{Forwarded, ForwardedRequest, ToReplica, ToShard};
use crate::locks::{LockReply, Origin, Proposals, SetMessage};

use super::Setup;

/// The unsent messages for the replica.
#[derive(Debug, Default)]
pub struct ReplicaOutbox {
    messages: VecDeque<ToReplica>,
    /// When the pending proposals first found the channel full.
    blocked_since_us: Option<u32>,
}

impl ReplicaOutbox {
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Queues a message. It is never dropped, and follows all earlier proposals.
    pub fn push(&mut self, message: ToReplica) {
        self.messages.push_back(message);
    }

    /// Sends `pending` and then the queued messages. Returns whether everything was sent.
    pub fn flush(
        &mut self,
        now_us: u32,
        setup: &Setup,
        term: Option<Term>,
        pending: &mut Proposals,
    ) -> bool {
        let since_us = self.blocked_since_us.take().unwrap_or(now_us);
        if !pending.is_empty() {
            let Some(term) = term else {
                unreachable!("only a ready leader may propose commands");
            };
            let message = ToReplica::Proposals {
                shard: setup.id,
                term,
                proposals: std::mem::take(pending),
                since_us,
            };
            if let Err(ToReplica::Proposals { proposals, .. }) = setup.to_replica.try_send(message)
            {
                *pending = proposals;
                self.blocked_since_us = Some(since_us);
                return false;
            }
        }
        while let Some(message) = self.messages.pop_front() {
            if let Err(message) = setup.to_replica.try_send(message) {
                self.messages.push_front(message);
                return false;
            }
        }
        true
    }
}

/// The unsent messages for one other shard.
#[derive(Debug, Default)]
pub struct Outbox {
    forwarded: Forwarded,
    acquires: usize,
    replies: Vec<(Origin, LockReply)>,
    set_messages: Vec<SetMessage>,
}

impl Outbox {
    /// The number of buffered acquires.
    #[must_use]
    pub fn acquires_waiting(&self) -> usize {
        self.acquires
    }

    /// The total length of the buffered keys.
    #[must_use]
    pub fn key_bytes(&self) -> usize {
        self.forwarded.key_bytes()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.replies.is_empty() && self.forwarded.is_empty() && self.set_messages.is_empty()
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

    /// Queues a reply for the shard that holds the client's connection.
    pub fn reply(&mut self, origin: Origin, reply: LockReply) {
        self.replies.push((origin, reply));
    }

    /// Adds a key set message.
    pub fn set_message(&mut self, set_message: SetMessage) {
        self.set_messages.push(set_message);
    }

    /// Sends as much as the channel accepts. Returns whether the outbox is now empty.
    pub fn flush(&mut self, own_shard: u16, channel: &Sender<ToShard>) -> bool {
        if !self.replies.is_empty() {
            let message = ToShard::Replies {
                owner: own_shard,
                replies: std::mem::take(&mut self.replies),
            };
            if let Err(ToShard::Replies { replies, .. }) = channel.try_send(message) {
                self.replies = replies;
                return false;
            }
        }
        if !self.set_messages.is_empty() {
            let message = ToShard::SetMessages(std::mem::take(&mut self.set_messages));
            if let Err(ToShard::SetMessages(set_messages)) = channel.try_send(message) {
                self.set_messages = set_messages;
                return false;
            }
        }
        if !self.forwarded.is_empty() {
            let message = ToShard::Forwarded(std::mem::take(&mut self.forwarded));
            match channel.try_send(message) {
                Ok(()) => self.acquires = 0,
                Err(ToShard::Forwarded(forwarded)) => {
                    self.forwarded = forwarded;
                    return false;
                }
                Err(_) => {
                    unreachable!("try_send returned a different message than it was given")
                }
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channels::{Doorbell, channel};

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
        let (sender, receiver) = channel(1, &Doorbell::new());
        let mut outbox = Outbox::default();
        outbox.reply(origin(1), LockReply::Released);
        assert!(outbox.flush(0, &sender));
        outbox.reply(origin(2), LockReply::TimedOut);
        outbox.forward(
            origin(3),
            5,
            b"k",
            ForwardedRequest::Acquire {
                arrived_ms: 0,
                waiter: 0.into(),
                lease_s: 1,
            },
        );
        assert!(
            !outbox.flush(0, &sender),
            "the flush should fail while the channel is full"
        );
        outbox.reply(origin(4), LockReply::NotFound);
        assert_eq!(outbox.acquires_waiting(), 1);

        assert!(matches!(receiver.try_recv(), Some(ToShard::Replies { .. })));
        assert!(
            !outbox.flush(0, &sender),
            "only the replies should fit in the channel"
        );
        match receiver.try_recv() {
            Some(ToShard::Replies { replies, .. }) => assert_eq!(
                replies,
                vec![
                    (origin(2), LockReply::TimedOut),
                    (origin(4), LockReply::NotFound)
                ]
            ),
            other => panic!("expected replies, got {other:?}"),
        }
        assert!(outbox.flush(0, &sender));
        assert_eq!(outbox.acquires_waiting(), 0);
    }
}
