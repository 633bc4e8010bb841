//! Runs the Raft loop and shards of each simulated process, and performs the I/O they request.

use ticketing_raftlog::raft::Input;

use super::sim::{Event, NodeMessage, ProcessEvent, Sim};
use crate::host::{Job, Process, ReplicaInput};
use crate::node::messages::{Effect, Observation};
use crate::plan::{MS, SECOND};
use crate::world::events::Us;

impl Sim {
    pub(super) fn core_input(&mut self, node: usize, input: Input) {
        if let Some(process) = &mut self.hosts[node].process {
            process.replica_inbox.push_back(ReplicaInput::Core(input));
            self.wake_replica(node);
        }
    }

    pub(super) fn channel_delay_us(&mut self, node: usize) -> Us {
        let slow = self.hosts[node].slow_until_us > self.events.now_us();
        let max_us = if slow {
            40 * MS
        } else {
            self.plan.channel_delay_us
        };
        let max_us = if self.faults_stopped { 100 } else { max_us };
        self.channel_rng.range(1, max_us)
    }

    pub(super) fn wake_replica(&mut self, node: usize) {
        let delay_us = self.channel_rng.range(1, 60);
        let generation = self.hosts[node].generation;
        if let Some(process) = &mut self.hosts[node].process
            && !process.replica_due
        {
            process.replica_due = true;
            self.events.after(
                delay_us,
                Event::Process(node, generation, ProcessEvent::Replica),
            );
        }
    }

    pub(super) fn wake_shard(&mut self, node: usize, shard: usize) {
        let generation = self.hosts[node].generation;
        let due = self.hosts[node]
            .process
            .as_ref()
            .is_some_and(|p| p.shard_due[shard]);
        if due {
            return;
        }
        let delay_us = self.channel_delay_us(node);
        if let Some(process) = &mut self.hosts[node].process {
            process.shard_due[shard] = true;
            self.events.after(
                delay_us,
                Event::Process(node, generation, ProcessEvent::Shard(shard)),
            );
        }
    }

    pub(super) fn handle_process_event(&mut self, node: usize, event: ProcessEvent) {
        match event {
            ProcessEvent::Replica => self.run_replica(node),
            ProcessEvent::Shard(shard) => self.run_shard(node, shard),
            ProcessEvent::Disk => self.disk_done(node),
            ProcessEvent::SnapshotSaved(file, installed) => {
                self.save_snapshot(node, file, installed)
            }
            ProcessEvent::SnapshotFailed(file, installed) => {
                if let Some(process) = &mut self.hosts[node].process {
                    process
                        .replica_inbox
                        .push_back(ReplicaInput::SnapshotFailed(file, installed));
                }
                self.wake_replica(node);
            }
            ProcessEvent::ChunkNotStored => {
                if let Some(process) = &mut self.hosts[node].process {
                    process.replica_inbox.push_back(ReplicaInput::RetrySnapshot);
                }
                self.wake_replica(node);
            }
            ProcessEvent::Spare => self.make_spare(node),
            ProcessEvent::Mark => {
                if let Some(process) = &mut self.hosts[node].process
                    && process.jobs.is_empty()
                    && process.active_job.is_none()
                {
                    let epoch = process.replica.core().epoch();
                    process.log.mark_if_needed(epoch);
                    self.take_writes(node);
                }
            }
            ProcessEvent::Open => {
                if let Some(process) = &mut self.hosts[node].process {
                    process.opening = false;
                }
                self.open_client_port(node);
            }
            ProcessEvent::FitToLead => self.mark_fit(node),
            ProcessEvent::Stop => {
                self.trace(|| format!("node {node} begins graceful shutdown"));
                let mut effects = Vec::new();
                if let Some(process) = &mut self.hosts[node].process {
                    process.stopping = true;
                    process.replica.stop(&mut process.log, &mut effects);
                }
                self.execute(node, effects);
                let generation = self.hosts[node].generation;
                self.events.after(
                    5 * SECOND,
                    Event::Process(node, generation, ProcessEvent::End),
                );
            }
            ProcessEvent::End => {
                self.end_process(node, false);
                self.restart_later(node);
            }
        }
    }

    pub(super) fn restart_later(&mut self, node: usize) {
        let delay_us = if self.faults_stopped {
            100 * MS
        } else {
            self.rng.range(1, 3_000) * MS
        };
        self.events.after(delay_us, Event::Start(node));
    }

    pub(super) fn run_replica(&mut self, node: usize) {
        let now_us = self.events.now_us();
        let now_ms = self.now_ms(node);
        self.event_log.record(&[5, node as u64, now_us]);
        let ids = self.ids.clone();
        let mut effects = Vec::new();
        let Some(process) = &mut self.hosts[node].process else {
            return;
        };
        process.replica_due = false;
        let timer_us = &mut process.timers_us[process.shards.len()];
        if *timer_us <= now_us {
            *timer_us = Us::MAX;
        }
        let Process { replica, log, .. } = process;
        replica.input(Input::Tick { now_ms }, log, &mut effects);
        while let Some(item) = process.replica_inbox.pop_front() {
            let Process { replica, log, .. } = process;
            match item {
                ReplicaInput::Shard(message) => replica.handle(message, &ids, log, &mut effects),
                ReplicaInput::Frame(from, frame) => {
                    replica.frame(ids[from], from as u32, frame, log, &mut effects);
                }
                ReplicaInput::Core(input) => replica.input(input, log, &mut effects),
                ReplicaInput::SnapshotSaved(file, installed) => {
                    replica.snapshot_saved(file, installed, log, &mut effects);
                }
                ReplicaInput::RetrySnapshot => replica.retry_snapshot(log, &mut effects),
                ReplicaInput::SnapshotFailed(file, installed) => {
                    replica.snapshot_failed(&file, installed, log, &mut effects);
                }
            }
            // Stop and execute the effects now: the checkers must see the log before the next input
            // changes it.
            if !effects.is_empty() {
                break;
            }
        }
        let more = !process.replica_inbox.is_empty();
        self.execute(node, effects);
        self.open_client_port(node);
        if more {
            self.wake_replica(node);
        }
        self.arm_replica_timer(node);
    }

    pub(super) fn arm_replica_timer(&mut self, node: usize) {
        let now_us = self.events.now_us();
        let host = &mut self.hosts[node];
        let generation = host.generation;
        let Some(process) = &mut host.process else {
            return;
        };
        let deadline_ms = process.replica.core().next_deadline_ms();
        let timer_index = process.shards.len();
        if deadline_ms == u64::MAX {
            return;
        }
        let at_us = host.clock.when_us(now_us, deadline_ms).max(now_us + 100);
        if at_us < process.timers_us[timer_index] {
            process.timers_us[timer_index] = at_us;
            self.events.at(
                at_us,
                Event::Process(node, generation, ProcessEvent::Replica),
            );
        }
    }

    pub(super) fn run_shard(&mut self, node: usize, shard: usize) {
        let now_us = self.events.now_us();
        let now_ms = self.now_ms(node);
        self.event_log
            .record(&[6, node as u64, shard as u64, now_us]);
        let mut effects = Vec::new();
        let Some(process) = &mut self.hosts[node].process else {
            return;
        };
        process.shard_due[shard] = false;
        if process.timers_us[shard] <= now_us {
            process.timers_us[shard] = Us::MAX;
        }
        while let Some(message) = process.shard_inbox[shard].pop_front() {
            process.shards[shard].handle(now_ms, message, &mut effects);
        }
        process.shards[shard].advance(now_ms, &mut effects);
        self.execute(node, effects);
        let host = &mut self.hosts[node];
        let generation = host.generation;
        let Some(process) = &mut host.process else {
            return;
        };
        if let Some(deadline_ms) = process.shards[shard].next_deadline_ms() {
            let at_us = host.clock.when_us(now_us, deadline_ms).max(now_us + 100);
            if at_us < process.timers_us[shard] {
                process.timers_us[shard] = at_us;
                self.events.at(
                    at_us,
                    Event::Process(node, generation, ProcessEvent::Shard(shard)),
                );
            }
        }
    }

    pub(super) fn execute(&mut self, node: usize, effects: Vec<Effect>) {
        for effect in effects {
            if self.hosts[node].process.is_none() {
                return;
            }
            match effect {
                Effect::ToShard(to, message) => {
                    let to = usize::from(to);
                    if let Some(process) = &mut self.hosts[node].process {
                        process.shard_inbox[to].push_back(message);
                    }
                    self.wake_shard(node, to);
                }
                Effect::ToReplica(message) => {
                    if let Some(process) = &mut self.hosts[node].process {
                        process
                            .replica_inbox
                            .push_back(ReplicaInput::Shard(message));
                    }
                    self.wake_replica(node);
                }
                Effect::Reply(connection, reply) => {
                    self.send_to_client(connection, NodeMessage::Reply(reply));
                }
                Effect::Close(connection) => {
                    self.send_to_client(connection, NodeMessage::Closed);
                }
                Effect::Send(to, frame) => {
                    if let Some(to) = self.ids.iter().position(|id| *id == to) {
                        self.send_frame(node, to, frame);
                    }
                }
                Effect::PersistHardState(hard) => {
                    if let Some(process) = &mut self.hosts[node].process {
                        process.jobs.push_back(Job::Hard(hard));
                    }
                }
                Effect::SaveSnapshot(file, installed) => {
                    let delay_us = self.disk_rng.range(500, 50_000);
                    let generation = self.hosts[node].generation;
                    let saved = ProcessEvent::SnapshotSaved(file, installed);
                    self.events
                        .after(delay_us, Event::Process(node, generation, saved));
                }
                Effect::ChunkNotStored => self.retry_snapshot_transfer_later(node),
                Effect::Stopped => {
                    let generation = self.hosts[node].generation;
                    let silent_us = self.rng.range(1, 250) * MS;
                    self.events.after(
                        silent_us,
                        Event::Process(node, generation, ProcessEvent::End),
                    );
                }
                Effect::Replaced => self.retire(node),
                Effect::Observation(observation) => self.observe(node, &observation),
            }
        }
        self.take_writes(node);
    }

    pub(super) fn observe(&mut self, node: usize, observation: &Observation) {
        let now_us = self.events.now_us();
        self.observe_for_scenario(node, observation);
        match observation {
            Observation::Role { role, term, leader } => {
                if leader.is_some() {
                    self.leader_discovered(node);
                }
                let leader = leader.and_then(|leader| self.ids.iter().position(|id| *id == leader));
                self.event_log
                    .record(&[7, node as u64, term.0, *role as u64]);
                self.trace(|| {
                    let of = leader
                        .map_or_else(String::new, |leader| format!(", leader is node {leader}"));
                    format!("node {node} in term {term}: {role:?}{of}")
                });
            }
            Observation::Ready(term) => {
                self.trace(|| {
                    format!("node {node} is ready to serve clients as leader of term {term}")
                });
            }
            Observation::Truncated(from) => {
                self.trace(|| format!("node {node} truncates its log from {from}"));
            }
            Observation::ResetTo(last) => {
                self.trace(|| {
                    format!(
                        "node {node} resets its log to the snapshot at index {}",
                        last.index
                    )
                });
            }
            Observation::StateHash(index, sum) => {
                self.event_log
                    .record(&[8, node as u64, index.0, *sum as u64]);
            }
            Observation::Committed(index) => {
                self.trace(|| format!("node {node} advances its commit index to {index}"));
            }
            Observation::Applied(index, applied) => {
                self.event_log.record(&[9, node as u64, index.0]);
                self.trace(|| format!("node {node} applies {index}: {applied:?}"));
            }
            Observation::Replied { origin, verdict } => {
                self.trace(|| {
                    let (conn, id) = (origin.connection, origin.request_id);
                    format!("node {node} replies to request {id} on connection {conn}: {verdict:?}")
                });
            }
            Observation::ConfigCommitted { before, now } => {
                self.config_committed(node, before, now)
            }
            Observation::ChangeRefused(change, reason) => {
                self.trace(|| format!("node {node} refuses {change:?}: {reason:?}"));
                self.operator.refused(*reason);
            }
            _ => {}
        }
        let kind = self.wrong_dirs.kind_of(node);
        if let Some(kind) = kind {
            return self
                .checkers
                .observe_wrong_dir(now_us, node, observation, kind);
        }
        let Some(process) = &self.hosts[node].process else {
            return;
        };
        let now_ms = self.hosts[node].clock.local_ms(now_us);
        self.checkers
            .observe(now_us, now_ms, node, process, observation);
    }
}
