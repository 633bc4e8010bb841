//! The replica's state and main loop iteration.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use ticketing_raftlog::raft::{Core, Input, Output, Start};
use ticketing_raftlog::{
    BatchBuilder, DataDir, Durability, HardState, HardStateStore, Log, LogIndex, NodeId,
    PendingWrite, Term,
};

use crate::channels::flags::NodeSignals;
use crate::channels::messages::{FromConsensus, Lead, ToConsensus};
use crate::channels::{Doorbell, Receiver};
use crate::limits::{CONSENSUS_BYTES_WAITING, IDLE_MARK_MS, STATE_HASH_EVERY};
use crate::metrics::counters::ConsensusCounters;
use crate::runtime::Clock;
use crate::runtime::fatal::Fatal;

use super::Setup;
use super::cluster::Cluster;
use super::disk::Disk;
use super::dispatch::FanOut;
use super::jobs::Job;
use super::proposal_batch::Gathering;
use super::restore::Restore;
use super::shutdown::{HandOver, Stop};
use super::snapshots::Snapshots;
use super::tail::{Proposing, Tail};
use super::timing::Commits;

pub(super) struct Role {
    pub(super) clock: Clock,
    // The start of this loop iteration.
    pub(super) now_us: u64,
    pub(super) commits: Commits,
    pub(super) durability: Durability,
    pub(super) counters: Arc<ConsensusCounters>,
    pub(super) signals: Arc<NodeSignals>,
    pub(super) doorbell: Arc<Doorbell>,
    pub(super) from_shards: Receiver<ToConsensus>,
    pub(super) shards: usize,
    pub(super) node_id: NodeId,
    pub(super) core: Core,
    pub(super) outputs: Vec<Output>,
    pub(super) inputs: VecDeque<Input>,
    // The payload of the Raft message being processed.
    pub(super) received: Vec<u8>,
    // The records of the proposal being passed to the core.
    pub(super) proposing: Option<Proposing>,
    pub(super) accepted: bool,
    pub(super) log: Log,
    pub(super) tail: Tail,
    // The last index among the core's outputs handled so far. It may not be written yet.
    pub(super) last: LogIndex,
    // `None` while a helper thread is writing it.
    pub(super) store: Option<HardStateStore>,
    pub(super) second_slot: Option<Job>,
    // Keeps the data directory locked.
    pub(super) _folder: DataDir,
    pub(super) fan_out: FanOut,
    // Set while a snapshot is being loaded into the shards.
    pub(super) restore: Option<Restore>,
    pub(super) snapshots: Snapshots,
    pub(super) proposals: Gathering,
    pub(super) hard_state_due: Option<HardState>,
    // A batch that waits for a segment.
    pub(super) blocked: Option<BatchBuilder>,
    pub(super) job: Option<Job>,
    pub(super) spare_job: Option<Job>,
    // Whether an append is waiting for a new segment.
    pub(super) starved: bool,
    pub(super) spare_retry_ms: u64,
    pub(super) ahead_retry_ms: u64,
    // When segment allocation first failed on a full disk.
    pub(super) full_since_ms: Option<u64>,
    pub(super) full_told_ms: Option<u64>,
    pub(super) disk: Disk,
    // The write in progress, and whether it includes a sync.
    pub(super) writing: Option<(PendingWrite, bool)>,
    pub(super) buffer: Vec<u8>,
    pub(super) idle_since_ms: u64,
    // The current term, if this node is the leader.
    pub(super) leading: Option<Term>,
    pub(super) ready: bool,
    pub(super) reached: usize,
    // Shards that have reported idle in this round of the shutdown.
    pub(super) quiet: usize,
    pub(super) quiet_anew: bool,
    pub(super) stop: Stop,
    // Shards that have drained their proposals for the shutdown's leadership transfer.
    pub(super) drained: usize,
    pub(super) handed_over: bool,
    pub(super) hand_over: HandOver,
    // No majority agrees on the state hash, so proposals have stopped.
    pub(super) diverged: bool,
    // `None` in single mode.
    pub(super) cluster: Option<Cluster>,
}

impl Role {
    pub(super) fn new(setup: Setup) -> Self {
        // Earlier entries reach the shards through the snapshot.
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
        let cluster = setup
            .cluster
            .map(|cluster| Cluster::start_with(cluster, &core, snapshot, setup.log.reserve()));
        let mut fan_out = FanOut::new(setup.key_seed, setup.to_shards, first);
        if cluster.is_some() {
            fan_out.hash_every(STATE_HASH_EVERY);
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
            signals: setup.signals,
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
            // Direct writes bypass the page cache, so cache recent entries to avoid disk reads.
            tail: Tail::new(setup.durability == Durability::Sync),
            last: setup.last.0,
            store: Some(setup.hard_state_store),
            second_slot: None,
            _folder: setup.folder,
            fan_out,
            proposals: Gathering::default(),
            hard_state_due: None,
            blocked: None,
            job: None,
            spare_job: None,
            starved: false,
            spare_retry_ms: 0,
            ahead_retry_ms: 0,
            full_since_ms: None,
            full_told_ms: None,
            writing: None,
            buffer: Vec::new(),
            idle_since_ms: setup.clock.now_ms(),
            leading: None,
            ready: false,
            reached: 0,
            quiet: 0,
            quiet_anew: false,
            stop: Stop::Serving,
            drained: 0,
            handed_over: false,
            hand_over: HandOver::Due,
            diverged: false,
            cluster,
        }
    }

    /// Runs one loop iteration without blocking. Returns `true` once shutdown is complete.
    pub(super) fn turn(&mut self) -> bool {
        self.now_us = self.clock.now_us();
        let now_ms = self.now_us / 1_000;
        self.step(Input::Tick { now_ms });
        let appended = self.disk.take_done();
        let has_appended = appended.is_some();
        if let Some(appended) = appended {
            self.appended(appended);
        }
        self.take_in();
        self.ask_for_snapshot_again(now_ms);
        self.take_events(now_ms);
        self.hand_over(now_ms);
        self.hand_back_stale();
        if has_appended && self.cluster.is_none() && !self.proposals.is_empty() {
            // Defer the next append by one iteration, so that replies for the completed one go out
            // first.
            self.doorbell.ring();
        } else {
            self.next_work(now_ms);
        }
        if self.proposals.bytes < CONSENSUS_BYTES_WAITING && self.from_shards.depth() > 0 {
            // Backpressure left messages in the channel, and they will not ring the doorbell again.
            self.doorbell.ring();
        }
        self.want_spare(now_ms);
        match &mut self.restore {
            _ if self.stop == Stop::Ended => self.fan_out.unpark(),
            Some(restore) => restore.turn(&mut self.fan_out),
            None => {
                let fates = self.cluster.as_mut().map(|cluster| &mut cluster.fates);
                // A snapshot can cover only persisted entries. Do not apply unpersisted ones when a
                // snapshot is due or disk space is low: they would block it.
                let ahead = !self.snapshots.is_waiting(now_ms, &self.log)
                    && self.blocked.is_none()
                    && self.tail.has_room(&self.log);
                let from = (&self.log, &self.tail);
                // Truncate to match the shards' wrapping timestamps.
                self.fan_out.now_us = self.now_us as u32;
                self.fan_out.run(from, self.core.commit(), ahead, fates);
            }
        }
        let replayed = self.restore.is_none()
            && (self.cluster.is_some() || self.reached == self.shards && self.ready);
        // A concurrent segment allocation would take the reserve space released for the snapshot.
        let has_room_to_itself = !self.snapshots.is_pressed() || self.spare_job.is_none();
        if replayed && self.stop == Stop::Serving && has_room_to_itself {
            let persisted = self.core.persisted();
            self.snapshots
                .turn(now_ms, persisted, &self.log, &self.core, &mut self.fan_out);
        }
        self.pump_cluster(now_ms);
        self.publish_cluster(now_ms);
        let leads = self.leading.is_some();
        self.commits
            .committed(leads, self.core.commit(), self.now_us, &self.counters);
        self.publish();
        self.stop == Stop::Ended && !self.fan_out.is_parked() && !self.snapshots.is_busy()
    }

    /// When the loop must run again if no event arrives.
    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        let now_ms = self.clock.now_ms();
        // A full channel does not wake its sender when it drains, so poll.
        let lane_ms = self.fan_out.is_parked().then_some(now_ms + 1);
        let mark_due = self.log.needs_mark() && !self.starved;
        let mark_ms = (self.job.is_none() && !self.disk.is_busy() && mark_due)
            .then_some(self.idle_since_ms + IDLE_MARK_MS);
        let spare_ms = (self.spare_retry_ms > now_ms).then_some(self.spare_retry_ms);
        let ahead_ms = self.spare_ahead_ms();
        let snapshot_ms = self.snapshots.next_deadline_ms(now_ms);
        let received_ms = self.cluster.as_ref().and_then(|c| c.incoming.again_ms());
        // The core gets no ticks while the log is closing, so its overdue deadlines would cause a
        // busy loop.
        let is_ticking = self.cluster.is_some() && self.stop == Stop::Serving;
        let cluster_ms = is_ticking.then(|| self.core.next_deadline_ms());
        let disk_ms = [spare_ms, ahead_ms, snapshot_ms, received_ms];
        [lane_ms, mark_ms, cluster_ms]
            .into_iter()
            .chain(disk_ms)
            .flatten()
            .min()
    }

    /// Polls all disk work. Ready if any of it completed.
    pub(super) fn poll_jobs(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut any = Poll::Pending;
        if let Some(restore) = &mut self.restore
            && let Poll::Ready(all) = restore.poll_job(cx, &mut self.fan_out)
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

    fn take_in(&mut self) {
        // Leaving messages in the channel applies backpressure. During shutdown on a full disk,
        // drain it anyway to receive the shards' idle reports.
        let stuck_in_stop = self.blocked.is_some() && self.signals.stop_asked();
        while stuck_in_stop || self.proposals.bytes < CONSENSUS_BYTES_WAITING {
            match self.from_shards.try_recv() {
                // This happens only after the shutdown deadline, when no client is left to notify.
                Some(ToConsensus::Proposals { .. }) if self.stop != Stop::Serving => {}
                Some(ToConsensus::Proposals {
                    shard,
                    term,
                    proposals,
                    since_us,
                }) => self.proposals.add(shard, term, proposals, since_us),
                Some(ToConsensus::Reached { index }) => {
                    tracing::debug!(index = index.0, "a shard has reached the barrier");
                    if self.fan_out.barrier_sent() == Some(index) {
                        self.reached += 1;
                    }
                    self.become_ready();
                }
                Some(ToConsensus::Quiet { active }) => self.quiet(active),
                Some(ToConsensus::Drained) => self.drained += 1,
                Some(ToConsensus::Confirm { shard, request }) => self.confirm(shard, request),
                Some(ToConsensus::Orphan { key, token }) => self.ask_to_release(&key, token),
                Some(ToConsensus::StateSum { index, sum }) => self.state_sum(index, sum),
                Some(ToConsensus::Operator(slip)) => self.take_order(slip),
                Some(ToConsensus::PeerReleased { peer, number }) => {
                    self.tell_released(peer, number);
                }
                None => break,
            }
        }
    }

    /// Starts serving once every shard has reached this term's no-op.
    fn become_ready(&mut self) {
        let Some(term) = self.leading else {
            return;
        };
        if self.ready || self.reached < self.shards {
            return;
        }
        self.ready = true;
        self.fan_out
            .tell_all(|| FromConsensus::Lead(Lead::Ready(term)));
        self.tell_ready(term);
    }

    fn publish(&self) {
        let counters = &self.counters;
        counters.rounds.add(1);
        counters.last_index.set(self.core.last_index().0);
        counters.persisted_index.set(self.core.persisted().0);
        counters.commit_index.set(self.core.commit().0);
        for (counter, index) in counters.handed_to.iter().zip(self.fan_out.handed_to()) {
            counter.set(index.0);
        }
        counters.handed_index.set(self.fan_out.next().0 - 1);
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
