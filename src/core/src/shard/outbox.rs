//! Batches messages for the replica and the other shards, and buffers them while a channel is full.

use std::collections::VecDeque;

use ticketing_raftlog::Term;

use crate::channels::Sender;
use crate::channels::messages::{Credit, Forwarded, RoomMessage, Routed, ToReplica, ToShard};
use crate::locks::{ConnectionId, LockReply, Proposals, SetMessage};
use crate::metrics::counters::between_us;

use super::Setup;

/// The unsent messages for the replica.
#[derive(Debug, Default)]
pub struct ReplicaOutbox {
    messages: VecDeque<ToReplica>,
    /// When the pending proposals first found the channel full.
    blocked_since_us: Option<u32>,
    batches_sent: u64,
}

impl ReplicaOutbox {
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// The number of proposal batches that have entered the channel.
    pub fn batches_sent(&self) -> u64 {
        self.batches_sent
    }

    /// How long the replica has taken none of the pending proposals.
    pub fn blocked_us(&self, now_us: u32) -> Option<u64> {
        Some(between_us(self.blocked_since_us?, now_us))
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
        while let Some(proposals) = pending.batches.pop_front() {
            let Some(term) = term else {
                unreachable!("only a ready leader may propose commands");
            };
            let since_us = self.blocked_since_us.take().unwrap_or(now_us);
            let message = ToReplica::Proposals {
                shard: setup.id,
                term,
                proposals,
                since_us,
            };
            if let Err(ToReplica::Proposals { proposals, .. }) = setup.to_replica.try_send(message)
            {
                pending.batches.push_front(proposals);
                self.blocked_since_us = Some(since_us);
                return false;
            }
            self.batches_sent += 1;
        }
        self.blocked_since_us = None;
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
    replies: Vec<(ConnectionId, u64, LockReply)>,
    set_messages: Vec<SetMessage>,
    room_messages: Vec<RoomMessage>,
    /// The traffic to the other shard for which it has not returned credit.
    pub used: Credit,
    /// The traffic from the other shard that is processed, and not yet credited.
    pub owed: Credit,
}

impl Outbox {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.replies.is_empty()
            && self.forwarded.is_empty()
            && self.set_messages.is_empty()
            && self.room_messages.is_empty()
    }

    /// Adds a request for a key that the other shard owns.
    pub fn forward(&mut self, routed: Routed<'_, '_>) {
        self.forwarded.push(routed);
    }

    /// Queues a reply for the shard that holds the client's connection.
    pub fn reply(&mut self, id: ConnectionId, request_id: u64, reply: LockReply) {
        self.used.messages += 1;
        self.replies.push((id, request_id, reply));
    }

    /// Adds a key set message.
    pub fn set_message(&mut self, set_message: SetMessage) {
        self.used.messages += 1;
        self.set_messages.push(set_message);
    }

    pub fn room_message(&mut self, message: RoomMessage) {
        self.used.messages += usize::from(matches!(message, RoomMessage::Reply { .. }));
        self.room_messages.push(message);
    }

    /// Returns credit once it amounts to a quarter of the window, so that a light load causes no extra
    /// wake-ups. Call it only while the outbox is empty. Returns `false` if the channel is full.
    pub fn send_credit(
        &mut self,
        own_shard: u16,
        channel: &Sender<ToShard>,
        window_keys: usize,
        is_backlogged: bool,
    ) -> bool {
        let credit = Credit {
            keys: if is_backlogged { 0 } else { self.owed.keys },
            ..self.owed
        };
        if 4 * credit.keys.max(credit.messages) < window_keys {
            return true;
        }
        let is_sent = channel.try_send(ToShard::Credit(own_shard, credit)).is_ok();
        if is_sent {
            self.owed -= credit;
        }
        is_sent
    }

    /// Sends as much as the channel accepts. Returns whether the outbox is now empty.
    pub fn flush(&mut self, own_shard: u16, channel: &Sender<ToShard>) -> bool {
        if !self.replies.is_empty() {
            let message = ToShard::Replies {
                shard: own_shard,
                replies: std::mem::take(&mut self.replies),
            };
            if let Err(ToShard::Replies { replies, .. }) = channel.try_send(message) {
                self.replies = replies;
                return false;
            }
        }
        if !self.set_messages.is_empty() {
            let message = ToShard::SetMessages(own_shard, std::mem::take(&mut self.set_messages));
            if let Err(ToShard::SetMessages(_, set_messages)) = channel.try_send(message) {
                self.set_messages = set_messages;
                return false;
            }
        }
        if !self.forwarded.is_empty() {
            let message = ToShard::Forwarded(own_shard, std::mem::take(&mut self.forwarded));
            if let Err(ToShard::Forwarded(_, forwarded)) = channel.try_send(message) {
                self.forwarded = forwarded;
                return false;
            }
        }
        if !self.room_messages.is_empty() {
            let message = ToShard::Rooms(own_shard, std::mem::take(&mut self.room_messages));
            if let Err(ToShard::Rooms(_, room_messages)) = channel.try_send(message) {
                self.room_messages = room_messages;
                return false;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channels::{Doorbell, channel};

    #[test]
    fn preserves_order_while_the_channel_is_full() {
        let (sender, receiver) = channel(1, &Doorbell::new());
        let (mut outbox, id) = (Outbox::default(), ConnectionId::default());
        outbox.reply(id, 1, LockReply::Released);
        assert!(outbox.flush(0, &sender));
        outbox.reply(id, 2, LockReply::TimedOut);
        let (waiter, lease_s) = (0.into(), 1);
        let acquire = crate::locks::Operation::Acquire { waiter, lease_s };
        let mut request = crate::locks::Request::new(id.origin(0, 3), 0, 5, b"k", acquire);
        outbox.forward(Routed::Request(&mut request));
        assert!(
            !outbox.flush(0, &sender),
            "the flush should fail while the channel is full"
        );
        outbox.reply(id, 4, LockReply::NotFound);

        assert!(matches!(receiver.try_recv(), Some(ToShard::Replies { .. })));
        assert!(
            !outbox.flush(0, &sender),
            "only the replies should fit in the channel"
        );
        match receiver.try_recv() {
            Some(ToShard::Replies { replies, .. }) => assert_eq!(
                replies,
                vec![(id, 2, LockReply::TimedOut), (id, 4, LockReply::NotFound)]
            ),
            other => panic!("expected replies, got {other:?}"),
        }
        assert!(outbox.flush(0, &sender));
    }
}
