//! Starts and ends processes, and schedules their executors.
//!
//! As in production, an executor runs only when its doorbell rings, a socket is ready or its
//! deadline passes. A missing wake-up therefore shows as a missed deadline or a hang.

use std::task::{Context, Waker};

use ticketing_core::fatal::{Fatal, FatalError};

use super::sim::{Event, Sim};
use super::transport::{Endpoint, Packet};
use crate::host::{Process, Status};
use crate::plan::{Fault, MS, SECOND};
use crate::world::events::Us;

/// An executor is in a busy loop once this many consecutive turns have not moved its deadline into
/// the future.
const OVERDUE_TURNS_MAX: u32 = 200;

impl Sim {
    pub fn start(&mut self, host: usize) {
        if self.hosts[host].process.is_some() || self.hosts[host].status != Status::InService {
            return;
        }
        self.trace(|| format!("node {host} starts"));
        let (now_us, is_genuine) = (self.now_us(), self.wrong_dirs.kind_of(host).is_none());
        let fails = self.plan.faults.contains(&Fault::DiskError)
            && !self.faults_stopped()
            && self.rng.chance(200);
        let machine = &mut self.hosts[host];
        machine.disk_fails = fails;
        machine.disk.fail_after(fails.then(|| self.rng.below(150)));
        let started = machine.start(host, now_us, &self.plan, &mut self.rng);
        machine.has_run |= started.is_ok();
        if let Some(process) = &mut machine.process {
            // The first call starts the recording.
            process.replica.take_raft_events();
        }
        self.resend_held();
        match (started, &self.hosts[host].process) {
            (Ok(hard_state), Some(process)) if is_genuine => {
                self.checkers.started(host, hard_state, process)
            }
            (Ok(_), _) => {}
            (Err(error), _) => self.exit(host, &error),
        }
        self.schedule(host);
    }

    /// Handles a fatal error as a service manager would, and checks that a fault explains it.
    pub fn exit(&mut self, host: usize, error: &FatalError) {
        self.trace(|| format!("node {host} exits: {error}"));
        self.end_process(host, false);
        let machine = &mut self.hosts[host];
        match error.kind {
            _ if self.wrong_dirs.kind_of(host).is_some() => {
                self.checkers.reached("exits on a wrong data directory")
            }
            Fatal::Replaced if !self.checkers.is_member(host) => {
                machine.status = Status::Retired;
                self.checkers.reached("exits after replacement");
            }
            Fatal::Disk | Fatal::DataDir if machine.disk_fails => {
                self.checkers.reached("exits on an I/O error");
                self.restart_later(host);
            }
            // Only the first start on a data directory needs free space.
            Fatal::DataDir if error.message.contains("incarnation: No space") => {
                self.restart_later(host)
            }
            Fatal::Disk | Fatal::DataDir
                if !machine.has_run && error.message.contains("No space") =>
            {
                self.restart_later(host)
            }
            // So does a single node's recovery from a dropped write, if its last segment is full.
            Fatal::Disk | Fatal::DataDir
                if self.plan.nodes == 1
                    && error.message.contains("No space")
                    && ["skipping the numbers", "recover the log"]
                        .iter()
                        .any(|step| error.message.contains(step)) =>
            {
                self.restart_later(host)
            }
            // Without its identity, a directory looks uninitialized.
            Fatal::DataDir if self.checkers.corruption.is_rotted(host) => {
                machine.status = Status::Corrupt
            }
            Fatal::Corrupt => {
                machine.status = Status::Corrupt;
                self.checkers.refused(host, &error.message);
            }
            _ => self
                .checkers
                .check("exits", Err(format!("node {host} exited: {error}"))),
        }
    }

    /// Ends the process. With `power_lost`, unsynced writes may be lost and peers are not notified.
    pub fn end_process(&mut self, host: usize, power_lost: bool) {
        if let Some(process) = self.hosts[host].process.take() {
            self.trace(|| format!("node {host} stops running"));
            self.checkers.backoff.disrupted();
            for &socket in process
                .executors
                .iter()
                .flat_map(|executor| &executor.sockets)
            {
                if power_lost {
                    // The other end finds out by a handshake timeout, or at the latest by TCP keepalive.
                    let is_new = matches!(self.sockets[socket].endpoint, Endpoint::Backlog(_));
                    let timeout_us = if is_new { SECOND } else { 15 * SECOND };
                    self.events
                        .after(timeout_us, Event::Packet(socket ^ 1, Packet::TimedOut));
                }
                self.close(socket, !power_lost);
            }
            // Each disk operation in progress gets through a random number of its steps.
            let disk = &self.hosts[host].disk;
            for op in process.disk_ops.into_values() {
                let steps_max = *self.rng.pick(&[2, 8, 40]);
                disk.fail_after(Some(self.rng.range(0, steps_max)));
                (op.run)();
            }
            disk.fail_after(None);
            if self.wrong_dirs.kind_of(host).is_none() {
                self.checkers.ended(host);
                self.stop_cloned_node();
            }
        }
        if power_lost {
            self.hosts[host].boot_id = None;
            self.checkers.rebooted(host);
            let report = self.hosts[host].disk.lose_power(self.rng.draw());
            self.trace(|| format!("node {host} loses power: {report:?}"));
        }
    }

    pub fn crash(&mut self, host: usize, power_lost: bool) {
        self.end_process(host, power_lost);
        self.restart_later(host);
    }

    fn restart_later(&mut self, host: usize) {
        let delay_max_ms = if self.faults_stopped() { 100 } else { 3_000 };
        self.events
            .after(self.rng.range(1, delay_max_ms) * MS, Event::Start(host));
    }

    /// Whether the process is running, none of its cores is stalled, and it is not shutting down.
    pub fn is_responsive(&self, host: usize) -> bool {
        self.hosts[host].process.as_ref().is_some_and(|process| {
            let mut executors = process.executors.iter();
            executors.all(|e| e.stalled_until_us <= self.now_us())
                && !process.flags.shutdown_requested()
        })
    }

    /// Wakes the executors whose doorbells have rung.
    pub fn schedule(&mut self, host: usize) {
        let mut cx = Context::from_waker(Waker::noop());
        let count = self.hosts[host]
            .process
            .as_ref()
            .map_or(0, |p| p.executors.len());
        for executor in 0..count {
            if self.process(host).executors[executor]
                .doorbell
                .poll_rung(&mut cx)
                .is_ready()
            {
                self.wake(host, executor, self.now_us());
            }
        }
    }

    /// Schedules a turn shortly after `at_us`, unless an earlier one is scheduled.
    pub fn wake(&mut self, host: usize, executor: usize, at_us: Us) {
        let is_replica = executor == self.process(host).shards.len();
        let delay_max_us = if is_replica {
            60
        } else {
            self.plan.wake_delay_us
        };
        let delay_us = self.rng.range(1, delay_max_us);
        let state = &mut self.process(host).executors[executor];
        let at_us = at_us.max(state.stalled_until_us);
        if !state.has_stopped
            && state
                .wake_us
                .is_none_or(|wake_us| at_us + delay_max_us < wake_us)
        {
            state.wake_us = Some(at_us + delay_us);
            self.events
                .at(at_us + delay_us, Event::Turn { host, executor });
        }
    }

    pub fn turn(&mut self, host: usize, executor: usize) {
        let now_us = self.now_us();
        let process = self.hosts[host].process.as_mut();
        let Some(state) = process.and_then(|p| p.executors.get_mut(executor)) else {
            return;
        };
        if state
            .wake_us
            .take_if(|wake_us| *wake_us == now_us)
            .is_none()
        {
            return;
        }
        if now_us < state.stalled_until_us {
            return self.wake(host, executor, now_us);
        }
        let result = match executor < self.process(host).shards.len() {
            true => self.run_shard(host, executor),
            false => self.run_replica(host),
        };
        match (result, &self.hosts[host].process) {
            (Err(error), _) => self.exit(host, &error),
            (Ok(()), None) => {}
            (Ok(()), Some(process)) if process.executors.iter().all(|e| e.has_stopped) => {
                self.checkers.reached("graceful shutdowns");
                self.crash(host, false);
            }
            (Ok(()), Some(_)) => {
                self.open_client_port(host);
                self.schedule(host);
                self.arm_timer(host, executor);
            }
        }
    }

    fn arm_timer(&mut self, host: usize, executor: usize) {
        let (now_us, process) = (self.now_us(), self.process(host));
        let deadline_ms = match process.shards.get(executor) {
            Some(shard) => shard.next_deadline_ms(),
            None => process.replica.next_deadline_ms(),
        };
        let deadline_ms = deadline_ms.filter(|at_ms| *at_ms < u64::MAX);
        let at_us = deadline_ms.map(|at_ms| self.hosts[host].clock.when_us(now_us, at_ms));
        let turns = &mut self.process(host).executors[executor].overdue_turns;
        *turns = if at_us == Some(now_us) { *turns + 1 } else { 0 };
        assert!(
            *turns < OVERDUE_TURNS_MAX,
            "executor {executor} of node {host} is in a busy loop"
        );
        if let Some(at_us) = at_us {
            self.wake(host, executor, at_us);
        }
    }

    /// Binds the client port once the replica wants it. A replacement node that reuses its
    /// predecessor's address first waits for the predecessor to close the port.
    fn open_client_port(&mut self, host: usize) {
        let flags = &self.process(host).flags;
        // A node on a wrong data directory could only reply NoLeader, so keep clients away from it.
        if !flags.port_wanted() || flags.port_open() || self.wrong_dirs.kind_of(host).is_some() {
            return;
        }
        let process = self.hosts[host]
            .process
            .as_ref()
            .expect("a running process");
        self.checkers.opens(host, process);
        let holder = &mut self.addresses[usize::from(self.hosts[host].slot)];
        let is_bound = |process: &Process| process.flags.port_open() && !process.flags.suspended();
        if !(self.plan.shared_addresses
            && self.hosts[*holder].process.as_ref().is_some_and(is_bound))
        {
            // Replacements have higher host indexes than their predecessors.
            *holder = host.max(*holder);
            process.flags.open_port();
            process.ring_all();
        }
    }
}
