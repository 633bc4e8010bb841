//! Checks the term of incoming messages and dispatches them.

use super::core::Core;
use super::message::{Ballot, Body, Message};
use super::types::{Output, Role};
use crate::limits::MAX_TERM;
use crate::types::{LogIndex, NodeId, Term};

impl Core {
    pub(super) fn receive(&mut self, from: NodeId, message: Message, outputs: &mut Vec<Output>) {
        let Message { term, body } = message;
        if from == self.node_id || term.0 > MAX_TERM {
            return;
        }
        match body {
            Body::LeaderProbe => return self.handle_leader_probe(from, outputs),
            _ if self.is_quarantined => return,
            Body::Exclusion(exclusion) => return self.handle_exclusion(exclusion),
            Body::PreVote { last } => return self.handle_pre_vote(from, term, last, outputs),
            Body::Vote { last, transfer } => {
                return self.handle_vote(from, term, last, transfer, outputs);
            }
            Body::PreVoteReply { ballot } if ballot != Ballot::Refused => {
                return self.pre_vote_granted(from, term, ballot, outputs);
            }
            _ => {}
        }
        let from_leader = matches!(
            body,
            Body::Append { .. } | Body::Heartbeat { .. } | Body::SnapshotChunk { .. }
        );
        if term < self.hard.term {
            if from_leader || body == Body::TimeoutNow {
                self.send(from, Body::StaleTerm, outputs);
            }
            return;
        }
        if from_leader {
            if !self.follow(from, term, outputs) {
                return;
            }
        } else if term > self.hard.term {
            if body == Body::TimeoutNow {
                return;
            }
            self.become_follower(term, None, outputs);
        }
        match body {
            Body::Append {
                previous,
                run,
                commit,
            } => self.handle_append(from, previous, run, commit, outputs),
            Body::Heartbeat {
                round,
                commit,
                rank,
            } => self.handle_heartbeat(from, round, commit, rank, outputs),
            Body::SnapshotChunk {
                snapshot,
                config,
                offset,
                bytes,
            } => self.handle_snapshot_chunk(from, snapshot, config, offset, bytes, outputs),
            Body::LastIndex { index } => self.handle_last_index(from, index),
            Body::DiskProbe { id } => self.handle_disk_probe(from, id, outputs),
            Body::DiskProbeReply { id, write_ms } => {
                self.handle_disk_probe_reply(from, id, write_ms)
            }
            Body::TimeoutNow => self.handle_timeout_now(from, outputs),
            Body::NotLeading => self.handle_not_leading(from),
            Body::VoteReply { ballot } => self.handle_vote_reply(from, ballot, outputs),
            Body::PreVoteReply { .. } => self.pre_vote_refused(),
            Body::Matched { up_to } => self.handle_matched(from, up_to, outputs),
            Body::Conflict { refused, hint } => self.handle_conflict(from, refused, hint, outputs),
            Body::NeedsSnapshot => self.handle_needs_snapshot(from, outputs),
            Body::HeartbeatReply {
                round,
                received,
                report,
            } => self.handle_heartbeat_reply(from, round, received, report, outputs),
            Body::SnapshotReply {
                snapshot,
                next_offset,
            } => self.handle_snapshot_reply(from, snapshot, next_offset, outputs),
            Body::StaleTerm
            | Body::Exclusion(_)
            | Body::PreVote { .. }
            | Body::Vote { .. }
            | Body::LeaderProbe => {}
        }
    }

    /// On a slow link, heartbeats queue behind a large message for longer than any timeout. Its
    /// bytes then count as contact, and a reply that acknowledges nothing keeps the leader in office.
    pub(super) fn receiving(&mut self, from: NodeId, outputs: &mut Vec<Output>) {
        let is_overdue = self.now_ms - self.heard_leader_ms >= 2 * self.timing.heartbeat_ms;
        if self.leader == Some(from) && is_overdue && self.hard_persisted {
            self.follow(from, self.hard.term, outputs);
            self.send(from, Body::Matched { up_to: LogIndex(0) }, outputs);
        }
    }

    /// Accepts `from` as the leader of `term`. Returns false if that term already has a different
    /// leader.
    fn follow(&mut self, from: NodeId, term: Term, outputs: &mut Vec<Output>) -> bool {
        let same_term = term == self.hard.term;
        if same_term && (self.role() == Role::Leader || self.leader.is_some_and(|l| l != from)) {
            return false;
        }
        if !same_term || self.role() != Role::Follower || self.leader.is_none() {
            self.become_follower(term, Some(from), outputs);
        }
        self.record_contact(self.now_ms - self.heard_leader_ms, outputs);
        self.heard_leader_ms = self.now_ms;
        self.failover.clear();
        self.reset_election_timer();
        true
    }
}
