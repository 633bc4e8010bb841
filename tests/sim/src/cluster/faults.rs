//! Random fault injection.

use ticketing::locks::Command;
use ticketing_raftlog::limits::MIN_SEGMENT_BYTES;
use ticketing_raftlog::raft::{Input, Role};

use super::sim::{Event, ProcessEvent, Sim, SocketEvent};
use crate::node::journal::Payload;
use crate::plan::{Fault, MS, SECOND};
use crate::world::rng::Rng;

/// Upper bound on the free space that [`Fault::Full`] leaves.
const FULL_DISK_FREE_BYTES_MAX: u64 = 3 * MIN_SEGMENT_BYTES as u64;

/// Faults that can make a node or the leader temporarily unavailable.
const DISRUPTIVE: [Fault; 11] = [
    Fault::Kill,
    Fault::PowerLoss,
    Fault::Blackout,
    Fault::Freeze,
    Fault::PartitionOneWay,
    Fault::PartitionBothWays,
    Fault::Isolate,
    Fault::Split,
    Fault::DiskHang,
    Fault::Transfer,
    Fault::Stop,
];

#[derive(Debug)]
pub struct FaultInjector {
    rng: Rng,
    order: Vec<usize>,
    corrupted: bool,
}

impl FaultInjector {
    #[must_use]
    pub fn new(rng: Rng, nodes: usize) -> Self {
        Self {
            rng,
            order: (0..nodes).collect(),
            corrupted: false,
        }
    }
}

impl Sim {
    /// Injects one fault, unless a scripted scenario is running, and schedules the next.
    pub(super) fn fault(&mut self) {
        if self.faults_stopped || self.plan.faults.is_empty() {
            return;
        }
        let fault = *self.injector.rng.pick(&self.plan.faults);
        let mean_us = self.plan.fault_interval_us;
        let next_us = self.injector.rng.range(mean_us / 4, mean_us * 7 / 4);
        self.events.after(next_us, Event::Fault);
        if !self.scenarios.is_active() {
            self.inject(fault);
        }
    }

    /// Injects a disruptive fault outside the regular schedule.
    pub(super) fn extra_fault(&mut self) {
        let stops = |fault: &&Fault| DISRUPTIVE.contains(fault);
        let faults: Vec<Fault> = self.plan.faults.iter().filter(stops).copied().collect();
        if !self.faults_stopped && !self.scenarios.is_active() && !faults.is_empty() {
            let fault = *self.injector.rng.pick(&faults);
            self.inject(fault);
        }
    }

    fn inject(&mut self, fault: Fault) {
        self.stop_cloned_node();
        self.event_log
            .record(&[13, fault as u64, self.events.now_us()]);
        self.trace(|| format!("fault: {fault:?}"));
        self.injector.rng.shuffle(&mut self.injector.order);
        let mut order = self.injector.order.clone();
        order.retain(|node| self.hosts[*node].is_in_service());
        let nodes = order.len();
        // Target the leader at least half of the time.
        let leader = self.leader();
        let node = match leader {
            Some(leader) if self.injector.rng.chance(500) => leader,
            _ => order[0],
        };
        let other = if order[0] == node { order[1] } else { order[0] };
        match fault {
            Fault::Kill | Fault::PowerLoss => {
                self.end_process(node, fault == Fault::PowerLoss);
                self.restart_later(node);
            }
            Fault::Blackout => {
                for node in 0..self.hosts.len() {
                    self.end_process(node, true);
                    self.restart_later(node);
                }
            }
            Fault::BitFlip => self.flip_bit(order[0]),
            Fault::Freeze => {
                let for_us = self.injector.rng.range(5, 4_000) * MS;
                self.freeze(node, for_us);
            }
            Fault::PartitionOneWay => self.partition_pair(node, other, false),
            Fault::PartitionBothWays => self.partition_pair(node, other, true),
            Fault::Isolate => {
                for other in 0..self.hosts.len() {
                    if other != node {
                        self.partition_pair(node, other, true);
                    }
                }
            }
            Fault::Split | Fault::Bridge => {
                let half = self.injector.rng.range(1, nodes as u64 - 1) as usize;
                let bridge = (fault == Fault::Bridge).then_some(node);
                for &a in &order[..half] {
                    for &b in &order[half..] {
                        if Some(a) != bridge && Some(b) != bridge {
                            self.partition_pair(a, b, true);
                        }
                    }
                }
            }
            Fault::Heal => self.heal(),
            Fault::Reconnect => {
                self.events
                    .after(0, Event::Socket(node, other, SocketEvent::Lost));
                let back_us = self.injector.rng.range(1, 30) * MS;
                self.events
                    .after(back_us, Event::Socket(node, other, SocketEvent::Connected));
            }
            Fault::DiskHang => {
                let for_us = self.injector.rng.range(50, 4_000) * MS;
                let until_us = self.events.now_us() + for_us;
                self.hosts[node].hung_until_us = until_us;
                self.checkers.hangs(until_us);
            }
            Fault::Full => {
                let empties = self.injector.rng.chance(400);
                let left_bytes = self.injector.rng.below(FULL_DISK_FREE_BYTES_MAX);
                let disk = &mut self.hosts[node].disk;
                if empties {
                    disk.remove_filler();
                } else {
                    disk.fill(left_bytes);
                }
            }
            Fault::ClockJump => {
                let by_us = self.injector.rng.range(1, 20) * SECOND;
                self.hosts[node].clock.jump(by_us);
            }
            Fault::ClockDrift => {
                let drift = self.plan.drift_ppm;
                let ppm = self.injector.rng.range(0, 2 * drift) as i64 - drift as i64;
                let now_us = self.events.now_us();
                self.hosts[node].clock.set_rate(now_us, ppm);
            }
            Fault::SlowChannel => {
                let for_us = self.injector.rng.range(50, 2_000) * MS;
                self.hosts[node].slow_until_us = self.events.now_us() + for_us;
            }
            Fault::ClientDisconnect => {
                let connections: Vec<u32> = self.connections.keys().copied().collect();
                if !connections.is_empty() {
                    let connection = *self.injector.rng.pick(&connections);
                    self.break_connection(connection);
                }
            }
            Fault::Transfer => self.core_input(node, Input::Transfer { to: None }),
            Fault::Stop => {
                let stopping = self.hosts[node].process.as_ref().is_none_or(|p| p.stopping);
                if !stopping {
                    let generation = self.hosts[node].generation;
                    self.events
                        .after(0, Event::Process(node, generation, ProcessEvent::Stop));
                }
            }
        }
    }

    /// Makes the leader propose an Expire with a stale token for a key that has a new holder. The
    /// real code never does this, but a late or duplicate Expire must not end a newer grant.
    pub(super) fn late_expire(&mut self) {
        let Some(mean_us) = self
            .plan
            .late_expire_interval_us
            .filter(|_| !self.faults_stopped)
        else {
            return;
        };
        let next_us = self.rare_rng.range(mean_us / 4, mean_us * 7 / 4);
        self.events.after(next_us, Event::LateExpire);
        let stale_tokens = self.checkers.stale_tokens();
        let Some(leader) = self.leader().filter(|_| !stale_tokens.is_empty()) else {
            return;
        };
        let (key, token) = self.rare_rng.pick(&stale_tokens).clone();
        if self.hosts[leader].frozen {
            return;
        }
        self.event_log.record(&[19, leader as u64, token]);
        self.trace(|| format!("node {leader} proposes an Expire for stale token {token}"));
        let mut payload = Vec::new();
        Command::Expire { key: &key, token }.encode(&mut payload);
        let mut effects = Vec::new();
        if let Some(process) = &mut self.hosts[leader].process {
            let payload = Payload::from(payload);
            process
                .replica
                .propose_late(payload, &mut process.log, &mut effects);
        }
        self.execute(leader, effects);
    }

    /// Flips a bit in acknowledged data. Happens at most once per run, so that a majority stays
    /// intact.
    fn flip_bit(&mut self, node: usize) {
        // Skip a node whose data directory the test has swapped for an invalid one, because that
        // directory has no acknowledged data to corrupt.
        if self.injector.corrupted || self.wrong_dirs.kind_of(node).is_some() {
            return;
        }
        let Some((segment_id, offset)) = self.hosts[node].acknowledged_byte(&mut self.injector.rng)
        else {
            return;
        };
        self.injector.corrupted = true;
        self.hosts[node]
            .disk
            .flip_bit(segment_id, offset, offset as u8);
        self.checkers.bit_flipped(node);
        self.trace(|| format!("a bit flips on node {node}, segment {segment_id}, byte {offset}"));
        let power_lost = self.injector.rng.chance(500);
        self.end_process(node, power_lost);
        self.restart_later(node);
    }

    /// The leader with the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let leading = |node: &usize| {
            let process = self.hosts[*node].process.as_ref()?;
            let core = process.replica.core();
            (core.role() == Role::Leader).then_some((core.term(), *node))
        };
        let nodes = 0..self.hosts.len();
        nodes
            .filter_map(|node| leading(&node))
            .max()
            .map(|(_, node)| node)
    }

    fn partition_pair(&mut self, a: usize, b: usize, both: bool) {
        self.net.block(a, b, true);
        if both {
            self.net.block(b, a, true);
        }
        // In 30% of partitions, both nodes see their TCP connection fail after a delay.
        if self.injector.rng.chance(300) {
            let seen_us = self.injector.rng.range(100, 2_000) * MS;
            self.events
                .after(seen_us, Event::Socket(a, b, SocketEvent::Lost));
            self.events
                .after(seen_us, Event::Socket(b, a, SocketEvent::Lost));
        }
    }

    pub(super) fn heal(&mut self) {
        self.net.heal();
        for a in 0..self.hosts.len() {
            for b in 0..self.hosts.len() {
                if a != b {
                    let after_us = self.injector.rng.range(1, 50) * MS;
                    self.events
                        .after(after_us, Event::Socket(a, b, SocketEvent::Connected));
                }
            }
        }
    }
}
