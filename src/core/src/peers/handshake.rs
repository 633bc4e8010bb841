//! The token handshake: the acceptor sends a hello, the dialer replies with a hello and a proof, the
//! acceptor sends its decision on the dialer, and the dialer its decision on the acceptor.

use sha2::{Digest, Sha256};
use ticketing_protocol::limits::SLOT_UNKNOWN;
use ticketing_raftlog::admission::{Incarnation, PeerIdentity, ProcessId, Reason, StartHistory};
use ticketing_raftlog::{ClusterId, CommandFormat, NodeId, Term};

use super::connection::State;
use super::wire::hello::{
    self, DECISION_LEN, Decision, HELLO_LEN, Hello, HelloError, PROOF_LEN, Versions,
};
use super::{ConnectionId, Peers};
use crate::auth::token::AuthToken;

const WRONG_TOKEN: &str = "the peer has the wrong peer token";

/// The inputs of a handshake's proofs.
#[derive(Clone)]
pub(super) struct Transcript {
    token: AuthToken,
    own: Hello,
    remote: Hello,
}

impl Transcript {
    /// The identity that the peer claims.
    pub(super) fn claim(&self) -> PeerIdentity {
        let remote = &self.remote;
        PeerIdentity {
            cluster_id: ClusterId(remote.cluster_id),
            node_id: NodeId(remote.node_id),
            incarnation: Incarnation(remote.incarnation),
            starts: remote.start_counter,
            process: ProcessId(remote.process),
            start_history: StartHistory(remote.start_history),
            term: Term(remote.term),
            last_index: remote.last.index,
            tail_uncertain: remote.tail_uncertain,
        }
    }

    /// The term of the peer's last entry, and that term's token offset if it has one.
    pub(super) fn token_offset(&self) -> Option<(Term, u64)> {
        let Hello {
            last, token_offset, ..
        } = self.remote;
        (token_offset > 0).then_some((last.term, token_offset))
    }

    /// Encodes this node's decision on the peer.
    pub(super) fn decision(&self, refusal: Option<Reason>) -> [u8; DECISION_LEN] {
        let decision = refusal.map_or(Decision::Accepted, Decision::Refused);
        hello::encode_decision(self.token.bytes(), &self.own, &self.remote, decision)
    }
}

impl Peers {
    pub(super) fn own_hello(&self, id: ConnectionId) -> Hello {
        let setup = &self.setup;
        // Connection IDs are never reused, so neither are nonces.
        let nonce = Sha256::new_with_prefix(setup.nonce_seed).chain_update(id.0.to_le_bytes());
        Hello {
            versions: Versions::carrying(self.raft.command_format),
            slot: setup.slot.unwrap_or(SLOT_UNKNOWN),
            cluster_id: setup.cluster_id.0,
            node_id: setup.node_id.0,
            incarnation: setup.incarnation.0,
            start_counter: setup.starts,
            process: setup.process.0,
            term: self.raft.term.0,
            last: self.raft.last,
            tail_uncertain: self.raft.tail_uncertain,
            nonce: nonce.finalize().into(),
            token_offset: self
                .token_offsets
                .get(&self.raft.last.term)
                .map_or(0, |it| *it),
            start_history: setup.start_history.0,
        }
    }

    /// On the dialer: replies to the acceptor's hello.
    pub(super) fn on_hello(
        &mut self,
        id: ConnectionId,
        token: AuthToken,
        remote: &[u8; HELLO_LEN],
    ) -> Result<(), String> {
        let remote = self.parse_hello(remote);
        if let Err(error) = remote
            && error != HelloError::Magic
        {
            self.on_undecodable_hello(id, error);
        }
        let remote = remote.map_err(|error| error.to_string())?;
        let own = self.own_hello(id);
        self.write(id, |out| {
            out.extend(own.encode());
            out.extend(hello::dialer_proof(token.bytes(), &remote, &own));
        });
        self.connection(id).state = State::AwaitingDecision(Transcript { token, own, remote });
        Ok(())
    }

    /// On the acceptor: verifies the dialer's proof.
    pub(super) fn on_proof(
        &mut self,
        id: ConnectionId,
        own: Hello,
        remote: &[u8; HELLO_LEN],
        proof: &[u8; PROOF_LEN],
    ) -> Result<(), String> {
        let remote = self
            .parse_hello(remote)
            .map_err(|error| error.to_string())?;
        let tokens = self.setup.tokens.get();
        let proves = |token: &AuthToken| hello::verify_dialer(token.bytes(), &own, &remote, proof);
        let mut accepted = tokens.iter().flat_map(AuthToken::as_peers_read_it);
        let token = accepted.find(proves).ok_or(WRONG_TOKEN)?;
        self.authenticated(id, Transcript { token, own, remote })
    }

    /// Verifies the peer's decision on this node.
    pub(super) fn on_decision(
        &mut self,
        id: ConnectionId,
        transcript: Transcript,
        decision: &[u8; DECISION_LEN],
    ) -> Result<(), String> {
        let Transcript { token, own, remote } = &transcript;
        let decision =
            hello::parse_decision(token.bytes(), remote, own, decision).ok_or(WRONG_TOKEN)?;
        let (claim, dialed) = (transcript.claim(), self.connection(id).dialed.clone());
        if claim.node_id == self.setup.node_id {
            return Err("this node dialed itself; correct peers.addresses".into());
        }
        if let Decision::Refused(reason) = decision {
            if let (Some(address), Reason::DuplicateProcess) = (&dialed, reason) {
                self.dialer.target(address).deferred();
            }
            self.refused_by(&claim, reason);
            return Err(format!("the peer rejected this node: {reason}"));
        }
        if dialed.is_some() {
            return self.authenticated(id, transcript);
        }
        self.admit(id, claim);
        Ok(())
    }

    fn parse_hello(&self, bytes: &[u8; HELLO_LEN]) -> Result<Hello, HelloError> {
        let hello = Hello::parse(bytes)?;
        match hello.versions.command_format() < self.raft.command_format {
            true => Err(HelloError::Outdated(hello.versions)),
            false => Ok(hello),
        }
    }

    fn authenticated(&mut self, id: ConnectionId, transcript: Transcript) -> Result<(), String> {
        let version = transcript.remote.versions.agree(hello::SUPPORTED_VERSIONS);
        tracing::debug!(node = %transcript.claim().node_id, version, "peer authenticated");
        let format = transcript.remote.versions.command_format();
        let is_known = |node| self.raft.config.is_member(node) || self.routes.contains_key(&node);
        self.command_formats.retain(|&node, _| is_known(node));
        self.command_formats
            .insert(transcript.claim().node_id, format);
        self.begin_identity_check(id, transcript)
    }

    /// The newest format of commands that `node` could read when it last connected to this process.
    #[must_use]
    pub fn command_format_of(&self, node: NodeId) -> Option<CommandFormat> {
        match node == self.setup.node_id {
            true => Some(CommandFormat::NEWEST),
            false => self.command_formats.get(&node).copied(),
        }
    }
}
