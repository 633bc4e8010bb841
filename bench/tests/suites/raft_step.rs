//! Steps the Raft core through batches of commands, as a leader of three nodes and as a follower.

use ticketing_raftlog::raft::{
    AppendKind, Ballot, Body, Config, ConfigEntry, Core, EntryId, Input, Message, Output, Role,
    Run, Snapshot, Start, Timing,
};
use ticketing_raftlog::{HardState, LogIndex, NodeId, Term};

/// Commands in a batch.
const BATCH: u32 = 64;
const BATCH_BYTES: u64 = BATCH as u64 * 48;
/// Batches between log compactions.
pub const COMPACT_EVERY: u64 = 1_000;
/// The log's starting index, which is large, as in production.
const BASE: LogIndex = LogIndex(1 << 50);

fn node(n: u8) -> NodeId {
    NodeId([n; 16])
}

fn core(n: u8) -> Core {
    let config = Config::new(&[node(1), node(2), node(3)], &[]).expect("three voters");
    let base = EntryId {
        term: Term(0),
        index: BASE,
    };
    Core::new(Start {
        uncertain_term: None,
        known_commit: LogIndex(0),
        ceiling: LogIndex(0),
        exclusion: None,
        node_id: node(n),
        hard_state: HardState::default(),
        base,
        extents: Vec::new(),
        snapshot: None,
        configs: vec![ConfigEntry {
            index: BASE,
            config,
        }],
        timing: Timing::default(),
        seed: u64::from(n),
    })
    .expect("valid initial state")
}

fn received(from: u8, term: Term, body: Body) -> Input {
    Input::Received {
        from: node(from),
        message: Message { term, body },
    }
}

/// Elects node 1 and brings both followers up to date.
fn leader(outputs: &mut Vec<Output>) -> Core {
    let mut core = core(1);
    core.step(Input::Tick { now_ms: 0 }, outputs);
    let now_ms = core.next_deadline_ms();
    core.step(Input::Tick { now_ms }, outputs);
    let ballot = Ballot::Granted;
    for voter in [2, 3] {
        core.step(
            received(voter, Term(1), Body::PreVoteReply { ballot }),
            outputs,
        );
    }
    let hard = outputs.iter().find_map(|output| match output {
        Output::PersistHardState(hard) => Some(*hard),
        _ => None,
    });
    core.step(
        Input::HardStatePersisted(hard.expect("the candidate should persist its vote")),
        outputs,
    );
    for voter in [2, 3] {
        core.step(
            received(voter, Term(1), Body::VoteReply { ballot }),
            outputs,
        );
    }
    assert_eq!(core.role(), Role::Leader);
    acknowledge(&mut core, outputs);
    core
}

/// Reports the whole log as persisted on all three nodes.
fn acknowledge(core: &mut Core, outputs: &mut Vec<Output>) {
    let up_to = core.last_index();
    let epoch = core.epoch();
    core.step(Input::Persisted { epoch, up_to }, outputs);
    for follower in [2, 3] {
        core.step(
            received(follower, core.term(), Body::Matched { up_to }),
            outputs,
        );
    }
    assert_eq!(core.commit(), up_to);
}

fn compact(core: &mut Core, outputs: &mut Vec<Output>) {
    let index = core.commit();
    let term = core
        .term_at(index)
        .expect("the committed entry should be in the log");
    let snapshot = Snapshot {
        last: EntryId { term, index },
        bytes: 1,
        id: 1,
    };
    core.step(
        Input::Compacted {
            snapshot,
            first_index: index.next(),
        },
        outputs,
    );
}

/// A leader with two up-to-date followers.
pub struct LeaderStep {
    core: Core,
    outputs: Vec<Output>,
    batches: u64,
}

impl Default for LeaderStep {
    fn default() -> Self {
        let mut outputs = Vec::new();
        Self {
            core: leader(&mut outputs),
            outputs,
            batches: 0,
        }
    }
}

impl LeaderStep {
    /// Proposes and commits one batch.
    pub fn batch(&mut self) {
        self.outputs.clear();
        let propose = Input::Propose {
            count: BATCH,
            bytes: BATCH_BYTES,
        };
        self.core.step(propose, &mut self.outputs);
        let sent = self.outputs.iter().filter(|output| {
            matches!(output, Output::Send { message, .. }
                if matches!(message.body, Body::Append { run, .. } if run.count == BATCH))
        });
        assert_eq!(
            sent.count(),
            2,
            "the batch must be sent to both followers immediately"
        );
        acknowledge(&mut self.core, &mut self.outputs);
        self.batches += 1;
        if self.batches.is_multiple_of(COMPACT_EVERY) {
            compact(&mut self.core, &mut self.outputs);
        }
    }
}

/// An up-to-date follower.
pub struct FollowerStep {
    core: Core,
    outputs: Vec<Output>,
    previous: EntryId,
    batches: u64,
}

impl Default for FollowerStep {
    fn default() -> Self {
        let mut outputs = Vec::new();
        let mut core = core(2);
        core.step(Input::Tick { now_ms: 0 }, &mut outputs);
        let term = Term(1);
        let heartbeat = Body::Heartbeat {
            round: 1,
            commit: BASE,
            rank: 0,
        };
        core.step(received(1, term, heartbeat), &mut outputs);
        let voted_for = None;
        core.step(
            Input::HardStatePersisted(HardState { term, voted_for }),
            &mut outputs,
        );
        Self {
            core,
            outputs,
            previous: EntryId {
                term: Term(0),
                index: BASE,
            },
            batches: 0,
        }
    }
}

impl FollowerStep {
    /// Receives, persists and acknowledges one batch.
    pub fn batch(&mut self) {
        self.outputs.clear();
        let term = Term(1);
        let body = Body::Append {
            previous: self.previous,
            run: Run {
                term,
                count: BATCH,
                bytes: BATCH_BYTES,
                kind: AppendKind::Commands,
            },
            commit: self.previous.index,
        };
        self.core.step(received(1, term, body), &mut self.outputs);
        let up_to = self.core.last_index();
        let epoch = self.core.epoch();
        let persisted = Input::Persisted { epoch, up_to };
        self.core.step(persisted, &mut self.outputs);
        let acknowledged = self.outputs.iter().any(|output| {
            matches!(output, Output::Send { message, .. } if message.body == Body::Matched { up_to })
        });
        assert!(acknowledged, "a persisted batch must be acknowledged");
        self.previous = EntryId { term, index: up_to };
        self.batches += 1;
        if self.batches % COMPACT_EVERY == 1 {
            compact(&mut self.core, &mut self.outputs);
        }
    }
}
