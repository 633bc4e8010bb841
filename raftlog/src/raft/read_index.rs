//! Heartbeat rounds and ReadIndex (thesis 6.2, 6.4).

use std::collections::VecDeque;

use super::core::Core;
use super::message::{Body, Report};
use super::progress::State;
use super::types::{Output, Role};
use crate::bug;
use crate::limits::MAX_PENDING_READS;
use crate::types::{LogIndex, NodeId};

/// ReadIndex requests waiting for a quorum to acknowledge a heartbeat round.
#[derive(Debug)]
pub(super) struct PendingReads {
    /// Oldest first, so rounds and indexes are non-decreasing.
    waiting: VecDeque<PendingRead>,
}

#[derive(Debug, Clone, Copy)]
struct PendingRead {
    request: u64,
    /// The first heartbeat round sent after the request arrived.
    round: u64,
    index: LogIndex,
}

impl PendingReads {
    pub(super) fn new() -> Self {
        Self {
            waiting: VecDeque::with_capacity(MAX_PENDING_READS),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

impl Core {
    pub(super) fn read_index(&mut self, request: u64, outputs: &mut Vec<Output>) {
        if self.role != Role::Leader || self.reads.waiting.len() == MAX_PENDING_READS {
            return outputs.push(Output::ReadIndexFailed { request });
        }
        // Wait for at least the no-op: a new leader's commit index may be stale, but all entries
        // committed by earlier leaders precede its no-op (paper section 8).
        let index = match bug::injected("NoNoop") {
            true => self.commit,
            false => self.commit.max(self.term_start),
        };
        let round = self.round + 1;
        let waiting = PendingRead {
            request,
            round,
            index,
        };
        self.reads.waiting.push_back(waiting);
        // Send heartbeats now to confirm leadership, unless a heartbeat round is already in flight.
        // In that case, this read waits for the next round.
        if self.acked_round() == self.round {
            self.begin_round(outputs);
        }
    }

    /// Sends a heartbeat to every peer.
    pub(super) fn begin_round(&mut self, outputs: &mut Vec<Output>) {
        self.round += 1;
        self.heartbeat_at_ms = self.now_ms.saturating_add(self.timing.heartbeat_ms);
        let change_is_pending = self.configs.current().index > self.commit;
        let now_ms = self.now_ms;
        self.peers.retain(|peer| {
            let until_ms = peer.leaving_until_ms;
            until_ms.is_none_or(|until_ms| change_is_pending || now_ms < until_ms)
        });
        for pos in 0..self.peers.len() {
            self.send_heartbeat(pos, outputs);
        }
        self.complete_reads(outputs);
    }

    pub(super) fn send_heartbeat(&mut self, pos: usize, outputs: &mut Vec<Output>) {
        let rank = self.rank_of(pos);
        let round = self.round;
        let peer = &mut self.peers[pos];
        peer.next_at_round = peer.next;
        let commit = self.commit.min(peer.matched);
        let to = peer.id;
        let body = Body::Heartbeat {
            round,
            commit,
            rank,
        };
        self.send(to, body, outputs);
    }

    /// A peer's rank among the other voters by match index; 0 is the most up to date.
    fn rank_of(&self, pos: usize) -> u8 {
        let (config, peer) = (self.current_config(), &self.peers[pos]);
        let before = self.peers.iter().enumerate().filter(|(at, other)| {
            let further = other.matched > peer.matched;
            config.is_voter(other.id) && (further || other.matched == peer.matched && *at < pos)
        });
        before.count() as u8
    }

    pub(super) fn handle_heartbeat_reply(
        &mut self,
        from: NodeId,
        round: u64,
        received: LogIndex,
        report: Report,
        outputs: &mut Vec<Output>,
    ) {
        let Some(pos) = self.heard_from(from) else {
            return;
        };
        if round > self.round || received > self.last().index {
            return;
        }
        let is_newest = round == self.round;
        let now_ms = self.now_ms;
        let stuck_ms = self.election_timeout_ms();
        let peer = &mut self.peers[pos];
        peer.report = Some(report);
        peer.acked_round = peer.acked_round.max(round);
        match &mut peer.state {
            // The follower received the probing append, so resume normal replication without
            // waiting for its fsync.
            State::Probe { .. } if received >= peer.next.previous() => {
                peer.stream_from(received.next());
            }
            // The probe or its reply may have been lost; send it again.
            State::Probe { waiting } => *waiting = false,
            // Entries sent before this heartbeat did not arrive; fall back to probing.
            State::Stream if is_newest && received.next() < peer.next_at_round => {
                peer.probe_from(received.next());
            }
            State::Stream => {}
            State::Snapshot(sending) => {
                if now_ms.saturating_sub(sending.last_activity_ms) >= stuck_ms {
                    self.resume_snapshot(pos, outputs);
                }
            }
        }
        self.send_entries(pos, outputs);
        if is_newest {
            self.complete_reads(outputs);
            let needed_round = self.reads.waiting.back().map(|waiting| waiting.round);
            if needed_round > Some(self.round) && self.acked_round() == self.round {
                self.begin_round(outputs);
            }
        }
        self.advance_transfer(outputs);
    }

    /// The latest round acknowledged by a quorum.
    fn acked_round(&self) -> u64 {
        self.quorum_value(self.round, |peer| peer.acked_round)
    }

    /// Completes each ReadIndex request once a majority has acknowledged its heartbeat and its
    /// index is committed.
    pub(super) fn complete_reads(&mut self, outputs: &mut Vec<Output>) {
        if self.reads.is_empty() {
            return;
        }
        let acked = self.acked_round();
        while let Some(first) = self.reads.waiting.front().copied()
            && first.round <= acked
            && first.index <= self.commit
        {
            self.reads.waiting.pop_front();
            outputs.push(Output::ReadIndexReady {
                request: first.request,
                index: first.index,
            });
        }
    }

    pub(super) fn fail_reads(&mut self, outputs: &mut Vec<Output>) {
        for PendingRead { request, .. } in self.reads.waiting.drain(..) {
            outputs.push(Output::ReadIndexFailed { request });
        }
    }
}
