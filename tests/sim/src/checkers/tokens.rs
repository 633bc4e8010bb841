//! A fencing token is unique, below 2^53, derived from the log index of its Grant, and exceeds every
//! token that any client had received when the request was sent, even across a rollback
//! (docs/reference/client-protocol.md, "Lock semantics").

use std::collections::BTreeMap;

use super::Check;
use super::history::History;
use crate::messages::AcquireId;

#[derive(Debug, Default)]
pub struct Tokens {
    given: BTreeMap<u64, u64>,
    highest: u64,
}

impl Tokens {
    /// The highest token that any client has received.
    pub fn highest(&self) -> u64 {
        self.highest
    }

    /// The highest token that any node has replied with.
    pub fn highest_issued(&self) -> u64 {
        self.given.last_key_value().map_or(0, |(token, _)| *token)
    }

    /// The request that was granted `token`.
    pub fn request_of(&self, token: u64) -> u64 {
        self.given[&token]
    }

    /// Called when a node replies `Acquired` to `request`.
    pub fn replied(
        &mut self,
        request: u64,
        acquire: &AcquireId,
        token: u64,
        history: &History,
    ) -> Check {
        if let Some(other) = self.given.insert(token, request) {
            return Err(format!(
                "token {token} was issued to requests {other:?} and {request}"
            ));
        }
        if token >= 1 << 53 {
            return Err(format!("token {token} does not fit in a double"));
        }
        if history.granted_to(acquire) != Some(token) {
            return Err(format!(
                "request {request} got token {token}, but its Grant is not committed with that \
                 token"
            ));
        }
        Ok(())
    }

    /// Checks a fencing token that a client received. It must exceed `before`, the highest token
    /// that any client had seen when the request was sent.
    pub fn learned(&mut self, token: u64, before: u64) -> Check {
        self.highest = self.highest.max(token);
        if token <= before {
            return Err(format!(
                "fencing tokens must increase, but an acquire got token {token} although a \
                 client had received token {before} before that acquire was sent"
            ));
        }
        Ok(())
    }
}
