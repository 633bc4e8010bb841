//! Disk faults that a change of leader cannot cure. Judging the disks must not make them worse, so a long
//! outage is compared with the same run without disk timeouts.

use ticketing_core::replica::DiskOpKind;

use super::sim::{Event, Sim};
use crate::checkers::Check;
use crate::checkers::progress::STUCK_US;
use crate::plan::{MS, SECOND};
use crate::world::events::Us;
use crate::world::network::Block;

const POLL_US: Us = 200 * MS;
/// No grant waits for these operations.
const BACKGROUND: [DiskOpKind; 4] = [
    DiskOpKind::WriteSnapshot,
    DiskOpKind::Scrub,
    DiskOpKind::CheckDir,
    DiskOpKind::SaveCommitTimes,
];

#[derive(Debug)]
pub struct SlowDisks {
    /// The operations that are slow on every node. If there are none, the leader's state file hangs, and its
    /// followers have no majority among themselves.
    slow_kinds: Vec<DiskOpKind>,
    /// The leader's term before the fault.
    term: u64,
    /// The latest term that had a leader.
    last_term: u64,
    has_lost_leader: bool,
    /// The steps that are still to come.
    steps: Vec<(Us, Step)>,
    last_grant_us: Us,
    longest_outage_us: Us,
}

#[derive(Debug)]
enum Step {
    Hang {
        host: usize,
        kinds: Vec<DiskOpKind>,
        max_us: Us,
    },
    Kill(usize),
    Restart(usize),
    Partition(Vec<usize>, Vec<usize>),
    /// The host's appends pause for two seconds.
    PauseAppends(usize),
}

impl Sim {
    pub fn step_slow_disks(&mut self) {
        let now_us = self.now_us();
        self.events.after(POLL_US, Event::SlowDisks);
        let term = self
            .leader()
            .and_then(|host| Some(self.core(host)?.term().0));
        let Some(slow) = &mut self.slow_disks else {
            self.slow_disks = self.plan_slow_disks();
            return self.trace(|| format!("{:?}", self.slow_disks));
        };
        if self.checkers.progress.has_granted(slow.last_grant_us, 0) {
            slow.last_grant_us = now_us;
        }
        slow.has_lost_leader |= term != Some(slow.term);
        slow.last_term = term.unwrap_or(slow.last_term);
        let outage_us = now_us.saturating_sub(slow.last_grant_us);
        slow.longest_outage_us = slow.longest_outage_us.max(outage_us);
        let due = Vec::from_iter(slow.steps.extract_if(.., |(at_us, _)| *at_us <= now_us));
        for (_, step) in due {
            self.trace(|| format!("{step:?}"));
            self.take_step(step);
        }
        let check = self.check_readiness();
        self.checkers.check("status", check);
    }

    /// Call this at the end of a run. `baseline` repeats the run without disk timeouts.
    pub fn compare_with_no_disk_timeouts(&mut self, baseline: impl FnOnce() -> Self) {
        let Some(own) = self.slow_disks.take() else {
            return;
        };
        // Only a leader reads for peers, so each node may have to try once. A leader whose appends wait for
        // a segment rightly yields to peers that can still append.
        let goes_round = own.last_term > own.term + self.plan.nodes as u64
            && !own.slow_kinds.contains(&DiskOpKind::Allocate);
        let is_suspect = goes_round || own.has_lost_leader && own.longest_outage_us > STUCK_US;
        if !is_suspect || self.checkers.has_failed() {
            return;
        }
        // If that run loses its leader too, chance decides how long the slow elections take.
        let Some(baseline) = baseline().slow_disks.filter(|slow| !slow.has_lost_leader) else {
            return;
        };
        self.checkers.reached("long outages because of slow disks");
        let (own_ms, baseline_ms) = (own.longest_outage_us / MS, baseline.longest_outage_us / MS);
        let check = if goes_round {
            Err(format!(
                "leadership goes round while {:?} is slow on every node",
                own.slow_kinds
            ))
        } else if own_ms > 2 * baseline_ms {
            Err(format!(
                "no grant for {own_ms} ms, but for only {baseline_ms} ms without disk timeouts"
            ))
        } else {
            Ok(())
        };
        self.checkers.check("progress", check);
    }

    fn plan_slow_disks(&mut self) -> Option<SlowDisks> {
        use DiskOpKind::*;
        let leader = self
            .leader()
            .filter(|it| self.process(*it).replica.is_ready())?;
        let (nodes, mut rng) = (self.plan.nodes, self.fault_rng.fork(0));
        let mut followers = Vec::from_iter((0..nodes).filter(|host| *host != leader));
        rng.shuffle(&mut followers);
        let since_us = self.now_us() + rng.range(1, 6) * SECOND;
        let hang = |host, kinds, max_us| {
            (
                since_us,
                Step::Hang {
                    host,
                    kinds,
                    max_us,
                },
            )
        };
        let mut steps = Vec::new();
        let slow_kinds = if rng.chance(300) {
            let other = *rng.pick(&[WriteState, WriteSnapshot, Scrub, CheckDir]);
            steps.push(hang(leader, vec![WriteState, other], Us::MAX));
            // The leader writes its state file when a voter leaves.
            steps.push((since_us, Step::Restart(followers[0])));
            // The state file alone is no reason to give way, so the link may then break at any time.
            let break_us = since_us + u64::from(other == WriteState) * rng.below(10 * SECOND);
            let (left, right) = followers.split_at(nodes / 2);
            match rng.chance(700) {
                true => steps.push((break_us, Step::Partition(left.to_vec(), right.to_vec()))),
                false => steps.extend(right.iter().map(|&host| (break_us, Step::Kill(host)))),
            }
            if rng.chance(500) {
                steps.push((break_us + 5 * SECOND, Step::PauseAppends(leader)));
            }
            self.checkers.reached("hung state files with a broken link");
            Vec::new()
        } else {
            let kinds = match rng.below(5) {
                0 => vec![ReadLogForPeer, ReadSnapshotForPeer],
                1 => vec![*rng.pick(&BACKGROUND)],
                2 => vec![*rng.pick(DiskOpKind::ALL)],
                3 => vec![*rng.pick(&[WriteState, WriteState, WriteState, WriteLog, Allocate])],
                _ => rng.pick(&[&[ReadLogForPeer], DiskOpKind::ALL]).to_vec(),
            };
            let delay_us = rng.range(1_000, 20_000) * MS;
            for host in 0..nodes {
                steps.push(hang(
                    host,
                    kinds.clone(),
                    delay_us * rng.range(90, 110) / 100,
                ));
            }
            for &host in &followers[..*rng.pick(&[0, nodes / 2, nodes / 2])] {
                self.end_process(host, false);
                steps.push((since_us, Step::Restart(host)));
            }
            if rng.chance(700) {
                steps.push((
                    since_us + rng.below(SECOND),
                    Step::Kill(followers[nodes - 2]),
                ));
            }
            kinds
        };
        self.checkers.commits_stall(self.plan.heal_at_us);
        self.checkers.backoff.destabilize();
        Some(SlowDisks {
            slow_kinds,
            term: self.core(leader)?.term().0,
            last_term: 0,
            has_lost_leader: false,
            steps,
            last_grant_us: since_us,
            longest_outage_us: 0,
        })
    }

    fn take_step(&mut self, step: Step) {
        match step {
            Step::Hang {
                host,
                kinds,
                max_us,
            } => {
                let machine = &mut self.hosts[host];
                (machine.hung_kinds, machine.hang_max_us) = (kinds, max_us);
                machine.hung_until_us = self.plan.heal_at_us;
            }
            Step::Kill(host) => self.end_process(host, false),
            Step::Restart(host) => self.events.after(0, Event::Restart(host)),
            Step::Partition(left, right) => self.partition(&left, &right, Block::Packets),
            Step::PauseAppends(host) => {
                self.hosts[host].appends_from_us = self.now_us() + 2 * SECOND
            }
        }
    }

    fn check_readiness(&self) -> Check {
        let (Some(slow), Some(leader)) = (&self.slow_disks, self.leader()) else {
            return Ok(());
        };
        let kinds = &slow.slow_kinds;
        let is_background = matches!(kinds[..], [kind] if BACKGROUND.contains(&kind));
        let is_granting = self.now_us() < slow.last_grant_us + SECOND;
        let process = self.hosts[leader].process.as_ref();
        let is_ready = process.is_some_and(|process| process.counters.health.allows_serving());
        match is_background && is_granting && !is_ready {
            true => Err(format!(
                "the leader grants, but is not ready while {kinds:?} is slow"
            )),
            false => Ok(()),
        }
    }
}
