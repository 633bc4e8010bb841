//! The setup and event loop of one simulation run.

use std::panic::{AssertUnwindSafe, catch_unwind};

use ticketing_raftlog::raft::{Core, Role};

use super::callers::Caller;
use super::client_driver::Timer;
use super::damaged_tails::TailDamage;
use super::lost_majority::LostMajority;
use super::operator::Operator;
use super::rollbacks::Backup;
use super::scenarios::Scenario;
use super::slow_disks::SlowDisks;
use super::slowness::SlowCluster;
use super::stuck_leader::StuckLeader;
use super::transport::{Packet, Socket};
use super::visitors::{RoomEvent, Visitors};
use super::wrong_dirs::WrongDirs;
use crate::checkers::{Checkers, Coverage, Failure};
use crate::clients::{Client, Workload};
use crate::host::{Host, Process, SocketId, host_of, node_id};
use crate::plan::{Focus, MS, Plan, SECOND};
use crate::world::clock::Clock;
use crate::world::event_log::{EventLog, Keep};
use crate::world::events::{Events, Us};
use crate::world::network::{NetworkProfile, Partitions};
use crate::world::rng::Rng;

/// The longest that a run continues after faults stop.
const RECOVERY_US: Us = 75 * SECOND;
/// Clients stop starting tasks this long after faults stop.
pub(super) const LAST_REQUEST_US: Us = 8 * SECOND;
/// How long a run continues once no work remains, for the last replies and expiries to spread.
const SETTLE_US: Us = 2 * SECOND;

/// A scheduled event. Hosts, executors and clients are identified by index.
#[derive(Debug)]
pub enum Event {
    Start(usize),
    Turn {
        host: usize,
        executor: usize,
    },
    DiskOp {
        host: usize,
        id: u64,
    },
    Packet(SocketId, Packet),
    /// Fails the socket if its packets are still held by a partition.
    SendTimeout(SocketId),
    /// A full socket accepts data again.
    Writable(SocketId),
    Client(usize, Timer),
    Room(RoomEvent),
    Operator,
    /// The operator queries a node or releases a lock.
    Inspect,
    Fault,
    ExtraFault,
    /// The host's last batch is damaged as soon as it has committed.
    DamageTail(usize),
    /// A single node loses power as soon as that can cost it an acknowledged write.
    DropWrite,
    /// The host's process is killed, and restarts at once.
    Restart(usize),
    Scenario,
    /// A node's data directory is swapped for an invalid one, or swapped back.
    WrongDirs,
    SlowDisks,
    Slowness,
    StuckLeader,
    /// A host's process pauses for this long.
    Throttle(usize, Us),
    StopFaults,
}

#[derive(Debug)]
pub struct Outcome {
    /// A hash of the time of every event and of every byte sent.
    pub hash: u64,
    /// The situations that occurred during the run.
    pub coverage: Coverage,
    /// The first invariant violation, if any.
    pub failure: Option<Failure>,
}

pub(super) struct Sim {
    pub plan: Plan,
    pub rng: Rng,
    /// A separate stream, so that a change in the server's timing does not change a seed's faults.
    pub fault_rng: Rng,
    pub events: Events<Event>,
    pub event_log: EventLog,
    pub checkers: Checkers,
    pub hosts: Vec<Host>,
    pub clients: Vec<Client>,
    pub callers: Vec<Caller>,
    pub visitors: Visitors,
    pub workload: Workload,
    pub sockets: Vec<Socket>,
    pub partitions: Partitions,
    /// The host behind each entry (slot) of the clients' address list.
    pub addresses: Vec<usize>,
    pub operator: Operator,
    pub backups: Vec<Backup>,
    pub scenario: Option<Scenario>,
    pub wrong_dirs: WrongDirs,
    pub lost_majority: Option<LostMajority>,
    pub slow: SlowCluster,
    pub slow_disks: Option<SlowDisks>,
    pub stuck: Option<StuckLeader>,
    pub tail_damage: Option<TailDamage>,
}

/// Runs `seed` until all work has finished or an invariant is violated.
#[must_use]
pub fn run(seed: u64, focus: Focus, keep: Keep) -> Outcome {
    let mut sim = Sim::new(seed, focus, keep, |plan| plan);
    // Catch panics in the code under test, so that the remaining seeds still run.
    let result = catch_unwind(AssertUnwindSafe(|| match sim.plan.focus {
        Focus::Floods => Some(crate::lockstep::flood::run(seed, keep)),
        _ => {
            sim.run();
            sim.compare_with_no_disk_timeouts(|| {
                let mut baseline =
                    Sim::new(seed, focus, Keep::Nothing, Plan::without_disk_timeouts);
                baseline.run_until(baseline.plan.heal_at_us);
                baseline
            });
            None
        }
    }));
    if let Ok(Some(outcome)) = result {
        return outcome;
    } else if let Err(panic) = result {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied());
        sim.checkers
            .check("assertions", Err(text.unwrap_or_default().to_owned()));
    }
    let (coverage, failure) = sim.checkers.into_results();
    Outcome {
        hash: sim.event_log.hash(),
        coverage,
        failure,
    }
}

impl Sim {
    fn new(seed: u64, focus: Focus, keep: Keep, adjust: fn(Plan) -> Plan) -> Self {
        let mut rng = Rng::new(seed);
        let plan = adjust(Plan::draw(&mut rng.fork(1), focus));
        let spares = plan.nodes..plan.nodes + plan.spares;
        // The last host runs impostors, on a cloned data directory or another cluster's.
        let host_count = spares.end + usize::from(plan.wrong_dir_interval_us.is_some());
        let mut clock = || Clock::new(rng.range(1, 5_000) * SECOND, Plan::draw_drift_ppm(&mut rng));
        let hosts = (0..host_count)
            .map(|host| Host::new(&plan, host, clock()))
            .collect();
        let client = |number| Client::new(number, &plan, &mut rng);
        let clients = (0..plan.clients).map(client).collect();

        let mut events = Events::default();
        for host in 0..plan.nodes {
            events.at(rng.below(20 * MS), Event::Start(host));
        }
        for client in 0..plan.clients {
            events.at(rng.below(SECOND), Event::Client(client, Timer::NextTask));
        }
        events.at(rng.range(500 * MS, 6 * SECOND), Event::Operator);
        if plan.has_rooms() {
            for event in [
                RoomEvent::Heartbeat,
                RoomEvent::Operator,
                RoomEvent::Arrival,
            ] {
                events.at(0, Event::Room(event));
            }
        }
        match plan.focus {
            Focus::SlowDisks => events.at(2 * SECOND, Event::SlowDisks),
            Focus::StuckLeader => events.at(2 * SECOND, Event::StuckLeader),
            _ => {}
        }
        events.at(SECOND, Event::Inspect);
        events.at(SECOND, Event::Fault);
        events.at(2 * SECOND, Event::WrongDirs);
        events.at(2 * SECOND, Event::Scenario);
        events.at(*rng.pick(&[0, 2 * SECOND]), Event::Slowness);
        events.at(plan.heal_at_us, Event::StopFaults);
        Self {
            fault_rng: rng.fork(3),
            events,
            event_log: EventLog::new(keep),
            checkers: Checkers::new(&plan),
            hosts,
            clients,
            callers: Vec::new(),
            visitors: Visitors::default(),
            workload: Workload::default(),
            sockets: Vec::new(),
            partitions: Partitions::new(),
            addresses: (0..plan.nodes).collect(),
            operator: Operator::new(spares),
            backups: Vec::new(),
            scenario: None,
            wrong_dirs: WrongDirs::default(),
            lost_majority: None,
            slow: SlowCluster::default(),
            slow_disks: None,
            stuck: None,
            tail_damage: None,
            rng,
            plan,
        }
    }

    pub fn now_us(&self) -> Us {
        self.events.now_us()
    }

    pub fn faults_stopped(&self) -> bool {
        self.now_us() >= self.plan.heal_at_us
    }

    pub fn trace(&self, message: impl FnOnce() -> String) {
        self.event_log.trace(self.now_us(), message);
    }

    /// The process on `host`, which must be running.
    pub fn process(&mut self, host: usize) -> &mut Process {
        self.hosts[host]
            .process
            .as_mut()
            .expect("a running process")
    }

    pub fn core(&self, host: usize) -> Option<&Core> {
        Some(self.hosts[host].process.as_ref()?.replica.core())
    }

    /// The leader with the highest term.
    pub fn leader(&self) -> Option<usize> {
        let cores = (0..self.hosts.len()).filter_map(|host| Some((host, self.core(host)?)));
        let leaders = cores.filter(|(_, core)| core.role() == Role::Leader);
        Some(leaders.max_by_key(|(_, core)| core.term())?.0)
    }

    /// Schedules `event` after a random delay around `mean_us`.
    pub fn repeat(&mut self, mean_us: Us, event: Event) {
        self.events
            .after(self.fault_rng.range(mean_us / 4, mean_us * 7 / 4), event);
    }

    fn run(&mut self) {
        self.trace(|| format!("{:?}", self.plan));
        let (mut until_us, mut was_idle) = (self.plan.heal_at_us + LAST_REQUEST_US, false);
        loop {
            self.run_until(until_us);
            if self.checkers.has_failed() {
                return;
            }
            let is_idle = self.unfinished_tasks() == 0 && self.checkers.history().held().is_empty();
            if was_idle && is_idle || until_us >= self.plan.heal_at_us + RECOVERY_US {
                return self.finish();
            }
            (until_us, was_idle) = (until_us + SETTLE_US, is_idle);
        }
    }

    /// Stops early at a violation.
    fn run_until(&mut self, until_us: Us) {
        while !self.checkers.has_failed()
            && let Some(event) = self.events.next(until_us)
        {
            self.checkers.set_time(self.now_us());
            self.event_log.record(self.now_us());
            self.handle(event);
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Start(host) => self.start(host),
            Event::Turn { host, executor } => self.turn(host, executor),
            Event::DiskOp { host, id } => self.run_disk_op(host, id),
            Event::Packet(socket, packet) => self.deliver(socket, packet),
            Event::SendTimeout(socket) => self.send_timed_out(socket),
            Event::Writable(socket) => self.notify_endpoint(socket),
            Event::Client(client, timer) => self.client_timer(client, &timer),
            Event::Room(event) => self.room_event(event),
            Event::Operator => self.operate(),
            Event::Inspect => self.inspect(),
            Event::StopFaults => self.stop_faults(),
            _ if self.faults_stopped() => {}
            Event::Fault => self.fault(),
            Event::ExtraFault => self.inject_any(),
            Event::DamageTail(host) => self.damage_tail(host),
            Event::DropWrite => self.drop_write(),
            Event::Restart(host) => {
                self.end_process(host, false);
                self.start(host);
            }
            Event::Scenario => self.step_scenario(),
            Event::WrongDirs if self.plan.focus == Focus::LostMajority => self.step_lost_majority(),
            Event::WrongDirs => self.step_wrong_dirs(),
            Event::SlowDisks => self.step_slow_disks(),
            Event::Slowness => self.step_slowness(),
            Event::StuckLeader => self.step_stuck_leader(),
            Event::Throttle(host, pause_us) => self.throttle(host, pause_us),
        }
    }

    fn stop_faults(&mut self) {
        self.trace(|| "faults stop".to_owned());
        self.restore_data_dir();
        (self.scenario, self.stuck) = (None, None);
        self.plan.profile = NetworkProfile::RELIABLE;
        self.plan.wake_delay_us = 100;
        self.heal();
        for (index, host) in self.hosts.iter().enumerate() {
            host.disk.set_capacity(None);
            host.disk.fail_after(None);
            self.events.after(50 * MS, Event::Start(index));
        }
        let cores = (0..self.hosts.len()).filter_map(|host| self.core(host));
        let timeout_ms = cores.map(|core| core.election_timeout_ms()).max();
        self.checkers.faults_stopped(timeout_ms.unwrap_or(0));
    }

    fn unfinished_tasks(&self) -> usize {
        let tasks: usize = self.clients.iter().map(Client::unfinished).sum();
        tasks
            + usize::from(self.operator.is_busy())
            + usize::from(self.checkers.has_room_commands_due())
    }

    fn finish(&mut self) {
        let mut knows_removed = Vec::new();
        for (voter, host) in self.hosts.iter_mut().enumerate() {
            // A node that never joined has no locks to write a snapshot from.
            if let Some(process) = &host.process
                && self.checkers.is_member(voter)
            {
                let check =
                    self.checkers
                        .corruption
                        .finish(voter, &process.counters, host.disk_fails);
                self.checkers.check("corruption", check);
            }
            if let Some(peers) = host.process.as_mut().and_then(|p| p.replica.peers_mut()) {
                let nodes = (0..self.plan.nodes + self.plan.spares).map(node_id);
                let removed = nodes.filter(|node| peers.was_removed(*node) == Some(true));
                knows_removed.extend(removed.map(|node| (node_id(voter), node)));
            }
        }
        // A learner that was removed early may know only the addresses in its config file.
        knows_removed
            .retain(|(voter, node)| self.hosts[host_of(*node)].dials.contains(&host_of(*voter)));
        let hosts = self.hosts.iter().enumerate();
        let processes: Vec<_> = hosts
            .filter_map(|(index, host)| Some((index, host.process.as_ref()?)))
            .collect();
        self.checkers
            .finish(&processes, self.unfinished_tasks(), &knows_removed);
    }
}
