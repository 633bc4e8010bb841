//! The state and buffers of one peer connection.

use std::io;
use std::net::SocketAddr;

use ticketing_raftlog::NodeId;
use ticketing_raftlog::admission::{PeerIdentity, Reason};

use super::handshake::Transcript;
use super::health::Exchange;
use crate::address::Address;
use crate::auth::token::AuthToken;
use crate::limits::PEER_BODY_MAX;
use crate::peers::wire::hello::Hello;

#[derive(Default)]
pub(super) struct Connection {
    pub(super) state: State,
    /// `None` for an inbound connection.
    pub(super) dialed: Option<Address>,
    /// `None` for an outbound connection.
    pub(super) from: Option<SocketAddr>,
    /// Whether the peer has announced its listen address.
    pub(super) has_announced: bool,
    pub(super) heard_ms: u64,
    /// When [`super::Event::Receiving`] was last reported.
    pub(super) progress_ms: u64,
    pub(super) exchange: Exchange,
    /// The next keepalive of an admitted connection, or the timeout of any other.
    pub(super) deadline_ms: u64,
    pub(super) input: Input,
    pub(super) output: Output,
}

#[derive(Default)]
pub(super) enum State {
    #[default]
    Connecting,
    /// Outbound, with the token to use.
    AwaitingHello(AuthToken),
    /// Inbound, with the hello that was sent.
    AwaitingProof(Hello),
    /// Outbound.
    AwaitingDecision(Transcript),
    /// The peer is authenticated, but its identity is not yet saved.
    Checking(Transcript),
    /// Inbound: this node has accepted the peer, and waits for the peer's decision.
    Accepted(Transcript),
    Admitted(PeerIdentity),
    /// Flushes the output, then waits for the peer to close. Input is discarded.
    Closing {
        refused: Option<(PeerIdentity, Reason)>,
    },
}

#[derive(Debug, thiserror::Error)]
pub(super) enum CloseReason {
    #[error("{0}")]
    Io(io::Error),
    /// One side rejected the other's token, identity or data.
    #[error("{0}")]
    Rejected(String),
    #[error("timed out")]
    TimedOut,
    #[error("evicted by a newer connection")]
    Evicted,
    #[error("it is too early to retry an incompatible peer")]
    BackingOff,
    #[error("this node is shutting down")]
    Shutdown,
}

impl CloseReason {
    /// Whether one side just left, as a TCP health check does. TLS errors are `InvalidData`.
    pub(super) fn is_hang_up(&self) -> bool {
        match self {
            Self::Io(error) => error.kind() != io::ErrorKind::InvalidData,
            other => matches!(other, Self::Shutdown),
        }
    }

    pub(super) fn is_timeout(&self) -> bool {
        match self {
            Self::Io(error) => error.kind() == io::ErrorKind::TimedOut,
            other => matches!(other, Self::TimedOut),
        }
    }
}

impl Connection {
    /// The peer, if the connection carries frames.
    pub(super) fn admitted(&self) -> Option<NodeId> {
        match &self.state {
            State::Admitted(claim) => Some(claim.node_id),
            _ => None,
        }
    }

    /// The peer's identity, if it is authenticated and was not refused.
    pub(super) fn claim(&self) -> Option<PeerIdentity> {
        match &self.state {
            State::Checking(transcript) | State::Accepted(transcript) => Some(transcript.claim()),
            State::Admitted(claim) => Some(*claim),
            _ => None,
        }
    }
}

/// Received bytes, followed by free space that the driver reads into.
#[derive(Default)]
pub(super) struct Input {
    bytes: Vec<u8>,
    filled: usize,
}

impl Input {
    pub(super) fn free(&mut self) -> &mut [u8] {
        &mut self.bytes[self.filled..]
    }

    pub(super) fn fill(&mut self, count: usize) {
        self.filled += count;
    }

    pub(super) fn unread(&self) -> &[u8] {
        &self.bytes[..self.filled]
    }

    pub(super) fn consume(&mut self, count: usize) {
        if count > 0 {
            self.bytes.copy_within(count..self.filled, 0);
            self.filled -= count;
        }
    }

    /// Consumes `N` bytes, if they have arrived.
    pub(super) fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let bytes = *self.unread().first_chunk()?;
        self.consume(N);
        Some(bytes)
    }

    pub(super) fn grow_to(&mut self, capacity: usize) {
        assert!(capacity > self.filled, "reading must be able to continue");
        self.bytes.resize(capacity.max(self.bytes.len()), 0);
    }
}

#[derive(Default)]
pub(super) struct Output {
    bytes: Vec<u8>,
    sent: usize,
}

impl Output {
    pub(super) fn append(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        encode(&mut self.bytes);
    }

    pub(super) fn unsent(&self) -> &[u8] {
        &self.bytes[self.sent..]
    }

    pub(super) fn consume(&mut self, count: usize) {
        self.sent += count;
        // A slow peer never lets the buffer drain. Moving the unsent bytes costs at most four copies per byte.
        if 4 * self.sent >= self.unsent().len() {
            self.bytes.drain(..self.sent);
            if self.bytes.is_empty() {
                self.bytes.shrink_to(2 * PEER_BODY_MAX);
            }
            self.sent = 0;
        }
    }
}
