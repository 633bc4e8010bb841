//! Wipes a majority of the nodes, or restores them from backups. They must never elect a leader
//! among themselves, even after the nodes that detected it have gone.

use ticketing_raftlog::LogIndex;
use ticketing_raftlog::fs::MemFs;

use super::sim::{Event, Sim};
use crate::host::{CLUSTER, WrongDir, new_disk};
use crate::plan::{MS, SECOND};
use crate::world::events::Us;

const POLL_US: Us = 300 * MS;
/// Long enough for every node to save what it has learned about its peers.
const SAVE_US: Us = 2_500 * MS;

#[derive(Debug)]
pub struct LostMajority {
    kind: WrongDir,
    /// Each victim, with its backup and the backup's last index.
    backups: Vec<(usize, MemFs, LogIndex)>,
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The cluster moves on from the backups.
    Age,
    Swap,
    /// The victims restart this many more times.
    Restart(u32),
}

impl Sim {
    /// Whether other faults must wait, so that the intact nodes can detect the loss.
    pub fn is_losing_majority(&self) -> bool {
        self.lost_majority
            .as_ref()
            .is_some_and(|lost| lost.step != Step::Age)
    }

    pub fn step_lost_majority(&mut self) {
        let delay_us = match self.lost_majority.take() {
            None => self.back_up_majority(),
            Some(lost) => self.advance_loss(lost),
        };
        self.events.after(delay_us, Event::WrongDirs);
    }

    fn back_up_majority(&mut self) -> Us {
        let mut victims: Vec<usize> = (0..self.plan.nodes).collect();
        if !self.is_fully_connected(&victims) {
            return POLL_US;
        }
        self.rng.shuffle(&mut victims);
        victims.truncate(
            self.rng
                .range(self.plan.nodes as u64 / 2 + 1, self.plan.nodes as u64 - 1)
                as usize,
        );
        let kind = *self
            .rng
            .pick(&[WrongDir::Empty, WrongDir::Stale, WrongDir::Behind]);
        let mut backups = Vec::new();
        for host in victims {
            let disk = match kind {
                WrongDir::Empty => new_disk(&self.plan, CLUSTER, host),
                _ => self.hosts[host].disk.duplicate(),
            };
            backups.push((host, disk, self.process(host).replica.core().last_index()));
            if kind == WrongDir::Stale {
                self.crash(host, false);
            }
        }
        let step = Step::Age;
        self.lost_majority = Some(LostMajority {
            kind,
            backups,
            step,
        });
        POLL_US
    }

    fn advance_loss(&mut self, mut lost: LostMajority) -> Us {
        let all: Vec<usize> = (0..self.plan.nodes).collect();
        let (victims, witnesses): (Vec<usize>, Vec<usize>) = all
            .iter()
            .partition(|host| lost.backups.iter().any(|(victim, ..)| victim == *host));
        let delay_us = match lost.step {
            Step::Age => {
                let has_aged = |(host, _, last): &(usize, MemFs, LogIndex)| {
                    self.core(*host)
                        .is_some_and(|core| core.commit().min(core.persisted()) > *last)
                };
                if lost.backups.iter().all(has_aged) && self.is_fully_connected(&all) {
                    self.heal();
                    lost.step = Step::Swap;
                    SAVE_US
                } else {
                    POLL_US
                }
            }
            // A connection that a partition had severed has been reset since.
            Step::Swap if !self.is_fully_connected(&all) => SAVE_US,
            Step::Swap => {
                let disks = lost
                    .backups
                    .iter()
                    .map(|(host, disk, _)| (*host, disk.duplicate()));
                self.swap_data_dirs(lost.kind, disks.collect(), witnesses.clone());
                self.checkers.reached(match lost.kind {
                    WrongDir::Empty => "wiped majorities",
                    _ => "restored majorities",
                });
                for &host in &witnesses {
                    // An unused directory needs no witness. A backup needs one, but it may be slow.
                    if lost.kind == WrongDir::Empty && self.rng.chance(500) {
                        self.end_process(host, false);
                    } else if self.rng.chance(500) {
                        self.stall(host, None, self.now_us() + SECOND);
                    }
                }
                lost.step = Step::Restart(self.rng.range(1, 4) as u32);
                SAVE_US
            }
            Step::Restart(0) => {
                self.restore_data_dir();
                all.iter()
                    .for_each(|host| self.events.after(MS, Event::Start(*host)));
                return 3 * SECOND;
            }
            Step::Restart(left) => {
                let stops_witnesses = self.rng.chance(400);
                for &host in witnesses.iter().filter(|_| stops_witnesses) {
                    self.end_process(host, false);
                }
                for host in victims {
                    self.end_process(host, false);
                    self.events.after(MS, Event::Start(host));
                }
                lost.step = Step::Restart(left - 1);
                1_500 * MS
            }
        };
        self.lost_majority = Some(lost);
        delay_us
    }

    fn is_fully_connected(&mut self, hosts: &[usize]) -> bool {
        let mut pairs = hosts
            .iter()
            .flat_map(|&a| hosts.iter().map(move |&b| (a, b)));
        pairs.all(|(a, b)| a == b || self.has_admitted(a, b))
    }
}
