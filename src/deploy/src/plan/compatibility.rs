//! Refuses an upgrade or a rollback to a binary that cannot share the cluster or its data.
//!
//! This compares the versions that the binaries support. Where a binary supports several, only the data shows which
//! one is in use, so `roll.rs` also has the new binary check every node's data directory before the first stop.

use std::collections::BTreeSet;

use super::{Host, Planner, refuse_if_any};
use crate::formats::Formats;
use crate::goal::Operation;
use crate::step::Check;
use crate::{Result, bail};

impl Planner<'_> {
    /// Checks that the hosts can change to the version `new`. If this adds steps, the decision has to wait for them.
    pub(super) fn check_compatibility(&mut self, new: &str) -> Result {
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
            for (name, &written) in &old_formats.stored {
                if let Some(&read) = new_formats.stored.get(name)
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

    /// Advises an outage only once every node is known to start with `new`, so that the outage can end.
    fn check_peer_protocol(&mut self, new: &str) -> Result {
        let mut problems = BTreeSet::new();
        // Nodes that are down restart first, and meet only the binaries of the others.
        for node in self.nodes() {
            if node.process.is_some() && !self.is_down(node) {
                problems.extend(self.peer_protocol_problem(node, new));
            }
        }
        if problems.is_empty() {
            return Ok(());
        }
        for node in self.nodes() {
            if node.versions.contains(new) {
                self.check(node, Check::Start(new.to_owned(), Vec::new()));
            } else if let Operation::Upgrade(..) = self.goal.operation {
                self.check(node, Check::Candidate(new.to_owned()));
            }
        }
        if self.has_steps() {
            return Ok(());
        }
        bail!(
            "{}\nto change to this binary anyway, accept an outage, which keeps the locks and the \
             rooms: run systemctl stop ticketing on every host, and rerun this command",
            Vec::from_iter(problems).join("\n")
        );
    }

    fn peer_protocol_problem(&self, node: Host<'_>, new: &str) -> Option<String> {
        let Some(old) = node.running_version() else {
            return Some(format!(
                "cannot tell whether {new} can share a cluster with {node}, which does not run an \
                 installed binary"
            ));
        };
        if old == new {
            return None;
        }
        let unknown = |version: &str| {
            format!(
                "cannot tell whether {new} can share a cluster with {old}, because {version} does not \
                 report its formats; it may be older than release 0.1.0"
            )
        };
        let Some(new_formats) = self.formats_of(new) else {
            return Some(unknown(new));
        };
        let Some(old_formats) = self.formats_of(old) else {
            return Some(unknown(old));
        };
        let (supported, running) = (new_formats.peer_protocol, old_formats.peer_protocol);
        if supported.overlaps(running) {
            return None;
        }
        Some(format!(
            "{new} cannot share a cluster with {old}: it supports {supported} of the peer protocol, \
             and the running nodes support {running}. If there are releases between the two, install \
             each in turn"
        ))
    }

    /// A version's name has its checksum, so any copy of the binary speaks for all.
    fn formats_of(&self, version: &str) -> Option<&Formats> {
        match &self.goal.operation {
            Operation::Upgrade(own, formats) if own == version => formats.as_ref(),
            _ => {
                let mut hosts = self.hosts.values().flatten();
                hosts.find_map(|host| host.machine.formats.get(version))
            }
        }
    }
}
