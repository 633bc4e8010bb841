//! Fake servers whose replies a scenario writes one by one.

use std::ops::Deref;
use std::sync::mpsc::{Receiver, channel};

use ticketing_harness::fake::{Action, FINGERPRINT, FakeServer, Handshake, Received};
use ticketing_harness::raw::frame;
use ticketing_harness::{TIMEOUT, wait_until};
use ticketing_protocol::extension::{ExtReply, Position, Sequence, Topology};
use ticketing_protocol::{Reply, RequestKind};

use crate::block_on;
use crate::driver::{Config, Driver, Ticket};

/// The replies after which a request is sent again: Moved without a leader, and errors 3 and 4.
pub const REDIRECTS: [(u8, &[u8]); 3] = [(b'M', &[255]), (b'E', &[3]), (b'E', &[4])];

pub fn cluster_config(seeds: &[impl std::fmt::Debug], resume: bool) -> Config {
    let identity = hex::encode(FINGERPRINT);
    Config::new(&format!(
        "connect = {seeds:?}\nidentity = {identity:?}\nresume = {resume}\n"
    ))
}

pub struct Script {
    pub servers: Vec<FakeServer>,
    requests: Receiver<(usize, Received)>,
}

impl Script {
    /// Starts a single node and a client, and waits for both of the client's connections.
    pub fn single(resume: bool) -> (Self, Driver) {
        let script = Self::start([Handshake::single()]);
        let client = Driver::single(script.servers[0].address, resume);
        script.wait_hellos(2);
        (script, client)
    }

    /// Starts three nodes that announce no leader, and a client that is connected to all of them.
    pub fn cluster(resume: bool) -> (Self, Driver) {
        let script = Self::start([0, 1, 2].map(Handshake::slot));
        let client = script.cluster_config(resume).start();
        script.wait_hellos(1);
        (script, client)
    }

    /// Starts one node, which redirects every request to `slot`.
    pub fn redirecting(own_slot: u8, slot: u8) -> Self {
        let moved = move |it: &Received| {
            Action::reply(Reply::Moved {
                request_id: it.id,
                slot,
            })
        };
        Self {
            servers: vec![block_on(FakeServer::start(
                Handshake::slot(own_slot),
                moved,
            ))],
            requests: channel().1,
        }
    }

    pub fn start(handshakes: impl IntoIterator<Item = Handshake>) -> Self {
        let (sender, requests) = channel();
        let servers = handshakes.into_iter().enumerate().map(|(slot, handshake)| {
            let sender = sender.clone();
            block_on(FakeServer::start(handshake, move |received| {
                let _ = sender.send((slot, received.clone()));
                Action::Ignore
            }))
        });
        Self {
            servers: servers.collect(),
            requests,
        }
    }

    pub fn cluster_config(&self, resume: bool) -> Config {
        let addresses: Vec<_> = self
            .servers
            .iter()
            .map(|it| it.address.to_string())
            .collect();
        cluster_config(&addresses, resume)
    }

    pub fn wait_hellos(&self, per_server: usize) {
        wait_until("the client has connected", || {
            self.servers
                .iter()
                .all(|it| it.hellos().len() >= per_server)
        });
    }

    /// Waits for the next acquire or release at any node.
    #[track_caller]
    pub fn next(&self) -> Request<'_> {
        let (slot, received) = self.requests.recv_timeout(TIMEOUT).expect("a request");
        Request {
            server: &self.servers[slot],
            slot,
            received,
        }
    }

    #[track_caller]
    pub fn next_many(&self, count: usize) -> Vec<Request<'_>> {
        (0..count).map(|_| self.next()).collect()
    }

    /// Expects the release of `token` as the next request, and confirms it.
    #[track_caller]
    pub fn confirm_release(&self, keys: &[&str], token: u64) {
        let release = self.next();
        assert_eq!(release.keys, keys);
        assert_eq!(release.token, token);
        let is_set = release.kind == RequestKind::ReleaseSet;
        release.reply(if is_set { b'G' } else { b'R' }, &[]);
    }

    /// Acquires a key, which also checks that the client sends no other request first.
    #[track_caller]
    pub fn hold(&self, client: &Driver, key: &str) -> Ticket {
        let call = client.without_callback(&[key]);
        let request = self.next();
        assert_eq!((&*request.keys[0], request.attempt), (key, 1));
        request.grant(7, 0);
        call.ticket()
    }

    /// Makes a node announce itself as the leader of `term`.
    pub fn elect(&self, slot: usize, term: u64) {
        self.announce(slot, slot, term);
    }

    pub fn announce(&self, server: usize, leader_slot: usize, term: u64) {
        let body = [&term.to_be_bytes()[..], &[leader_slot as u8]].concat();
        self.servers[server].broadcast(&frame(b'l', &body));
    }

    /// Makes a server send a topology in which its own address is that of `slot`.
    pub fn advertise<const N: usize>(
        &self,
        server: usize,
        slot: usize,
        config_index: u64,
        addresses: [&str; N],
    ) {
        self.servers[server].set_topology(&Topology {
            cluster_id: [0x0c; 16],
            config_index,
            own_address: addresses.get(slot).copied().unwrap_or_default().into(),
            addresses: addresses.map(String::from).into(),
        });
    }

    pub fn cancels(&self) -> usize {
        self.servers.iter().map(|it| it.cancels().len()).sum()
    }

    #[track_caller]
    pub fn wait_cancel(&self, slot: usize, acquire: &Received) {
        let cancel = (acquire.acquire_id, acquire.keys[0].clone());
        wait_until("Cancel arrives", || {
            self.servers[slot].cancels().contains(&cancel)
        });
    }
}

/// A request that awaits its reply.
pub struct Request<'a> {
    server: &'a FakeServer,
    /// The server's position in the script, which is usually its slot.
    pub slot: usize,
    received: Received,
}

impl Deref for Request<'_> {
    type Target = Received;

    fn deref(&self) -> &Received {
        &self.received
    }
}

impl Request<'_> {
    /// Encodes a reply whose body is the request id followed by `fields`.
    pub fn frame(&self, opcode: u8, fields: &[u8]) -> Vec<u8> {
        frame(opcode, &[&self.id.to_be_bytes(), fields].concat())
    }

    pub fn reply(&self, opcode: u8, fields: &[u8]) {
        self.send(&self.frame(opcode, fields));
    }

    pub fn grant(&self, token: u64, queued_ms: u32) {
        self.send_reply(ExtReply::Acquired {
            request_id: self.id,
            token,
            queued_ms,
        });
    }

    pub fn enqueue(&self, sequence: Sequence, ahead: u32, wait_ms: Option<u32>) {
        self.send_reply(ExtReply::Queued {
            request_id: self.id,
            sequence,
            position: Position { ahead, wait_ms },
        });
    }

    pub fn send(&self, bytes: &[u8]) {
        self.server.send(self.connection, bytes.to_vec());
    }

    pub fn disconnect(&self) {
        self.server.close(self.connection);
    }

    fn send_reply(&self, reply: ExtReply) {
        let mut bytes = Vec::new();
        reply.encode(&mut bytes);
        self.send(&bytes);
    }
}
