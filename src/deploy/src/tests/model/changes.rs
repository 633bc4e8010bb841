//! The effects of a run's steps on the model hosts, and the invariants that they must keep.

use super::{Model, host_name};
use crate::facts::Data;
use crate::goal::{Goal, Operation, Target};
use crate::layout::{self, HostFile, SHARED_ARCHIVE, Service};
use crate::state::Member;
use crate::step::{Admin, Change};

/// The reason why a model host has failed to carry out a change.
type Failure = &'static str;

impl Model {
    /// Has the part of a change's effect that an interruption can leave. Most changes are atomic, and have none.
    pub(super) fn change_partly(&mut self, goal: &Goal, target: Target, change: &Change) {
        self.check_may_stop(goal, target, change);
        match change {
            Change::StageData(node) => self.stage_data(goal, target, node, Data::NoIdentity),
            Change::Restart { version, .. } => self.link_binary(goal, target, version),
            _ => {}
        }
    }

    /// Has the whole effect of a change.
    pub(super) fn change(
        &mut self,
        goal: &Goal,
        target: Target,
        change: &Change,
    ) -> Result<(), Failure> {
        self.check_may_stop(goal, target, change);
        let service = target.service();
        let now = self.now;
        let host = self.host(host_name(goal, target));
        match change {
            Change::AddUser => assert!(host.users.insert(service.name)),
            Change::CopyBinary { version, .. } => {
                host.versions.insert(version.clone());
                host.machine.damaged_versions.remove(version);
            }
            Change::RemoveBinary { version } => {
                let is_linked = host.links.values().any(|to| to.ends_with(version));
                assert!(!is_linked, "removed a binary that is in use");
                host.versions.remove(version);
                host.machine.damaged_versions.remove(version);
            }
            Change::Link { path, to } => {
                host.links.insert(path.clone(), to.clone());
            }
            Change::Write(file) => self.write_file(goal, target, file),
            Change::Remove { path } => {
                host.links.remove(path);
                if let Some(removed) = host
                    .remove(path)
                    .filter(|file| file.path.ends_with(".token"))
                {
                    self.revoked.insert(removed.bytes);
                }
            }
            Change::Unpack => host.write(HostFile::public(SHARED_ARCHIVE, &goal.shared_files[..])),
            Change::DaemonReload => {}
            Change::StageData(node) => self.stage_data(goal, target, node, Data::Present),
            Change::CommitData(node) => self.commit_data(goal, target, node),
            Change::Enable => {
                host.enabled.insert(service.name);
            }
            Change::Start if host.running.contains_key(service.name) => {}
            Change::Start => host.start(service, now),
            Change::Reload => {
                let tokens = host.tokens(service);
                let running = host
                    .running
                    .get_mut(service.name)
                    .ok_or("the unit is not active")?;
                running.tokens = tokens;
                host.remove(&service.reload_marker());
            }
            Change::Restart { version, .. } => self.restart(goal, target, version),
            Change::Stop => {
                host.running.remove(service.name);
            }
            Change::Retire => {
                host.running.remove(service.name);
                host.enabled.remove(service.name);
            }
            Change::Admin(command) => return self.administer(goal, target, command),
        }
        Ok(())
    }

    /// Panics if the change stops the leader, or, except in a rollback, a node or a gateway that the cluster needs.
    fn check_may_stop(&self, goal: &Goal, target: Target, change: &Change) {
        if !matches!(
            change,
            Change::Restart { .. } | Change::Stop | Change::Retire
        ) {
            return;
        }
        let is_rollback = matches!(goal.operation, Operation::Rollback);
        let host = &self.hosts[host_name(goal, target)];
        if target.is_gateway() {
            assert!(
                is_rollback || !self.is_last_ready_gateway(goal, target),
                "stopped the last ready gateway"
            );
        } else if let Some(id) = host.node_id()
            && host.process(Service::NODE).is_some()
        {
            assert!(
                is_rollback || !self.raft.needs(id, self.now),
                "stopped a node that the majority needs"
            );
            assert!(self.raft.leader != Some(id), "stopped the leader");
        }
    }

    /// Whether the gateway is ready, and there are others that callers can reach, of which none is.
    fn is_last_ready_gateway(&self, goal: &Goal, gateway: Target) -> bool {
        let is_ready = |target: Target| self.is_gateway_ready(&self.hosts[host_name(goal, target)]);
        let mut others = Vec::new();
        for (index, line) in goal.inventory.gateways.iter().enumerate() {
            if Target::Gateway(index) != gateway && !line.listen.host.is_loopback() {
                others.push(Target::Gateway(index));
            }
        }
        is_ready(gateway) && !others.is_empty() && !others.into_iter().any(is_ready)
    }

    /// Panics if the file is a token that a host has dropped before, unless this is a restore.
    fn write_file(&mut self, goal: &Goal, target: Target, file: &HostFile) {
        let was_revoked = self.revoked.remove(&file.bytes);
        assert!(
            goal.restore.is_some() || !was_revoked,
            "revived a revoked token"
        );
        let host = self.host(host_name(goal, target));
        assert!(file.owner == "root" || host.users.contains(file.owner));
        host.write(file.clone());
    }

    /// Uploads the node's data, which ends up in the state `result`.
    fn stage_data(&mut self, goal: &Goal, target: Target, node: &Member, result: Data) {
        assert!(self.state.contains_key(&node.path("data")));
        let host = self.host(host_name(goal, target));
        assert!(host.users.contains(Service::NODE.name));
        host.data
            .insert(node.staging_dir(data_parent(goal, target)), result);
    }

    /// Puts the staged data in place. Panics if that has happened for this node before, on any host.
    fn commit_data(&mut self, goal: &Goal, target: Target, node: &Member) {
        let parent = data_parent(goal, target);
        let host = self.host(host_name(goal, target));
        let staged = host.data.remove(&node.staging_dir(parent));
        assert_eq!(staged, Some(Data::Present), "the upload is incomplete");
        host.data.insert(node.data_dir(parent), Data::Present);
        let is_first = self.committed.insert(node.origin.node_id);
        assert!(is_first, "two copies of a data directory were put in place");
    }

    /// Points the link of the target's service to a version, which must be installed.
    fn link_binary(&mut self, goal: &Goal, target: Target, version: &str) {
        let host = self.host(host_name(goal, target));
        assert!(host.versions.contains(version));
        host.links.insert(
            target.service().link.to_owned(),
            layout::link_target(version),
        );
    }

    /// A restarted node is neither frozen nor drained any more.
    fn restart(&mut self, goal: &Goal, target: Target, version: &str) {
        self.link_binary(goal, target, version);
        let service = target.service();
        let host = self.hosts.get_mut(host_name(goal, target)).unwrap();
        if service == Service::NODE {
            self.raft.drained.retain(|&id| Some(id) != host.node_id());
            host.is_frozen = false;
        }
        host.start(service, self.now);
        host.remove(&service.restart_marker());
    }

    /// Sends a command to the target's node, which must be running and have a leader.
    fn administer(&mut self, goal: &Goal, target: Target, command: &Admin) -> Result<(), Failure> {
        let recipient = self.hosts[host_name(goal, target)].node_id();
        let raft = &mut self.raft;
        let recipient = recipient
            .filter(|id| raft.connected.contains_key(id))
            .ok_or("the node is down")?;
        raft.leader.ok_or("there is no leader")?;
        match *command {
            Admin::Drain => raft.drain(recipient, self.now)?,
            Admin::TransferTo { slot } => raft.leader = Some(raft.voters[slot]),
            Admin::AddLearner { id, .. } if raft.learners.contains(&id) => {}
            Admin::AddLearner { id, .. } => raft.learners.push(id),
            Admin::RemoveLearner { id } => raft.learners.retain(|&learner| learner != id),
            Admin::Promote { id, slot } if raft.voters[slot] == id => {}
            Admin::Promote { id, slot } => {
                let old = raft.promote(id, slot)?;
                for host in self
                    .hosts
                    .values_mut()
                    .filter(|host| host.node_id() == Some(old))
                {
                    // A running node learns that it was removed, and exits.
                    if host.running.remove(Service::NODE.name).is_some() {
                        host.data
                            .values_mut()
                            .for_each(|data| *data = Data::Retired);
                    }
                }
            }
        }
        Ok(())
    }
}

fn data_parent(goal: &Goal, node: Target) -> &str {
    &goal.node(node).expect("only a node has data").data
}
