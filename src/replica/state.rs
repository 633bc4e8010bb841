//! The Raft loop's state, and one iteration of that loop.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use ticketing_raftlog::raft::{Core, Input, Output, Start};
use ticketing_raftlog::{
    BatchBuilder, DataDir, Durability, HardState, HardStateStore, Log, LogIndex, NodeId,
    PendingWrite, Term,
};

use crate::channels::flags::NodeFlags;
use crate::channels::messages::{FromReplica, LeaderState, ToReplica};
use crate::channels::{Doorbell, Receiver};
use crate::fatal::Fatal;
use crate::limits::{CONSENSUS_BYTES_WAITING, IDLE_MARK_MS, STATE_HASH_EVERY};
use crate::metrics::counters::ReplicaCounters;
use crate::runtime::Clock;

use super::Setup;
use super::cluster::Cluster;
use super::disk::Disk;
use super::dispatch::Dispatcher;
use super::jobs::Job;
use super::proposal_batch::ProposalQueue;
use super::restore::Restore;
use super::shutdown::{ShutdownPhase, TransferState};
use super::snapshots::Snapshots;
use super::tail::{Proposing, Tail};
use super::timing::Commits;

pub(crate) struct Replica {
    pub(super) clock: Clock,
    // When this loop iteration started, in microseconds.
    pub(super) now_us: u64,
    pub(super) commits: Commits,
    pub(super) durability: Durability,
    pub(super) counters: Arc<ReplicaCounters>,
    pub(super) flags: Arc<NodeFlags>,
    pub(super) doorbell: Arc<Doorbell>,
    pub(super) from_shards: Receiver<ToReplica>,
    pub(super) shards: usize,
    pub(super) node_id: NodeId,
    pub(super) core: Core,
    pub(super) outputs: Vec<Output>,
    pub(super) inputs: VecDeque<Input>,
    // The payload of the Raft message being processed.
    pub(super) received: Vec<u8>,
    // Holds a proposal's log records while the Raft core decides whether to accept it.
    pub(super) proposing: Option<Proposing>,
    pub(super) accepted: bool,
    pub(super) log: Log,
    pub(super) tail: Tail,
    // The index of the last log entry, including entries that are not yet written to disk.
    pub(super) last: LogIndex,
    // `None` while a background thread is writing the state file.
    pub(super) store: Option<HardStateStore>,
    pub(super) second_slot: Option<Job>,
    // Keeps the data directory locked.
    pub(super) _data_dir: DataDir,
    pub(super) dispatcher: Dispatcher,
    // Set while a snapshot is being loaded into the shards.
    pub(super) restore: Option<Restore>,
    pub(super) snapshots: Snapshots,
    pub(super) proposals: ProposalQueue,
    pub(super) hard_state_due: Option<HardState>,
    // A batch that cannot be written until a new segment is allocated.
    pub(super) blocked: Option<BatchBuilder>,
    pub(super) job: Option<Job>,
    pub(super) spare_job: Option<Job>,
    // Whether an append is waiting for a new segment.
    pub(super) starved: bool,
    pub(super) spare_retry_ms: u64,
    pub(super) ahead_retry_ms: u64,
    // When segment allocation first failed on a full disk.
    pub(super) full_since_ms: Option<u64>,
    pub(super) full_warned_ms: Option<u64>,
    pub(super) disk: Disk,
    // The write in progress, and whether it includes a sync.
    pub(super) writing: Option<(PendingWrite, bool)>,
    pub(super) buffer: Vec<u8>,
    pub(super) idle_since_ms: u64,
    // The current term, if this node is the leader.
    pub(super) leading: Option<Term>,
    pub(super) ready: bool,
    pub(super) reached: usize,
    // How many shards have reported being idle since they were last polled during shutdown.
    pub(super) quiet: usize,
    pub(super) any_active: bool,
    pub(super) stop: ShutdownPhase,
    // How many shards have no proposals left in flight. At shutdown, the leadership transfer waits
    // for them.
    pub(super) drained: usize,
    pub(super) stepped_down: bool,
    pub(super) shutdown_transfer: TransferState,
    // Set when no majority of voters agrees on the lock state hash. This node then stops proposing.
    pub(super) diverged: bool,
    // `None` in single mode.
    pub(super) cluster: Option<Cluster>,
}

impl Replica {
    pub(crate) fn new(setup: Setup) -> Self {
        // Start applying at the log's first entry; the shards load earlier state from the snapshot.
        let first = setup.log.index().base().next();
        let shards = setup.to_shards.len();
        let core = match &setup.cluster {
            Some(cluster) => core(cluster.start(&setup)),
            None => core(Start::single(
                setup.node_id,
                setup.hard_state,
                setup.last.0,
                setup.last.1,
            )),
        };
        let snapshot = setup.snapshot.as_ref();
        let cluster = setup.cluster.map(|cluster| {
            Cluster::start_with(
                setup.clock.now_us(),
                cluster,
                &core,
                snapshot,
                setup.log.reserve(),
            )
        });
        let mut dispatcher = Dispatcher::new(setup.key_seed, setup.to_shards, first);
        if cluster.is_some() {
            dispatcher.hash_every(STATE_HASH_EVERY);
        }
        Self {
            restore: setup.snapshot.map(Restore::new),
            snapshots: Snapshots::new(setup.snapshots, setup.snapshot_chunks, shards, &setup.log),
            disk: Disk::default(),
            clock: setup.clock,
            now_us: 0,
            commits: Commits::default(),
            durability: setup.durability,
            counters: setup.counters,
            flags: setup.flags,
            doorbell: setup.doorbell,
            from_shards: setup.from_shards,
            shards,
            node_id: setup.node_id,
            core,
            outputs: Vec::new(),
            inputs: VecDeque::new(),
            received: Vec::new(),
            proposing: None,
            accepted: false,
            log: setup.log,
            // Sync mode writes with O_DIRECT, bypassing the page cache, so keep recent entries in
            // memory to avoid reading them back from disk.
            tail: Tail::new(setup.durability == Durability::Sync),
            last: setup.last.0,
            store: Some(setup.hard_state_store),
            second_slot: None,
            _data_dir: setup.data_dir,
            dispatcher,
            proposals: ProposalQueue::default(),
            hard_state_due: None,
            blocked: None,
            job: None,
            spare_job: None,
            starved: false,
            spare_retry_ms: 0,
            ahead_retry_ms: 0,
            full_since_ms: None,
            full_warned_ms: None,
            writing: None,
            buffer: Vec::new(),
            idle_since_ms: setup.clock.now_ms(),
            leading: None,
            ready: false,
            reached: 0,
            quiet: 0,
            any_active: false,
            stop: ShutdownPhase::Serving,
            drained: 0,
            stepped_down: false,
            shutdown_transfer: TransferState::Due,
            diverged: false,
            cluster,
        }
    }

    /// Runs one loop iteration without blocking. Returns `true` once shutdown is complete.
    pub(crate) fn turn(&mut self) -> bool {
        self.now_us = self.clock.now_us();
        let now_ms = self.now_us / 1_000;
        if let Some(cluster) = &mut self.cluster {
            cluster.peers.tick(self.now_us);
        }
        self.step(Input::Tick { now_ms });
        let appended = self.disk.take_done();
        let has_appended = appended.is_some();
        if let Some(appended) = appended {
            self.appended(appended);
        }
        self.drain_channel();
        self.retry_snapshot_transfer(now_ms);
        self.handle_peer_events(now_ms);
        self.shutdown_transfer(now_ms);
        self.drop_stale_proposals();
        if has_appended && self.cluster.is_none() && !self.proposals.is_empty() {
            // Start the next append in the next loop iteration, so that the replies for the append
            // that just completed go out first.
            self.doorbell.ring();
        } else {
            self.next_work(now_ms);
        }
        if self.proposals.bytes < CONSENSUS_BYTES_WAITING && self.from_shards.depth() > 0 {
            // Backpressure left messages unread in the channel, and nothing else will wake the loop
            // for them. Schedule another iteration.
            self.doorbell.ring();
        }
        self.want_spare(now_ms);
        match &mut self.restore {
            _ if self.stop == ShutdownPhase::Ended => self.dispatcher.unpark(),
            Some(restore) => restore.turn(&mut self.dispatcher),
            None => {
                let outcomes = self.cluster.as_mut().map(|cluster| &mut cluster.outcomes);
                // Committed entries are normally applied even before they reach the local disk, but
                // that keeps a snapshot from starting. So wait for the disk if a snapshot is due or
                // space is low.
                let ahead = !self.snapshots.is_waiting(now_ms, &self.log)
                    && self.blocked.is_none()
                    && self.tail.has_space(&self.log);
                let from = (&self.log, &self.tail);
                // The cast wraps on purpose: the shards' timestamps are also wrapping `u32`
                // microseconds.
                self.dispatcher.now_us = self.now_us as u32;
                self.dispatcher
                    .run(from, self.core.commit(), ahead, outcomes);
            }
        }
        let replayed = self.restore.is_none()
            && (self.cluster.is_some() || self.reached == self.shards && self.ready);
        // On a full disk, do not start a snapshot while a log segment is being allocated. The
        // allocation could take the reserved space that is freed for the snapshot.
        let no_allocation_conflict = !self.snapshots.is_disk_full() || self.spare_job.is_none();
        if replayed && self.stop == ShutdownPhase::Serving && no_allocation_conflict {
            let persisted = self.core.persisted();
            self.snapshots.turn(
                now_ms,
                persisted,
                &self.log,
                &self.core,
                &mut self.dispatcher,
            );
        }
        self.pump_cluster(now_ms);
        self.publish_cluster(now_ms);
        let is_leader = self.leading.is_some();
        self.commits
            .committed(is_leader, self.core.commit(), self.now_us, &self.counters);
        self.publish();
        self.stop == ShutdownPhase::Ended
            && !self.dispatcher.is_parked()
            && !self.snapshots.is_busy()
    }

    /// When the loop must run again if no event arrives.
    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        let now_ms = self.clock.now_ms();
        // If a shard's channel is full, retry in 1 ms: nothing wakes this loop when space frees up.
        let channel_ms = self.dispatcher.is_parked().then_some(now_ms + 1);
        let mark_due = self.log.needs_mark() && !self.starved;
        let mark_ms = (self.job.is_none() && !self.disk.is_busy() && mark_due)
            .then_some(self.idle_since_ms + IDLE_MARK_MS);
        let spare_ms = (self.spare_retry_ms > now_ms).then_some(self.spare_retry_ms);
        let ahead_ms = self.spare_ahead_ms();
        let snapshot_ms = self.snapshots.next_deadline_ms(now_ms);
        let received_ms = self.cluster.as_ref().and_then(|c| c.incoming.retry_ms());
        // Ignore Raft's timers while the log is closing. Raft is no longer ticked then, so they
        // would stay overdue and cause a busy loop.
        let is_ticking = self.cluster.is_some() && self.stop == ShutdownPhase::Serving;
        let cluster_ms = is_ticking.then(|| self.core.next_deadline_ms());
        let disk_ms = [spare_ms, ahead_ms, snapshot_ms, received_ms];
        let peers_ms = self
            .cluster
            .as_ref()
            .and_then(|c| c.peers.next_deadline_ms());
        [channel_ms, mark_ms, cluster_ms, peers_ms]
            .into_iter()
            .chain(disk_ms)
            .flatten()
            .min()
    }

    /// Polls all disk work. Ready if any of it completed.
    pub(crate) fn poll_jobs(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut any = Poll::Pending;
        if let Some(restore) = &mut self.restore
            && let Poll::Ready(all) = restore.poll_job(cx, &mut self.dispatcher)
        {
            if all {
                self.restore = None;
            }
            any = Poll::Ready(());
        }
        let now_ms = self.clock.now_ms();
        let snapshots = &mut self.snapshots;
        if let Poll::Ready(written) = snapshots.poll_job(cx, now_ms, &self.log, &self.counters) {
            if let Some(written) = written {
                self.snapshot_written(written);
            }
            any = Poll::Ready(());
        }
        if let Some(job) = &mut self.spare_job
            && let Poll::Ready(done) = job.as_mut().poll(cx)
        {
            self.spare_job = None;
            self.done(done);
            any = Poll::Ready(());
        }
        if let Some(job) = &mut self.second_slot
            && let Poll::Ready(done) = job.as_mut().poll(cx)
        {
            self.second_slot = None;
            self.done(done);
            any = Poll::Ready(());
        }
        if let Some(job) = &mut self.job
            && let Poll::Ready(done) = job.as_mut().poll(cx)
        {
            self.job = None;
            self.done(done);
            any = Poll::Ready(());
        }
        if self.disk.poll(cx).is_ready() {
            any = Poll::Ready(());
        }
        if self.poll_install(cx).is_ready() {
            any = Poll::Ready(());
        }
        any
    }

    fn drain_channel(&mut self) {
        // Stop reading when too many proposals are buffered, to slow the shards down. But if the
        // disk is full during shutdown, keep reading: shutdown needs the shards' `Idle` messages.
        let stuck_in_stop = self.blocked.is_some() && self.flags.shutdown_requested();
        while stuck_in_stop || self.proposals.bytes < CONSENSUS_BYTES_WAITING {
            match self.from_shards.try_recv() {
                // Discard proposals once shutdown is closing the log. A proposal can arrive this
                // late only if the shutdown deadline has passed, so no client is waiting for its
                // result.
                Some(ToReplica::Proposals { .. }) if self.stop != ShutdownPhase::Serving => {}
                Some(ToReplica::Proposals {
                    shard,
                    term,
                    proposals,
                    since_us,
                }) => self.proposals.add(shard, term, proposals, since_us),
                Some(ToReplica::BarrierReached { index }) => {
                    tracing::debug!(
                        index = index.0,
                        "a shard has reached the barrier: it applied all entries before the \
                     leader's no-op"
                    );
                    if self.dispatcher.barrier_sent() == Some(index) {
                        self.reached += 1;
                    }
                    self.become_ready();
                }
                Some(ToReplica::Idle { active }) => self.quiet(active),
                Some(ToReplica::Drained) => self.drained += 1,
                Some(ToReplica::ReadIndex { shard, request }) => self.read_index(shard, request),
                Some(ToReplica::Orphan { key, token }) => self.request_release(&key, token),
                Some(ToReplica::StateSum { index, sum }) => self.state_sum(index, sum),
                Some(ToReplica::Admin(request)) => self.handle_admin(request),
                Some(ToReplica::PeerReleased { peer, number }) => {
                    self.reply_to_release(peer, number);
                }
                None => break,
            }
        }
    }

    /// Lets a new leader serve clients once every shard has applied all entries before its no-op.
    fn become_ready(&mut self) {
        let Some(term) = self.leading else {
            return;
        };
        if self.ready || self.reached < self.shards {
            return;
        }
        self.ready = true;
        self.dispatcher
            .broadcast(|| FromReplica::LeaderState(LeaderState::Ready(term)));
        self.announce_ready(term);
    }

    fn publish(&self) {
        let counters = &self.counters;
        counters.rounds.add(1);
        counters.last_index.set(self.core.last_index().0);
        counters.persisted_index.set(self.core.persisted().0);
        counters.commit_index.set(self.core.commit().0);
        for (counter, index) in counters
            .dispatched_to
            .iter()
            .zip(self.dispatcher.dispatched_to())
        {
            counter.set(index.0);
        }
        counters.dispatched_index.set(self.dispatcher.next().0 - 1);
        counters.waiting_bytes.set(self.proposals.bytes as u64);
        counters.segments.set(self.log.segment_files() as u64);
        counters
            .log_full
            .set(u64::from(self.full_since_ms.is_some()));
    }
}

fn core(start: Start) -> Core {
    match Core::new(start) {
        Ok(core) => core,
        Err(error) => Fatal::Corrupt.exit(format_args!("{error}")),
    }
}
