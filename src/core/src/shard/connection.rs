//! The state of one client connection.

use hashbrown::HashTable;
use ticketing_protocol::extension::ClientId;

use super::output::Output;
use super::positions::PositionUpdates;
use super::{ShardLimits, millis};
use crate::auth::credentials::{Login, UNNAMED};
use crate::limits::SHUTDOWN_IDLE_TIMEOUT;
use crate::locks::{ConnectionId, GrantRef, Operation, Request, Scope, key_hash};

/// Selects the frame for a successful reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplyFormat {
    Acquire,
    AcquireSet,
    ExtendedAcquire,
    Release,
    ReleaseSet,
    Cancel,
    Room,
}

impl ReplyFormat {
    pub fn of(request: &Request<'_>) -> Self {
        match (request.operation, request.scope) {
            (Operation::Acquire { waiter, .. }, _) if waiter.attempt().is_some() => {
                Self::ExtendedAcquire
            }
            (Operation::Acquire { .. }, Scope::Set) => Self::AcquireSet,
            (Operation::Acquire { .. }, _) => Self::Acquire,
            (Operation::Release { .. }, Scope::Set) => Self::ReleaseSet,
            (Operation::Release { .. }, _) => Self::Release,
            (Operation::Cancel { .. }, _) => Self::Cancel,
        }
    }

    pub fn is_acquire(self) -> bool {
        matches!(
            self,
            Self::Acquire | Self::AcquireSet | Self::ExtendedAcquire
        )
    }
}

/// The protocol of a connection, chosen by its first frame.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Dialect {
    #[default]
    Undecided,
    V3,
    Extended(ClientId),
}

/// A request awaiting its reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct InFlight {
    pub request_id: u64,
    /// The shard that owns the request's key.
    pub shard: u16,
    pub format: ReplyFormat,
    /// Wraps after 71 minutes, far longer than any request lasts.
    pub arrived_us: u32,
    /// Whether the acquire has joined a wait queue.
    pub is_queued: bool,
}

impl InFlight {
    /// Whether this is an acquire that waits for the server, and not for a key.
    pub fn is_in_service(&self) -> bool {
        self.format.is_acquire() && !self.is_queued
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Reading,
    /// Too much output is unwritten.
    Blocked,
    /// Waiting for the driver to report that the socket is closed.
    Closing,
}

/// One authenticated client connection.
#[derive(Default)]
pub(super) struct Connection {
    pub generation: u32,
    pub state: State,
    pub dialect: Dialect,
    /// The negotiated extension version; 0 without Hello.
    pub version: u8,
    pub login: Login,
    /// The remote address, until Hello moves it to the client table.
    pub address: Option<String>,
    /// The hash seed of `in_flight`. It is secret, because clients choose request IDs.
    pub seed: u64,
    pub in_flight: HashTable<InFlight>,
    /// How many of those are for rooms.
    pub room_requests: usize,
    /// The start of a frame that has not arrived in full.
    pub partial: Vec<u8>,
    pub output: Output,
    pub dirty: bool,
    pub positions: PositionUpdates,
    /// The connection's entry in `Connections::positions_due`.
    pub positions_due_ms: Option<u64>,
    /// The time of the last read or write.
    pub active_ms: u64,
    /// The time of the last read, or of the end of the last pause in reading.
    pub heard_ms: u64,
    /// When to check for silence. Reads do not move it, which keeps them cheap.
    pub silence_check_ms: Option<u64>,
    /// The connection's key in `Connections::paused`.
    pub pause_number: Option<u64>,
    /// The bytes that the last write left behind.
    pub unwritten_bytes: usize,
    /// The deadline for the socket to accept more output.
    pub write_due_ms: Option<u64>,
    /// The connection's entry in `Connections::deadlines`.
    pub deadline_ms: Option<u64>,
}

impl Connection {
    pub fn id(&self, index: usize) -> ConnectionId {
        ConnectionId {
            index: index as u32,
            generation: self.generation,
            credential: self.login.named().map_or(UNNAMED, |it| it.id),
        }
    }

    /// Records the first frame's choice, and returns the remote address.
    pub fn choose(&mut self, dialect: Dialect) -> Option<String> {
        self.dialect = dialect;
        self.address.take()
    }

    /// The requests for locks. Those for rooms have their own limit.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len() - self.room_requests
    }

    pub fn is_in_flight(&self, request_id: u64) -> bool {
        let hash = id_hash(self.seed, request_id);
        let found = self.in_flight.find(hash, |r| r.request_id == request_id);
        found.is_some()
    }

    /// Returns the bytes by which the table of requests has grown.
    pub fn begin_request(&mut self, request: InFlight) -> usize {
        let hash = |request: &InFlight| id_hash(self.seed, request.request_id);
        self.room_requests += usize::from(request.format == ReplyFormat::Room);
        let before = self.in_flight.allocation_size();
        self.in_flight.insert_unique(hash(&request), request, hash);
        self.in_flight.allocation_size() - before
    }

    /// Frees the memory that earlier bursts of requests took.
    pub fn shrink(&mut self) {
        self.in_flight
            .shrink_to_fit(|it| id_hash(self.seed, it.request_id));
    }

    /// Records that an acquire has joined a wait queue. Returns its state from before.
    pub fn queue_request(&mut self, request_id: u64) -> InFlight {
        let hash = id_hash(self.seed, request_id);
        let found = self
            .in_flight
            .find_mut(hash, |r| r.request_id == request_id);
        let request = found.expect("got Queued for a request that is not in flight");
        let before = *request;
        request.is_queued = true;
        before
    }

    pub fn end_request(&mut self, request_id: u64) -> InFlight {
        let hash = id_hash(self.seed, request_id);
        match self
            .in_flight
            .find_entry(hash, |r| r.request_id == request_id)
        {
            Ok(entry) => {
                let request = entry.remove().0;
                self.room_requests -= usize::from(request.format == ReplyFormat::Room);
                self.count_finished(request);
                if request.is_queued {
                    self.positions.remove(request_id);
                }
                request
            }
            Err(_) => panic!("got a reply for a request that is not in flight"),
        }
    }

    /// Stops counting the request toward its credential's limit.
    pub fn count_finished(&self, request: InFlight) {
        if let Some(credential) = self.login.named()
            && request.format.is_acquire()
        {
            credential.usage.outstanding_acquires.sub(1);
        }
    }

    /// The acquires in flight, sorted because the hash table's order depends on the CPU.
    pub fn acquires(&self) -> Vec<InFlight> {
        let mut acquires = Vec::from_iter(
            self.in_flight
                .iter()
                .copied()
                .filter(|r| r.format.is_acquire()),
        );
        acquires.sort_unstable_by_key(|request| request.request_id);
        acquires
    }

    /// Marks the last buffered reply as a grant from `shard`.
    pub fn track_grant(&mut self, shard: u16, grant: GrantRef) {
        let end = self.output.written + self.output.pending().len() as u64;
        self.output.grants.push_back((end, shard, grant));
    }

    /// The grants whose replies were not written in full, with their owning shards.
    pub fn unwritten_grants(&self) -> impl Iterator<Item = (u16, GrantRef)> {
        let grants = self.output.grants.iter();
        grants.map(|&(_, shard, grant)| (shard, grant))
    }

    /// The deadline for the client's next heartbeat. `None` if it need not send heartbeats, or
    /// while the server has paused reading.
    pub fn silent_at_ms(&self, limits: &ShardLimits) -> Option<u64> {
        let owes_heartbeats =
            matches!(self.dialect, Dialect::Extended(_)) && !self.in_flight.is_empty();
        (owes_heartbeats && self.is_reading()).then(|| self.heard_ms + u64::from(limits.silence_ms))
    }

    pub fn is_reading(&self) -> bool {
        self.state == State::Reading && self.pause_number.is_none()
    }

    pub fn is_idle(&self, now_ms: u64) -> bool {
        self.in_flight.is_empty()
            && self.output.pending().is_empty()
            && now_ms >= self.active_ms + millis(SHUTDOWN_IDLE_TIMEOUT)
    }
}

fn id_hash(seed: u64, request_id: u64) -> u64 {
    key_hash(seed, &request_id.to_le_bytes())
}
