//! Reads and parses client requests, and routes them to the shards that own their keys.

use std::ops::ControlFlow;
use std::task::{Context, Poll};

use ticketing_protocol::KeySetRef;
use ticketing_protocol::reply::{ErrorCode, Reply};
use ticketing_protocol::request::{Parsed, Request, parse_request};

use crate::channels::messages::ForwardedRequest;
use crate::limits::STALLED_READ;
use crate::locks::key_hash;

use super::connection::InFlight;
use super::leadership::Operation;
use super::state::{ConnectionRef, Shard, millis};

/// Reads per poll of one connection, so that a flooding client cannot starve the others.
const READS_PER_POLL: usize = 4;

/// The connection has closed or sent a malformed frame.
struct Closed;

impl Shard {
    /// Reads and serves one connection. Returns `Break` once it is closed, or `Continue` after
    /// [`READS_PER_POLL`] reads, when the caller must yield.
    pub(super) fn poll_connection(
        &mut self,
        at: ConnectionRef,
        cx: &mut Context<'_>,
    ) -> Poll<ControlFlow<()>> {
        let now_ms = self.read_clock();
        match self.connection(at) {
            Some(connection) => connection.keep_waker(cx),
            None => return Poll::Ready(ControlFlow::Break(())),
        }
        self.flush_connection(at, now_ms);
        for _ in 0..READS_PER_POLL {
            if !self.may_read(at, now_ms) {
                return match self.connection(at) {
                    Some(connection) if !connection.closing => Poll::Pending,
                    _ => Poll::Ready(ControlFlow::Break(())),
                };
            }
            // All connections share one read buffer.
            let mut buffer = std::mem::take(&mut self.read_buffer);
            let read = self.read_into(&mut buffer, now_ms, at, cx);
            self.read_buffer = buffer;
            match read {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(())) => self.setup.doorbell.ring(),
                Poll::Ready(Err(Closed)) => {
                    self.setup.doorbell.ring();
                    return Poll::Ready(ControlFlow::Break(()));
                }
            }
        }
        Poll::Ready(ControlFlow::Continue(()))
    }

    /// Whether the connection may be read. Pauses it if it has too many requests in flight or too
    /// much unsent output.
    fn may_read(&mut self, at: ConnectionRef, now_ms: u64) -> bool {
        let reserve = self.in_flight_with_reserve();
        let output_limit = self.setup.limits.output_bytes as usize;
        let Some(connection) = self.connection(at) else {
            return false;
        };
        let at_limit = connection.in_flight.len() >= reserve;
        if connection.closing || (!at_limit && connection.output_waiting() < output_limit) {
            return !connection.closing;
        }
        connection.paused = true;
        if at_limit && connection.read_stalled_since_ms.is_none() {
            connection.read_stalled_since_ms = Some(now_ms);
            self.watch(at, now_ms + millis(STALLED_READ));
        }
        false
    }

    fn read_into(
        &mut self,
        buffer: &mut [u8],
        now_ms: u64,
        at: ConnectionRef,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Closed>> {
        let Some(connection) = self.connection(at) else {
            return Poll::Ready(Err(Closed));
        };
        let kept = connection.partial.len();
        buffer[..kept].copy_from_slice(&connection.partial);
        match connection.poll_read(cx, &mut buffer[kept..]) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Ok(0) | Err(_)) => Poll::Ready(Err(Closed)),
            Poll::Ready(Ok(read)) => {
                connection.active_ms = now_ms;
                connection.partial.clear();
                self.read_since_us.get_or_insert(self.now_us);
                Poll::Ready(self.parse_frames(now_ms, at, &buffer[..kept + read]))
            }
        }
    }

    fn parse_frames(&mut self, now_ms: u64, at: ConnectionRef, bytes: &[u8]) -> Result<(), Closed> {
        let mut rest = bytes;
        loop {
            match parse_request(rest) {
                Parsed::Incomplete { .. } => break,
                Parsed::Malformed(_) => return self.malformed(),
                Parsed::Frame { request, consumed } => {
                    match request {
                        Ok(request) => self.handle_request(now_ms, at, &request)?,
                        Err(refused) => {
                            if self.is_in_flight(at, refused.request_id) {
                                return self.malformed();
                            }
                            self.refuse(at, refused.request_id, refused.code);
                        }
                    }
                    rest = &rest[consumed..];
                }
            }
        }
        if let Some(connection) = self.connection(at) {
            connection.partial.extend_from_slice(rest);
        }
        Ok(())
    }

    fn handle_request(
        &mut self,
        now_ms: u64,
        at: ConnectionRef,
        request: &Request<'_>,
    ) -> Result<(), Closed> {
        if self.is_in_flight(at, request.request_id()) {
            return self.malformed();
        }
        match *request {
            Request::Acquire {
                request_id,
                wait_s,
                lease_s,
                key,
            } => {
                let operation = Operation::Acquire { wait_s, lease_s };
                self.handle_acquire(now_ms, at, request_id, key, key, operation);
            }
            Request::Release {
                request_id,
                token,
                key,
            } => {
                let operation = Operation::Release { token };
                self.handle_release(now_ms, at, request_id, key, key, operation);
            }
            Request::AcquireSet {
                request_id,
                wait_s,
                lease_s,
                keys,
            } => {
                let operation = Operation::AcquireSet { wait_s, lease_s };
                self.handle_acquire(
                    now_ms,
                    at,
                    request_id,
                    first_of(keys),
                    keys.as_bytes(),
                    operation,
                );
            }
            Request::ReleaseSet {
                request_id,
                token,
                keys,
            } => {
                let operation = Operation::ReleaseSet { token };
                self.handle_release(
                    now_ms,
                    at,
                    request_id,
                    first_of(keys),
                    keys.as_bytes(),
                    operation,
                );
            }
        }
        Ok(())
    }

    /// Handles an acquire. `key` is a single key or an encoded key set. `first` is its first key,
    /// which determines the owning shard.
    fn handle_acquire(
        &mut self,
        now_ms: u64,
        at: ConnectionRef,
        request_id: u64,
        first: &[u8],
        key: &[u8],
        operation: Operation,
    ) {
        self.setup.counters.acquires.add(1);
        if self.shutdown.is_requested() && !self.setup.is_cluster {
            self.refuse(at, request_id, ErrorCode::NotActive);
            return;
        }
        let hash = key_hash(self.setup.key_seed, first);
        let owner = self.owner_of(hash);
        let limit = self.setup.limits.in_flight as usize;
        let admits = self.admits(owner);
        let arrived_us = self.now_us;
        let Some(connection) = self.connection(at) else {
            return;
        };
        if !admits || connection.in_flight.len() >= limit {
            self.setup.counters.admission_refused.add(1);
            self.setup.counters.replies_busy.add(1);
            self.reply(at, Reply::Busy { request_id });
            return;
        }
        connection.in_flight.insert(
            request_id,
            InFlight {
                owner,
                acquire: true,
                is_set: operation.is_set(),
                arrived_us,
            },
        );
        self.route(now_ms, at, request_id, (owner, hash, key), operation);
    }

    fn handle_release(
        &mut self,
        now_ms: u64,
        at: ConnectionRef,
        request_id: u64,
        first: &[u8],
        key: &[u8],
        operation: Operation,
    ) {
        self.setup.counters.releases.add(1);
        let hash = key_hash(self.setup.key_seed, first);
        let owner = self.owner_of(hash);
        let arrived_us = self.now_us;
        let Some(connection) = self.connection(at) else {
            return;
        };
        connection.in_flight.insert(
            request_id,
            InFlight {
                owner,
                acquire: false,
                is_set: operation.is_set(),
                arrived_us,
            },
        );
        self.route(now_ms, at, request_id, (owner, hash, key), operation);
    }

    /// Handles the request locally or forwards it to `owner`.
    fn route(
        &mut self,
        now_ms: u64,
        at: ConnectionRef,
        request_id: u64,
        (owner, hash, key): (u16, u64, &[u8]),
        operation: Operation,
    ) {
        let origin = self.origin(at, request_id);
        if owner == self.setup.id {
            return self.submit(now_ms, origin, now_ms, (hash, key), operation);
        }
        self.setup.counters.forwarded.add(1);
        let arrived_ms = now_ms;
        let request = match operation {
            Operation::Acquire { wait_s, lease_s } => ForwardedRequest::Acquire {
                arrived_ms,
                wait_s,
                lease_s,
            },
            Operation::AcquireSet { wait_s, lease_s } => ForwardedRequest::AcquireSet {
                arrived_ms,
                wait_s,
                lease_s,
            },
            Operation::Release { token } => ForwardedRequest::Release { arrived_ms, token },
            Operation::ReleaseSet { token } => ForwardedRequest::ReleaseSet { arrived_ms, token },
        };
        self.outboxes[usize::from(owner)].forward(origin, hash, key, request);
    }

    fn is_in_flight(&mut self, at: ConnectionRef, request_id: u64) -> bool {
        self.connection(at)
            .is_some_and(|connection| connection.in_flight.contains_key(&request_id))
    }

    fn refuse(&mut self, at: ConnectionRef, request_id: u64, code: ErrorCode) {
        self.setup.counters.replies_error.add(1);
        self.reply(at, Reply::Error { request_id, code });
    }

    fn malformed(&mut self) -> Result<(), Closed> {
        self.setup.counters.malformed.add(1);
        Err(Closed)
    }
}

fn first_of(keys: KeySetRef<'_>) -> &[u8] {
    match keys.iter().next() {
        Some(first) => first,
        None => unreachable!("a set has at least two keys"),
    }
}
