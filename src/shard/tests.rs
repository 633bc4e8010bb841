//! Tests that drive one shard through its channels.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ticketing_raftlog::{LogIndex, RecordKind, RecordRef, Term};

use super::state::Shard;
use super::{ConnectionLimits, Setup};
use crate::channels::flags::NodeSignals;
use crate::channels::messages::{
    Committed, CommittedRecord, Forwarded, ForwardedRequest, FromConsensus, Lead, Records,
    Restored, SnapshotChunk, ToConsensus, ToShard,
};
use crate::channels::{Doorbell, Receiver, Sender, lane};
use crate::limits::STOP_AT_MOST;
use crate::locks::{Answer, Command, HeldLock, LockView, Origin, Shape, TableLimits, key_hash};
use crate::runtime::Clock;
use crate::security::handshake::Gate;
use crate::security::shared::Shared;
use crate::security::token::{Token, Tokens};

const LEASE_MS: u32 = 10_000;

/// Shard 0 of a two-shard cluster node, with the other ends of its channels.
struct Bench {
    shard: Shard,
    clock: Clock,
    commits: Sender<FromConsensus>,
    heard: Receiver<ToConsensus>,
    asks: Sender<ToShard>,
    answers: Receiver<ToShard>,
    // Keeps the channel open.
    _chunks: Receiver<SnapshotChunk>,
}

impl Bench {
    fn new() -> Self {
        let (clock, doorbell) = (Clock::start(), Doorbell::new());
        let (to_shard, from_shards) = lane(16, &doorbell);
        let (to_other, answers) = lane(16, &Doorbell::new());
        let (commits, from_consensus) = lane(16, &doorbell);
        let (to_consensus, heard) = lane(16, &Doorbell::new());
        let (to_snapshot, chunks) = lane(16, &Doorbell::new());
        let tokens = Shared::new(Tokens::one(Token::none()));
        let shard = Shard::new(Setup {
            id: 0,
            clock,
            key_seed: 0,
            is_cluster: true,
            listen: ([127, 0, 0, 1], 0).into(),
            gate: Gate::single(tokens, Duration::from_secs(1), None),
            table: TableLimits::default(),
            limits: ConnectionLimits {
                connections: 1,
                unauthenticated: 1,
                in_flight: 1,
                output_bytes: 1,
            },
            doorbell,
            from_shards,
            from_consensus,
            to_shards: vec![to_shard.clone(), to_other],
            to_consensus,
            to_snapshot,
            counters: Arc::default(),
            signals: Arc::new(NodeSignals::default()),
        });
        Self {
            shard,
            clock,
            commits,
            heard,
            asks: to_shard,
            answers,
            _chunks: chunks,
        }
    }

    fn tell(&self, message: FromConsensus) {
        assert!(
            self.commits.try_send(message).is_ok(),
            "the channel is full"
        );
    }

    /// Forwards a request as if from shard 1.
    fn ask(&self, request_id: u64, key: &[u8], request: ForwardedRequest) {
        let mut forwarded = Forwarded::default();
        let origin = Origin {
            shard: 1,
            connection: 0,
            generation: 0,
            request_id,
        };
        forwarded.push(origin, key_hash(0, key), key, request);
        let sent = self.asks.try_send(ToShard::Forwarded(forwarded));
        assert!(sent.is_ok(), "the channel is full");
    }

    /// Drains the replies sent to shard 1.
    fn answered(&self) -> Vec<(u64, Answer)> {
        let mut answered = Vec::new();
        while let Some(message) = self.answers.try_recv() {
            let ToShard::Answers { answers, .. } = message else {
                panic!("{message:?}");
            };
            answered.extend(answers.iter().map(|(origin, of)| (origin.request_id, *of)));
        }
        answered
    }

    /// Drains the messages sent to the replica.
    fn told(&self) -> Vec<ToConsensus> {
        std::iter::from_fn(|| self.heard.try_recv()).collect()
    }

    /// Forwards a release as if from shard 1.
    fn release(&self, request_id: u64, key: &[u8], token: u64) {
        let arrived_ms = self.clock.now_ms();
        self.ask(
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
        lock.map(held).expect("it is held")
    }
}

/// A buffer that sleeps when dropped, to stall the shard between two messages.
struct Slow(Vec<u8>, Duration);

impl AsRef<[u8]> for Slow {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Slow {
    fn drop(&mut self) {
        std::thread::sleep(self.1);
    }
}

fn granted(index: u64, key: &[u8], stands_still: Duration) -> FromConsensus {
    let lease_ms = LEASE_MS;
    committed(index, Command::Grant { key, lease_ms }, false, stands_still)
}

fn committed(index: u64, command: Command<'_>, own: bool, stands_still: Duration) -> FromConsensus {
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
    FromConsensus::Committed(Committed {
        lie_in: Records::Memory(Bytes::from_owner(Slow(record, stands_still))),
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
    const STANDS_STILL: Duration = Duration::from_millis(40);
    let stood_still_ms = STANDS_STILL.as_millis() as u64;
    let mut bench = Bench::new();
    let mut locks = Vec::new();
    let restored = HeldLock {
        key: b"restored",
        shape: Shape::Lock,
        token: 2,
        lease_ms: LEASE_MS,
        left_ms: LEASE_MS,
    };
    restored.encode(&mut locks);
    bench.tell(granted(1, b"first", STANDS_STILL));
    bench.tell(FromConsensus::Restore(Restored {
        index: LogIndex(2),
        locks,
    }));
    bench.tell(granted(3, b"second", STANDS_STILL));
    bench.tell(granted(4, b"third", Duration::ZERO));
    bench.shard.pump();
    let [third, second, restored, first] =
        [&b"third"[..], b"second", b"restored", b"first"].map(|key| bench.held_for_ms(key));
    // Leases received after a stall must not include it: they may have been granted during the
    // stall.
    assert!(restored + stood_still_ms <= first, "{restored} {first}");
    assert!(second + stood_still_ms <= first, "{second} {first}");
    assert!(third + stood_still_ms <= second, "{third} {second}");
}

#[test]
fn proposes_nothing_during_the_shutdown_transfer() {
    let mut bench = Bench::new();
    bench.tell(granted(1, b"seat", Duration::ZERO));
    bench.tell(FromConsensus::Lead(Lead::Ready(Term(2))));
    bench.shard.setup.signals.ask_to_stop();
    bench.shard.pump();
    assert!(matches!(bench.heard.try_recv(), Some(ToConsensus::Drained)));
    let arrived_ms = bench.clock.now_ms();
    let (token, wait_s, lease_s) = (1, 9, 9);
    let release = ForwardedRequest::Release { arrived_ms, token };
    let acquire = ForwardedRequest::Acquire {
        arrived_ms,
        wait_s,
        lease_s,
    };
    bench.ask(7, b"seat", release);
    bench.ask(8, b"seat", acquire);
    bench.shard.pump();
    while let Some(message) = bench.heard.try_recv() {
        // No proposal may be sent, because Raft refuses proposals during a transfer.
        assert!(matches!(message, ToConsensus::Quiet { .. }), "{message:?}");
    }
    assert_eq!(
        bench.answered(),
        [],
        "requests stay parked until the new leader is known"
    );
    bench.tell(FromConsensus::Lead(Lead::Follows(Some(1))));
    bench.shard.pump();
    // NotActive reaches the client as a redirect to the new leader.
    let told = [(7, Answer::NotActive), (8, Answer::NotActive)];
    assert_eq!(bench.answered(), told);
}

/// A committed Release that this node proposed.
fn released(index: u64, key: &[u8], token: u64) -> FromConsensus {
    committed(index, Command::Release { key, token }, true, Duration::ZERO)
}

fn proposes(told: &[ToConsensus]) -> bool {
    told.iter()
        .any(|message| matches!(message, ToConsensus::Proposals { .. }))
}

fn has_drained(told: &[ToConsensus]) -> bool {
    told.iter()
        .any(|message| matches!(message, ToConsensus::Drained))
}

#[test]
fn new_releases_do_not_delay_draining() {
    let mut bench = Bench::new();
    bench.tell(granted(1, b"first", Duration::ZERO));
    bench.tell(granted(2, b"second", Duration::ZERO));
    bench.tell(FromConsensus::Lead(Lead::Ready(Term(1))));
    bench.release(7, b"first", 1);
    bench.shard.pump();
    assert!(proposes(&bench.told()));
    bench.shard.setup.signals.ask_to_stop();
    bench.shard.pump();
    assert!(
        !has_drained(&bench.told()),
        "the first release is in flight"
    );
    bench.release(8, b"second", 2);
    bench.tell(released(3, b"first", 1));
    bench.shard.pump();
    let told = bench.told();
    assert!(has_drained(&told) && !proposes(&told), "{told:?}");
    assert_eq!(bench.answered(), [(7, Answer::Released)]);
}

#[test]
fn commits_releases_between_transfer_attempts() {
    let mut bench = Bench::new();
    for (index, key) in [(1, &b"first"[..]), (2, b"second")] {
        bench.tell(granted(index, key, Duration::ZERO));
    }
    bench.tell(FromConsensus::Lead(Lead::Ready(Term(1))));
    bench.shard.setup.signals.ask_to_stop();
    bench.shard.pump();
    assert!(has_drained(&bench.told()));
    bench.release(7, b"first", 1);
    bench.shard.pump();
    assert!(
        !proposes(&bench.told()),
        "releases are parked during the transfer"
    );
    bench.tell(FromConsensus::StillLeads);
    bench.shard.pump();
    assert!(proposes(&bench.told()));
    bench.tell(FromConsensus::HandsOver);
    bench.release(8, b"second", 2);
    bench.shard.pump();
    let told = bench.told();
    assert!(!has_drained(&told) && !proposes(&told), "{told:?}");
    bench.tell(released(3, b"first", 1));
    bench.shard.pump();
    assert!(has_drained(&bench.told()));
    assert_eq!(bench.answered(), [(7, Answer::Released)]);
    // The successor has started its election but has not won yet.
    bench.tell(FromConsensus::Lead(Lead::Follows(None)));
    bench.shard.pump();
    assert_eq!(
        bench.answered(),
        [],
        "the request stays parked until the new leader is known"
    );
    bench.tell(FromConsensus::Lead(Lead::Follows(Some(1))));
    bench.shard.pump();
    assert_eq!(bench.answered(), [(8, Answer::NotActive)]);
}

#[test]
fn rejects_parked_requests_before_the_shutdown_deadline() {
    let mut bench = Bench::new();
    bench.tell(granted(1, b"seat", Duration::ZERO));
    bench.tell(FromConsensus::Lead(Lead::Ready(Term(1))));
    bench.shard.setup.signals.ask_to_stop();
    let asked_at_ms = bench.clock.now_ms();
    bench.shard.pump();
    bench.release(7, b"seat", 1);
    bench.shard.pump();
    assert_eq!(bench.answered(), []);
    let ends_at_ms = asked_at_ms + STOP_AT_MOST.as_millis() as u64;
    let looks_at_ms = bench.shard.stop.next_deadline_ms();
    assert!(looks_at_ms.is_some_and(|at_ms| at_ms < ends_at_ms));
    bench.shard.pump_stop(ends_at_ms - 50);
    // A request that arrives after the cutoff is rejected too.
    bench.release(8, b"seat", 1);
    bench.shard.pump();
    let told = [(7, Answer::NotActive), (8, Answer::NotActive)];
    assert_eq!(bench.answered(), told);
}
