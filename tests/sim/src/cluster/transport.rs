//! TCP connections over the simulated network.

use std::collections::VecDeque;

use ticketing_core::limits::PEER_TCP_USER_TIMEOUT;
use ticketing_core::{peers, shard};
use xxhash_rust::xxh3::xxh3_64;

use super::sim::{Event, Sim};
use crate::host::SocketId;
use crate::plan::MS;
use crate::world::events::Us;
use crate::world::network::Block;

const SEND_TIMEOUT_US: Us = PEER_TCP_USER_TIMEOUT.as_micros() as Us;

#[derive(Debug)]
pub enum Packet {
    Connect,
    /// The connection is established. For a client, it has also authenticated.
    Accepted,
    Data(Vec<u8>),
    /// The sender has closed its side.
    End,
    Reset,
    /// Not a real packet: the local kernel has given up on the connection.
    TimedOut,
}

/// The code that reads a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// The first packet has not arrived.
    Unconnected,
    /// The socket is in this executor's accept queue.
    Backlog(usize),
    Peers(peers::ConnectionId),
    Shard(usize, shard::ConnectionId),
    Client {
        client: usize,
        link: usize,
    },
    Closed,
}

/// One end of a connection. Even IDs are the dialing ends.
#[derive(Debug)]
pub struct Socket {
    /// `None` for a client's end.
    pub host: Option<usize>,
    pub endpoint: Endpoint,
    pub inbox: VecDeque<Packet>,
    /// The client at the other end of a shard's socket.
    pub client: usize,
    pub sent_bytes: usize,
    /// How many bytes of replies the checkers have seen, sent or not.
    pub observed_bytes: usize,
    /// The unsent grants, as the stream offset at which the reply ends and the token.
    pub unsent_grants: VecDeque<(usize, u64)>,
    /// The socket accepts no data before this time.
    pub full_until_us: Us,
    pub is_severed: bool,
    /// Packets that a partition holds back, with the time at which they were sent.
    held: Vec<(Us, Packet)>,
    /// No packet arrives before this time.
    pub last_arrival_us: Us,
}

impl Sim {
    /// Opens a connection and returns the dialing end.
    pub fn dial(&mut self, from: Option<usize>, endpoint: Endpoint, to: usize) -> SocketId {
        let socket = self.sockets.len();
        for (host, endpoint) in [(from, endpoint), (Some(to), Endpoint::Unconnected)] {
            self.sockets.push(Socket {
                host,
                endpoint,
                inbox: VecDeque::new(),
                client: 0,
                sent_bytes: 0,
                observed_bytes: 0,
                unsent_grants: VecDeque::new(),
                full_until_us: 0,
                is_severed: false,
                held: Vec::new(),
                last_arrival_us: 0,
            });
        }
        self.send(socket, Packet::Connect);
        socket
    }

    /// The failure, if any, of the link on which `socket` sends.
    pub fn block_of(&self, socket: SocketId) -> Option<Block> {
        let to = self.sockets[socket ^ 1].host?;
        if self.hosts[to].boot_id.is_none() {
            return Some(Block::Packets);
        }
        let from = self.sockets[socket].host?;
        let hidden = self
            .wrong_dirs
            .is_undetectable(from, to)
            .then_some(Block::Packets);
        hidden.or(self.partitions.get(&(from, to)).copied())
    }

    pub fn send(&mut self, socket: SocketId, packet: Packet) {
        if let Some(at_us) = self.send_unordered(socket, packet) {
            self.sockets[socket].last_arrival_us = at_us;
        }
    }

    /// Sends a packet that later packets may overtake. Returns its arrival time.
    pub fn send_unordered(&mut self, socket: SocketId, packet: Packet) -> Option<Us> {
        let (now_us, block) = (self.now_us(), self.block_of(socket));
        let is_peer = [socket, socket ^ 1]
            .iter()
            .all(|end| self.sockets[*end].host.is_some());
        let leaves_us = now_us + if is_peer { self.link_delay_us() } else { 0 };
        let state = &mut self.sockets[socket];
        if state.is_severed {
            return None;
        }
        if block == Some(Block::Packets) || !state.held.is_empty() {
            if state.held.is_empty() {
                self.events
                    .after(SEND_TIMEOUT_US, Event::SendTimeout(socket));
            }
            state.held.push((now_us, packet));
            return None;
        }
        let at_us = state
            .last_arrival_us
            .max(leaves_us + self.plan.profile.draw_delay_us(&mut self.rng));
        self.events.at(at_us, Event::Packet(socket ^ 1, packet));
        Some(at_us)
    }

    pub fn send_timed_out(&mut self, socket: SocketId) {
        let (now_us, state) = (self.now_us(), &mut self.sockets[socket]);
        if state
            .held
            .first()
            .is_some_and(|(since_us, _)| since_us + SEND_TIMEOUT_US <= now_us)
        {
            self.sever(socket);
            self.deliver(socket, Packet::TimedOut);
        }
    }

    /// Sends the held packets whose links work again.
    pub fn resend_held(&mut self) {
        for socket in 0..self.sockets.len() {
            if !self.sockets[socket].held.is_empty()
                && self.block_of(socket) != Some(Block::Packets)
            {
                for (_, packet) in std::mem::take(&mut self.sockets[socket].held) {
                    self.send(socket, packet);
                }
            }
        }
    }

    /// Drops all further packets of a connection. Each end notices after its own random delay.
    pub fn sever(&mut self, socket: SocketId) {
        for end in [socket, socket ^ 1] {
            self.sockets[end].is_severed = true;
            self.sockets[end].held.clear();
            self.events.after(
                self.rng.range(1, 1_000) * MS,
                Event::Packet(end, Packet::TimedOut),
            );
        }
    }

    pub fn close(&mut self, socket: SocketId, notifies: bool) {
        let state = &mut self.sockets[socket];
        state.endpoint = Endpoint::Closed;
        state.inbox.clear();
        if let Some(process) = state
            .host
            .and_then(|host| self.hosts[host].process.as_mut())
        {
            for executor in &mut process.executors {
                executor.sockets.retain(|open| *open != socket);
            }
        }
        if notifies {
            self.send(socket, Packet::End);
        }
    }

    pub fn deliver(&mut self, socket: SocketId, packet: Packet) {
        if let Packet::Data(bytes) = &packet {
            self.event_log.record(xxh3_64(bytes));
        }
        match (self.sockets[socket].endpoint, packet) {
            (Endpoint::Unconnected, Packet::Connect) => self.accept(socket),
            (Endpoint::Closed, Packet::Data(_)) => self.send(socket, Packet::Reset),
            (Endpoint::Closed | Endpoint::Unconnected, _) => {
                self.sockets[socket].endpoint = Endpoint::Closed
            }
            (Endpoint::Client { client, link }, packet) => {
                self.deliver_to_client(client, link, packet)
            }
            (_, packet) => {
                self.sockets[socket].inbox.push_back(packet);
                self.notify_endpoint(socket);
            }
        }
    }

    /// Wakes the executor that owns a server's socket.
    pub fn notify_endpoint(&mut self, socket: SocketId) {
        match (self.sockets[socket].host, self.sockets[socket].endpoint) {
            (Some(host), Endpoint::Backlog(executor) | Endpoint::Shard(executor, _)) => {
                self.wake(host, executor, self.now_us())
            }
            (Some(host), Endpoint::Peers(_)) => self.peer_socket_ready(host, socket),
            _ => {}
        }
    }

    /// Puts a new connection into the accept queue of the replica, or of a random listening shard.
    fn accept(&mut self, socket: SocketId) {
        let is_peer = self.sockets[socket ^ 1].host.is_some();
        let process = self.sockets[socket]
            .host
            .and_then(|host| self.hosts[host].process.as_mut());
        let listener = process.and_then(|process| {
            let shards = process.shards.len();
            let index = if is_peer {
                shards
            } else {
                self.rng.index(shards)
            };
            let executor = &mut process.executors[index];
            ((is_peer || executor.is_listening) && !executor.has_stopped)
                .then_some((index, executor))
        });
        let Some((index, executor)) = listener else {
            self.close(socket, false);
            return self.send(socket, Packet::Reset);
        };
        executor.sockets.push(socket);
        self.sockets[socket].endpoint = Endpoint::Backlog(index);
        if is_peer {
            self.send(socket, Packet::Accepted);
        }
        self.notify_endpoint(socket);
    }
}
