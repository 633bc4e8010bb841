//! Process start, exit and pause, and the socket events that peers see as a result.

use ticketing_raftlog::Verdict as LogVerdict;
use ticketing_raftlog::peers::Incarnation;
use ticketing_raftlog::raft::Input;

use super::sim::{ClientMessage, Event, Sim, SocketEvent};
use crate::plan::{MS, SECOND};
use crate::world::events::Us;

impl Sim {
    pub(super) fn start(&mut self, node: usize) {
        let has_wrong_dir = self.wrong_dirs.kind_of(node).is_some();
        if !has_wrong_dir && !self.hosts[node].is_up() {
            self.stop_cloned_node();
        }
        let host = &self.hosts[node];
        if host.is_up() || host.broken || !host.is_in_service() {
            return;
        }
        if self.wrong_dirs.restarts_stale_dir(node) {
            return self.restore_data_dir();
        }
        let now_us = self.events.now_us();
        let mut effects = Vec::new();
        let setup = self.setup.clone();
        if self.hosts[node].incarnation.is_none() {
            let bytes = [self.wrong_dirs.rng.draw(), self.wrong_dirs.rng.draw()];
            let mut incarnation = [0; 16];
            incarnation[..8].copy_from_slice(&bytes[0].to_le_bytes());
            incarnation[8..].copy_from_slice(&bytes[1].to_le_bytes());
            self.hosts[node].incarnation = Some(Incarnation(incarnation));
        }
        let started = self.hosts[node].start(now_us, &setup, &mut self.rng, &mut effects);
        let generation = self.hosts[node].generation;
        self.event_log.record(&[2, node as u64, generation, now_us]);
        match started {
            Ok(trimmed) => {
                let (hard, last, base) = match &self.hosts[node].process {
                    Some(p) => (self.hosts[node].hard, p.log.last(), p.log.base()),
                    None => return,
                };
                self.trace(|| {
                    let torn = if trimmed { ", trimmed a torn tail" } else { "" };
                    format!(
                        "node {node} starts (generation {generation}): term {}, log ({}, {}]{torn}",
                        hard.term, base.index, last.index
                    )
                });
                let Some(process) = &self.hosts[node].process else {
                    return;
                };
                let first = process.replica.committed_config();
                if !has_wrong_dir {
                    self.checkers
                        .started(now_us, node, hard, &process.log, first);
                }
            }
            Err(_) if has_wrong_dir => return,
            Err(verdict) => {
                self.hosts[node].broken = true;
                let LogVerdict::Corrupt { at, reason } = verdict else {
                    return;
                };
                self.trace(|| format!("node {node} finds its log corrupt at {at:?}: {reason}"));
                self.checkers.refused(now_us, node, reason);
                return;
            }
        }
        self.execute(node, effects);
        self.open_client_port(node);
        self.mark_fit(node);
        for peer in 0..self.hosts.len() {
            let connects = peer != node
                && self.hosts[peer].is_up()
                && self.net.reaches(node, peer)
                && self.net.reaches(peer, node);
            if connects {
                let delay_us = self.net_rng.range(100, 5_000);
                self.events
                    .after(delay_us, Event::Socket(node, peer, SocketEvent::Connected));
                self.events
                    .after(delay_us, Event::Socket(peer, node, SocketEvent::Connected));
            }
        }
        self.wake_replica(node);
    }

    /// Ends the process. With `power_lost`, unsynced writes may be lost and peers are not notified.
    pub(super) fn end_process(&mut self, node: usize, power_lost: bool) {
        let now_us = self.events.now_us();
        if !self.hosts[node].is_up() {
            return;
        }
        let has_wrong_dir = self.wrong_dirs.kind_of(node).is_some();
        if !has_wrong_dir {
            self.stop_cloned_node();
        }
        let connections: Vec<u32> = match &self.hosts[node].process {
            Some(process) => process.connections.keys().copied().collect(),
            None => Vec::new(),
        };
        self.close_links(node, power_lost);
        self.hosts[node].kill(&mut self.disk_rng);
        for event in std::mem::take(&mut self.deferred[node]) {
            // Close the connections that clients opened while the process was paused.
            if let Event::ToNode(connection, ClientMessage::Open) = event {
                self.close_at_client(connection, 0);
            }
        }
        if power_lost {
            self.hosts[node].same_boot = false;
            let report = self.hosts[node].disk.lose_power(&mut self.disk_rng);
            self.trace(|| format!("node {node} loses power: {report:?}"));
        } else {
            self.trace(|| format!("node {node} stops running"));
        }
        self.event_log
            .record(&[3, node as u64, u64::from(power_lost), now_us]);
        if !has_wrong_dir {
            self.checkers.ended(now_us, node);
        }
        let silent_us = if power_lost { SECOND } else { 0 };
        for connection in connections {
            self.close_at_client(connection, silent_us);
        }
        let is_elsewhere = has_wrong_dir && node + 1 == self.hosts.len();
        if power_lost || is_elsewhere {
            return;
        }
        // Simulate what peers see when a process dies: the connection closes, and their attempt to
        // reconnect is refused.
        for peer in 0..self.hosts.len() {
            if peer != node && self.net.reaches(node, peer) {
                let lost_us = self.net_rng.range(1_000, 12_000);
                self.events
                    .after(lost_us, Event::Socket(peer, node, SocketEvent::Lost));
                self.events.after(
                    lost_us + 800,
                    Event::Socket(peer, node, SocketEvent::Refused),
                );
            }
        }
    }

    pub(super) fn freeze(&mut self, node: usize, for_us: Us) {
        let generation = self.hosts[node].generation;
        if self.hosts[node].is_up() && !self.hosts[node].frozen {
            self.silence_links(node, self.events.now_us());
            self.hosts[node].frozen = true;
            self.checkers.froze(node);
            self.trace(|| format!("node {node} pauses for {} ms", for_us / MS));
            self.events.after(for_us, Event::Thaw(node, generation));
        }
    }

    pub(super) fn thaw(&mut self, node: usize, generation: u64) {
        if self.hosts[node].generation != generation || !self.hosts[node].frozen {
            return;
        }
        self.hosts[node].frozen = false;
        self.event_log
            .record(&[4, node as u64, self.events.now_us()]);
        self.trace(|| format!("node {node} resumes"));
        for event in std::mem::take(&mut self.deferred[node]) {
            self.events.after(0, event);
        }
    }

    pub(super) fn socket_event(&mut self, node: usize, peer: usize, socket_event: SocketEvent) {
        if self.hosts[node].frozen {
            self.deferred[node].push(Event::Socket(node, peer, socket_event));
            return;
        }
        // Drop stale events: `Refused` if the peer has restarted, or `Connected` if it is down.
        if (socket_event == SocketEvent::Refused) == self.hosts[peer].is_up()
            && socket_event != SocketEvent::Lost
        {
            return;
        }
        if socket_event == SocketEvent::Connected && !self.accepts_peer(node, peer) {
            return;
        }
        let peer_id = self.ids[peer];
        let input = match socket_event {
            SocketEvent::Lost => Input::PeerLost { peer: peer_id },
            SocketEvent::Refused => Input::PeerRefused { peer: peer_id },
            SocketEvent::Connected => Input::PeerConnected { peer: peer_id },
        };
        self.core_input(node, input);
    }
}
