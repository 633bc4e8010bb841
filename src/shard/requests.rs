//! Parses client requests and routes them to the shards that own their keys.

use std::borrow::Cow;
use std::num::NonZeroU32;

use ticketing_protocol::extension::{
    ExtReply, ExtRequest, ParsedExt, Target, VERSION, parse_ext_request,
};
use ticketing_protocol::reply::{ErrorCode, Reply};
use ticketing_protocol::request::{Refused, Request as Frame, parse_request};

use crate::channels::messages::ForwardedRequest;
use crate::locks::{Attempt, Origin, Owner, Refusal, Waiter, owner_of};

use super::connections::{Dialect, InFlight, Kind};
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

impl Request<'_> {
    pub fn waiter(&self) -> Option<Waiter> {
        match self.operation {
            Operation::Acquire { waiter, .. } => Some(waiter),
            Operation::Release { .. } | Operation::Cancel { .. } => None,
        }
    }

    pub fn is_resume(&self) -> bool {
        self.waiter().is_some_and(Waiter::is_resume)
    }
}

#[derive(Clone, Copy)]
pub(super) enum Operation {
    Acquire { waiter: Waiter, lease_s: u8 },
    Release { token: u64 },
    Cancel { owner: Owner },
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
        if let Dialect::Extended(client) = connection.dialect() {
            self.setup.flags.extended_closed();
            self.clients
                .disconnected(client, self.setup.limits.departed_clients);
        }
        for acquire in connection.acquires() {
            let origin = id.origin(self.setup.id, acquire.request_id);
            self.route(acquire.shard, origin, 0, &[], ForwardedRequest::Disconnect);
        }
        for (shard, grant) in connection.unwritten_grants() {
            let origin = id.origin(self.setup.id, 0);
            self.route(shard, origin, 0, &[], ForwardedRequest::Undelivered(grant));
        }
    }

    /// Handles a request if `shard` is this shard, and forwards it otherwise.
    pub(super) fn route(
        &mut self,
        shard: u16,
        origin: Origin,
        key_hash: u64,
        key: &[u8],
        request: ForwardedRequest,
    ) {
        use ForwardedRequest::{Acquire, AcquireSet, Disconnect, Release, ReleaseSet, Undelivered};
        if shard != self.setup.id {
            return self.to_shards[usize::from(shard)].forward(origin, key_hash, key, request);
        }
        let now_ms = self.now_ms();
        let (arrived_ms, operation) = match request {
            Acquire {
                arrived_ms,
                waiter,
                lease_s,
            }
            | AcquireSet {
                arrived_ms,
                waiter,
                lease_s,
            } => (arrived_ms, Operation::Acquire { waiter, lease_s }),
            Release { arrived_ms, token } | ReleaseSet { arrived_ms, token } => {
                (arrived_ms, Operation::Release { token })
            }
            ForwardedRequest::Cancel { arrived_ms, owner } => {
                // Do not wait for ReadIndex, during which the waiter could be granted the lock.
                self.dismiss(owner, key_hash, key);
                (arrived_ms, Operation::Cancel { owner })
            }
            Disconnect => {
                self.resumption.disconnect(origin);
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
            let input = if in_place { bytes } else { &partial[..] };
            let dialect = self.connections.get(id).ok_or(Malformed)?.dialect();
            let parsed = match (dialect, input.first()) {
                (Dialect::Extended(_), _)
                | (Dialect::Undecided, Some(&ExtRequest::HELLO_OPCODE)) => parse_ext_request(input),
                _ => parse_request(input).into(),
            };
            match parsed {
                ParsedExt::Malformed(_) => return Err(Malformed),
                ParsedExt::Incomplete { .. } if bytes.is_empty() => return Ok(()),
                ParsedExt::Incomplete { need } => {
                    let (head, rest) = bytes.split_at(bytes.len().min(need - partial.len()));
                    partial.extend_from_slice(head);
                    bytes = rest;
                }
                ParsedExt::Frame { request, consumed } => {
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
        frame: Result<ExtRequest<'_>, Refused>,
    ) -> Result<(), Malformed> {
        let connection = self.connections.get_mut(id).ok_or(Malformed)?;
        let dialect = connection.dialect();
        if dialect == Dialect::Undecided {
            if let Ok(ExtRequest::Hello {
                client_id, name, ..
            }) = frame
            {
                let address = connection.choose(Dialect::Extended(client_id));
                self.clients.connected(client_id, name, address);
                self.setup.flags.extended_opened();
                let (version, (term, slot)) = (VERSION, self.leadership.announced());
                self.reply(
                    id,
                    ExtReply::Hello {
                        version,
                        term,
                        slot,
                    },
                );
                return Ok(());
            }
            connection.choose(Dialect::V3);
        }
        let request_id = match &frame {
            Ok(ExtRequest::Ping) => {
                self.reply(id, ExtReply::Pong);
                return Ok(());
            }
            Ok(frame) => frame.request_id().ok_or(Malformed)?,
            Err(refused) => refused.request_id,
        };
        if connection.is_in_flight(request_id) {
            return Err(Malformed);
        }
        match frame {
            Ok(frame) => {
                let (kind, target, request) =
                    translate(&frame, dialect, self.now_ms()).ok_or(Malformed)?;
                self.on_request(id, request_id, kind, target, request);
            }
            Err(Refused { code, .. }) => self.reply(id, Reply::Error { request_id, code }),
        }
        Ok(())
    }

    fn on_request(
        &mut self,
        id: ConnectionId,
        request_id: u64,
        kind: Kind,
        target: Target<'_>,
        request: ForwardedRequest,
    ) {
        let key_hash = self.hash(target.first_key());
        let shard = owner_of(key_hash, self.to_shards.len());
        let Some(connection) = self.connections.get_mut(id) else {
            return;
        };
        let (counters, limits) = (&self.setup.counters, &self.setup.limits);
        match request {
            ForwardedRequest::Acquire { waiter, .. }
            | ForwardedRequest::AcquireSet { waiter, .. } => {
                counters.acquires.add(1);
                counters.resumes.add(waiter.is_resume().into());
                if self.shutdown.is_requested() && !self.setup.is_cluster {
                    let code = ErrorCode::NotActive;
                    return self.reply(id, Reply::Error { request_id, code });
                }
                let outbox = &self.to_shards[usize::from(shard)];
                let (count, limit) = (outbox.acquires_waiting(), limits.forwarded_acquires);
                let fits = match waiter.is_resume() {
                    true => self.setup.fits_resumes(count, outbox.key_bytes(), limit),
                    false => count < limit,
                };
                // A follower must redirect, whatever its load was while it led.
                let may_shed = !waiter.is_resume() && self.leadership.term().is_some();
                let refusal = if connection.in_flight() >= limits.in_flight as usize {
                    Some(Refusal::RequestsInFlight)
                } else if !fits {
                    Some(Refusal::ShardBacklog)
                } else if may_shed && !self.shedders[usize::from(shard)].admit(self.now_us, id) {
                    Some(Refusal::Shed)
                } else {
                    None
                };
                if let Some(refusal) = refusal {
                    counters.refusals(refusal).add(1);
                    return self.reply(id, Reply::Busy { request_id });
                }
            }
            ForwardedRequest::Cancel { .. } => counters.cancels.add(1),
            _ => counters.releases.add(1),
        }
        if shard != self.setup.id {
            counters.forwarded.add(1);
        }
        connection.begin_request(InFlight {
            request_id,
            shard,
            kind,
            arrived_us: self.now_us as u32,
        });
        let key = match target {
            Target::Key(key) => key,
            Target::Set(keys) => keys.as_bytes(),
        };
        self.route(
            shard,
            id.origin(self.setup.id, request_id),
            key_hash,
            key,
            request,
        );
    }
}

/// Converts a frame into a request for its key's shard. `None` if the frame is not such a request.
fn translate<'a>(
    frame: &ExtRequest<'a>,
    dialect: Dialect,
    arrived_ms: u64,
) -> Option<(Kind, Target<'a>, ForwardedRequest)> {
    use ForwardedRequest::{Acquire, AcquireSet, Cancel, Release, ReleaseSet};
    use Target::{Key, Set};
    let acquire = |kind, target, waiter, lease_s| {
        let request = match target {
            Key(_) => Acquire {
                arrived_ms,
                waiter,
                lease_s,
            },
            Set(_) => AcquireSet {
                arrived_ms,
                waiter,
                lease_s,
            },
        };
        (kind, target, request)
    };
    let owner = |acquire_id| match dialect {
        Dialect::Extended(client) => Some(Owner { client, acquire_id }),
        Dialect::Undecided | Dialect::V3 => None,
    };
    Some(match *frame {
        ExtRequest::V3(Frame::Acquire {
            key,
            wait_s,
            lease_s,
            ..
        }) => acquire(Kind::Acquire, Key(key), wait_s.into(), lease_s),
        ExtRequest::V3(Frame::AcquireSet {
            keys,
            wait_s,
            lease_s,
            ..
        }) => acquire(Kind::AcquireSet, Set(keys), wait_s.into(), lease_s),
        ExtRequest::V3(Frame::Release { key, token, .. }) => {
            (Kind::Release, Key(key), Release { arrived_ms, token })
        }
        ExtRequest::V3(Frame::ReleaseSet { keys, token, .. }) => (
            Kind::ReleaseSet,
            Set(keys),
            ReleaseSet { arrived_ms, token },
        ),
        ExtRequest::Acquire(frame) => {
            let (owner, number) = (owner(frame.acquire_id)?, NonZeroU32::new(frame.attempt)?);
            let waiter = Waiter::Owned {
                attempt: Attempt { owner, number },
                sequence: frame.sequence,
                wait_ms: frame.wait_ms,
            };
            acquire(Kind::ExtendedAcquire, frame.target, waiter, frame.lease_s)
        }
        ExtRequest::Cancel {
            acquire_id, key, ..
        } => {
            let owner = owner(acquire_id)?;
            (Kind::Cancel, Key(key), Cancel { arrived_ms, owner })
        }
        ExtRequest::Hello { .. } | ExtRequest::Ping => return None,
    })
}
