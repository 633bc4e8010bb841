//! Log replication on the follower (paper figure 2, AppendEntries).

use super::config::Config;
use super::core::Core;
use super::message::{Body, EntryId, Report, Run};
use super::roles::RoleState;
use super::types::{AppendKind, Output, Source};
use crate::bug;
use crate::limits::{MAX_APPEND_BYTES, MAX_APPEND_ENTRIES, MAX_PEER_INDEX, MAX_UNPERSISTED_BYTES};
use crate::types::{LogIndex, NodeId};

impl Core {
    pub(super) fn handle_append(
        &mut self,
        from: NodeId,
        previous: EntryId,
        run: Run,
        commit: LogIndex,
        outputs: &mut Vec<Output>,
    ) {
        // Drop the append if it is invalid or a snapshot is about to replace the log. The leader
        // will resend.
        if self.is_installing() || !self.is_valid_append(previous, &run) {
            return;
        }
        // Drop the append if too much is waiting for the disk. The leader's flow control cannot
        // prevent this, because it does not count entries sent by earlier leaders.
        if self.log.total_bytes() - self.log.bytes_through(self.persisted) >= MAX_UNPERSISTED_BYTES
        {
            return;
        }
        if *self.current_config() == Config::unknown() {
            return self.send(from, Body::NeedsSnapshot, outputs);
        }
        let end = previous.index.plus(u64::from(run.count));
        let index = end.min(self.commit);
        let term = if index == previous.index {
            previous.term
        } else {
            run.term
        };
        if index >= previous.index && self.log.term_at(index).is_some_and(|own| own != term) {
            return outputs.push(Output::CommitConflict { index });
        }
        // Skip the consistency check for committed entries, which match every leader's log.
        let known = self.commit.max(previous.index);
        if end <= self.commit {
            return self.reply_to_append(outputs);
        }
        if previous.index >= self.commit && !self.log.has(previous) {
            let hint = self.log.floor(previous.index, previous.term);
            let refused = previous.index;
            return self.send(from, Body::Conflict { refused, hint }, outputs);
        }
        let remaining = (end.0 - known.0) as u32;
        let first = self.log.first_unknown(known, remaining, run.term);
        if first <= end {
            if first <= self.last().index {
                // Ignore an append that would overwrite entries known to match the leader's log. A
                // correct leader never sends such an append.
                if first <= self.verified {
                    return;
                }
                self.truncate(first, outputs);
            }
            let count = (end.0 - first.0 + 1) as u32;
            let skip = run.count - count;
            let source = Source::Received { skip };
            self.append(count, run.bytes, run.term, run.kind, source, outputs);
        }
        self.verified = self.verified.max(end);
        self.commit_up_to(commit, outputs);
        self.reply_to_append(outputs);
    }

    /// Checks that an append's fields are consistent with each other; the frame parser does not.
    fn is_valid_append(&self, previous: EntryId, run: &Run) -> bool {
        let config_is_alone = match run.kind {
            AppendKind::Config(config) => run.count == 1 && config != Config::unknown(),
            AppendKind::Noop => run.count <= 1,
            AppendKind::Commands => true,
        };
        run.count <= MAX_APPEND_ENTRIES
            && run.bytes <= MAX_APPEND_BYTES
            && run.term <= self.hard.term
            && previous.term <= run.term
            && previous.index.0 < MAX_PEER_INDEX
            && config_is_alone
    }

    fn truncate(&mut self, from: LogIndex, outputs: &mut Vec<Output>) {
        self.emit_state_changes(outputs);
        self.epoch.0 += 1;
        self.log.truncate(from);
        self.persisted = self.persisted.min(from.previous());
        outputs.push(Output::Truncate {
            from,
            previous_term: self.last().term,
            epoch: self.epoch,
        });
        if self.configs.truncate(from) {
            self.emit_config(outputs);
        }
    }

    /// Adopts the leader's commit index, capped at the last entry known to match the leader's log.
    pub(super) fn commit_up_to(&mut self, commit: LogIndex, outputs: &mut Vec<Output>) {
        let commit = commit.min(self.verified);
        if commit > self.commit {
            self.advance_commit(commit, outputs);
        }
    }

    pub(super) fn reply_to_append(&mut self, outputs: &mut Vec<Output>) {
        if let RoleState::Follower(follower) = &mut self.state {
            follower.ack_due = true;
        }
        self.acknowledge(outputs);
    }

    /// Sends the persisted match index to the leader if it advanced or a reply is due.
    pub(super) fn acknowledge(&mut self, outputs: &mut Vec<Output>) {
        let (Some(leader), RoleState::Follower(follower)) = (self.leader, &mut self.state) else {
            return;
        };
        if !self.hard_persisted && !bug::RepliesBeforePersisting.injected() {
            return;
        }
        let mut up_to = self.verified.min(self.persisted);
        if bug::RepliesBeforePersisting.injected() {
            up_to = self.verified;
        }
        let reply_due = follower.ack_due && up_to == self.verified;
        if up_to > follower.acknowledged || reply_due {
            follower.acknowledged = up_to;
            follower.ack_due = up_to < self.verified;
            self.send(leader, Body::Matched { up_to }, outputs);
        }
    }

    pub(super) fn handle_heartbeat(
        &mut self,
        from: NodeId,
        round: u64,
        commit: LogIndex,
        rank: u8,
        outputs: &mut Vec<Output>,
    ) {
        self.failover.rank = rank;
        if !self.is_installing() {
            self.commit_up_to(commit, outputs);
        }
        let body = Body::HeartbeatReply {
            round,
            received: self.verified,
            report: Report {
                has_space: self.has_space,
                fit_to_lead: self.fit_to_lead,
                tail_uncertain: self.is_tail_uncertain(),
            },
        };
        self.send(from, body, outputs);
        if let RoleState::Follower(follower) = &mut self.state
            && commit < follower.acknowledged
        {
            // The acknowledgment may have been lost; send it again.
            follower.acknowledged = commit;
            self.acknowledge(outputs);
        }
    }
}
