//! Heartbeat rounds and ReadIndex (thesis 6.2, 6.4).

use std::cmp::Reverse;

use super::core::Core;
use super::message::{Body, Report};
use super::progress::{Checkpoint, State};
use super::roles::RoleState;
use super::types::Output;
use crate::bug;
use crate::limits::{MAX_PENDING_READS, MAX_ROUND_TRIP_ENTRIES};
use crate::types::{LogIndex, NodeId};

/// A ReadIndex request that waits for a quorum to acknowledge a heartbeat round.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingRead {
    pub(super) request: u64,
    /// The first heartbeat round sent after the request arrived.
    round: u64,
    index: LogIndex,
}

impl Core {
    pub(super) fn read_index(&mut self, request: u64, outputs: &mut Vec<Output>) {
        let leader = match &mut self.state {
            RoleState::Leader(leader) if leader.reads.len() < MAX_PENDING_READS => leader,
            _ => return outputs.push(Output::ReadIndexFailed { request }),
        };
        // Wait for at least the no-op: a new leader's commit index may be stale, but all entries
        // committed by earlier leaders precede its no-op (paper section 8).
        let index = match bug::NoNoop.injected() {
            true => self.commit,
            false => self.commit.max(leader.term_start),
        };
        let round = leader.round + 1;
        let waiting = PendingRead {
            request,
            round,
            index,
        };
        leader.reads.push_back(waiting);
        self.begin_round_for_reads(outputs);
    }

    /// Begins a round if reads need one. While a round for earlier reads is in flight, later ones wait and
    /// share the next.
    fn begin_round_for_reads(&mut self, outputs: &mut Vec<Output>) {
        let (leader, acked) = (self.state.leader(), self.acked_round());
        let oldest_unconfirmed = leader.reads.iter().find(|read| read.round > acked);
        if oldest_unconfirmed.is_some_and(|read| read.round > leader.round) {
            self.begin_round(outputs);
        }
    }

    /// Sends a heartbeat to every peer.
    pub(super) fn begin_round(&mut self, outputs: &mut Vec<Output>) {
        let leader = self.state.leader_mut();
        leader.round += 1;
        leader.heartbeat_at_ms = self.now_ms.saturating_add(self.timing.heartbeat_ms);
        let change_is_pending = self.configs.current().index > self.commit;
        let now_ms = self.now_ms;
        leader.peers.retain(|peer| {
            let until_ms = peer.leaving_until_ms;
            until_ms.is_none_or(|until_ms| change_is_pending || now_ms < until_ms)
        });
        for pos in 0..self.state.peers().len() {
            self.send_heartbeat(pos, outputs);
        }
        self.complete_reads(outputs);
    }

    pub(super) fn send_heartbeat(&mut self, pos: usize, outputs: &mut Vec<Output>) {
        let rank = self.rank_of(pos);
        let (round, last) = (self.state.leader().round, self.last().index);
        let peer = self.state.peer_mut(pos);
        peer.measure_lag(self.now_ms, last);
        if peer.acked_round >= peer.checkpoint.round {
            peer.checkpoint = Checkpoint {
                round,
                sent_ms: self.now_ms,
                next: peer.next,
                last,
            };
        }
        let commit = self.commit.min(peer.matched);
        let to = peer.id;
        let body = Body::Heartbeat {
            round,
            commit,
            rank,
        };
        self.send(to, body, outputs);
        self.send_disk_probe(pos, outputs);
    }

    /// A peer's rank among the other voters by match index, then by penalty; 0 is the best.
    fn rank_of(&self, pos: usize) -> u8 {
        let (config, peers) = (self.current_config(), self.state.peers());
        let key = |at: usize| (Reverse(peers[at].matched), peers[at].penalty, at);
        let before =
            (0..peers.len()).filter(|&at| config.is_voter(peers[at].id) && key(at) < key(pos));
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
        let last = self.last().index;
        if round > self.state.leader().round || received > last {
            return;
        }
        let now_ms = self.now_ms;
        let stuck_ms = self.election_timeout_ms();
        let peer = self.state.peer_mut(pos);
        (peer.report, peer.received) = (Some(report), received);
        peer.acked_round = peer.acked_round.max(round);
        let checkpoint = peer.checkpoint;
        // A reply that took an election timeout measures a stall, not the distance.
        if round == checkpoint.round && now_ms - checkpoint.sent_ms < self.timing.election_ms {
            peer.entries_per_round_trip = (last.0 - checkpoint.last.0).min(MAX_ROUND_TRIP_ENTRIES);
        }
        match &mut peer.state {
            // The follower received the probing append, so resume normal replication without
            // waiting for its fsync.
            State::Probe { .. } if received >= peer.next.previous() => {
                peer.stream_from(received.next());
            }
            // The probe or its reply may have been lost; send it again.
            State::Probe { waiting } => *waiting = false,
            // Entries sent before this heartbeat did not arrive; fall back to probing.
            State::Stream if round >= checkpoint.round && received.next() < checkpoint.next => {
                peer.probe_from(received.next());
            }
            State::Stream => {}
            State::Snapshot(sending) => {
                if now_ms.saturating_sub(sending.last_activity_ms) >= stuck_ms {
                    // The chunk may only be slow. Sending it again would clog a slow link.
                    self.send_chunk(pos, 0, outputs);
                }
            }
        }
        if report.tail_uncertain {
            let index = self.last().index;
            self.send(from, Body::LastIndex { index }, outputs);
        }
        self.send_entries(pos, outputs);
        self.complete_reads(outputs);
        self.begin_round_for_reads(outputs);
        self.advance_transfer(outputs);
    }

    /// The latest round acknowledged by a quorum.
    fn acked_round(&self) -> u64 {
        self.quorum_value(self.state.leader().round, |peer| peer.acked_round)
    }

    /// Completes each ReadIndex request once a majority has acknowledged its heartbeat and its
    /// index is committed.
    pub(super) fn complete_reads(&mut self, outputs: &mut Vec<Output>) {
        if self.state.leader().reads.is_empty() {
            return;
        }
        let acked = self.acked_round();
        let reads = &mut self.state.leader_mut().reads;
        while let Some(first) = reads.front().copied()
            && first.round <= acked
            && first.index <= self.commit
        {
            reads.pop_front();
            outputs.push(Output::ReadIndexReady {
                request: first.request,
                index: first.index,
            });
        }
    }
}
