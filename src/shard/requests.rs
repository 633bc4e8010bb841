//! Parses client requests and routes them to the shards that own their keys.

use std::borrow::Cow;

use ticketing_protocol::KeySetRef;
use ticketing_protocol::reply::{ErrorCode, Reply};
use ticketing_protocol::request::{Parsed, Refused, Request as Frame, parse_request};

use crate::channels::messages::ForwardedRequest;
use crate::locks::{Origin, owner_of};

use super::connections::InFlight;
use super::{ConnectionId, Shard};

/// The `Origin::shard` of a release that a former leader requested.
pub(super) const PEER: u16 = u16::MAX;
/// The `Origin::shard` of a release of this shard's own orphaned grant.
pub(super) const OWN_ORPHAN: u16 = u16::MAX - 1;
/// The `Origin::shard` of an operator's forced release.
pub(super) const OPERATOR: u16 = u16::MAX - 2;

/// A request for a key that this shard owns.
pub(super) struct Request<'a> {
    pub origin: Origin,
    pub arrived_ms: u64,
    /// The hash of the key, or of a key set's first key.
    pub key_hash: u64,
    /// The key, or an encoded key set if `is_set`.
    pub key: Cow<'a, [u8]>,
    pub is_set: bool,
    pub operation: Operation,
}

#[derive(Clone, Copy)]
pub(super) enum Operation {
    Acquire { wait_s: u8, lease_s: u8 },
    Release { token: u64 },
}

/// The client violated the protocol.
struct Malformed;

impl Shard {
    pub(super) fn on_bytes(&mut self, id: ConnectionId, bytes: &[u8]) {
        let Some(mut partial) = self.connections.begin_read(id) else {
            return;
        };
        match self.parse(id, &mut partial, bytes) {
            Ok(()) => self.connections.end_read(self.now_ms(), id, partial),
            Err(Malformed) => {
                self.setup.counters.malformed.add(1);
                self.connections.close(id);
            }
        }
    }

    /// Cancels a closed connection's acquires and releases its unwritten grants.
    pub(super) fn on_closed(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.remove(id) else {
            return;
        };
        for acquire in connection.acquires() {
            let origin = id.origin(self.setup.id, acquire.request_id);
            self.route(acquire.owner, origin, 0, &[], ForwardedRequest::Disconnect);
        }
        for (owner, grant) in connection.unwritten_grants() {
            let origin = id.origin(self.setup.id, 0);
            self.route(owner, origin, 0, &[], ForwardedRequest::Undelivered(grant));
        }
    }

    /// Handles a request if this shard is its `owner`, and forwards it otherwise.
    pub(super) fn route(
        &mut self,
        owner: u16,
        origin: Origin,
        key_hash: u64,
        key: &[u8],
        request: ForwardedRequest,
    ) {
        use ForwardedRequest::{Acquire, AcquireSet, Disconnect, Release, ReleaseSet, Undelivered};
        if owner != self.setup.id {
            return self.to_shards[usize::from(owner)].forward(origin, key_hash, key, request);
        }
        let now_ms = self.now_ms();
        let (arrived_ms, operation) = match request {
            Acquire {
                arrived_ms,
                wait_s,
                lease_s,
            }
            | AcquireSet {
                arrived_ms,
                wait_s,
                lease_s,
            } => (arrived_ms, Operation::Acquire { wait_s, lease_s }),
            Release { arrived_ms, token } | ReleaseSet { arrived_ms, token } => {
                (arrived_ms, Operation::Release { token })
            }
            Disconnect => {
                self.leadership.cancel(origin);
                return self.table.disconnect(now_ms, origin);
            }
            Undelivered(grant) => return self.table.undelivered(now_ms, grant, &mut self.outputs),
        };
        self.submit(Request {
            origin,
            arrived_ms,
            key_hash,
            key: key.into(),
            is_set: matches!(request, AcquireSet { .. } | ReleaseSet { .. }),
            operation,
        });
    }

    /// Builds a release from [`PEER`], [`OWN_ORPHAN`] or [`OPERATOR`]. The reply's origin carries
    /// `number` as its connection and `token` as its request ID.
    pub(super) fn internal_release<'a>(
        &self,
        source: u16,
        number: u32,
        key: &'a [u8],
        token: u64,
    ) -> Request<'a> {
        Request {
            origin: Origin {
                shard: source,
                connection: number,
                // Distinguishes the retries of one release.
                generation: self.now_ms() as u32,
                request_id: token,
            },
            arrived_ms: self.now_ms(),
            key_hash: self.hash(key),
            key: key.into(),
            is_set: false,
            operation: Operation::Release { token },
        }
    }

    /// Parses frames in place. Only a frame that spans reads is copied, into `partial`.
    fn parse(
        &mut self,
        id: ConnectionId,
        partial: &mut Vec<u8>,
        mut bytes: &[u8],
    ) -> Result<(), Malformed> {
        loop {
            let in_place = partial.is_empty();
            match parse_request(if in_place { bytes } else { partial }) {
                Parsed::Malformed(_) => return Err(Malformed),
                Parsed::Incomplete { .. } if bytes.is_empty() => return Ok(()),
                Parsed::Incomplete { need } => {
                    let (head, rest) = bytes.split_at(bytes.len().min(need - partial.len()));
                    partial.extend_from_slice(head);
                    bytes = rest;
                }
                Parsed::Frame { request, consumed } => {
                    self.on_frame(id, request)?;
                    match in_place {
                        true => bytes = &bytes[consumed..],
                        false => drop(partial.drain(..consumed)),
                    }
                }
            }
        }
    }

    fn on_frame(
        &mut self,
        id: ConnectionId,
        frame: Result<Frame<'_>, Refused>,
    ) -> Result<(), Malformed> {
        let request_id = match &frame {
            Ok(frame) => frame.request_id(),
            Err(refused) => refused.request_id,
        };
        let connection = self.connections.get(id);
        if connection.is_some_and(|c| c.is_in_flight(request_id)) {
            return Err(Malformed);
        }
        match frame {
            Ok(frame) => self.on_request(id, &frame),
            Err(Refused { code, .. }) => self.reply(id, Reply::Error { request_id, code }),
        }
        Ok(())
    }

    fn on_request(&mut self, id: ConnectionId, frame: &Frame<'_>) {
        let request_id = frame.request_id();
        let (first_key, key) = match *frame {
            Frame::Acquire { key, .. } | Frame::Release { key, .. } => (key, key),
            Frame::AcquireSet { keys, .. } | Frame::ReleaseSet { keys, .. } => {
                (first_of(keys), keys.as_bytes())
            }
        };
        let key_hash = self.hash(first_key);
        let owner = owner_of(key_hash, self.to_shards.len());
        let is_acquire = matches!(frame, Frame::Acquire { .. } | Frame::AcquireSet { .. });
        let Some(connection) = self.connections.get_mut(id) else {
            return;
        };
        let (counters, limits) = (&self.setup.counters, &self.setup.limits);
        if is_acquire {
            counters.acquires.add(1);
            if self.shutdown.is_requested() && !self.setup.is_cluster {
                let code = ErrorCode::NotActive;
                return self.reply(id, Reply::Error { request_id, code });
            }
            let forwarded = self.to_shards[usize::from(owner)].acquires_waiting();
            if connection.in_flight() >= limits.in_flight as usize
                || forwarded >= limits.forwarded_acquires
            {
                counters.admission_refused.add(1);
                return self.reply(id, Reply::Busy { request_id });
            }
        } else {
            counters.releases.add(1);
        }
        if owner != self.setup.id {
            counters.forwarded.add(1);
        }
        connection.begin_request(InFlight {
            request_id,
            owner,
            is_acquire,
            is_set: matches!(frame, Frame::AcquireSet { .. } | Frame::ReleaseSet { .. }),
            arrived_us: self.now_us as u32,
        });
        let origin = id.origin(self.setup.id, request_id);
        let request = to_forwarded(frame, self.now_ms());
        self.route(owner, origin, key_hash, key, request);
    }
}

fn to_forwarded(frame: &Frame<'_>, arrived_ms: u64) -> ForwardedRequest {
    match *frame {
        Frame::Acquire {
            wait_s, lease_s, ..
        } => ForwardedRequest::Acquire {
            arrived_ms,
            wait_s,
            lease_s,
        },
        Frame::AcquireSet {
            wait_s, lease_s, ..
        } => ForwardedRequest::AcquireSet {
            arrived_ms,
            wait_s,
            lease_s,
        },
        Frame::Release { token, .. } => ForwardedRequest::Release { arrived_ms, token },
        Frame::ReleaseSet { token, .. } => ForwardedRequest::ReleaseSet { arrived_ms, token },
    }
}

fn first_of(keys: KeySetRef<'_>) -> &[u8] {
    match keys.iter().next() {
        Some(first) => first,
        None => unreachable!("a set has at least two keys"),
    }
}
