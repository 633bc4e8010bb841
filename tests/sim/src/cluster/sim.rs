//! The setup and event loop of one simulation run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use ticketing_raftlog::NodeId;
use ticketing_raftlog::peers::Reason;

use super::admission::Link;
use super::faults::FaultInjector;
use super::members::Address;
use super::operator::Operator;
use super::scenarios::Scenarios;
use super::wrong_dirs::WrongDirs;
use crate::checkers::{Checkers, Failure};
use crate::clients::{Client, ClientEvent, KeyGenerator};
use crate::host::{Host, HostSetup, Process, ReplicaInput, genesis, host_of, node_id};
use crate::mutants::Mutant;
use crate::node::messages::{PeerFrame, Reply, Request, SnapshotFile};
use crate::plan::{MS, Plan, SECOND};
use crate::world::clock::Clock;
use crate::world::event_log::{EventLog, Keep};
use crate::world::events::{Events, Us};
use crate::world::network::{Network, NetworkProfile};
use crate::world::rng::Rng;

/// How long a log stays idle before it writes an empty batch to record its synced position.
pub(super) const IDLE_MARK_US: Us = 50 * MS;
/// How long a run continues after faults stop.
const RECOVERY_US: Us = 75 * SECOND;
/// Clients stop starting tasks this long after fault injection ends.
pub(super) const LAST_REQUEST_US: Us = 8 * SECOND;

/// A scheduled event. Hosts and clients are identified by index, and client connections by a `u32`.
#[derive(Debug)]
pub enum Event {
    Start(usize),
    /// An event for one server process, identified by its host and by which restart of it this is.
    Process(usize, u64, ProcessEvent),
    Frame {
        to: usize,
        from: usize,
        frame: PeerFrame,
    },
    /// The first host sees a change in its connection to the second.
    Socket(usize, usize, SocketEvent),
    /// `node` learns that the peer `by` refused its handshake.
    Refused {
        node: usize,
        by: usize,
        reason: Reason,
    },
    Operator,
    ToNode(u32, ClientMessage),
    ToClient(u32, NodeMessage),
    /// A client timer fires.
    Client(usize, u64),
    /// A paused process resumes.
    Thaw(usize, u64),
    Fault,
    ExtraFault,
    Scenario,
    /// A node's data directory is swapped for an invalid one, or swapped back.
    WrongDirs,
    /// The leader proposes an Expire with a stale token.
    LateExpire,
    StopFaults,
}

#[derive(Debug)]
pub enum ProcessEvent {
    /// The node's Raft loop handles its queued messages and timers.
    Replica,
    /// A shard handles its inbox and timers.
    Shard(usize),
    /// The active disk job completes.
    Disk,
    /// A snapshot write completes. The flag is true if the snapshot came from the leader.
    SnapshotSaved(SnapshotFile, bool),
    /// The retry delay for a snapshot that did not fit on the disk has elapsed.
    SnapshotFailed(SnapshotFile, bool),
    /// The retry delay for a snapshot chunk that did not fit on the disk has elapsed.
    ChunkNotStored,
    /// The next log segment is preallocated.
    Spare,
    /// Timer: if the log has stayed idle for [`IDLE_MARK_US`], write its synced position to disk.
    Mark,
    /// Graceful shutdown begins.
    Stop,
    /// The process retries binding its client port.
    Open,
    FitToLead,
    /// Graceful shutdown finishes or times out.
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketEvent {
    Lost,
    Refused,
    Connected,
}

#[derive(Clone, Debug)]
pub enum ClientMessage {
    Open,
    Request(Request),
    Close,
}

#[derive(Clone, Debug)]
pub enum NodeMessage {
    Opened,
    Reply(Reply),
    Closed,
}

/// Counts of rare situations, so tests can check that the simulation reaches them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// How often each scripted scenario completed, in the order `Figure8`,
    /// `TruncatedThenCommitted`, `StaleLeader`.
    pub scenarios: [u64; 3],
    /// Committed Expires that matched no grant.
    pub noop_expires: usize,
    /// Three counts: nodes started with a wrong data directory, handshakes that peers refused as a
    /// result, and nodes that then exited.
    pub wrong_dirs: [u64; 3],
    /// Key sets granted, key sets expired, and `GroupMismatch` replies.
    pub sets: [u64; 3],
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} scenarios, {} no-op Expires, {} wrong data directories, {} key sets",
            self.scenarios.iter().sum::<u64>(),
            self.noop_expires,
            self.wrong_dirs[0],
            self.sets[0]
        )
    }
}

impl Coverage {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.noop_expires += other.noop_expires;
        for (own, other) in [
            (&mut self.scenarios, other.scenarios),
            (&mut self.wrong_dirs, other.wrong_dirs),
            (&mut self.sets, other.sets),
        ] {
            for (own, other) in own.iter_mut().zip(other) {
                *own += other;
            }
        }
    }
}

/// A connection between a client and a node.
#[derive(Clone, Debug)]
pub struct Connection {
    pub client: usize,
    pub slot: usize,
    /// The host that was serving the dialed address when the client connected.
    pub node: usize,
    pub open_at_client: bool,
}

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The event-log hash.
    pub hash: u64,
    /// The number of hashed events.
    pub events: u64,
    /// One line of statistics about terms, grants and replies.
    pub summary: String,
    /// Which rare situations occurred during the run.
    pub coverage: Coverage,
    /// The first invariant violation, if any.
    pub failure: Option<Failure>,
    /// The final lines of the event log, with [`Keep::Last`].
    pub event_log: Vec<String>,
    /// The duration of the run, in virtual microseconds.
    pub virtual_us: Us,
}

pub struct Sim {
    pub(super) plan: Plan,
    pub(super) rng: Rng,
    pub(super) net_rng: Rng,
    pub(super) disk_rng: Rng,
    pub(super) channel_rng: Rng,
    pub(super) members_rng: Rng,
    pub(super) events: Events<Event>,
    pub(super) net: Network,
    pub(super) hosts: Vec<Host>,
    pub(super) setup: HostSetup,
    pub(super) ids: Vec<NodeId>,
    pub(super) clients: Vec<Client>,
    pub(super) connections: BTreeMap<u32, Connection>,
    pub(super) checkers: Checkers,
    pub(super) event_log: EventLog,
    pub(super) faults_stopped: bool,
    pub(super) deferred: Vec<Vec<Event>>,
    pub(super) connection_count: u32,
    pub(super) injector: FaultInjector,
    /// The clients' address list, with one entry per voter.
    pub(super) addresses: Vec<Address>,
    pub(super) operator: Operator,
    pub(super) scenarios: Scenarios,
    pub(super) rare_rng: Rng,
    pub(super) wrong_dirs: WrongDirs,
    /// Peer connections, tracked only with [`Plan::checks_identity`].
    pub(super) links: BTreeMap<(usize, usize), Link>,
    /// For each pair of hosts whose handshake was refused, the earliest time to retry.
    pub(super) handshake_retry_us: BTreeMap<(usize, usize), Us>,
}

/// Runs `seed`, optionally with an injected bug.
#[must_use]
pub fn run(seed: u64, keep: Keep, mutant: Option<Mutant>) -> Outcome {
    run_to_end(Sim::new(seed, keep, mutant, mutant))
}

/// A control run: uses the settings designed to expose the bug `mutant`, but does not inject the
/// bug.
#[must_use]
pub fn run_without_bug(seed: u64, keep: Keep, mutant: Mutant) -> Outcome {
    run_to_end(Sim::new(seed, keep, Some(mutant), None))
}

fn run_to_end(mut sim: Sim) -> Outcome {
    let end_us = sim.plan.heal_at_us + RECOVERY_US;
    while sim.checkers.failure().is_none() {
        let Some(event) = sim.events.next(end_us) else {
            break;
        };
        // Catch panics in the code under test, so that the remaining seeds still run.
        let result = catch_unwind(AssertUnwindSafe(|| sim.handle(event)));
        if let Err(panic) = result {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            let now_us = sim.events.now_us();
            sim.checkers.panicked(now_us, text.unwrap_or_default());
        }
    }
    if sim.checkers.failure().is_none() {
        sim.finish();
    }
    Outcome {
        hash: sim.event_log.hash(),
        events: sim.event_log.events(),
        summary: sim.checkers.summary(),
        coverage: Coverage {
            scenarios: sim.scenarios.completed(),
            noop_expires: sim.checkers.noop_expires(),
            wrong_dirs: sim.checkers.wrong_dir_counts(),
            sets: sim.checkers.sets(),
        },
        failure: sim.checkers.failure().cloned(),
        event_log: sim.event_log.lines().map(str::to_owned).collect(),
        virtual_us: sim.events.now_us(),
    }
}

impl Sim {
    fn new(seed: u64, keep: Keep, tuned_for: Option<Mutant>, mutant: Option<Mutant>) -> Self {
        let mut rng = Rng::new(seed);
        // Use a separate stream, so that these draws do not shift the other random choices of a
        // seed.
        let mut members_rng = Rng::new(seed).fork(8);
        let mut plan = Plan::draw(&mut rng.fork(1));
        plan.draw_members(&mut members_rng);
        let mut rare_rng = Rng::new(seed).fork(9);
        plan.draw_rare(&mut rare_rng);
        let mut sets_rng = Rng::new(seed).fork(10);
        plan.draw_sets(&mut sets_rng);
        if let Some(tuned_for) = tuned_for {
            tuned_for.tune_plan(&mut plan);
        }
        let spares = plan.nodes..plan.nodes + plan.spares;
        // Add a host for impostor nodes, which run on a cloned data directory or another cluster's.
        let host_count = spares.end + usize::from(plan.wrong_dir_interval_us.is_some());
        let ids: Vec<NodeId> = (0..host_count).map(node_id).collect();
        let first = genesis(plan.nodes);
        let mut clock_rng = rng.fork(2);
        let drift = plan.drift_ppm;
        let mut clock = || {
            let ppm = clock_rng.range(0, 2 * drift) as i64 - drift as i64;
            Clock::new(clock_rng.range(1, 1_000) * SECOND, ppm)
        };
        let host = |(index, &id): (usize, &NodeId)| {
            Host::new(id, clock(), (index < plan.nodes).then_some(first))
        };
        let hosts: Vec<Host> = ids.iter().enumerate().map(host).collect();
        let mut client_rng = rng.fork(3);
        let key_generator = Rc::new(RefCell::new(KeyGenerator::default()));
        let clients: Vec<Client> = (0..plan.clients)
            .map(|number| {
                Client::new(
                    number,
                    &plan,
                    Rc::clone(&key_generator),
                    client_rng.fork(number as u64),
                    rare_rng.fork(number as u64),
                    sets_rng.fork(number as u64),
                )
            })
            .collect();
        let setup = HostSetup {
            timing: plan.timing,
            snapshot_every: plan.snapshot_every,
            #[cfg(feature = "bugs")]
            bug: mutant.and_then(Mutant::core_bug),
            #[cfg(feature = "bugs")]
            table_bug: mutant.and_then(Mutant::table_bug),
            node_bug: mutant.and_then(Mutant::node_bug),
            disk_bug: mutant.and_then(Mutant::disk_bug),
        };
        let mut sim = Self {
            net: Network::new(host_count, plan.clients, plan.profile.clone()),
            deferred: (0..host_count).map(|_| Vec::new()).collect(),
            checkers: Checkers::new(&plan),
            net_rng: rng.fork(4),
            disk_rng: rng.fork(5),
            channel_rng: rng.fork(6),
            injector: FaultInjector::new(rng.fork(7), host_count),
            addresses: (0..plan.nodes)
                .map(|node| Address {
                    node,
                    since: first.index.0,
                })
                .collect(),
            operator: Operator::new(members_rng.fork(1), spares),
            members_rng,
            scenarios: Scenarios::new(rare_rng.fork(100)),
            wrong_dirs: WrongDirs::new(rare_rng.fork(101)),
            rare_rng,
            links: BTreeMap::new(),
            handshake_retry_us: BTreeMap::new(),
            events: Events::default(),
            event_log: EventLog::new(keep),
            connections: BTreeMap::new(),
            connection_count: 0,
            faults_stopped: false,
            hosts,
            setup,
            ids,
            clients,
            rng,
            plan,
        };
        sim.event_log.record(&[seed]);
        let plan = sim.plan.clone();
        sim.trace(|| format!("seed {seed}: {plan:?}"));
        for node in 0..sim.plan.nodes {
            let at_us = sim.rng.below(20 * MS);
            sim.events.at(at_us, Event::Start(node));
        }
        for client in 0..sim.plan.clients {
            let at_us = sim.rng.below(SECOND);
            sim.events.at(at_us, Event::Client(client, 0));
        }
        if sim.plan.spares > 0 {
            let at_us = sim.members_rng.range(500 * MS, 6 * SECOND);
            sim.events.at(at_us, Event::Operator);
        }
        if sim.plan.wrong_dir_interval_us.is_some() {
            sim.events.at(2 * SECOND, Event::WrongDirs);
        }
        if sim.plan.scenario_interval_us.is_some() {
            sim.events.at(2 * SECOND, Event::Scenario);
        }
        if sim.plan.late_expire_interval_us.is_some() {
            sim.events.at(SECOND, Event::LateExpire);
        }
        sim.events.at(SECOND, Event::Fault);
        sim.events.at(sim.plan.heal_at_us, Event::StopFaults);
        sim
    }

    pub(super) fn trace(&mut self, message: impl FnOnce() -> String) {
        self.event_log.trace(self.events.now_us(), message);
    }

    pub(super) fn now_ms(&self, node: usize) -> u64 {
        self.hosts[node].clock.local_ms(self.events.now_us())
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Start(node) => self.start(node),
            Event::Process(node, generation, event) => {
                if self.hosts[node].generation != generation || !self.hosts[node].is_up() {
                    return;
                }
                if self.hosts[node].frozen {
                    self.deferred[node].push(Event::Process(node, generation, event));
                    return;
                }
                self.handle_process_event(node, event);
            }
            Event::Frame { to, from, frame } => {
                if self.hosts[to].frozen {
                    self.deferred[to].push(Event::Frame { to, from, frame });
                } else if self.hosts[to].is_up() && self.accepts_frame(to, from, &frame) {
                    self.trace(|| format!("{from} to {to}: {frame}"));
                    self.event_log
                        .record(&[1, to as u64, from as u64, self.events.now_us()]);
                    if let Some(process) = &mut self.hosts[to].process {
                        process
                            .replica_inbox
                            .push_back(ReplicaInput::Frame(from, frame));
                    }
                    self.wake_replica(to);
                }
            }
            Event::Socket(node, peer, socket_event) => self.socket_event(node, peer, socket_event),
            Event::Refused { node, by, reason } => self.refused(node, by, reason),
            Event::Operator => self.operate(),
            Event::ToNode(connection, incoming) => self.deliver_to_node(connection, incoming),
            Event::ToClient(connection, incoming) => self.deliver_to_client(connection, incoming),
            Event::Client(client, timer) => self.client(client, ClientEvent::Timer(timer)),
            Event::Thaw(node, generation) => self.thaw(node, generation),
            Event::Fault => self.fault(),
            Event::ExtraFault => self.extra_fault(),
            Event::Scenario => self.scenario(),
            Event::WrongDirs => self.step_wrong_dirs(),
            Event::LateExpire => self.late_expire(),
            Event::StopFaults => self.stop_faults(),
        }
    }

    fn stop_faults(&mut self) {
        self.trace(|| "faults stop".to_owned());
        self.restore_data_dir();
        self.faults_stopped = true;
        self.net.heal();
        self.net.set_profile(NetworkProfile::reliable());
        let now_us = self.events.now_us();
        for node in 0..self.hosts.len() {
            self.hosts[node].hung_until_us = 0;
            self.hosts[node].slow_until_us = 0;
            let generation = self.hosts[node].generation;
            self.thaw(node, generation);
            self.events.after(50 * MS, Event::Start(node));
            self.hosts[node].disk.remove_filler();
            for peer in 0..self.hosts.len() {
                if peer != node {
                    self.events
                        .after(20 * MS, Event::Socket(node, peer, SocketEvent::Connected));
                }
            }
        }
        self.checkers.faults_stopped(now_us);
    }

    fn finish(&mut self) {
        let now_us = self.events.now_us();
        let processes: Vec<(usize, &Process)> = self
            .hosts
            .iter()
            .enumerate()
            .filter_map(|(node, host)| Some((node, host.process.as_ref()?)))
            .collect();
        let unfinished: usize = self.clients.iter().map(Client::unfinished).sum();
        let knows_removed = |voter: NodeId, node: NodeId| {
            let host = self.hosts.get(host_of(voter));
            host.is_some_and(|host| host.is_up() && host.registry.was_removed(node))
        };
        self.checkers
            .finish(now_us, &processes, unfinished, &knows_removed);
        self.checkers.operator(self.operator.current_spare());
    }
}
