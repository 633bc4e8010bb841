//! The shards' ReadIndex requests (Raft dissertation, section 6.4).

use std::collections::{BTreeMap, VecDeque};

use ticketing_raftlog::LogIndex;
use ticketing_raftlog::raft::Input;

use crate::channels::messages::FromReplica;
use crate::replica::dispatch::Dispatcher;

#[derive(Debug, Default)]
pub(crate) struct ReadIndex {
    last_id: u64,
    // Requests that wait for a majority, by the ID given to the Raft core.
    pending: BTreeMap<u64, Read>,
    // Requests that wait until the shards have been sent all entries up to their read index.
    confirmed: VecDeque<(LogIndex, Read)>,
}

#[derive(Debug)]
struct Read {
    shard: u16,
    request: u64,
}

impl ReadIndex {
    /// Registers a shard's request and returns the input that starts it.
    pub(crate) fn begin(&mut self, shard: u16, request: u64) -> Input {
        self.last_id += 1;
        self.pending.insert(self.last_id, Read { shard, request });
        Input::ReadIndex {
            request: self.last_id,
        }
    }

    pub(crate) fn confirmed(&mut self, id: u64, index: LogIndex) {
        self.confirmed
            .extend(self.pending.remove(&id).map(|read| (index, read)));
    }

    pub(crate) fn failed(&mut self, id: u64, dispatcher: &mut Dispatcher) {
        if let Some(read) = self.pending.remove(&id) {
            read.reply(false, dispatcher);
        }
    }

    /// Replies to the confirmed requests whose entries have all been dispatched.
    pub(super) fn reply(&mut self, dispatcher: &mut Dispatcher) {
        let next = dispatcher.next();
        while let Some((_, read)) = self.confirmed.pop_front_if(|(index, _)| *index < next) {
            read.reply(true, dispatcher);
        }
    }
}

impl Read {
    fn reply(self, is_leader: bool, dispatcher: &mut Dispatcher) {
        let request = self.request;
        dispatcher.send_to(
            self.shard,
            FromReplica::ReadIndexResult { request, is_leader },
        );
    }
}
