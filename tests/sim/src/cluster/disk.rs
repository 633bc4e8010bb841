//! Schedules disk operations and delivers their completions.

use ticketing_raftlog::raft::Input;

use super::sim::{Event, IDLE_MARK_US, ProcessEvent, Sim};
use crate::host::{ActiveJob, DiskBug, Host, Job, ReplicaInput, SyncedBatch};
use crate::memlog::Write;
use crate::node::messages::SnapshotFile;
use crate::plan::MS;
use crate::world::events::Us;

/// Maximum time to preallocate the next log segment.
const SPARE_US: Us = 20 * MS;
const SPARE_RETRY_US: Us = ticketing::limits::SPARE_RETRY_MS * MS;
const SNAPSHOT_RETRY_US: Us = ticketing::limits::SNAPSHOT_RETRY_MS * MS;
/// The size of a snapshot's header and padding.
const SNAPSHOT_BYTES: u64 = 3 * 4096;

impl Sim {
    pub(super) fn take_writes(&mut self, node: usize) {
        if let Some(process) = &mut self.hosts[node].process {
            while let Some(write) = process.log.take_write() {
                process.jobs.push_back(Job::Write(write));
            }
        }
        self.schedule_spare(node);
        self.start_disk_job(node);
    }

    fn schedule_spare(&mut self, node: usize) {
        let delay_us = self.disk_rng.range(200, SPARE_US);
        let Host {
            process,
            generation,
            ..
        } = &mut self.hosts[node];
        if let Some(process) = process
            && process.log.wants_spare()
            && !process.spare_due
        {
            process.spare_due = true;
            self.events.after(
                delay_us,
                Event::Process(node, *generation, ProcessEvent::Spare),
            );
        }
    }

    /// Preallocates the next log segment. On a full disk, the node refuses acquires and takes a
    /// snapshot to free space.
    pub(super) fn make_spare(&mut self, node: usize) {
        let Host {
            process,
            disk,
            generation,
            ..
        } = &mut self.hosts[node];
        let Some(process) = process else {
            return;
        };
        let allocated = process.log.make_spare(disk).is_ok();
        process.spare_due = !allocated;
        let mut effects = Vec::new();
        if allocated {
            disk.hold_reserve();
            self.events.after(
                IDLE_MARK_US,
                Event::Process(node, *generation, ProcessEvent::Mark),
            );
        } else {
            self.events.after(
                SPARE_RETRY_US,
                Event::Process(node, *generation, ProcessEvent::Spare),
            );
            if process.log.could_recycle() {
                process
                    .replica
                    .snapshot_to_free_space(&mut process.log, &mut effects);
            }
        }
        let changed = process.full == allocated;
        process.full = !allocated;
        if changed {
            self.event_log
                .record(&[14, node as u64, u64::from(allocated)]);
            let state = if allocated {
                "has free space again"
            } else {
                "is full"
            };
            self.trace(|| format!("the disk of node {node} {state}"));
            self.core_input(
                node,
                Input::DiskSpace {
                    has_space: allocated,
                },
            );
        }
        self.execute(node, effects);
    }

    /// Writes a snapshot. `installed` means that it came from the leader. On a full disk, reports
    /// the failure after a delay.
    pub(super) fn save_snapshot(&mut self, node: usize, file: SnapshotFile, installed: bool) {
        let host = &mut self.hosts[node];
        let Some(process) = &mut host.process else {
            return;
        };
        let bytes = SNAPSHOT_BYTES + file.locks.len() as u64;
        // Reserved disk space may be used if the disk is full or the snapshot came from the leader.
        let may_use_reserve = process.full || installed;
        if host.disk.save_snapshot(bytes, may_use_reserve).is_err() {
            self.trace(|| format!("node {node} has no disk space for a snapshot"));
            let generation = self.hosts[node].generation;
            let retry = ProcessEvent::SnapshotFailed(file, installed);
            self.events
                .after(SNAPSHOT_RETRY_US, Event::Process(node, generation, retry));
            return;
        }
        if installed {
            host.installing = Some(file.clone());
        } else {
            host.snapshot = Some(file.clone());
        }
        process
            .replica_inbox
            .push_back(ReplicaInput::SnapshotSaved(file, installed));
        self.wake_replica(node);
    }

    pub(super) fn retry_snapshot_transfer_later(&mut self, node: usize) {
        self.trace(|| format!("node {node} has no disk space for the leader's snapshot"));
        let generation = self.hosts[node].generation;
        self.events.after(
            SNAPSHOT_RETRY_US,
            Event::Process(node, generation, ProcessEvent::ChunkNotStored),
        );
    }

    pub(super) fn start_disk_job(&mut self, node: usize) {
        let now_us = self.events.now_us();
        let syncs_nothing = self.setup.disk_bug == Some(DiskBug::SyncsNothing);
        let Host {
            process,
            disk,
            generation,
            hung_until_us,
            ..
        } = &mut self.hosts[node];
        let Some(process) = process
            .as_mut()
            .filter(|process| process.active_job.is_none())
        else {
            return;
        };
        let active_job = match process.jobs.pop_front() {
            None => return,
            Some(Job::Hard(hard)) => ActiveJob::Hard(hard),
            Some(Job::Write(write)) => {
                let mut reported = Vec::new();
                let mut write_one = |write: Write| {
                    disk.write(write.segment_id, write.offset, &write.bytes);
                    process.log.written(&write.summary);
                    reported.push(SyncedBatch {
                        summary: write.summary,
                        epoch: write.epoch,
                        up_to: write.up_to,
                        reset: write.reset,
                    });
                };
                write_one(write);
                while let Some(Job::Write(_)) = process.jobs.front() {
                    if let Some(Job::Write(write)) = process.jobs.pop_front() {
                        write_one(write);
                    }
                }
                let sync = if syncs_nothing {
                    crate::world::disk::Sync::default()
                } else {
                    disk.begin_sync()
                };
                ActiveJob::Sync(sync, reported)
            }
        };
        process.active_job = Some(active_job);
        let (low, high) = self.plan.sync_us;
        let mut done_us = now_us + self.disk_rng.range(low, high);
        if *hung_until_us > now_us {
            done_us = done_us.max(*hung_until_us);
        }
        self.events.at(
            done_us,
            Event::Process(node, *generation, ProcessEvent::Disk),
        );
    }

    pub(super) fn disk_done(&mut self, node: usize) {
        let now_us = self.events.now_us();
        self.event_log.record(&[10, node as u64, now_us]);
        let has_wrong_dir = self.wrong_dirs.kind_of(node).is_some();
        let host = &mut self.hosts[node];
        let Some(process) = &mut host.process else {
            return;
        };
        let mut resets = Vec::new();
        match process.active_job.take() {
            Some(ActiveJob::Hard(hard)) => {
                host.hard = hard;
                process
                    .replica_inbox
                    .push_back(ReplicaInput::Core(Input::HardStatePersisted(hard)));
                if !has_wrong_dir {
                    self.checkers.hard_state(node, hard);
                }
            }
            Some(ActiveJob::Sync(sync, reported)) => {
                host.disk.end_sync(&sync);
                for (at, batch) in reported.iter().enumerate() {
                    let position = batch.summary.position;
                    let on_disk = host.disk.is_durable(
                        position.segment_id(),
                        position.offset(),
                        batch.summary.end().offset(),
                    );
                    if !has_wrong_dir && on_disk && batch.epoch == process.replica.core().epoch() {
                        self.checkers.synced(node, batch.up_to);
                    }
                    process.log.synced(batch.summary.end());
                    resets.extend(batch.reset);
                    let last_of_epoch = reported
                        .get(at + 1)
                        .is_none_or(|next| next.epoch != batch.epoch);
                    if last_of_epoch {
                        let input = Input::Persisted {
                            epoch: batch.epoch,
                            up_to: batch.up_to,
                        };
                        process.replica_inbox.push_back(ReplicaInput::Core(input));
                    }
                }
                let generation = host.generation;
                self.events.after(
                    IDLE_MARK_US,
                    Event::Process(node, generation, ProcessEvent::Mark),
                );
            }
            None => {}
        }
        for index in resets {
            self.hosts[node].reset_is_durable(index);
        }
        self.wake_replica(node);
        self.start_disk_job(node);
    }
}
