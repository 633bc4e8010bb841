//! Rolls back the whole service: restores every node from a backup that was taken while all were
//! stopped, or starts a single node on an empty disk.
//!
//! No node can detect this, so the checkers go back to their view of the log at the time of the
//! backup. The clients keep running, and their fencing tokens must keep rising.

use ticketing_core::fencing::token_at;
use ticketing_raftlog::fs::MemFs;

use super::sim::Sim;
use crate::checkers::{Checkers, LogView};
use crate::host::{CLUSTER, new_disk};
use crate::world::rng::Rng;

pub struct Backup {
    disks: Vec<MemFs>,
    view: LogView,
}

impl Sim {
    /// Stops all nodes and backs them up. They then restart from any backup, which may be this one or
    /// belong to a history that an earlier rollback abandoned.
    pub fn roll_back(&mut self, rng: &mut Rng) {
        // Recovery from a torn write skips indexes, which takes the tokens ahead of the clock.
        let clock = token_at(self.hosts[0].now(self.now_us()).unix_ms);
        if self.leader().is_none() || clock <= Some(self.checkers.highest_token()) {
            return;
        }
        (0..self.hosts.len()).for_each(|host| self.crash(host, false));
        self.backups.push(Backup {
            disks: self
                .hosts
                .iter()
                .map(|host| host.disk.duplicate())
                .collect(),
            view: self.checkers.log_view(),
        });
        let empty = (self.plan.nodes == 1 && rng.chance(300)).then(|| Backup {
            disks: vec![new_disk(&self.plan, CLUSTER, 0)],
            view: Checkers::new(&self.plan).log_view(),
        });
        let number = rng.index(self.backups.len());
        let (backup, situation) = match &empty {
            Some(empty) => (empty, "rollbacks: a single node is wiped"),
            None if number + 1 == self.backups.len() => return,
            None if self.plan.nodes == 1 => (
                &self.backups[number],
                "rollbacks: a single node is restored",
            ),
            None => (&self.backups[number], "rollbacks: a cluster is restored"),
        };
        self.trace(|| format!("{situation} (backup {number})"));
        for (host, disk) in self.hosts.iter_mut().zip(&backup.disks) {
            host.disk = disk.duplicate();
            host.disk.sync_all();
        }
        self.checkers.rolled_back(backup.view.clone());
        self.checkers.reached(situation);
    }
}
