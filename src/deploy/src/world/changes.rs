//! Carries out the steps that change a host.

use std::fs;
use std::time::Duration;

use super::{RealWorld, print, warn};
use crate::error::StepError;
use crate::goal::Target;
use crate::host::call::Call;
use crate::host::probe::query::admin_command;
use crate::layout::{self, HostFile, SHARED_ARCHIVE, Service};
use crate::local::{LocalError, files};
use crate::state::Member;
use crate::step::{Admin, Change, Source};

/// Exceeds the limits of `ticketing member`.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(150);
/// Exceeds `TimeoutStopSec` in both units.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(560);

impl RealWorld<'_> {
    pub(super) fn change(&mut self, target: Target, change: &Change) -> Result<(), StepError> {
        let service = target.service();
        let data_parent = self.goal.node(target).map_or("", |node| &node.data);
        let call = match change {
            Change::CopyBinary { version, source } => {
                return self.copy_binary(target, version, source);
            }
            Change::Write(file) => return self.write_file(target, file),
            Change::StageData(node) => return self.stage_data(target, node, data_parent),
            Change::Admin(command) => return self.administer(target, command),
            Change::AddUser => Call::new("add_user").arg(service.name),
            Change::RemoveBinary { version } => {
                Call::new("remove_directory").arg(layout::version_dir(version))
            }
            Change::Link { path, to } => Call::new("set_link").args([path, to]),
            Change::Remove { path } => Call::new("remove_file").arg(path),
            Change::Unpack => Call::new("install_shared_files")
                .arg(SHARED_ARCHIVE)
                .upload(&self.goal.shared_files),
            Change::DaemonReload => Call::new("reload_units"),
            Change::CommitData(node) => Call::new("commit_data")
                .args([node.staging_dir(data_parent), node.data_dir(data_parent)]),
            Change::Enable => Call::new("enable_service").arg(service.name),
            Change::Start => {
                Call::new("start_service").args([service.name, &service.reload_marker()])
            }
            Change::Reload => {
                Call::new("reload_service").args([service.name, &service.reload_marker()])
            }
            Change::Restart { version, .. } => Call::new("restart_service")
                .args([service.name, service.link, &layout::link_target(version)])
                .args([service.reload_marker(), service.restart_marker()]),
            Change::Stop => Call::new("stop_service").arg(service.name),
            Change::Retire => Call::new("retire_service").arg(service.name),
        };
        self.call(target, &call.timeout(CHANGE_TIMEOUT))?;
        if let Change::RemoveBinary { version } = change {
            self.forget_damage(target, version);
        }
        Ok(())
    }

    pub(super) fn write_file(&self, target: Target, file: &HostFile) -> Result<(), StepError> {
        let call = Call::new("install_file").args([&file.path, file.owner, file.mode()]);
        self.call(target, &call.upload(&file.bytes))?;
        Ok(())
    }

    /// Installs a version on the target's host, in place of any damaged copy.
    fn copy_binary(
        &mut self,
        target: Target,
        version: &str,
        source: &Source,
    ) -> Result<(), StepError> {
        let bytes = self.fetch_binary(version, source)?;
        let call = Call::new("install_binary").arg(layout::binary_path(version));
        self.call(target, &call.upload(&bytes))?;
        self.forget_damage(target, version);
        Ok(())
    }

    /// Notes that the target's host no longer has a damaged copy of this version, for every target on that host.
    fn forget_damage(&mut self, target: Target, version: &str) {
        let Ok(machine_id) = self.remote(target).map(|remote| remote.machine.id.clone()) else {
            return;
        };
        for remote in self.remotes.values_mut().flatten() {
            if remote.machine.id == machine_id {
                remote.machine.damaged_versions.remove(version);
            }
        }
    }

    /// Uploads a node's data from the state directory to its staging directory below `data_parent`.
    fn stage_data(
        &self,
        target: Target,
        node: &Member,
        data_parent: &str,
    ) -> Result<(), StepError> {
        let source = self.operator.state_dir.path.join(node.path("data"));
        let slot = node.slot;
        let names = files::list(&source, usize::MAX);
        let names = names.map_err(|cause| StepError::DataMissing { slot, cause })?;
        let (dir_names, file_names): (Vec<_>, Vec<_>) =
            names.iter().partition(|name| source.join(name).is_dir());

        let staging_dir = node.staging_dir(data_parent);
        let subdirs = dir_names.iter().map(|name| format!("{staging_dir}/{name}"));
        let create = Call::new("create_staging_directory").arg(&staging_dir);
        self.call(target, &create.args(subdirs))?;
        for name in file_names {
            let path = source.join(name);
            let file = HostFile {
                path: format!("{staging_dir}/{name}"),
                bytes: fs::read(&path).map_err(LocalError::at(&path))?,
                owner: Service::NODE.name,
            };
            self.write_file(target, &file)?;
        }
        Ok(())
    }

    /// Sends an admin command to the target's node, and prints the output that its step's line does not cover.
    fn administer(&self, target: Target, command: &Admin) -> Result<(), StepError> {
        let call = match command {
            Admin::Drain => admin_command(&["drain"]),
            Admin::TransferTo { slot } => admin_command(&["transfer-leader", "--to"]).arg(slot),
            Admin::AddLearner { id, peer_address } => {
                let call = admin_command(&["member", "add-learner", "--node-id"]).arg(id);
                call.arg("--peer-addr").arg(peer_address)
            }
            Admin::Promote { id, slot } => {
                let call = admin_command(&["member", "replace", "--node-id"]).arg(id);
                call.arg("--slot").arg(slot)
            }
            Admin::RemoveLearner { id } => {
                admin_command(&["member", "remove", "--node-id"]).arg(id)
            }
        };
        let reply = self.call(target, &call.timeout(ADMIN_TIMEOUT))?;
        match command {
            Admin::AddLearner { .. } => reply.text("stderr").lines().for_each(warn),
            Admin::RemoveLearner { .. } => print(&reply.text("output")),
            _ => {}
        }
        Ok(())
    }
}
