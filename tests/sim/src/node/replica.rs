//! The simulated Raft loop: feeds proposals to the Raft core and sends committed commands to the
//! shards.

mod applying;
mod outputs;

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use ticketing::channels::owner_of;
use ticketing::locks::{ProposalOutcome, key_hash};
use ticketing_raftlog::raft::{
    ConfigEntry, Core, EntryId, Input, Output, Role, Slot, Snapshot, Start, StartError,
};
use ticketing_raftlog::{LogIndex, NodeId, Position, Term};

use super::bugs::NodeBug;
use super::journal::{Journal, Payload};
use super::messages::{Effect, PeerFrame, SnapshotFile, ToReplica, ToShard};
use super::outcomes::PendingOutcomes;

pub const PROPOSAL_ENTRIES_MAX: usize = 64;
/// The shard ID used for proposals that the simulator injects.
pub(super) const NO_SHARD: u16 = u16::MAX;
/// A snapshot starts with its last index and term.
const SNAPSHOT_HEADER_BYTES: usize = 16;

pub struct ReplicaSetup {
    pub start: Start,
    pub shards: usize,
    /// Per-node seed of the hash that assigns keys to shards.
    pub key_seed: u64,
    /// The number of applied entries between snapshots.
    pub snapshot_every: u64,
    /// State hashes are reported at log indexes that are multiples of this value.
    pub hash_every: u64,
    pub snapshot: Option<SnapshotFile>,
    pub bug: Option<NodeBug>,
}

struct Proposal {
    shard: u16,
    term: Term,
    unit: Vec<Payload>,
}

struct CaptureState {
    last: EntryId,
    config: ConfigEntry,
    position: Position,
    parts: BTreeMap<u16, Vec<u8>>,
}

pub struct Replica {
    core: Core,
    node_id: NodeId,
    outputs: Vec<Output>,
    shards: usize,
    key_seed: u64,
    snapshot_every: u64,
    hash_every: u64,
    bug: Option<NodeBug>,

    queue: VecDeque<Proposal>,
    outcomes: PendingOutcomes,
    /// The next index to dispatch to the shards.
    cursor: LogIndex,
    leading: Option<Term>,
    ready: bool,
    /// For each shard, the log index up to which it has confirmed applying all entries.
    reached: Vec<LogIndex>,
    sums: BTreeMap<LogIndex, Vec<u128>>,
    pending_reads: BTreeMap<u64, (u16, u64)>,
    last_read_id: u64,
    capture: Option<CaptureState>,
    saving: bool,
    /// Take a snapshot as soon as possible, for a lagging peer or to free disk space.
    snapshot_wanted: bool,
    snapshots: VecDeque<SnapshotFile>,
    staged: Vec<u8>,
    // An incoming snapshot that did not fit on the disk.
    snapshot_awaiting_space: Option<Snapshot>,
    drained_shards: usize,
    stop: Stop,
    /// The latest configuration that this node knows to be committed.
    committed: ConfigEntry,
    /// Whether any committed configuration has included this node.
    was_member: bool,
    /// The node was removed, and exits as soon as it is not leader.
    leaving: bool,
    /// The leader slot last sent to the shards.
    notified_slot: Option<Slot>,
    /// Whether the local disk has free space.
    has_space: bool,
    notified_space: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    No,
    Draining,
    Transferring,
    Done,
}

/// The data that accompanies a Raft input. The core itself handles only metadata.
#[derive(Default)]
struct Payloads {
    received: Vec<Payload>,
    chunk: Option<Rc<[u8]>>,
    own: Vec<(u16, Payload)>,
}

impl Replica {
    /// Starts as a follower and restores the shards from the snapshot, if any. Fails if the Raft
    /// core rejects the recovered state.
    pub fn new(setup: ReplicaSetup, effects: &mut Vec<Effect>) -> Result<Self, StartError> {
        let base = setup.start.base.index;
        let first = setup
            .snapshot
            .as_ref()
            .map_or(base, |file| file.snapshot.last.index);
        let node_id = setup.start.node_id;
        let core = Core::new(setup.start)?;
        let Some(committed) = core.config_at(first) else {
            unreachable!("the core should know the configuration at the start of the log");
        };
        let mut replica = Self {
            core,
            node_id,
            outputs: Vec::new(),
            shards: setup.shards,
            key_seed: setup.key_seed,
            snapshot_every: setup.snapshot_every,
            hash_every: setup.hash_every,
            bug: setup.bug,
            queue: VecDeque::new(),
            outcomes: PendingOutcomes::default(),
            cursor: first.next(),
            leading: None,
            ready: false,
            reached: vec![LogIndex(0); setup.shards],
            sums: BTreeMap::new(),
            pending_reads: BTreeMap::new(),
            last_read_id: 0,
            capture: None,
            saving: false,
            snapshot_wanted: false,
            snapshots: VecDeque::new(),
            staged: Vec::new(),
            snapshot_awaiting_space: None,
            drained_shards: 0,
            stop: Stop::No,
            committed,
            was_member: committed.config.is_member(node_id),
            leaving: false,
            notified_slot: None,
            has_space: true,
            notified_space: true,
        };
        if let Some(file) = setup.snapshot {
            replica.restore(&file, effects);
            replica.snapshots.push_back(file);
        }
        Ok(replica)
    }

    #[must_use]
    pub fn core(&self) -> &Core {
        &self.core
    }

    #[must_use]
    pub fn dispatched_index(&self) -> LogIndex {
        self.cursor.previous()
    }

    /// Whether this node is leader and serves requests.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.ready
    }

    #[must_use]
    pub fn committed_config(&self) -> ConfigEntry {
        self.committed
    }

    /// This node's slot in the committed configuration, if it is a voter.
    #[must_use]
    pub fn slot(&self) -> Option<Slot> {
        if self.bug == Some(NodeBug::JoiningNodeServesEarly) {
            return self.core.config().config.slot_of(self.node_id);
        }
        let voters = self.committed.config.voters();
        let position = voters.iter().position(|voter| *voter == self.node_id);
        position.map(|position| Slot(position as u8))
    }

    /// Passes an input that carries no payload to the Raft core.
    pub fn input(&mut self, input: Input, journal: &mut impl Journal, effects: &mut Vec<Effect>) {
        if let Input::DiskSpace { has_space } = input {
            self.has_space = has_space;
        }
        self.step(input, &mut Payloads::default(), journal, effects);
        self.pump(journal, effects);
    }

    /// Requests a snapshot, so that compaction can recycle a segment on a full disk.
    pub fn snapshot_to_free_space(
        &mut self,
        journal: &mut impl Journal,
        effects: &mut Vec<Effect>,
    ) {
        self.snapshot_wanted = true;
        self.begin_capture(journal, effects);
    }

    /// Handles a snapshot that did not fit on the disk.
    pub fn snapshot_failed(
        &mut self,
        file: &SnapshotFile,
        installed: bool,
        journal: &mut impl Journal,
        effects: &mut Vec<Effect>,
    ) {
        self.saving = false;
        if installed {
            let input = Input::SnapshotInstalled {
                snapshot: file.snapshot,
                valid: false,
            };
            self.input(input, journal, effects);
        }
    }

    /// Restarts a snapshot transfer that failed for lack of disk space.
    pub fn retry_snapshot(&mut self, journal: &mut impl Journal, effects: &mut Vec<Effect>) {
        if let Some(snapshot) = self.snapshot_awaiting_space.take() {
            let valid = false;
            let input = Input::SnapshotInstalled { snapshot, valid };
            self.input(input, journal, effects);
        }
    }

    pub fn frame(
        &mut self,
        from: NodeId,
        peer: u32,
        frame: PeerFrame,
        journal: &mut impl Journal,
        effects: &mut Vec<Effect>,
    ) {
        match frame {
            PeerFrame::Raft {
                message,
                payloads,
                chunk,
            } => {
                let mut source = Payloads {
                    received: payloads,
                    chunk: Some(chunk),
                    own: Vec::new(),
                };
                self.step(
                    Input::Received { from, message },
                    &mut source,
                    journal,
                    effects,
                );
                self.pump(journal, effects);
            }
            PeerFrame::Ready { term } => {
                let slot = self.slot_of_leader(Some(from));
                if term == self.core.term()
                    && self.core.leader() == Some(from)
                    && let Some(slot) = slot
                {
                    self.notify_shards(&ToShard::LeaderReady(slot.0), effects);
                }
            }
            PeerFrame::ReleaseRequest { key, token } => {
                if self.ready {
                    let shard = owner_of(key_hash(self.key_seed, &key), self.shards);
                    effects.push(Effect::ToShard(
                        shard,
                        ToShard::PeerRelease(peer, key, token),
                    ));
                }
            }
            PeerFrame::ReleaseReply { token } => {
                self.notify_shards(&ToShard::OrphanDone(token), effects);
            }
        }
    }

    /// Handles a message from a shard. Shards identify a peer by its index in `peers`, the same
    /// number that is passed to [`Replica::frame`].
    pub fn handle(
        &mut self,
        message: ToReplica,
        peers: &[NodeId],
        journal: &mut impl Journal,
        effects: &mut Vec<Effect>,
    ) {
        match message {
            ToReplica::Proposals(shard, term, units) => {
                for unit in units {
                    self.queue.push_back(Proposal { shard, term, unit });
                }
                self.pump(journal, effects);
            }
            ToReplica::BarrierReached(shard, index, sum) => {
                self.reached(shard, index, sum, effects)
            }
            ToReplica::Captured(shard, index, bytes) => self.captured(shard, index, bytes, effects),
            ToReplica::ReadIndex(shard, request) => {
                self.last_read_id += 1;
                let read_id = self.last_read_id;
                self.pending_reads.insert(read_id, (shard, request));
                let input = Input::ReadIndex { request: read_id };
                self.input(input, journal, effects);
            }
            ToReplica::Orphan(key, token) => {
                if let Some(leader) = self.core.leader() {
                    effects.push(Effect::Send(
                        leader,
                        PeerFrame::ReleaseRequest { key, token },
                    ));
                }
            }
            ToReplica::PeerReleased(peer, token) => {
                if let Some(&peer) = peers.get(peer as usize) {
                    effects.push(Effect::Send(peer, PeerFrame::ReleaseReply { token }));
                }
            }
            ToReplica::Drained => {
                self.drained_shards += 1;
                self.advance_shutdown(journal, effects);
            }
        }
    }

    /// Proposes a command injected by the simulator. No shard waits for its outcome.
    pub fn propose_late(
        &mut self,
        payload: Payload,
        journal: &mut impl Journal,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(term) = self.leading {
            self.queue.push_back(Proposal {
                shard: NO_SHARD,
                term,
                unit: vec![payload],
            });
            self.pump(journal, effects);
        }
    }

    /// Begins graceful shutdown: drains in-flight proposals, then transfers leadership.
    pub fn stop(&mut self, journal: &mut impl Journal, effects: &mut Vec<Effect>) {
        self.stop = Stop::Draining;
        self.step(
            Input::FitToLead { fit: false },
            &mut Payloads::default(),
            journal,
            effects,
        );
        self.notify_shards(&ToShard::Stop, effects);
    }

    /// Called once a snapshot is on disk. `installed` is true if the leader sent the snapshot.
    pub fn snapshot_saved(
        &mut self,
        file: SnapshotFile,
        installed: bool,
        journal: &mut impl Journal,
        effects: &mut Vec<Effect>,
    ) {
        self.saving = false;
        let snapshot = file.snapshot;
        self.snapshots.push_back(file.clone());
        // Keep the newest snapshot and any that are still being sent to a peer.
        let core = &self.core;
        self.snapshots
            .retain(|file| file.snapshot == snapshot || core.sends_snapshot(&file.snapshot));
        if installed {
            let last = snapshot.last;
            let mut decided = Vec::new();
            self.outcomes
                .covered(last.index, last.term, |pending, dropped| {
                    decided.push((pending, dropped));
                });
            for (pending, dropped) in decided {
                let to = match (dropped, self.bug) {
                    (false, Some(NodeBug::AcquiredFromSnapshot)) => {
                        ToShard::AssumeGranted(pending.index, pending.payload)
                    }
                    (true, _) => ToShard::Dropped(pending.payload, ProposalOutcome::Dropped),
                    (false, _) => ToShard::Dropped(pending.payload, ProposalOutcome::Unknown),
                };
                effects.push(Effect::ToShard(pending.shard, to));
            }
            if last.index >= self.cursor {
                self.capture = None;
                self.restore(&file, effects);
                self.cursor = last.index.next();
            }
            let input = Input::SnapshotInstalled {
                snapshot,
                valid: true,
            };
            self.input(input, journal, effects);
        } else {
            journal.compact(snapshot.last);
            let input = Input::Compacted {
                snapshot,
                first_index: journal.first_index(),
            };
            self.input(input, journal, effects);
        }
    }

    fn step(
        &mut self,
        input: Input,
        source: &mut Payloads,
        journal: &mut impl Journal,
        effects: &mut Vec<Effect>,
    ) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let mut outputs = std::mem::take(&mut self.outputs);
            self.core.step(input, &mut outputs);
            for output in outputs.drain(..) {
                self.execute(output, source, &mut inputs, journal, effects);
            }
            self.outputs = outputs;
        }
        self.dispatch(journal, effects);
        if self.leaving && self.core.role() != Role::Leader {
            self.leaving = false;
            effects.push(Effect::Replaced);
        }
        let has_space = self.has_space && self.core.quorum_has_space();
        if has_space != self.notified_space {
            self.notified_space = has_space;
            self.notify_shards(&ToShard::DiskSpace(has_space), effects);
        }
    }

    /// Proposes queued commands, and drops those from a term that this node no longer leads.
    fn pump(&mut self, journal: &mut impl Journal, effects: &mut Vec<Effect>) {
        loop {
            while let Some(first) = self.queue.front() {
                if Some(first.term) == self.leading {
                    break;
                }
                let Some(stale) = self.queue.pop_front() else {
                    break;
                };
                if stale.shard == NO_SHARD {
                    continue;
                }
                for payload in stale.unit {
                    let dropped = ToShard::Dropped(payload, ProposalOutcome::Dropped);
                    effects.push(Effect::ToShard(stale.shard, dropped));
                }
            }
            let mut source = Payloads::default();
            let mut units = 0;
            let mut bytes = 0;
            for proposal in &self.queue {
                if Some(proposal.term) != self.leading
                    || source.own.len() + proposal.unit.len() > PROPOSAL_ENTRIES_MAX
                {
                    break;
                }
                units += 1;
                for payload in &proposal.unit {
                    bytes += payload.len() as u64;
                    source.own.push((proposal.shard, payload.clone()));
                }
            }
            if units == 0 {
                return;
            }
            let count = source.own.len() as u32;
            self.step(
                Input::Propose { count, bytes },
                &mut source,
                journal,
                effects,
            );
            if !source.own.is_empty() {
                return;
            }
            self.queue.drain(..units);
        }
    }

    fn advance_shutdown(&mut self, journal: &mut impl Journal, effects: &mut Vec<Effect>) {
        if self.stop == Stop::Draining && self.drained_shards == self.shards {
            self.stop = Stop::Transferring;
            self.input(Input::TransferForShutdown, journal, effects);
        }
    }

    fn notify_shards(&self, message: &ToShard, effects: &mut Vec<Effect>) {
        for shard in 0..self.shards {
            effects.push(Effect::ToShard(shard as u16, message.clone()));
        }
    }
}
