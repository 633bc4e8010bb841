//! The phases that give a node's host its data and its files, and start the node. Deployments, replacements and the
//! gateways' switch to their own credential share them.

use super::cluster::targets_of;
use super::{Cluster, Host, PlanBuilder, Refusal, binaries, data, require_none, serial};
use crate::bug;
use crate::facts::Config;
use crate::inventory::Inventory;
use crate::layout::{self, CONFIG, HostFile, Service};
use crate::state::{Member, Placement, State};
use crate::step::{Change, Check, Edit};

/// A node with its host, and the files that the host should have.
pub(super) struct Install<'a> {
    pub node: &'a Member,
    pub host: Host<'a>,
    pub files: Vec<HostFile>,
}

/// How much of a node an [`update`] installs.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    FilesOnly,
    /// Also whatever else the node needs to start. One that has no binary gets this version.
    Everything {
        version: &'a str,
    },
}

impl<'a> Install<'a> {
    /// The files are those for `inventory`, which during a replacement may be the one from before it.
    pub fn new(
        cluster: &Cluster<'a>,
        inventory: &Inventory,
        node: &'a Member,
        host: Host<'a>,
    ) -> Self {
        let files = layout::node_files(cluster.goal, inventory, cluster.state, node);
        Self { node, host, files }
    }

    /// One for each active node.
    pub fn all(cluster: &Cluster<'a>, inventory: &Inventory) -> Vec<Self> {
        let install =
            |host: Host<'a>| Self::new(cluster, inventory, &cluster.state.slots[host.index], host);
        cluster.active_nodes().into_iter().map(install).collect()
    }

    /// Whether the wanted config differs from `found` in a setting that only a restart applies.
    fn has_other_settings(&self, found: Option<&Config>) -> bool {
        let file = self.files.iter().find(|file| file.path == CONFIG);
        let wanted = String::from_utf8_lossy(&file.expect("a node has a config").bytes);
        found.is_some_and(|found| {
            Config::restart_settings(&found.text) != Config::restart_settings(&wanted)
        })
    }
}

/// Refuses a token that was changed for only some of these nodes, as in the directory of a replaced one.
pub(super) fn check_same_tokens(state: &State, nodes: &[&Member]) -> Result<(), Refusal> {
    let first_tokens = state.tokens(nodes[0]);
    for other in nodes {
        let other_tokens = state.tokens(other);
        let mut names = first_tokens.keys().chain(other_tokens.keys());
        if let Some(name) = names.find(|&name| first_tokens.get(name) != other_tokens.get(name)) {
            return Err(Refusal::TokensDiffer {
                name: (*name).to_owned(),
                first_dir: nodes[0].dir.clone(),
                other_dir: other.dir.clone(),
            });
        }
    }
    Ok(())
}

/// Has the binary check the node's files on this machine.
pub(super) fn check_files(plan: &mut PlanBuilder<'_>, install: &Install<'_>) {
    let check = Check::Files {
        files: install.files.clone(),
        source_dir: install.node.dir.clone(),
        args: ["check-config", "--file-only", "ticketing.toml"]
            .map(str::to_owned)
            .into(),
    };
    plan.check(install.host, check);
}

/// Reinstalls the binary of a node that has its data, and tries any new settings of a running node with it. The host's
/// binary, CPUs and memory may not allow them.
pub(super) fn check_on_host(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    install: &Install<'_>,
) -> Result<(), Refusal> {
    let Install { node, host, .. } = *install;
    if data::on_host(cluster, node, host).is_some() {
        binaries::repair(cluster, plan, host)?;
    }
    let has_new_settings = host.runs(node) && install.has_other_settings(host.config.as_ref());
    match host.facts.running_version() {
        Some(_) if has_new_settings && cluster.goal.is_dry_run => {
            plan.warn(format!(
                "{host}: a dry run cannot try the new settings there"
            ));
        }
        Some(version) if has_new_settings => {
            let version = version.to_owned();
            let new_files = install.files.clone();
            plan.check(host, Check::Start { version, new_files });
        }
        _ => {}
    }
    Ok(())
}

/// Moves a new node's data to a staging directory on its host.
///
/// Two copies of a data directory must never start. Once the upload is complete, the state directory names the one host
/// that may use it, and drops its own copy. The hosts record that choice before the data is put in place.
pub(super) fn place(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, install: &Install<'_>) {
    let Install { node, host, .. } = *install;
    if !host.has_user {
        plan.change(host, Change::AddUser);
    }
    if !cluster.state.is_placed(&node.dir) && data::on_host(cluster, node, host).is_none() {
        plan.change_once(host, Change::StageData(node.clone()));
    }
    if bug::KeepsLocalData.injected() {
        return;
    }
    let placement = Placement::of(cluster.goal.login(host.target));
    plan.save(node.path("placed"), format!("{placement}\n"));
    let path = node.path("data");
    if cluster.state.has(&path) {
        plan.edit(Edit::Delete { path });
    }
}

/// Records a new serial if anything changes, writes the files of all these nodes, and only then reloads them: two nodes
/// can connect only if both know the token.
pub(super) fn update(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    installs: &[Install<'_>],
    scope: Scope<'_>,
) -> Result<(), Refusal> {
    let mut all_changes = Vec::new();
    for install in installs {
        all_changes.push(changes(cluster, install, scope)?);
    }
    let has_changes = all_changes.iter().any(|changes| !changes.is_empty());
    if has_changes && !bug::RecordsLast.injected() {
        serial::record::record_new_serial(cluster, plan);
    }
    let mut to_reload = Vec::new();
    for (install, changes) in installs.iter().zip(all_changes) {
        let host = install.host;
        let is_running = host.runs(install.node);
        let needs_reload = is_running && changes.iter().any(is_applied_by_reload);
        if needs_reload && !bug::ForgetsReload.injected() {
            let marker = HostFile::public(Service::NODE.reload_marker(), "");
            plan.change(host, Change::Write(marker));
        }
        plan.changes(host, changes);
        if needs_reload || (is_running && host.is_reload_due()) {
            to_reload.push(host);
        }
    }
    for host in to_reload {
        plan.change(host, Change::Reload);
    }
    if has_changes && bug::RecordsLast.injected() {
        serial::record::record_new_serial(cluster, plan);
    }
    Ok(())
}

/// Whether a running node needs a reload after this change. The config has the paths of its certificates.
fn is_applied_by_reload(change: &Change) -> bool {
    match change {
        Change::Write(file) => layout::is_reloadable(&file.path) || file.path == CONFIG,
        Change::Remove { .. } => true,
        _ => false,
    }
}

/// The changes that one node's host needs, in order.
fn changes(
    cluster: &Cluster<'_>,
    install: &Install<'_>,
    scope: Scope<'_>,
) -> Result<Vec<Change>, Refusal> {
    let Install { node, host, .. } = *install;
    let Scope::Everything { version } = scope else {
        return Ok(host.file_changes(&install.files));
    };
    let is_new = data::on_host(cluster, node, host).is_none();
    let mut changes = Vec::new();
    // Only `make upgrade` changes a node's binary. Without the node's data, the host's binary is another node's.
    if is_new || host.version().is_none() {
        let running = host.running_version().filter(|_| !is_new);
        let version = running.unwrap_or(version);
        changes.extend(binaries::link_changes(
            cluster,
            host,
            Service::NODE.link,
            version,
        )?);
    }
    changes.extend(host.link_change(&host.machine.command_path, Service::NODE.linked_binary()));
    changes.extend(host.file_changes(&install.files));
    if is_new {
        changes.push(Change::CommitData(node.clone()));
    }
    if !host.is_enabled {
        changes.push(Change::Enable);
    }
    Ok(changes)
}

/// Starts the nodes that are stopped, once each is known to be down and its config has passed the check. A node that
/// exits again is not started twice. `version` is for a dry run, in which a new node has no binary yet.
pub(super) fn start(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    installs: &[Install<'_>],
    version: &str,
) {
    let not_running = installs
        .iter()
        .filter(|install| !install.host.runs(install.node));
    let stopped = Vec::from_iter(not_running.map(|install| install.host));
    plan.require_fresh_facts();
    for &host in &stopped {
        let check = Check::Start {
            version: host.version().unwrap_or(version).to_owned(),
            new_files: Vec::new(),
        };
        plan.check(host, check);
    }
    let mut doubtful = stopped.clone();
    doubtful.retain(|&host| !cluster.health.is_down(host));
    let doubts = cluster.health.reasons_not_serving(&targets_of(&doubtful));
    let conclusion = "no node was started, because two copies of one must never run";
    plan.gate(require_none(
        doubts,
        cluster.goal.majority_timeout,
        conclusion,
    ));
    for host in stopped {
        plan.change_once(host, Change::Start);
    }
}

/// Advises a rolling restart if a running node has a newer unit or newer settings than it was started with.
pub(super) fn advise_restart(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) {
    let needs_restart = |install: &Install<'_>| {
        let Install { node, host, .. } = *install;
        host.runs(node) && (host.has_newer_unit || install.has_other_settings(host.live_config()))
    };
    if Install::all(cluster, &cluster.goal.inventory)
        .iter()
        .any(needs_restart)
    {
        let command = cluster.goal.make("rolling-restart");
        plan.advise(format!("the new settings need a restart; run {command}"));
    }
}
