use ticketing_raftlog::fs::MemFs;
use ticketing_raftlog::limits::MIN_SEGMENT_BYTES;
use ticketing_raftlog::raft::Epoch;
use ticketing_raftlog::{DataDir, OpenOptions};

use super::*;
use crate::channels::{Doorbell, Receiver, channel};
use crate::replica::storage::disk::Actions;
use crate::replica::storage::tail::Op;

/// Two shards. Shard 0 owns the even log indexes.
struct Node {
    dispatcher: Dispatcher,
    shards: [Receiver<FromReplica>; 2],
    log: Log,
    tail: Tail,
    next: LogIndex,
}

impl Node {
    fn new(channel_capacity: usize) -> Self {
        let options = OpenOptions {
            fs: MemFs::new().fs(),
            segment_bytes: MIN_SEGMENT_BYTES,
            ..OpenOptions::default()
        };
        let log = DataDir::open_single("/data".as_ref(), &options)
            .expect("opened")
            .log;
        let [(to_0, from_0), (to_1, from_1)] =
            [(); 2].map(|()| channel(channel_capacity, &Doorbell::new()));
        let next = log.index().next_index();
        Self {
            dispatcher: Dispatcher::new(0, vec![to_0, to_1], next, TokenOffsets::default(), None),
            shards: [from_0, from_1],
            log,
            tail: Tail::new(0, next.previous()),
            next,
        }
    }

    /// Commits a batch with `per_shard` entries for each shard, and returns the bytes for one shard.
    fn commit(&mut self, per_shard: u32) -> usize {
        let payloads = [0, 1].map(|shard| {
            let mut keys = (b'a'..).map(|byte| [byte; 128]);
            let key = &keys
                .find(|key| self.dispatcher.shard_of(key) == shard)
                .expect("a key");
            let mut payload = Vec::new();
            Command::Release { key, token: 1 }.encode(&mut payload);
            payload
        });
        let (first, count, mut encoded) = (self.next, 2 * per_shard, Vec::new());
        for _ in 0..count {
            let payload = &payloads[self.next.0 as usize % 2];
            ticketing_raftlog::encode_payload(&mut encoded, |out| out.extend_from_slice(payload));
            self.next = self.next.next();
        }
        let bytes = encoded.len() / 2;
        self.tail.push(
            Op::Entries(Entries {
                kind: RecordKind::Command,
                term: Term(1),
                first,
                count,
                payloads: encoded.into(),
            }),
            Epoch(0),
        );
        bytes
    }

    fn run(&mut self) {
        let (commit, actions) = (
            self.next.previous(),
            &mut Actions::new(crate::limits::DISK_TIMEOUT_MS_DEFAULT),
        );
        self.dispatcher
            .run(0, &self.log, &self.tail, commit, actions);
    }

    /// Dispatches until `shard` gets no more entries, and returns their indexes.
    fn drain(&mut self, shard: usize) -> Vec<u64> {
        let mut indexes = Vec::new();
        loop {
            self.dispatcher.flush();
            self.run();
            let Some(FromReplica::Committed(it)) = self.shards[shard].try_recv() else {
                return indexes;
            };
            indexes.extend(it.commands.iter().map(|(index, _)| index.0));
        }
    }
}

#[test]
fn stalled_shard_delays_only_itself() {
    let mut node = Node::new(1);
    let first = node.next.0;
    for _ in 0..1_000 {
        node.commit(1);
        assert_eq!(node.drain(1).len(), 1);
    }
    assert_eq!(
        node.drain(0),
        Vec::from_iter((first..node.next.0).step_by(2))
    );
    assert!(!node.dispatcher.has_backlog());
}

#[test]
fn entries_stay_in_the_log_while_a_backlog_is_full() {
    for channel_capacity in [1, 64] {
        let mut node = Node::new(channel_capacity);
        let batch_bytes = node.commit(1_000);
        let mut bytes = batch_bytes;
        while !node.drain(1).is_empty() {
            // One batch may cross the limit.
            assert!(bytes <= DISPATCH_BACKLOG_BYTES + 2 * batch_bytes);
            bytes += node.commit(1_000);
        }
        assert!(bytes > DISPATCH_BACKLOG_BYTES / 2);
        node.drain(0);
        assert_eq!(node.drain(1).len(), 1_000);
    }
}

#[test]
fn follower_defers_only_briefly_and_not_while_catching_up() {
    let mut node = Node::new(1);
    for _ in 0..3 {
        node.commit(1);
    }
    node.run();
    assert!(!node.dispatcher.may_defer(0));
    node.drain(0);
    assert!(node.dispatcher.may_defer(FOLLOWER_APPLY_INTERVAL_US - 1));
    assert!(!node.dispatcher.may_defer(FOLLOWER_APPLY_INTERVAL_US));
}
