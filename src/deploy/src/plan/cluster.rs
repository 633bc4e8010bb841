//! Everything that a plan depends on.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;

use super::health::Health;
use super::serial::Freshness;
use super::{Hosts, Progress};
use crate::facts::Facts;
use crate::goal::{Goal, Target};
use crate::inventory::Gateway;
use crate::layout::{self, HostFile};
use crate::state::{Member, State};
use crate::step::Change;

pub(super) struct Cluster<'a> {
    pub goal: &'a Goal,
    pub state: &'a State,
    pub hosts: &'a Hosts,
    pub progress: &'a Progress,
    pub health: Health<'a>,
    /// Whether the state directory has all of the hosts' deployments.
    pub freshness: Freshness,
    /// These are neither changed nor waited for, so that a dead minority cannot hold up a revocation.
    pub skipped: BTreeSet<Target>,
}

/// A target that has facts. It dereferences to them, and displays as its name.
#[derive(Clone, Copy)]
pub(super) struct Host<'a> {
    pub target: Target,
    /// A node's slot, or a gateway's position in the inventory.
    pub index: usize,
    pub facts: &'a Facts,
    goal: &'a Goal,
}

impl<'a> Cluster<'a> {
    pub fn new(goal: &'a Goal, state: &'a State, hosts: &'a Hosts, progress: &'a Progress) -> Self {
        Self {
            goal,
            state,
            hosts,
            progress,
            health: Health {
                goal,
                hosts,
                cluster_id: state.cluster_id(),
                outage: progress.outage,
            },
            freshness: Freshness::Current,
            skipped: BTreeSet::new(),
        }
    }

    /// Returns `None` if the target has no facts.
    pub fn host(&self, target: Target) -> Option<Host<'a>> {
        Host::find(self.goal, self.hosts, target)
    }

    /// The nodes, and then the gateways, that have facts and are neither skipped nor in the slot being replaced.
    pub fn active_hosts(&self) -> Vec<Host<'a>> {
        let mut hosts = Host::all(self.goal, self.hosts);
        hosts.retain(|host| !self.skipped.contains(&host.target));
        hosts.retain(|host| {
            host.target.is_gateway() || Some(host.index) != self.goal.replaced_slot()
        });
        hosts
    }

    /// The [active](Self::active_hosts) nodes.
    pub fn active_nodes(&self) -> Vec<Host<'a>> {
        let mut hosts = self.active_hosts();
        hosts.retain(|host| !host.target.is_gateway());
        hosts
    }

    /// The [active](Self::active_hosts) gateways.
    pub fn active_gateways(&self) -> Vec<Host<'a>> {
        let mut hosts = self.active_hosts();
        hosts.retain(|host| host.target.is_gateway());
        hosts
    }
}

impl<'a> Host<'a> {
    /// Returns `None` if the target has no facts.
    pub fn find(goal: &'a Goal, hosts: &'a Hosts, target: Target) -> Option<Self> {
        let index = match target {
            Target::Node(index) | Target::Gateway(index) => index,
            Target::OldNode => goal.replaced_slot()?,
        };
        Some(Self {
            target,
            index,
            facts: hosts.get(&target)?.as_ref().ok()?,
            goal,
        })
    }

    /// Every target that has facts.
    pub fn all(goal: &'a Goal, hosts: &'a Hosts) -> Vec<Self> {
        let targets = hosts.keys();
        targets
            .filter_map(|&target| Self::find(goal, hosts, target))
            .collect()
    }

    /// The inventory's line of a gateway.
    pub fn gateway_line(self) -> &'a Gateway {
        &self.goal.inventory.gateways[self.index]
    }

    /// The version with which its service would start.
    pub fn version(self) -> Option<&'a str> {
        self.facts.linked_version(self.target.service().link)
    }

    /// Like [`Self::version`], but if the service's link is gone, the version of its running process.
    pub fn known_version(self) -> Option<&'a str> {
        self.version().or(self.facts.running_version())
    }

    /// Whether this node runs on the host. False while the host runs an earlier one.
    pub fn runs(self, node: &Member) -> bool {
        self.process.is_some() && self.live_origin() == Some(node.origin)
    }

    /// Whether its service has files that it has yet to reload.
    pub fn is_reload_due(self) -> bool {
        self.files
            .contains_key(&self.target.service().reload_marker())
    }

    /// Whether its service has files that only a restart applies.
    pub fn is_restart_due(self) -> bool {
        self.files
            .contains_key(&self.target.service().restart_marker())
    }

    /// The change that makes `path` a link to `to`, unless it is one already.
    pub fn link_change(self, path: &str, to: String) -> Option<Change> {
        if self.links.get(path) == Some(&to) {
            return None;
        }
        let path = path.to_owned();
        Some(Change::Link { path, to })
    }

    /// The changes that write the `wanted` files that differ, remove the revoked ones, and have systemd read a new
    /// unit.
    pub fn file_changes(self, wanted: &[HostFile]) -> Vec<Change> {
        let mut changes = Vec::new();
        let mut needs_daemon_reload = self.needs_daemon_reload;
        for file in wanted {
            if !file.is_on(&self) {
                needs_daemon_reload |= file.path.ends_with(".service");
                changes.push(Change::Write(file.clone()));
            }
        }
        for path in layout::revoked_files(&self, wanted) {
            changes.push(Change::Remove { path });
        }
        if needs_daemon_reload {
            changes.push(Change::DaemonReload);
        }
        changes
    }
}

impl Deref for Host<'_> {
    type Target = Facts;

    fn deref(&self) -> &Facts {
        self.facts
    }
}

impl fmt::Display for Host<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.goal.name(self.target))
    }
}

pub(super) fn targets_of(hosts: &[Host<'_>]) -> Vec<Target> {
    hosts.iter().map(|host| host.target).collect()
}
