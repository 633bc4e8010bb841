//! Tracks whether this node may serve clients, and keeps the shards informed of the leader.

use ticketing_raftlog::raft::Core;
use ticketing_raftlog::{LogIndex, NodeId, Term};

use super::dispatch::Dispatcher;
use crate::bug;
use crate::channels::messages::{FromReplica, LeaderState};

#[derive(Debug)]
pub(super) struct Leadership {
    node_id: NodeId,
    state: State,
    /// The latest term whose leader has announced that it serves clients.
    announced: Term,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Follower {
        /// The slot to which the shards redirect clients.
        redirect: Option<u8>,
    },
    /// Waiting for every shard to apply the entries before the term's no-op (Raft paper, section 8).
    Elected {
        term: Term,
        noop: LogIndex,
        shards_left: usize,
    },
    Ready(Term),
}

const NO_LEADER: State = State::Follower { redirect: None };

impl Leadership {
    pub(super) fn new(node_id: NodeId) -> Self {
        Self {
            node_id,
            state: NO_LEADER,
            announced: Term(0),
        }
    }

    /// The current term, if this node is the leader.
    pub(super) fn term(&self) -> Option<Term> {
        match self.state {
            State::Follower { .. } => None,
            State::Elected { term, .. } | State::Ready(term) => Some(term),
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        matches!(self.state, State::Ready(_))
    }

    pub(super) fn elected(&mut self, term: Term, noop: LogIndex, dispatcher: &mut Dispatcher) {
        let shards_left = dispatcher.shards();
        self.state = State::Elected {
            term,
            noop,
            shards_left,
        };
        dispatcher.lead_from(noop, term);
        notify(dispatcher, LeaderState::Elected);
        if bug::ServesBeforeApplied.injected() {
            self.become_ready(term, dispatcher);
        }
    }

    /// Records that a shard has applied the log up to `index`. Returns `true` if this node thereby
    /// became ready.
    pub(super) fn barrier_reached(&mut self, index: LogIndex, dispatcher: &mut Dispatcher) -> bool {
        if let State::Elected {
            term,
            noop,
            ref mut shards_left,
        } = self.state
            && noop == index
        {
            *shards_left -= 1;
            if *shards_left == 0 {
                self.become_ready(term, dispatcher);
                return true;
            }
        }
        false
    }

    /// Ends this node's leadership. Returns whether it was the leader.
    pub(super) fn step_down(&mut self) -> bool {
        self.term().inspect(|_| self.state = NO_LEADER).is_some()
    }

    /// Handles a new term or leader on a node that does not lead.
    pub(super) fn follow(&mut self, core: &Core, dispatcher: &mut Dispatcher) {
        let (term, redirect) = (core.term(), self.leader_slot(core));
        self.state = State::Follower { redirect };
        notify(dispatcher, LeaderState::Follower(redirect));
        if let Some(slot) = redirect.filter(|_| self.announced == term) {
            dispatcher.broadcast(|| FromReplica::LeaderReady { term, slot });
        }
    }

    /// Handles the announcement that the leader of `term` serves clients. A starting node can get it
    /// before it follows that leader.
    pub(super) fn leader_ready(&mut self, term: Term, core: &Core, dispatcher: &mut Dispatcher) {
        self.announced = self.announced.max(term);
        if term == core.term() && self.term().is_none() {
            self.follow(core, dispatcher);
        }
    }

    /// Looks up the leader's slot again. A lagging follower can hear from a newly promoted leader
    /// before it has the configuration that gives that leader a slot.
    pub(super) fn config_changed(&mut self, core: &Core, dispatcher: &mut Dispatcher) {
        if let State::Follower { redirect } = self.state
            && redirect != self.leader_slot(core)
            && !bug::LeaderLookedUpOnce.injected()
        {
            self.follow(core, dispatcher);
        }
    }

    fn become_ready(&mut self, term: Term, dispatcher: &mut Dispatcher) {
        self.state = State::Ready(term);
        notify(dispatcher, LeaderState::Ready(term));
    }

    /// The leader's slot, unless it is also this node's. A node shares its slot with its
    /// replacement, and a redirect to that slot would bring clients back here.
    fn leader_slot(&self, core: &Core) -> Option<u8> {
        let own = core
            .config()
            .config
            .slot_of(self.node_id)
            .map(|slot| slot.0);
        leader_slot(core).filter(|slot| Some(*slot) != own)
    }
}

/// The leader's position in the clients' address list, if known.
pub(super) fn leader_slot(core: &Core) -> Option<u8> {
    Some(core.config().config.slot_of(core.leader()?)?.0)
}

fn notify(dispatcher: &mut Dispatcher, state: LeaderState) {
    dispatcher.broadcast(|| FromReplica::LeaderState(state));
}
