//! Carries peer frames and client connections over the simulated network.

use super::sim::{ClientMessage, Connection, Event, LAST_REQUEST_US, NodeMessage, Sim};
use crate::clients::ClientEvent;
use crate::node::messages::{PeerFrame, Reply, ToShard};
use crate::plan::MS;
use crate::world::events::Us;

impl Sim {
    pub(super) fn send_frame(&mut self, from: usize, to: usize, frame: PeerFrame) {
        if self.scenario_drops(to, &frame) || !self.connected(from, to) {
            return;
        }
        let now_us = self.events.now_us();
        for at_us in self
            .net
            .send(now_us, from, to, &mut self.net_rng)
            .into_iter()
            .flatten()
        {
            let frame = frame.clone();
            self.events.at(at_us, Event::Frame { to, from, frame });
        }
    }

    pub(super) fn client(&mut self, client: usize, event: ClientEvent) {
        let now_us = self.events.now_us();
        let mut actions = Vec::new();
        let last_us = self.plan.heal_at_us + LAST_REQUEST_US;
        self.clients[client].handle(now_us, last_us, event, &mut actions);
        for action in actions {
            self.run_client_action(client, action);
        }
    }

    pub(super) fn run_client_action(
        &mut self,
        client: usize,
        action: crate::clients::ClientAction,
    ) {
        use crate::clients::ClientAction;
        let now_us = self.events.now_us();
        match action {
            ClientAction::Timer(after_us, timer) => {
                self.events.after(after_us, Event::Client(client, timer));
            }
            ClientAction::Connect(slot) => {
                let node = self.addresses[slot].node;
                self.connection_count += 1;
                let connection = self.connection_count;
                self.connections.insert(
                    connection,
                    Connection {
                        client,
                        slot,
                        node,
                        open_at_client: true,
                    },
                );
                self.send_to_node(connection, ClientMessage::Open);
            }
            ClientAction::Send(connection, request) => {
                self.checkers.sent(now_us, connection, &request);
                self.trace(|| format!("client {client} on connection {connection}: {request}"));
                self.send_to_node(connection, ClientMessage::Request(request));
            }
            ClientAction::Close(connection) => {
                if let Some(connection) = self.connections.get_mut(&connection) {
                    connection.open_at_client = false;
                }
                self.send_to_node(connection, ClientMessage::Close);
            }
            ClientAction::Report(event) => {
                self.trace(|| format!("client {client} {event}"));
                self.checkers.client(now_us, &event);
            }
        }
    }

    pub(super) fn send_to_node(&mut self, connection: u32, payload: ClientMessage) {
        let now_us = self.events.now_us();
        let Some(&Connection { client, node, .. }) = self.connections.get(&connection) else {
            return;
        };
        let endpoint = self.hosts.len() + client;
        match self.net.send(now_us, endpoint, node, &mut self.net_rng)[0] {
            Some(at_us) => self.events.at(at_us, Event::ToNode(connection, payload)),
            None => self.break_connection(connection),
        }
    }

    pub(super) fn send_to_client(&mut self, connection: u32, payload: NodeMessage) {
        let now_us = self.events.now_us();
        let Some(&Connection { client, node, .. }) = self.connections.get(&connection) else {
            return;
        };
        let endpoint = self.hosts.len() + client;
        match self.net.send(now_us, node, endpoint, &mut self.net_rng)[0] {
            Some(at_us) => self.events.at(at_us, Event::ToClient(connection, payload)),
            None => self.break_connection(connection),
        }
    }

    /// Breaks a client connection. Each end notices after its own random delay.
    pub(super) fn break_connection(&mut self, connection: u32) {
        let seen_us = self.net_rng.range(10, 1_500) * MS;
        self.close_at_client(connection, seen_us);
        let seen_us = self.net_rng.range(10, 1_500) * MS;
        self.events
            .after(seen_us, Event::ToNode(connection, ClientMessage::Close));
    }

    pub(super) fn close_at_client(&mut self, connection: u32, min_delay_us: Us) {
        let seen_us = min_delay_us + self.net_rng.range(1_000, 20_000);
        self.events
            .after(seen_us, Event::ToClient(connection, NodeMessage::Closed));
    }

    pub(super) fn deliver_to_node(&mut self, connection: u32, payload: ClientMessage) {
        let Some(&Connection { node, .. }) = self.connections.get(&connection) else {
            return;
        };
        if self.hosts[node].frozen {
            self.deferred[node].push(Event::ToNode(connection, payload));
            return;
        }
        let shard = self.rng.draw();
        let Some(process) = &mut self.hosts[node].process else {
            if matches!(payload, ClientMessage::Open) {
                self.close_at_client(connection, 0);
            }
            return;
        };
        self.event_log
            .record(&[11, u64::from(connection), self.events.now_us()]);
        if matches!(payload, ClientMessage::Open) {
            if process.stopping || !process.open {
                return self.close_at_client(connection, 0);
            }
            let shard = (shard % process.shards.len() as u64) as u16;
            process.connections.insert(connection, shard);
        }
        let Some(&shard) = process.connections.get(&connection) else {
            return;
        };
        let message = match payload {
            ClientMessage::Open => ToShard::Connected(connection),
            ClientMessage::Request(request) => ToShard::Requested(connection, request),
            ClientMessage::Close => {
                process.connections.remove(&connection);
                ToShard::Closed(connection)
            }
        };
        let opened = matches!(message, ToShard::Connected(_));
        if let ToShard::Requested(_, request) = &message {
            let now_us = self.events.now_us();
            let now_ms = self.hosts[node].clock.local_ms(now_us);
            self.checkers
                .arrived(now_us, now_ms, node, connection, request);
        }
        if let ToShard::Closed(_) = &message {
            self.checkers.disconnected(connection);
        }
        if let Some(process) = &mut self.hosts[node].process {
            process.shard_inbox[usize::from(shard)].push_back(message);
        }
        self.wake_shard(node, usize::from(shard));
        if opened {
            self.send_to_client(connection, NodeMessage::Opened);
        }
    }

    pub(super) fn deliver_to_client(&mut self, connection: u32, payload: NodeMessage) {
        let now_us = self.events.now_us();
        let Some(entry) = self.connections.get_mut(&connection) else {
            return;
        };
        if !entry.open_at_client {
            return;
        }
        let Connection { client, slot, .. } = *entry;
        self.event_log.record(&[12, u64::from(connection), now_us]);
        let event = match payload {
            NodeMessage::Opened => ClientEvent::Opened(slot, connection),
            NodeMessage::Reply(reply) => {
                if let Reply::LockReply(id, verdict) = reply {
                    self.checkers
                        .reply_received(now_us, connection, id, verdict);
                }
                ClientEvent::Reply(reply)
            }
            NodeMessage::Closed => {
                entry.open_at_client = false;
                // The client's side of the connection is now closed; instruct the node to close its
                // side.
                self.send_to_node(connection, ClientMessage::Close);
                ClientEvent::Closed(slot, connection)
            }
        };
        self.client(client, event);
    }
}
