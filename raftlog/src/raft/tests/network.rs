//! An in-memory cluster in which the test controls delivery, disks and clocks. Raft's safety
//! invariants are checked at every step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use crate::raft::{
    AppendKind, Ballot, Body, Change, Config, ConfigEntry, Core, EntryId, Epoch, Exclusion, Extent,
    ExtentKind, Input, Message, Output, Role, Snapshot, Source, Start, Timing,
};
use crate::types::{HardState, LogIndex, NodeId, Term};

const ENTRIES_PER_READ: u32 = 4;
/// How far the index ceiling is beyond the end of a log when that is torn.
const CEILING_GAP: u64 = 10;

/// An entry as the state machine sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    pub term: Term,
    /// Unique per proposed entry; 0 for no-ops and configurations.
    pub value: u64,
    pub kind: AppendKind,
}

#[derive(Debug, Clone, Default)]
pub struct Log {
    pub base: EntryId,
    pub entries: Vec<Entry>,
}

impl Log {
    pub fn last(&self) -> u64 {
        self.base.index.0 + self.entries.len() as u64
    }

    pub fn get(&self, index: u64) -> Option<&Entry> {
        let pos = index.checked_sub(self.base.index.0 + 1)?;
        self.entries.get(pos as usize)
    }

    fn has(&self, entry: EntryId) -> bool {
        self.base == entry
            || self
                .get(entry.index.0)
                .is_some_and(|e| e.term == entry.term)
    }

    fn truncate(&mut self, from: u64) {
        self.entries
            .truncate((from - self.base.index.0 - 1) as usize);
    }
}

/// A disk operation that has not completed.
#[derive(Debug, Clone)]
enum Write {
    Hard(HardState),
    Append(Vec<Entry>, Epoch),
    Truncate(u64),
    Reset(EntryId),
    Exclusion(Option<Exclusion>),
    Probe,
    /// A read, which is queued like a write. Holds the input that completes it.
    Read(Box<Input>),
}

/// The state that survives a crash.
#[derive(Debug, Clone, Default)]
pub struct Disk {
    pub hard: HardState,
    pub uncertain_term: Option<Term>,
    pub ceiling: LogIndex,
    pub exclusion: Option<Exclusion>,
    pub log: Log,
    pub snapshot: Option<Snapshot>,
    /// The snapshot's configuration, or the initial one.
    pub config: Config,
    pub config_index: u64,
}

/// A Raft state machine with its simulated disk and clock.
pub struct Node {
    pub id: NodeId,
    /// `None` while the node is down.
    pub core: Option<Core>,
    pub disk: Disk,
    /// The log as written, persisted or not.
    pub log: Log,
    writes: VecDeque<Write>,
    /// If set, writes complete only when [`Net::persist`] is called.
    pub disk_stalled: bool,
    /// Simulates a full disk: only writes to the state file complete.
    pub is_full: bool,
    pub now_ms: u64,
    /// The entries that the input being handled has read from the disk.
    read: Range<u64>,
    pub outputs: Vec<Output>,
    /// The configuration from the last `ConfigChanged` output.
    pub config: Config,
    /// The persisted entries that tears have trimmed, by index. A leader may still count them.
    trimmed: Vec<(u64, Entry)>,
    starts: u64,
}

/// An in-flight message with its entries.
#[derive(Debug, Clone)]
pub struct Envelope {
    pub from: NodeId,
    pub to: NodeId,
    pub message: Message,
    entries: Vec<Entry>,
}

pub struct Net {
    pub nodes: Vec<Node>,
    pub queue: VecDeque<Envelope>,
    pub timing: Timing,
    /// Directed links that drop every message.
    pub blocked_links: BTreeSet<(NodeId, NodeId)>,
    /// Drops the matching messages on any link.
    pub drop_if: fn(&Envelope) -> bool,
    next_value: u64,
    /// Every entry that any node has committed.
    committed: BTreeMap<u64, Entry>,
    leaders: BTreeMap<u64, NodeId>,
    /// The cluster-wide commit index at the time of each ReadIndex request.
    read_floors: BTreeMap<u64, u64>,
}

pub fn node_id(n: u8) -> NodeId {
    NodeId([n; 16])
}

impl Net {
    /// Creates voters `1..=voters` followed by the learners, all with empty logs.
    pub fn new(voters: u8, learners: u8) -> Self {
        let ids: Vec<NodeId> = (1..=voters).map(node_id).collect();
        let others: Vec<NodeId> = (voters + 1..=voters + learners).map(node_id).collect();
        let config = Config::new(&ids, &others).unwrap();
        let mut net = Self {
            nodes: Vec::new(),
            queue: VecDeque::new(),
            timing: Timing::default(),
            blocked_links: BTreeSet::new(),
            drop_if: |_| false,
            next_value: 1,
            committed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            read_floors: BTreeMap::new(),
        };
        for id in config.members() {
            net.add(id, config);
        }
        net
    }

    /// Recreates every node with an empty log that starts after `index`.
    pub fn begin_at(&mut self, index: u64) {
        for pos in 0..self.nodes.len() {
            let id = self.nodes[pos].id;
            self.crash(id);
            let disk = &mut self.node_mut(id).disk;
            disk.hard = HardState::default();
            disk.log.base.index = LogIndex(index);
            disk.config_index = index;
            self.start(id);
        }
    }

    /// Adds and starts a node with an empty log.
    pub fn add(&mut self, id: NodeId, config: Config) {
        let disk = Disk {
            config,
            ..Disk::default()
        };
        self.nodes.push(Node {
            id,
            core: None,
            log: disk.log.clone(),
            disk,
            writes: VecDeque::new(),
            disk_stalled: false,
            is_full: false,
            now_ms: 0,
            read: 0..0,
            outputs: Vec::new(),
            config,
            trimmed: Vec::new(),
            starts: 0,
        });
        self.start(id);
    }

    pub fn node(&self, id: NodeId) -> &Node {
        let found = self.nodes.iter().find(|node| node.id == id);
        found.unwrap_or_else(|| panic!("no node {id}"))
    }

    pub fn node_mut(&mut self, id: NodeId) -> &mut Node {
        let found = self.nodes.iter_mut().find(|node| node.id == id);
        found.unwrap_or_else(|| panic!("no node {id}"))
    }

    pub fn core(&self, id: NodeId) -> &Core {
        self.node(id).core.as_ref().unwrap()
    }

    pub fn leader(&self) -> Option<NodeId> {
        let leads = |node: &&Node| node.core.as_ref().is_some_and(|c| c.role() == Role::Leader);
        let leaders = self.nodes.iter().filter(leads);
        let newest = leaders.max_by_key(|node| node.core.as_ref().map(Core::term));
        newest.map(|node| node.id)
    }

    /// Stops a node and replaces its log (one term per entry) and current term.
    pub fn write_log(&mut self, id: NodeId, terms: &[u64], term: u64) {
        let entries = terms.iter().zip(1..).map(|(term, index)| Entry {
            term: Term(*term),
            // Derive the value from the term and index, so that these logs obey Raft's Log
            // Matching.
            value: 1_000_000 + term * 1_000 + index,
            kind: AppendKind::Commands,
        });
        self.crash(id);
        let disk = &mut self.node_mut(id).disk;
        disk.log.entries = entries.collect();
        disk.hard.term = Term(term);
    }

    pub fn start(&mut self, id: NodeId) {
        let timing = self.timing;
        let node = self.node_mut(id);
        node.starts += 1;
        node.writes.clear();
        let disk = &mut node.disk;
        if let Some(snapshot) = disk.snapshot
            && !disk.log.has(snapshot.last)
        {
            // The node crashed after installing a snapshot but before clearing its log.
            disk.log.base = snapshot.last;
            disk.log.entries.clear();
        }
        node.log = disk.log.clone();
        let first = ConfigEntry {
            index: LogIndex(disk.config_index),
            config: disk.config,
        };
        let mut configs = Vec::new();
        if first.index <= disk.log.base.index {
            configs.push(first);
        }
        let mut extents = Vec::new();
        for (pos, entry) in disk.log.entries.iter().enumerate() {
            let index = LogIndex(disk.log.base.index.0 + 1 + pos as u64);
            if let AppendKind::Config(config) = entry.kind {
                configs.push(ConfigEntry { index, config });
            }
            extents.push(Extent {
                last_index: index,
                term: entry.term,
                bytes: 10,
                kind: match entry.kind {
                    AppendKind::Noop => ExtentKind::Noop,
                    AppendKind::Commands => ExtentKind::Commands,
                    AppendKind::Config(_) => ExtentKind::Config,
                },
            });
        }
        let start = Start {
            node_id: id,
            hard_state: disk.hard,
            base: disk.log.base,
            uncertain_term: disk.uncertain_term,
            known_commit: LogIndex(0),
            ceiling: disk.ceiling,
            exclusion: disk.exclusion,
            extents,
            snapshot: disk.snapshot,
            configs,
            timing,
            seed: u64::from(id.0[0]) * 1_000 + node.starts,
        };
        let core = Core::new(start).unwrap();
        node.config = core.config().config;
        node.core = Some(core);
        let now_ms = node.now_ms;
        self.step(id, Input::Tick { now_ms });
    }

    /// Crashes a node, losing its unpersisted state.
    pub fn crash(&mut self, id: NodeId) {
        let node = self.node_mut(id);
        node.core = None;
        node.writes.clear();
        node.log = node.disk.log.clone();
    }

    /// Restarts a node whose recovery trims a torn tail, and with it `count` persisted entries.
    pub fn tear(&mut self, id: NodeId, count: u64) {
        self.crash(id);
        self.queue.retain(|envelope| envelope.to != id);
        let Node { disk, trimmed, .. } = self.node_mut(id);
        let lost = disk.log.last() + 1 - count..=disk.log.last();
        trimmed.extend(lost.map(|index| (index, *disk.log.get(index).unwrap())));
        disk.ceiling = disk.ceiling.max(LogIndex(disk.log.last() + CEILING_GAP));
        disk.log.truncate(disk.log.last() + 1 - count);
        disk.uncertain_term = Some(disk.hard.term);
        self.start(id);
    }

    /// Drops a node's persisted entries from its memory.
    pub fn evict(&mut self, id: NodeId) {
        if let Some(core) = &self.node(id).core {
            let up_to = core.persisted();
            self.step(id, Input::Evicted { up_to });
        }
    }

    /// Steps a node and executes its outputs.
    pub fn step(&mut self, id: NodeId, input: Input) {
        self.step_with(id, input, &[]);
    }

    fn step_with(&mut self, id: NodeId, input: Input, payloads: &[Entry]) {
        let Some(core) = &mut self.node_mut(id).core else {
            return;
        };
        let mut outputs = Vec::new();
        core.step(input, &mut outputs);
        self.node_mut(id).read = match input {
            Input::EntriesRead { first, count, .. } => first.0..first.0 + u64::from(count),
            _ => 0..0,
        };
        for output in outputs {
            self.node_mut(id).outputs.push(output);
            self.execute(id, output, payloads);
        }
        let node = self.node(id);
        assert_eq!(self.core(id).last_index().0, node.log.last());
        assert_eq!(self.core(id).config().config, node.config);
        if !node.disk_stalled {
            self.persist(id);
        }
    }

    pub fn propose(&mut self, id: NodeId, count: u32) {
        let payloads: Vec<Entry> = (0..count)
            .map(|_| {
                self.next_value += 1;
                Entry {
                    term: Term(0),
                    value: self.next_value,
                    kind: AppendKind::Commands,
                }
            })
            .collect();
        let bytes = 10 * u64::from(count);
        self.step_with(id, Input::Propose { count, bytes }, &payloads);
    }

    pub fn read_index(&mut self, id: NodeId) {
        let request = self.read_floors.len() as u64;
        let committed = self.committed.keys().last().copied().unwrap_or(0);
        self.read_floors.insert(request, committed);
        self.step(id, Input::ReadIndex { request });
    }

    pub fn change(&mut self, id: NodeId, change: Change) {
        self.step(id, Input::Change(change));
    }

    pub fn tick(&mut self, id: NodeId, ms: u64) {
        let node = self.node_mut(id);
        node.now_ms += ms;
        let now_ms = node.now_ms;
        self.step(id, Input::Tick { now_ms });
    }

    /// Completes a node's pending writes and reports them to its core.
    pub fn persist(&mut self, id: NodeId) {
        loop {
            let node = self.node_mut(id);
            let has_space = |write: &Write| {
                !node.is_full || matches!(write, Write::Hard(_) | Write::Exclusion(_))
            };
            let Some(pos) = node.writes.iter().position(has_space) else {
                break;
            };
            let write = node.writes.remove(pos).unwrap();
            match write {
                Write::Hard(hard) => {
                    node.disk.hard = hard;
                    self.step(id, Input::HardStatePersisted(hard));
                }
                Write::Append(entries, epoch) => {
                    node.disk.log.entries.extend(entries);
                    let up_to = LogIndex(node.disk.log.last());
                    self.step(id, Input::Persisted { epoch, up_to });
                }
                Write::Exclusion(exclusion) => {
                    node.disk.exclusion = exclusion;
                    if exclusion.is_none() {
                        self.step(id, Input::ExclusionLifted);
                    }
                }
                Write::Probe => self.step(id, Input::DiskProbed { write_ms: 0 }),
                Write::Read(input) => self.step(id, *input),
                Write::Truncate(from) => node.disk.log.truncate(from),
                Write::Reset(base) => {
                    node.disk.log = Log {
                        base,
                        entries: Vec::new(),
                    };
                }
            }
        }
    }

    /// Delivers the oldest message that matches `wanted`. Returns false if there is none.
    pub fn deliver_one(&mut self, wanted: impl Fn(&Envelope) -> bool) -> bool {
        let Some(pos) = self.queue.iter().position(wanted) else {
            return false;
        };
        let envelope = self.queue.remove(pos).unwrap();
        self.deliver(envelope);
        true
    }

    /// Delivers a message unless the drop filter matches it.
    pub fn deliver(&mut self, envelope: Envelope) {
        if (self.drop_if)(&envelope) {
            return;
        }
        let Envelope {
            from,
            to,
            message,
            entries,
        } = envelope;
        if self.nodes.iter().any(|node| node.id == to) {
            self.step_with(to, Input::Received { from, message }, &entries);
        }
    }

    /// Delivers messages until none are in flight.
    pub fn settle(&mut self) {
        let mut remaining = 100_000;
        while self.deliver_one(|_| true) {
            remaining -= 1;
            assert!(remaining > 0, "the network did not become idle");
        }
    }

    /// Advances all clocks by `ms`, delivering all messages every millisecond.
    pub fn run(&mut self, ms: u64) {
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        for _ in 0..ms {
            for id in &ids {
                self.tick(*id, 1);
            }
            self.settle();
        }
    }

    /// Elects `id` by letting its election timeout expire first.
    pub fn elect(&mut self, id: NodeId) {
        for _ in 0..40 {
            // Also advance the other clocks: nodes refuse to vote until their old leader times out.
            let others: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
            self.tick(id, self.timing.election_ms / 4);
            for other in others.into_iter().filter(|other| *other != id) {
                self.settle();
                if self.core_is_up(other) && self.core(other).leader().is_some() {
                    self.tick(other, self.timing.election_ms / 4);
                }
            }
            self.settle();
            if self.core(id).role() == Role::Leader {
                return;
            }
        }
        panic!("{id} was not elected");
    }

    pub fn core_is_up(&self, id: NodeId) -> bool {
        self.node(id).core.is_some()
    }

    pub fn partition(&mut self, a: NodeId, b: NodeId) {
        self.blocked_links.insert((a, b));
        self.blocked_links.insert((b, a));
        let blocked_links = self.blocked_links.clone();
        self.queue
            .retain(|e| !blocked_links.contains(&(e.from, e.to)));
    }

    pub fn isolate(&mut self, id: NodeId) {
        let others: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        for other in others {
            self.partition(id, other);
        }
    }

    /// Snapshots at the commit index and compacts all but the last `keep` committed entries.
    pub fn compact(&mut self, id: NodeId, keep: u64) {
        let commit = self.core(id).commit();
        let term = self.core(id).term_at(commit).unwrap();
        let config = self.core(id).config_at(commit).unwrap();
        let snapshot = Snapshot {
            last: EntryId {
                term,
                index: commit,
            },
            bytes: 700_000,
            id: u64::from(id.0[0]),
        };
        let node = self.node_mut(id);
        assert!(
            node.writes.is_empty(),
            "cannot snapshot with pending writes"
        );
        let first = (commit.0 + 1)
            .saturating_sub(keep)
            .max(node.log.base.index.0 + 1);
        let base = EntryId {
            index: LogIndex(first - 1),
            term: node
                .log
                .get(first - 1)
                .map_or(node.log.base.term, |e| e.term),
        };
        for log in [&mut node.log, &mut node.disk.log] {
            log.entries.drain(..(first - 1 - log.base.index.0) as usize);
            log.base = base;
        }
        node.disk.snapshot = Some(snapshot);
        node.disk.config = config.config;
        node.disk.config_index = config.index.0;
        let first_index = LogIndex(first);
        self.step(
            id,
            Input::Compacted {
                snapshot,
                first_index,
            },
        );
    }

    fn execute(&mut self, id: NodeId, output: Output, payloads: &[Entry]) {
        match output {
            Output::PersistHardState(hard) => self.write(id, Write::Hard(hard)),
            Output::Append {
                first,
                count,
                term,
                kind,
                source,
            } => {
                let node = self.node_mut(id);
                assert_eq!(
                    first.0,
                    node.log.last() + 1,
                    "an append must start at the end of the log"
                );
                let epoch = node.core.as_ref().unwrap().epoch();
                let payloads = match source {
                    Source::Own => payloads,
                    Source::Received { skip } => {
                        assert_eq!(payloads.len(), (skip + count) as usize);
                        &payloads[skip as usize..]
                    }
                };
                let entries: Vec<Entry> = (0..count as usize)
                    .map(|pos| {
                        let value = match kind {
                            AppendKind::Commands => payloads[pos].value,
                            _ => 0,
                        };
                        Entry { term, value, kind }
                    })
                    .collect();
                node.log.entries.extend(entries.iter().copied());
                self.write(id, Write::Append(entries, epoch));
            }
            Output::Truncate { from, .. } => {
                let node = self.node_mut(id);
                node.log.truncate(from.0);
                self.write(id, Write::Truncate(from.0));
            }
            Output::Reset { index, term, .. } => {
                let base = EntryId { term, index };
                let entries = Vec::new();
                self.node_mut(id).log = Log { base, entries };
                self.write(id, Write::Reset(base));
            }
            Output::ConfigChanged { config, .. } => self.node_mut(id).config = config,
            // A read index must cover everything committed before the request (thesis 6.4).
            Output::ReadIndexReady { request, index } => assert!(
                index.0 >= self.read_floors[&request],
                "{id} returned read index {index}, but {} was already committed",
                self.read_floors[&request]
            ),
            Output::ProbeDisk => self.write(id, Write::Probe),
            Output::ReadEntries { peer, first, count } => {
                let (term, count) = (self.core(id).term(), count.min(ENTRIES_PER_READ));
                let done = Input::EntriesRead {
                    peer,
                    term,
                    first,
                    count,
                };
                self.write(id, Write::Read(done.into()));
            }
            Output::PersistExclusion(exclusion) => self.write(id, Write::Exclusion(exclusion)),
            Output::TailCertain => self.node_mut(id).disk.uncertain_term = None,
            Output::Send { to, message } => self.post(id, to, message),
            Output::Commit { up_to } => self.check_commit(id, up_to),
            Output::RoleChanged {
                role: Role::Leader,
                term,
                ..
            } => self.check_leader(id, term),
            Output::StoreSnapshotChunk {
                snapshot,
                offset,
                bytes,
            } => {
                let next_offset = offset + u64::from(bytes);
                self.step(
                    id,
                    Input::SnapshotChunkStored {
                        snapshot,
                        next_offset,
                    },
                );
            }
            Output::InstallSnapshot { snapshot, config } => {
                let node = self.node_mut(id);
                node.disk.snapshot = Some(snapshot);
                node.disk.config = config.config;
                node.disk.config_index = config.index.0;
                let valid = true;
                self.step(id, Input::SnapshotInstalled { snapshot, valid });
            }
            _ => {}
        }
    }

    fn write(&mut self, id: NodeId, write: Write) {
        self.node_mut(id).writes.push_back(write);
    }

    fn post(&mut self, from: NodeId, to: NodeId, message: Message) {
        let node = self.node(from);
        let mut entries = Vec::new();
        match message.body {
            // A node must persist before it votes or acknowledges (paper, figure 2).
            Body::VoteReply { ballot } if ballot != Ballot::Refused => {
                let vote = HardState {
                    term: message.term,
                    voted_for: Some(to),
                };
                assert_eq!(
                    node.disk.hard, vote,
                    "{from} sent its vote before persisting it"
                );
            }
            Body::Matched { up_to } => {
                let covered = node.disk.snapshot.map_or(0, |s| s.last.index.0);
                let persisted = node.disk.log.last().max(covered);
                assert!(
                    up_to.0 <= persisted,
                    "{from} acknowledges {up_to} before persisting it"
                );
                assert_eq!(node.disk.hard.term, message.term);
            }
            Body::Append { previous, run, .. } => {
                for pos in 0..u64::from(run.count) {
                    let index = previous.index.0 + 1 + pos;
                    assert!(
                        index > self.core(from).evicted().0 || node.read.contains(&index),
                        "{from} sends the evicted entry {index} without reading it"
                    );
                    let entry = node.log.get(index).unwrap();
                    assert_eq!((entry.term, entry.kind), (run.term, run.kind));
                    entries.push(*entry);
                }
            }
            _ => {}
        }
        if self.blocked_links.contains(&(from, to)) {
            return;
        }
        self.queue.push_back(Envelope {
            from,
            to,
            message,
            entries,
        });
    }

    /// State Machine Safety: all nodes commit the same entry at each index. Also checks that a
    /// leader commits only entries persisted by a quorum.
    fn check_commit(&mut self, id: NodeId, up_to: LogIndex) {
        let node = self.node(id);
        let mut known = Vec::new();
        for index in node.log.base.index.0 + 1..=up_to.0 {
            let entry = *node.log.get(index).unwrap();
            known.push((index, entry));
        }
        let core = self.core(id);
        if core.role() == Role::Leader {
            let entry = *node.log.get(up_to.0).unwrap();
            assert_eq!(
                entry.term,
                core.term(),
                "{id} committed an earlier term's entry by counting replicas"
            );
            let config = node.config;
            let has = |id: &&NodeId| {
                let node = self.nodes.iter().find(|node| node.id == **id);
                node.is_some_and(|n| {
                    n.disk.log.get(up_to.0) == Some(&entry)
                        || n.trimmed.contains(&(up_to.0, entry))
                        || n.disk.snapshot.is_some_and(|s| s.last.index >= up_to)
                })
            };
            let old = config.voters().to_vec();
            let mut new = old.clone();
            if let Some(replacement) = config.replacement() {
                new[usize::from(replacement.slot.0)] = replacement.new;
            }
            for voters in [old, new] {
                let copies = voters.iter().filter(has).count();
                assert!(
                    copies > voters.len() / 2,
                    "{id} committed index {up_to} without a majority: only {copies} of \
                     {voters:?} persisted it"
                );
            }
        }
        for (index, entry) in known {
            let other = self.committed.entry(index).or_insert(entry);
            assert_eq!(*other, entry, "different entries are committed at {index}");
        }
    }

    /// Election safety and leader completeness (paper, figure 3).
    fn check_leader(&mut self, id: NodeId, term: Term) {
        let other = self.leaders.insert(term.0, id);
        assert!(
            other.is_none(),
            "{other:?} and {id} both lead in term {term}"
        );
        let node = self.node(id);
        for (index, entry) in &self.committed {
            if *index > node.log.base.index.0 {
                assert_eq!(
                    node.log.get(*index),
                    Some(entry),
                    "{id} became leader of term {term} without committed entry {index}"
                );
            }
        }
    }
}
