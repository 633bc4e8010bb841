//! Three nodes that take turns under a pipelined load, without faults or checkers, so that every run
//! executes the same instructions. The cost benchmark measures it.

pub mod flood;
#[cfg(test)]
mod hung_reads;
pub mod loads;
#[cfg(test)]
mod pauses;

use std::sync::mpsc::sync_channel;
use std::task::{Context, Waker};

use ticketing_core::auth::credentials::Login;
use ticketing_core::channels::inspect::{RoomEdit, ShardQuery};
use ticketing_core::channels::messages::ToShard;
use ticketing_core::limits::{
    FOLLOWER_APPLY_INTERVAL_US, RECENT_BYTES, SEGMENT_BYTES, STATE_HASH_EVERY,
};
use ticketing_core::locks::{TableLimits, key_hash, shard_of};
use ticketing_core::peers;
use ticketing_core::replica::{self, ScrubPolicy, SnapshotPolicy};
use ticketing_core::rooms::{Header, Settings};
use ticketing_core::shard::{Action, Event, Shard, ShardLimits};
use ticketing_protocol::extension::SigningKey;
use ticketing_raftlog::Durability;
use ticketing_raftlog::limits::SYNC_CEILING_STEP;

use self::loads::{CONNECTIONS, Client, Load, ROOM, ROOM_ID, Tally};
use crate::host::{Host, Process, host_at};
use crate::plan::{Focus, MS, Plan, SECOND};
use crate::world::clock::Clock;
use crate::world::events::Us;
use crate::world::rng::Rng;

const NODES: usize = 3;
/// The virtual time between two turns of an executor.
const TURN_US: Us = 250;

/// The state machines whose work is added up.
#[derive(Clone, Copy, Debug)]
pub enum Part {
    LeaderShards,
    LeaderReplica,
    /// The shards and the replicas of both followers.
    Followers,
}

/// Runs a piece of a part's work. What the drivers do, such as writing files, bypasses it.
pub type Meter<'a> = &'a mut dyn FnMut(Part, &mut dyn FnMut());

/// A node, and one of its peer connections.
type End = (usize, peers::ConnectionId);

/// A cluster, and clients that send a [`Load`].
pub struct Lockstep {
    hosts: Vec<Host>,
    /// The sending and the receiving end, for both directions of each connection.
    links: Vec<(End, End)>,
    leader: Option<usize>,
    clients: Vec<Client>,
    now_us: Us,
    holders: usize,
    tally: Tally,
    /// The nodes whose disk reads never complete.
    hung_readers: Vec<usize>,
}

impl Lockstep {
    /// Starts nodes with the server's default limits.
    fn boot(shards: usize, rng: &mut Rng, adjust: impl FnOnce(&mut Plan)) -> Self {
        let mut plan = Plan {
            nodes: NODES,
            shards: (shards as u64, shards as u64),
            channel_capacity: (64, 64),
            shard_limits: ShardLimits::default(),
            table_limits: TableLimits::default(),
            state_hash_every: STATE_HASH_EVERY,
            durability: Durability::Sync,
            segment_bytes: SEGMENT_BYTES,
            cache_bytes: RECENT_BYTES,
            sync_ceiling_step: SYNC_CEILING_STEP,
            snapshots: SnapshotPolicy {
                log_bytes: 1 << 40,
                log_entries: 1 << 40,
                catch_up_bytes: 0,
            },
            scrub: ScrubPolicy {
                interval_ms: 1 << 40,
                bytes_per_second: 1 << 20,
            },
            timing: Default::default(),
            // The rest concerns only the simulator. New draws there must not change this run.
            ..Plan::draw(&mut Rng::new(0), Focus::Any)
        };
        adjust(&mut plan);
        let start = |index| {
            let mut host = Host::new(&plan, index, Clock::new(0, 0));
            host.start(index, 0, &plan, rng).expect("a new node");
            host
        };
        Self {
            hosts: (0..NODES).map(start).collect(),
            links: Vec::new(),
            leader: None,
            clients: Vec::new(),
            now_us: 0,
            holders: 0,
            tally: Tally::default(),
            hung_readers: Vec::new(),
        }
    }

    /// Starts the nodes, and waits for a leader.
    fn start(shards: usize, rng: &mut Rng, adjust: impl FnOnce(&mut Plan)) -> Self {
        let mut this = Self::boot(shards, rng, adjust);
        let leader = loop {
            this.turn(&mut |_, work| work());
            if let Some(node) = (0..NODES).find(|&it| this.process(it).replica.is_ready()) {
                break node;
            }
        };
        this.leader = Some(leader);
        this
    }

    /// Starts a cluster and connects its clients.
    pub fn new(load: Load, shards: usize) -> Self {
        let mut this = Self::start(shards, &mut Rng::new(0), |_| {});
        let leader = this.leader.expect("a leader");
        if load == Load::RoomPolls {
            this.create_room(leader);
        }
        for number in 0..CONNECTIONS {
            let (now_us, shard) = (this.now_us, number % shards);
            let server = &mut this.process(leader).shards[shard];
            assert!(server.admit_connection());
            let id = server.connect(now_us, None, Login::default());
            this.clients.push(Client::new(load, number, shard, id));
        }
        while this.tally.preloaded < load.preloaded() {
            this.turn(&mut |_, work| work());
        }
        this.clients.iter_mut().for_each(Client::start_tasks);
        this
    }

    /// Completes at least this many operations.
    pub fn run(&mut self, operations: u64, meter: Meter<'_>) -> Tally {
        self.tally = Tally::default();
        while self.tally.operations < operations {
            self.turn(meter);
        }
        // Followers apply entries at intervals. Count that work in the run that caused it.
        self.now_us += FOLLOWER_APPLY_INTERVAL_US;
        let leader = self.leader;
        for node in (0..NODES).filter(|&it| Some(it) != leader) {
            self.replica_turn(node, &mut |work| meter(Part::Followers, work));
            for shard in 0..self.process(node).shards.len() {
                while self.wakes(node, shard) {
                    self.shard_turn(node, shard, &mut |work| meter(Part::Followers, work));
                }
            }
        }
        self.tally
    }

    fn create_room(&mut self, leader: usize) {
        // The shards learn in their next turn that the leader is ready.
        self.turn(&mut |_, work| work());
        let settings = Settings {
            is_paused: true,
            network_share_per_mille: 0,
            ..Settings::new(600)
        };
        let header = Header::new(ROOM_ID, SigningKey([1; 32]), settings);
        let (process, (reply, result)) = (self.process(leader), sync_channel(1));
        let shard = shard_of(
            key_hash(process.key_seed, ROOM.as_bytes()),
            process.shards.len(),
        );
        let query = ToShard::ShardQuery(ShardQuery::EditRoom {
            name: ROOM.to_owned(),
            edit: Box::new(RoomEdit::Create(header)),
            reply,
        });
        assert!(
            process.to_shards[usize::from(shard)]
                .try_send(query)
                .is_ok()
        );
        while result.try_recv().is_err() {
            self.turn(&mut |_, work| work());
        }
    }

    fn process(&mut self, node: usize) -> &mut Process {
        self.hosts[node].process.as_mut().expect("a running node")
    }

    fn turn(&mut self, meter: Meter<'_>) {
        self.now_us += TURN_US;
        assert!(self.now_us < 60 * SECOND, "the cluster makes no progress");
        for node in 0..NODES {
            let [shards, replica] = match self.leader == Some(node) {
                true => [Part::LeaderShards, Part::LeaderReplica],
                false => [Part::Followers; 2],
            };
            for shard in 0..self.process(node).shards.len() {
                if self.wakes(node, shard) {
                    self.shard_turn(node, shard, &mut |work| meter(shards, work));
                }
            }
            self.replica_turn(node, &mut |work| meter(replica, work));
        }
    }

    /// As in production, an idle shard takes no turn. Idle turns would hide the cost of a lock handoff.
    fn wakes(&mut self, node: usize, shard: usize) -> bool {
        let is_sending = |it: &Client| it.shard == shard && !it.unsent.is_empty();
        let has_input = self.leader == Some(node) && self.clients.iter().any(is_sending);
        let (now_ms, process) = (self.now_us / MS, self.process(node));
        let deadline_ms = process.shards[shard].next_deadline_ms();
        let doorbell = &process.executors[shard].doorbell;
        let rung = doorbell.poll_rung(&mut Context::from_waker(Waker::noop()));
        rung.is_ready() || has_input || deadline_ms.is_some_and(|it| it <= now_ms)
    }

    fn shard_turn(&mut self, node: usize, index: usize, meter: &mut dyn FnMut(&mut dyn FnMut())) {
        let now_us = self.now_us;
        let handle = |shard: &mut Shard, event: Event<'_>| shard.handle(now_us, event).unwrap();
        let shard = &mut self.hosts[node].process.as_mut().unwrap().shards[index];
        let is_own = |it: &&mut Client| self.leader == Some(node) && it.shard == index;
        let mut clients = Vec::from_iter(self.clients.iter_mut().filter(is_own));
        meter(&mut || {
            for client in clients.iter_mut().filter(|it| !it.unsent.is_empty()) {
                handle(shard, Event::Bytes(client.id, &client.unsent));
                client.unsent.clear();
            }
            while let Some(message) = shard.next_message() {
                handle(shard, Event::Message(message));
            }
            shard.tick(now_us);
        });
        while let Some(action) = shard.poll_action() {
            let Action::Write(id) = action else { continue };
            let client = clients.iter_mut().find(|it| it.id == id).expect("a client");
            client.receive(shard.output(id), &mut self.holders, &mut self.tally);
            meter(&mut || handle(shard, Event::Written(id, shard.output(id).len())));
        }
    }

    fn replica_turn(&mut self, node: usize, meter: &mut dyn FnMut(&mut dyn FnMut())) {
        let now = self.hosts[node].now(self.now_us);
        for ((from, sender), (to, receiver)) in self.links.clone() {
            while to == node && !self.process(from).peers().output(sender).is_empty() {
                let bytes = self.process(from).peers().output(sender).to_vec();
                let peers = self.process(to).peers();
                let Some(buffer) = peers.read_buffer(receiver) else {
                    break;
                };
                let count = bytes.len().min(buffer.len());
                buffer[..count].copy_from_slice(&bytes[..count]);
                meter(&mut || peers.received(now.us, receiver, count));
                self.process(from).peers().written(sender, count);
            }
        }
        let Host { disk, process, .. } = &mut self.hosts[node];
        let process = process.as_mut().expect("a running node");
        meter(&mut || process.replica.turn(now).unwrap());
        while let Some(action) = process.replica.poll_action() {
            match action {
                replica::Action::Append(append) => process.replica.disk_done(append.run()),
                replica::Action::Disk(op) => {
                    let (read_bytes, done) = (disk.read_bytes(), op.run());
                    if disk.read_bytes() == read_bytes || !self.hung_readers.contains(&node) {
                        process.replica.disk_done(done);
                    }
                }
                replica::Action::CloseSegment => {}
            }
        }
        if process.flags.port_wanted() {
            process.flags.open_port();
        }
        while let Some(action) = self.process(node).peers().poll_action() {
            if let peers::Action::Dial(id, address, _) = action {
                let (to, source) = (host_at(&address), ([192, 0, 2, 1], 1).into());
                let ends = [
                    (node, id),
                    (to, self.process(to).peers().accepted(now.us, source)),
                ];
                self.links.extend([(ends[0], ends[1]), (ends[1], ends[0])]);
                self.process(node).peers().connected(now.us, id);
            }
        }
    }
}
