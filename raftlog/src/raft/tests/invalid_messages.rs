//! No peer message may panic the core, whatever its sender, content or timing.

use std::sync::atomic::{AtomicU32, Ordering};

use fastrand::Rng;
use proptest::prelude::*;

use super::network::node_id;
use crate::limits::{MAX_PEER_INDEX, MAX_TERM};
use crate::raft::{
    AppendKind, Ballot, Body, Change, Config, ConfigEntry, Core, EntryId, Input, Message, Output,
    Replacement, Report, Role, Run, Slot, Snapshot, Start, Timing,
};
use crate::types::{HardState, LogIndex, Term};

/// A small number or a boundary value.
fn number(rng: &mut Rng, bound: u64) -> u64 {
    match rng.u64(0..12) {
        0 => bound,
        1 => bound.saturating_add(1),
        2 => bound - 1,
        3 => u64::MAX,
        _ => rng.u64(0..12),
    }
}

fn entry_id(rng: &mut Rng) -> EntryId {
    EntryId {
        term: Term(number(rng, MAX_TERM)),
        index: LogIndex(number(rng, MAX_PEER_INDEX)),
    }
}

fn config(rng: &mut Rng) -> Config {
    let ids: Vec<_> = (1..=5).map(node_id).collect();
    let replacement = (rng.u64(0..2) == 0).then_some(Replacement {
        slot: Slot(rng.u64(0..3) as u8),
        new: node_id(6),
    });
    match rng.u64(0..8) {
        0 => Config::unknown(),
        1 => Config::new(&ids[..1], &[]).unwrap(),
        2 => Config::joint(&ids, replacement, &[]).unwrap(),
        _ => Config::joint(&ids[..3], replacement, &ids[3..4]).unwrap(),
    }
}

fn body(rng: &mut Rng) -> Body {
    let snapshot = Snapshot {
        last: entry_id(rng),
        bytes: number(rng, 20),
        id: rng.u64(0..2),
    };
    let flag = rng.u64(0..2) == 0;
    let ballot = [Ballot::Refused, Ballot::Granted, Ballot::Uncertain(Term(1))][rng.usize(..3)];
    match rng.u64(0..23) {
        0 => Body::PreVote {
            last: entry_id(rng),
        },
        1 => Body::PreVoteReply { ballot },
        2 => Body::Vote {
            last: entry_id(rng),
            transfer: flag,
        },
        3 => Body::VoteReply { ballot },
        4..8 => Body::Append {
            previous: entry_id(rng),
            run: Run {
                term: Term(number(rng, MAX_TERM)),
                count: number(rng, 1 << 14) as u32,
                bytes: number(rng, 1 << 20),
                kind: match rng.u64(0..4) {
                    0 => AppendKind::Noop,
                    1 => AppendKind::Config(config(rng)),
                    _ => AppendKind::Commands,
                },
            },
            commit: LogIndex(number(rng, MAX_PEER_INDEX)),
        },
        8 | 9 => Body::Matched {
            up_to: LogIndex(number(rng, MAX_PEER_INDEX)),
        },
        10 => Body::Conflict {
            refused: LogIndex(number(rng, MAX_PEER_INDEX)),
            hint: entry_id(rng),
        },
        11 => Body::Heartbeat {
            round: number(rng, 1 << 40),
            commit: LogIndex(number(rng, MAX_PEER_INDEX)),
            rank: number(rng, 255) as u8,
        },
        12 => Body::HeartbeatReply {
            round: number(rng, 1 << 40),
            received: LogIndex(number(rng, MAX_PEER_INDEX)),
            report: Report {
                has_space: flag,
                fit_to_lead: true,
                tail_uncertain: rng.bool(),
            },
        },
        13 | 14 => Body::SnapshotChunk {
            snapshot,
            config: ConfigEntry {
                index: LogIndex(number(rng, 60)),
                config: config(rng),
            },
            offset: number(rng, 20),
            bytes: number(rng, 20) as u32,
        },
        15 => Body::SnapshotReply {
            snapshot,
            next_offset: number(rng, 20),
        },
        16 => Body::TimeoutNow,
        17 => Body::NotLeading,
        18 => Body::LeaderProbe,
        20 => Body::LastIndex {
            index: LogIndex(number(rng, MAX_PEER_INDEX)),
        },
        21 => Body::DiskProbe { id: number(rng, 3) },
        22 => Body::DiskProbeReply {
            id: number(rng, 3),
            write_ms: number(rng, 1 << 40),
        },
        _ => match flag {
            true => Body::NeedsSnapshot,
            false => Body::StaleTerm,
        },
    }
}

/// A well-behaved caller of the core that completes disk operations immediately.
struct Driver {
    core: Core,
    now_ms: u64,
}

impl Driver {
    fn step(&mut self, input: Input, rng: &mut Rng) {
        let mut outputs = Vec::new();
        self.core.step(input, &mut outputs);
        for output in outputs {
            let report = match output {
                Output::PersistHardState(hard) => Input::HardStatePersisted(hard),
                Output::Append { .. } => Input::Persisted {
                    epoch: self.core.epoch(),
                    up_to: self.core.last_index(),
                },
                Output::StoreSnapshotChunk {
                    snapshot,
                    offset,
                    bytes,
                } => Input::SnapshotChunkStored {
                    snapshot,
                    next_offset: offset + u64::from(bytes),
                },
                Output::InstallSnapshot { snapshot, .. } => Input::SnapshotInstalled {
                    snapshot,
                    valid: rng.u64(0..3) > 0,
                },
                _ => continue,
            };
            // Simulate a hung disk: about 1 in 40 operations is never reported as complete.
            if rng.u64(0..40) > 0 {
                self.step(report, rng);
            }
        }
    }

    fn receive(&mut self, term: Term, body: Body, rng: &mut Rng) {
        let message = Message { term, body };
        // The first election needs both peers.
        let last = if self.core.is_bootstrapped() { 2 } else { 3 };
        for from in (2..=last).map(node_id) {
            self.step(Input::Received { from, message }, rng);
        }
    }

    /// Fakes the replies needed to elect the core and commit its log.
    fn elect_and_commit(&mut self, rng: &mut Rng) {
        if self.core.role() != Role::Leader {
            self.now_ms += 50;
            let now_ms = self.now_ms;
            self.step(Input::Tick { now_ms }, rng);
            let term = Term(self.core.term().0.saturating_add(1));
            let ballot = Ballot::Granted;
            self.receive(term, Body::PreVoteReply { ballot }, rng);
            self.receive(self.core.term(), Body::VoteReply { ballot }, rng);
        }
        let up_to = self.core.last_index();
        self.receive(self.core.term(), Body::Matched { up_to }, rng);
    }
}

/// Steps taken as leader, summed over all runs.
static LEADER_STEPS: AtomicU32 = AtomicU32::new(0);

#[test]
#[ignore = "slow: make slow-tests"]
fn arbitrary_messages_never_panic() {
    any_message();
    let leader_steps = LEADER_STEPS.load(Ordering::Relaxed);
    assert!(
        leader_steps > 100_000,
        "only {leader_steps} steps ran in the leader role"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    fn any_message(seed in any::<u64>()) {
        let mut rng = Rng::with_seed(seed);
        let ids: Vec<_> = (1..=3).map(node_id).collect();
        let start = Start {
uncertain_term: None,
known_commit: LogIndex(0),
ceiling: LogIndex(u64::MAX),
exclusion: None,
            node_id: node_id(1),
            hard_state: HardState::default(),
            base: EntryId::default(),
            extents: Vec::new(),
            snapshot: None,
            configs: vec![ConfigEntry {
                index: LogIndex(0),
                config: Config::new(&ids, &[node_id(4)]).unwrap(),
            }],
            timing: Timing { heartbeat_ms: 5, election_ms: 20, disk_hung_ms: 100 },
            seed,
        };
        let core = Core::new(start).unwrap();
        let mut driver = Driver { core, now_ms: 0 };
        let force_leader = seed % 2 == 0;
        let mut leader_steps = 0;
        for _ in 0..300 {
            if force_leader && rng.u64(0..10) == 0 {
                driver.elect_and_commit(&mut rng);
            }
            leader_steps += u32::from(driver.core.role() == Role::Leader);
            let peer = node_id(rng.u64(1..8) as u8);
            let input = match rng.u64(0..12) {
                0 | 1 => {
                    driver.now_ms += rng.u64(0..30);
                    Input::Tick { now_ms: driver.now_ms }
                }
                2 => Input::Propose { count: 3, bytes: 30 },
                3 => match rng.u64(0..7) {
                    6 if driver.core.commit() > LogIndex(0) => {
                        let index = driver.core.commit();
                        let term = driver.core.term_at(index).unwrap();
                        let last = EntryId { term, index };
                        let snapshot = Snapshot { last, bytes: 10, id: 3 };
                        Input::Compacted { snapshot, first_index: index.next() }
                    }
                    0 => Input::ReadIndex { request: 1 },
                    1 => Input::Transfer { to: None },
                    2 => Input::PeerLost { peer },
                    3 => Input::PeerRefused { peer },
                    4 => Input::Change(Change::Replace {
                        slot: Slot(1),
                        old: node_id(2),
                        new: node_id(4),
                    }),
                    _ => Input::PeerConnected { peer },
                },
                _ => {
                    // Mostly use the current term, so messages pass the term check.
                    let term = match rng.u64(0..40) {
                        0 => Term(number(&mut rng, MAX_TERM)),
                        1 | 2 => Term(driver.core.term().0 + 1),
                        _ => driver.core.term(),
                    };
                    let message = Message { term, body: body(&mut rng) };
                    Input::Received { from: peer, message }
                }
            };
            driver.step(input, &mut rng);
        }
        LEADER_STEPS.fetch_add(leader_steps, Ordering::Relaxed);
    }
}
