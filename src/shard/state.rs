//! A shard's state and main loop iteration.

use std::cell::LazyCell;
use std::collections::VecDeque;

use slab::Slab;
use ticketing_protocol::reply::{ErrorCode, Reply};

use crate::channels::{
    self,
    messages::{Committed, Forwarded, ForwardedRequest, FromReplica, ToReplica, ToShard},
};
use crate::limits::{
    FORWARD_WAITING_ACQUIRES, PROPOSAL_BYTES_WAITING, READ_BUFFER_BYTES, STALLED_READ,
    STALLED_WRITE,
};
use crate::locks::{Applied, Command, GrantRef, LockReply, LockTable, Origin, Outputs, Owners};
use crate::metrics::counters::between_us;
use crate::security::tls::ClientStream;
use ticketing_raftlog::Term;

use super::Setup;
use super::connection::{Connection, InFlight};
use super::inspect::Inspection;
use super::leadership::{Leadership, Operation};
use super::outbox::Outbox;
use super::shutdown::Shutdown;
use super::snapshot::CaptureState;

/// Messages per channel and loop iteration, so that one busy channel cannot starve other work.
const MESSAGES_PER_ROUND: usize = 256;

/// The result of one loop iteration.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PumpResult {
    /// Clients may be served.
    pub ready: bool,
    /// The node has stopped.
    pub ended: bool,
    /// Work remains, so the loop should run again immediately.
    pub more: bool,
}

/// Identifies a connection by index, plus a generation that detects reuse of the index.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionRef {
    pub index: usize,
    pub generation: u32,
}

pub(super) struct Shard {
    pub(super) setup: Setup,
    pub(super) connections: Slab<Connection>,
    pub(super) handshakes: u32,
    pub(super) read_buffer: Vec<u8>,
    pub(super) table: LockTable,
    pub(super) outputs: Outputs,
    pub(super) outboxes: Vec<Outbox>,
    pub(super) shutdown: Shutdown,
    pub(super) capture: CaptureState,
    pub(super) leadership: Leadership,
    pub(super) inspection: Inspection,
    // The time when the clock was last read, in microseconds. Wraps around on overflow.
    pub(super) now_us: u32,
    // The time of the first socket read since the last loop iteration.
    pub(super) read_since_us: Option<u32>,
    // When the oldest unsent proposal was made.
    pub(super) proposing_since_us: Option<u32>,
    next_generation: u32,
    dirty: Vec<ConnectionRef>,
    stalled: VecDeque<(u64, ConnectionRef)>,
    outbox_blocked: bool,
    replica_blocked: bool,
    replica_outbox: VecDeque<ToReplica>,
    ended: bool,
}

impl Shard {
    pub(super) fn new(setup: Setup) -> Self {
        let now_ms = setup.clock.now_ms();
        let shards = setup.to_shards.len();
        Self {
            table: new_table(&setup, now_ms),
            leadership: Leadership::new(setup.is_cluster),
            outboxes: (0..shards).map(|_| Outbox::default()).collect(),
            setup,
            connections: Slab::new(),
            handshakes: 0,
            read_buffer: vec![0; READ_BUFFER_BYTES],
            outputs: Outputs::default(),
            shutdown: Shutdown::default(),
            capture: CaptureState::default(),
            inspection: Inspection::default(),
            now_us: 0,
            read_since_us: None,
            proposing_since_us: None,
            next_generation: 0,
            dirty: Vec::new(),
            stalled: VecDeque::new(),
            outbox_blocked: false,
            replica_blocked: false,
            replica_outbox: VecDeque::new(),
            ended: false,
        }
    }

    /// The shard that owns a key of this hash.
    pub(super) fn owner_of(&self, key_hash: u64) -> u16 {
        channels::owner_of(key_hash, self.setup.to_shards.len())
    }

    /// Admission control: whether to accept an acquire for a key of shard `owner`.
    pub(super) fn admits(&self, owner: u16) -> bool {
        if self.setup.flags.log_full() && self.leadership.term().is_some() {
            false
        } else if owner == self.setup.id {
            self.outputs.proposals.byte_len() < PROPOSAL_BYTES_WAITING
        } else {
            self.outboxes[usize::from(owner)].acquires_waiting() < FORWARD_WAITING_ACQUIRES
        }
    }

    /// When the loop must run again if no event arrives.
    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        // If an outgoing channel is full, retry on a timer: nothing wakes this shard when space
        // frees up.
        let retry_ms = (self.outbox_blocked || self.replica_blocked || self.capture.is_parked())
            .then(|| self.setup.clock.now_ms() + 1);
        [
            self.table.next_deadline_ms(),
            self.stalled.front().map(|&(at_ms, _)| at_ms),
            self.shutdown.next_deadline_ms(),
            self.leadership.next_deadline_ms(),
            retry_ms,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Runs one loop iteration: drains the channels, fires timers, and sends the outputs.
    pub(super) fn pump(&mut self) -> PumpResult {
        let began_ms = self.read_clock();
        if let Some(since_us) = self.read_since_us.take() {
            let counters = &self.setup.counters;
            counters.parse_us.record(self.since(since_us));
        }
        let (now_ms, more) = self.drain_channels(began_ms);
        if self.table.next_deadline_ms().is_some_and(|at| at <= now_ms) {
            self.table.advance(now_ms, &mut self.outputs);
        }
        self.pump_leadership(now_ms);
        self.close_stalled(now_ms);
        self.pump_shutdown(now_ms);
        self.send_out(now_ms);
        let capture_pending = self.pump_capture();
        let scan_pending = self.pump_inspection(now_ms);
        self.setup.counters.rounds.add(1);
        // Publish the metrics again, because sending may have closed connections.
        self.publish();
        PumpResult {
            ready: self.may_listen(),
            ended: self.ended,
            more: more || capture_pending || scan_pending,
        }
    }

    /// Reads the clock, caches it in `now_us`, and returns it in milliseconds.
    pub(super) fn read_clock(&mut self) -> u64 {
        let now_us = self.setup.clock.now_us();
        // Keep only the low 32 bits. Durations are computed with wrapping arithmetic.
        self.now_us = now_us as u32;
        now_us / 1_000
    }

    /// Microseconds from `earlier_us` to the last clock reading.
    fn since(&self, earlier_us: u32) -> u64 {
        between_us(earlier_us, self.now_us)
    }

    /// Adds a connection that has passed the handshake.
    pub(super) fn add_connection(&mut self, stream: ClientStream) -> ConnectionRef {
        let now_ms = self.setup.clock.now_ms();
        self.next_generation = self.next_generation.wrapping_add(1);
        let generation = self.next_generation;
        let index = self
            .connections
            .insert(Connection::new(generation, stream, now_ms));
        ConnectionRef { index, generation }
    }

    /// Removes a connection, cancels its acquires and releases its unsent grants.
    pub(super) fn remove_connection(&mut self, at: ConnectionRef) {
        let Some(mut connection) = self.connections.try_remove(at.index) else {
            return;
        };
        connection.close();
        let now_ms = self.setup.clock.now_ms();
        let mut waiting: Vec<(u64, InFlight)> = connection
            .in_flight
            .iter()
            .filter(|(_, in_flight)| in_flight.acquire)
            .map(|(&request_id, &in_flight)| (request_id, in_flight))
            .collect();
        // Sort, because hash map order would make the outcome nondeterministic.
        waiting.sort_unstable_by_key(|&(request_id, _)| request_id);
        for (request_id, in_flight) in waiting {
            let origin = self.origin(at, request_id);
            if in_flight.owner == self.setup.id {
                self.cancel_request(now_ms, origin);
            } else {
                self.outboxes[usize::from(in_flight.owner)].forward(
                    origin,
                    0,
                    &[],
                    ForwardedRequest::Disconnect,
                );
            }
        }
        for (owner, grant) in connection.take_unsent() {
            self.undelivered(now_ms, self.origin(at, 0), owner, grant);
        }
        self.setup.doorbell.ring();
    }

    pub(super) fn origin(&self, at: ConnectionRef, request_id: u64) -> Origin {
        Origin {
            shard: self.setup.id,
            connection: u32::try_from(at.index).unwrap_or(u32::MAX),
            generation: at.generation,
            request_id,
        }
    }

    pub(super) fn connection(&mut self, at: ConnectionRef) -> Option<&mut Connection> {
        self.connections
            .get_mut(at.index)
            .filter(|connection| connection.generation == at.generation)
    }

    /// Queues a reply that does not come from the lock table.
    pub(super) fn reply(&mut self, at: ConnectionRef, reply: Reply) {
        if let Some(connection) = self.connection(at) {
            reply.encode(connection.output());
            self.mark_dirty(at);
        }
    }

    /// Schedules the connection for the next flush.
    pub(super) fn mark_dirty(&mut self, at: ConnectionRef) {
        if let Some(connection) = self.connection(at)
            && !connection.dirty
        {
            connection.dirty = true;
            self.dirty.push(at);
        }
    }

    /// Flushes a connection, and starts its stall timer if the socket is full.
    pub(super) fn flush_connection(&mut self, at: ConnectionRef, now_ms: u64) {
        let output_limit = self.setup.limits.output_bytes as usize;
        let in_flight_limit = self.in_flight_with_reserve();
        let Some(connection) = self.connection(at) else {
            return;
        };
        connection.dirty = false;
        let was_stalled = connection.write_stalled_since_ms.is_some();
        if connection.flush(now_ms).is_err() {
            connection.close();
            return;
        }
        if connection.paused
            && connection.output_waiting() < output_limit
            && connection.in_flight.len() < in_flight_limit
        {
            connection.paused = false;
            connection.read_stalled_since_ms = None;
            connection.wake();
        }
        if !was_stalled && connection.write_stalled_since_ms.is_some() {
            self.watch(at, now_ms + millis(STALLED_WRITE));
        }
    }

    /// Schedules a check, at time `at_ms`, of whether the connection is still stalled.
    pub(super) fn watch(&mut self, at: ConnectionRef, at_ms: u64) {
        let position = self
            .stalled
            .partition_point(|&(earlier_ms, _)| earlier_ms <= at_ms);
        self.stalled.insert(position, (at_ms, at));
    }

    /// The number of in-flight requests at which reading from a connection pauses.
    pub(super) fn in_flight_with_reserve(&self) -> usize {
        self.setup.limits.in_flight as usize + crate::limits::IN_FLIGHT_RELEASE_RESERVE as usize
    }

    /// Handles queued messages. Returns the last clock reading and whether messages remain.
    ///
    /// The clock is read again for each message. Otherwise, after a stall of this executor, a lease
    /// could be counted from before its grant and expire early.
    fn drain_channels(&mut self, mut now_ms: u64) -> (u64, bool) {
        for _ in 0..MESSAGES_PER_ROUND {
            let Some(message) = self.setup.from_replica.try_recv() else {
                break;
            };
            now_ms = self.read_clock();
            match message {
                FromReplica::Committed(committed) => {
                    if committed.own {
                        self.shutdown.had_work();
                        let elapsed_us = self.since(committed.since_us);
                        self.setup.counters.apply_us.record(elapsed_us);
                    }
                    self.apply(now_ms, &committed);
                }
                FromReplica::Restore(restored) => self.restore(now_ms, &restored),
                FromReplica::Snapshot { index } => self.begin_capture(now_ms, index),
                FromReplica::Barrier { index } => {
                    self.send_to_replica(ToReplica::BarrierReached { index });
                }
                FromReplica::StateSum { index } => {
                    let sum = self.table.state_sum();
                    self.send_to_replica(ToReplica::StateSum { index, sum });
                }
                FromReplica::LeaderState(lead) => self.lead(now_ms, lead),
                FromReplica::LeaderReady(slot) => self.push_leader(slot),
                FromReplica::Reset => self.reset(now_ms),
                FromReplica::Dropped { commands, outcome } => {
                    for command in &commands {
                        self.dropped(now_ms, command, outcome);
                    }
                }
                FromReplica::ReadIndexResult { request, is_leader } => {
                    self.on_read_index(now_ms, request, is_leader);
                }
                FromReplica::PeerRelease {
                    peer,
                    number,
                    key,
                    token,
                } => self.peer_release(now_ms, peer, number, &key, token),
                FromReplica::OrphanDone { token } => self.orphan_done(token),
                FromReplica::SteppedDown => self.shutdown.stepped_down(),
                FromReplica::TransferFailed => {
                    self.shutdown.transfer_failed();
                    self.retry_parked(now_ms);
                }
                FromReplica::RetryTransfer => self.shutdown.retry_transfer(),
                FromReplica::ReportIdle => self.shutdown.request_report(),
                FromReplica::End => self.ended = true,
            }
        }
        for _ in 0..MESSAGES_PER_ROUND {
            let Some(message) = self.setup.from_shards.try_recv() else {
                break;
            };
            now_ms = self.read_clock();
            match message {
                ToShard::Forwarded(forwarded) => {
                    self.shutdown.had_work();
                    self.handle_forwarded(now_ms, &forwarded);
                }
                ToShard::Replies { owner, replies } => {
                    self.shutdown.had_work();
                    for (origin, reply) in replies {
                        self.deliver(now_ms, origin, owner, reply);
                    }
                }
                ToShard::SetMessages(set_messages) => {
                    self.shutdown.had_work();
                    for set_message in set_messages {
                        self.table
                            .handle_set_message(now_ms, set_message, &mut self.outputs);
                    }
                }
                ToShard::ShardQuery(query) => self.handle_query(now_ms, query),
            }
        }
        let more = self.setup.from_replica.depth() > 0 || self.setup.from_shards.depth() > 0;
        (now_ms, more)
    }

    fn apply(&mut self, now_ms: u64, committed: &Committed) {
        // Read the wall clock at most once per batch, which can hold thousands of expiries.
        let unix_ms = LazyCell::new(crate::runtime::unix_ms);
        for record in &committed.records {
            let entry = committed.buffer.record(record.offset);
            let command = match Command::decode(entry.payload) {
                Ok(command) => command,
                Err(error) => crate::fatal::Fatal::Corrupt.exit(format_args!(
                    "cannot decode committed entry {} ({error}); the log is damaged or from \
                     another version; do not restart on this data directory",
                    entry.index.0
                )),
            };
            let applied = self.table.apply(
                now_ms,
                entry.index.0,
                record.key_hash,
                command,
                committed.own,
                &mut self.outputs,
            );
            if applied == (Applied::Expired { existed: true }) {
                self.record_expiry(*unix_ms, command);
            }
        }
    }

    fn handle_forwarded(&mut self, now_ms: u64, forwarded: &Forwarded) {
        for (origin, key_hash, key, request) in forwarded.iter() {
            match request {
                ForwardedRequest::Acquire {
                    arrived_ms,
                    wait_s,
                    lease_s,
                } => {
                    if self.outputs.proposals.byte_len() >= PROPOSAL_BYTES_WAITING {
                        self.setup.counters.admission_refused.add(1);
                        self.outputs.replies.push((origin, LockReply::Busy));
                    } else {
                        let operation = Operation::Acquire { wait_s, lease_s };
                        self.submit(now_ms, origin, arrived_ms, (key_hash, key), operation);
                    }
                }
                ForwardedRequest::AcquireSet {
                    arrived_ms,
                    wait_s,
                    lease_s,
                } => {
                    if self.outputs.proposals.byte_len() >= PROPOSAL_BYTES_WAITING {
                        self.setup.counters.admission_refused.add(1);
                        self.outputs.replies.push((origin, LockReply::Busy));
                    } else {
                        let operation = Operation::AcquireSet { wait_s, lease_s };
                        self.submit(now_ms, origin, arrived_ms, (key_hash, key), operation);
                    }
                }
                ForwardedRequest::Release { arrived_ms, token } => {
                    let operation = Operation::Release { token };
                    self.submit(now_ms, origin, arrived_ms, (key_hash, key), operation);
                }
                ForwardedRequest::ReleaseSet { arrived_ms, token } => {
                    let operation = Operation::ReleaseSet { token };
                    self.submit(now_ms, origin, arrived_ms, (key_hash, key), operation);
                }
                ForwardedRequest::Disconnect => self.cancel_request(now_ms, origin),
                ForwardedRequest::Undelivered(grant) => {
                    self.table.undelivered(now_ms, grant, &mut self.outputs);
                }
            }
        }
    }

    fn undelivered(&mut self, now_ms: u64, origin: Origin, owner: u16, grant: GrantRef) {
        if owner == self.setup.id {
            self.table.undelivered(now_ms, grant, &mut self.outputs);
        } else {
            self.outboxes[usize::from(owner)].undelivered(origin, grant);
        }
    }

    fn deliver(&mut self, now_ms: u64, origin: Origin, owner: u16, reply: LockReply) {
        let at = ConnectionRef {
            index: origin.connection as usize,
            generation: origin.generation,
        };
        let counters = std::sync::Arc::clone(&self.setup.counters);
        let request_id = origin.request_id;
        let now_us = self.now_us;
        let not_active = self
            .leadership
            .refusal(request_id, self.shutdown.is_requested());
        let Some(connection) = self.connection(at) else {
            if let LockReply::Acquired { grant, .. } = reply {
                self.undelivered(now_ms, origin, owner, grant);
            }
            return;
        };
        let Some(in_flight) = connection.in_flight.remove(&request_id) else {
            panic!("got a reply for a request that is not in flight");
        };
        let is_set = in_flight.is_set;
        let elapsed_us = between_us(in_flight.arrived_us, now_us);
        match reply {
            LockReply::Acquired { .. } => counters.acquire_us.record(elapsed_us),
            LockReply::Released => counters.release_us.record(elapsed_us),
            _ => {}
        }
        let (frame, counter) = match reply {
            LockReply::Acquired { token, .. } if is_set => (
                Reply::SetAcquired { request_id, token },
                &counters.replies_acquired,
            ),
            LockReply::Released if is_set => (
                Reply::SetReleased { request_id },
                &counters.replies_released,
            ),
            LockReply::Acquired { token, .. } => (
                Reply::Acquired { request_id, token },
                &counters.replies_acquired,
            ),
            LockReply::Released => (Reply::Released { request_id }, &counters.replies_released),
            LockReply::NotFound => (Reply::NotFound { request_id }, &counters.replies_not_found),
            LockReply::TimedOut => (Reply::TimedOut { request_id }, &counters.replies_timed_out),
            LockReply::Busy => (Reply::Busy { request_id }, &counters.replies_busy),
            LockReply::Indeterminate => (
                Reply::Indeterminate { request_id },
                &counters.replies_indeterminate,
            ),
            LockReply::NotActive if matches!(not_active, Reply::Moved { .. }) => {
                (not_active, &counters.replies_moved)
            }
            LockReply::NotActive => (not_active, &counters.replies_error),
            LockReply::GroupMismatch => {
                let code = ErrorCode::GroupMismatch;
                (Reply::Error { request_id, code }, &counters.replies_error)
            }
        };
        counter.add(1);
        frame.encode(connection.output());
        if let LockReply::Acquired { grant, .. } = reply {
            connection.granted(owner, grant);
        }
        self.mark_dirty(at);
    }

    pub(super) fn send_out(&mut self, now_ms: u64) {
        let mut replies = Vec::new();
        // Releasing an undeliverable grant can produce further replies.
        while !self.outputs.replies.is_empty() {
            std::mem::swap(&mut replies, &mut self.outputs.replies);
            // Send grants first: the sooner a client learns that it has the lock, the sooner it can
            // release it to the next waiter.
            for grants in [true, false] {
                for &(origin, reply) in &replies {
                    if matches!(reply, LockReply::Acquired { .. }) != grants {
                        continue;
                    }
                    if self.handle_internal_reply(origin, reply) {
                        continue;
                    }
                    if origin.shard == self.setup.id {
                        self.deliver(now_ms, origin, self.setup.id, reply);
                    } else {
                        self.outboxes[usize::from(origin.shard)].reply(origin, reply);
                    }
                }
            }
            replies.clear();
        }
        if replies.capacity() > self.outputs.replies.capacity() {
            self.outputs.replies = replies;
        }
        for (to, set_message) in self.outputs.set_messages.drain(..) {
            self.outboxes[usize::from(to)].set_message(set_message);
        }
        // Update the metrics first, so that a client that has its reply sees its request counted.
        self.publish();
        self.replica_blocked = !self.flush_to_replica();
        self.outbox_blocked = false;
        for (other, outbox) in self.outboxes.iter_mut().enumerate() {
            if !outbox.flush(self.setup.id, &self.setup.to_shards[other]) {
                self.outbox_blocked = true;
            }
        }
        let mut dirty = std::mem::take(&mut self.dirty);
        let has_output = !dirty.is_empty();
        for at in dirty.drain(..) {
            self.flush_connection(at, now_ms);
        }
        if has_output {
            let began_us = self.now_us;
            self.read_clock();
            self.setup.counters.reply_us.record(self.since(began_us));
        }
        // Put the emptied list back to reuse its allocation. This overwrites nothing, because
        // flushing never adds to `self.dirty`.
        self.dirty = dirty;
    }

    /// Whether no output is pending and no message from another shard is queued.
    pub(super) fn is_idle(&self) -> bool {
        self.outputs.proposals.is_empty()
            && self.outputs.replies.is_empty()
            && self.outputs.set_messages.is_empty()
            && self.replica_outbox.is_empty()
            && self.outboxes.iter().all(Outbox::is_empty)
            && self.setup.from_shards.depth() == 0
    }

    /// Queues a message for the Raft loop. It is never dropped, and follows all earlier proposals.
    pub(super) fn send_to_replica(&mut self, message: ToReplica) {
        self.replica_outbox.push_back(message);
    }

    fn flush_to_replica(&mut self) -> bool {
        if !self.outputs.proposals.is_empty() {
            let since_us = *self.proposing_since_us.get_or_insert(self.now_us);
            let message = ToReplica::Proposals {
                shard: self.setup.id,
                term: self.proposing_term(),
                proposals: std::mem::take(&mut self.outputs.proposals),
                since_us,
            };
            if let Err(ToReplica::Proposals { proposals, .. }) =
                self.setup.to_replica.try_send(message)
            {
                self.outputs.proposals = proposals;
                return false;
            }
            self.proposing_since_us = None;
        }
        while let Some(message) = self.replica_outbox.pop_front() {
            if let Err(back) = self.setup.to_replica.try_send(message) {
                self.replica_outbox.push_front(back);
                return false;
            }
        }
        true
    }

    fn proposing_term(&self) -> Term {
        match self.leadership.term() {
            Some(term) => term,
            None => unreachable!(
                "the lock table must not propose commands unless this node is a ready leader"
            ),
        }
    }

    fn close_stalled(&mut self, now_ms: u64) {
        while let Some(&(at_ms, at)) = self.stalled.front() {
            if at_ms > now_ms {
                break;
            }
            self.stalled.pop_front();
            // Skip connections that are already closing. Otherwise a connection stalled on both
            // reads and writes would be counted twice.
            let Some(connection) = self.connection(at).filter(|c| !c.closing) else {
                continue;
            };
            let write_due_ms = connection
                .write_stalled_since_ms
                .map(|since_ms| since_ms + millis(STALLED_WRITE));
            let read_due_ms = connection
                .read_stalled_since_ms
                .map(|since_ms| since_ms + millis(STALLED_READ));
            if write_due_ms.is_some_and(|due| due <= now_ms)
                || read_due_ms.is_some_and(|due| due <= now_ms)
            {
                connection.close();
                self.setup.counters.stalled.add(1);
            } else if let Some(again_ms) = write_due_ms.into_iter().chain(read_due_ms).min() {
                self.watch(at, again_ms);
            }
        }
    }

    fn publish(&mut self) {
        let stats = self.table.stats();
        let counters = &self.setup.counters;
        counters.connections.set(self.connections.len() as u64);
        counters.unauthenticated.set(u64::from(self.handshakes));
        counters.locks_held.set(stats.held);
        counters.waiting.set(stats.waiting);
        counters.expired.set(stats.expires);
        counters.grants_abandoned.set(stats.grants_abandoned);
        counters.grants_rejected.set(stats.grants_rejected);
        counters.applied_index.set(self.table.applied_index());
    }
}

/// An empty table for a shard.
pub(super) fn new_table(setup: &Setup, now_ms: u64) -> LockTable {
    LockTable::new(setup.table.clone(), now_ms).of(Owners {
        shard: setup.id,
        shards: setup.to_shards.len(),
        key_seed: setup.key_seed,
    })
}

pub(super) fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
