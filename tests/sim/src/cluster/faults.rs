//! Random fault injection.

use std::path::Path;
use std::sync::Arc;

use ticketing_core::channels::admin::AdminCommand;
use ticketing_core::channels::messages::ToReplica;
use ticketing_core::locks::{Command, Proposals, key_hash, shard_of};
use ticketing_core::replica::DiskOpKind;
use ticketing_raftlog::format::BATCH_HEADER_BYTES;

use super::sim::{Event, Sim};
use super::transport::Packet;
use crate::host::{DATA_DIR, SocketId, Status};
use crate::plan::{Fault, Focus, MS, Plan, SECOND};
use crate::world::events::Us;
use crate::world::network::Block;
use crate::world::rng::Rng;

/// The token of an injected Expire. It precedes every real token.
pub const STALE_TOKEN: u64 = 1;
/// The size of a log batch's header, which its checksum always covers.
const BATCH_HEADER_BITS: u64 = ticketing_raftlog::format::BATCH_HEADER_BYTES as u64 * 8;

impl Sim {
    pub fn fault(&mut self) {
        self.repeat(self.plan.fault_interval_us, Event::Fault);
        self.inject_any();
    }

    /// Injects one of the plan's faults, unless a scripted scenario is running.
    pub fn inject_any(&mut self) {
        // These runs take down one node at a time, and expect more of the cluster in return.
        let waits = matches!(self.plan.focus, Focus::Maintenance | Focus::Failover)
            && !(0..self.plan.nodes).all(|host| self.is_responsive(host));
        if self.scenario.is_some()
            || self.is_losing_majority()
            || self.plan.faults.is_empty()
            || waits
        {
            return;
        }
        self.stop_cloned_node();
        let fault = *self.fault_rng.pick(&self.plan.faults);
        let mut order: Vec<usize> = (0..self.hosts.len()).collect();
        self.fault_rng.shuffle(&mut order);
        order.retain(|host| self.hosts[*host].status == Status::InService);
        // Target the leader at least half of the time.
        let leader = self.fault_rng.chance(500).then(|| self.leader()).flatten();
        order.sort_by_key(|host| Some(*host) != leader);
        self.trace(|| format!("fault: {fault:?} on node {}", order[0]));
        self.checkers.backoff.injected(fault);
        self.inject(fault, order[0], &order[1..]);
        self.schedule(order[0]);
    }

    fn inject(&mut self, fault: Fault, host: usize, others: &[usize]) {
        let (now_us, mut rng) = (self.now_us(), self.fault_rng.fork(0));
        let until_us = self.plan.heal_at_us.min(now_us + rng.range(5, 4_000) * MS);
        let block = *rng.pick(&[Block::Packets, Block::Packets, Block::Frames]);
        let (left, right) = others.split_at(rng.below(others.len() as u64) as usize);
        let machine = &mut self.hosts[host];
        match fault {
            Fault::Kill | Fault::PowerLoss => self.crash(host, fault == Fault::PowerLoss),
            Fault::Blackout => (0..self.hosts.len()).for_each(|host| self.crash(host, true)),
            Fault::PartitionOneWay => self
                .partitions
                .extend(others.first().map(|to| ((host, *to), block))),
            Fault::PartitionBothWays => {
                self.partition(&[host], &others[..others.len().min(1)], block)
            }
            Fault::Isolate => self.partition(&[host], others, block),
            Fault::Split => self.partition(&[left, &[host]].concat(), right, block),
            Fault::Bridge => self.partition(left, right, block),
            Fault::Heal => self.heal(),
            Fault::DiskHang => {
                // Operations that are already waiting still complete when the previous hang ends.
                machine.hung_since_us = machine.hung_until_us.max(now_us);
                machine.hung_until_us = until_us;
                machine.hung_kinds = match rng.chance(500) {
                    true => vec![*rng.pick(DiskOpKind::ALL)],
                    false => DiskOpKind::ALL.to_vec(),
                };
                self.checkers.commits_stall(until_us);
            }
            Fault::Full => {
                // A capacity below the usage models another program that takes any space freed.
                let range = 3 * u64::from(self.plan.segment_bytes);
                let capacity =
                    (machine.disk.used_bytes() + rng.below(2 * range)).saturating_sub(range);
                machine
                    .disk
                    .set_capacity(rng.chance(700).then_some(capacity));
                self.checkers.commits_stall(self.plan.heal_at_us);
            }
            Fault::ClockJump => machine.clock.jump(rng.range(1, 20) * SECOND),
            Fault::WallClock => {
                const YEAR_MS: i64 = 365 * 24 * 3_600 * 1_000;
                let years = [-60, -1, 0, 0, 1, 273, 7_972].map(|years| years * YEAR_MS);
                machine.wall_error_ms = *rng.pick(&years) + rng.below(5_000) as i64;
            }
            Fault::Rollback => self.roll_back(&mut rng),
            Fault::ClockDrift => machine
                .clock
                .set_rate(now_us, Plan::draw_drift_ppm(&mut rng)),
            _ if machine.process.is_none() => {}
            Fault::DiskError => {
                machine.disk_fails = true;
                machine.disk.fail_after(Some(rng.below(60)));
            }
            Fault::BitFlip | Fault::BitRot | Fault::FileLoss
                if self.checkers.corruption.has_damage() => {}
            Fault::DamagedTail => self.begin_tail_damage(host, others, &mut rng),
            Fault::DroppedWrite => self.begin_dropping_write(),
            Fault::BitRot => self.rot_bit(host, &mut rng),
            Fault::FileLoss => self.lose_file(host, &mut rng),
            Fault::BitFlip => self.flip_bit(host, rng.below(BATCH_HEADER_BITS)),
            Fault::Freeze => self.stall(host, None, until_us),
            Fault::CoreStall => {
                let executor = rng.index(self.process(host).executors.len());
                self.stall(host, Some(executor), until_us);
            }
            Fault::Transfer => {
                let slot = rng
                    .chance(500)
                    .then(|| rng.range(0, self.plan.nodes as u64) as u8);
                self.admin(host, AdminCommand::Transfer(slot));
            }
            Fault::Drain => self.admin(host, AdminCommand::Drain),
            Fault::Stop => {
                self.process(host).flags.request_shutdown();
                self.process(host).ring_all();
            }
            Fault::StaleExpire => self.propose_stale_expire(host),
            Fault::Reconnect
            | Fault::ClientDisconnect
            | Fault::SlowClient
            | Fault::Garbage
            | Fault::DelayedFlow => {
                let executors = self.process(host).executors.iter();
                let mut sockets: Vec<_> = executors.flat_map(|e| &e.sockets).copied().collect();
                sockets.retain(|socket| {
                    self.sockets[socket ^ 1].host.is_some() == (fault == Fault::Reconnect)
                });
                if !sockets.is_empty() {
                    self.disrupt(fault, *rng.pick(&sockets), until_us);
                }
            }
        }
    }

    fn disrupt(&mut self, fault: Fault, socket: SocketId, until_us: Us) {
        match fault {
            Fault::SlowClient => {
                self.sockets[socket].full_until_us = until_us;
                self.checkers.socket_full(socket, until_us);
                self.events.at(until_us, Event::Writable(socket));
            }
            Fault::DelayedFlow => {
                let arrival_us = &mut self.sockets[socket ^ self.rng.index(2)].last_arrival_us;
                *arrival_us = until_us.max(*arrival_us);
                if self.rng.chance(500) {
                    // The client gives up on the connection first, so its delayed requests arrive after their retries.
                    let at_us = self.rng.range(self.now_us(), until_us);
                    self.events
                        .at(at_us, Event::Packet(socket ^ 1, Packet::Reset));
                }
            }
            Fault::Garbage => self.deliver(socket, Packet::Data(vec![0xff; 8])),
            _ => self.sever(socket),
        }
    }

    /// Stops one executor, or all of them, until `until_us`.
    pub fn stall(&mut self, host: usize, only: Option<usize>, until_us: Us) {
        self.trace(|| {
            format!(
                "node {host} stalls executor {only:?} until {} ms",
                until_us / MS
            )
        });
        for (index, executor) in self.process(host).executors.iter_mut().enumerate() {
            if only.is_none_or(|only| only == index) {
                executor.stalled_until_us = executor.stalled_until_us.max(until_us);
            }
        }
        self.checkers.stalls(host, until_us);
    }

    fn propose_stale_expire(&mut self, host: usize) {
        if let Some(key) = self.checkers.history().held().keys().next_back()
            && let Some(process) = &self.hosts[host].process
        {
            let (mut proposals, term) = (Proposals::default(), process.replica.core().term());
            proposals.push(&[Command::Expire {
                key,
                token: STALE_TOKEN,
            }]);
            // A full channel just skips this fault.
            let _ = process.to_replica.try_send(ToReplica::Proposals {
                shard: shard_of(key_hash(process.key_seed, key), process.shards.len()),
                term,
                proposals: proposals.batches.remove(0).expect("one batch"),
                since_us: 0,
            });
        }
    }

    /// Flips a bit in a batch that a later batch header records as synced. Happens at most once per
    /// run, so that a majority stays intact.
    fn flip_bit(&mut self, host: usize, bit: u64) {
        let is_genuine = self.wrong_dirs.kind_of(host).is_none();
        let process = self.process(host);
        let batches: Vec<_> = process.replica.log().batches().collect();
        // A disk operation in progress could make the batch obsolete.
        if let [.., batch, _, last] = &batches[..]
            && batch.segment.segment_id() == last.segment.segment_id()
            && last.last_index == process.replica.core().last_index()
            && process.disk_ops.is_empty()
            && is_genuine
        {
            let bit = u64::from(batch.batch_offset) * 8 + bit;
            self.hosts[host].disk.flip_bit(batch.segment.path(), bit);
            self.plan.faults.retain(|fault| *fault != Fault::BitFlip);
            self.checkers.corruption.bit_flipped(host);
            self.crash(host, bit.is_multiple_of(2));
        }
    }

    fn rot_bit(&mut self, host: usize, rng: &mut Rng) {
        let is_single = self.plan.nodes == 1;
        let process = self.process(host);
        let log = process.replica.log();
        // A shard reads a batch from the page cache right after the replica has verified it, so a
        // flip in between would be a fault of the memory, not of the disk.
        let is_being_read = log.segments().any(|segment| Arc::strong_count(segment) > 1);
        let has_unapplied =
            process.counters.dispatched_index.get() < process.replica.core().last_index().0;
        // Damage to the last batch is indistinguishable from a torn write after a power loss.
        let last_batch = log
            .batches()
            .last()
            .filter(|_| log.needs_mark())
            .map(|batch| batch.segment.path().to_owned());
        // A peer may yet need a recent entry, but a uniform choice would rarely hit one.
        let batches = Vec::from_iter(log.batches());
        let recent = &batches[batches.len().saturating_sub(8)..];
        let entry = (!recent.is_empty() && rng.chance(300)).then(|| {
            let batch = rng.pick(recent);
            let body = u64::from(batch.batch_offset) + BATCH_HEADER_BYTES as u64;
            (batch.segment.path().to_owned(), body + rng.below(128))
        });
        // The damage can cost the node, and the first election needs every voter.
        let core = process.replica.core();
        let is_new = !is_single && core.term_at(core.commit()).is_none_or(|term| term.0 == 0);
        if is_new || is_being_read || is_single && has_unapplied || self.hosts[host].disk_fails {
            return;
        }
        let (disk, files) = (&self.hosts[host].disk, self.hosts[host].files());
        let path = entry.as_ref().map_or(rng.pick(&files), |(path, _)| path);
        if Some(path) == last_batch.as_ref() {
            return;
        }
        let size = disk
            .fs()
            .open(path)
            .and_then(|file| file.size())
            .expect("a listed file");
        // Batches are mostly padding, so prefer the start of a block.
        let range = *rng.pick(&[128, 128, 4_096]);
        let byte = (rng.below(size) / 4_096 * 4_096 + rng.below(range)).min(size - 1);
        let byte = entry.as_ref().map_or(byte, |(_, byte)| *byte);
        disk.flip_bit(path, byte * 8 + rng.below(8));
        self.trace(|| format!("a bit flips at offset {byte} of {}", path.display()));
        let counters = Arc::clone(&self.process(host).counters);
        self.checkers.corruption.bit_rotted(host, &counters);
    }

    fn lose_file(&mut self, host: usize, rng: &mut Rng) {
        // Before the first entry, a missing incarnation would pass for a first start.
        let is_new = self.process(host).replica.log().index().last_term().0 == 0
            || self.process(host).replica.core().persisted()
                < self.process(host).replica.core().last_index();
        let name = rng.pick(&["identity", "incarnation", "state", "peers", "lock"]);
        let (disk, path) = (&self.hosts[host].disk, Path::new(DATA_DIR).join(name));
        if is_new || self.hosts[host].disk_fails || !disk.fs().exists(&path).is_ok_and(|it| it) {
            return;
        }
        match rng.below(3) {
            0 if *name != "lock" => disk.flip_bit(&path, rng.below(4_096 * 8)),
            // An emptied state file may have no space for the next vote, which is fatal.
            1 if *name != "state" => drop(disk.fs().create(&path).expect("an existing file")),
            _ => disk.fs().remove_if_present(&path).expect("a working disk"),
        }
        self.trace(|| format!("{} is damaged", path.display()));
        self.checkers.reached("damaged metadata files");
        let counters = Arc::clone(&self.process(host).counters);
        self.checkers.corruption.bit_rotted(host, &counters);
    }

    /// Blocks both directions between the two groups.
    pub fn partition(&mut self, left: &[usize], right: &[usize], block: Block) {
        for &a in left {
            self.partitions.extend(
                right
                    .iter()
                    .flat_map(|&b| [((a, b), block), ((b, a), block)]),
            );
        }
    }

    pub fn heal(&mut self) {
        if !self.partitions.is_empty() {
            // After failed elections, a leader can outlast seconds of isolation.
            self.checkers.commits_stall(self.now_us());
        }
        self.partitions.clear();
        self.resend_held();
    }
}
