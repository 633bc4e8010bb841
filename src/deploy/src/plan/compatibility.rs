//! Refuses an upgrade or a rollback to a binary that cannot share the cluster or its data.
//!
//! This compares the versions that the binaries support. Where a binary supports several, only the data shows which
//! one is in use, so `roll.rs` also has the new binary check every node's data directory before the first stop.

use std::collections::BTreeSet;

use super::{Planner, refuse_if_any};
use crate::Result;
use crate::formats::Formats;
use crate::goal::Operation;

impl Planner<'_> {
    /// Checks that the hosts can change to the version `new`.
    pub(super) fn check_compatibility(&self, new: &str) -> Result {
        // No order of restarts helps with the data, so that refusal comes first.
        self.check_stored_formats(new)?;
        self.check_peer_protocol(new)
    }

    /// A binary whose formats are unknown may be broken, and must not block the return from it.
    fn check_stored_formats(&self, new: &str) -> Result {
        let Some(new_formats) = self.formats_of(new) else {
            return Ok(());
        };
        let hosts = self.active();
        // A binary that does not run may never have started, and then has written nothing.
        let running = hosts.iter().filter_map(|host| host.facts.running_version());
        let mut problems = Vec::new();
        for old in BTreeSet::from_iter(running) {
            let Some(old_formats) = self.formats_of(old) else {
                continue;
            };
            for (name, written) in old_formats.stored {
                if let Some(&read) = new_formats.stored.get(&name)
                    && !read.overlaps(written)
                {
                    problems.push(format!(
                        "{new} cannot read the data of {old}: it supports {read} of the {name} \
                         format, and the data has {written}"
                    ));
                }
            }
        }
        if !problems.is_empty() {
            problems.push(
                "install a release that reads this data: upgrade to each release in turn, and do not \
                 go back past a change of format. Otherwise only a new cluster can run this binary; \
                 see docs/guide/maintenance.md#move-to-a-new-cluster"
                    .to_owned(),
            );
        }
        refuse_if_any(problems)
    }

    /// Nodes that are down do not count: they restart first, and meet only the binaries of the others.
    fn check_peer_protocol(&self, new: &str) -> Result {
        let mut problems = BTreeSet::new();
        for node in self.nodes() {
            if node.process.is_none() || self.is_down(node) {
                continue;
            }
            match node.running_version() {
                Some(old) if old == new => {}
                Some(old) => problems.extend(self.peer_protocol_problem(old, new)),
                None => {
                    problems.insert(format!(
                        "cannot tell whether {new} can share a cluster with {node}, which does not \
                         run an installed binary"
                    ));
                }
            }
        }
        let mut problems = Vec::from_iter(problems);
        if !problems.is_empty() {
            problems.push(
                "the nodes cannot change to this binary one at a time. If there are releases between \
                 the two, install each in turn. Otherwise accept an outage, which keeps the locks and \
                 the rooms: run systemctl stop ticketing on every host, and rerun this command"
                    .to_owned(),
            );
        }
        refuse_if_any(problems)
    }

    fn peer_protocol_problem(&self, old: &str, new: &str) -> Option<String> {
        let unknown = |version: &str| {
            format!(
                "cannot tell whether {new} can share a cluster with {old}, because {version} does not \
                 report its formats; it is damaged, or older than release 0.1.0"
            )
        };
        let Some(Formats { peer_protocol, .. }) = self.formats_of(new) else {
            return Some(unknown(new));
        };
        let Some(old_formats) = self.formats_of(old) else {
            return Some(unknown(old));
        };
        if peer_protocol.overlaps(old_formats.peer_protocol) {
            return None;
        }
        Some(format!(
            "{new} cannot share a cluster with {old}: it supports {peer_protocol} of the peer \
             protocol, and the running nodes support {}",
            old_formats.peer_protocol
        ))
    }

    /// A version's name has its checksum, so any copy of the binary speaks for all.
    fn formats_of(&self, version: &str) -> Option<Formats> {
        let reported = match &self.goal.operation {
            Operation::Upgrade(own, formats) if own == version => formats.as_ref(),
            _ => {
                let mut hosts = self.hosts.values().flatten();
                hosts.find_map(|host| host.machine.formats.get(version))
            }
        };
        reported
            .cloned()
            .or_else(|| Formats::of_first_release(version))
    }
}
