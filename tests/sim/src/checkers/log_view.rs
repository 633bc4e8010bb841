//! Saves and restores the checkers' knowledge of the replicated log, for rollbacks. Their knowledge
//! of clients and tokens is never rolled back.

use super::history::History;
use super::{Checkers, election_safety, log_matching, logs, one_vote, quorums};

#[derive(Clone, Debug)]
pub struct LogView {
    history: History,
    logs: Vec<logs::ShadowLog>,
    election_safety: election_safety::ElectionSafety,
    log_matching: log_matching::LogMatching,
    one_vote: one_vote::OneVote,
    quorums: quorums::Quorums,
}

impl Checkers {
    /// Call while all nodes are stopped.
    pub fn log_view(&self) -> LogView {
        LogView {
            history: self.history.clone(),
            logs: self.logs.clone(),
            election_safety: self.election_safety.clone(),
            log_matching: self.log_matching.clone(),
            one_vote: self.one_vote.clone(),
            quorums: self.quorums.clone(),
        }
    }

    pub fn rolled_back(&mut self, view: LogView) {
        LogView {
            history: self.history,
            logs: self.logs,
            election_safety: self.election_safety,
            log_matching: self.log_matching,
            one_vote: self.one_vote,
            quorums: self.quorums,
        } = view;
        // These refer to terms and log indexes, which will be used again.
        self.ready.clear();
        self.handoff = Default::default();
        self.sequence_order = Default::default();
        let attempts = self.attempts.keys().filter_map(|(_, _, attempt)| *attempt);
        self.rolled_back = attempts.map(|attempt| attempt.owner).collect();
        (0..self.logs.len()).for_each(|node| self.late_expiry.forget_after(node, 0));
    }

    /// The highest token that any node has issued, before or after a rollback.
    pub fn highest_token(&self) -> u64 {
        self.tokens.highest_issued()
    }
}
