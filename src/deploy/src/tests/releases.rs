//! The planner must understand the deployments of all releases, which `deploy/test/record-fixture.sh` has recorded.
//! It has no clock, so their certificates never expire here.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::assert_contains;
use super::binaries::supplied;
use crate::Result;
use crate::facts::{Config, Data, Facts, Machine, Process, Reply, Verdicts};
use crate::gateway_credentials::SECRET_FILE;
use crate::goal::{Goal, Operation, Target};
use crate::inventory::Inventory;
use crate::layout::{self, CLIENT_CONFIG, CONFIG, RECORD, STARTED_CONFIG, Service};
use crate::plan::{self, Hosts, Item, Plan, Progress};
use crate::ssh::local::Local;
use crate::state::{CHECKSUMS_DIR, Files, REVOKED_FILE, SERIALS_FILE, State, is_token};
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
            assert_eq!(state.placement(&node.dir).as_ref(), Some(login));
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
        assert_eq!(plan.incomplete, None);
        // The goal has other shared files, and the gateways come last. So this shows that the plan is complete.
        let unpacks = |item: &Item| matches!(item, Item::Step(Step::Change(_, Change::Unpack)));
        assert!(plan.items.iter().any(unpacks));
        for item in plan.items {
            let Item::Step(step) = item else { continue };
            let is_harmless = match &step {
                Step::Check(..) => true,
                Step::Edit(Edit::Save(path, _)) => {
                    path == SERIALS_FILE || path.starts_with(CHECKSUMS_DIR)
                }
                Step::Change(target, Change::Write(file)) if file.path == CONFIG => {
                    let old = deployment.hosts[target].as_ref().unwrap().config.clone();
                    let new = Config::parse(str::from_utf8(&file.bytes).unwrap());
                    let essentials = |own: Config| {
                        let addresses = [own.client, own.peer, own.admin];
                        (own.origin, own.data_dir, addresses, own.tls)
                    };
                    old.map(essentials) == Some(essentials(new))
                }
                Step::Change(Target::Node(_), Change::Write(file)) if is_token(&file.path) => {
                    let old = read(
                        deployment.dir.path(),
                        &format!("hosts/host-0.test{}", file.path),
                    );
                    file.bytes.starts_with(old.unwrap_or_default().as_bytes())
                }
                Step::Change(Target::Gateway(_), Change::Write(file)) if is_token(&file.path) => {
                    file.path.ends_with("/client.token")
                }
                Step::Change(_, Change::Write(file)) => !layout::is_reloadable(&file.path),
                Step::Change(target, Change::Restart { .. }) => target.is_gateway(),
                Step::Change(_, Change::Unpack | Change::DaemonReload | Change::Reload) => true,
                _ => false,
            };
            assert!(is_harmless, "{step:?}");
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
            [Item::Step(Step::Check(
                _,
                Check::UseBinary(_, Source::Operator)
            ))]
        ));

        deployment.goal.binary = Some(supplied("newer", true));
        (deployment.files).retain(|path, _| !path.starts_with(CHECKSUMS_DIR));
        assert_contains(&deployment.plan().err().unwrap(), "with BINARY=FILE");
    }
}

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
        goal.operation = Operation::Deploy(version.unwrap().to_owned());
        goal.binary = Some(supplied(version.unwrap(), false));
        let local = Local::new(&goal.inventory.state_dir, false).unwrap();
        Self {
            files: local.read_state().unwrap(),
            dir,
            goal,
            hosts,
        }
    }

    fn plan(&self) -> Result<Plan> {
        let state = self.goal.parse_state(self.files.clone())?;
        plan::plan(&self.goal, &state, &self.hosts, &Progress::default())
    }
}

/// The facts of a running service, from the copy of its host in `host`.
fn facts(host: &Path, service: Service) -> Facts {
    let pairs = |name| {
        let text = read(host, name).unwrap();
        let pairs = text.lines().filter_map(|line| line.split_once(' '));
        BTreeMap::from_iter(pairs.map(|(path, rest)| (path.to_owned(), rest.to_owned())))
    };
    let (links, mut files) = (pairs("links"), pairs("modes"));
    for (path, signature) in &mut files {
        let sum = layout::sha256(read(host, path).unwrap().as_bytes());
        *signature = format!("{sum} {signature}");
    }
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
            file_system: "xfs".to_owned(),
            data_free_mib: u64::MAX,
            binary_free_mib: u64::MAX,
            command_path: "/usr/bin/ticketing".to_owned(),
            ..Machine::default()
        },
        has_user: true,
        is_enabled: true,
        is_active: true,
        process: Some(Process {
            version: Some(version.clone()),
            args: args.clone(),
            reply: match read(host, "verdicts") {
                Some(text) => Ok(Reply::Node(Verdicts::parse(&text).unwrap())),
                None => Ok(Reply::Gateway(Ok(()))),
            },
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

fn read(root: &Path, path: &str) -> Option<String> {
    fs::read_to_string(root.join(path.trim_start_matches('/'))).ok()
}
