//! Backs off from a peer whose build this node cannot exchange messages with, and remembers why.
//!
//! A reconnect does not cure that, and a link that is admitted and closed ten times a second looks
//! healthy to both sides. So the peer's process is neither dialed nor admitted for a while. Another
//! process of the same node is admitted at once, because it may be the repair.

use ticketing_raftlog::NodeId;
use ticketing_raftlog::admission::{PeerIdentity, ProcessId};

use super::wire::hello::HelloError;
use super::{ConnectionId, Peers};
use crate::address::Address;
use crate::metrics::health::Problem;

/// The delay between two attempts to connect to an incompatible peer.
pub(super) const PEER_INCOMPATIBLE_RETRY_MS: u64 = 5_000;
/// A peer counts as incompatible for this long, so that it does not recover between two attempts.
pub(super) const PEER_INCOMPATIBLE_MS: u64 = 2 * PEER_INCOMPATIBLE_RETRY_MS;

/// The last failure to exchange messages with a peer.
pub(super) struct Incompatibility {
    cause: String,
    /// `None` if the handshake ended before the peer's identity was known.
    process: Option<ProcessId>,
    at_ms: u64,
}

impl Peers {
    /// Why this node and `node` cannot decode each other's messages, if they cannot.
    #[must_use]
    pub fn incompatibility(&self, node: NodeId) -> Option<&str> {
        let found = self.incompatible.get(&node)?;
        (self.now_ms < found.at_ms + PEER_INCOMPATIBLE_MS).then_some(&found.cause)
    }

    /// Handles a dialed peer's hello of an unsupported version or layout.
    pub(super) fn on_undecodable_hello(&mut self, id: ConnectionId, error: HelloError) {
        let dialed = self.connection(id).dialed.clone();
        if let Some(node) = dialed.and_then(|address| self.node_at(&address)) {
            self.record_incompatibility(node, None, error.to_string());
        }
    }

    /// Closes all connections to a peer, after a frame that one side could not decode.
    pub(super) fn on_undecodable_frame(&mut self, peer: &PeerIdentity, cause: String) {
        let node = peer.node_id;
        if self.incompatibility(node) != Some(&cause) {
            tracing::warn!(
                %node,
                "disconnecting from an incompatible peer, and retrying every {} s: {cause}",
                PEER_INCOMPATIBLE_RETRY_MS / 1_000
            );
        }
        self.record_incompatibility(node, Some(peer.process), cause);
        let route = self.routes.get(&node).copied();
        for id in self.select(|connection| connection.admitted() == Some(node)) {
            // The peer may be able to decode this node's frames, and would then see no cause.
            self.send_keepalive(id, node, Some(Problem::Incompatible));
            self.finish(id, None);
        }
        if let Some(route) = route {
            self.reroute(node, route);
        }
    }

    /// Whether it is too early for another attempt with this process.
    pub(super) fn is_backing_off_from(&self, peer: &PeerIdentity) -> bool {
        self.incompatible.get(&peer.node_id).is_some_and(|found| {
            found.process == Some(peer.process) && self.now_ms < found.retry_ms()
        })
    }

    /// The earliest time to dial this address again, if it is an incompatible peer's.
    pub(super) fn incompatible_retry_ms(&self, address: &Address) -> Option<u64> {
        Some(self.incompatible.get(&self.node_at(address)?)?.retry_ms())
    }

    /// Call when `peer` is admitted. A process that has failed before proves nothing by that.
    pub(super) fn forget_other_process(&mut self, peer: &PeerIdentity) {
        self.incompatible
            .retain(|&node, found| node != peer.node_id || found.process == Some(peer.process));
    }

    fn record_incompatibility(&mut self, node: NodeId, process: Option<ProcessId>, cause: String) {
        let at_ms = self.now_ms;
        self.incompatible
            .retain(|_, found| at_ms < found.at_ms + PEER_INCOMPATIBLE_MS);
        let found = Incompatibility {
            cause,
            process,
            at_ms,
        };
        self.incompatible.insert(node, found);
    }

    fn node_at(&self, address: &Address) -> Option<NodeId> {
        let mut members = self.raft.config.members();
        members
            .find(|&node| self.dial_address_of(node) == Some(address))
            .or_else(|| self.dialer.last_node(address))
    }
}

impl Incompatibility {
    fn retry_ms(&self) -> u64 {
        self.at_ms + PEER_INCOMPATIBLE_RETRY_MS
    }
}
