//! Lets a cluster that was already missing a voter recover from a torn tail without that voter.
//!
//! An election with an [uncertain vote](super::uncertain_tail) waits for the absent voters, which may
//! have the only intact copy of a commit. They cannot if the leader did not count them. So a leader
//! stores an [`Exclusion`] of its absent voters outside its log, where a torn write cannot reach it. It
//! counts such a voter again only after it has durably *lifted* the exclusion.

use super::core::Core;
use super::message::{Ballot, Body, EntryId, Exclusion};
use super::progress::Progress;
use super::types::{Output, Role};
use crate::limits::MAX_VOTERS;
use crate::types::NodeId;

const _: () = assert!(MAX_VOTERS < u8::BITS as usize);

impl Core {
    /// The slots that this leader must not count toward a commit.
    pub(super) fn excluded_slots(&self) -> u8 {
        let current = self.exclusion.filter(|it| it.after.term == self.hard.term);
        current.map_or(0, |it| it.slots)
    }

    /// Whether `node` is a voter of one of the `slots`.
    pub(super) fn is_in(&self, slots: u8, node: NodeId) -> bool {
        slots != 0 && slots & self.bit_of(node) != 0
    }

    pub(super) fn peer_is_down(&mut self, peer: NodeId, outputs: &mut Vec<Output>) {
        if let Some(pos) = self.peer_position(peer) {
            self.state.peer_mut(pos).is_down = true;
            self.update_exclusion(outputs);
        }
    }

    /// Excludes the voters that have become absent, or lifts the exclusion because one has returned.
    pub(super) fn update_exclusion(&mut self, outputs: &mut Vec<Output>) {
        let (excluded, absent) = (self.excluded_slots(), self.absent_slots());
        if excluded == absent || self.is_lifting_exclusion {
            return;
        }
        if excluded & !absent != 0 {
            self.is_lifting_exclusion = true;
            outputs.push(Output::PersistExclusion(None));
        } else if self.commit >= self.state.leader().term_start
            && self.is_quorum(|node| !self.is_in(absent, node))
        {
            let (term, index) = (self.hard.term, self.commit);
            self.exclusion = Some(Exclusion {
                after: EntryId { term, index },
                slots: absent,
            });
            outputs.push(Output::PersistExclusion(self.exclusion));
        }
    }

    pub(super) fn exclusion_lifted(&mut self, outputs: &mut Vec<Output>) {
        (self.exclusion, self.is_lifting_exclusion) = (None, false);
        if self.role() == Role::Leader {
            self.maybe_commit(outputs);
        }
    }

    /// Passes the exclusion on to a candidate that can use it. A voter does not lead, so the leader that
    /// recorded it can no longer lift it.
    pub(super) fn send_exclusion(&self, to: NodeId, last: EntryId, outputs: &mut Vec<Output>) {
        if let Some(exclusion) = self.exclusion.filter(|it| it.covers(last)) {
            self.send(to, Body::Exclusion(exclusion), outputs);
        }
    }

    pub(super) fn handle_exclusion(&mut self, exclusion: Exclusion) {
        if self.role() != Role::Leader && exclusion.covers(self.last()) {
            self.exclusion = Some(exclusion);
        }
    }

    /// Whether these votes elect this node, given the exclusion.
    ///
    /// A first commit beyond this node's log in the exclusion's term had a majority without the excluded
    /// voters. So they count as certain votes, toward a majority as well as a unanimous election. A commit
    /// in a later term is ruled out by a majority of votes from nodes that have lost nothing of those terms.
    pub(super) fn wins_by_exclusion(&self, ballot_of: impl Fn(NodeId) -> Ballot) -> bool {
        let Some(exclusion) = self.exclusion.filter(|it| it.covers(self.last())) else {
            return false;
        };
        let has_later_terms = |node| match ballot_of(node) {
            Ballot::Refused => false,
            Ballot::Granted => true,
            Ballot::Uncertain(term) => term <= exclusion.after.term,
        };
        let with_excluded = |node| match self.is_in(exclusion.slots, node) {
            true => Ballot::Granted,
            false => ballot_of(node),
        };
        self.is_quorum(has_later_terms) && self.has_enough_votes(with_excluded)
    }

    /// A slot that is being replaced has two voters, and is absent only if both are.
    fn absent_slots(&self) -> u8 {
        let is_present = |peer: &&Progress| !peer.is_down && self.is_responsive(peer);
        let peers = self.state.peers();
        if peers.iter().all(|peer| is_present(&peer)) {
            return 0;
        }
        let all = (1 << self.current_config().voters().len()) - 1;
        let present = peers.iter().filter(is_present).map(|peer| peer.id);
        (present.chain([self.node_id])).fold(all, |absent, node| absent & !self.bit_of(node))
    }

    /// 0 for a node that is not a voter.
    fn bit_of(&self, node: NodeId) -> u8 {
        let slot = self.current_config().slot_of(node);
        slot.map_or(0, |slot| 1 << slot.0)
    }
}

impl Exclusion {
    /// Whether the exclusion applies to all of its term's commits beyond a log that ends at `last`.
    fn covers(self, last: EntryId) -> bool {
        last.term == self.after.term && last.index >= self.after.index
    }
}
