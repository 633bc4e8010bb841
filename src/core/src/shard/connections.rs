//! Client connections as bytes: admission, in-flight requests, output buffers and backpressure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use slab::Slab;
use ticketing_protocol::extension::{ExtReply, TOPOLOGY_VERSION, Topology};
use ticketing_protocol::reply::Reply;

use super::connection::{Connection, Dialect, InFlight, State};
use super::{Action, Setup, ShardLimits, earliest};
use crate::auth::credentials::{Credentials, Login};
use crate::locks::{ConnectionId, Position, Refusal, Sequence};
use crate::metrics::counters::ShardCounters;

/// The most connections that send position updates in one turn. Each costs a system call, which delays the next
/// turn's grants.
const POSITION_WRITES_PER_TURN: usize = 16;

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
    /// When connections send their position updates.
    positions_due: BTreeSet<(u64, ConnectionId)>,
    /// The connections that wait for the shard's congestion to end, in the order in which they began to.
    paused: BTreeMap<u64, ConnectionId>,
    pauses: u64,
    /// The total of [`Connection::unwritten_bytes`].
    unwritten_bytes: usize,
    /// How much the tables of requests have grown since they were last shrunk.
    grown_bytes: usize,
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
            positions_due: BTreeSet::new(),
            paused: BTreeMap::new(),
            pauses: 0,
            unwritten_bytes: 0,
            grown_bytes: 0,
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
        self.schedule_positions(id, None);
        let connection = self.slab.remove(id.index as usize);
        if let Some(number) = connection.pause_number {
            self.paused.remove(&number);
        }
        self.unwritten_bytes -= connection.unwritten_bytes;
        Some(connection)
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

    pub fn is_paused(&self, id: ConnectionId) -> bool {
        !self.get(id).is_some_and(Connection::is_reading)
    }

    /// A connection keeps its place among the paused ones until it may read, so that none starves.
    pub fn may_read(&mut self, now_ms: u64, id: ConnectionId, is_congested: bool) -> bool {
        let next_number = self.pauses;
        let Some(connection) = self.get_mut(id).filter(|it| it.state == State::Reading) else {
            return false;
        };
        if is_congested && connection.pause_number.is_none() {
            connection.pause_number = Some(next_number);
            self.paused.insert(next_number, id);
            self.pauses += 1;
        } else if let Some(number) = connection.pause_number.take_if(|_| !is_congested) {
            connection.heard_ms = now_ms;
            self.paused.remove(&number);
            self.apply_backpressure(now_ms, id);
        }
        !is_congested
    }

    /// Lets the paused connections try again.
    pub fn wake_paused(&mut self) {
        self.actions
            .extend(self.paused.values().copied().map(Action::ResumeReading));
    }

    /// Adds a request of an open connection.
    pub fn begin_request(&mut self, id: ConnectionId, request: InFlight) {
        self.grown_bytes += self.slab[id.index as usize].begin_request(request);
        // Shrinking after every burst would make a pipelining client's table regrow all the time.
        if self.grown_bytes > self.limits.output_bytes_total {
            self.grown_bytes = 0;
            self.slab.iter_mut().for_each(|(_, it)| it.shrink());
        }
    }

    /// `None` if the connection has closed.
    pub fn end_request(&mut self, id: ConnectionId, request_id: u64) -> Option<InFlight> {
        Some(self.get_mut(id)?.end_request(request_id))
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
    pub fn reply(&mut self, id: ConnectionId, encode: impl FnOnce(&mut Vec<u8>)) {
        if let Some(connection) = self.get_mut(id) {
            encode(&mut connection.output.bytes);
            if !std::mem::replace(&mut connection.dirty, true) {
                self.dirty.push(id);
            }
        }
    }

    /// Keeps a position update of an open connection until [`Self::flush`] sends it, or a newer one replaces it.
    pub fn update_position(
        &mut self,
        now_ms: u64,
        id: ConnectionId,
        request_id: u64,
        sequence: Sequence,
        position: Position,
    ) {
        let connection = &mut self.slab[id.index as usize];
        connection
            .positions
            .insert(now_ms, request_id, sequence, position);
        let allowed_ms = connection.positions.allowed_at_ms(now_ms);
        let due_ms = earliest([connection.positions_due_ms, Some(allowed_ms)]);
        self.schedule_positions(id, due_ms);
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
        if connection.version >= TOPOLOGY_VERSION {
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
            self.reply(id, |out| notice.encode(out));
        }
    }

    /// Requests one write for each connection with new replies. Position updates come last.
    pub fn flush(&mut self, now_ms: u64) {
        if !self.positions_due.is_empty() {
            self.send_positions(now_ms);
        }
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
        let unwritten_bytes = connection.output.pending().len();
        if unwritten_bytes > 0 {
            connection.write_due_ms.get_or_insert(due_ms);
        }
        let before = std::mem::replace(&mut connection.unwritten_bytes, unwritten_bytes);
        self.unwritten_bytes = self.unwritten_bytes + unwritten_bytes - before;
        // A connection within its fair share stays open, so the total stays below twice the limit.
        let limit = self.limits.output_bytes_total;
        if self.unwritten_bytes > limit && unwritten_bytes > limit / self.slab.len() {
            self.close_as_stalled(id);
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
            if is_due(connection.write_due_ms) {
                self.close_as_stalled(id);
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
        let firsts = [self.deadlines.first(), self.positions_due.first()];
        earliest(firsts.map(|first| first.map(|&(at_ms, _)| at_ms)))
    }

    pub fn publish(&self) {
        self.counters.connections.set(self.slab.len() as u64);
        self.counters.unauthenticated.set(self.handshakes.into());
    }

    fn send_positions(&mut self, now_ms: u64) {
        for _ in 0..POSITION_WRITES_PER_TURN {
            let Some(&(_, id)) = self.positions_due.first().filter(|due| due.0 <= now_ms) else {
                return;
            };
            let connection = &mut self.slab[id.index as usize];
            if connection.unwritten_bytes > 0 {
                let due_ms = connection.positions.retry_at_ms(now_ms);
                self.schedule_positions(id, due_ms);
                continue;
            }
            let output = &mut connection.output;
            let due_ms = connection.positions.encode(now_ms, &mut output.bytes);
            if !output.pending().is_empty() && !std::mem::replace(&mut connection.dirty, true) {
                self.dirty.push(id);
            }
            self.schedule_positions(id, due_ms);
        }
    }

    fn schedule_positions(&mut self, id: ConnectionId, due_ms: Option<u64>) {
        let scheduled = &mut self.slab[id.index as usize].positions_due_ms;
        if *scheduled == due_ms {
            return;
        }
        if let Some(at_ms) = std::mem::replace(scheduled, due_ms) {
            self.positions_due.remove(&(at_ms, id));
        }
        self.positions_due.extend(due_ms.map(|at_ms| (at_ms, id)));
    }

    fn close_as_stalled(&mut self, id: ConnectionId) {
        let closed = self.close(id);
        self.counters
            .refusals(Refusal::StalledConnection)
            .add(closed.into());
    }

    fn select(&self, wanted: impl Fn(&Connection) -> bool) -> Vec<ConnectionId> {
        let selected = self.slab.iter().filter(|(_, c)| wanted(c));
        selected.map(|(index, it)| it.id(index)).collect()
    }

    /// Pauses or resumes reading, and updates the connection's stall deadline.
    fn apply_backpressure(&mut self, now_ms: u64, id: ConnectionId) {
        let (connection, limits) = (&mut self.slab[id.index as usize], &self.limits);
        let pause = connection.output.pending().len() >= limits.output_bytes as usize;
        match connection.state {
            State::Reading if pause => connection.state = State::Blocked,
            State::Blocked if !pause => {
                connection.state = State::Reading;
                connection.heard_ms = now_ms;
                self.actions.push_back(Action::ResumeReading(id));
            }
            _ => {}
        }
        connection.silence_check_ms = connection
            .silence_check_ms
            .or(connection.silent_at_ms(limits));
        let deadline_ms = earliest([connection.write_due_ms, connection.silence_check_ms]);
        if deadline_ms == connection.deadline_ms {
            return;
        }
        if let Some(at_ms) = std::mem::replace(&mut connection.deadline_ms, deadline_ms) {
            self.deadlines.remove(&(at_ms, id));
        }
        self.deadlines.extend(deadline_ms.map(|at_ms| (at_ms, id)));
    }
}
