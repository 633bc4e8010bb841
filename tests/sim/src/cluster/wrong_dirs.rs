//! Starts nodes with a wrong data directory: wiped, restored from a backup, cloned, or taken from
//! another cluster.
//!
//! This fault is injected only when every member knows enough about the node to detect it
//! (docs/internals/raft.md, "Peer admission").

use std::collections::BTreeMap;

use ticketing_raftlog::ClusterId;
use ticketing_raftlog::fs::MemFs;

use super::sim::{Event, Sim};
use super::transport::Owner;
use crate::host::{CLUSTER, Status, WrongDir, host_of, new_disk};
use crate::plan::{MS, SECOND};

const OTHER_CLUSTER: ClusterId = ClusterId([8; 16]);

#[derive(Debug, Default)]
pub struct WrongDirs {
    /// Each host's oldest backup, with the generation of the process that was running.
    backups: BTreeMap<usize, (u64, MemFs)>,
    active: Option<Injection>,
}

#[derive(Debug)]
struct Injection {
    kind: WrongDir,
    host: usize,
    has_started: bool,
    /// The host's own disk and status, to restore afterward.
    original: (MemFs, Status),
    /// The hosts that can detect the wrong directory.
    witnesses: Vec<usize>,
}

impl WrongDirs {
    /// The kind of wrong directory on `host`, or `None` if it has its own.
    pub fn kind_of(&self, host: usize) -> Option<WrongDir> {
        Some(
            self.active
                .as_ref()
                .filter(|active| active.host == host)?
                .kind,
        )
    }

    /// Whether one of the hosts runs on a wrong directory and the other may be unable to tell.
    pub fn is_undetectable(&self, a: usize, b: usize) -> bool {
        self.active.as_ref().is_some_and(|active| {
            [a, b].contains(&active.host)
                && !active.witnesses.iter().any(|host| [a, b].contains(host))
        })
    }

    pub fn is_active(&self) -> bool {
        self.active.is_some()
    }
}

impl Sim {
    /// Gives a node a wrong data directory or restores its own, and schedules the next such change.
    pub fn step_wrong_dirs(&mut self) {
        let Some(mut mean_us) = self.plan.wrong_dir_interval_us else {
            return;
        };
        if self.wrong_dirs.is_active() {
            self.restore_data_dir();
        } else if self.scenario.is_none() && !self.operator.is_busy() && self.inject_wrong_dir() {
            mean_us = 3 * SECOND;
        }
        self.repeat(mean_us, Event::WrongDirs);
    }

    /// A node starts only once on a wrong directory. Peers recognize an old backup by its low start
    /// counter, and each start raises the counter.
    pub fn may_start(&mut self, host: usize) -> bool {
        let active = self
            .wrong_dirs
            .active
            .as_mut()
            .filter(|active| active.host == host);
        active.is_none_or(|active| !std::mem::replace(&mut active.has_started, true))
    }

    fn inject_wrong_dir(&mut self) -> bool {
        let mut witnesses: Vec<usize> = self
            .checkers
            .history()
            .config()
            .members()
            .map(host_of)
            .collect();
        let node = witnesses.swap_remove(self.rng.index(witnesses.len()));
        if !self.is_responsive(node)
            || !witnesses.iter().all(|witness| {
                self.has_admitted(*witness, node) && self.has_admitted(node, *witness)
            })
        {
            return false;
        }
        let (generation, copy) = (
            self.hosts[node].generation,
            self.hosts[node].disk.duplicate(),
        );
        let (taken_in, backup) = self
            .wrong_dirs
            .backups
            .entry(node)
            .or_insert_with(|| (generation, copy.duplicate()));
        let kind = *self.rng.pick(&[
            WrongDir::Empty,
            WrongDir::Stale,
            WrongDir::Copy,
            WrongDir::Foreign,
        ]);
        let spare = self.hosts.len() - 1;
        let (host, disk) = match kind {
            WrongDir::Empty => (node, new_disk(&self.plan, CLUSTER, node)),
            WrongDir::Stale if *taken_in < generation => (node, backup.duplicate()),
            WrongDir::Copy if self.partitions.is_empty() => (spare, copy),
            WrongDir::Foreign => (spare, new_disk(&self.plan, OTHER_CLUSTER, node)),
            _ => return false,
        };
        self.trace(|| {
            format!("host {host} gets a wrong data directory ({kind:?}) for node {node}")
        });
        self.end_process(host, false);
        let (slot, boot_id, machine) = (
            self.hosts[node].slot,
            self.hosts[node].boot_id,
            &mut self.hosts[host],
        );
        (machine.slot, machine.boot_id) = (slot, boot_id);
        let original = (
            std::mem::replace(&mut machine.disk, disk),
            std::mem::replace(&mut machine.status, Status::InService),
        );
        self.wrong_dirs.active = Some(Injection {
            kind,
            host,
            has_started: false,
            original,
            witnesses,
        });
        self.checkers.reached("wrong data directories");
        self.events.after(20 * MS, Event::Start(host));
        true
    }

    /// Whether `witness` has admitted the process that now runs on `node`, and is connected to it.
    fn has_admitted(&mut self, witness: usize, node: usize) -> bool {
        self.is_responsive(witness)
            && self
                .process(witness)
                .peer_sockets
                .clone()
                .into_iter()
                .any(|(id, socket)| {
                    let remote = &self.sockets[socket ^ 1];
                    remote.host == Some(node)
                        && remote.owner != Owner::Closed
                        && !remote.is_severed
                        && matches!(
                            self.process(witness).peers().admission(id),
                            Some((_, Ok(())))
                        )
                })
    }

    /// Stops the node that runs on a wrong data directory, and restores the host's own disk.
    pub fn restore_data_dir(&mut self) {
        if let Some(Injection { host, .. }) = self.wrong_dirs.active {
            self.end_process(host, false);
        }
        if let Some(Injection { host, original, .. }) = self.wrong_dirs.active.take() {
            self.trace(|| format!("the wrong data directory is removed from host {host}"));
            let machine = &mut self.hosts[host];
            (machine.disk, machine.status) = original;
            self.events.after(10 * MS, Event::Start(host));
        }
    }

    /// Stops any node that runs on a copied data directory. Call this before injecting another
    /// fault: if the original node went silent, peers would take the copy for a restart of it.
    pub fn stop_cloned_node(&mut self) {
        if let Some(Injection {
            kind: WrongDir::Copy,
            ..
        }) = self.wrong_dirs.active
        {
            self.restore_data_dir();
        }
    }
}
