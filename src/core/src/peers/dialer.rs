//! The dial schedule: one outbound connection per address, with exponential backoff.

use std::collections::BTreeMap;
use std::time::Duration;

use ticketing_raftlog::NodeId;

use crate::address::Address;
use crate::auth::token::{AuthToken, AuthTokens};
use crate::limits::PEER_REDIAL_MAX_MS;

/// How often the connect and handshake timeouts double while attempts to reach a peer time out.
const PEER_TIMEOUT_DOUBLINGS: u32 = 3;
/// Initial delay before redialing a peer. It doubles with each failure.
const PEER_REDIAL_MIN_MS: u64 = 10;

#[derive(Default)]
pub(super) struct Dialer(BTreeMap<Address, Target>);

#[derive(Default)]
pub(super) struct Target {
    // `None` while a connection exists.
    redial_ms: Option<u64>,
    // The delay before the next redial. It is zero after an admitted connection: if that redial is
    // refused, Raft learns early that the peer has died.
    backoff_ms: u64,
    last_node: Option<NodeId>,
    last_error: Option<String>,
    uses_previous_token: bool,
    // Attempts that have timed out since the last admitted connection.
    timeouts: u32,
    // Whether the last attempt gave the peer its chance to refuse this node for lost state.
    is_tried: bool,
    // The peer has put off its decision about the current attempt.
    is_deferred: bool,
}

impl Dialer {
    /// Returns the `wanted` addresses to dial now. Forgets other addresses once they are idle.
    pub(super) fn start_due(&mut self, wanted: &[Address], now_ms: u64) -> Vec<Address> {
        self.0
            .retain(|address, target| target.redial_ms.is_none() || wanted.contains(address));
        let mut start = |address: &Address| {
            let target = self.0.entry(address.clone()).or_insert_with(|| Target {
                redial_ms: Some(now_ms),
                backoff_ms: PEER_REDIAL_MIN_MS,
                ..Target::default()
            });
            target.redial_ms.take_if(|at_ms| *at_ms <= now_ms).is_some()
        };
        wanted
            .iter()
            .filter(|address| start(address))
            .cloned()
            .collect()
    }

    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        self.0.values().filter_map(|target| target.redial_ms).min()
    }

    /// Whether the node at every address has checked this node's identity, or is unreachable.
    pub(super) fn has_tried_all(&self) -> bool {
        self.0.values().all(|target| target.is_tried)
    }

    pub(super) fn last_error(&self, address: &Address) -> Option<&str> {
        self.0.get(address)?.last_error.as_deref()
    }

    /// The node that was last admitted at this address.
    pub(super) fn last_node(&self, address: &Address) -> Option<NodeId> {
        self.0.get(address)?.last_node
    }

    /// The state of an address that has an outbound connection.
    pub(super) fn target(&mut self, address: &Address) -> &mut Target {
        self.0.get_mut(address).expect("a dialed address")
    }
}

impl Target {
    /// During secret rotation the peer may know only the previous token, so handshakes alternate
    /// between the two.
    pub(super) fn next_token(&mut self, tokens: &AuthTokens) -> AuthToken {
        let previous = tokens
            .previous
            .as_ref()
            .filter(|_| self.uses_previous_token);
        self.uses_previous_token = !self.uses_previous_token;
        previous.unwrap_or(&tokens.current).clone()
    }

    /// Doubles `timeout` for each attempt that has timed out, in case the link or the peer is slow.
    /// It then starts over, because short attempts notice the end of a partition sooner.
    pub(super) fn extend(&self, timeout: Duration) -> Duration {
        timeout * (1 << (self.timeouts % (PEER_TIMEOUT_DOUBLINGS + 1)))
    }

    pub(super) fn timed_out(&mut self) {
        self.timeouts = self.timeouts.wrapping_add(1);
    }

    /// Records that the peer is still connected to another process with this node's ID.
    pub(super) fn deferred(&mut self) {
        self.is_deferred = true;
    }

    pub(super) fn admitted(&mut self, node: NodeId) {
        *self = Self {
            last_node: Some(node),
            is_tried: true,
            ..Self::default()
        };
    }

    /// Returns whether `cause` differs from that of the previous failure.
    pub(super) fn failed(&mut self, cause: &str) -> bool {
        self.last_error.replace(cause.to_owned()).as_deref() != Some(cause)
    }

    /// Like [`Target::failed`], for a failure that a quick retry will not fix.
    pub(super) fn rejected(&mut self, cause: &str) -> bool {
        self.backoff_ms = PEER_REDIAL_MAX_MS;
        self.failed(cause)
    }

    /// Schedules the next attempt after the backoff, and no earlier than `earliest_ms`.
    pub(super) fn closed(&mut self, now_ms: u64, earliest_ms: Option<u64>) {
        self.is_tried = !std::mem::take(&mut self.is_deferred);
        self.redial_ms = Some(now_ms + self.backoff_ms).max(earliest_ms);
        self.backoff_ms = (self.backoff_ms * 2).clamp(PEER_REDIAL_MIN_MS, PEER_REDIAL_MAX_MS);
    }
}
