//! The core's state and input dispatch.

use super::backoff::Backoff;
use super::config::{ConfigEntry, Configs};
use super::extents::Extents;
use super::fast_failover::FastFailover;
use super::install::Incoming;
use super::jitter::Jitter;
use super::message::{Body, EntryId, Exclusion, Message, Snapshot};
use super::progress::{Progress, State};
use super::roles::{Follower, RoleState};
use super::start::{ExtentKind, Start, StartError, Timing, check_configs};
use super::types::{AppendKind, Epoch, Input, Output, PeerProgress, Role};
use crate::bug;
use crate::format::RecordKind;
use crate::limits::{MAX_UNCOMMITTED_BYTES, MAX_UNCOMMITTED_ENTRIES};
use crate::types::{HardState, LogIndex, NodeId, Term};

/// The Raft state of one node (paper figure 2).
///
/// See [the module documentation](super) for the caller's obligations.
#[derive(Debug)]
pub struct Core {
    pub(super) node_id: NodeId,
    pub(super) timing: Timing,
    pub(super) jitter: Jitter,

    pub(super) state: RoleState,
    pub(super) leader: Option<NodeId>,
    /// The last term that this process led, or 0.
    pub(super) led_term: Term,
    pub(super) reported_role: (Role, Term, Option<NodeId>),
    /// Current term and vote, perhaps not persisted yet.
    pub(super) hard: HardState,
    pub(super) hard_persisted: bool,
    /// `hard` has changed since the last [`Output::PersistHardState`].
    pub(super) hard_dirty: bool,

    pub(super) log: Extents,
    pub(super) persisted: LogIndex,
    /// See [`Input::Evicted`].
    pub(super) evicted: LogIndex,
    /// See [`Start::uncertain_term`].
    pub(super) uncertain_term: Option<Term>,
    /// See [`Start::known_commit`].
    pub(super) known_commit: LogIndex,
    /// Every entry that this node may have lost is below this index.
    pub(super) ceiling: LogIndex,
    /// The latest exclusion that this node has recorded as a leader, or received as a candidate.
    pub(super) exclusion: Option<Exclusion>,
    /// Whether [`Input::ExclusionLifted`] is outstanding.
    pub(super) is_lifting_exclusion: bool,
    /// The commit index. It starts at the snapshot index, or at 0 without a snapshot.
    pub(super) commit: LogIndex,
    /// The last index known to match the log of this term's leader.
    pub(super) verified: LogIndex,
    pub(super) epoch: Epoch,
    pub(super) configs: Configs,
    /// Configurations up to this index have been reported as committed.
    pub(super) configs_reported: LogIndex,
    pub(super) snapshot: Option<Snapshot>,
    /// Outlives the follower role, so that an election does not restart the transfer.
    pub(super) incoming: Option<Incoming>,

    pub(super) now_ms: u64,
    ticked: bool,
    pub(super) election_at_ms: u64,
    /// The time of the last message from the leader.
    pub(super) heard_leader_ms: u64,
    pub(super) failover: FastFailover,
    pub(super) backoff: Backoff,
    pub(super) is_quarantined: bool,

    /// This node has offered its leadership in order to shut down.
    pub(super) is_leaving: bool,
    /// The earliest time to retry transferring leadership because of a full disk.
    pub(super) disk_full_transfer_at_ms: u64,
    /// When the disk last made progress. `None` if no write is outstanding.
    pub(super) writing_since_ms: Option<u64>,
    pub(super) has_space: bool,
    pub(super) fit_to_lead: bool,
}

impl Core {
    /// Creates a follower from persisted state.
    ///
    /// # Errors
    /// If the state is inconsistent.
    pub fn new(start: Start) -> Result<Self, StartError> {
        start.timing.check()?;
        let log = Extents::new(start.base, &start.extents)?;
        let hard = start.hard_state;
        if log.last().term > hard.term {
            return Err(StartError::LogAheadOfTerm {
                log: log.last().term,
                state: hard.term,
            });
        }
        if hard.term == Term(0) && hard.voted_for.is_some() {
            return Err(StartError::VoteInTermZero);
        }
        if let Some(snapshot) = start.snapshot
            && !log.has(snapshot.last)
        {
            return Err(StartError::SnapshotNotInLog(snapshot.last.index));
        }
        let covered = start
            .snapshot
            .map_or(LogIndex(0), |snapshot| snapshot.last.index);
        let configs = check_configs(start.configs, &start.extents, log.base().index, covered)?;
        let last = log.last().index;
        Ok(Self {
            node_id: start.node_id,
            timing: start.timing,
            jitter: Jitter::new(start.seed),
            state: RoleState::Follower(Follower::default()),
            leader: None,
            led_term: Term(0),
            reported_role: (Role::Follower, hard.term, None),
            hard,
            hard_persisted: true,
            hard_dirty: false,
            persisted: last,
            evicted: LogIndex(0),
            uncertain_term: start.uncertain_term,
            known_commit: start.known_commit,
            ceiling: start.ceiling,
            exclusion: start.exclusion,
            is_lifting_exclusion: false,
            commit: covered,
            epoch: Epoch(0),
            configs_reported: configs
                .at(log.base().index.max(covered))
                .map_or(covered, |c| c.index),
            configs,
            snapshot: start.snapshot,
            incoming: None,
            now_ms: 0,
            ticked: false,
            election_at_ms: 0,
            heard_leader_ms: 0,
            failover: FastFailover::default(),
            backoff: Backoff::default(),
            is_quarantined: false,
            verified: covered,
            is_leaving: false,
            disk_full_transfer_at_ms: 0,
            writing_since_ms: None,
            has_space: true,
            fit_to_lead: false,
            log,
        })
    }

    /// Processes one input and appends the resulting actions to `outputs`.
    ///
    /// # Panics
    /// If the caller violates its contract, for example with a persisted index past the log, time
    /// going backward, or an oversized proposal. Peer messages never cause a panic.
    pub fn step(&mut self, input: Input, outputs: &mut Vec<Output>) {
        match input {
            Input::Tick { now_ms } => self.tick(now_ms, outputs),
            Input::Propose { count, bytes } => self.propose(count, bytes, outputs),
            Input::Persisted { epoch, up_to } => self.log_persisted(epoch, up_to, outputs),
            Input::Evicted { up_to } => self.evicted = up_to,
            Input::EntriesRead {
                peer,
                term,
                first,
                count,
            } => self.entries_read(peer, term, first, count, outputs),
            Input::HardStatePersisted(hard) => self.hard_state_persisted(hard, outputs),
            Input::ExclusionLifted => self.exclusion_lifted(outputs),
            Input::Received { from, message } => self.receive(from, message, outputs),
            Input::Receiving { peer } => self.receiving(peer, outputs),
            Input::PeerConnected { peer } => self.peer_connected(peer, outputs),
            Input::PeerLost { peer } => self.peer_lost(peer, outputs),
            Input::PeerRefused { peer } => self.peer_refused(peer, outputs),
            Input::ReadIndex { request } => self.read_index(request, outputs),
            Input::Transfer { to } => {
                let successor = self.fit_successor(|node| to.is_none_or(|to| to == node));
                self.start_transfer(successor, outputs);
            }
            Input::TransferForShutdown => {
                self.is_leaving = true;
                self.start_transfer(self.known_successor(), outputs);
            }
            Input::StepDown if self.role() == Role::Leader => self.step_down(outputs),
            Input::StepDown => {}
            Input::Change(change) => self.change(change, outputs),
            Input::Compacted {
                snapshot,
                first_index,
            } => self.compacted(snapshot, first_index, outputs),
            Input::SnapshotChunkStored {
                snapshot,
                next_offset,
            } => self.chunk_stored(snapshot, next_offset, outputs),
            Input::SnapshotInstalled { snapshot, valid } => {
                self.snapshot_installed(snapshot, valid, outputs);
            }
            Input::DiskProbed { write_ms } => self.disk_probed(write_ms, outputs),
            Input::DiskSpace { has_space } => self.has_space = has_space,
            Input::FitToLead { fit } => self.fit_to_lead = fit,
            Input::Penalty { peer, penalty } => self.set_penalty(peer, penalty),
            Input::Replaceable { is_replaceable } => self.set_replaceable(is_replaceable),
            Input::Quarantine { active } => self.set_quarantined(active, outputs),
            Input::AcceptDataLoss => self.end_uncertainty(outputs),
        }
        self.check_tail(outputs);
        self.emit_state_changes(outputs);
        self.check_invariants();
    }

    #[must_use]
    pub fn role(&self) -> Role {
        match &self.state {
            RoleState::Follower(follower) if follower.pre_votes.is_some() => Role::PreCandidate,
            RoleState::Follower(_) => Role::Follower,
            RoleState::Candidate { .. } => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    #[must_use]
    pub fn term(&self) -> Term {
        self.hard.term
    }

    /// The current term's leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// Whether the log has ever had an entry. Until then, an election needs every voter.
    #[must_use]
    pub fn is_bootstrapped(&self) -> bool {
        self.log.last().term > Term(0)
    }

    /// The last index appended, persisted or not.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        self.log.last().index
    }

    /// The last index known persisted.
    #[must_use]
    pub fn persisted(&self) -> LogIndex {
        self.persisted
    }

    /// The latest [`Input::Evicted`].
    #[must_use]
    pub fn evicted(&self) -> LogIndex {
        self.evicted
    }

    /// The last index known committed; 0 before any is.
    #[must_use]
    pub fn commit(&self) -> LogIndex {
        self.commit
    }

    /// Each peer's replication progress. Empty unless this node is the leader.
    pub fn peers(&self) -> impl Iterator<Item = PeerProgress> + '_ {
        self.state.peers().iter().map(|peer| PeerProgress {
            node: peer.id,
            matched: peer.matched,
            heard_ms: peer.heard_ms,
            snapshot_offset: match peer.state {
                State::Snapshot(sending) => sending.offset,
                _ => 0,
            },
            keeps_up: self.keeps_up(peer),
        })
    }

    /// The index of this leader's no-op, which must be applied before it handles client requests.
    /// `None` if not the leader.
    #[must_use]
    pub fn term_start(&self) -> Option<LogIndex> {
        self.state.as_leader().map(|leader| leader.term_start)
    }

    /// The latest configuration in the log, which may be uncommitted.
    #[must_use]
    pub fn config(&self) -> ConfigEntry {
        *self.configs.current()
    }

    /// The configuration in effect at `index`; `None` if that part of the log is compacted.
    #[must_use]
    pub fn config_at(&self, index: LogIndex) -> Option<ConfigEntry> {
        self.configs.at(index).copied()
    }

    /// The tag for log writes issued now. Pass it back in [`Input::Persisted`], so that completions
    /// from before a log truncation can be recognized.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The term at `index`, if that entry is in the log or immediately precedes it.
    #[must_use]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.term_at(index)
    }

    /// The time by which the next [`Input::Tick`] is due.
    #[must_use]
    pub fn next_deadline_ms(&self) -> u64 {
        if !self.ticked {
            return self.now_ms;
        }
        let deadline = match &self.state {
            RoleState::Leader(leader) => {
                let transfer = leader.transfer.map_or(u64::MAX, |it| it.until_ms);
                leader.heartbeat_at_ms.min(transfer)
            }
            _ if self.may_campaign() => self.election_at_ms,
            _ => u64::MAX,
        };
        let hung = self.writing_since_ms.map_or(u64::MAX, |since_ms| {
            since_ms.saturating_add(self.timing.disk_hung_ms)
        });
        // If the disk already counts as hung, there is no need to wake up for that deadline again.
        let hung = if hung > self.now_ms { hung } else { u64::MAX };
        deadline.min(hung)
    }

    fn tick(&mut self, now_ms: u64, outputs: &mut Vec<Output>) {
        assert!(
            now_ms >= self.now_ms,
            "time went back from {} to {now_ms} ms",
            self.now_ms
        );
        self.backoff.record_tick(now_ms - self.now_ms);
        self.now_ms = now_ms;
        if !self.ticked {
            self.ticked = true;
            self.reset_election_timer();
        }
        if self.role() == Role::Leader {
            self.tick_leader(outputs);
        } else if self.may_campaign()
            && (self.current_config().is_single() || now_ms >= self.election_at_ms)
        {
            self.pre_campaign(outputs);
        }
    }

    fn tick_leader(&mut self, outputs: &mut Vec<Output>) {
        if !self.current_config().is_single() {
            let heard_ms = self.quorum_heard_ms();
            if !self.check_quorum(heard_ms) || self.check_stalled_disk(outputs) {
                return self.step_down(outputs);
            }
            self.record_contact(self.now_ms - heard_ms, outputs);
            self.update_exclusion(outputs);
        }
        self.tick_transfer(outputs);
        if let RoleState::Leader(leader) = &self.state
            && self.now_ms >= leader.heartbeat_at_ms
        {
            self.begin_round(outputs);
        }
    }

    /// CheckQuorum (thesis 6.2): a majority must have responded within an election timeout.
    ///
    /// A stalled leader neither sends heartbeats nor reads replies, so the timeout starts again when it
    /// resumes. That happens once per silence, or repeated stalls would keep an isolated leader in office.
    fn check_quorum(&mut self, heard_ms: u64) -> bool {
        let leader = self.state.leader_mut();
        let was_stalled =
            self.now_ms.saturating_sub(leader.heartbeat_at_ms) >= self.timing.heartbeat_ms;
        if was_stalled && leader.resumed_ms <= heard_ms {
            leader.resumed_ms = self.now_ms;
        }
        let silence_ms = self.now_ms - heard_ms.max(leader.resumed_ms);
        silence_ms < self.election_timeout_ms() || self.awaits_first_replies()
    }

    /// Whether this leader has resumed after so long a stall that it has probably been deposed, and has
    /// yet to hear from a majority. Entries that it appends now are unlikely to commit.
    #[must_use]
    pub fn may_be_deposed(&self) -> bool {
        let is_recent = |at_ms| self.now_ms - at_ms < self.election_timeout_ms();
        self.state.as_leader().is_some_and(|leader| {
            leader.resumed_ms > 0
                && is_recent(leader.resumed_ms)
                && !is_recent(self.quorum_heard_ms())
        })
    }

    fn quorum_heard_ms(&self) -> u64 {
        self.quorum_value(self.now_ms, |peer| peer.heard_ms)
    }

    /// Whether `peer` has replied to this leader within the election timeout.
    pub(super) fn is_responsive(&self, peer: &Progress) -> bool {
        self.now_ms - peer.heard_ms < self.election_timeout_ms()
    }

    pub(super) fn last(&self) -> EntryId {
        self.log.last()
    }

    pub(super) fn send(&self, to: NodeId, body: Body, outputs: &mut Vec<Output>) {
        let term = self.hard.term;
        let message = Message { term, body };
        outputs.push(Output::Send { to, message });
    }

    fn check_invariants(&self) {
        let last = self.log.last().index;
        assert!(self.commit <= last && self.persisted <= last);
        assert!(self.verified >= self.commit && self.verified <= last);
        let RoleState::Leader(leader) = &self.state else {
            return;
        };
        assert!(self.hard_persisted && self.hard.voted_for == Some(self.node_id));
        assert!(self.leader == Some(self.node_id) && self.incoming.is_none());
        assert!(
            last >= leader.term_start || bug::NoNoop.injected(),
            "the leader's log must contain its no-op"
        );
        let (entries, bytes) = self.uncommitted();
        assert!(entries <= MAX_UNCOMMITTED_ENTRIES + OWN_ENTRIES);
        assert!(bytes <= MAX_UNCOMMITTED_BYTES + crate::limits::MAX_PROPOSAL_BYTES);
        for peer in &leader.peers {
            assert!(peer.matched < peer.next && peer.next <= last.next());
        }
    }
}

/// Entries that a leader may append beyond the uncommitted limit: its no-op, a joint configuration
/// and the final configuration.
const OWN_ENTRIES: u64 = 3;

impl From<AppendKind> for RecordKind {
    fn from(kind: AppendKind) -> Self {
        match kind {
            AppendKind::Noop => Self::Noop,
            AppendKind::Commands => Self::Command,
            AppendKind::Config(_) => Self::Config,
        }
    }
}

impl AppendKind {
    pub(super) fn extent_kind(&self) -> ExtentKind {
        match self {
            Self::Noop => ExtentKind::Noop,
            Self::Commands => ExtentKind::Commands,
            Self::Config(_) => ExtentKind::Config,
        }
    }
}
