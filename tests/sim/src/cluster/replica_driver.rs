//! Drives the production replica and its peer connections, in place of glommio.

use std::io::ErrorKind;

use ticketing_core::fatal::FatalError;
use ticketing_core::peers::wire::hello::{DECISION_LEN, DIALER_REPLY_LEN, HELLO_LEN};
use ticketing_core::peers::wire::{Body, Parsed, parse};
use ticketing_core::peers::{self, ConnectionId};
use ticketing_core::replica::{Action, DiskDone, DiskOp, DiskOpKind, RaftEvent};
use ticketing_raftlog::raft::{self, Output, Role};

use super::sim::{Event, Sim};
use super::transport::{Endpoint, Packet};
use crate::checkers::{identity, non_blocking, status};
use crate::host::{PendingOp, SocketId, host_at};
use crate::plan::{Fault, MS, SECOND};
use crate::world::events::Us;
use crate::world::network::Block;

const SLOW_CLEANUP_US: Us = 3 * SECOND;

impl Sim {
    pub fn run_replica(&mut self, host: usize) -> Result<(), FatalError> {
        let (now, executor) = (
            self.hosts[host].now(self.now_us()),
            self.process(host).shards.len(),
        );
        for position in 0..self.process(host).executors[executor].sockets.len() {
            let socket = self.process(host).executors[executor].sockets[position];
            self.read_peer_socket(host, socket);
        }
        let operations_before = self.hosts[host].disk.operations();
        let replica = &mut self.process(host).replica;
        let result = replica.turn(now);
        let events = replica.take_raft_events();
        let operations = self.hosts[host].disk.operations() - operations_before;
        self.observe_replica(host, &events, result.is_ok());
        result?;
        self.checkers
            .check("non_blocking", non_blocking::turn(host, operations));
        // A node does not blame its disk for the time that it was paused itself.
        let pauses = [Fault::Freeze, Fault::CoreStall, Fault::ClockJump];
        if self.plan.scenario_interval_us.is_none()
            && self.plan.has_disk_timeouts()
            && !pauses.iter().any(|it| self.plan.faults.contains(it))
        {
            let check = status::hung_disk(host, &self.hosts[host], self.now_us());
            self.checkers.check("status", check);
        }

        let counters = std::sync::Arc::clone(&self.process(host).counters);
        if self.checkers.corruption.is_repaired(host, &counters) {
            if counters.storage_errors.get() > 0 {
                self.checkers.reached("repairs");
            }
            if !self.faults_stopped() && self.scenario.is_none() && self.rng.chance(500) {
                // Recovery must now accept the files.
                self.crash(host, false);
                return Ok(());
            }
        }
        let has_installed = events
            .iter()
            .any(|event| matches!(event.output, Output::Reset { .. }));
        if has_installed
            && self.plan.faults.contains(&Fault::Kill)
            && !self.faults_stopped()
            && self.rng.chance(250)
        {
            self.checkers
                .reached("crashes between installing a snapshot and dropping the log");
            self.crash(host, self.plan.faults.contains(&Fault::PowerLoss));
            return Ok(());
        }
        while let Some(action) = self.process(host).replica.poll_action() {
            let mut delay_us =
                self.rng.range(self.plan.sync_us.0, self.plan.sync_us.1) + self.disk_delay_us();
            match action {
                Action::Append(append) => {
                    self.start_disk_op(
                        host,
                        DiskOpKind::WriteLog,
                        if append.sync { delay_us } else { 1 },
                        || append.run(),
                    );
                }
                Action::Disk(op) if op.is_cleanup() => self.start_cleanup(host, op),
                Action::Disk(op) => {
                    if self.rng.chance(100) {
                        delay_us += self.rng.below(50 * MS);
                    }
                    self.start_disk_op(host, op.kind(), delay_us, || op.run());
                }
                Action::CloseSegment => {}
            }
        }
        self.flush_peers(host);
        let process = self.process(host);
        process.executors[executor].has_stopped = process.replica.is_stopped();
        Ok(())
    }

    fn observe_replica(&mut self, host: usize, events: &[RaftEvent], is_running: bool) {
        let wrong_dir = self.wrong_dirs.kind_of(host);
        for event in events {
            self.trace(|| format!("node {host}: {:?}", event.output));
            match event.output {
                Output::ElectionTimeoutChanged { timeout_ms, .. } => {
                    let check = self.checkers.backoff.changed(host, timeout_ms);
                    self.checkers.check("backoff", check);
                }
                Output::ReadEntries { .. } => self.checkers.reached("reads of the log for peers"),
                Output::Send { message, .. }
                    if matches!(message.body, raft::Body::Exclusion(_)) =>
                {
                    self.checkers.reached("votes with an exclusion");
                }
                _ => {}
            }
            if let Output::RoleChanged { role, term, .. } = event.output {
                self.checkers
                    .check("identity", identity::role_changed(host, role, wrong_dir));
                self.observe_for_scenario(host, role, term);
            }
            if let (Output::ConfigChanged { config, index, .. }, Role::Leader) =
                (event.output, event.role)
            {
                self.interrupt_replacement(host, &config, index);
            }
        }
        if let (Some(process), None) = (&self.hosts[host].process, wrong_dir) {
            self.checkers
                .replica_turn(host, process, events, is_running);
        }
    }

    fn start_disk_op(
        &mut self,
        host: usize,
        kind: DiskOpKind,
        delay_us: Us,
        op: impl FnOnce() -> DiskDone + 'static,
    ) {
        let (id, now_us, machine) = (self.rng.draw(), self.now_us(), &self.hosts[host]);
        let begin_us = match machine.hung_kinds.contains(&kind) {
            true => {
                (machine.hung_until_us).clamp(now_us, now_us.saturating_add(machine.hang_max_us))
            }
            false if kind == DiskOpKind::WriteLog => now_us.max(machine.appends_from_us),
            false => now_us,
        };
        if begin_us + delay_us >= now_us + status::SLOW_OP_US {
            let slow_until_us = &mut self.hosts[host].slow_until_us;
            *slow_until_us = (begin_us + delay_us).max(*slow_until_us);
        }
        let (hung_us, run) = (now_us..begin_us, Box::new(op));
        self.process(host)
            .disk_ops
            .insert(id, PendingOp { kind, hung_us, run });
        self.events
            .at(begin_us + delay_us, Event::DiskOp { host, id });
    }

    /// Cleanup is often slow, whatever the other faults. Nothing may wait for it, or report it as a hung disk.
    fn start_cleanup(&mut self, host: usize, op: DiskOp) {
        let delay_us = match self.rng.chance(300) {
            true => self.rng.below(SLOW_CLEANUP_US),
            false => 1,
        };
        let (id, kind) = (self.rng.draw(), op.kind());
        let (hung_us, run) = (0..0, Box::new(|| op.run()));
        self.process(host)
            .disk_ops
            .insert(id, PendingOp { kind, hung_us, run });
        self.events.after(delay_us, Event::DiskOp { host, id });
    }

    pub fn run_disk_op(&mut self, host: usize, id: u64) {
        let machine = &mut self.hosts[host];
        let Some(op) = (machine.process.as_mut()).and_then(|it| it.disk_ops.remove(&id)) else {
            return;
        };
        let read_before = machine.disk.read_bytes();
        let done = (op.run)();
        let read_bytes = machine.disk.read_bytes() - read_before;
        if let Some(rate) = self.plan.read_bytes_per_second
            && read_bytes > 0
            && !self.faults_stopped()
        {
            return self.start_disk_op(host, op.kind, read_bytes * SECOND / rate, || done);
        }
        if let (Some(state), None) = (done.state(), self.wrong_dirs.kind_of(host)) {
            self.checkers.state_written(host, state);
        }
        let process = self.process(host);
        process.replica.disk_done(done);
        let executor = process.shards.len();
        self.wake(host, executor, self.now_us());
    }

    /// Reads a peer's bytes between turns, as the connection's task does in production.
    pub fn peer_socket_ready(&mut self, host: usize, socket: SocketId) {
        let (now_us, executor) = (self.now_us(), self.process(host).shards.len());
        if now_us < self.process(host).executors[executor].stalled_until_us {
            return self.wake(host, executor, now_us);
        }
        self.read_peer_socket(host, socket);
        self.flush_peers(host);
        self.schedule(host);
    }

    fn read_peer_socket(&mut self, host: usize, socket: SocketId) {
        let now_us = self.now_us();
        let (state, machine) = (&mut self.sockets[socket], &mut self.hosts[host]);
        if state.inbox.is_empty() && matches!(state.endpoint, Endpoint::Peers(_)) {
            return;
        }
        let now_us = machine.clock.local_us(now_us);
        let process = machine.process.as_mut().expect("a running process");
        let id = match state.endpoint {
            Endpoint::Peers(id) => id,
            _ => process.peers().accepted(now_us, ([192, 0, 2, 1], 1).into()),
        };
        state.endpoint = Endpoint::Peers(id);
        process.peer_sockets.insert(id, socket);
        let peers = process.peers();
        while let Some(packet) = state.inbox.front_mut() {
            match packet {
                Packet::Data(bytes) => {
                    let Some(buffer) = peers.read_buffer(id) else {
                        return;
                    };
                    let count = self.rng.short_count(bytes.len().min(buffer.len()));
                    buffer[..count].copy_from_slice(&bytes[..count]);
                    peers.received(now_us, id, count);
                    bytes.drain(..count);
                    if !bytes.is_empty() {
                        continue;
                    }
                }
                Packet::Connect | Packet::Accepted => peers.connected(now_us, id),
                Packet::End => peers.closed(now_us, id, ErrorKind::UnexpectedEof.into()),
                Packet::Reset => peers.closed(now_us, id, ErrorKind::ConnectionRefused.into()),
                Packet::TimedOut => peers.closed(now_us, id, ErrorKind::TimedOut.into()),
            }
            state.inbox.pop_front();
        }
    }

    fn flush_peers(&mut self, host: usize) {
        use peers::Action::{Close, Dial, Finish, LogAuthFailure, Read, Write};
        while let Some(action) = self
            .process(host)
            .replica
            .peers_mut()
            .and_then(peers::Peers::poll_action)
        {
            let (Dial(id, ..)
            | Write(id)
            | Read(id)
            | Finish(id)
            | LogAuthFailure(id, ..)
            | Close(id)) = action;
            match (&action, self.process(host).peer_sockets.get(&id).copied()) {
                (Dial(_, address, _), _) => {
                    let socket = self.dial(Some(host), Endpoint::Peers(id), host_at(address));
                    let process = self.process(host);
                    process.peer_sockets.insert(id, socket);
                    process.executors[process.shards.len()].sockets.push(socket);
                }
                (_, None) => panic!("{action:?} follows the connection's Close"),
                (Write(_), Some(socket)) => self.write_peer_socket(host, id, socket),
                (Read(_), Some(socket)) => {
                    // Every admission decision is followed by this action.
                    self.check_admission(host, id, socket);
                    self.read_peer_socket(host, socket);
                }
                (Finish(_), Some(socket)) => self.send(socket, Packet::End),
                (LogAuthFailure(..), Some(_)) => {}
                (Close(_), Some(socket)) => {
                    self.process(host).peer_sockets.remove(&id);
                    self.close(socket, true);
                }
            }
        }
    }

    fn check_admission(&mut self, host: usize, id: ConnectionId, socket: SocketId) {
        // A closed socket may belong to a process that ran on another data directory.
        if let Some((_, verdict)) = self.process(host).peers().admission(id)
            && let Some(peer) = self.sockets[socket ^ 1].host
            && self.sockets[socket ^ 1].endpoint != Endpoint::Closed
            && self.wrong_dirs.kind_of(host).is_none()
        {
            let check = identity::admission(host, peer, self.wrong_dirs.kind_of(peer), verdict);
            self.checkers.check("identity", check);
        }
    }

    /// Sends the handshake reliably, and applies the network's faults to each later frame.
    fn write_peer_socket(&mut self, host: usize, id: ConnectionId, socket: SocketId) {
        let peers = self.process(host).peers();
        let output = peers.output(id).to_vec();
        peers.written(id, output.len());
        let handshake_bytes = [DIALER_REPLY_LEN, HELLO_LEN][socket % 2] + DECISION_LEN;
        let sent_bytes = &mut self.sockets[socket].sent_bytes;
        let (handshake, mut frames) = output.split_at(
            handshake_bytes
                .saturating_sub(*sent_bytes)
                .min(output.len()),
        );
        *sent_bytes += output.len();
        let mut ordered = handshake.to_vec();
        let mut unordered = Vec::new();
        while let Parsed::Frame { frame, consumed } = parse(frames) {
            let bytes = frames.split_off(..consumed).unwrap_or_default();
            let profile = &self.plan.profile;
            if matches!(
                frame.body,
                Body::Alive(_) | Body::Profile(_) | Body::Addresses(_)
            ) {
                ordered.extend(bytes);
            } else if self.block_of(socket) != Some(Block::Frames)
                && !self.scenario_drops(self.sockets[socket ^ 1].host, &frame)
                && !self.loses_entries(host, &frame)
                && !self.rng.chance(profile.lose_per_mille)
            {
                match profile.reorders {
                    true => unordered.push(bytes),
                    false => ordered.extend(bytes),
                }
                unordered.extend(
                    self.rng
                        .chance(profile.duplicate_per_mille)
                        .then_some(bytes),
                );
            }
        }
        assert!(frames.is_empty(), "node {host} sent a malformed frame");
        if !ordered.is_empty() {
            self.send(socket, Packet::Data(ordered));
        }
        for bytes in unordered {
            self.send_unordered(socket, Packet::Data(bytes.to_vec()));
        }
    }
}
