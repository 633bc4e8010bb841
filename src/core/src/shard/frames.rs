//! Parses a connection's bytes into requests, and cleans up when it closes.

use std::num::NonZeroU32;

use ticketing_protocol::extension::{
    ExtReply, ExtRequest, ParsedExt, Target, VERSION, parse_ext_request,
};
use ticketing_protocol::reply::Reply;
use ticketing_protocol::request::{Refused, Request as Frame, parse_request};

use crate::channels::messages::Routed;
use crate::locks::{Attempt, ClientId, Operation, Origin, Owner, Request, Scope, Waiter};

use super::connection::Dialect;
use super::{ConnectionId, Shard};

/// The client violated the protocol.
struct Malformed;

impl Shard {
    pub(super) fn on_bytes(&mut self, id: ConnectionId, bytes: &[u8]) {
        self.intake.read_bytes_in_turn += bytes.len();
        let left = match self.intake.unparsed.is_empty() {
            true => self.receive(id, bytes),
            false => bytes.len(),
        };
        if left > 0 {
            let rest = bytes[bytes.len() - left..].to_vec();
            self.intake.unparsed.push_back((id, rest.into()));
        }
    }

    /// Continues the read that a full window has interrupted.
    pub(super) fn resume_parsing(&mut self) {
        while !self.intake.is_window_full
            && let Some((id, mut bytes)) = self.intake.unparsed.pop_front()
        {
            let left = self.receive(id, bytes.make_contiguous());
            if left > 0 {
                bytes.drain(..bytes.len() - left);
                self.intake.unparsed.push_front((id, bytes));
            }
        }
    }

    /// Returns the number of bytes that are left for later.
    fn receive(&mut self, id: ConnectionId, bytes: &[u8]) -> usize {
        let Some(mut partial) = self.connections.begin_read(id) else {
            return 0;
        };
        let Ok(left) = self.parse(id, &mut partial, bytes) else {
            self.setup.counters.malformed.add(1);
            self.connections.close(id);
            return 0;
        };
        self.connections.end_read(self.now_ms(), id, partial);
        left
    }

    /// Cancels a closed connection's acquires and releases its unwritten grants.
    pub(super) fn on_closed(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.remove(id) else {
            return;
        };
        if let Dialect::Extended(client) = connection.dialect {
            self.setup.flags.extended_closed();
            self.clients
                .disconnected(client, self.setup.limits.departed_clients);
        }
        let grants: Vec<_> = connection.unwritten_grants().collect();
        self.disconnect_all(id, connection);
        for (shard, grant) in grants {
            self.route(shard, Routed::Undelivered(grant));
        }
    }

    /// Parses frames in place until a window is full. Only a frame that spans reads is copied, into `partial`.
    fn parse(
        &mut self,
        id: ConnectionId,
        partial: &mut Vec<u8>,
        mut bytes: &[u8],
    ) -> Result<usize, Malformed> {
        loop {
            let in_place = partial.is_empty();
            let input = if in_place { bytes } else { &partial[..] };
            let dialect = self.connections.get(id).ok_or(Malformed)?.dialect;
            let parsed = match (dialect, input.first()) {
                (Dialect::Extended(_), _)
                | (Dialect::Undecided, Some(&ExtRequest::HELLO_OPCODE)) => parse_ext_request(input),
                _ => parse_request(input).into(),
            };
            match parsed {
                ParsedExt::Malformed(_) => return Err(Malformed),
                ParsedExt::Incomplete { .. } if bytes.is_empty() => return Ok(0),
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
                    if self.intake.is_window_full {
                        return Ok(bytes.len());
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
        let dialect = connection.dialect;
        if dialect == Dialect::Undecided {
            if let Ok(ExtRequest::Hello {
                version,
                client_id,
                name,
            }) = frame
            {
                let version = version.min(VERSION);
                connection.version = version;
                let client_id = connection
                    .login
                    .named()
                    .map_or(client_id, |it| it.scope(client_id));
                let address = connection.choose(Dialect::Extended(client_id));
                self.clients.connected(client_id, name, address);
                self.setup.flags.extended_opened();
                self.connections.send_topology(id);
                let (term, slot) = self.leadership.announced();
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
            Ok(ExtRequest::Room { name, request, .. }) => {
                self.on_room_request(id, request_id, name, request)
            }
            Ok(frame) => {
                let origin = id.origin(self.setup.id, request_id);
                let mut request = self
                    .request_of(frame, id, dialect, origin)
                    .ok_or(Malformed)?;
                self.on_request(id, request_id, &mut request);
            }
            Err(Refused { code, .. }) => self.reply(id, Reply::Error { request_id, code }),
        }
        Ok(())
    }

    /// Makes a name private to the connection's credential.
    fn scoped(&self, id: ConnectionId, name: ClientId) -> ClientId {
        let credential = self.connections.get(id).and_then(|it| it.login.named());
        credential.map_or(name, |it| it.scope(name))
    }

    /// `None` if the frame is not a request for a lock.
    fn request_of<'a>(
        &self,
        frame: ExtRequest<'a>,
        id: ConnectionId,
        dialect: Dialect,
        origin: Origin,
    ) -> Option<Request<'a>> {
        use ExtRequest::V3;
        use Operation::{Acquire, Cancel, Release};
        use Target::{Key, Set};
        let acquire = |waiter, lease_s| Acquire { waiter, lease_s };
        let owner = |acquire_id| match dialect {
            Dialect::Extended(client) => Some(Owner { client, acquire_id }),
            Dialect::Undecided | Dialect::V3 => None,
        };
        let attempt = |acquire_id, number, name: Option<ClientId>| {
            let name = name.map(|it| self.scoped(id, it));
            Some(Attempt::new(
                owner(acquire_id)?,
                NonZeroU32::new(number)?,
                name,
            ))
        };
        let (target, operation) = match frame {
            V3(Frame::Acquire {
                key,
                wait_s,
                lease_s,
                ..
            }) => (Key(key), acquire(Waiter::Anonymous { wait_s }, lease_s)),
            V3(Frame::AcquireSet {
                keys,
                wait_s,
                lease_s,
                ..
            }) => (Set(keys), acquire(Waiter::Anonymous { wait_s }, lease_s)),
            V3(Frame::Release { key, token, .. }) => (Key(key), Release { token }),
            V3(Frame::ReleaseSet { keys, token, .. }) => (Set(keys), Release { token }),
            ExtRequest::Dismiss { target, token, .. } => (target, Release { token }),
            ExtRequest::Acquire(frame) => {
                let waiter = Waiter::Owned {
                    attempt: attempt(frame.acquire_id, frame.attempt, frame.name)?,
                    sequence: frame.sequence,
                    wait_ms: frame.wait_ms,
                };
                (frame.target, acquire(waiter, frame.lease_s))
            }
            ExtRequest::Cancel {
                acquire_id,
                key,
                named,
                ..
            } => {
                let attempt =
                    named.and_then(|(name, number)| attempt(acquire_id, number, Some(name)));
                let owner = attempt.map(|it| it.owner).or(owner(acquire_id))?;
                (Key(key), Cancel { owner, attempt })
            }
            ExtRequest::Hello { .. } | ExtRequest::Ping | ExtRequest::Room { .. } => return None,
        };
        let (key, scope) = match (target, operation) {
            (Key(key), Cancel { .. }) => (key, Scope::FirstKey),
            (Key(key), _) => (key, Scope::Key),
            (Set(keys), _) => (keys.as_bytes(), Scope::Set),
        };
        let key_hash = self.hash(target.first_key());
        let mut request = Request::new(origin, self.now_ms(), key_hash, key, operation);
        match frame {
            ExtRequest::Acquire(frame) => request.sharing = frame.sharing,
            ExtRequest::Dismiss { dismissal, .. } => request.dismissal = Some(Box::new(dismissal)),
            _ => {}
        }
        Some(request.with_scope(scope))
    }
}
