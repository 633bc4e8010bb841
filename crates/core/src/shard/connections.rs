//! Client connections as bytes: admission, in-flight requests, output buffers and backpressure.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashTable;
use slab::Slab;
use ticketing_protocol::extension::{ClientId, ExtReply, Topology};
use ticketing_protocol::reply::Reply;

use super::output::Output;
use super::{Action, Setup, ShardLimits, earliest, millis};
use crate::auth::credentials::{Credentials, Login, UNNAMED};
use crate::limits::SHUTDOWN_IDLE_TIMEOUT;
use crate::locks::{ConnectionId, GrantRef, Operation, Refusal, Request, Scope, key_hash};
use crate::metrics::counters::ShardCounters;

/// A connection is closed if it stays at its limit of in-flight requests for this long.
const STALLED_READ: Duration = Duration::from_secs(1);

/// Selects the frame for a successful reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplyFormat {
    Acquire,
    AcquireSet,
    ExtendedAcquire,
    Release,
    ReleaseSet,
    Cancel,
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
}

/// A shard's connections and the actions pending on them.
pub(super) struct Connections {
    limits: ShardLimits,
    counters: Arc<ShardCounters>,
    seed: u64,
    topology: Topology,
    slab: Slab<Connection>,
    generation: u32,
    handshakes: u32,
    /// Connections with replies added in this turn.
    dirty: Vec<ConnectionId>,
    /// When to check whether a connection is stalled or silent.
    deadlines: BTreeSet<(u64, ConnectionId)>,
    actions: VecDeque<Action>,
}

impl Connections {
    pub fn new(setup: &Setup) -> Self {
        Self {
            limits: setup.limits,
            counters: Arc::clone(&setup.counters),
            seed: setup.table.origin_seed,
            topology: Topology {
                cluster_id: setup.cluster_id,
                ..Topology::default()
            },
            slab: Slab::new(),
            generation: 0,
            handshakes: 0,
            dirty: Vec::new(),
            deadlines: BTreeSet::new(),
            actions: VecDeque::new(),
        }
    }

    /// Admits a new socket if the node is `open` to clients.
    pub fn admit(&mut self, open: bool) -> bool {
        self.counters.accepted.add(1);
        match open {
            true => self.handshakes += 1,
            false => self.counters.refusals(Refusal::NotServing).add(1),
        }
        open
    }

    pub fn handshake_failed(&mut self) {
        self.handshakes -= 1;
    }

    pub fn insert(&mut self, now_ms: u64, address: Option<String>, login: Login) -> ConnectionId {
        self.handshakes -= 1;
        self.generation = self.generation.wrapping_add(1);
        let generation = self.generation;
        let index = self.slab.insert(Connection {
            generation,
            seed: self.seed,
            active_ms: now_ms,
            address,
            login,
            ..Connection::default()
        });
        self.slab[index].id(index)
    }

    /// Applies reloaded credentials, and closes the connections that have lost rights.
    pub fn renew_logins(&mut self, credentials: &Credentials) {
        for id in self.select(|_| true) {
            if !self.slab[id.index as usize].login.renew(credentials) {
                self.close(id);
            }
        }
    }

    pub fn remove(&mut self, id: ConnectionId) -> Option<Connection> {
        if let Some(at_ms) = self.get(id)?.deadline_ms {
            self.deadlines.remove(&(at_ms, id));
        }
        Some(self.slab.remove(id.index as usize))
    }

    pub fn get(&self, id: ConnectionId) -> Option<&Connection> {
        let connection = self.slab.get(id.index as usize)?;
        (connection.generation == id.generation).then_some(connection)
    }

    pub fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        let connection = self.slab.get_mut(id.index as usize)?;
        (connection.generation == id.generation).then_some(connection)
    }

    pub fn is_empty(&self) -> bool {
        self.slab.is_empty()
    }

    pub fn wants_read(&self, id: ConnectionId) -> bool {
        self.get(id).is_some_and(|c| c.state == State::Reading)
    }

    pub fn output(&self, id: ConnectionId) -> &[u8] {
        self.get(id).map_or(&[], |c| c.output.pending())
    }

    /// Takes the incomplete frame left by the previous read. `None` if the connection is closing.
    pub fn begin_read(&mut self, id: ConnectionId) -> Option<Vec<u8>> {
        let connection = self.get_mut(id).filter(|c| c.state != State::Closing)?;
        Some(std::mem::take(&mut connection.partial))
    }

    /// Stores the incomplete frame left by this read.
    pub fn end_read(&mut self, now_ms: u64, id: ConnectionId, partial: Vec<u8>) {
        if let Some(connection) = self.get_mut(id) {
            connection.partial = partial;
            connection.heard_ms = now_ms;
            connection.active_ms = now_ms;
            self.apply_backpressure(now_ms, id);
        }
    }

    /// Buffers a reply until the end of the turn.
    pub fn reply(&mut self, id: ConnectionId, reply: ExtReply) {
        if let Some(connection) = self.get_mut(id) {
            reply.encode(&mut connection.output.bytes);
            if !std::mem::replace(&mut connection.dirty, true) {
                self.dirty.push(id);
            }
        }
    }

    pub fn set_topology(&mut self, topology: Topology) {
        if self.topology != topology {
            self.topology = topology;
            for id in self.select(|_| true) {
                self.send_topology(id);
            }
        }
    }

    pub fn send_topology(&mut self, id: ConnectionId) {
        let connection = &mut self.slab[id.index as usize];
        if connection.version >= 2 {
            self.topology.encode(&mut connection.output.bytes);
            if !std::mem::replace(&mut connection.dirty, true) {
                self.dirty.push(id);
            }
        }
    }

    pub fn announce_leader(&mut self, term: u64, slot: u8) {
        for id in self.select(|_| true) {
            let notice = match self.slab[id.index as usize].dialect {
                Dialect::Extended(_) => ExtReply::Leader { term, slot },
                Dialect::Undecided | Dialect::V3 => Reply::Leader { slot }.into(),
            };
            self.reply(id, notice);
        }
    }

    /// Requests one write for each connection with new replies.
    pub fn flush(&mut self) {
        for position in 0..self.dirty.len() {
            let id = self.dirty[position];
            if let Some(connection) = self.get_mut(id).filter(|c| c.state != State::Closing) {
                connection.dirty = false;
                self.actions.push_back(Action::Write(id));
            }
        }
        self.dirty.clear();
    }

    pub fn written(&mut self, now_ms: u64, id: ConnectionId, bytes: usize) {
        let due_ms = now_ms + self.limits.stalled_write_ms;
        let Some(connection) = self.get_mut(id) else {
            return;
        };
        if bytes > 0 {
            connection.output.advance(bytes);
            connection.active_ms = now_ms;
            connection.write_due_ms = None;
        }
        if !connection.output.pending().is_empty() {
            connection.write_due_ms.get_or_insert(due_ms);
        }
        self.apply_backpressure(now_ms, id);
    }

    /// Requests the driver to close the connection. Returns `false` if it is closing already.
    pub fn close(&mut self, id: ConnectionId) -> bool {
        let Some(connection) = self.get_mut(id).filter(|c| c.state != State::Closing) else {
            return false;
        };
        connection.state = State::Closing;
        self.actions.push_back(Action::Close(id));
        true
    }

    pub fn close_all(&mut self) {
        for id in self.select(|_| true) {
            self.close(id);
        }
    }

    pub fn close_idle(&mut self, now_ms: u64) {
        for id in self.select(|connection| connection.is_idle(now_ms)) {
            self.close(id);
        }
    }

    pub fn close_stalled(&mut self, now_ms: u64) {
        while let Some(&(at_ms, id)) = self.deadlines.first()
            && at_ms <= now_ms
        {
            self.deadlines.pop_first();
            let connection = &mut self.slab[id.index as usize];
            (connection.deadline_ms, connection.silence_check_ms) = (None, None);
            let is_due = |due_ms: Option<u64>| due_ms.is_some_and(|due_ms| due_ms <= now_ms);
            if is_due(connection.read_due_ms) || is_due(connection.write_due_ms) {
                let closed = self.close(id);
                self.counters
                    .refusals(Refusal::StalledConnection)
                    .add(closed.into());
            } else if is_due(connection.silent_at_ms(&self.limits)) {
                let closed = self.close(id);
                self.counters.silent.add(closed.into());
            } else {
                self.apply_backpressure(now_ms, id);
            }
        }
    }

    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.deadlines.first().map(|&(at_ms, _)| at_ms)
    }

    pub fn publish(&self) {
        self.counters.connections.set(self.slab.len() as u64);
        self.counters.unauthenticated.set(self.handshakes.into());
    }

    fn select(&self, wanted: impl Fn(&Connection) -> bool) -> Vec<ConnectionId> {
        let selected = self.slab.iter().filter(|(_, c)| wanted(c));
        selected.map(|(index, it)| it.id(index)).collect()
    }

    /// Pauses or resumes reading, and updates the connection's stall deadline.
    fn apply_backpressure(&mut self, now_ms: u64, id: ConnectionId) {
        let (connection, limits) = (&mut self.slab[id.index as usize], &self.limits);
        let at_limit =
            connection.in_flight() >= limits.in_flight as usize + limits.release_reserve as usize;
        let pause = at_limit || connection.output.pending().len() >= limits.output_bytes as usize;
        match connection.state {
            State::Reading if pause => connection.state = State::Paused,
            State::Paused if !pause => {
                connection.state = State::Reading;
                connection.heard_ms = now_ms;
                self.actions.push_back(Action::ResumeReading(id));
            }
            _ => {}
        }
        let read_due_ms = connection
            .read_due_ms
            .or(Some(now_ms + millis(STALLED_READ)));
        connection.read_due_ms = read_due_ms.filter(|_| at_limit);
        connection.silence_check_ms = connection
            .silence_check_ms
            .or(connection.silent_at_ms(limits));
        let deadline_ms = earliest([
            connection.read_due_ms,
            connection.write_due_ms,
            connection.silence_check_ms,
        ]);
        if deadline_ms == connection.deadline_ms {
            return;
        }
        if let Some(at_ms) = std::mem::replace(&mut connection.deadline_ms, deadline_ms) {
            self.deadlines.remove(&(at_ms, id));
        }
        self.deadlines.extend(deadline_ms.map(|at_ms| (at_ms, id)));
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Reading,
    /// Too many requests are in flight, or too much output is unwritten.
    Paused,
    /// Waiting for the driver to report that the socket is closed.
    Closing,
}

/// One authenticated client connection.
#[derive(Default)]
pub(super) struct Connection {
    generation: u32,
    state: State,
    dialect: Dialect,
    /// The negotiated extension version; 0 without Hello.
    pub version: u8,
    pub login: Login,
    /// The remote address, until Hello moves it to the client table.
    address: Option<String>,
    /// The hash seed of `in_flight`. It is secret, because clients choose request IDs.
    seed: u64,
    in_flight: HashTable<InFlight>,
    /// The start of a frame that has not arrived in full.
    partial: Vec<u8>,
    output: Output,
    dirty: bool,
    /// The time of the last read or write.
    active_ms: u64,
    /// The time of the last read, or of the end of the last pause in reading.
    heard_ms: u64,
    /// When to check for silence. Reads do not move it, which keeps them cheap.
    silence_check_ms: Option<u64>,
    /// The deadline for getting below the limit of in-flight requests.
    read_due_ms: Option<u64>,
    /// The deadline for the socket to accept more output.
    write_due_ms: Option<u64>,
    /// The connection's entry in `Connections::deadlines`.
    deadline_ms: Option<u64>,
}

impl Connection {
    fn id(&self, index: usize) -> ConnectionId {
        ConnectionId {
            index: index as u32,
            generation: self.generation,
            credential: self.login.named().map_or(UNNAMED, |it| it.id),
        }
    }

    pub fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// Records the first frame's choice, and returns the remote address.
    pub fn choose(&mut self, dialect: Dialect) -> Option<String> {
        self.dialect = dialect;
        self.address.take()
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub fn is_in_flight(&self, request_id: u64) -> bool {
        let hash = id_hash(self.seed, request_id);
        let found = self.in_flight.find(hash, |r| r.request_id == request_id);
        found.is_some()
    }

    pub fn begin_request(&mut self, request: InFlight) {
        let hash = |request: &InFlight| id_hash(self.seed, request.request_id);
        self.in_flight.insert_unique(hash(&request), request, hash);
    }

    pub fn end_request(&mut self, request_id: u64) -> InFlight {
        let hash = id_hash(self.seed, request_id);
        match self
            .in_flight
            .find_entry(hash, |r| r.request_id == request_id)
        {
            Ok(entry) => {
                let request = entry.remove().0;
                self.count_finished(request);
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
    fn silent_at_ms(&self, limits: &ShardLimits) -> Option<u64> {
        let owes_heartbeats =
            matches!(self.dialect, Dialect::Extended(_)) && !self.in_flight.is_empty();
        (owes_heartbeats && self.state == State::Reading)
            .then(|| self.heard_ms + u64::from(limits.silence_ms))
    }

    fn is_idle(&self, now_ms: u64) -> bool {
        self.in_flight.is_empty()
            && self.output.pending().is_empty()
            && now_ms >= self.active_ms + millis(SHUTDOWN_IDLE_TIMEOUT)
    }
}

fn id_hash(seed: u64, request_id: u64) -> u64 {
    key_hash(seed, &request_id.to_le_bytes())
}
