//! `make deploy`: installs a cluster, or brings its hosts' files up to date. It never stops a node.

use std::collections::BTreeSet;

use super::{Host, Planner, refuse_if_any, require};
use crate::facts::Config;
use crate::inventory::Inventory;
use crate::layout::{self, CONFIG, HostFile, Service};
use crate::state::Member;
use crate::step::{Change, Check, Edit, Step};
use crate::{Result, bug};

/// A node with its host, and the files that the host should have.
pub(super) struct Install<'a> {
    pub node: &'a Member,
    pub host: Host<'a>,
    pub files: Vec<HostFile>,
}

impl<'a> Planner<'a> {
    pub(super) fn deploy(&mut self, version: &str) -> Result {
        let Self { goal, state, .. } = *self;
        for host in self.nodes() {
            self.check_single_nodes(host);
        }
        if self.has_steps() {
            return Ok(());
        }
        refuse_if_any([self.unmet(&self.active()), self.unsafe_edits()].concat())?;
        if state.slots.is_empty() {
            self.edit(Edit::CreateCluster);
            return Ok(());
        }
        self.check_endpoints()?;
        self.check_revoked()?;
        self.check_same_tokens(&Vec::from_iter(&state.slots))?;
        for host in self.nodes() {
            self.certify_node(&state.slots[host.index], host);
        }
        self.update_clients(&state.slots[0])?;
        if !self.has_steps() {
            self.prepare_gateways()?;
        }
        if self.has_steps() {
            return Ok(());
        }

        let installs = self.installs(&goal.inventory);
        installs.iter().for_each(|own| self.check_install(own));
        self.check_gateways();
        self.record_checksum(version);
        installs.iter().for_each(|install| self.place(install));
        self.observe();
        let node_version = self.cluster_version().unwrap_or(version);
        self.update(&installs, Some(node_version))?;
        self.start(&installs, node_version);
        self.reach_leader();
        self.deploy_gateways(installs[0].host.version().unwrap_or(version))?;
        self.record(false);
        self.gate(self.is_healthy(&self.active()));
        self.advise_after_deploy(version);
        Ok(())
    }

    /// The binary for a node that has none. The operator's may be unable to share a cluster with the other nodes.
    fn cluster_version(&self) -> Option<&'a str> {
        let mut nodes = self.nodes();
        // Without the node's data, a host's binary is another node's.
        nodes.retain(|&host| self.has_slots_data(host));
        nodes.sort_by_key(|&host| (!self.is_serving(host), host.process.is_none()));
        let installed = |host: Host<'a>| host.version().filter(|&own| host.versions.contains(own));
        nodes.into_iter().find_map(installed)
    }

    pub(super) fn install(
        &self,
        lines: &Inventory,
        node: &'a Member,
        host: Host<'a>,
    ) -> Install<'a> {
        let files = layout::node_files(self.goal, lines, self.state, node);
        Install { node, host, files }
    }

    pub(super) fn installs(&self, lines: &Inventory) -> Vec<Install<'a>> {
        let install = |host: Host<'a>| self.install(lines, &self.state.slots[host.index], host);
        self.nodes().into_iter().map(install).collect()
    }

    /// Checks the files on this machine. New settings are also tried on the host, whose binary, CPUs
    /// and memory may not allow them.
    pub(super) fn check_install(&mut self, install: &Install<'_>) {
        let (node, host, files) = (install.node, install.host, &install.files);
        let args = "check-config --file-only ticketing.toml".to_owned();
        self.check(host, Check::Files(files.clone(), node.dir.clone(), args));
        if let Some(version) = host.running_version()
            && host.runs(node)
            && install.has_other_settings(host.config.as_ref())
        {
            match self.goal.is_dry_run {
                true => self.warn(format!(
                    "{host}: a dry run cannot try the new settings there"
                )),
                false => self.check(host, Check::Start(version.to_owned(), files.clone())),
            }
        }
    }

    /// Moves a new node's data to a staging directory on its host.
    ///
    /// Two copies of a data directory must never start. Once the upload is complete, the state
    /// directory names the one host that may use it, and drops its own copy. The hosts record that
    /// choice before the data is put in place.
    pub(super) fn place(&mut self, &Install { node, host, .. }: &Install<'_>) {
        self.change(host, (!host.has_user).then_some(Change::AddUser));
        if !self.state.is_placed(&node.dir) && self.data(node, host).is_none() {
            self.once(Step::Change(host.target, Change::StageData(node.clone())));
        }
        if !bug::KeepsLocalData.injected() {
            let login = self.goal.login(host.target);
            self.save(node.path("placed"), format!("{login}\n"));
            if self.state.has(&node.path("data")) {
                self.edit(Edit::Delete(node.path("data")));
            }
        }
    }

    /// Writes the nodes' files, and then reloads them: two nodes can connect only if both know the
    /// token. With a `version`, also installs whatever else a node needs to start.
    pub(super) fn update(&mut self, installs: &[Install<'_>], version: Option<&str>) -> Result {
        let (marker, mut reloads, mut has_changes) =
            (Service::NODE.reload_marker(), Vec::new(), false);
        for install @ &Install { node, host, .. } in installs {
            let changes = self.node_changes(install, version)?;
            has_changes |= !changes.is_empty();
            if has_changes && !bug::RecordsLast.injected() {
                self.record(true);
            }
            let needs_reload = |change: &Change| match change {
                // Any reload applies the paths of the certificates, so undoing that needs one too.
                Change::Write(file) => layout::is_reloadable(&file.path) || file.path == CONFIG,
                change => matches!(change, Change::Remove(_)),
            };
            let needs_reload = host.runs(node) && changes.iter().any(needs_reload);
            if needs_reload && !bug::ForgetsReload.injected() {
                self.change(host, [Change::Write(HostFile::public(&marker, ""))]);
            }
            self.change(host, changes);
            if needs_reload || (host.runs(node) && host.files.contains_key(&marker)) {
                reloads.push(host);
            }
        }
        for host in reloads {
            self.change(host, [Change::Reload]);
        }
        if has_changes && bug::RecordsLast.injected() {
            self.record(true);
        }
        Ok(())
    }

    fn node_changes(&self, install: &Install<'_>, version: Option<&str>) -> Result<Vec<Change>> {
        let (node, host, current) = (install.node, install.host, Service::NODE.link);
        let Some(version) = version else {
            return Ok(host.file_changes(&install.files));
        };
        let (mut changes, is_new) = (Vec::new(), self.data(node, host).is_none());
        // Only `make upgrade` changes a node's binary. Without the node's data, it is another node's.
        if is_new || host.version().is_none() {
            changes.extend(self.link_binary(host, current, version)?);
        }
        changes.extend(host.link(&host.machine.command_path, format!("{current}/ticketing")));
        changes.extend(host.file_changes(&install.files));
        changes.extend(is_new.then(|| Change::CommitData(node.clone())));
        changes.extend((!host.is_enabled).then_some(Change::Enable));
        Ok(changes)
    }

    /// Starts the nodes that are stopped. A node that exits again is not started twice.
    pub(super) fn start(&mut self, installs: &[Install<'_>], version: &str) {
        let stopped = installs.iter().filter(|own| !own.host.runs(own.node));
        let stopped = Vec::from_iter(stopped.map(|install| install.host));
        self.observe();
        for &host in &stopped {
            let version = host.version().unwrap_or(version).to_owned();
            self.check(host, Check::Start(version, Vec::new()));
        }
        let doubtful = stopped.iter().filter(|&&host| !self.is_down(host));
        let doubts = self.unready(&Vec::from_iter(doubtful.map(|host| host.target)));
        let conclusion = "no node was started, because two copies of one must never run";
        self.gate(require(doubts, self.goal.majority_timeout, conclusion));
        for host in stopped {
            self.once(Step::Change(host.target, Change::Start));
        }
    }

    pub(super) fn advise_restart(&mut self) {
        let is_due = |install @ &Install { node, host, .. }: &Install<'_>| {
            host.runs(node)
                && (host.has_newer_unit || install.has_other_settings(host.live_config()))
        };
        if self.installs(&self.goal.inventory).iter().any(is_due) {
            let command = self.goal.make("rolling-restart");
            self.advise(format!("the new settings need a restart; run {command}"));
        }
    }

    fn advise_after_deploy(&mut self, version: &str) {
        let dir = self.goal.inventory.state_dir.display();
        if self.progress.done.iter().any(Step::is_lasting) {
            self.advise(format!("clients: {dir}/client/client.toml"));
            if !self.goal.inventory.gateways.is_empty() {
                let token = format!("{dir}/client-CREDENTIAL/bearer.token");
                self.advise(format!(
                    "callers of a gateway: {token}, and its ca.pem for HTTPS"
                ));
            }
        }
        self.plan.summary.extend(self.missing_client_ca());
        self.advise_restart();
        let versions = BTreeSet::from_iter(self.active().into_iter().filter_map(Host::version));
        if versions.len() > 1 {
            self.advise(
                "the hosts have different binaries; run make upgrade or make rollback".into(),
            );
        } else if !versions.contains(version) {
            self.advise(format!(
                "{version} was not installed; only make upgrade changes the binary"
            ));
        }
    }
}

impl Install<'_> {
    fn config(&self) -> &str {
        let file = self.files.iter().find(|file| file.path == CONFIG);
        str::from_utf8(&file.expect("a node has a config").bytes).expect("a config is text")
    }

    fn has_other_settings(&self, found: Option<&Config>) -> bool {
        let wanted = Config::restart_settings(self.config());
        found.is_some_and(|found| Config::restart_settings(&found.text) != wanted)
    }
}

impl Host<'_> {
    /// False while the host runs an earlier node.
    pub(super) fn runs(self, node: &Member) -> bool {
        self.process.is_some() && self.live_origin() == Some(node.origin)
    }

    /// Writes the files that differ, and removes the revoked ones.
    pub(super) fn file_changes(self, files: &[HostFile]) -> Vec<Change> {
        let stale = files.iter().filter(|file| !file.is_on(&self));
        let mut changes = Vec::from_iter(stale.clone().cloned().map(Change::Write));
        changes.extend((layout::revoked_files(&self, files).into_iter()).map(Change::Remove));
        if self.needs_daemon_reload || stale.clone().any(|file| file.path.ends_with(".service")) {
            changes.push(Change::DaemonReload);
        }
        changes
    }
}
