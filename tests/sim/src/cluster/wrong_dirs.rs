//! Starts nodes with a wrong data directory: wiped, restored from a backup, cloned, or taken from
//! another cluster.
//!
//! This fault is injected only when every member knows enough about the node to detect it
//! (docs/internals/raft.md, "Peer admission").

use std::collections::BTreeMap;

use ticketing_raftlog::peers::{Incarnation, PeerRegistry};
use ticketing_raftlog::raft::ConfigEntry;
use ticketing_raftlog::{ClusterId, HardState};

use super::sim::{Event, Sim};
use crate::host::{Host, WrongDir, genesis, host_of};
use crate::node::messages::SnapshotFile;
use crate::plan::{MS, SECOND};
use crate::world::disk::Disk;
use crate::world::events::Us;
use crate::world::rng::Rng;

const OTHER_CLUSTER: ClusterId = ClusterId([8; 16]);
/// Minimum and maximum time that a node keeps an injected invalid data directory.
const DURATION_US: (Us, Us) = (500 * MS, 6 * SECOND);

#[derive(Clone, Debug)]
pub struct DataDir {
    pub(super) cluster_id: ClusterId,
    pub(super) incarnation: Option<Incarnation>,
    pub(super) starts: u64,
    pub(super) disk: Disk,
    pub(super) hard: HardState,
    pub(super) snapshot: Option<SnapshotFile>,
    pub(super) installing: Option<SnapshotFile>,
    pub(super) first_config: ConfigEntry,
    pub(super) registry: PeerRegistry,
}

#[derive(Debug)]
struct Injection {
    kind: WrongDir,
    machine: usize,
    started: bool,
    /// The directory to restore afterward.
    original: Option<DataDir>,
    /// The hosts that are able to detect the invalid data directory. Excludes removed nodes that
    /// are still running.
    members: Vec<usize>,
}

#[derive(Debug)]
pub struct WrongDirs {
    pub(super) rng: Rng,
    copies: BTreeMap<usize, DataDir>,
    active: Option<Injection>,
}

impl WrongDirs {
    #[must_use]
    pub fn new(rng: Rng) -> Self {
        Self {
            rng,
            copies: BTreeMap::new(),
            active: None,
        }
    }

    /// The kind of wrong directory on `machine`, or `None` if it has its own.
    #[must_use]
    pub fn kind_of(&self, machine: usize) -> Option<WrongDir> {
        let active = self
            .active
            .as_ref()
            .filter(|active| active.machine == machine);
        active.map(|active| active.kind)
    }

    /// Whether `machine` runs on an invalid data directory and host `other` may be unable to tell.
    #[must_use]
    pub fn is_undetectable(&self, machine: usize, other: usize) -> bool {
        let active = self
            .active
            .as_ref()
            .filter(|active| active.machine == machine);
        active.is_some_and(|active| !active.members.contains(&other))
    }

    /// Records a process start. Returns true if the node has already started once from a stale
    /// backup, in which case the caller must not let it start from that backup again.
    ///
    /// Peers recognize a stale backup by its low start counter, and each start raises the counter.
    pub(super) fn restarts_stale_dir(&mut self, machine: usize) -> bool {
        let active = self
            .active
            .as_mut()
            .filter(|active| active.machine == machine);
        let old = active.filter(|active| active.kind == WrongDir::Stale);
        old.is_some_and(|active| std::mem::replace(&mut active.started, true))
    }

    #[must_use]
    pub fn is_active(&self) -> bool {
        self.active.is_some()
    }
}

impl Host {
    fn data_dir(&self) -> DataDir {
        DataDir {
            cluster_id: self.cluster_id,
            incarnation: self.incarnation,
            starts: self.starts,
            disk: self.disk.clone(),
            hard: self.hard,
            snapshot: self.snapshot.clone(),
            installing: self.installing.clone(),
            first_config: self.first_config,
            registry: self.saved_registry.clone(),
        }
    }

    fn set_data_dir(&mut self, data_dir: DataDir) {
        self.cluster_id = data_dir.cluster_id;
        self.incarnation = data_dir.incarnation;
        self.starts = data_dir.starts;
        self.disk = data_dir.disk;
        self.hard = data_dir.hard;
        self.snapshot = data_dir.snapshot;
        self.installing = data_dir.installing;
        self.first_config = data_dir.first_config;
        self.saved_registry.clone_from(&data_dir.registry);
        self.registry = data_dir.registry;
    }
}

impl Sim {
    /// Gives a node an invalid data directory (such as a stale backup), or restores its real
    /// directory. Then schedules the next such change.
    pub(super) fn step_wrong_dirs(&mut self) {
        let Some(mean_us) = self
            .plan
            .wrong_dir_interval_us
            .filter(|_| !self.faults_stopped)
        else {
            return;
        };
        let mut next_us = self.wrong_dirs.rng.range(mean_us / 4, mean_us * 7 / 4);
        if self.wrong_dirs.is_active() {
            self.restore_data_dir();
        } else if !self.scenarios.is_active() && self.inject_wrong_dir() {
            let (from_us, to_us) = DURATION_US;
            next_us = self.wrong_dirs.rng.range(from_us, to_us);
        }
        self.events.after(next_us, Event::WrongDirs);
    }

    /// Tries to give a node an invalid data directory, and returns whether it did. May also copy a
    /// node's directory, to use later as a stale backup.
    fn inject_wrong_dir(&mut self) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let Some(process) = &self.hosts[leader].process else {
            return false;
        };
        let (config, committed) = (
            process.replica.core().config(),
            process.replica.committed_config(),
        );
        let members: Vec<usize> = config.config.members().map(host_of).collect();
        let node = *self.wrong_dirs.rng.pick(&members);
        if self.wrong_dirs.rng.chance(400) && self.hosts[node].is_up() {
            let mut copy = self.hosts[node].data_dir();
            copy.disk.sync_all();
            self.wrong_dirs.copies.insert(node, copy);
        }
        let up = self.hosts[node].is_up() && !self.hosts[node].frozen;
        let config_is_stable =
            config.index == committed.index && config.config.replacement().is_none();
        if !up || !config_is_stable || self.operator.current_spare().is_some() {
            return false;
        }
        let host = &self.hosts[node];
        let kind = *self.wrong_dirs.rng.pick(&[
            WrongDir::Empty,
            WrongDir::Stale,
            WrongDir::Copy,
            WrongDir::Foreign,
        ]);
        let copied = self.wrong_dirs.copies.get(&node).cloned();
        let starts = match kind {
            WrongDir::Stale => copied.as_ref().map_or(u64::MAX, |copy| copy.starts + 1),
            _ => 1,
        };
        // Peers can detect the wrong data directory only if they have all seen the node's real one.
        let (id, incarnation) = (host.id, host.incarnation);
        let known_to_peers = members
            .iter()
            .filter(|member| **member != node)
            .all(|member| self.checkers.has_admitted(*member, id, incarnation, starts));
        let founder = node < self.plan.nodes;
        let new = Host::new(
            id,
            host.clock.clone(),
            founder.then(|| genesis(self.plan.nodes)),
        );
        let spare = self.hosts.len() - 1;
        let (machine, data_dir) = match kind {
            WrongDir::Empty if known_to_peers => (node, new.data_dir()),
            WrongDir::Stale if known_to_peers => match copied {
                Some(copy) if copy.incarnation == incarnation => (node, copy),
                _ => return false,
            },
            WrongDir::Copy if known_to_peers && self.is_connected_to_all(node, &members) => {
                let mut copy = host.data_dir();
                copy.disk.sync_all();
                (spare, copy)
            }
            WrongDir::Foreign => {
                let mut data_dir = new.data_dir();
                data_dir.cluster_id = OTHER_CLUSTER;
                (spare, data_dir)
            }
            _ => return false,
        };
        self.event_log
            .record(&[22, kind as u64, machine as u64, self.events.now_us()]);
        self.trace(|| {
            format!("host {machine} gets a wrong data directory ({kind:?}) for node {node}")
        });
        let original = (machine == node).then(|| {
            self.end_process(machine, false);
            self.hosts[machine].data_dir()
        });
        self.hosts[machine].set_data_dir(data_dir);
        self.hosts[machine].same_boot = true;
        self.hosts[machine].id = id;
        self.hosts[machine].in_use = true;
        self.ids[machine] = id;
        self.wrong_dirs.active = Some(Injection {
            kind,
            machine,
            started: false,
            original,
            members,
        });
        self.checkers.wrong_dir_injected();
        self.events.after(20 * MS, Event::Start(machine));
        true
    }

    /// Stops the node that runs with a wrong data directory, and restores its original directory if
    /// it had one.
    pub(super) fn restore_data_dir(&mut self) {
        let Some(machine) = self.wrong_dirs.active.as_ref().map(|active| active.machine) else {
            return;
        };
        self.end_process(machine, false);
        let Some(active) = self.wrong_dirs.active.take() else {
            return;
        };
        self.trace(|| format!("the wrong data directory is removed from host {machine}"));
        match active.original {
            Some(original) => {
                self.hosts[machine].set_data_dir(original);
                self.hosts[machine].same_boot = true;
                self.events.after(10 * MS, Event::Start(machine));
            }
            None => self.hosts[machine].in_use = false,
        }
    }

    /// Stops any node that is running on a copied data directory. Call this before injecting
    /// another fault: if the original node went down, peers would take the copy for a restart of
    /// it.
    pub(super) fn stop_cloned_node(&mut self) {
        let copy = |active: &Injection| active.kind == WrongDir::Copy;
        if self.wrong_dirs.active.as_ref().is_some_and(copy) {
            self.restore_data_dir();
        }
    }
}
