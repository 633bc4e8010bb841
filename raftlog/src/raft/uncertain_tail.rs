//! Keeps a node that has trimmed its log from vouching that an entry was never committed.
//!
//! Recovery cannot tell a torn write from a last batch that was acknowledged and then damaged
//! (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018). Such a node
//! has an *uncertain tail* until it has caught up with a leader. A candidate needs either a majority
//! of certain votes, which includes an intact copy of every committed entry (paper 5.4.1), or the
//! votes of all voters, which include every copy that is left. Either can do without a voter that the
//! leader had [excluded](super::exclusion).

use super::core::Core;
use super::message::{Ballot, EntryId};
use super::roles::RoleState;
use super::types::Output;
use crate::bug;
use crate::types::{LogIndex, NodeId};

impl Core {
    /// Whether this node may have lost entries that it acknowledged, and has not caught up since.
    #[must_use]
    pub fn is_tail_uncertain(&self) -> bool {
        self.uncertain_term.is_some()
    }

    /// Whether this node knows that an entry beyond its uncertain tail has committed.
    #[must_use]
    pub fn lacks_known_commit(&self) -> bool {
        self.ballot_for(self.last()) == Ballot::Refused
    }

    /// The vote for an up-to-date candidate whose log ends at `last`. A log that reaches a later term,
    /// or the ceiling in the same term, would also have been up to date before this node was trimmed.
    pub(super) fn ballot_for(&self, last: EntryId) -> Ballot {
        let index = self.ceiling;
        match self
            .uncertain_term
            .filter(|&term| last < EntryId { term, index })
        {
            None => Ballot::Granted,
            Some(_) if bug::VouchesForTornTail.injected() => Ballot::Granted,
            Some(_) if last.index < self.known_commit => Ballot::Refused,
            Some(term) => Ballot::Uncertain(term),
        }
    }

    /// Whether a vote counts toward a majority. A leader has all committed entries up to its term, and
    /// keeps them for as long as its process runs.
    pub(super) fn is_certain(&self, ballot: Ballot) -> bool {
        match ballot {
            Ballot::Refused => false,
            Ballot::Granted => true,
            Ballot::Uncertain(term) => term <= self.led_term,
        }
    }

    /// The leader's commit index would not do as the target: the leader may yet commit an entry by
    /// counting an acknowledgment from before this node's restart.
    pub(super) fn handle_last_index(&mut self, from: NodeId, index: LogIndex) {
        if let RoleState::Follower(follower) = &mut self.state
            && self.leader == Some(from)
        {
            // Keep the first target, because a busy leader's log is always ahead.
            follower.repair_index.get_or_insert(index);
        }
    }

    /// Ends the uncertainty once every lost entry that may be committed is persisted again.
    pub(super) fn check_tail(&mut self, outputs: &mut Vec<Output>) {
        let Some(term) = self.uncertain_term else {
            return;
        };
        let target = match &self.state {
            RoleState::Follower(follower) => follower.repair_index,
            _ => None,
        };
        // An entry of a later term follows all committed entries of the earlier ones (paper 5.4).
        if self.log.term_at(self.persisted) > Some(term)
            || target.is_some_and(|index| index <= self.verified.min(self.persisted))
        {
            self.end_uncertainty(outputs);
        }
    }

    pub(super) fn end_uncertainty(&mut self, outputs: &mut Vec<Output>) {
        if self.uncertain_term.take().is_some() {
            outputs.push(Output::TailCertain);
        }
    }
}
