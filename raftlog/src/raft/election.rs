//! Elections (paper 5.2, 5.4.1; thesis 9.6).

use super::config::{Config, ConfigEntry};
use super::core::Core;
use super::message::{Ballot, Body, EntryId, Message};
use super::roles::{Campaign, Follower, RoleState};
use super::types::{Output, Role};
use crate::bug;
use crate::limits::MAX_TERM;
use crate::types::{HardState, NodeId, Term};

const PRE_VOTE_REFUSED: Body = Body::PreVoteReply {
    ballot: Ballot::Refused,
};
const VOTE_REFUSED: Body = Body::VoteReply {
    ballot: Ballot::Refused,
};

impl Core {
    pub(super) fn reset_election_timer(&mut self) {
        let timeout_ms = self.election_timeout_ms();
        let wait_ms = self.jitter.between(timeout_ms, 2 * timeout_ms);
        self.election_at_ms = self.now_ms.saturating_add(wait_ms);
    }

    /// A node may campaign if it may be a voter, its disk can persist a vote, and it is neither
    /// quarantined nor installing a snapshot.
    pub(super) fn may_campaign(&self) -> bool {
        self.role() != Role::Leader
            && self.may_be_voter()
            && !self.is_quarantined
            && !self.is_persisting_vote()
            && !self.disk_is_hung()
            && !self.is_installing()
            && self.hard.term.0 < MAX_TERM
    }

    /// Until its removal commits, a voter may be the only node whose log can win an election. Its own
    /// vote does not count (thesis 4.2.2). All configurations before the latest are committed.
    fn may_be_voter(&self) -> bool {
        let latest = self.configs.current();
        let is_voter = |entry: &ConfigEntry| entry.config.is_voter(self.node_id);
        let previous = || self.configs.at(latest.index.previous());
        is_voter(latest) || latest.index > self.commit && previous().is_some_and(is_voter)
    }

    /// Whether the current election is waiting for this node's disk. Starting or supporting the next
    /// one would abort it, and on a slow disk every election would end that way.
    fn is_persisting_vote(&self) -> bool {
        !self.hard_persisted && !bug::FixedTimeouts.injected()
    }

    /// Starts a pre-vote. A sole voter skips straight to the election.
    ///
    /// A candidate keeps the votes that it has, and can still win its term if the rest arrive late.
    pub(super) fn pre_campaign(&mut self, outputs: &mut Vec<Output>) {
        if self.current_config().is_single() {
            if self.role() != Role::Candidate {
                self.campaign(false, outputs);
            }
            return;
        }
        let mut follower = match &mut self.state {
            RoleState::Follower(follower) => std::mem::take(follower),
            RoleState::Candidate { .. } if bug::FixedTimeouts.injected() => Follower::default(),
            RoleState::Candidate { campaign, .. } => Follower {
                timed_out_campaign: Some(std::mem::take(campaign)),
                ..Follower::default()
            },
            RoleState::Leader(_) => unreachable!("a leader should not campaign"),
        };
        follower.pre_votes = Some(Vec::new());
        self.state = RoleState::Follower(follower);
        // Forget the old leader: a node that believes in a live leader refuses others' pre-votes.
        self.leader = None;
        let retry_ms = self.pre_vote_retry_ms();
        self.election_at_ms = self.now_ms.saturating_add(retry_ms);
        let term = Term(self.hard.term.0 + 1);
        let body = Body::PreVote { last: self.last() };
        self.send_to_voters(Message { term, body }, outputs);
    }

    /// Starts an election. Vote requests wait until the new term and own vote are persisted, so a
    /// crash cannot lead to two campaigns with different logs in one term.
    pub(super) fn campaign(&mut self, by_transfer: bool, outputs: &mut Vec<Output>) {
        if by_transfer {
            self.backoff.excuse_term();
        }
        self.become_follower(Term(self.hard.term.0 + 1), None, outputs);
        self.set_hard(HardState {
            term: self.hard.term,
            voted_for: Some(self.node_id),
        });
        let campaign = Campaign {
            since_ms: self.now_ms,
            votes: Vec::new(),
        };
        self.state = RoleState::Candidate {
            campaign,
            by_transfer,
        };
        self.reset_election_timer();
    }

    /// Called once the hard state, which includes a candidate's own vote, is persisted.
    pub(super) fn request_votes(&mut self, outputs: &mut Vec<Output>) {
        let RoleState::Candidate {
            campaign,
            by_transfer,
        } = &self.state
        else {
            return;
        };
        if self.has_won(&campaign.votes) {
            return self.become_leader(campaign.since_ms, outputs);
        }
        let body = Body::Vote {
            last: self.last(),
            transfer: *by_transfer,
        };
        let term = self.hard.term;
        self.send_to_voters(Message { term, body }, outputs);
    }

    pub(super) fn handle_pre_vote(
        &mut self,
        from: NodeId,
        term: Term,
        last: EntryId,
        outputs: &mut Vec<Output>,
    ) {
        if term <= self.hard.term {
            // Include this node's term in the refusal, so that the candidate adopts it. Otherwise,
            // if one node has the higher term and another the longer log, neither could ever win a
            // pre-vote.
            return self.send(from, PRE_VOTE_REFUSED, outputs);
        }
        if self.has_live_leader() || self.is_persisting_vote() || !self.is_up_to_date(last) {
            return self.send(from, PRE_VOTE_REFUSED, outputs);
        }
        // Two simultaneous candidates would split the vote, so one abandons its pre-vote. If both
        // did, as they would whenever their requests cross on a slow link, neither would ever win.
        if (last, from) > (self.last_for_votes(), self.node_id)
            && let RoleState::Follower(follower) = &mut self.state
            && follower.pre_votes.take().is_some()
        {
            self.reset_election_timer();
        }
        self.defer_election();
        self.send_exclusion(from, last, outputs);
        let ballot = self.ballot_for(last);
        let body = Body::PreVoteReply { ballot };
        let message = Message { term, body };
        outputs.push(Output::Send { to: from, message });
    }

    pub(super) fn pre_vote_granted(
        &mut self,
        from: NodeId,
        term: Term,
        ballot: Ballot,
        outputs: &mut Vec<Output>,
    ) {
        if term.0 == self.hard.term.0 + 1
            && let RoleState::Follower(follower) = &mut self.state
            && let Some(votes) = &mut follower.pre_votes
        {
            record_vote(votes, from, ballot, &self.configs.current().config);
            let votes = votes.clone();
            if self.has_won(&votes) {
                self.campaign(false, outputs);
            }
        }
    }

    pub(super) fn pre_vote_refused(&mut self) {
        if self.leader.is_some() || self.role() != Role::Follower {
            return;
        }
        // The pre-vote was refused with a higher term, so this node is now a follower. Retry soon,
        // unless elections are slow: that term's may still be in progress.
        if self.backoff.is_active() {
            self.reset_election_timer();
        } else {
            let retry_ms = self.pre_vote_retry_ms();
            let at_ms = self.now_ms.saturating_add(retry_ms);
            self.election_at_ms = self.election_at_ms.min(at_ms);
        }
    }

    pub(super) fn handle_vote(
        &mut self,
        from: NodeId,
        term: Term,
        last: EntryId,
        transfer: bool,
        outputs: &mut Vec<Output>,
    ) {
        if term < self.hard.term {
            return self.send(from, VOTE_REFUSED, outputs);
        }
        if term > self.hard.term {
            // Ignore the request while the leader is alive, unless it is a leadership transfer
            // (thesis 4.2.3).
            if !transfer && self.has_live_leader() {
                return;
            }
            if transfer {
                self.backoff.excuse_term();
            }
            self.become_follower(term, None, outputs);
        }
        let voted_for = self.hard.voted_for;
        let can_vote = voted_for.is_none() && self.leader.is_none() || voted_for == Some(from);
        let can_vote = can_vote || bug::VotesTwice.injected();
        let is_up_to_date = self.is_up_to_date(last);
        let ballot = self.ballot_for(last);
        match &mut self.state {
            RoleState::Follower(follower) if can_vote && is_up_to_date => {
                follower.pre_votes = None;
                follower.vote_due = Some((from, ballot));
            }
            _ => return self.send(from, VOTE_REFUSED, outputs),
        }
        if voted_for != Some(from) {
            self.set_hard(HardState {
                term,
                voted_for: Some(from),
            });
        }
        self.reset_election_timer();
        self.send_exclusion(from, last, outputs);
        self.send_pending_vote(outputs);
    }

    /// Sends the granted vote once it is persisted.
    pub(super) fn send_pending_vote(&mut self, outputs: &mut Vec<Output>) {
        let can_send = self.hard_persisted || bug::RepliesBeforePersisting.injected();
        if let RoleState::Follower(follower) = &mut self.state
            && let Some((to, ballot)) = follower.vote_due.take_if(|_| can_send)
        {
            self.send(to, Body::VoteReply { ballot }, outputs);
        }
    }

    pub(super) fn handle_vote_reply(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        outputs: &mut Vec<Output>,
    ) {
        let campaign = match &mut self.state {
            RoleState::Follower(follower) => follower.timed_out_campaign.as_mut(),
            RoleState::Candidate { campaign, .. } => Some(campaign),
            RoleState::Leader(_) => None,
        };
        let Some(campaign) = campaign.filter(|_| self.hard_persisted) else {
            return;
        };
        let granted = ballot != Ballot::Refused;
        if granted {
            record_vote(
                &mut campaign.votes,
                from,
                ballot,
                &self.configs.current().config,
            );
        }
        let (since_ms, votes) = (campaign.since_ms, campaign.votes.clone());
        if self.has_won(&votes) {
            self.become_leader(since_ms, outputs);
        } else if !granted && !self.backoff.is_active() {
            // The vote is split or this node's log is behind; retry before the full timeout.
            let retry_ms = self.split_vote_retry_ms();
            let at_ms = self.now_ms.saturating_add(retry_ms);
            self.election_at_ms = self.election_at_ms.min(at_ms);
        }
    }

    fn is_up_to_date(&self, last: EntryId) -> bool {
        (last >= self.last_for_votes() || self.learner_since().is_some_and(|it| last >= it))
            && self.ballot_for(last) != Ballot::Refused
    }

    /// The entry that made this node a learner, or the start of its log.
    ///
    /// A learner cannot campaign, so it compares logs only up to here. It may have acknowledged earlier
    /// entries as a voter. Later ones commit only with a majority of the old voters.
    fn learner_since(&self) -> Option<EntryId> {
        let index = self
            .configs
            .learner_since(self.node_id)?
            .max(self.log.base().index);
        let term = self.log.term_at(index)?;
        Some(EntryId { term, index })
    }

    /// The entry that a candidate's log must reach to get this node's vote (paper 5.4.1).
    ///
    /// A node with a hung or full disk cannot lead, so it compares only its persisted entries to
    /// avoid blocking other candidates. This is safe because unpersisted entries were never
    /// acknowledged.
    fn last_for_votes(&self) -> EntryId {
        let disk_unavailable = self.disk_is_hung() || !self.has_space;
        match self.log.term_at(self.persisted) {
            Some(term) if disk_unavailable => EntryId {
                term,
                index: self.persisted,
            },
            _ => self.last(),
        }
    }

    /// Whether this node is the leader or heard from one within the election timeout.
    pub(super) fn has_live_leader(&self) -> bool {
        let heard_ms = self.now_ms.saturating_sub(self.heard_leader_ms);
        self.role() == Role::Leader
            || self.leader.is_some() && heard_ms < self.election_timeout_ms()
    }

    /// Whether enough voters have granted their vote or pre-vote.
    fn has_won(&self, votes: &[(NodeId, Ballot)]) -> bool {
        let ballot_of = |node| match votes.iter().find(|(voter, _)| *voter == node) {
            Some(&(_, ballot)) => ballot,
            None if node == self.node_id => self.ballot_for(self.last()),
            None => Ballot::Refused,
        };
        self.has_enough_votes(ballot_of) || self.wins_by_exclusion(ballot_of)
    }

    /// The first election needs all voters. Otherwise a majority that lost its state and started
    /// from empty logs would bootstrap the cluster a second time. So does an election that
    /// depends on a [`Ballot::Uncertain`].
    pub(super) fn has_enough_votes(&self, ballot_of: impl Fn(NodeId) -> Ballot) -> bool {
        let config = self.current_config();
        let mut voters = config.members().filter(|node| config.is_voter(*node));
        let is_unanimous = voters.all(|node| ballot_of(node) != Ballot::Refused);
        let has_majority = self.is_quorum(|node| self.is_certain(ballot_of(node)));
        is_unanimous
            || has_majority && (self.is_bootstrapped() || bug::MajorityBootstraps.injected())
    }

    fn send_to_voters(&self, message: Message, outputs: &mut Vec<Output>) {
        let config = self.current_config();
        for to in config.members().filter(|node| *node != self.node_id) {
            if config.is_voter(to) || bug::LearnersVote.injected() {
                outputs.push(Output::Send { to, message });
            }
        }
    }
}

/// Ignores duplicates and non-members, so the configuration bounds the list.
fn record_vote(votes: &mut Vec<(NodeId, Ballot)>, from: NodeId, ballot: Ballot, config: &Config) {
    if config.is_member(from) && votes.iter().all(|(voter, _)| *voter != from) {
        votes.push((from, ballot));
    }
}
