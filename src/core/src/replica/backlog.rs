//! The messages for one shard that it has not taken yet.

use std::collections::VecDeque;

use crate::channels::Sender;
use crate::channels::messages::FromReplica;

#[derive(Debug)]
pub(super) struct Backlog {
    channel: Sender<FromReplica>,
    /// The messages that did not fit in the channel.
    messages: VecDeque<FromReplica>,
    /// The sizes of the messages in the channel, and then of those.
    sizes: VecDeque<usize>,
    bytes: usize,
}

impl Backlog {
    pub(super) fn new(channel: Sender<FromReplica>) -> Self {
        Self {
            channel,
            messages: VecDeque::new(),
            sizes: VecDeque::new(),
            bytes: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// The memory of all messages, as of the last flush.
    pub(super) fn byte_len(&self) -> usize {
        self.bytes
    }

    /// Sends `message` after all earlier ones, at once if the channel has capacity.
    pub(super) fn send(&mut self, message: FromReplica) {
        let bytes = retained_bytes(&message);
        self.bytes += bytes;
        self.sizes.push_back(bytes);
        self.messages.push_back(message);
        self.flush();
    }

    pub(super) fn flush(&mut self) {
        while let Some(message) = self.messages.pop_front() {
            if let Err(message) = self.channel.try_send(message) {
                self.messages.push_front(message);
                break;
            }
        }
        while !self.sizes.is_empty()
            && self.sizes.len() > self.messages.len() + self.channel.depth()
        {
            self.bytes -= self.sizes.pop_front().unwrap_or(0);
        }
    }

    pub(super) fn clear(&mut self) {
        self.messages.clear();
        self.sizes.clear();
        self.bytes = 0;
    }
}

fn retained_bytes(message: &FromReplica) -> usize {
    size_of::<FromReplica>()
        + match message {
            FromReplica::Committed(committed) => committed.commands.allocated_bytes(),
            FromReplica::Restore(restored) => restored.locks.capacity(),
            _ => 0,
        }
}
