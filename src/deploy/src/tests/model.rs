//! Model hosts, an operator's machine, and the invariants that every step must keep. A broken one panics.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use ticketing_raftlog::NodeId;

use super::binaries::supplied;
use super::raft::Raft;
use crate::Result;
use crate::driver::{self, World};
use crate::facts::{Config, Data, Facts, Machine, Process, Reply, Verdicts};
use crate::formats::Formats;
use crate::goal::{Goal, Operation, Target};
use crate::inventory::Inventory;
use crate::layout::{CLIENT_CONFIG, CONFIG, HostFile, RECORD, SHARED_ARCHIVE, Service};
use crate::plan::Hosts;
use crate::state::{Files, State, is_token};
use crate::step::{Admin, Change, Check, Edit, Step};

pub const THREE: &str = "node a\nnode b\nnode c\n";
pub const SLOTS: [&str; 3] = ["slot-0", "slot-1", "slot-2"];
pub const GATEWAYS: &str = "gateway a credential=shop prefix=shop/ listen=a:8225 rooms=a:8226\n\
                            gateway g credential=shop listen=g:8225 rooms=g:8226\n";
/// A version that passes every check, and then exits at once.
pub const BROKEN: &str = "broken";
const STEP_TIME: Duration = Duration::from_millis(50);
const GATEWAY_START: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Command {
    Deploy,
    Restore(u64),
    Status,
    Restart,
    Upgrade(&'static str),
    Rollback,
    Replace(&'static str, &'static str),
}

/// Steps and observations are counted from 0 in each run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// The operator is killed during this step, which has this much of its effect.
    Kill(usize, Effect),
    /// In this observation, or from it on, a target's probe or query fails.
    Probe(usize, Target, Span),
    Query(usize, Target, Span),
    /// Just before this observation, a node crashes for good, or the leader loses its leadership.
    Crash(usize, Target),
    Election(usize),
    /// Just before this observation, the operator removes a credential from the state directory.
    Revocation(usize, &'static str),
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
    /// The version that `BINARY=` names for a deployment, a rollback or a replacement.
    pub binary: Option<&'static str>,
    pub may_change_addresses: bool,
    pub is_dry_run: bool,
    pub faults: Vec<Fault>,
    /// The last run's output, without its error, and its steps and number of observations.
    pub output: String,
    pub steps: Vec<Step>,
    pub observations: usize,
    now: Duration,
    ids: u128,
    /// The nodes whose data has been put in place on some host.
    committed: BTreeSet<NodeId>,
    /// The tokens that some host has dropped.
    revoked: BTreeSet<Vec<u8>>,
}

#[derive(Clone)]
pub struct Host {
    pub machine: Machine,
    pub is_reachable: bool,
    /// Whether its node runs, but neither replies nor reaches its peers.
    pub is_frozen: bool,
    pub files: BTreeMap<String, HostFile>,
    pub links: BTreeMap<String, String>,
    pub versions: BTreeSet<String>,
    pub data: BTreeMap<String, Data>,
    pub users: BTreeSet<&'static str>,
    pub enabled: BTreeSet<&'static str>,
    pub running: BTreeMap<&'static str, Running>,
    config: Option<Config>,
    started: Option<Config>,
    /// The signatures of `files`, which are slow to compute in a debug build.
    signatures: BTreeMap<String, String>,
}

#[derive(Clone)]
pub struct Running {
    pub version: String,
    pub since: Duration,
    /// The tokens as of the last start or reload.
    pub tokens: BTreeMap<String, Vec<u8>>,
    args: Vec<String>,
}

struct Run<'a> {
    model: &'a mut Model,
    goal: &'a Goal,
    is_killed: bool,
}

impl Model {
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

    pub fn run(&mut self, command: Command) -> Result {
        (self.output, self.steps, self.observations) = (String::new(), Vec::new(), 0);
        let (goal, state) = (self.goal(command)?, self.state.clone());
        let result = driver::run(
            &goal,
            &mut Run {
                model: self,
                goal: &goal,
                is_killed: false,
            },
        );
        if self.is_dry_run {
            self.state = state;
        }
        let claims_no_change = self.is_dry_run
            || result
                .as_ref()
                .is_err_and(|error| error.contains("nothing was changed"));
        assert!(
            !claims_no_change || !self.steps.iter().any(Step::is_lasting),
            "a host was changed: {result:?}"
        );
        self.faults.clear();
        result
    }

    #[track_caller]
    pub fn succeed(&mut self, command: Command) {
        if let Err(error) = self.run(command) {
            panic!("{command:?} did not converge:\n{}{error}", self.output);
        }
    }

    /// Returns all output.
    #[track_caller]
    pub fn fail(&mut self, command: Command) -> String {
        let result = self.run(command);
        self.output.clone()
            + &result
                .err()
                .unwrap_or_else(|| panic!("{command:?} succeeded:\n{}", self.output))
    }

    fn goal(&mut self, command: Command) -> Result<Goal> {
        let mut inventory = Inventory::parse(Path::new("prod"), &self.inventory)?;
        inventory.settings = self.settings.clone();
        let binary = match (command, self.binary) {
            (Command::Upgrade(version), _) | (_, Some(version)) => Some(supplied(version, false)),
            (Command::Deploy | Command::Restore(_), _) => Some(supplied("v1", false)),
            (Command::Replace(..), _) => Some(supplied("v1", true)),
            _ => None,
        };
        let mut goal = Goal {
            binary,
            operation: match command {
                Command::Deploy | Command::Restore(_) => {
                    Operation::Deploy(self.binary.unwrap_or("v1").to_owned())
                }
                Command::Status | Command::Replace(..) => Operation::Status,
                Command::Restart => Operation::Restart,
                Command::Upgrade(version) => {
                    Operation::Upgrade(version.to_owned(), self.formats_of(version))
                }
                Command::Rollback => Operation::Rollback,
            },
            inventory,
            node_unit: include_str!("../../../../deploy/ticketing.service").to_owned(),
            gateway_unit: include_str!("../../../../deploy/ticketing-gateway.service").to_owned(),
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
        if let Command::Replace(slot, entry) = command {
            goal.operation = goal.replace(slot, entry, &self.parsed_state())?;
        }
        Ok(goal)
    }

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

    pub fn stop(&mut self, name: &str) {
        self.host(name).running.remove("ticketing");
        self.advance(Duration::ZERO);
    }

    pub fn lose_disk(&mut self, name: &str) {
        self.host(name).data.clear();
        self.stop(name);
    }

    /// Like `ticketing credential add`.
    pub fn add_credential(&mut self, name: &str, prefixes: &[String]) {
        let token = self.new_id().into_bytes();
        for node in self.parsed_state().nodes {
            self.state.insert(
                format!("{}/credential-{name}.token", node.dir),
                token.clone(),
            );
            let entry = format!(
                "[{name}]\ntoken_file = 'credential-{name}.token'\nprefixes = {prefixes:?}\n"
            );
            self.state
                .entry(format!("{}/credentials.toml", node.dir))
                .or_default()
                .extend(entry.bytes());
        }
        self.state
            .insert(format!("client-{name}/client.token"), token);
    }

    pub fn remove_credential(&mut self, name: &str) {
        self.state.retain(|path, _| {
            !path.starts_with(&format!("client-{name}/"))
                && !path.contains(&format!("credential-{name}."))
        });
    }

    /// Starts to rotate the token in `DIR/NAME.token` for each of these directories.
    pub fn rotate(&mut self, dirs: &[&str], name: &str) {
        let new = self.new_id();
        for dir in dirs {
            let old = (self.state).insert(format!("{dir}/{name}.token"), new.clone().into());
            (self.state).insert(format!("{dir}/{name}-previous.token"), old.unwrap());
        }
    }

    pub fn delete_previous_tokens(&mut self) {
        self.state
            .retain(|path, _| !path.ends_with("-previous.token"));
    }

    /// Like `cp -r` of the state directory over an older copy.
    pub fn copy_over(&mut self, old: &Files) {
        self.state = old.clone().into_iter().chain(self.state.clone()).collect();
    }

    fn new_id(&mut self) -> String {
        self.ids += 1;
        format!("{:032x}", self.ids << 96)
    }

    pub fn advance(&mut self, duration: Duration) {
        self.now += duration;
        let mut connected = BTreeMap::new();
        for host in self.hosts.values().filter(|host| !host.is_frozen) {
            if let Some((id, running)) = host.node_id().zip(host.process(Service::NODE)) {
                assert!(
                    connected.insert(id, running.since).is_none(),
                    "two copies of a data directory run"
                );
            }
        }
        self.raft.connected = connected;
        self.raft.tick(self.now);
    }

    fn is_ready(&self, host: &Host) -> bool {
        self.raft.leader.is_some()
            && host
                .process(Service::GATEWAY)
                .is_some_and(|running| self.now >= running.since + GATEWAY_START)
    }

    fn create_node(&mut self, dir: &str) {
        self.state.insert(format!("{dir}/data"), Vec::new());
    }

    fn edit(&mut self, goal: &Goal, edit: &Edit) {
        match edit {
            Edit::CreateCluster => {
                let ids = Vec::from_iter(goal.inventory.nodes.iter().map(|_| self.new_id()));
                let (cluster, token) = (self.new_id(), self.new_id());
                let file = json!({
                    "cluster_id": cluster, "identity_fingerprint": cluster, "node_ids": ids, "added": []
                });
                self.state
                    .insert("cluster.json".to_owned(), file.to_string().into());
                if goal.inventory.uses_cluster_ca() {
                    self.state.insert("ca.pem".to_owned(), Vec::new());
                }
                for slot in 0..ids.len() {
                    self.create_node(&format!("slot-{slot}"));
                    self.state
                        .insert(format!("slot-{slot}/client.token"), token.clone().into());
                }
                self.raft.voters = ids.iter().filter_map(|id| NodeId::parse(id)).collect();
            }
            Edit::AddNode(slot, _) => {
                let (id, mut file) = (
                    self.new_id(),
                    serde_json::from_slice::<Value>(&self.state["cluster.json"]).unwrap(),
                );
                file["added"]
                    .as_array_mut()
                    .unwrap()
                    .push(json!({"slot": slot, "node_id": id}));
                self.state
                    .insert("cluster.json".to_owned(), file.to_string().into());
                self.create_node(&format!("slot-{slot}-{id:.8}"));
            }
            Edit::Certify(dir, hosts) => {
                let hosts = Vec::from_iter(hosts.iter().map(ToString::to_string)).join(",");
                let name = if dir.starts_with("gateway") {
                    "gateway.pem"
                } else {
                    "node.pem"
                };
                self.state.extend(
                    [name, "certified-hosts"]
                        .map(|name| (format!("{dir}/{name}"), hosts.clone().into())),
                );
            }
            Edit::AddCredential(name, prefixes) => self.add_credential(name, prefixes),
            Edit::CreateToken(path) => {
                let token = self.new_id();
                self.state.insert(path.clone(), token.into());
            }
            Edit::Save(path, bytes) => drop(self.state.insert(path.clone(), bytes.clone())),
            Edit::Delete(path) => drop(self.state.remove(path).expect("the file exists")),
        }
    }

    fn check_stop(&self, goal: &Goal, target: Target) {
        let (name, is_rollback) = (
            &goal.login(target).host,
            matches!(goal.operation, Operation::Rollback),
        );
        let host = &self.hosts[name];
        if target.service() == Service::GATEWAY {
            let others = goal
                .inventory
                .gateways
                .iter()
                .filter(|other| other.login.host != *name && !other.listen.host.is_loopback());
            let others =
                Vec::from_iter(others.map(|other| self.is_ready(&self.hosts[&other.login.host])));
            let is_last = self.is_ready(host) && !others.is_empty() && !others.contains(&true);
            assert!(is_rollback || !is_last, "stopped the last ready gateway");
        } else if let Some(id) = host
            .node_id()
            .filter(|_| host.process(Service::NODE).is_some())
        {
            assert!(
                is_rollback || !self.raft.needs(id, self.now),
                "stopped a node that the majority needs"
            );
            assert!(self.raft.leader != Some(id), "stopped the leader");
        }
    }

    fn change(&mut self, goal: &Goal, target: Target, change: &Change, is_partial: bool) -> Result {
        if matches!(
            change,
            Change::Restart { .. } | Change::Stop | Change::Retire
        ) {
            self.check_stop(goal, target);
        }
        let (service, now, data) = (
            target.service(),
            self.now,
            goal.node(target).map_or("", |node| &node.data),
        );
        let host = self
            .hosts
            .get_mut(real_name(&goal.login(target).host))
            .expect("a model host");
        match change {
            Change::StageData(node) => {
                assert!(
                    self.state.contains_key(&format!("{}/data", node.dir))
                        && host.users.contains("ticketing")
                );
                host.data.insert(
                    node.staging_dir(data),
                    if is_partial {
                        Data::NoIdentity
                    } else {
                        Data::Present
                    },
                );
            }
            Change::Restart { version, .. } => {
                assert!(host.versions.contains(version));
                host.links
                    .insert(service.link.to_owned(), format!("versions/{version}"));
                if !is_partial {
                    self.raft
                        .drained
                        .retain(|&id| Some(id) != host.node_id() || service == Service::GATEWAY);
                    host.is_frozen &= service == Service::GATEWAY;
                    host.start(service, now);
                    host.remove(&service.restart_marker());
                }
            }
            _ if is_partial => {}
            Change::AddUser => assert!(host.users.insert(service.name)),
            Change::CopyBinary(version, _) => drop(host.versions.insert(version.clone())),
            Change::RemoveBinary(version) => {
                assert!(
                    !host.links.values().any(|to| to.ends_with(version)),
                    "removed a binary that is in use"
                );
                host.versions.remove(version);
            }
            Change::Link(path, to) => drop(host.links.insert(path.clone(), to.clone())),
            Change::Write(file) => {
                assert!(
                    goal.restore.is_some() || !self.revoked.contains(&file.bytes),
                    "revived a revoked token"
                );
                assert!(file.owner == "root" || host.users.contains(file.owner));
                self.revoked.remove(&file.bytes);
                host.write(file.clone());
            }
            Change::Remove(path) => {
                let removed = host
                    .remove(path)
                    .filter(|file| file.path.ends_with(".token"));
                self.revoked.extend(removed.map(|file| file.bytes));
                host.links.remove(path);
            }
            Change::Unpack => host.write(HostFile::public(SHARED_ARCHIVE, &goal.shared_files[..])),
            Change::DaemonReload => {}
            Change::CommitData(node) => {
                assert_eq!(
                    host.data.remove(&node.staging_dir(data)),
                    Some(Data::Present),
                    "the upload is incomplete"
                );
                assert!(
                    self.committed.insert(node.origin.node_id),
                    "two copies of a data directory were put in place"
                );
                host.data.insert(node.data_dir(data), Data::Present);
            }
            Change::Enable => drop(host.enabled.insert(service.name)),
            Change::Start if host.running.contains_key(service.name) => {}
            Change::Start => host.start(service, now),
            Change::Reload => {
                let tokens = host.tokens(service);
                host.running
                    .get_mut(service.name)
                    .ok_or("the unit is not active")?
                    .tokens = tokens;
                host.remove(&service.reload_marker());
            }
            Change::Stop | Change::Retire => {
                host.running.remove(service.name);
                host.enabled
                    .retain(|&name| name != service.name || *change == Change::Stop);
            }
            Change::Admin(command) => {
                let id = host
                    .node_id()
                    .filter(|id| self.raft.connected.contains_key(id))
                    .ok_or("the node is down")?;
                self.raft.leader.ok_or("there is no leader")?;
                return self.administer(id, command);
            }
        }
        Ok(())
    }

    fn administer(&mut self, own: NodeId, command: &Admin) -> Result {
        let raft = &mut self.raft;
        match *command {
            Admin::Drain => raft.drain(own, self.now)?,
            Admin::TransferTo(slot) => raft.leader = Some(raft.voters[slot]),
            Admin::AddLearner(id, _) if raft.learners.contains(&id) => {}
            Admin::AddLearner(id, _) => raft.learners.push(id),
            Admin::RemoveLearner(id) => raft.learners.retain(|&learner| learner != id),
            Admin::Promote(id, slot) if raft.voters[slot] == id => {}
            Admin::Promote(id, slot) => {
                assert!(raft.learners.contains(&id));
                raft.connected
                    .get(&id)
                    .ok_or("the learner has not caught up")?;
                raft.learners.retain(|&learner| learner != id);
                let old = std::mem::replace(&mut raft.voters[slot], id);
                for host in self
                    .hosts
                    .values_mut()
                    .filter(|host| host.node_id() == Some(old))
                {
                    if host.running.remove("ticketing").is_some() {
                        host.data
                            .values_mut()
                            .for_each(|data| *data = Data::Retired);
                    }
                }
            }
        }
        Ok(())
    }

    fn reply(&self, host: &Host, target: Target) -> Result<Reply> {
        if target.service() == Service::GATEWAY {
            return Ok(Reply::Gateway(
                self.is_ready(host)
                    .then_some(())
                    .ok_or("HTTP 503".to_owned()),
            ));
        }
        let id = host
            .node_id()
            .filter(|_| !host.is_frozen)
            .ok_or("timed out")?;
        let mut lines = host.started.iter().flat_map(|started| started.text.lines());
        let slot = lines
            .find_map(|line| line.strip_prefix("slot = ")?.parse().ok())
            .expect("a slot");
        Verdicts::parse(&self.raft.verdicts(id, slot, self.now)).map(Reply::Node)
    }

    fn facts(&self, name: &str, target: Target) -> Result<Facts> {
        let name = real_name(name);
        let (host, service) = (&self.hosts[name], target.service());
        let has = |fault: fn(usize, Target, Span) -> Fault| {
            let lasts = (0..=self.observations)
                .any(|since| self.faults.contains(&fault(since, target, Span::Lasting)));
            lasts
                || self
                    .faults
                    .contains(&fault(self.observations, target, Span::Once))
        };
        if !host.is_reachable || has(Fault::Probe) {
            return Err("connection timed out".to_owned());
        }
        let text = |path: &str| {
            host.files
                .get(path)
                .map(|file| String::from_utf8_lossy(&file.bytes).into_owned())
        };
        let is_own = |path: &str| {
            path.starts_with(&service.path(""))
                || path == service.unit_path()
                || path == SHARED_ARCHIVE
        };
        let of_node = Some(host).filter(|_| service == Service::NODE);
        let reported = |version: &String| Some((version.clone(), self.formats_of(version)?));
        let unit = text(&service.unit_path()).unwrap_or_default();
        Ok(Facts {
            machine: Machine {
                id: name.to_owned(),
                formats: host.versions.iter().filter_map(reported).collect(),
                ..host.machine.clone()
            },
            has_user: host.users.contains(service.name),
            is_enabled: host.enabled.contains(service.name),
            is_active: host.running.contains_key(service.name),
            process: host.process(service).map(|running| Process {
                version: Some(running.version.clone()),
                args: running.args.clone(),
                reply: if has(Fault::Query) {
                    Err("the check crashed".to_owned())
                } else {
                    self.reply(host, target)
                },
            }),
            versions: host.versions.clone(),
            links: host.links.clone(),
            files: host
                .signatures
                .clone()
                .into_iter()
                .filter(|(path, _)| is_own(path))
                .collect(),
            config: of_node.and_then(|host| host.config.clone()),
            started: of_node.and_then(|host| host.started.clone()),
            record: of_node
                .and(text(RECORD))
                .map(|json| serde_json::from_str(&json).unwrap()),
            data: of_node.map(|host| host.data.clone()).unwrap_or_default(),
            client_config: text(CLIENT_CONFIG).filter(|_| of_node.is_none()),
            unit_args: unit.split_whitespace().map(str::to_owned).collect(),
            ..Facts::default()
        })
    }
}

/// `a.test` is another name of the host `a`.
fn real_name(name: &str) -> &str {
    name.trim_end_matches(".test")
}

impl Host {
    fn new() -> Self {
        let machine = Machine {
            has_systemd: true,
            has_io_uring: true,
            open_files: 16_384,
            file_system: "xfs".to_owned(),
            data_free_mib: 2048,
            binary_free_mib: 256,
            clock_skew_ms: -1000,
            command_path: "/usr/bin/ticketing".to_owned(),
            ..Machine::default()
        };
        let (files, links, versions, data, users, enabled, running, signatures) =
            Default::default();
        let (is_reachable, is_frozen, config, started) = (true, false, None, None);
        Self {
            machine,
            is_reachable,
            is_frozen,
            files,
            links,
            versions,
            data,
            users,
            enabled,
            running,
            config,
            started,
            signatures,
        }
    }

    pub fn write(&mut self, file: HostFile) {
        if file.path == CONFIG {
            self.config = Some(Config::parse(&String::from_utf8_lossy(&file.bytes)));
        }
        self.signatures.insert(file.path.clone(), file.signature());
        self.files.insert(file.path.clone(), file);
    }

    pub fn remove(&mut self, path: &str) -> Option<HostFile> {
        self.signatures.remove(path);
        self.files.remove(path)
    }

    pub fn text(&self, path: &str) -> String {
        String::from_utf8_lossy(&self.files[path].bytes).into_owned()
    }

    /// The node that the service last started.
    pub fn node_id(&self) -> Option<NodeId> {
        Some(self.started.as_ref()?.origin?.node_id)
    }

    /// A service with a broken binary or without its data is active, but has no process.
    pub fn process(&self, service: Service) -> Option<&Running> {
        let dir = self
            .started
            .as_ref()
            .and_then(|started| started.data_dir.as_ref());
        let has_data = service == Service::GATEWAY
            || dir.and_then(|dir| self.data.get(dir)) == Some(&Data::Present);
        self.running
            .get(service.name)
            .filter(|running| running.version != BROKEN && has_data)
    }

    pub fn tokens(&self, service: Service) -> BTreeMap<String, Vec<u8>> {
        let tokens = self.files.values().filter(|file| is_token(&file.path));
        tokens
            .filter_map(|file| {
                Some((
                    file.path.strip_prefix(&service.path(""))?.to_owned(),
                    file.bytes.clone(),
                ))
            })
            .collect()
    }

    pub fn start(&mut self, service: Service, since: Duration) {
        if service == Service::NODE {
            self.started = self.config.clone();
        }
        let version = self.links[service.link].replace("versions/", "");
        let args = self
            .text(&service.unit_path())
            .split_whitespace()
            .map(str::to_owned)
            .collect();
        self.running.insert(
            service.name,
            Running {
                version,
                since,
                tokens: self.tokens(service),
                args,
            },
        );
        self.remove(&service.reload_marker());
    }
}

impl World for Run<'_> {
    fn lock(&mut self) -> Result {
        Ok(())
    }

    fn observe(&mut self, targets: &[Target]) -> Hosts {
        let (model, name) = (&mut *self.model, |target| &self.goal.login(target).host);
        for fault in model.faults.clone() {
            match fault {
                Fault::Crash(at, target) if at == model.observations => model.stop(name(target)),
                Fault::Election(at) if at == model.observations => model.raft.leader = None,
                Fault::Revocation(at, name) if at == model.observations => {
                    model.remove_credential(name)
                }
                _ => {}
            }
        }
        model.advance(STEP_TIME);
        let hosts = targets
            .iter()
            .map(|&target| (target, model.facts(name(target), target)))
            .collect();
        model.observations += 1;
        assert!(model.observations < 1000, "the run does not end");
        hosts
    }

    fn read_state(&mut self) -> Result<Files> {
        if self.is_killed {
            Err("killed".to_owned())
        } else {
            Ok(self.model.state.clone())
        }
    }

    fn run(&mut self, step: &Step) -> Result {
        let (model, goal) = (&mut *self.model, self.goal);
        let effect = model.faults.iter().find_map(|fault| match *fault {
            Fault::Kill(at, effect) if at == model.steps.len() => Some(effect),
            _ => None,
        });
        self.is_killed = effect.is_some();
        let result = match (step, effect.unwrap_or(Effect::All)) {
            (_, Effect::None) => Ok(()),
            (Step::Change(target, change), effect) => {
                model.change(goal, *target, change, effect == Effect::Part)
            }
            (_, Effect::Part) => Ok(()),
            (Step::Edit(edit), _) => {
                model.edit(goal, edit);
                Ok(())
            }
            (Step::SaveInventory, _) => {
                model.inventory = goal.inventory.text.clone();
                Ok(())
            }
            (Step::Check(_, Check::SingleNode(_)), _) => {
                Err("the single node has 1 room".to_owned())
            }
            (Step::Check(_, Check::Start(_, files)), _)
                if files
                    .iter()
                    .any(|file| String::from_utf8_lossy(&file.bytes).contains("cores = [99]")) =>
            {
                Err("the host has no CPU 99".to_owned())
            }
            (Step::Check(_, Check::Start(version, _) | Check::Candidate(version)), _)
                if model.cannot_read_data == Some(version) =>
            {
                Err("format version 6 is not supported".to_owned())
            }
            (Step::Check(..), _) => Ok(()),
        };
        model.steps.push(step.clone());
        model.advance(STEP_TIME);
        if self.is_killed {
            Err("interrupted".to_owned())
        } else {
            result
        }
    }

    fn now(&self) -> Duration {
        self.model.now
    }

    fn sleep(&mut self, duration: Duration) {
        self.model.advance(duration);
    }

    fn print(&mut self, line: &str) {
        self.model.output += &format!("{line}\n");
    }

    fn warn(&mut self, line: &str) {
        self.print(line);
    }
}
