//! The dial schedule: one outbound connection per address, with exponential backoff.

use std::collections::BTreeMap;

use ticketing_raftlog::NodeId;

use crate::address::Address;
use crate::limits::{PEER_REDIAL_MAX_MS, PEER_REDIAL_MIN_MS};
use crate::security::token::{Token, Tokens};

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

    pub(super) fn last_error(&self, address: &Address) -> Option<&str> {
        self.0.get(address)?.last_error.as_deref()
    }

    /// The state of an address that has an outbound connection.
    pub(super) fn target(&mut self, address: &Address) -> &mut Target {
        self.0.get_mut(address).expect("a dialed address")
    }
}

impl Target {
    /// During secret rotation the peer may know only the previous token, so handshakes alternate
    /// between the two.
    pub(super) fn next_token(&mut self, tokens: &Tokens) -> Token {
        let previous = tokens
            .previous
            .as_ref()
            .filter(|_| self.uses_previous_token);
        self.uses_previous_token = !self.uses_previous_token;
        previous.unwrap_or(&tokens.current).clone()
    }

    /// The node that was last admitted at this address.
    pub(super) fn last_node(&self) -> Option<NodeId> {
        self.last_node
    }

    pub(super) fn admitted(&mut self, node: NodeId) {
        *self = Self {
            last_node: Some(node),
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

    pub(super) fn closed(&mut self, now_ms: u64) {
        self.redial_ms = Some(now_ms + self.backoff_ms);
        self.backoff_ms = (self.backoff_ms * 2).clamp(PEER_REDIAL_MIN_MS, PEER_REDIAL_MAX_MS);
    }
}
