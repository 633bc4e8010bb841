//! The messages for one shard that did not fit in its channel.

use std::collections::VecDeque;

use crate::channels::Sender;
use crate::channels::messages::FromReplica;
use crate::limits::SHARD_BACKLOG_BYTES;

#[derive(Debug)]
pub(super) struct Backlog {
    channel: Sender<FromReplica>,
    messages: VecDeque<FromReplica>,
    bytes: usize,
}

impl Backlog {
    pub(super) fn new(channel: Sender<FromReplica>) -> Self {
        Self {
            channel,
            messages: VecDeque::new(),
            bytes: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= SHARD_BACKLOG_BYTES
    }

    /// Sends `message` after all earlier ones, at once if the channel has capacity.
    pub(super) fn send(&mut self, message: FromReplica) {
        self.bytes += retained_bytes(&message);
        self.messages.push_back(message);
        self.flush();
    }

    pub(super) fn flush(&mut self) {
        while let Some(message) = self.messages.pop_front() {
            let bytes = retained_bytes(&message);
            if let Err(message) = self.channel.try_send(message) {
                return self.messages.push_front(message);
            }
            self.bytes -= bytes;
        }
    }

    pub(super) fn clear(&mut self) {
        self.messages.clear();
        self.bytes = 0;
    }
}

fn retained_bytes(message: &FromReplica) -> usize {
    size_of::<FromReplica>()
        + match message {
            FromReplica::Committed(committed) => committed.commands.allocated_bytes(),
            _ => 0,
        }
}
