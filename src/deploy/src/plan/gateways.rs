//! Installs and restarts the gateways, one at a time.

use super::{Host, Planner, require};
use crate::layout::{self, CLIENT_CONFIG, HostFile, SHARED_ARCHIVE, Service};
use crate::state::Member;
use crate::step::{Change, Check};
use crate::{Result, bail, gateway_credentials};

impl<'a> Planner<'a> {
    /// Whether the host's gateway belongs to this cluster, or `None` if it has none that names one.
    pub(super) fn owns_gateway(&self, host: Host<'_>) -> Option<bool> {
        let mut lines = host.client_config.as_ref()?.lines();
        let found = lines.find(|line| line.starts_with("identity"))?;
        Some(!self.state.identity.is_empty() && found.contains(&self.state.identity))
    }

    pub(super) fn gateway_files(&self, host: Host<'_>) -> Vec<HostFile> {
        let line = &self.goal.inventory.gateways[host.index];
        layout::gateway_files(self.goal, self.state, line)
    }

    /// Checks each gateway's files and flags on this machine.
    pub(super) fn check_gateways(&mut self) {
        for host in self.gateways() {
            let line = &self.goal.inventory.gateways[host.index];
            let args = layout::gateway_flags(self.goal, self.state, line) + " --check";
            let dir = format!("client-{}", line.credential);
            self.check(host, Check::Files(self.gateway_files(host), dir, args));
        }
    }

    /// A replacement updates the secrets of the nodes, but not those with which the gateways connect.
    pub(super) fn check_gateway_secrets(&self, node: &Member) -> Result {
        for host in self.gateways() {
            let name = &self.goal.inventory.gateways[host.index].credential;
            let token = (self.state.files).get(&node.path(&format!("credential-{name}.token")));
            let token = token.map(|token| gateway_credentials::token(self.state, name, token));
            let cas = self.state.files_in(&format!("client-{name}"));
            let cas = cas.filter(|(file, _)| file.ends_with(".pem") || file.ends_with(".crt"));
            for file in cas.chain(token.as_deref().map(|token| ("client.token", token))) {
                if host.client_config.is_some() && !Service::GATEWAY.private_file(file).is_on(&host)
                {
                    let (file, command) = (file.0, self.goal.make("deploy"));
                    bail!(
                        "{host} lacks the new {file} of its credential {name}; first run {command}, \
                         or undo that change until the replacement is done"
                    );
                }
            }
        }
        Ok(())
    }

    /// Brings the gateways up to date. A new one gets `version`.
    pub(super) fn deploy_gateways(&mut self, version: &str) -> Result {
        let service = Service::GATEWAY;
        for host in self.gateways_in_order() {
            // Without a config, any binary is left from another gateway.
            let own = host.version().filter(|_| host.client_config.is_some());
            let changes = self.gateway_changes(host, own.unwrap_or(version))?;
            let (mut restarts, mut reloads) = (
                host.is_restart_due(),
                host.files.contains_key(&service.reload_marker()),
            );
            restarts |= host.process.is_none() && !self.has_restarted(host);
            for change in &changes {
                match change {
                    Change::Write(file) if changes_only_addresses(host, file) => {}
                    Change::Write(file) if is_reloadable(&file.path) => reloads = true,
                    Change::Write(_) => restarts = true,
                    _ => {}
                }
            }
            reloads &= host.process.is_some();
            if !changes.is_empty() {
                let mut marker = reloads.then(|| service.reload_marker());
                if restarts {
                    self.await_turn(host);
                    marker = Some(service.restart_marker());
                }
                self.record(true);
                self.change(
                    host,
                    marker.map(|path| Change::Write(HostFile::public(path, ""))),
                );
                self.change(host, changes);
            }
            let line = &self.goal.inventory.gateways[host.index];
            self.save(line.dir() + "/placed", format!("{}\n", line.login));
            if restarts {
                self.await_turn(host);
                self.restart_gateway(host, own.unwrap_or(version));
            } else if reloads {
                self.change(host, [Change::Reload]);
            }
        }
        self.await_restarted_gateways();
        Ok(())
    }

    pub(super) fn gateway_changes(&self, host: Host<'_>, version: &str) -> Result<Vec<Change>> {
        let (link, command) = (Service::GATEWAY.link, &host.machine.command_path);
        let mut changes = Vec::from_iter((!host.has_user).then_some(Change::AddUser));
        changes.extend(self.link_binary(host, link, version)?);
        // A node's binary takes precedence.
        if !host.links.contains_key(command) && host.machine.other_command.is_none() {
            changes.extend(host.link(command, format!("{link}/ticketing")));
        }
        let shared = HostFile::public(SHARED_ARCHIVE, &self.goal.shared_files[..]);
        changes.extend((!shared.is_on(&host)).then_some(Change::Unpack));
        changes.extend(host.file_changes(&self.gateway_files(host)));
        changes.extend((!host.is_enabled).then_some(Change::Enable));
        Ok(changes)
    }

    /// Those that are not ready come first, because a restart may repair them.
    pub(super) fn gateways_in_order(&self) -> Vec<Host<'a>> {
        let mut gateways = self.gateways();
        gateways.sort_by_key(|&host| self.is_serving(host));
        gateways
    }

    /// Waits until the gateway may restart. It could not become ready without a leader.
    pub(super) fn await_turn(&mut self, host: Host<'_>) {
        self.await_restarted_gateways();
        if self.leader().is_none() {
            self.gate(self.is_healthy(&self.nodes()));
        }
        let gate = self.may_stop_gateway(host);
        self.gate(gate);
    }

    pub(super) fn restart_gateway(&mut self, host: Host<'_>, version: &str) {
        let (version, was_down) = (version.to_owned(), host.process.is_none());
        self.change(host, [Change::Restart { version, was_down }]);
    }

    pub(super) fn await_restarted_gateways(&mut self) {
        let mut restarted = Vec::from_iter(self.restarts().map(|(target, _)| target));
        restarted.retain(|target| target.is_gateway());
        let timeout = self.goal.healthy_timeout;
        let conclusion = format!(
            "a gateway was not ready within {} s of its restart; see journalctl -u \
             ticketing-gateway on its host. {}",
            timeout.as_secs(),
            self.remedy_after_restart()
        );
        self.gate(require(self.unready(&restarted), timeout, conclusion));
    }
}

/// A gateway reads its client's files only when it starts.
fn is_reloadable(path: &str) -> bool {
    ["/bearer", "/gateway.", "/page.html"]
        .iter()
        .any(|name| path.contains(name))
}

/// A running gateway discovers the nodes, and needs their addresses only for its next start.
fn changes_only_addresses(host: Host<'_>, file: &HostFile) -> bool {
    let is_other = |line: &&str| !line.starts_with("connect");
    let wanted = String::from_utf8_lossy(&file.bytes);
    let is_same =
        |found: &String| (found.lines().filter(is_other)).eq(wanted.lines().filter(is_other));
    file.path == CLIENT_CONFIG && host.client_config.iter().any(is_same)
}
