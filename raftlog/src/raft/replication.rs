//! Log replication on the leader (paper 5.3, 5.4.2; thesis 10.2).

use super::config::ConfigEntry;
use super::core::Core;
use super::extents::Piece;
use super::message::{Body, EntryId, Run};
use super::progress::{Progress, State};
use super::roles::{Leader, RoleState};
use super::start::ExtentKind;
use super::types::{AppendKind, Output, PeerDelay, RefusalReason, Role, Source};
use crate::bug;
use crate::limits::{
    LEARNER_APPEND_ENTRIES, LEARNER_WINDOW_ENTRIES, MAX_APPEND_ENTRIES, MAX_PROPOSAL_BYTES,
    MAX_RECORDS_PER_BATCH, MAX_UNCOMMITTED_BYTES, MAX_UNCOMMITTED_ENTRIES, WINDOW_BYTES,
    WINDOW_ENTRIES,
};
use crate::types::{LogIndex, NodeId, Term};

impl Core {
    pub(super) fn become_leader(&mut self, campaign_since_ms: u64, outputs: &mut Vec<Output>) {
        self.state = RoleState::Leader(Leader {
            term_start: self.last().index.next(),
            ..Leader::default()
        });
        self.leader = Some(self.node_id);
        self.led_term = self.hard.term;
        self.election_won(self.now_ms - campaign_since_ms, outputs);
        self.failover.clear();
        self.incoming = None;
        self.sync_peers();
        self.emit_state_changes(outputs);
        if !bug::NoNoop.injected() {
            self.append_own(1, 0, AppendKind::Noop, outputs);
        }
        self.send_entries_to_all(outputs);
        self.begin_round(outputs);
    }

    pub(super) fn propose(&mut self, count: u32, bytes: u64, outputs: &mut Vec<Output>) {
        assert!(
            (1..=MAX_RECORDS_PER_BATCH).contains(&count),
            "invalid proposal of {count} entries"
        );
        assert!(
            bytes <= MAX_PROPOSAL_BYTES,
            "proposal of {bytes} bytes exceeds the limit"
        );
        let reason = if self.role() != Role::Leader {
            RefusalReason::NotLeader
        } else if self.is_transferring() {
            RefusalReason::Transferring
        } else if let (entries, uncommitted_bytes) = self.uncommitted()
            && (entries + u64::from(count) > MAX_UNCOMMITTED_ENTRIES
                || uncommitted_bytes + bytes > MAX_UNCOMMITTED_BYTES)
        {
            RefusalReason::Full
        } else {
            self.append_own(count, bytes, AppendKind::Commands, outputs);
            return self.send_entries_to_all(outputs);
        };
        outputs.push(Output::ProposalRefused { count, reason });
    }

    /// Appends new entries in the leader's term.
    pub(super) fn append_own(
        &mut self,
        count: u32,
        bytes: u64,
        kind: AppendKind,
        outputs: &mut Vec<Output>,
    ) {
        let term = self.hard.term;
        self.append(count, bytes, term, kind, Source::Own, outputs);
        self.backoff
            .time_commits(self.now_ms, self.commit, self.last().index);
        if let AppendKind::Config(_) = kind {
            self.sync_peers();
        }
        if bug::LeaderCountsUnpersisted.injected() {
            self.maybe_commit(outputs);
        }
    }

    /// Appends entries, emitting any hard state change first so that it is persisted before them.
    pub(super) fn append(
        &mut self,
        count: u32,
        bytes: u64,
        term: Term,
        kind: AppendKind,
        source: Source,
        outputs: &mut Vec<Output>,
    ) {
        self.emit_state_changes(outputs);
        let first = self.last().index.next();
        self.log
            .push(u64::from(count), term, kind.extent_kind(), bytes);
        self.disk_write_started();
        outputs.push(Output::Append {
            first,
            count,
            term,
            kind,
            source,
        });
        if let AppendKind::Config(config) = kind {
            let index = first;
            self.config_appended(ConfigEntry { index, config }, outputs);
        }
    }

    /// The number of uncommitted entries and bytes from the current term.
    pub(super) fn uncommitted(&self) -> (u64, u64) {
        let committed = self.commit.max(self.state.leader().term_start.previous());
        let last = self.last().index.max(committed);
        let bytes = self.log.total_bytes() - self.log.bytes_through(committed);
        (last.0 - committed.0, bytes)
    }

    /// Updates the peer list to the current configuration, keeping existing progress.
    pub(super) fn sync_peers(&mut self) {
        let config = *self.current_config();
        let next = self.last().index.next();
        let now_ms = self.now_ms;
        let drop_at_ms = now_ms.saturating_add(2 * self.election_timeout_ms());
        let peers = &mut self.state.leader_mut().peers;
        for peer in peers.iter_mut() {
            // Keep replicating to a removed peer for a while, so it learns that it was removed.
            peer.leaving_until_ms = match config.is_member(peer.id) {
                true => None,
                false => peer.leaving_until_ms.or(Some(drop_at_ms)),
            };
        }
        for member in config.members() {
            let known = peers.iter().any(|peer| peer.id == member);
            if member != self.node_id && !known {
                peers.push(Progress::new(member, next, now_ms));
            }
        }
    }

    /// `None` if `node` does not hold up the next commit: it has the entry, or waits for this leader
    /// to send it.
    #[must_use]
    pub fn delay_of(&self, node: NodeId) -> Option<PeerDelay> {
        let peer = &self.state.peers()[self.peer_position(node)?];
        // The checkpoint moves on only after a reply.
        if self.now_ms - peer.checkpoint.sent_ms >= self.election_timeout_ms() {
            Some(PeerDelay::Network)
        } else if peer.matched > self.commit {
            None
        } else if !peer.has_space() || peer.is_writing(self.state.leader().term_start) {
            Some(PeerDelay::Disk)
        } else {
            matches!(peer.state, State::Snapshot(_)).then_some(PeerDelay::Snapshot)
        }
    }

    pub(super) fn peer_position(&self, id: NodeId) -> Option<usize> {
        self.state.peers().iter().position(|peer| peer.id == id)
    }

    pub(super) fn send_entries_to_all(&mut self, outputs: &mut Vec<Output>) {
        for pos in 0..self.state.peers().len() {
            self.send_entries(pos, outputs);
        }
    }

    /// Sends a peer its missing entries, up to the flow control window.
    pub(super) fn send_entries(&mut self, pos: usize, outputs: &mut Vec<Output>) {
        self.send_entries_with(pos, 0, outputs);
    }

    pub(super) fn entries_read(
        &mut self,
        peer: NodeId,
        term: Term,
        first: LogIndex,
        count: u32,
        outputs: &mut Vec<Output>,
    ) {
        // A leader's log keeps its entries only within one term.
        let Some(pos) = self.peer_position(peer).filter(|_| term == self.hard.term) else {
            return;
        };
        let peer = self.state.peer_mut(pos);
        peer.is_reading = false;
        if count > 0 {
            let usable = if first == peer.next { count } else { 0 };
            self.send_entries_with(pos, usable, outputs);
        }
    }

    /// The caller has just read the first `read_count` entries that the peer needs.
    fn send_entries_with(&mut self, pos: usize, mut read_count: u32, outputs: &mut Vec<Output>) {
        loop {
            let peer = &self.state.peers()[pos];
            let streams = match peer.state {
                State::Probe { waiting: false } => false,
                State::Stream => true,
                State::Probe { waiting: true } | State::Snapshot(_) => return,
            };
            let previous = peer.next.previous();
            if streams && (peer.next > self.last().index || self.window_is_full(peer)) {
                return;
            }
            let Some(term) = self.log.term_at(previous) else {
                return self.begin_snapshot(pos, outputs);
            };
            let mut run = self.run_after(previous, self.send_limits(peer).0);
            if read_count > 0 {
                run.count = run.count.min(std::mem::take(&mut read_count));
            } else if peer.next <= self.evicted && run.count > 0 {
                return self.read_entries(pos, run.count, outputs);
            }
            let body = Body::Append {
                previous: EntryId {
                    term,
                    index: previous,
                },
                run,
                commit: self.commit,
            };
            self.send(self.state.peers()[pos].id, body, outputs);
            let peer = self.state.peer_mut(pos);
            if !streams {
                peer.state = State::Probe { waiting: true };
                return;
            }
            peer.next = peer.next.plus(u64::from(run.count));
        }
    }

    /// One read at a time paces the peer by the leader's disk. The window could not: it counts payload,
    /// while the smallest batch takes a whole block.
    fn read_entries(&mut self, pos: usize, count: u32, outputs: &mut Vec<Output>) {
        let peer = self.state.peer_mut(pos);
        if !std::mem::replace(&mut peer.is_reading, true) {
            let (peer, first) = (peer.id, peer.next);
            outputs.push(Output::ReadEntries { peer, first, count });
        }
    }

    fn window_is_full(&self, peer: &Progress) -> bool {
        let sent = peer.next.previous();
        let acknowledged = peer.acknowledged();
        let bytes = self.log.bytes_through(sent);
        sent.0 - acknowledged.0 >= self.send_limits(peer).1
            || bytes.saturating_sub(self.log.bytes_through(acknowledged)) >= WINDOW_BYTES
    }

    /// Returns the maximum entries per message and per window. Learners get lower limits so that
    /// catch-up does not stall the leader, but enough to gain on it at any distance.
    fn send_limits(&self, peer: &Progress) -> (u64, u64) {
        match self.current_config().learners().contains(&peer.id) {
            true => (
                LEARNER_APPEND_ENTRIES,
                LEARNER_WINDOW_ENTRIES + peer.entries_per_round_trip,
            ),
            false => (u64::from(MAX_APPEND_ENTRIES), WINDOW_ENTRIES),
        }
    }

    /// Selects the entries after `previous` to send in the next append. There may be none.
    fn run_after(&self, previous: LogIndex, max_entries: u64) -> Run {
        let Some(piece) = self.log.piece_after(previous, max_entries) else {
            return Run {
                term: self.hard.term,
                count: 0,
                bytes: 0,
                kind: AppendKind::Commands,
            };
        };
        let Piece {
            term, count, bytes, ..
        } = piece;
        let kind = match piece.kind {
            ExtentKind::Noop => AppendKind::Noop,
            ExtentKind::Commands => AppendKind::Commands,
            ExtentKind::Config => match self.configs.at(previous.next()) {
                Some(entry) => AppendKind::Config(entry.config),
                None => unreachable!("every configuration entry in the log should be in `configs`"),
            },
        };
        Run {
            term,
            count,
            bytes,
            kind,
        }
    }

    pub(super) fn handle_matched(
        &mut self,
        from: NodeId,
        up_to: LogIndex,
        outputs: &mut Vec<Output>,
    ) {
        let Some(pos) = self.heard_from(from) else {
            return;
        };
        if up_to > self.last().index {
            return;
        }
        let base = self.log.base().index;
        let peer = self.state.peer_mut(pos);
        let advanced = up_to > peer.matched;
        peer.matched = peer.matched.max(up_to);
        if advanced && peer.catching_up_ms.is_some() {
            peer.catching_up_ms = (up_to < self.commit).then_some(self.now_ms);
        }
        match peer.state {
            State::Probe { .. } if up_to.next() >= peer.next => peer.stream_from(up_to.next()),
            // The peer no longer needs this snapshot, so go back to probing. If the log has been
            // compacted further in the meantime, probing starts another snapshot.
            State::Snapshot(sending) if up_to >= sending.snapshot.last.index.min(base) => {
                peer.probe_from(up_to.next());
            }
            _ => peer.next = peer.next.max(up_to.next()),
        }
        if advanced {
            self.maybe_commit(outputs);
        }
        if self.role() == Role::Leader {
            self.send_entries(pos, outputs);
            self.advance_transfer(outputs);
        }
    }

    pub(super) fn handle_conflict(
        &mut self,
        from: NodeId,
        refused: LogIndex,
        hint: EntryId,
        outputs: &mut Vec<Output>,
    ) {
        let Some(pos) = self.heard_from(from) else {
            return;
        };
        let peer = &self.state.peers()[pos];
        // Ignore delayed or duplicated rejections.
        let stale = match peer.state {
            State::Probe { .. } => refused != peer.next.previous(),
            State::Stream => refused >= peer.next,
            State::Snapshot(_) => true,
        };
        if stale {
            return;
        }
        if refused <= peer.matched {
            if !peer.report.is_some_and(|report| report.tail_uncertain) {
                return;
            }
            // The peer has lost entries that it acknowledged.
            self.state.peer_mut(pos).matched = LogIndex(0);
        }
        let base = self.log.base().index;
        let next = if hint.index < base {
            // The entries that the peer lacks were compacted. Probing from `base` makes
            // `send_entries` send a snapshot instead.
            base
        } else {
            let end = hint.index.min(refused);
            self.log.floor(end, hint.term).index.next().min(refused)
        };
        self.state.peer_mut(pos).probe_from(next);
        self.send_entries(pos, outputs);
    }

    /// Records a reply from a peer and returns its position in `peers`. `None` if this node is not
    /// the leader or the peer is unknown.
    pub(super) fn heard_from(&mut self, from: NodeId) -> Option<usize> {
        let pos = self.peer_position(from)?;
        let peer = self.state.peer_mut(pos);
        (peer.heard_ms, peer.is_down) = (self.now_ms, false);
        Some(pos)
    }

    /// Commits the highest index persisted by a quorum, if it is from the current term (paper
    /// 5.4.2). The leader counts itself only once its own copy is persisted (thesis 10.2.1).
    pub(super) fn maybe_commit(&mut self, outputs: &mut Vec<Output>) {
        let own = if bug::LeaderCountsUnpersisted.injected() {
            self.last().index
        } else {
            self.persisted
        };
        let excluded = match bug::CountsExcludedVoters.injected() {
            true => 0,
            false => self.excluded_slots(),
        };
        let counted = |peer: &Progress| match self.is_in(excluded, peer.id) {
            true => 0,
            false => peer.matched.0,
        };
        let index = LogIndex(self.quorum_value(own.0, counted));
        let in_current_term =
            index >= self.state.leader().term_start || bug::CommitsEarlierTermByCounting.injected();
        if index <= self.commit || !in_current_term {
            return;
        }
        self.advance_commit(index, outputs);
        self.backoff
            .time_commits(self.now_ms, index, self.last().index);
        self.complete_reads(outputs);
        self.advance_membership_change(outputs);
    }
}
