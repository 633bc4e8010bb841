//! The planner must understand the deployments of all releases, which `deploy/test/record-fixture.sh` has recorded.
//! It has no clock, so their certificates never expire here.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use ticketing_raftlog::NodeId;

use super::assert_contains;
use super::binaries::supplied;
use crate::facts::{
    Config, Data, Facts, FileSystem, Machine, Peer, Process, Report, Response, Role, Signature,
};
use crate::gateway_credentials::SECRET_FILE;
use crate::goal::{Goal, Operation, Target};
use crate::inventory::Inventory;
use crate::layout::{self, CLIENT_CONFIG, CONFIG, HostFile, RECORD, STARTED_CONFIG, Service};
use crate::local::state_dir::StateDir;
use crate::plan::{self, Hosts, Item, Plan, Progress};
use crate::state::{CHECKSUMS_DIR, Files, Placement, REVOKED_FILE, SERIALS_FILE, State, is_token};
use crate::step::{Change, Check, Edit, Source, Step};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures");

struct Deployment {
    dir: TempDir,
    goal: Goal,
    files: Files,
    hosts: Hosts,
}

#[test]
fn the_state_directory_and_the_records_are_read_whole() {
    for deployment in deployments() {
        let state = State::parse(deployment.files.clone()).unwrap();
        assert_eq!(state.nodes.len(), 4);
        assert_eq!(state.slots[1], state.nodes[3], "slot 1 was replaced");
        let lines = state.text(SERIALS_FILE).lines();
        assert_eq!(state.serials().count(), lines.count());
        for node in &state.slots {
            let target = Target::Node(node.slot);
            let login = deployment.goal.login(target);
            assert_eq!(state.placement(&node.dir), Some(Placement::of(login)));
            assert!(state.pending(node.slot).is_none());
            let facts = deployment.hosts[&target].as_ref().unwrap();
            assert_eq!(facts.origin(), Some(node.origin));

            // After a rollback, the release reads the record that this build writes.
            let path = format!("hosts/{}{RECORD}", login.host);
            let recorded: Value = read(deployment.dir.path(), &path).unwrap().parse().unwrap();
            for (field, value) in recorded.as_object().unwrap() {
                assert_eq!(&json!(facts.record)[field], value, "{field}");
            }
        }
    }
}

#[test]
fn the_status_is_healthy() {
    for mut deployment in deployments() {
        deployment.goal.operation = Operation::Status;
        let plan = deployment.plan().unwrap();
        assert_eq!(plan.warnings, [""; 0]);
        assert_contains(&plan.summary.join("\n"), "gateway host-4.test: ready");
        for item in plan.items {
            if let Item::Gate(Err(blocked)) = item {
                panic!("{:?}", blocked.problems);
            }
        }
    }
}

/// A later release may write other configs and units, but must keep the nodes, their addresses and the secrets. It
/// may add credentials, and give the gateways one of them.
#[test]
fn a_deployment_keeps_the_cluster() {
    for mut deployment in deployments() {
        // The first step would create this file.
        let secret = deployment.files.entry(SECRET_FILE.to_owned());
        secret.or_insert(vec![b'0'; 64]);
        let plan = deployment.plan().unwrap();
        assert!(plan.incomplete.is_none());
        // The goal has other shared files, and the gateways come last. So this shows that the plan is complete.
        let unpacks = |item: &Item| {
            matches!(
                item,
                Item::Step(Step::Change {
                    change: Change::Unpack,
                    ..
                })
            )
        };
        assert!(plan.items.iter().any(unpacks));
        for item in plan.items {
            let Item::Step(step) = item else { continue };
            assert!(deployment.is_harmless(&step), "{step:?}");
        }
    }
}

#[test]
fn the_revocations_and_the_serials_still_protect_the_hosts() {
    for mut deployment in deployments() {
        let token = read(deployment.dir.path(), "revoked.token").unwrap();
        let (files, path) = (&mut deployment.files, "slot-0/credential-billing.token");
        assert!(files.contains_key(REVOKED_FILE));
        files.insert(path.into(), token.into());
        assert_contains(&deployment.plan().err().unwrap(), "has a revoked token");

        deployment.files.remove(path);
        deployment.files.remove("client-shop/client.token");
        let warnings = deployment.plan().unwrap().warnings.join("\n");
        assert_contains(&warnings, "its credential shop was revoked");

        let serials = deployment.files.get_mut(SERIALS_FILE).unwrap();
        serials.truncate(serials.iter().position(|&byte| byte == b'\n').unwrap());
        assert_contains(&deployment.plan().err().unwrap(), "is older than");
    }
}

/// Release 0.1.0 recorded no checksums.
#[test]
fn a_replacement_downloads_no_binary_without_a_checksum() {
    for mut deployment in deployments() {
        let state = State::parse(deployment.files.clone()).unwrap();
        let goal = &mut deployment.goal;
        goal.operation = goal.replace("2", "host-2.test", &state).unwrap();
        let old = deployment.hosts[&Target::Node(2)].clone();
        deployment.hosts.insert(Target::OldNode, old);
        let plan = deployment.plan().unwrap();
        assert!(matches!(
            plan.items[..],
            [Item::Step(Step::Check {
                check: Check::UseBinary {
                    source: Source::Operator,
                    ..
                },
                ..
            })]
        ));

        deployment.goal.binary = Some(supplied("newer", true));
        (deployment.files).retain(|path, _| !path.starts_with(CHECKSUMS_DIR));
        assert_contains(&deployment.plan().err().unwrap(), "with BINARY=FILE");
    }
}

/// The recorded deployment of each release.
fn deployments() -> Vec<Deployment> {
    let paths = fs::read_dir(FIXTURES).unwrap();
    let mut archives = Vec::from_iter(paths.map(|entry| entry.unwrap().path()));
    archives.retain(|path| path.to_string_lossy().ends_with("-deployment.tar.gz"));
    assert!(!archives.is_empty());
    Vec::from_iter(archives.iter().map(|archive| Deployment::unpack(archive)))
}

impl Deployment {
    /// Its goal is `make deploy` with the binary that the hosts have.
    fn unpack(archive: &Path) -> Self {
        println!("reading {}", archive.display());
        let dir = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(archive).current_dir(&dir);
        assert!(tar.status().unwrap().success());
        let text = read(dir.path(), "inventory").unwrap();
        let mut goal = Goal {
            operation: Operation::Status,
            binary: None,
            inventory: Inventory::parse(&dir.path().join("inventory"), &text).unwrap(),
            node_unit: include_str!("../../../../deploy/ticketing.service").to_owned(),
            gateway_unit: include_str!("../../../../deploy/ticketing-gateway.service").to_owned(),
            shared_files: Vec::new(),
            healthy_timeout: Duration::ZERO,
            majority_timeout: Duration::ZERO,
            run_id: "today".to_owned(),
            restore: None,
            may_change_addresses: false,
            is_dry_run: false,
        };
        let hosts = Hosts::from_iter(goal.targets().into_iter().map(|target| {
            let host = dir.path().join("hosts").join(&goal.login(target).host);
            (target, Ok(facts(&host, target.service())))
        }));
        let version = hosts[&Target::Node(0)].as_ref().unwrap().running_version();
        goal.operation = Operation::Deploy {
            version: version.unwrap().to_owned(),
        };
        goal.binary = Some(supplied(version.unwrap(), false));
        let state_dir = StateDir {
            path: goal.inventory.state_dir.clone(),
        };
        Self {
            files: state_dir.read().unwrap(),
            dir,
            goal,
            hosts,
        }
    }

    /// The first plan of a run, or the message of its refusal.
    fn plan(&self) -> Result<Plan, String> {
        let state = State::parse(self.files.clone()).unwrap();
        let plan = plan::plan(&self.goal, &state, &self.hosts, &Progress::default());
        match &plan.refusal {
            Some(refusal) => Err(refusal.to_string()),
            None => Ok(plan),
        }
    }

    /// Whether a step keeps the nodes, their addresses and the secrets.
    fn is_harmless(&self, step: &Step) -> bool {
        match step {
            Step::Check { .. } => true,
            Step::Edit(Edit::Save { path, .. }) => {
                path == SERIALS_FILE || path.starts_with(CHECKSUMS_DIR)
            }
            Step::Change { target, change } => match change {
                Change::Write(file) => self.is_harmless_file(*target, file),
                Change::Restart { .. } => target.is_gateway(),
                Change::Unpack | Change::DaemonReload | Change::Reload => true,
                _ => false,
            },
            _ => false,
        }
    }

    /// A config must keep its essentials, and a node's token file may only grow. Of the other secrets, only a gateway's
    /// token may change.
    fn is_harmless_file(&self, target: Target, file: &HostFile) -> bool {
        if file.path == CONFIG {
            let old = self.hosts[&target].as_ref().unwrap().config.clone();
            let new = Config::parse(str::from_utf8(&file.bytes).unwrap());
            let essentials = |config: Config| {
                let addresses = [config.client, config.peer, config.admin];
                (config.origin, config.data_dir, addresses, config.tls)
            };
            old.map(essentials) == Some(essentials(new))
        } else if !is_token(&file.path) {
            !layout::is_reloadable(&file.path)
        } else if target.is_gateway() {
            file.path.ends_with("/client.token")
        } else {
            let old = read(self.dir.path(), &format!("hosts/host-0.test{}", file.path));
            file.bytes.starts_with(old.unwrap_or_default().as_bytes())
        }
    }
}

/// The facts of a running service, from the copy of its host in `host`.
fn facts(host: &Path, service: Service) -> Facts {
    let pairs = |name| {
        let text = read(host, name).unwrap();
        let pairs = text.lines().filter_map(|line| line.split_once(' '));
        BTreeMap::from_iter(pairs.map(|(path, rest)| (path.to_owned(), rest.to_owned())))
    };
    let links = pairs("links");
    let mut files = BTreeMap::new();
    for (path, mode_and_owner) in pairs("modes") {
        let (mode, owner) = mode_and_owner.split_once(' ').unwrap();
        let signature = Signature {
            sha256: layout::sha256(read(host, &path).unwrap().as_bytes()),
            mode: mode.to_owned(),
            owner: owner.to_owned(),
        };
        files.insert(path, signature);
    }
    let file_system = FileSystem {
        name: "xfs".to_owned(),
        is_ext4_or_xfs: true,
        free_mib: u64::MAX,
    };
    let version = links[service.link].replace("versions/", "");
    let unit = read(host, &service.unit_path()).unwrap();
    let command = unit.lines().find(|line| line.starts_with("ExecStart="));
    let args = Vec::from_iter(command.unwrap().split(' ').map(str::to_owned));
    let config = read(host, CONFIG).map(|text| Config::parse(&text));
    let data_dir = config.as_ref().and_then(|config| config.data_dir.clone());
    Facts {
        machine: Machine {
            id: host.display().to_string(),
            has_systemd: true,
            has_io_uring: true,
            open_files: u64::MAX,
            data_file_system: file_system.clone(),
            binary_file_system: file_system,
            command_path: "/usr/bin/ticketing".to_owned(),
            ..Machine::default()
        },
        has_user: true,
        is_enabled: true,
        is_active: true,
        process: Some(Process {
            version: Some(version.clone()),
            args: args.clone(),
            response: Ok(match read(host, "verdicts") {
                Some(verdicts) => Response::Node(report(&verdicts)),
                None => Response::GatewayReady,
            }),
        }),
        versions: [version].into(),
        links,
        files,
        config,
        started: read(host, STARTED_CONFIG).map(|text| Config::parse(&text)),
        record: read(host, RECORD).map(|json| serde_json::from_str(&json).unwrap()),
        data: BTreeMap::from_iter(data_dir.map(|dir| (dir, Data::Present))),
        client_config: read(host, CLIENT_CONFIG),
        unit_args: args,
        ..Facts::default()
    }
}

/// The report of a healthy node, from its recorded `ticketing status --verdicts`.
fn report(verdicts: &str) -> Report {
    let mut report = Report {
        role: Role::Follower,
        is_serving: false,
        peers: Vec::new(),
        problems: Vec::new(),
        spare_slots: Vec::new(),
    };
    for line in verdicts.lines() {
        match Vec::from_iter(line.split(' '))[..] {
            ["self", _, "leader"] => report.role = Role::Leader,
            ["self", _, "follower"] => {}
            ["serving", _] => report.is_serving = true,
            ["member", slot, id] => report.peers.push(Peer {
                id: NodeId::parse(id).unwrap(),
                slot: slot.parse().ok(),
                is_connected: true,
                last_error: None,
            }),
            ["spare", slot] => report.spare_slots.push(slot.parse().unwrap()),
            _ => panic!("the node was not healthy: {line}"),
        }
    }
    report
}

/// Reads a file by its absolute path on a host whose copy is in `root`.
fn read(root: &Path, path: &str) -> Option<String> {
    fs::read_to_string(root.join(path.trim_start_matches('/'))).ok()
}
