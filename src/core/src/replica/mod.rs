//! The replica: commits the shards' proposals through Raft and sends each committed entry to the
//! shards that own its keys.
//!
//! [`Replica`] is a state machine without sockets, threads or a clock. A driver calls
//! [`Replica::turn`] whenever the doorbell rings or [`Replica::next_deadline_ms`] passes, and then
//! executes the [`Action`]s. The server and the simulator each have such a driver.
//!
//! A proposal passes through `proposals`, `raft`, `storage` and `dispatch`. This file, `raft` and
//! each directory's `mod.rs` route events between the components in the other files. A component
//! keeps its state private and borrows only the parts that it needs.

mod backlog;
mod clocks;
mod cluster;
mod dispatch;
mod dropped_writes;
mod leadership;
mod offline;
mod outcomes;
mod proposals;
mod raft;
mod shutdown;
mod storage;
mod timing;

use std::collections::VecDeque;
use std::sync::Arc;

use ticketing_raftlog::raft::{Core, Input, Output, Start};
use ticketing_raftlog::{BootTime, CommandFormat, Durability, Log, LogIndex, Opened};

use crate::bug;
use crate::channels::flags::NodeFlags;
use crate::channels::messages::{FromReplica, SnapshotChunk, ToReplica};
use crate::channels::{Doorbell, Receiver, Sender};
use crate::disk::disk_error;
use crate::fatal::{Fatal, FatalError};
use crate::limits::CONSENSUS_BYTES_WAITING;
use crate::locks::{ProposalOutcome, Refusal};
use crate::metrics::counters::ReplicaCounters;
use crate::peers::Peers;

pub use clocks::lease_clock::CommitTimesFile;
use clocks::lease_clock::LeaseClock;
use clocks::token_clock::TokenClock;
use cluster::Cluster;
pub use cluster::ClusterSetup;
use cluster::health::HealthMonitor;
use dispatch::Dispatcher;
use dropped_writes::DroppedWrites;
pub use dropped_writes::{DroppedWriteLimits, LeaseBound, LeaseBoundFile};
use leadership::Leadership;
pub use offline::SingleState;
use proposals::{ProposalQueue, Proposed};
pub use raft::RaftEvent;
use shutdown::Shutdown;
use storage::DiskSpace;
use storage::allocator::SegmentAllocator;
use storage::cleaner::Cleaner;
use storage::dir_monitor::DirMonitor;
pub use storage::disk::{Action, DiskDone, DiskOp};
use storage::disk::{Actions, Done};
pub use storage::in_flight::DiskOpKind;
pub use storage::log_writer::Append;
use storage::log_writer::LogWriter;
use storage::restore::Restore;
pub use storage::retention::SnapshotPolicy;
pub use storage::scrubber::ScrubPolicy;
use storage::scrubber::Scrubber;
use storage::snapshots::Snapshots;
use timing::Commits;

/// The replica's parameters and recovered state.
#[derive(Debug)]
pub struct Setup {
    /// The recovered data directory.
    pub opened: Opened,
    /// Seed of the hash that spreads keys over shards.
    pub key_seed: u64,
    /// When an entry counts as persisted.
    pub durability: Durability,
    /// The size of the cache of recent log entries, such as [`crate::limits::RECENT_BYTES`].
    pub cache_bytes: usize,
    /// When to take snapshots.
    pub snapshots: SnapshotPolicy,
    /// How often and how fast to verify the files.
    pub scrub: ScrubPolicy,
    /// How long a file system call may take before the disk is reported as hung.
    pub disk_timeout_ms: u64,
    /// Used only in single mode.
    pub dropped_write_limits: DroppedWriteLimits,
    /// Rings when the replica needs another turn.
    pub doorbell: Arc<Doorbell>,
    /// Proposals and other messages from the shards.
    pub from_shards: Receiver<ToReplica>,
    /// Snapshot chunks from the shards.
    pub snapshot_chunks: Receiver<SnapshotChunk>,
    /// One channel per shard, indexed by shard ID.
    pub to_shards: Vec<Sender<FromReplica>>,
    /// The replica's metrics.
    pub counters: Arc<ReplicaCounters>,
    /// Process-wide flags.
    pub flags: Arc<NodeFlags>,
    /// `None` in single mode.
    pub cluster: Option<ClusterSetup>,
}

/// The time at which a turn starts. One reading per turn is enough, because every event that a
/// turn handles has happened by then.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Read before `us`, so that a delay between the readings makes leases end later, not earlier.
    pub boot: BootTime,
    /// Microseconds on the monotonic process clock.
    pub us: u64,
    /// Wall-clock time in Unix milliseconds. It raises fencing tokens, and times nothing.
    pub unix_ms: u64,
}

impl Now {
    fn ms(self) -> u64 {
        self.us / 1_000
    }
}

/// One node's Raft group: its core, log, snapshots and peers.
pub struct Replica {
    core: Core,
    leadership: Leadership,
    proposals: ProposalQueue,
    commits: Commits,
    writer: LogWriter,
    space: DiskSpace,
    allocator: SegmentAllocator,
    dispatcher: Dispatcher,
    snapshots: Snapshots,
    scrubber: Scrubber,
    dir: DirMonitor,
    cleaner: Cleaner,
    health: HealthMonitor,
    restore: Restore,
    shutdown: Shutdown,
    token_clock: TokenClock,
    lease_clock: LeaseClock,
    // `None` in single mode.
    cluster: Option<Cluster>,
    // `None` in a cluster.
    dropped_writes: Option<DroppedWrites>,

    now: Now,
    from_shards: Receiver<ToReplica>,
    completed: VecDeque<DiskDone>,
    actions: Actions,
    // A reusable buffer for the core's outputs.
    outputs: Vec<Output>,
    trace: Option<Vec<RaftEvent>>,
    doorbell: Arc<Doorbell>,
    counters: Arc<ReplicaCounters>,
    flags: Arc<NodeFlags>,
}

impl Replica {
    /// Creates a follower from the recovered state. Its first turn is due at once. Reads the whole log,
    /// which blocks.
    ///
    /// # Errors
    /// The recovered state is inconsistent, or the snapshot cannot be read.
    pub fn new(now: Now, setup: Setup) -> Result<Self, FatalError> {
        let mut opened = setup.opened;
        let dropped_writes = (setup.cluster.is_none())
            .then(|| DroppedWrites::recover(now, &mut opened, setup.dropped_write_limits))
            .transpose()?;
        if let Some(dropped) = &dropped_writes {
            setup.flags.set_grants_from_ms(dropped.grants_from_ms());
        }
        if setup.cluster.is_none() {
            setup.flags.set_usable_format(CommandFormat::NEWEST);
        }
        setup.counters.set_disk_space(opened.data_dir.space());
        let (node_id, shards) = (opened.identity.node_id, setup.to_shards.len());
        let (last_index, last_term) = (opened.recovery.last_index, opened.recovery.last_term);
        let hash_every = setup.cluster.as_ref().map(|c| c.state_hash_every);
        let (core, mut cluster) = match setup.cluster {
            Some(cluster) => {
                let (core, cluster) = Cluster::start(now, cluster, &opened)?;
                (core, Some(cluster))
            }
            None => {
                let start = Start::single(node_id, opened.hard_state, last_index, last_term);
                (Core::new(start).map_err(|e| Fatal::Corrupt.error(e))?, None)
            }
        };
        let offsets = clocks::recover_token_offsets(&opened);
        if let Some(cluster) = &mut cluster {
            offsets
                .iter()
                .for_each(|(term, offset)| cluster.peers.record_token_offset(term, offset));
        }
        let lease_clock = LeaseClock::recover(now, &opened, &offsets);
        let state = opened.store.state();
        let snapshot = opened.snapshot.as_ref().map(|it| it.meta().last());
        let founding = snapshot.filter(|last| last.term.0 == 0);
        let inherited_token = founding.map_or(0, |last| offsets.token(last));
        let token_clock =
            TokenClock::new(state.token_offset, state.next_index_floor, inherited_token);
        let log = opened.log;
        // The shards load the state before the log's first entry from the snapshot.
        let first = log.index().base().next();
        Ok(Self {
            core,
            leadership: Leadership::new(node_id),
            proposals: ProposalQueue::default(),
            commits: Commits::default(),
            space: DiskSpace::Available,
            allocator: SegmentAllocator::new(&log),
            dispatcher: Dispatcher::new(
                setup.key_seed,
                setup.to_shards,
                first,
                offsets,
                hash_every,
            ),
            snapshots: Snapshots::new(setup.snapshots, setup.snapshot_chunks, shards, &log),
            writer: LogWriter::new(
                now,
                log,
                opened.store,
                setup.durability,
                last_index,
                setup.cache_bytes,
            ),
            scrubber: Scrubber::new(
                now.ms(),
                setup.scrub,
                opened.snapshot.as_ref().map(|reader| reader.meta()),
            ),
            dir: DirMonitor::new(now.ms(), opened.data_dir, setup.scrub.interval_ms),
            cleaner: Cleaner::default(),
            health: HealthMonitor::new(now.ms(), node_id, setup.disk_timeout_ms),
            restore: Restore::new(opened.snapshot),
            shutdown: Shutdown::default(),
            token_clock,
            lease_clock,
            cluster,
            dropped_writes,
            now,
            from_shards: setup.from_shards,
            completed: VecDeque::new(),
            actions: Actions::new(setup.disk_timeout_ms),
            outputs: Vec::new(),
            trace: None,
            doorbell: setup.doorbell,
            counters: setup.counters,
            flags: setup.flags,
        })
    }

    /// Handles timers, disk completions, and the messages from shards and peers.
    ///
    /// # Errors
    /// The node must exit. Do not call the replica again.
    pub fn turn(&mut self, now: Now) -> Result<(), FatalError> {
        // The turn may drop the last reference to a file, and must not wait for its close.
        let cleanup = self.actions.cleanup.clone();
        match bug::ClosesOnExecutor.injected() {
            true => self.handle_events(now)?,
            false => cleanup.defer(usize::MAX, || self.handle_events(now))?,
        }
        self.cleaner
            .turn(now.ms(), cleanup.waiting(), &mut self.actions);
        Ok(())
    }

    /// Queues the result of a disk operation. The driver must then call [`Replica::turn`].
    pub fn disk_done(&mut self, done: DiskDone) {
        self.completed.push_back(done);
    }

    /// The next action for the driver. Drain these after every turn.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop()
    }

    /// When the next turn is due if no event arrives, in milliseconds on the process clock.
    #[must_use]
    pub fn next_deadline_ms(&self) -> Option<u64> {
        let now_ms = self.now.ms();
        // Raft is not ticked while the log is closing, so its timers would stay overdue.
        let cluster = self.cluster.as_ref().filter(|_| self.writer.is_open());
        let deadlines = [
            // A shard does not wake the replica when it frees capacity in a full channel.
            self.dispatcher.has_backlog().then_some(now_ms + 1),
            self.writer.next_deadline_ms(),
            self.allocator.next_deadline_ms(),
            self.snapshots.next_deadline_ms(now_ms),
            self.scrubber.next_deadline_ms(now_ms),
            self.dir.next_deadline_ms(),
            self.cleaner.next_deadline_ms(),
            Some(self.health.next_deadline_ms()),
            self.lease_clock.next_deadline_ms(),
            (self.dropped_writes.as_ref()).and_then(DroppedWrites::next_deadline_ms),
            cluster.and_then(Cluster::next_deadline_ms),
            cluster.map(|_| self.core.next_deadline_ms()),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Whether graceful shutdown is complete. It does not wait for cleanup, which the next start finishes.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        // The last check of the directory follows the closing of the log, and may start repairs.
        let is_saving = self.writer.store().is_none()
            || self
                .cluster
                .as_ref()
                .is_some_and(|it| it.peers.saved_file().is_none());
        self.dir.is_finished()
            && !is_saving
            && !self.dispatcher.has_backlog()
            && !self.snapshots.is_busy()
    }

    /// Drops the replica without blocking. Its files may stay open until the process exits.
    pub fn abandon(self) {
        let cleanup = self.actions.cleanup.clone();
        cleanup.defer(usize::MAX, || drop(self));
        std::mem::forget(cleanup);
    }

    /// The peer connections, whose bytes the driver moves. `None` in single mode.
    pub fn peers_mut(&mut self) -> Option<&mut Peers> {
        self.cluster.as_mut().map(|cluster| &mut cluster.peers)
    }

    /// The Raft state.
    #[must_use]
    pub fn core(&self) -> &Core {
        &self.core
    }

    /// The part of the log that has been written.
    #[must_use]
    pub fn log(&self) -> &Log {
        self.writer.log()
    }

    /// The memory of the cache of recent entries, at most [`Setup::cache_bytes`].
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.writer.tail().cached_bytes()
    }

    /// Whether this node is the leader and serves clients.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.leadership.is_ready()
    }

    fn handle_events(&mut self, now: Now) -> Result<(), FatalError> {
        self.now = now;
        let in_flight = &mut self.actions.in_flight;
        in_flight.discount_pause(self.health.lateness_ms(now.ms()));
        in_flight.advance(now.ms(), &self.counters.audit_calls);
        self.step(Input::Tick { now_ms: now.ms() })?;
        while let Some(DiskDone(id, done)) = self.completed.pop_front() {
            self.actions.in_flight.end(id);
            self.handle_disk_done(done)?;
        }
        while let Some(message) = self.next_message() {
            self.handle_message(message)?;
        }
        self.receive_from_peers()?;
        self.drop_stale_proposals();
        let is_leader = self.leadership.term().is_some();
        self.commits
            .committed(is_leader, self.core.commit(), now.us, &self.counters);
        self.maintain_dropped_writes();
        self.write_log()?;
        if self.accepts_messages() && self.from_shards.depth() > 0 {
            // Backpressure left messages in the channel, and their wake-up is already consumed.
            self.doorbell.ring();
        }
        self.dispatch();
        self.scrub();
        self.allocate_segments();
        self.take_snapshot();
        self.maintain_clocks();
        self.check_health()?;
        self.maintain_cluster()?;
        self.publish();
        Ok(())
    }

    fn handle_disk_done(&mut self, done: Done) -> Result<(), FatalError> {
        let now_ms = self.now.ms();
        let input = match done {
            Done::Append { append, result } => {
                let is_synced = append.sync;
                let (write, input) =
                    self.writer
                        .appended(self.now, append, result, &self.counters)?;
                self.report_evicted()?;
                let bytes = u64::from(write.position_end.offset()) - write.offset;
                self.snapshots.appended(bytes, write.entries.into());
                self.step(input)?;
                is_synced
                    .then(|| self.writer.take_probe_result(self.now))
                    .flatten()
            }
            Done::State {
                store,
                change,
                result,
            } => self
                .writer
                .state_written(self.now, *store, change, result)?,
            Done::SyncLog(result) => return self.writer.log_synced(result),
            Done::ReadLog(read) => return self.log_read(*read),
            Done::Allocate(result) => {
                self.allocator
                    .allocated(now_ms, result, &mut self.space, &mut self.writer)?
            }
            Done::Snapshot(result) => {
                let written = self.snapshots.disk_done(
                    now_ms,
                    result,
                    &mut self.space,
                    self.writer.log(),
                    &self.counters,
                )?;
                return written.map_or(Ok(()), |written| self.compact(written));
            }
            Done::Restore(chunk) => {
                self.writer.raise_command_format(chunk.command_format());
                return self.restore.chunk_read(*chunk, &mut self.dispatcher);
            }
            Done::ReadChunk(read) => {
                let cluster = cluster::of(&mut self.cluster);
                cluster.snapshot_sender.send(&read, &mut cluster.peers);
                None
            }
            Done::StoreChunk(stored) => return self.chunk_stored(stored),
            Done::Install { snapshot, result } => return self.installed(snapshot, result),
            Done::RestoreReserve => None,
            Done::CleanUp(result) => {
                self.cleaner.done();
                return result.map_err(|error| disk_error(&error, "deleting an obsolete file"));
            }
            Done::SaveCommitTimes(result) => {
                self.lease_clock.saved(self.now, result);
                None
            }
            Done::SaveLeaseBound(result) => {
                let dropped = self.dropped_writes.as_mut().expect("a single node");
                return dropped.save_done(result);
            }
            Done::Scrub(done) => {
                self.scrubber
                    .disk_done(now_ms, *done, self.writer.log_mut(), &self.counters);
                None
            }
            Done::CheckDir(report) => return self.dir_checked(*report),
            Done::Peers(done) => {
                return cluster::of(&mut self.cluster)
                    .peers
                    .disk_done(self.now.us, done);
            }
        };
        self.step(input)
    }

    /// Backpressure: the replica stops reading while too many proposals are queued. It keeps reading
    /// during shutdown on a full disk, because shutdown needs the shards' `Idle` messages.
    fn accepts_messages(&self) -> bool {
        self.proposals.byte_len() < CONSENSUS_BYTES_WAITING
            || self.writer.is_blocked() && self.flags.shutdown_requested()
    }

    fn next_message(&self) -> Option<ToReplica> {
        self.accepts_messages()
            .then(|| self.from_shards.try_recv())?
    }

    fn handle_message(&mut self, message: ToReplica) -> Result<(), FatalError> {
        match message {
            // A proposal arrives this late only after the shutdown deadline, so no client is
            // waiting for its result.
            ToReplica::Proposals { .. } if !self.writer.is_open() => {}
            ToReplica::Proposals {
                shard,
                term,
                proposals,
                since_us,
            } => {
                if let Some(dropped) = &mut self.dropped_writes {
                    dropped.observe_lease(proposals.lease_ms_max);
                }
                self.proposals.push(Proposed {
                    shard,
                    term,
                    first: LogIndex(0),
                    batch: proposals,
                    since_us,
                });
            }
            ToReplica::BarrierReached { index } => {
                if self.leadership.barrier_reached(index, &mut self.dispatcher) {
                    self.announce_ready();
                }
            }
            ToReplica::Idle { active } => {
                if self.shutdown.shard_idle(active, &mut self.dispatcher) {
                    self.writer.close();
                    if let Some(peers) = self.peers_mut() {
                        peers.end();
                    }
                }
            }
            ToReplica::Drained => self.shutdown.shard_drained(),
            ToReplica::ReadIndex { shard, request } => {
                let input = cluster::of(&mut self.cluster).reads.begin(shard, request);
                self.step(input)?;
            }
            ToReplica::Orphan { key, token } => self.request_release(&key, token),
            ToReplica::PeerReleased { peer, number } => self.reply_to_release(peer, number),
            ToReplica::StateSum { index, sum } => self.add_state_sum(index, sum)?,
            ToReplica::Admin(request) => self.handle_admin(request)?,
        }
        Ok(())
    }

    /// Reports queued proposals from an earlier term to their shards as dropped.
    fn drop_stale_proposals(&mut self) {
        let term = self.leadership.term();
        while let Some(Proposed { shard, batch, .. }) =
            self.proposals.pop_if(|it| Some(it.term) != term)
        {
            let commands = batch.payloads().map(<[u8]>::to_vec).collect();
            let outcome = ProposalOutcome::Dropped;
            self.dispatcher
                .send_to(shard, FromReplica::Dropped { commands, outcome });
        }
    }

    /// Starts the next log write. Proposals that arrived during the previous write form one batch
    /// (group commit).
    fn write_log(&mut self) -> Result<(), FatalError> {
        self.writer.write_queued(self.now, &mut self.actions);
        self.propose()?;
        self.writer.write_if_idle(self.now, &mut self.actions);
        Ok(())
    }

    /// Sends the shards the next part of the snapshot being restored, or else committed entries.
    fn dispatch(&mut self) {
        self.dispatcher.flush();
        if self.writer.is_closed() {
            self.dispatcher.end();
        } else if !self.restore.is_done() {
            self.restore.read_next(&self.dispatcher, &mut self.actions);
        } else if self.leadership.term().is_some() || !self.dispatcher.may_defer(self.now.us) {
            let mut up_to = self.core.commit();
            if let Some(last) = self.last_before_unmarked_edit() {
                up_to = up_to.min(last);
            }
            // Committed entries are normally applied even before they reach the local disk, but
            // that keeps a snapshot from starting. So wait for the disk if a snapshot is due or
            // space is low.
            let log = self.writer.log();
            if self.snapshots.is_waiting(self.now.ms(), self.space, log) || !self.writer.has_space()
            {
                up_to = up_to.min(log.index().next_index().previous());
            }
            let tail = self.writer.tail();
            self.dispatcher
                .run(self.now.us, log, tail, up_to, &mut self.actions);
        }
    }

    /// Whether no majority of voters agrees on the lock state. The node then stops proposing.
    fn has_diverged(&self) -> bool {
        self.cluster
            .as_ref()
            .is_some_and(|cluster| cluster.hashes.has_diverged())
    }

    /// Updates the metrics, and the flag that makes the shards reject acquires.
    fn publish(&mut self) {
        let (core, counters) = (&self.core, &self.counters);
        let is_leader = self.leadership.term().is_some();
        let is_full = self.space.is_full() || is_leader && !core.quorum_has_space();
        let refusal = match self.has_diverged() {
            true => Some(Refusal::Diverged),
            false => is_full.then_some(Refusal::DiskFull),
        };
        // Every shard reads this flag, so do not invalidate its cache line needlessly.
        if refusal != self.flags.log_refusal() {
            self.flags.set_log_refusal(refusal);
        }
        counters.turns.add(1);
        counters
            .command_format
            .set(self.writer.command_format() as u64);
        counters.term.set(core.term().0);
        counters.last_index.set(core.last_index().0);
        counters.persisted_index.set(core.persisted().0);
        counters.commit_index.set(core.commit().0);
        counters.waiting_bytes.set(self.proposals.byte_len() as u64);
        counters.segments.set(self.log().segment_files() as u64);
        counters.log_full.set(self.space.is_full().into());
        self.dispatcher.publish(counters);
    }
}
