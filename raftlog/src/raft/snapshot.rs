//! Log compaction and sending snapshots to lagging followers (paper section 7).

use super::core::Core;
use super::message::{Body, Snapshot};
use super::progress::{SnapshotSend, State};
use super::roles::RoleState;
use super::types::Output;
use crate::limits::{CATCH_UP_STALL_MS, SNAPSHOT_CHUNK_BYTES};
use crate::types::{LogIndex, NodeId};

/// The part of the leader's log that a peer lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Needed {
    pub peer: NodeId,
    /// The first entry that it needs.
    pub from: LogIndex,
    /// Whether the peer is working through a snapshot or the entries after it. If those entries are
    /// compacted, it has to start over.
    pub is_catching_up: bool,
}

impl Core {
    pub(super) fn compacted(
        &mut self,
        snapshot: Snapshot,
        first_index: LogIndex,
        outputs: &mut Vec<Output>,
    ) {
        let newest = self.snapshot.map_or(LogIndex(0), |s| s.last.index);
        let base = self.log.base().index;
        if snapshot.last.index < newest.max(base) {
            // Ignore this snapshot: a newer one was installed while it was being written.
            return;
        }
        assert!(
            snapshot.last.index <= self.commit && self.log.has(snapshot.last),
            "snapshot at {:?} is not a committed entry (commit index {})",
            snapshot.last,
            self.commit
        );
        assert!(
            first_index > base && first_index <= snapshot.last.index.next(),
            "invalid first index {first_index} (log base {base}, snapshot index {})",
            snapshot.last.index
        );
        self.snapshot = Some(snapshot);
        self.log.compact(first_index.previous());
        // This keeps the configuration in effect at the snapshot index, because compaction never
        // goes past that index.
        self.configs.compact(first_index.previous());
        if let RoleState::Leader(leader) = &mut self.state {
            leader.snapshot_wanted = false;
            for pos in 0..self.state.peers().len() {
                let id = self.state.peers()[pos].id;
                let is_gone = self.needed_from().all(|needed| needed.peer != id);
                match &mut self.state.peer_mut(pos).state {
                    State::Probe { waiting } => {
                        *waiting = false;
                        self.send_entries(pos, outputs);
                    }
                    // Otherwise a dead peer would keep the old file's disk space in use.
                    State::Snapshot(_) if is_gone => self.begin_snapshot(pos, outputs),
                    State::Snapshot(_) | State::Stream => {}
                }
            }
        }
    }

    /// The entries that responsive or progressing peers still need. Compaction should keep them if
    /// disk space allows.
    pub fn needed_from(&self) -> impl Iterator<Item = Needed> {
        let first = self.log.base().index.next();
        self.state.peers().iter().filter_map(move |peer| {
            let has = match peer.state {
                State::Snapshot(sending) => sending.snapshot.last.index,
                _ => peer.matched,
            };
            // On a slow link, heartbeats queue behind the data, so progress is the better signal.
            let is_catching_up = peer
                .catching_up_ms
                .is_some_and(|at_ms| self.now_ms.saturating_sub(at_ms) < CATCH_UP_STALL_MS);
            (is_catching_up || self.is_responsive(peer)).then_some(Needed {
                peer: peer.id,
                from: first.max(has.next()),
                is_catching_up,
            })
        })
    }

    /// Whether this snapshot is being sent to a peer, so its file must stay readable.
    #[must_use]
    pub fn sends_snapshot(&self, snapshot: &Snapshot) -> bool {
        self.state.peers().iter().any(
            |peer| matches!(peer.state, State::Snapshot(sending) if sending.snapshot == *snapshot),
        )
    }

    pub(super) fn handle_needs_snapshot(&mut self, from: NodeId, outputs: &mut Vec<Output>) {
        if let Some(pos) = self.heard_from(from)
            && !matches!(self.state.peers()[pos].state, State::Snapshot(_))
        {
            self.begin_snapshot(pos, outputs);
        }
    }

    /// Starts sending a snapshot, or requests one from the caller if none is usable.
    pub(super) fn begin_snapshot(&mut self, pos: usize, outputs: &mut Vec<Output>) {
        let base = self.log.base().index;
        let usable = self.snapshot.filter(|snapshot| snapshot.last.index >= base);
        let Some(snapshot) = usable else {
            self.state.peer_mut(pos).state = State::Probe { waiting: true };
            if !std::mem::replace(&mut self.state.leader_mut().snapshot_wanted, true) {
                outputs.push(Output::SnapshotWanted);
            }
            return;
        };
        let Some(entry) = self.configs.at(snapshot.last.index) else {
            unreachable!("compaction should keep the newest snapshot's configuration");
        };
        if self.is_responsive(&self.state.peers()[pos]) {
            self.state.peer_mut(pos).catching_up_ms = Some(self.now_ms);
        }
        self.state.peer_mut(pos).state = State::Snapshot(SnapshotSend {
            snapshot,
            config: *entry,
            offset: 0,
            last_activity_ms: self.now_ms,
            is_probing: false,
        });
        self.send_chunk(pos, SNAPSHOT_CHUNK_BYTES, outputs);
    }

    /// Resumes a transfer after a reconnect. If nothing was transferred yet, switches to the newest
    /// snapshot, because the log entries that follow the old snapshot may be gone.
    pub(super) fn resume_snapshot(&mut self, pos: usize, outputs: &mut Vec<Output>) {
        match self.state.peers()[pos].state {
            State::Snapshot(sending) if sending.offset == 0 => self.begin_snapshot(pos, outputs),
            _ => self.send_chunk(pos, SNAPSHOT_CHUNK_BYTES, outputs),
        }
    }

    /// Sends up to `max_bytes` of the snapshot. An empty chunk requests the peer's progress.
    pub(super) fn send_chunk(&mut self, pos: usize, max_bytes: u32, outputs: &mut Vec<Output>) {
        let now_ms = self.now_ms;
        let peer = self.state.peer_mut(pos);
        let State::Snapshot(sending) = &mut peer.state else {
            return;
        };
        sending.last_activity_ms = now_ms;
        sending.is_probing = max_bytes == 0;
        let SnapshotSend {
            snapshot,
            config,
            offset,
            ..
        } = *sending;
        let remaining = snapshot.bytes - offset;
        let bytes = remaining.min(u64::from(max_bytes)) as u32;
        let to = peer.id;
        let body = Body::SnapshotChunk {
            snapshot,
            config,
            offset,
            bytes,
        };
        self.send(to, body, outputs);
    }

    pub(super) fn handle_snapshot_reply(
        &mut self,
        from: NodeId,
        snapshot: Snapshot,
        next_offset: u64,
        outputs: &mut Vec<Output>,
    ) {
        let now_ms = self.now_ms;
        let Some(pos) = self.heard_from(from) else {
            return;
        };
        let State::Snapshot(sending) = &mut self.state.peer_mut(pos).state else {
            return;
        };
        if sending.snapshot != snapshot || next_offset > snapshot.bytes {
            return;
        }
        if next_offset == 0 && self.snapshot.is_some_and(|newest| newest != snapshot) {
            // Send the newest snapshot instead. The older one may be damaged, or the log entries
            // that follow it may have been compacted away.
            self.begin_snapshot(pos, outputs);
            return;
        }
        let moved = sending.offset != next_offset;
        let was_lost = sending.is_probing && !moved;
        sending.offset = next_offset;
        sending.last_activity_ms = now_ms;
        if moved {
            self.state.peer_mut(pos).catching_up_ms = Some(now_ms);
        }
        // After the last chunk, wait for the peer to install the snapshot and send `Matched`.
        if (moved || was_lost) && next_offset < snapshot.bytes {
            self.send_chunk(pos, SNAPSHOT_CHUNK_BYTES, outputs);
        }
    }
}
