//! A shard: the connections that one executor accepted and the keys that it owns.
//!
//! [`Shard`] is a sans-IO state machine. Its driver reports socket activity as [`Event`]s, and runs
//! a *turn* whenever the doorbell rings or [`Shard::next_deadline_ms`] passes:
//!
//! 1. Pass each message from [`Shard::next_message`] to [`Shard::handle`].
//! 2. Call [`Shard::tick`], which fires timers and sends the outputs in batches.
//! 3. Execute each action from [`Shard::poll_action`]. Socket events may be reported in between.

mod admission;
mod backpressure;
mod clients;
mod connection;
mod connections;
mod disconnects;
#[cfg(any(test, feature = "test-util"))]
pub mod fixture;
mod force_release;
mod frames;
mod inspect;
mod leadership;
mod messages;
mod orphans;
mod outbox;
mod output;
mod positions;
mod replies;
mod requests;
mod resume;
mod rooms;
mod setup;
mod shedding;
mod shutdown;
mod snapshot;
mod waitlist;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use setup::{Setup, ShardLimits, Start};

use crate::auth::credentials::{Credentials, Login};
use crate::bug;
use crate::channels::messages::{FromReplica, LeaderState, ToShard};
use crate::fatal::FatalError;
pub use crate::locks::ConnectionId;
use crate::locks::{LockTable, Outputs, Refusal, Reservation, SetMessage, Sharding, key_hash};
use crate::rooms::{RoomOutputs, RoomTable};

/// How soon to retry a full channel. Nothing wakes the shard when capacity frees up.
const CHANNEL_RETRY_MS: u64 = 1;

/// A message from one of the shard's channels.
#[derive(Debug)]
pub enum Message {
    /// From the replica.
    Replica(FromReplica),
    /// From another shard or the admin server.
    Shard(ToShard),
}

/// An input to [`Shard::handle`]. Events for a connection that has closed are ignored.
#[derive(Debug)]
pub enum Event<'a> {
    /// A message from [`Shard::next_message`].
    Message(Message),
    /// Bytes read from a connection after [`Shard::may_read`] allowed it.
    Bytes(ConnectionId, &'a [u8]),
    /// The socket accepted this many bytes of [`Shard::output`]; 0 if it is full.
    Written(ConnectionId, usize),
    /// The connection has ended. Every write must be reported first, because the shard now releases
    /// the grants that were not written.
    Closed(ConnectionId),
}

/// Work for the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Start accepting connections, then call `NodeFlags::shard_listens`. Emitted once.
    Listen,
    /// Write [`Shard::output`] and report [`Event::Written`]. If output remains, do so again when
    /// the socket has capacity.
    Write(ConnectionId),
    /// Call [`Shard::may_read`] again.
    ResumeReading(ConnectionId),
    /// Close the socket and report [`Event::Closed`].
    Close(ConnectionId),
    /// Shutdown is complete. Drop the shard and its sockets.
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lifecycle {
    Starting,
    Listening,
    Stopping,
    Stopped,
}

/// One shard's state machine.
pub struct Shard {
    setup: Setup,
    now_us: u64,
    lifecycle: Lifecycle,
    table: LockTable,
    old_table: Option<Box<LockTable>>,
    /// The last log entry or snapshot that this shard received.
    applied_index: u64,
    outputs: Outputs,
    rooms: RoomTable<rooms::Sender>,
    room_outputs: RoomOutputs<rooms::Sender>,
    connections: connections::Connections,
    /// Indexed by the shard that owns the key.
    shedders: Vec<shedding::Shedder>,
    intake: backpressure::Intake,
    exemptions: admission::Exemptions,
    leadership: leadership::Leadership,
    resumption: resume::Resumption,
    clients: clients::Clients,
    disconnects: disconnects::Disconnects,
    orphans: orphans::Orphans,
    shutdown: shutdown::Shutdown,
    capture: snapshot::Capture,
    inspection: inspect::Inspection,
    force_releases: force_release::ForceReleases,
    inbox: messages::Inbox,
    to_replica: outbox::ReplicaOutbox,
    to_shards: Vec<outbox::Outbox>,
    /// The reservations to report to their home shards once this many proposal batches have been sent.
    unsent_reservations: BTreeMap<Reservation, u64>,
    /// Set while an outgoing channel is full.
    retry_at_ms: Option<u64>,
}

impl Shard {
    /// Creates a follower's shard with an empty lock table.
    #[must_use]
    pub fn new(setup: Setup, now_us: u64) -> Self {
        let sharding = Sharding {
            shard: setup.id,
            shards: setup.to_shards.len(),
            key_seed: setup.key_seed,
        };
        Self {
            now_us,
            lifecycle: Lifecycle::Starting,
            applied_index: 0,
            table: LockTable::new(setup.table.clone(), now_us / 1_000).of(sharding),
            old_table: None,
            outputs: Outputs::default(),
            rooms: RoomTable::new(setup.limits.rooms, Arc::clone(&setup.flags.room_quota)),
            room_outputs: RoomOutputs::default(),
            connections: connections::Connections::new(&setup),
            shedders: (0..sharding.shards)
                .map(|_| shedding::Shedder::new(&setup.limits, sharding.shards))
                .collect(),
            leadership: leadership::Leadership::new(),
            intake: Default::default(),
            exemptions: Default::default(),
            force_releases: Default::default(),
            resumption: Default::default(),
            clients: Default::default(),
            disconnects: Default::default(),
            orphans: Default::default(),
            shutdown: Default::default(),
            capture: Default::default(),
            inspection: Default::default(),
            inbox: Default::default(),
            to_replica: Default::default(),
            to_shards: (0..sharding.shards).map(|_| Default::default()).collect(),
            unsent_reservations: BTreeMap::new(),
            retry_at_ms: None,
            setup,
        }
    }

    /// Decides whether a new socket may start its handshake. If so, the driver must later call
    /// [`Shard::connect`] or [`Shard::handshake_failed`].
    pub fn admit_connection(&mut self) -> bool {
        let open = !self.shutdown.is_requested() && !self.setup.flags.suspended();
        self.connections.admit(open)
    }

    /// Adds an admitted connection that has authenticated. Lock listings show its `address`.
    pub fn connect(&mut self, now_us: u64, address: Option<String>, login: Login) -> ConnectionId {
        self.connections.insert(now_us / 1_000, address, login)
    }

    /// Applies the node's current credentials. The next turn closes connections that lost rights.
    pub fn set_credentials(&mut self, credentials: Arc<Credentials>) {
        self.connections.renew_logins(&credentials);
        self.table
            .set_quotas(credentials.named().map(|it| (it.id, it.quota())).collect());
        self.inspection.credentials = credentials;
    }

    /// Stops counting an admitted connection that did not authenticate.
    pub fn handshake_failed(&mut self) {
        self.connections.handshake_failed();
    }

    /// Takes one message, unless the channels are empty or have had their share of this turn.
    pub fn next_message(&mut self) -> Option<Message> {
        self.inbox.next(&self.setup)
    }

    /// Handles one event. Read `now_us` *after* receiving the event. Otherwise a stall in between
    /// could start a lease before its grant, and the lease would expire early.
    ///
    /// # Errors
    /// A committed entry or a snapshot is corrupt.
    pub fn handle(&mut self, now_us: u64, event: Event<'_>) -> Result<(), FatalError> {
        if !(bug::StaleClock.injected() && matches!(event, Event::Message(Message::Replica(_)))) {
            self.now_us = now_us;
        }
        match event {
            Event::Message(Message::Replica(message)) => self.on_replica_message(message)?,
            Event::Message(Message::Shard(message)) => self.on_shard_message(message),
            Event::Written(id, bytes) => self.connections.written(self.now_ms(), id, bytes),
            Event::Bytes(id, bytes) => {
                self.on_bytes(id, bytes);
                self.setup.doorbell.ring();
            }
            Event::Closed(id) => {
                self.on_closed(id);
                self.setup.doorbell.ring();
            }
        }
        Ok(())
    }

    /// Ends a turn: fires timers and sends the outputs. Rings the doorbell if work remains.
    pub fn tick(&mut self, now_us: u64) {
        self.now_us = now_us;
        let (now_ms, limits) = (self.now_ms(), self.setup.limits);
        let cluster_locks = self.setup.flags.locks_max().div_ceil(self.to_shards.len());
        self.table
            .set_locks_total(self.setup.table.locks_total.min(cluster_locks));
        self.advance_disconnects();
        self.resume_parsing();
        self.table.suspend_positions(self.has_stalled_receiver());
        if self.table.next_deadline_ms().is_some_and(|at| at <= now_ms) {
            self.table.advance(now_ms, &mut self.outputs);
        }
        if self.setup.flags.suspended() {
            // This node may have been replaced, so make its clients reconnect to the new one.
            self.connections.close_all();
        }
        self.leadership.time_out(now_ms, &mut self.outputs);
        self.advance_resumption();
        self.release_orphans();
        self.connections.close_stalled(now_ms);
        self.advance_rooms();
        self.advance_shutdown();
        self.advance_force_releases();
        self.request_read_index();
        self.flush();
        let channel = &self.setup.to_snapshot;
        let capturing = self
            .capture
            .send_chunk(&mut self.table, limits.locks_per_chunk, channel);
        self.resume_reading();
        if self.capture.is_blocked() {
            self.retry_at_ms = Some(now_ms + CHANNEL_RETRY_MS);
        }
        let scanning = self
            .inspection
            .scan(now_ms, &self.table, limits.locks_per_scan)
            || self.force_releases.has_work();
        self.setup.counters.turns.add(1);
        let disconnecting = self.disconnects.end_turn();
        if self.inbox.end_turn(&self.setup) || disconnecting || capturing || scanning {
            self.setup.doorbell.ring();
        }
    }

    /// Takes the next action. It may name a connection that has closed since.
    pub fn poll_action(&mut self) -> Option<Action> {
        if let Some(action) = self.connections.poll_action() {
            return Some(action);
        }
        let (next, action) = match self.lifecycle {
            Lifecycle::Starting if self.may_listen() => (Lifecycle::Listening, Action::Listen),
            Lifecycle::Stopping => (Lifecycle::Stopped, Action::Stopped),
            _ => return None,
        };
        self.lifecycle = next;
        Some(action)
    }

    /// When the next turn is due if the doorbell does not ring. May be in the past.
    #[must_use]
    pub fn next_deadline_ms(&self) -> Option<u64> {
        earliest([
            self.table.next_deadline_ms(),
            self.rooms.next_deadline_ms(),
            self.connections.next_deadline_ms(),
            self.leadership.next_deadline_ms(),
            self.resumption.next_deadline_ms(),
            self.orphans.next_deadline_ms(),
            self.shutdown.next_deadline_ms(),
            self.retry_at_ms,
        ])
    }

    /// Whether the connection is not being read, so that its close would go unnoticed.
    #[must_use]
    pub fn is_paused(&self, id: ConnectionId) -> bool {
        self.connections.is_paused(id)
    }

    /// The connection's unwritten replies.
    #[must_use]
    pub fn output(&self, id: ConnectionId) -> &[u8] {
        self.connections.output(id)
    }

    /// Whether [`Shard::output`] holds a grant, which [`Event::Closed`] would release.
    #[must_use]
    pub fn has_unwritten_grant(&self, id: ConnectionId) -> bool {
        let connection = self.connections.get(id);
        connection.is_some_and(|it| it.unwritten_grants().next().is_some())
    }

    /// Whether a graceful shutdown has begun.
    #[must_use]
    pub fn is_shutting_down(&self) -> bool {
        self.shutdown.is_requested()
    }

    /// The lock table.
    #[must_use]
    pub fn table(&self) -> &LockTable {
        &self.table
    }

    /// The lock table's outputs that [`Shard::tick`] has not sent yet.
    #[must_use]
    pub fn table_outputs(&self) -> &Outputs {
        &self.outputs
    }

    /// The leadership state that the replica last reported.
    #[must_use]
    pub fn leader_state(&self) -> LeaderState {
        self.leadership.state()
    }

    fn now_ms(&self) -> u64 {
        self.now_us / 1_000
    }

    fn hash(&self, key: &[u8]) -> u64 {
        key_hash(self.setup.key_seed, key)
    }

    fn may_listen(&self) -> bool {
        match self.setup.is_cluster {
            true => self.setup.flags.port_open(),
            false => self.leadership.term().is_some(),
        }
    }

    /// Moves the lock table's outputs to the channels and connections.
    fn flush(&mut self) {
        self.route_replies();
        for held_ms in self.outputs.held_ms.drain(..) {
            self.setup.counters.hold_us.record(held_ms * 1_000);
        }
        // This must follow the replies, because an undeliverable reply can orphan a grant.
        for orphan in self.outputs.orphans.drain(..) {
            self.orphans.push(orphan, self.setup.limits.orphans);
        }
        // Publish metrics before replying, so they include the requests replied to.
        self.publish();
        let (term, proposals) = (self.leadership.term(), &mut self.outputs.proposals);
        let batches_before = self.to_replica.batches_sent();
        let mut sent = self
            .to_replica
            .flush(self.now_us as u32, &self.setup, term, proposals);
        self.route_set_messages(batches_before);
        let (window_keys, is_backlogged) = (self.setup.limits.window_keys, self.is_backlogged());
        for (outbox, channel) in self.to_shards.iter_mut().zip(&self.setup.to_shards) {
            sent &= outbox.flush(self.setup.id, channel)
                && outbox.send_credit(self.setup.id, channel, window_keys, is_backlogged);
        }
        self.retry_at_ms = (!sent).then_some(self.now_ms() + CHANNEL_RETRY_MS);
        self.connections.flush(self.now_ms());
    }

    /// Moves the key set messages to the outboxes. All shards share one channel to the replica, so a grant that
    /// such a message causes follows the proposals that were sent before it (`docs/adr/0012-key-sets.md`).
    fn route_set_messages(&mut self, batches_before: u64) {
        let (sent, pending) = (
            self.to_replica.batches_sent(),
            self.outputs.proposals.batches.len() as u64,
        );
        if !self.unsent_reservations.is_empty() && (sent > batches_before || pending == 0) {
            // Do not wait for later proposals, which may never run out. A step-down drops the earlier ones.
            let is_due = |_: &_, batches: &mut u64| *batches <= sent || pending == 0;
            for (it, _) in self.unsent_reservations.extract_if(.., is_due) {
                self.to_shards[usize::from(it.home)].set_message(SetMessage::Reserved(it));
            }
        }
        let would_overtake = pending > 0 && !bug::GrantOvertakesRelease.injected();
        for (to, message) in self.outputs.set_messages.drain(..) {
            match message {
                SetMessage::Removing { .. } if would_overtake => {}
                SetMessage::Reserved(it) if would_overtake => {
                    _ = self.unsent_reservations.insert(it, sent + pending)
                }
                _ => self.to_shards[usize::from(to)].set_message(message),
            }
        }
    }

    fn publish(&self) {
        let (stats, counters) = (self.table.stats(), &self.setup.counters);
        self.connections.publish();
        counters.locks_held.set(stats.held);
        counters.locks_shared.set(stats.shared);
        counters
            .locks_limit
            .set(self.table.limits().locks_total as u64);
        let parked = self.resumption.acquires_waiting() as u64;
        counters.waiting.set(stats.waiting + parked);
        counters.expired.set(stats.expires);
        counters.grants_abandoned.set(stats.grants_abandoned);
        counters.grants_rejected.set(stats.grants_rejected);
        counters
            .refusals(Refusal::DuplicateReleases)
            .set(stats.duplicate_releases_refused);
        counters.applied_index.set(self.applied_index);
    }
}

fn earliest<const N: usize>(deadlines: [Option<u64>; N]) -> Option<u64> {
    deadlines.into_iter().flatten().min()
}

const fn millis(duration: std::time::Duration) -> u64 {
    duration.as_millis() as u64
}

#[cfg(test)]
mod tests;
