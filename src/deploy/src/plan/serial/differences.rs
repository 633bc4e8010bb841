//! How the files of the state directory differ from those on the hosts, in words for the operator.

use std::collections::BTreeSet;

use crate::layout::{self, HostFile, Service};
use crate::plan::{Cluster, Host, gateways};

/// A change that deploying the state directory makes to one file, on one host or several.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Difference {
    action: Action,
    /// The file's path, or the name of the credential whose token it is.
    subject: String,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    Remove,
    Add,
    Overwrite,
}

/// Compares those of the `hosts` that have their gateway, or the node that the state directory has for their slot.
pub(super) fn on_hosts(cluster: &Cluster<'_>, hosts: &[Host<'_>]) -> BTreeSet<Difference> {
    let mut differences = BTreeSet::new();
    for &host in hosts {
        let Some(wanted) = wanted_files(cluster, host) else {
            continue;
        };
        for file in wanted.iter().filter(|file| !file.is_on(&host)) {
            let action = match host.files.contains_key(&file.path) {
                true => Action::Overwrite,
                false => Action::Add,
            };
            differences.insert(Difference::new(action, &file.path));
        }
        for path in layout::revoked_files(&host, &wanted) {
            differences.insert(Difference::new(Action::Remove, &path));
        }
    }
    differences
}

/// The files that the host should have. `None` if it has no gateway yet, or no node of its slot that the state
/// directory knows.
fn wanted_files(cluster: &Cluster<'_>, host: Host<'_>) -> Option<Vec<HostFile>> {
    let Cluster { goal, state, .. } = cluster;
    if host.client_config.is_some() {
        return Some(gateways::wanted_files(cluster, host));
    }
    let node = state
        .node_of(host.origin())
        .filter(|node| node.slot == host.index)?;
    Some(layout::node_files(goal, &goal.inventory, state, node))
}

impl Difference {
    fn new(action: Action, path: &str) -> Self {
        let subject = match path.strip_prefix(&Service::NODE.path("credential-")) {
            Some(name) => format!("the credential {}", name.trim_end_matches(".token")),
            None => path.to_owned(),
        };
        Self { action, subject }
    }

    /// The change as a phrase that follows "would".
    pub fn as_consequence(&self) -> String {
        let verb = match self.action {
            Action::Remove => "remove",
            Action::Add => "add or revive",
            Action::Overwrite => "overwrite",
        };
        format!("{verb} {}", self.subject)
    }

    /// The change as a phrase for a record's history.
    pub fn as_history(&self) -> String {
        let verb = match self.action {
            Action::Remove => "removed",
            Action::Add => "added",
            Action::Overwrite => "changed",
        };
        format!("{verb} {}", self.subject)
    }
}
