//! Model hosts, an operator's machine, and the invariants that every step must keep. A broken one panics.

mod changes;
mod edits;
mod facts;
mod host;
mod raft;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use ticketing_raftlog::NodeId;

pub use self::host::Host;
use self::raft::Raft;
pub use self::raft::problem;
use self::world::ModelWorld;
use super::binaries::supplied;
use crate::driver;
use crate::error::Error;
use crate::formats::Formats;
use crate::goal::{Goal, Operation, Supplied, Target};
use crate::inventory::Inventory;
use crate::layout::Service;
use crate::state::{Files, State};
use crate::step::Step;

pub const THREE: &str = "node a\nnode b\nnode c\n";
pub const SLOTS: [&str; 3] = ["slot-0", "slot-1", "slot-2"];
pub const GATEWAYS: &str = "gateway a credential=shop prefix=shop/ listen=a:8225 rooms=a:8226\n\
                            gateway g credential=shop listen=g:8225 rooms=g:8226\n";
/// A version that passes every check, and then exits at once.
pub const BROKEN: &str = "broken";
const GATEWAY_START: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Command {
    Deploy,
    /// With the hosts' serial.
    Restore(u64),
    Status,
    Restart,
    /// With the version.
    Upgrade(&'static str),
    Rollback,
    /// With `SLOT` and `HOST`.
    Replace(&'static str, &'static str),
}

/// A number is that of a step or an observation. Those are counted from 0 in each run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// The operator is killed during this step, which has this much of its effect.
    Kill(usize, Effect),
    /// In this observation, or from it on, a target's probe fails.
    Probe(usize, Target, Span),
    /// Likewise for the query of a target's process.
    Query(usize, Target, Span),
    /// Just before this observation, a node crashes for good.
    Crash(usize, Target),
    /// Just before this observation, the leader loses its leadership.
    Election(usize),
    /// Just before this observation, the operator removes a credential from the state directory.
    Revocation(usize, &'static str),
    /// From this step on, a colleague has the hosts' locks.
    LockLost(usize),
    /// The run loses the locks after its last observation.
    LockLostAtEnd,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Effect {
    None,
    Part,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Span {
    Once,
    Lasting,
}

#[derive(Clone, Default)]
pub struct Model {
    pub inventory: String,
    pub settings: toml::Table,
    pub state: Files,
    pub hosts: BTreeMap<String, Host>,
    pub raft: Raft,
    /// The binaries that do not report the first release's formats, by version.
    pub formats: BTreeMap<&'static str, Option<Formats>>,
    /// The version whose `check-config` finds an unknown format in the data.
    pub cannot_read_data: Option<&'static str>,
    /// The version that `BINARY=` names for any command other than an upgrade.
    pub binary: Option<&'static str>,
    pub may_change_addresses: bool,
    pub is_dry_run: bool,
    /// These hit the next run.
    pub faults: Vec<Fault>,
    /// The last run's output, without its error.
    pub output: String,
    /// The last run's steps.
    pub steps: Vec<Step>,
    /// The number of the last run's observations.
    pub observations: usize,
    now: Duration,
    id_count: u128,
    /// The nodes whose data has been put in place on some host.
    committed: BTreeSet<NodeId>,
    /// The tokens that some host has dropped.
    revoked: BTreeSet<Vec<u8>>,
}

impl Model {
    /// The empty hosts `a` to `g`.
    pub fn new(inventory: &str) -> Self {
        let hosts = ["a", "b", "c", "d", "e", "f", "g"].map(|name| (name.to_owned(), Host::new()));
        Self {
            inventory: inventory.to_owned(),
            hosts: hosts.into(),
            ..Self::default()
        }
    }

    /// A healthy cluster, led by slot 0.
    pub fn deployed(inventory: &str) -> Self {
        let mut model = Self::new(inventory);
        model.succeed(Command::Deploy);
        model
    }

    /// Runs the real driver and planner, and checks that a dry run or a refusal has changed no host.
    pub fn run(&mut self, command: Command) -> Result<(), Error> {
        self.output.clear();
        self.steps.clear();
        self.observations = 0;
        let goal = self.goal(command)?;
        let state_before = self.state.clone();
        let result = driver::run(&goal, &mut ModelWorld::new(self, &goal));
        if self.is_dry_run {
            self.state = state_before;
        }
        if self.is_dry_run || matches!(result, Err(Error::BeforeAnyChange(_))) {
            assert!(
                !self.steps.iter().any(Step::is_lasting),
                "a host was changed: {result:?}"
            );
        }
        self.faults.clear();
        result
    }

    #[track_caller]
    pub fn succeed(&mut self, command: Command) {
        if let Err(error) = self.run(command) {
            panic!("{command:?} did not converge:\n{}{error}", self.output);
        }
    }

    /// Runs a command that must fail, and returns all its output.
    #[track_caller]
    pub fn fail(&mut self, command: Command) -> String {
        match self.run(command) {
            Ok(()) => panic!("{command:?} succeeded:\n{}", self.output),
            Err(error) => format!("{}{error}", self.output),
        }
    }

    /// The goal that the command line would give for this command.
    fn goal(&mut self, command: Command) -> Result<Goal, Error> {
        let mut inventory = Inventory::parse(Path::new("prod"), &self.inventory)?;
        inventory.settings = self.settings.clone();
        let mut goal = Goal {
            binary: self.supplied_binary(command),
            operation: Operation::Status,
            inventory,
            node_unit: include_str!("../../../../../deploy/ticketing.service").to_owned(),
            gateway_unit: include_str!("../../../../../deploy/ticketing-gateway.service")
                .to_owned(),
            shared_files: b"shared".to_vec(),
            healthy_timeout: Duration::from_secs(15),
            majority_timeout: Duration::from_secs(5),
            run_id: format!("run {}", self.new_id()),
            restore: match command {
                Command::Restore(serial) => Some(serial),
                _ => None,
            },
            may_change_addresses: self.may_change_addresses,
            is_dry_run: self.is_dry_run,
        };
        goal.operation = match command {
            Command::Deploy | Command::Restore(_) => Operation::Deploy {
                version: self.binary.unwrap_or("v1").to_owned(),
            },
            Command::Status => Operation::Status,
            Command::Restart => Operation::Restart,
            Command::Upgrade(version) => Operation::Upgrade {
                version: version.to_owned(),
                formats: self.formats_of(version),
            },
            Command::Rollback => Operation::Rollback,
            Command::Replace(slot, entry) => goal.replace(slot, entry, &self.parsed_state())?,
        };
        Ok(goal)
    }

    /// The operator's binary. The deployment's own is `v1`, except that a restart or a rollback has none that matters.
    fn supplied_binary(&self, command: Command) -> Option<Supplied> {
        match (command, self.binary) {
            (Command::Upgrade(version), _) | (_, Some(version)) => Some(supplied(version, false)),
            (Command::Deploy | Command::Restore(_), None) => Some(supplied("v1", false)),
            (Command::Replace(..), None) => Some(supplied("v1", true)),
            (Command::Status | Command::Restart | Command::Rollback, None) => None,
        }
    }

    /// The formats that this version reports.
    fn formats_of(&self, version: &str) -> Option<Formats> {
        match self.formats.get(version) {
            Some(formats) => formats.clone(),
            None => Some(Formats::of_first_release()),
        }
    }

    pub fn parsed_state(&self) -> State {
        State::parse(self.state.clone()).unwrap_or_default()
    }

    pub fn host(&mut self, name: &str) -> &mut Host {
        self.hosts.get_mut(name).expect("a model host")
    }

    #[track_caller]
    pub fn edit_inventory(&mut self, old: &str, new: &str) {
        assert!(self.inventory.contains(old));
        self.inventory = self.inventory.replace(old, new);
    }

    /// Stops the node on this host.
    pub fn stop(&mut self, name: &str) {
        self.host(name).running.remove("ticketing");
        self.advance(Duration::ZERO);
    }

    pub fn lose_disk(&mut self, name: &str) {
        self.host(name).data.clear();
        self.stop(name);
    }

    /// 32 hex digits, whose first 8 differ from those of every earlier ID.
    fn new_id(&mut self) -> String {
        self.id_count += 1;
        format!("{:032x}", self.id_count << 96)
    }

    /// Moves the clock, tells the Raft model which nodes run, and checks that none runs twice.
    pub fn advance(&mut self, duration: Duration) {
        self.now += duration;
        let mut connected = BTreeMap::new();
        for host in self.hosts.values().filter(|host| !host.is_frozen) {
            if let (Some(id), Some(running)) = (host.node_id(), host.process(Service::NODE)) {
                let earlier = connected.insert(id, running.since);
                assert!(earlier.is_none(), "two copies of a data directory run");
            }
        }
        self.raft.connected = connected;
        self.raft.tick(self.now);
    }

    /// Whether the host's gateway has had time to start, and has a leader to talk to.
    fn is_gateway_ready(&self, host: &Host) -> bool {
        let gateway = host.process(Service::GATEWAY);
        self.raft.leader.is_some()
            && gateway.is_some_and(|running| self.now >= running.since + GATEWAY_START)
    }
}

/// The key in [`Model::hosts`] of the target's host. `a.test` is another name of the host `a`.
fn host_name(goal: &Goal, target: Target) -> &str {
    goal.login(target).host.trim_end_matches(".test")
}
