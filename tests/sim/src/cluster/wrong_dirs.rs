//! Starts nodes with a wrong data directory: wiped, restored from a backup, cloned, or taken from
//! another cluster.
//!
//! This fault is injected only when every member knows enough about the node to detect it
//! (docs/internals/raft.md, "Peer admission").

use std::collections::BTreeMap;

use ticketing_raftlog::ClusterId;
use ticketing_raftlog::fs::MemFs;

use super::sim::{Event, Sim};
use super::transport::Endpoint;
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
    /// The affected hosts, with their own disk and status to restore afterward.
    originals: BTreeMap<usize, (MemFs, Status)>,
    /// The hosts that can detect the wrong directory.
    witnesses: Vec<usize>,
}

impl WrongDirs {
    /// The kind of wrong directory on `host`, or `None` if it has its own.
    pub fn kind_of(&self, host: usize) -> Option<WrongDir> {
        Some(
            self.active
                .as_ref()
                .filter(|active| active.originals.contains_key(&host))?
                .kind,
        )
    }

    /// Whether one of the hosts runs on a wrong directory and the other may be unable to tell.
    pub fn is_undetectable(&self, a: usize, b: usize) -> bool {
        self.active.as_ref().is_some_and(|active| {
            active.originals.contains_key(&a) != active.originals.contains_key(&b)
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
        (self.hosts[host].slot, self.hosts[host].boot_id) =
            (self.hosts[node].slot, self.hosts[node].boot_id);
        self.swap_data_dirs(kind, vec![(host, disk)], witnesses);
        true
    }

    /// Restarts each host on the given disk, until [`Sim::restore_data_dir`].
    pub fn swap_data_dirs(
        &mut self,
        kind: WrongDir,
        disks: Vec<(usize, MemFs)>,
        witnesses: Vec<usize>,
    ) {
        let mut originals = BTreeMap::new();
        for (host, disk) in disks {
            self.trace(|| format!("host {host} gets a wrong data directory ({kind:?})"));
            self.end_process(host, false);
            let machine = &mut self.hosts[host];
            let status = std::mem::replace(&mut machine.status, Status::InService);
            originals.insert(host, (std::mem::replace(&mut machine.disk, disk), status));
            self.events.after(20 * MS, Event::Start(host));
        }
        self.wrong_dirs.active = Some(Injection {
            kind,
            originals,
            witnesses,
        });
        self.checkers.reached("wrong data directories");
    }

    /// Whether `witness` has admitted the process that now runs on `node`, is connected to it, and
    /// will hold that against another data directory.
    pub fn has_admitted(&mut self, witness: usize, node: usize) -> bool {
        self.is_responsive(witness)
            && self
                .core(witness)
                .is_some_and(|core| core.is_bootstrapped())
            && self
                .process(witness)
                .peer_sockets
                .clone()
                .into_iter()
                .any(|(id, socket)| {
                    let remote = &self.sockets[socket ^ 1];
                    remote.host == Some(node)
                        && remote.endpoint != Endpoint::Closed
                        && !remote.is_severed
                        && matches!(
                            self.process(witness).peers().admission(id),
                            Some((_, Ok(())))
                        )
                })
    }

    /// Stops the nodes that run on a wrong data directory, and restores their hosts' own disks.
    pub fn restore_data_dir(&mut self) {
        for host in 0..self.hosts.len() {
            if self.wrong_dirs.kind_of(host).is_some() {
                self.end_process(host, false);
            }
        }
        for (host, original) in self
            .wrong_dirs
            .active
            .take()
            .into_iter()
            .flat_map(|it| it.originals)
        {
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
