//! Builds log batches, schedules disk work and handles its completion.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use ticketing_raftlog::raft::{Input, Role as RaftRole};
use ticketing_raftlog::{
    BatchBuilder, Durability, HardStateStore, LogIndex, NeedSegment, PendingWrite,
};

use crate::channels::messages::FromReplica;
use crate::limits::{
    FULL_REMINDER_MS, IDLE_MARK_MS, PROPOSALS_AHEAD, SPARE_RETRY_MS, SPARES_AHEAD_IDLE_MS,
    SPARES_AHEAD_RETRY_MS,
};
use crate::locks::ProposalOutcome;
use crate::runtime;

use super::disk::{Append, Appended};
use super::jobs::{self, Done, Job};
use super::proposal_batch::{Filled, ProposalQueue};
use super::shutdown::ShutdownPhase;
use super::state::Replica;
use super::tail::{Entries, Proposing};
use crate::disk::{exit_on_disk_error, is_full};

/// Bounds the appends per loop iteration when they complete synchronously (memory durability).
const APPENDS_PER_TURN: usize = 8;

impl Replica {
    /// Starts pending disk operations until one is in progress or none remain.
    pub(super) fn next_work(&mut self, now_ms: u64) {
        let mut appends = 0;
        while self.job.is_none() && !self.disk.is_busy() && appends < APPENDS_PER_TURN {
            appends += 1;
            match self.next_job(now_ms) {
                Some(job) => self.job = Some(job),
                None if self.is_idle() || self.blocked.is_some() || self.waits_for_store() => {
                    return;
                }
                None => {}
            }
        }
        if self.job.is_none() && self.disk.is_busy() {
            self.propose_ahead();
        }
        if self.job.is_none() && !self.disk.is_busy() {
            // Leave the remaining appends to the next loop iteration, so that committed entries
            // reach the shards first.
            self.doorbell.ring();
        }
    }

    /// Whether there is nothing that can be appended now.
    fn is_idle(&self) -> bool {
        let may_propose = self.leading.is_some() && !self.diverged;
        self.tail.is_empty() && (self.proposals.is_empty() || !may_propose)
    }

    /// Whether the next disk job needs the state file while a background write is still using it.
    fn waits_for_store(&self) -> bool {
        let needed = self.hard_state_due.is_some()
            || self.ceiling_due().is_some()
            || self.stop != ShutdownPhase::Serving;
        self.store.is_none() && needed
    }

    /// With memory durability, log indexes must stay below a limit stored on disk. Returns the new
    /// limit if it must be raised before the next append.
    fn ceiling_due(&self) -> Option<LogIndex> {
        self.log
            .ceiling_due(self.tail.pending_reset().map(LogIndex::next))
    }

    fn next_job(&mut self, now_ms: u64) -> Option<Job> {
        if self.waits_for_store() {
            return None;
        }
        if let Some(state) = self.hard_state_due.take() {
            let store = self.take_store();
            return Some(jobs::hard_state(store, state));
        }
        if let Some(ceiling) = self.ceiling_due() {
            let store = self.take_store();
            return Some(jobs::ceiling(store, ceiling));
        }
        if self.stop == ShutdownPhase::Closing && !self.log.has_spare() {
            // At shutdown, drop a batch that is waiting for disk space. This is safe because the
            // batch was never written and all clients have disconnected.
            if let Some(batch) = self.blocked.take() {
                tracing::warn!(
                    entries = batch.entries(),
                    "shutting down with unwritten entries because the disk is full"
                );
                self.proposals = ProposalQueue::default();
                // Also drop the entries queued after that batch, or they would get the wrong log
                // indexes.
                self.tail.discard();
                return self.close();
            }
        }
        if let Some(mut batch) = self.blocked.take().or_else(|| self.build_batch()) {
            batch.set_time(runtime::unix_ms());
            let sealed = self.log.finish(batch);
            self.write(sealed, self.durability);
            return None;
        }
        if self.stop != ShutdownPhase::Serving {
            return self.close();
        }
        if self.log.needs_mark() && !self.starved && now_ms >= self.idle_since_ms + IDLE_MARK_MS {
            let mark = self.log.mark(Vec::new());
            self.write(mark, self.durability);
        }
        None
    }

    /// Builds the next batch from entries that Raft has already appended, or else from new
    /// proposals.
    fn build_batch(&mut self) -> Option<BatchBuilder> {
        if let Some(batch) = self.tail.next_batch(&self.log, &mut self.buffer) {
            return Some(batch);
        }
        if self.proposals.is_empty() || self.core.role() != RaftRole::Leader || self.diverged {
            return None;
        }
        let term = self.core.term();
        let mut batch = self.log.begin(std::mem::take(&mut self.buffer));
        let filled = self.proposals.fill(&mut batch, term);
        if batch.is_empty() {
            return None;
        }
        let count = batch.entries();
        // Copy the records only if replication or the entry cache needs them. Otherwise shards read
        // them from the mapped segment.
        let is_read = self.cluster.is_some() || self.tail.keeps_recent();
        self.proposing = is_read.then(|| {
            Proposing::Batch(Entries {
                first: batch.first_index(),
                count,
                records: Bytes::copy_from_slice(batch.record_bytes()),
            })
        });
        self.accepted = false;
        self.step(Input::Propose {
            count,
            bytes: batch.byte_len() as u64,
        });
        if !self.accepted {
            // Raft refused because of its in-flight limit or a leadership transfer. The proposals
            // stay queued.
            self.proposing = None;
            return None;
        }
        self.taken(filled);
        Some(batch)
    }

    /// Replicates new proposals while the local disk is busy. Followers can commit them without the
    /// leader's write (Raft dissertation, section 10.2.1).
    fn propose_ahead(&mut self) {
        while self.cluster.is_some()
            && self.core.role() == RaftRole::Leader
            && !self.diverged
            && self.blocked.is_none()
            && self.tail.len() < PROPOSALS_AHEAD
            && !self.proposals.is_empty()
        {
            let term = self.core.term();
            let (records, count, filled) = self.proposals.encode(self.last.next(), term);
            if count == 0 {
                return;
            }
            let bytes = records.len() as u64;
            self.proposing = Some(Proposing::Ahead(Entries {
                first: self.last.next(),
                count,
                records: records.into(),
            }));
            self.accepted = false;
            self.step(Input::Propose { count, bytes });
            self.proposing = None;
            if !self.accepted {
                return;
            }
            self.taken(filled);
        }
    }

    /// Removes proposals that Raft has accepted from the queue, and starts timing their commit.
    fn taken(&mut self, filled: Filled) {
        self.commits.proposed(self.last, self.now_us);
        // The cast wraps on purpose: the shards' timestamps are also wrapping `u32` microseconds.
        let now_us = self.now_us as u32;
        self.proposals
            .taken(filled, now_us, &self.counters.queue_us);
    }

    /// Reports queued proposals from an earlier term to their shards as dropped.
    pub(super) fn drop_stale_proposals(&mut self) {
        if self.proposals.is_empty() {
            return;
        }
        for (shard, stale) in self.proposals.drop_stale(self.leading) {
            let commands = stale.payloads().map(<[u8]>::to_vec).collect();
            self.dispatcher.send_to(
                shard,
                FromReplica::Dropped {
                    commands,
                    outcome: ProposalOutcome::Dropped,
                },
            );
        }
    }

    pub(super) fn write(
        &mut self,
        sealed: Result<PendingWrite, NeedSegment>,
        durability: Durability,
    ) {
        match sealed {
            Ok(mut write) => {
                let sync = durability == Durability::Sync;
                let done = self.disk.append(Append {
                    segment: Arc::clone(&write.segment),
                    offset: write.offset,
                    bytes: std::mem::take(&mut write.bytes),
                    sync,
                });
                self.writing = Some((write, sync));
                if let Some(appended) = done {
                    self.appended(appended);
                }
            }
            Err(NeedSegment { batch }) => {
                self.starved = true;
                self.disk.close_segment();
                if let Some(index) = self.tail.pending_reset() {
                    self.log.discard_if_superseded(index);
                }
                // Keep the batch until a segment is available, unless it is empty. An empty batch
                // only records how far the log is synced, and is recreated later.
                self.blocked = (!batch.is_empty()).then_some(batch);
            }
        }
    }

    pub(super) fn take_store(&mut self) -> HardStateStore {
        match self.store.take() {
            Some(store) => store,
            None => unreachable!("only one disk job may use the Raft state file at a time"),
        }
    }

    pub(super) fn appended(&mut self, appended: Appended) {
        exit_on_disk_error(appended.result, "appending to the log");
        let Some((write, synced)) = self.writing.take() else {
            unreachable!("an append completed without being started");
        };
        self.buffer = appended.bytes;
        self.log.written(&write);
        if synced {
            self.log.synced(write.position_end);
            self.counters.syncs.add(1);
        }
        let bytes = u64::from(write.position_end.offset()) - write.offset;
        self.snapshots.appended(bytes, u64::from(write.entries));
        self.counters.batches.add(1);
        self.counters.commands.add(u64::from(write.entries));
        self.counters.append_us.record(appended.elapsed_us);
        let epoch = self.tail.written();
        if write.entries > 0 {
            self.counters.batch_entries.record(write.entries.into());
            self.idle_since_ms = self.clock.now_ms();
            self.step(Input::Persisted {
                epoch,
                up_to: write.last_index,
            });
        }
    }

    pub(super) fn done(&mut self, done: Done) {
        match done {
            Done::HardState {
                store,
                state,
                result,
            } => {
                exit_on_disk_error(result, "persisting term and vote");
                self.second_slot = Some(jobs::second_slot(store));
                self.step(Input::HardStatePersisted(state));
            }
            Done::SecondSlot { store, result } => {
                exit_on_disk_error(result, "persisting the second copy of term and vote");
                self.store = Some(store);
            }
            Done::Ceiling {
                store,
                ceiling,
                result,
            } => {
                exit_on_disk_error(result, "persisting the upper bound on log indexes");
                self.store = Some(store);
                self.log.ceiling_raised(ceiling);
            }
            Done::AllSynced(result) => {
                exit_on_disk_error(result, "syncing the log");
                self.log.synced(self.log.written_end());
            }
            Done::CleanStop { store, result } => {
                exit_on_disk_error(result, "recording the clean shutdown");
                self.store = Some(store);
            }
            Done::Spare(Ok(segment)) => {
                self.log.add_spare(segment);
                self.starved = false;
                if let Some(since_ms) = self.full_since_ms.take() {
                    self.step(Input::DiskSpace { has_space: true });
                    self.update_admission();
                    if self
                        .full_warned_ms
                        .is_some_and(|warned_ms| warned_ms >= since_ms)
                    {
                        tracing::warn!("disk space is available again; accepting acquires");
                    }
                }
            }
            Done::Spare(Err(error)) if is_full(&error) => {
                self.log.spare_failed();
                self.snapshots.on_disk_full();
                let now_ms = self.clock.now_ms();
                self.spare_retry_ms = now_ms + SPARE_RETRY_MS;
                self.disk_full(now_ms, &error);
            }
            Done::SpareAhead(Ok(segment)) => self.done(Done::Spare(Ok(segment))),
            Done::SpareAhead(Err(error)) if is_full(&error) => {
                self.log.spare_failed();
                self.ahead_retry_ms = self.clock.now_ms() + SPARES_AHEAD_RETRY_MS;
            }
            Done::Spare(Err(error)) | Done::SpareAhead(Err(error)) => {
                exit_on_disk_error(Err(error), "creating a log segment");
            }
        }
    }

    /// Rejects new acquires, so that the rest of the current segment is left for releases, expiries
    /// and existing waiters.
    fn disk_full(&mut self, now_ms: u64, error: &io::Error) {
        let since_ms = *self.full_since_ms.get_or_insert(now_ms);
        self.step(Input::DiskSpace { has_space: false });
        self.update_admission();
        // Rate-limit the warning even if space was freed in between: the disk may fill up again
        // after each snapshot.
        let warned_ms = self.full_warned_ms;
        if warned_ms.is_none_or(|warned_ms| now_ms >= warned_ms + FULL_REMINDER_MS) {
            self.full_warned_ms = Some(now_ms);
            tracing::warn!(
                full_ms = now_ms - since_ms,
                "cannot allocate a log segment ({error}); acquires get Busy while releases and \
                 expiries continue; free some space in the data directory's file system"
            );
        }
    }

    /// Updates the flag that makes the shards reject acquires.
    pub(super) fn update_admission(&self) {
        let has_space = self.full_since_ms.is_none()
            && (self.cluster.is_none() || self.core.quorum_has_space())
            && !self.diverged;
        self.flags.set_log_full(!has_space);
    }

    pub(super) fn want_spare(&mut self, now_ms: u64) {
        if self.spare_job.is_some() {
            return;
        }
        if now_ms >= self.spare_retry_ms
            && !self.snapshots.is_freeing_space()
            && let Some(spec) = self.log.wants_spare()
        {
            // The reserved disk space is meant for a snapshot. Use it for a log segment only if
            // appends are blocked and taking a snapshot cannot free any space.
            let no_snapshot = !self.ready && self.cluster.is_none()
                || self.snapshots.cannot_free_space(&self.log)
                || self.tail.is_resetting();
            let needs_space = spec.reuse.is_none();
            let use_reserve =
                needs_space && self.starved && self.full_since_ms.is_some() && no_snapshot;
            self.spare_job = Some(jobs::spare(spec, self.log.reserve(), use_reserve));
        } else if self.spare_ahead_ms().is_some_and(|at_ms| now_ms >= at_ms)
            && let Some(spec) = self.log.wants_spare_ahead()
        {
            self.spare_job = Some(jobs::spare_ahead(spec, self.log.reserve()));
        }
    }

    /// When to preallocate another segment, or `None` if none is wanted now.
    pub(super) fn spare_ahead_ms(&self) -> Option<u64> {
        let has_time = self.spare_job.is_none()
            && self.stop == ShutdownPhase::Serving
            && self.restore.is_none()
            && self.full_since_ms.is_none()
            && !self.snapshots.is_disk_full();
        let idle_ms = self.idle_since_ms + SPARES_AHEAD_IDLE_MS;
        (has_time && self.log.could_use_spare_ahead()).then(|| idle_ms.max(self.ahead_retry_ms))
    }
}
