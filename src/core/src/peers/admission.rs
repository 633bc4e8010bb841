//! Identity checks of authenticated peers.
//!
//! A successful check updates the in-memory registry and disconnects the node's other processes in
//! one step, so concurrent handshakes cannot admit two processes. The connection carries frames only
//! after each node has saved the other's identity.

use std::time::Duration;

use ticketing_raftlog::admission::{
    Admission, AdmissionError, Consequence, LiveConnection, PeerIdentity, Reason,
};
use ticketing_raftlog::{NodeId, Term};

use super::connection::{CloseReason, Connection, State};
use super::handshake::Transcript;
use super::{Action, ConnectionId, Event, Peers};
use crate::limits::{PEER_ACCEPT_TIMEOUT, PEER_ALIVE_MS, PEER_IDENTITY_CHECKS_MAX};

/// A node detects a fork if the peer's last entry is from one of this many terms that it saw last.
const PEER_COMPARED_TERMS: usize = 256;

impl Peers {
    /// The identity that the peer on this connection claimed, and whether this node admitted it.
    /// `None` before the decision and after the connection has closed.
    #[must_use]
    pub fn admission(&self, id: ConnectionId) -> Option<(PeerIdentity, Result<(), Reason>)> {
        match self.connections.get(&id)?.state {
            State::Admitted(claim) => Some((claim, Ok(()))),
            State::Closing { refused } => refused.map(|(claim, reason)| (claim, Err(reason))),
            _ => None,
        }
    }

    /// Why this node refuses a member that has lost state. A refused copy of a connected member does
    /// not count.
    #[must_use]
    pub fn refusal_of(&self, node: NodeId) -> Option<&AdmissionError> {
        self.refused.get(&node).filter(|_| !self.is_connected(node))
    }

    pub(super) fn begin_identity_check(
        &mut self,
        id: ConnectionId,
        transcript: Transcript,
    ) -> Result<(), String> {
        let node = transcript.claim().node_id;
        let waiting = self.select(
            |c| matches!(&c.state, State::Checking(other) if other.claim().node_id == node),
        );
        if waiting.len() >= PEER_IDENTITY_CHECKS_MAX {
            return Err(
                "earlier handshakes with this peer are still waiting for the disk to save \
                        the peer's identity"
                    .into(),
            );
        }
        self.connection(id).state = State::Checking(transcript);
        self.check_identity(id);
        Ok(())
    }

    /// Admits or refuses the peer, unless its identity must be saved first. The check then runs
    /// again after the save, because the peer may have been removed in the meantime.
    pub(super) fn check_identity(&mut self, id: ConnectionId) {
        let Some(Connection {
            state: State::Checking(transcript),
            dialed,
            ..
        }) = self.connections.get(&id)
        else {
            return;
        };
        let (transcript, dialed) = (transcript.clone(), dialed.clone());
        let claim = transcript.claim();
        if self.is_backing_off_from(&claim) {
            return self.close(id, &CloseReason::BackingOff);
        }
        let checked = self.register(&claim);
        let refusal = checked.and_then(|()| self.check_fork(&transcript)).err();
        if refusal.is_none() && !self.store.ensure_saved(claim.node_id) {
            return self.setup.doorbell.ring();
        }
        let decision = transcript.decision(refusal.as_ref().map(AdmissionError::reason));
        self.write(id, |out| out.extend(decision));
        match refusal {
            None if dialed.is_none() => {
                self.enter(id, State::Accepted(transcript), PEER_ACCEPT_TIMEOUT);
            }
            None => self.admit(id, claim),
            Some(refusal) => {
                if refusal.reason().consequence() == Consequence::Exit
                    && self.raft.config.is_member(claim.node_id)
                {
                    self.refused.insert(claim.node_id, refusal);
                }
                self.handshake_failed(dialed.as_ref(), &refusal.to_string());
                self.finish(id, Some((claim, refusal.reason())));
            }
        }
    }

    /// Records the token offset that the leader of `term` chose.
    pub fn record_token_offset(&mut self, term: Term, offset: u64) {
        if self.token_offsets.insert(term, offset).is_none()
            && self.token_offsets.len() > PEER_COMPARED_TERMS
        {
            self.token_offsets.pop_first();
        }
    }

    /// A node that lost its vote can give a term a second leader. Raft would take the two logs for
    /// identical, but each leader derives the term's token offset from its own clock.
    fn check_fork(&self, transcript: &Transcript) -> Result<(), AdmissionError> {
        match transcript.token_offset() {
            Some((term, offset))
                if self
                    .token_offsets
                    .get(&term)
                    .is_some_and(|own| *own != offset) =>
            {
                Err(AdmissionError::Forked(transcript.claim().node_id, term))
            }
            _ => Ok(()),
        }
    }

    /// Checks `claim` and makes its process the only one with that node ID.
    pub(super) fn register(&mut self, claim: &PeerIdentity) -> Result<(), AdmissionError> {
        let other_process = |connection: &Connection| {
            let other = connection.claim()?;
            let is_rival = other.node_id == claim.node_id && other.process != claim.process;
            is_rival.then_some(LiveConnection {
                process: other.process,
                silent_ms: self.now_ms.saturating_sub(connection.heard_ms),
            })
        };
        let others = self.connections.values().filter_map(other_process);
        let live = others.min_by_key(|live| live.silent_ms);
        let admission = Admission {
            cluster_id: self.setup.cluster_id,
            config: &self.raft.config,
            leads: self.raft.is_leader,
            // Even an unused node remembers who refused it, so that a copy cannot lift the refusal.
            is_unused: self.raft.term == Term(0) && !self.refusals.is_refused_by(claim.node_id),
            registry: self.store.registry(),
        };
        let history = admission.check(live.as_ref(), claim)?;
        if claim.node_id == self.setup.node_id {
            return Err(AdmissionError::DuplicateProcess(claim.node_id));
        }
        for id in self.select(|connection| other_process(connection).is_some()) {
            self.close(id, &CloseReason::Evicted);
        }
        self.store
            .remember(&self.raft.config, claim.node_id, history);
        Ok(())
    }

    pub(super) fn admit(&mut self, id: ConnectionId, claim: PeerIdentity) {
        let node = claim.node_id;
        self.enter(
            id,
            State::Admitted(claim),
            Duration::from_millis(PEER_ALIVE_MS),
        );
        self.connection(id).heard_ms = self.now_ms;
        if let Some(address) = self.connection(id).dialed.clone() {
            self.dialer.target(&address).admitted(node);
        }
        self.refused.remove(&node);
        self.forget_other_process(&claim);
        self.admitted_by(node);
        self.check_started();
        self.send_addresses(id, node);
        // Keep an existing route while it lasts, because switching can lose frames in flight.
        if *self.routes.entry(node).or_insert(id) == id {
            self.push(Event::Connected(node));
        }
        // Frames that arrived with the decision may have filled the small handshake buffer.
        self.actions.push_back(Action::Read(id));
        self.parse_input(id);
    }
}
