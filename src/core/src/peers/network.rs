//! The network driver's side of [`Peers`]: opening, reading, writing and closing connections.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use ticketing_raftlog::NodeId;
use ticketing_raftlog::admission::{PeerIdentity, Reason};
use ticketing_raftlog::limits::{MAX_BACKOFF_DOUBLINGS, PEER_SILENT_MS};
use ticketing_raftlog::raft::Message;

use super::connection::{CloseReason, Connection, State};
use super::{Event, Peers, Received};
use crate::address::{Address, Host};
use crate::auth::sources::BySource;
use crate::limits::{
    PEER_ACCEPT_TIMEOUT, PEER_SEND_BACKOFF_MS, PEER_TCP_USER_TIMEOUT, PEER_UNAUTHENTICATED_MAX,
};
use crate::metrics::health::{Problem, Problems};
use crate::peers::wire::hello::DIALER_REPLY_LEN;
use crate::peers::wire::{Body, Frame, Malformed, Parsed, parse};

/// The initial size of a peer connection's read buffer, which grows to hold the largest frame.
const PEER_READ_BYTES: usize = 64 << 10;
/// Timeout of an outbound peer handshake. See also `PEER_TIMEOUT_DOUBLINGS`.
const PEER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// While a frame of at least this size arrives, its bytes stand in for the heartbeats behind it.
const PEER_LARGE_FRAME_BYTES: usize = 4 << 10;
/// How often such progress is reported to Raft.
const PEER_PROGRESS_MS: u64 = 20;

/// Identifies a connection. IDs are never reused, and calls for a closed connection do nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Work for the network driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Connect, then call [`Peers::connected`] or [`Peers::closed`]. If a host name has several IP
    /// addresses, try each for this long.
    Dial(ConnectionId, Address, Duration),
    /// Write [`Peers::output`] until it is empty.
    Write(ConnectionId),
    /// Resume reading, if [`Peers::read_buffer`] had paused it.
    Read(ConnectionId),
    /// All output is written. Shut down the write side and keep reading.
    Finish(ConnectionId),
    /// Log that the caller at this address failed to authenticate, and why. The driver limits
    /// the rate of these lines.
    LogAuthFailure(ConnectionId, SocketAddr, String),
    /// Close the socket, or stop connecting. This is the last action of every connection.
    Close(ConnectionId),
}

impl Peers {
    /// Returns the next action. Any `&mut self` method can queue actions, without ringing the
    /// doorbell.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the next message from a peer's admin server. Drain these after [`Peers::received`].
    pub fn poll_admin_message(&mut self) -> Option<(NodeId, Vec<u8>)> {
        self.admin_messages.pop_front()
    }

    /// Sends a message to a peer's admin server, on a best-effort basis.
    pub fn send_admin_message(&mut self, to: NodeId, message: &[u8]) {
        self.send(to, self.raft.term, Body::Admin(message));
    }

    /// Registers an inbound connection.
    pub fn accepted(&mut self, now_us: u64, from: SocketAddr) -> ConnectionId {
        self.now_ms = now_us / 1_000;
        self.evict_if_full();
        let id = self.open(None);
        self.connection(id).from = Some(from);
        if self.ended {
            self.close(id, &CloseReason::Shutdown);
        } else {
            let own = self.own_hello(id);
            self.write(id, |out| out.extend(own.encode()));
            self.enter(id, State::AwaitingProof(own), PEER_ACCEPT_TIMEOUT);
        }
        id
    }

    /// Whether the connection is inbound and has yet to prove that it knows the peer token.
    #[must_use]
    pub fn is_unauthenticated(&self, id: ConnectionId) -> bool {
        self.connections
            .get(&id)
            .is_some_and(|c| matches!(c.state, State::AwaitingProof(_)))
    }

    /// The `TCP_USER_TIMEOUT` for a new connection.
    #[must_use]
    pub fn send_timeout(&self) -> Duration {
        PEER_TCP_USER_TIMEOUT * (1 << self.send_doublings())
    }

    /// Reports that an [`Action::Dial`] succeeded.
    pub fn connected(&mut self, now_us: u64, id: ConnectionId) {
        self.now_ms = now_us / 1_000;
        if let Some(address) = self.connections.get(&id).and_then(|c| c.dialed.as_ref()) {
            let target = self.dialer.target(address);
            let token = target.next_token(&self.setup.tokens.get());
            let timeout = target.extend(PEER_HANDSHAKE_TIMEOUT);
            self.enter(id, State::AwaitingHello(token), timeout);
        }
    }

    /// Reports a failed dial, read or write. The end of the stream is `UnexpectedEof`.
    pub fn closed(&mut self, now_us: u64, id: ConnectionId, error: io::Error) {
        self.now_ms = now_us / 1_000;
        self.close(id, &CloseReason::Io(error));
    }

    /// The space to read into, before calling [`Peers::received`]. `None` pauses reading until
    /// [`Action::Read`].
    pub fn read_buffer(&mut self, id: ConnectionId) -> Option<&mut [u8]> {
        // Pause handshakes too. While reading is paused, connected peers look dead, so a second
        // process with one of their node IDs would be admitted.
        if self.is_input_full() {
            return None;
        }
        Some(self.connections.get_mut(&id)?.input.free()).filter(|free| !free.is_empty())
    }

    /// Handles `count` bytes that were just read into [`Peers::read_buffer`].
    pub fn received(&mut self, now_us: u64, id: ConnectionId, count: usize) {
        self.now_ms = now_us / 1_000;
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.heard_ms = self.now_ms;
            connection.input.fill(count);
            self.parse_input(id);
        }
    }

    /// The bytes to write next.
    #[must_use]
    pub fn output(&self, id: ConnectionId) -> &[u8] {
        self.connections.get(&id).map_or(&[], |c| c.output.unsent())
    }

    /// Reports that the first `count` bytes of [`Peers::output`] were written.
    pub fn written(&mut self, id: ConnectionId, count: usize) {
        if let Some(Connection { output, state, .. }) = self.connections.get_mut(&id) {
            output.consume(count);
            if count > 0 && output.unsent().is_empty() && matches!(state, State::Closing { .. }) {
                self.actions.push_back(Action::Finish(id));
            }
        }
    }

    fn evict_if_full(&mut self) {
        let unauthenticated = self.select(|c| matches!(c.state, State::AwaitingProof(_)));
        if unauthenticated.len() < PEER_UNAUTHENTICATED_MAX {
            return;
        }
        // A flood from many addresses has no heaviest source, so ties spare the configured peers.
        let candidates = unauthenticated.into_iter().filter_map(|id| {
            let ip = self.connections[&id].from?.ip();
            let is_peer = self.setup.dial.iter().any(|it| it.host == Host::Ip(ip));
            Some((ip, (is_peer, id)))
        });
        if let Some((_, id)) = BySource::from_iter(candidates).victim() {
            self.close(id, &CloseReason::Evicted);
        }
    }

    pub(super) fn open(&mut self, dialed: Option<Address>) -> ConnectionId {
        self.last_id.0 += 1;
        let connection = self.connections.entry(self.last_id).or_default();
        connection.dialed = dialed;
        // The longest handshake message. Only admitted peers get a larger buffer.
        connection.input.grow_to(DIALER_REPLY_LEN);
        self.last_id
    }

    /// Changes a connection's state and restarts its timer.
    pub(super) fn enter(&mut self, id: ConnectionId, state: State, timer: Duration) {
        let deadline_ms = self.now_ms + timer.as_millis() as u64;
        let connection = self.connection(id);
        (connection.state, connection.deadline_ms) = (state, deadline_ms);
        self.wake_at(Some(deadline_ms));
    }

    /// Closes a connection after flushing its output.
    pub(super) fn finish(&mut self, id: ConnectionId, refused: Option<(PeerIdentity, Reason)>) {
        self.enter(id, State::Closing { refused }, PEER_HANDSHAKE_TIMEOUT);
        self.parse_input(id);
        self.actions.push_back(Action::Read(id));
        if self.output(id).is_empty() {
            self.actions.push_back(Action::Finish(id));
        }
    }

    /// Closes a connection without flushing its output.
    pub(super) fn close(&mut self, id: ConnectionId, reason: &CloseReason) {
        let Some(Connection {
            state,
            dialed,
            from,
            heard_ms,
            ..
        }) = self.connections.remove(&id)
        else {
            return;
        };
        if let (State::AwaitingProof(_), Some(from), false) = (&state, from, reason.is_hang_up()) {
            self.actions
                .push_back(Action::LogAuthFailure(id, from, reason.to_string()));
        }
        self.actions.push_back(Action::Close(id));
        let dialed = dialed.as_ref();
        match (state, reason) {
            (State::Closing { .. } | State::AwaitingProof(_), _) => {}
            (State::Admitted(claim), _) => {
                // Do not log I/O errors: a TCP reset is normal when the peer exits.
                if let CloseReason::Rejected(cause) = reason {
                    tracing::warn!(node = %claim.node_id, "peer connection closed: {cause}");
                }
                // The peer's keepalives still arrived, so the link is slow instead of down.
                if reason.is_timeout() && self.now_ms.saturating_sub(heard_ms) < PEER_SILENT_MS / 2
                {
                    let doublings = (self.send_doublings() + 1).min(MAX_BACKOFF_DOUBLINGS);
                    self.send_backoff = (doublings, self.now_ms);
                    tracing::warn!(
                        node = %claim.node_id,
                        "the link to a peer is too slow for its traffic; reconnecting with a send \
                         timeout of {:?}",
                        self.send_timeout()
                    );
                }
                self.reroute(claim.node_id, id);
            }
            (State::Connecting, CloseReason::Io(error)) => {
                self.dial_failed(dialed, &error.to_string());
                if error.kind() == io::ErrorKind::ConnectionRefused
                    && let Some(node) = dialed.and_then(|to| self.dialer.last_node(to))
                    && !self.is_connected(node)
                {
                    self.push(Event::Refused(node));
                }
            }
            // The peer is backing off too, and the cause is already logged.
            (State::AwaitingDecision(transcript), CloseReason::Io(_))
                if self.incompatibility(transcript.claim().node_id).is_some() => {}
            (State::AwaitingDecision(_), CloseReason::Io(_)) => self.handshake_failed(
                dialed,
                "the peer closed the connection without a reply; it has a different peer token or \
                 is busy",
            ),
            (_, CloseReason::Rejected(_)) => {
                self.handshake_failed(dialed, &reason.to_string());
            }
            (State::Connecting, CloseReason::TimedOut) => self.dial_failed(dialed, "timed out"),
            (State::AwaitingHello(_), CloseReason::Io(error)) => {
                self.dial_failed(dialed, &format!("handshake failed: {error}"));
            }
            (State::AwaitingHello(_) | State::AwaitingDecision(_), CloseReason::TimedOut) => {
                let cause = "the handshake timed out; the peer or its disk is stalled, or only one side uses TLS";
                self.dial_failed(dialed, cause);
            }
            _ => tracing::debug!(?dialed, "peer handshake abandoned: {reason}"),
        }
        if let Some(address) = dialed {
            let earliest_ms = self.incompatible_retry_ms(address);
            let target = self.dialer.target(address);
            if reason.is_timeout() {
                target.timed_out();
            }
            target.closed(self.now_ms, earliest_ms);
            self.dial();
        }
    }

    fn send_doublings(&self) -> u32 {
        let (doublings, needed_ms) = self.send_backoff;
        match self.now_ms < needed_ms + PEER_SEND_BACKOFF_MS {
            true => doublings,
            false => 0,
        }
    }

    fn dial_failed(&mut self, dialed: Option<&Address>, cause: &str) {
        if let Some(address) = dialed
            && self.dialer.target(address).failed(cause)
        {
            tracing::warn!(%address, "cannot reach peer: {cause}");
        }
    }

    pub(super) fn handshake_failed(&mut self, dialed: Option<&Address>, cause: &str) {
        let Some(address) = dialed else {
            return tracing::info!("inbound peer handshake failed: {cause}");
        };
        if self.dialer.target(address).rejected(cause) {
            tracing::warn!(%address, "outbound peer handshake failed: {cause}");
        }
    }

    /// If frames to `node` used the connection `closed`, switches to another one, preferably
    /// outbound.
    pub(super) fn reroute(&mut self, node: NodeId, closed: ConnectionId) {
        if self.routes.get(&node) != Some(&closed) {
            return;
        }
        let others = self
            .connections
            .iter()
            .filter(|(_, c)| c.admitted() == Some(node));
        if let Some((&id, _)) = others.max_by_key(|(_, c)| c.dialed.is_some()) {
            self.routes.insert(node, id);
            self.push(Event::Connected(node));
        } else {
            self.routes.remove(&node);
            self.push(Event::Lost(node));
        }
    }

    pub(super) fn parse_input(&mut self, id: ConnectionId) {
        if let Some(Err(cause)) = self.try_parse(id) {
            self.close(id, &CloseReason::Rejected(cause));
        }
    }

    /// Returns `None` if there is nothing to handle yet.
    fn try_parse(&mut self, id: ConnectionId) -> Option<Result<(), String>> {
        let Connection { state, input, .. } = self.connection(id);
        Some(match state {
            State::Admitted(claim) => {
                let peer = *claim;
                self.parse_frames(id, &peer)
            }
            State::AwaitingHello(token) => {
                let (hello, token) = (input.take()?, token.clone());
                self.on_hello(id, token, &hello)
            }
            State::AwaitingProof(own) => {
                let (reply, own) = (input.take::<DIALER_REPLY_LEN>()?, *own);
                self.on_proof(id, own, reply.first_chunk()?, reply.last_chunk()?)
            }
            State::AwaitingDecision(transcript) | State::Accepted(transcript) => {
                let (decision, transcript) = (input.take()?, transcript.clone());
                self.on_decision(id, transcript, &decision)
            }
            State::Closing { .. } => {
                input.consume(input.unread().len());
                Ok(())
            }
            State::Connecting | State::Checking(_) => return None,
        })
    }

    fn parse_frames(&mut self, id: ConnectionId, peer: &PeerIdentity) -> Result<(), String> {
        let from = peer.node_id;
        let mut input = std::mem::take(&mut self.connection(id).input);
        let mut start = 0;
        let outcome = loop {
            let (frame, consumed) = match parse(&input.unread()[start..]) {
                Parsed::Frame { frame, consumed } => (frame, consumed),
                Parsed::Incomplete { need } => break Ok(need),
                // A reconnect may cure this.
                Parsed::Malformed(error @ Malformed::Checksum { .. }) => {
                    return Err(error.to_string());
                }
                Parsed::Malformed(error) => {
                    break Err(format!(
                        "this node cannot decode the peer's messages: {error}"
                    ));
                }
            };
            if let Body::Alive(keepalive) = frame.body
                && Problems::from_bits(keepalive.problems).contains(Problem::Incompatible)
            {
                break Err("the peer cannot decode this node's messages".to_owned());
            }
            start += consumed;
            self.on_frame(id, from, frame);
        };
        input.consume(start);
        let need = match outcome {
            Ok(need) => need,
            Err(cause) => {
                self.connection(id).input = input;
                self.on_undecodable_frame(peer, cause);
                return Ok(());
            }
        };
        let now_ms = self.now_ms;
        let progress_ms = &mut self.connection(id).progress_ms;
        if need >= PEER_LARGE_FRAME_BYTES && now_ms >= *progress_ms + PEER_PROGRESS_MS {
            *progress_ms = now_ms;
            self.push(Event::Receiving(from));
        }
        input.grow_to(need.max(PEER_READ_BYTES));
        self.connection(id).input = input;
        Ok(())
    }

    fn on_frame(&mut self, id: ConnectionId, from: NodeId, Frame { term, body }: Frame<'_>) {
        let received = match body {
            Body::Alive(keepalive) => {
                self.on_keepalive(id, keepalive);
                let up_to = keepalive.durable_commit;
                return self.record_progress(from, |history| history.record_durable_commit(up_to));
            }
            Body::Profile(json) => return self.on_profile(id, from, json),
            Body::Admin(message) => return self.admin_messages.push_back((from, message.to_vec())),
            Body::Addresses(addresses) => return self.on_addresses(id, from, addresses),
            Body::Raft(body, payload) => Received::Raft {
                message: Message { term, body },
                bytes: payload.to_vec(),
            },
            Body::Release { number, token, key } => {
                let key = key.to_vec();
                Received::Release { number, token, key }
            }
            Body::ReleaseReply { number } => Received::ReleaseReply { number },
            Body::StateHash { index, hash } => Received::StateHash { index, hash },
            Body::CommitAges(ages) => Received::CommitAges(ages.iter().collect()),
            Body::Ready => Received::Ready { term },
        };
        self.push(Event::Frame(from, received));
    }
}
