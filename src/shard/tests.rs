//! Tests that drive one shard through its channels.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ticketing_raftlog::{LogIndex, RecordKind, RecordRef, Term};

use super::state::Shard;
use super::{ConnectionLimits, Setup};
use crate::channels::flags::NodeFlags;
use crate::channels::messages::{
    Committed, CommittedRecord, Forwarded, ForwardedRequest, FromReplica, LeaderState, Records,
    Restored, SnapshotChunk, ToReplica, ToShard,
};
use crate::channels::{Doorbell, Receiver, Sender, channel};
use crate::limits::SHUTDOWN_TIMEOUT;
use crate::locks::{Command, HeldLock, LockReply, LockView, Origin, Shape, TableLimits, key_hash};
use crate::runtime::Clock;
use crate::security::handshake::HandshakeConfig;
use crate::security::shared::Shared;
use crate::security::token::{Token, Tokens};

const LEASE_MS: u32 = 10_000;

/// Shard 0 of a two-shard cluster node, with the other ends of its channels.
struct Fixture {
    shard: Shard,
    clock: Clock,
    commits: Sender<FromReplica>,
    replica_inbox: Receiver<ToReplica>,
    requests: Sender<ToShard>,
    replies: Receiver<ToShard>,
    // Never read; held only so that the snapshot channel stays open.
    _chunks: Receiver<SnapshotChunk>,
}

impl Fixture {
    fn new() -> Self {
        let (clock, doorbell) = (Clock::start(), Doorbell::new());
        let (to_shard, from_shards) = channel(16, &doorbell);
        let (to_other, replies) = channel(16, &Doorbell::new());
        let (commits, from_replica) = channel(16, &doorbell);
        let (to_replica, replica_inbox) = channel(16, &Doorbell::new());
        let (to_snapshot, chunks) = channel(16, &Doorbell::new());
        let tokens = Shared::new(Tokens::one(Token::none()));
        let shard = Shard::new(Setup {
            id: 0,
            clock,
            key_seed: 0,
            is_cluster: true,
            listen: ([127, 0, 0, 1], 0).into(),
            gate: HandshakeConfig::single(tokens, Duration::from_secs(1), None),
            table: TableLimits::default(),
            limits: ConnectionLimits {
                connections: 1,
                unauthenticated: 1,
                in_flight: 1,
                output_bytes: 1,
            },
            doorbell,
            from_shards,
            from_replica,
            to_shards: vec![to_shard.clone(), to_other],
            to_replica,
            to_snapshot,
            counters: Arc::default(),
            flags: Arc::new(NodeFlags::default()),
        });
        Self {
            shard,
            clock,
            commits,
            replica_inbox,
            requests: to_shard,
            replies,
            _chunks: chunks,
        }
    }

    fn send(&self, message: FromReplica) {
        assert!(
            self.commits.try_send(message).is_ok(),
            "the channel is full"
        );
    }

    /// Forwards a request as if from shard 1.
    fn forward(&self, request_id: u64, key: &[u8], request: ForwardedRequest) {
        let mut forwarded = Forwarded::default();
        let origin = Origin {
            shard: 1,
            connection: 0,
            generation: 0,
            request_id,
        };
        forwarded.push(origin, key_hash(0, key), key, request);
        let sent = self.requests.try_send(ToShard::Forwarded(forwarded));
        assert!(sent.is_ok(), "the channel is full");
    }

    /// Drains the replies sent to shard 1.
    fn take_replies(&self) -> Vec<(u64, LockReply)> {
        let mut take_replies = Vec::new();
        while let Some(message) = self.replies.try_recv() {
            let ToShard::Replies { replies, .. } = message else {
                panic!("{message:?}");
            };
            take_replies.extend(replies.iter().map(|(origin, of)| (origin.request_id, *of)));
        }
        take_replies
    }

    /// Drains the messages sent to the replica.
    fn messages(&self) -> Vec<ToReplica> {
        std::iter::from_fn(|| self.replica_inbox.try_recv()).collect()
    }

    /// Forwards a release as if from shard 1.
    fn release(&self, request_id: u64, key: &[u8], token: u64) {
        let arrived_ms = self.clock.now_ms();
        self.forward(
            request_id,
            key,
            ForwardedRequest::Release { arrived_ms, token },
        );
    }

    fn held_for_ms(&self, key: &[u8]) -> u64 {
        let held = |lock: LockView<'_>| lock.held_for_ms;
        let lock = self
            .shard
            .table
            .lock(self.clock.now_ms(), key_hash(0, key), key);
        lock.map(held).expect("the lock should be held")
    }
}

/// A buffer that sleeps when dropped, to stall the shard between two messages.
struct SlowDrop(Vec<u8>, Duration);

impl AsRef<[u8]> for SlowDrop {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for SlowDrop {
    fn drop(&mut self) {
        std::thread::sleep(self.1);
    }
}

fn granted(index: u64, key: &[u8], stall: Duration) -> FromReplica {
    let lease_ms = LEASE_MS;
    committed(index, Command::Grant { key, lease_ms }, false, stall)
}

fn committed(index: u64, command: Command<'_>, own: bool, stall: Duration) -> FromReplica {
    let key_hash = key_hash(0, command.key());
    let mut payload = Vec::new();
    command.encode(&mut payload);
    let mut record = Vec::new();
    RecordRef {
        kind: RecordKind::Command,
        term: Term(1),
        index: LogIndex(index),
        payload: &payload,
    }
    .encode(&mut record);
    FromReplica::Committed(Committed {
        buffer: Records::Memory(Bytes::from_owner(SlowDrop(record, stall))),
        own,
        since_us: 0,
        records: vec![CommittedRecord {
            offset: 0,
            key_hash,
        }],
    })
}

#[test]
fn lease_starts_when_its_message_is_received() {
    const STALL: Duration = Duration::from_millis(40);
    let stall_ms = STALL.as_millis() as u64;
    let mut fixture = Fixture::new();
    let mut locks = Vec::new();
    let restored = HeldLock {
        key: b"restored",
        shape: Shape::Lock,
        token: 2,
        lease_ms: LEASE_MS,
        left_ms: LEASE_MS,
    };
    restored.encode(&mut locks);
    fixture.send(granted(1, b"first", STALL));
    fixture.send(FromReplica::Restore(Restored {
        index: LogIndex(2),
        locks,
    }));
    fixture.send(granted(3, b"second", STALL));
    fixture.send(granted(4, b"third", Duration::ZERO));
    fixture.shard.pump();
    let [third, second, restored, first] =
        [&b"third"[..], b"second", b"restored", b"first"].map(|key| fixture.held_for_ms(key));
    // If the shard stalls, locks that it applies afterward must start their leases after the stall.
    // They may have been granted during the stall, and would otherwise expire early.
    assert!(restored + stall_ms <= first, "{restored} {first}");
    assert!(second + stall_ms <= first, "{second} {first}");
    assert!(third + stall_ms <= second, "{third} {second}");
}

#[test]
fn proposes_nothing_during_the_shutdown_transfer() {
    let mut fixture = Fixture::new();
    fixture.send(granted(1, b"seat", Duration::ZERO));
    fixture.send(FromReplica::LeaderState(LeaderState::Ready(Term(2))));
    fixture.shard.setup.flags.request_shutdown();
    fixture.shard.pump();
    assert!(matches!(
        fixture.replica_inbox.try_recv(),
        Some(ToReplica::Drained)
    ));
    let arrived_ms = fixture.clock.now_ms();
    let (token, wait_s, lease_s) = (1, 9, 9);
    let release = ForwardedRequest::Release { arrived_ms, token };
    let acquire = ForwardedRequest::Acquire {
        arrived_ms,
        wait_s,
        lease_s,
    };
    fixture.forward(7, b"seat", release);
    fixture.forward(8, b"seat", acquire);
    fixture.shard.pump();
    while let Some(message) = fixture.replica_inbox.try_recv() {
        // No proposal may be sent, because Raft refuses proposals during a transfer.
        assert!(matches!(message, ToReplica::Idle { .. }), "{message:?}");
    }
    assert_eq!(
        fixture.take_replies(),
        [],
        "requests should get no reply until the new leader is known"
    );
    fixture.send(FromReplica::LeaderState(LeaderState::Follower(Some(1))));
    fixture.shard.pump();
    // NotActive reaches the client as a redirect to the new leader.
    let messages = [(7, LockReply::NotActive), (8, LockReply::NotActive)];
    assert_eq!(fixture.take_replies(), messages);
}

/// A committed Release that this node proposed.
fn released(index: u64, key: &[u8], token: u64) -> FromReplica {
    committed(index, Command::Release { key, token }, true, Duration::ZERO)
}

fn proposes(messages: &[ToReplica]) -> bool {
    messages
        .iter()
        .any(|message| matches!(message, ToReplica::Proposals { .. }))
}

fn has_drained(messages: &[ToReplica]) -> bool {
    messages
        .iter()
        .any(|message| matches!(message, ToReplica::Drained))
}

#[test]
fn new_releases_do_not_delay_draining() {
    let mut fixture = Fixture::new();
    fixture.send(granted(1, b"first", Duration::ZERO));
    fixture.send(granted(2, b"second", Duration::ZERO));
    fixture.send(FromReplica::LeaderState(LeaderState::Ready(Term(1))));
    fixture.release(7, b"first", 1);
    fixture.shard.pump();
    assert!(proposes(&fixture.messages()));
    fixture.shard.setup.flags.request_shutdown();
    fixture.shard.pump();
    assert!(
        !has_drained(&fixture.messages()),
        "the shard should not report Drained while a release is in flight"
    );
    fixture.release(8, b"second", 2);
    fixture.send(released(3, b"first", 1));
    fixture.shard.pump();
    let messages = fixture.messages();
    assert!(
        has_drained(&messages) && !proposes(&messages),
        "{messages:?}"
    );
    assert_eq!(fixture.take_replies(), [(7, LockReply::Released)]);
}

#[test]
fn commits_releases_between_transfer_attempts() {
    let mut fixture = Fixture::new();
    for (index, key) in [(1, &b"first"[..]), (2, b"second")] {
        fixture.send(granted(index, key, Duration::ZERO));
    }
    fixture.send(FromReplica::LeaderState(LeaderState::Ready(Term(1))));
    fixture.shard.setup.flags.request_shutdown();
    fixture.shard.pump();
    assert!(has_drained(&fixture.messages()));
    fixture.release(7, b"first", 1);
    fixture.shard.pump();
    assert!(
        !proposes(&fixture.messages()),
        "releases should not be proposed during the leadership transfer"
    );
    fixture.send(FromReplica::TransferFailed);
    fixture.shard.pump();
    assert!(proposes(&fixture.messages()));
    fixture.send(FromReplica::RetryTransfer);
    fixture.release(8, b"second", 2);
    fixture.shard.pump();
    let messages = fixture.messages();
    assert!(
        !has_drained(&messages) && !proposes(&messages),
        "{messages:?}"
    );
    fixture.send(released(3, b"first", 1));
    fixture.shard.pump();
    assert!(has_drained(&fixture.messages()));
    assert_eq!(fixture.take_replies(), [(7, LockReply::Released)]);
    // The leadership transfer's target has started its election but has not won yet.
    fixture.send(FromReplica::LeaderState(LeaderState::Follower(None)));
    fixture.shard.pump();
    assert_eq!(
        fixture.take_replies(),
        [],
        "the request should get no reply until the new leader is known"
    );
    fixture.send(FromReplica::LeaderState(LeaderState::Follower(Some(1))));
    fixture.shard.pump();
    assert_eq!(fixture.take_replies(), [(8, LockReply::NotActive)]);
}

#[test]
fn rejects_parked_requests_before_the_shutdown_deadline() {
    let mut fixture = Fixture::new();
    fixture.send(granted(1, b"seat", Duration::ZERO));
    fixture.send(FromReplica::LeaderState(LeaderState::Ready(Term(1))));
    fixture.shard.setup.flags.request_shutdown();
    let started_ms = fixture.clock.now_ms();
    fixture.shard.pump();
    fixture.release(7, b"seat", 1);
    fixture.shard.pump();
    assert_eq!(fixture.take_replies(), []);
    let ends_at_ms = started_ms + SHUTDOWN_TIMEOUT.as_millis() as u64;
    let check_at_ms = fixture.shard.shutdown.next_deadline_ms();
    assert!(check_at_ms.is_some_and(|at_ms| at_ms < ends_at_ms));
    fixture.shard.pump_shutdown(ends_at_ms - 50);
    // A request that arrives even later in the shutdown is rejected too.
    fixture.release(8, b"seat", 1);
    fixture.shard.pump();
    let messages = [(7, LockReply::NotActive), (8, LockReply::NotActive)];
    assert_eq!(fixture.take_replies(), messages);
}
