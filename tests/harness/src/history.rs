//! Records a client's requests and replies, to compare with the server's state after a crash.

use std::collections::BTreeMap;

use ticketing_protocol::Reply;

use crate::TIMEOUT;
use crate::raw::{RawClient, acquire, release};

/// Long enough that no lease expires during a test.
pub const LEASE_S: u8 = 250;

/// A request sent by a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Acquire { key: String },
    Release { key: String, token: u64 },
}

/// One worker's operations up to the loss of its connection.
#[derive(Debug, Default)]
pub struct History {
    /// Acknowledged grants, as (token, key).
    pub granted: Vec<(u64, String)>,
    /// Acknowledged releases, as (token, key).
    pub released: Vec<(u64, String)>,
    /// Requests with an unknown outcome.
    pub in_flight: Vec<Op>,
    /// Keys that were granted and for which no release was sent, with their tokens.
    pub holds: BTreeMap<String, u64>,
}

/// The name of a key that only `worker` uses.
pub fn own_key(worker: u64, number: u64) -> String {
    format!("own-{worker}-{number}")
}

impl Op {
    /// Whether this unanswered request can explain why `held_key` is held with `held_token`: either
    /// an acquire that took effect, or a release that did not.
    pub fn explains_held(&self, held_key: &str, held_token: u64) -> bool {
        match self {
            Op::Acquire { key } => key == held_key,
            Op::Release { key, token } => key == held_key && *token == held_token,
        }
    }

    fn frame(&self, id: u64, wait_s: u8) -> Vec<u8> {
        match self {
            Op::Acquire { key } => acquire(id, key, wait_s, LEASE_S),
            Op::Release { key, token } => release(id, key, *token),
        }
    }
}

impl History {
    /// Returns a release if the worker holds `key`, otherwise an acquire.
    pub fn next_op(&mut self, key: String) -> Op {
        match self.holds.remove(&key) {
            Some(token) => Op::Release { key, token },
            None => Op::Acquire { key },
        }
    }

    /// Sends `ops`, each paired with its wait in seconds, in one write and records the replies.
    /// Returns false once the connection is lost.
    ///
    /// For a reply other than a grant or a release, `may_have_applied` decides whether the request may
    /// still have taken effect.
    pub fn exchange(
        &mut self,
        client: &mut RawClient,
        ops: Vec<(Op, u8)>,
        may_have_applied: impl Fn(&Op, &Reply) -> bool,
    ) -> bool {
        let mut pending = BTreeMap::new();
        let mut bytes = Vec::new();
        for (op, wait_s) in ops {
            let id = client.new_id();
            bytes.extend(op.frame(id, wait_s));
            pending.insert(id, op);
        }
        let mut is_open = client.try_send_bytes(&bytes).is_ok();
        while is_open && !pending.is_empty() {
            let Ok(reply) = client.try_reply(TIMEOUT) else {
                is_open = false;
                break;
            };
            let id = reply
                .request_id()
                .expect("the reply should have a request ID");
            let op = pending
                .remove(&id)
                .expect("the reply's ID should match a pending request");
            match (op, reply) {
                (Op::Acquire { key }, Reply::Acquired { token, .. }) => {
                    self.granted.push((token, key.clone()));
                    self.holds.insert(key, token);
                }
                (Op::Release { key, token }, Reply::Released { .. }) => {
                    self.released.push((token, key));
                }
                (op, reply) if may_have_applied(&op, &reply) => self.in_flight.push(op),
                _ => {}
            }
        }
        self.in_flight.extend(pending.into_values());
        is_open
    }
}
