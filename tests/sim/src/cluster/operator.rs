//! A simulated operator that replaces voters with spare hosts, one at a time, during faults.

use std::collections::VecDeque;

use ticketing_raftlog::NodeId;
use ticketing_raftlog::raft::{Change, ChangeRefusal, ConfigEntry, Input, Slot};

use super::sim::{Event, Sim};
use crate::host::host_of;
use crate::plan::{MS, SECOND};
use crate::world::events::Us;
use crate::world::rng::Rng;

const POLL_INTERVAL_US: (Us, Us) = (50 * MS, 1_500 * MS);
/// Maximum delay between a request to replace a voter and the fault injected to disrupt it.
const EXTRA_FAULT_DELAY_US: Us = 20 * MS;
/// How long after faults stop the operator may still start a membership change.
const LAST_BEGIN_US: Us = 5 * SECOND;
/// The operator removes a learner after this many attempts to promote it fail with `NotCaughtUp`.
const CATCH_UP_ATTEMPTS_MAX: u32 = 25;

#[derive(Debug)]
pub struct Operator {
    rng: Rng,
    spares: VecDeque<usize>,
    job: Option<Job>,
    /// The index of the newest committed configuration that the operator has seen.
    committed: u64,
}

#[derive(Debug)]
struct Job {
    spare: usize,
    /// The new host is added as a learner and then removed, without being promoted.
    learner_only: bool,
    slot: Option<Slot>,
    was_learner: bool,
    not_caught_up: u32,
}

#[derive(Debug, PartialEq, Eq)]
enum Next {
    Request(Change),
    Wait,
    Done,
}

impl Operator {
    #[must_use]
    pub fn new(rng: Rng, spares: std::ops::Range<usize>) -> Self {
        Self {
            rng,
            spares: spares.collect(),
            job: None,
            committed: 0,
        }
    }

    pub fn refused(&mut self, reason: ChangeRefusal) {
        if let Some(job) = &mut self.job
            && reason == ChangeRefusal::NotCaughtUp
        {
            job.not_caught_up += 1;
        }
    }

    /// The host that is currently being added to the cluster.
    #[must_use]
    pub fn current_spare(&self) -> Option<usize> {
        self.job.as_ref().map(|job| job.spare)
    }

    /// Starts adding the next unused host to the cluster, if there is one.
    fn begin(&mut self) -> Option<usize> {
        let spare = self.spares.pop_front()?;
        self.job = Some(Job {
            spare,
            learner_only: self.rng.chance(150),
            slot: None,
            was_learner: false,
            not_caught_up: 0,
        });
        Some(spare)
    }

    /// Chooses the next step in adding node `id`, given the leader's committed configuration. The
    /// node replaces the voter in the `preferred` slot, or else a random voter.
    fn next(&mut self, committed: &ConfigEntry, id: NodeId, preferred: Option<Slot>) -> Next {
        let Some(job) = &mut self.job else {
            return Next::Done;
        };
        if committed.index.0 < self.committed {
            return Next::Wait;
        }
        self.committed = committed.index.0;
        let config = &committed.config;
        if config.replacement().is_some() {
            return Next::Wait;
        }
        if config.voters().contains(&id) || (job.was_learner && !config.is_member(id)) {
            self.job = None;
            return Next::Done;
        }
        if !config.is_member(id) {
            return Next::Request(Change::AddLearner { node: id });
        }
        job.was_learner = true;
        if job.learner_only || job.not_caught_up >= CATCH_UP_ATTEMPTS_MAX {
            return Next::Request(Change::RemoveLearner { node: id });
        }
        let slots = config.voters().len() as u64;
        let slot = *job
            .slot
            .get_or_insert_with(|| preferred.unwrap_or(Slot(self.rng.below(slots) as u8)));
        Next::Request(Change::Replace {
            slot,
            old: config.voters()[usize::from(slot.0)],
            new: id,
        })
    }
}

impl Sim {
    /// Polls the leader's configuration and requests the next membership change.
    pub(super) fn operate(&mut self) {
        let (from_us, to_us) = POLL_INTERVAL_US;
        let next_us = self.operator.rng.range(from_us, to_us);
        let begins =
            !self.faults_stopped || self.events.now_us() < self.plan.heal_at_us + LAST_BEGIN_US;
        if self.operator.current_spare().is_none() && self.wrong_dirs.is_active() {
            return self.events.after(next_us, Event::Operator);
        }
        if self.operator.current_spare().is_none() {
            let spare = if begins { self.operator.begin() } else { None };
            let Some(spare) = spare else {
                return;
            };
            self.hosts[spare].in_use = true;
            self.trace(|| format!("the operator provisions spare host {spare}"));
            let starts_us = self.operator.rng.range(1, 1_000) * MS;
            self.events.after(starts_us, Event::Start(spare));
        }
        self.events.after(next_us, Event::Operator);
        if self.wrong_dirs.is_active() {
            return;
        }
        let Some(leader) = self.leader() else {
            return;
        };
        let Some(process) = &self.hosts[leader].process else {
            return;
        };
        let Some(job) = &self.operator.job else {
            return;
        };
        let id = self.ids[job.spare];
        let committed = process.replica.committed_config();
        let voters = committed.config.voters();
        let broken = voters
            .iter()
            .position(|voter| self.hosts[host_of(*voter)].broken);
        let leads = committed.config.slot_of(self.ids[leader]);
        let broken = broken.filter(|_| self.operator.rng.chance(900));
        let leads = leads.filter(|_| self.operator.rng.chance(300));
        let preferred = broken.map(|slot| Slot(slot as u8)).or(leads);
        let next = self.operator.next(&committed, id, preferred);
        self.event_log
            .record(&[18, leader as u64, committed.index.0, self.events.now_us()]);
        let Next::Request(change) = next else {
            return;
        };
        // Occasionally send the request to a random node.
        let target = match self.operator.rng.chance(50) {
            true => self.operator.rng.below(self.hosts.len() as u64) as usize,
            false => leader,
        };
        self.trace(|| format!("the operator sends {change:?} to node {target}"));
        if !self.hosts[target].frozen {
            self.core_input(target, Input::Change(change));
        }
        // Inject a fault now: replacing a voter is so quick that random faults rarely hit it.
        if matches!(change, Change::Replace { .. }) && self.operator.rng.chance(600) {
            let fault_us = self.operator.rng.below(EXTRA_FAULT_DELAY_US);
            self.events.after(fault_us, Event::ExtraFault);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::{genesis, node_id};
    use ticketing_raftlog::LogIndex;
    use ticketing_raftlog::raft::{Config, Replacement};

    const SPARE: usize = 3;

    fn committed(index: u64, voters: [usize; 3], joint: bool, learner: bool) -> ConfigEntry {
        let (slot, new) = (Slot(1), node_id(SPARE));
        let replacement = joint.then_some(Replacement { slot, new });
        let learners: Vec<NodeId> = learner.then_some(new).into_iter().collect();
        let config = Config::joint(&voters.map(node_id), replacement, &learners).expect("valid");
        ConfigEntry {
            index: LogIndex(genesis(3).index.0 + index),
            config,
        }
    }

    fn operator(learner_only: bool) -> Operator {
        let mut operator = Operator::new(Rng::new(1), SPARE..SPARE + 1);
        assert_eq!(operator.begin(), Some(SPARE));
        operator
            .job
            .as_mut()
            .expect("`begin` should have started a job")
            .learner_only = learner_only;
        operator
    }

    #[test]
    fn adds_learner_then_replaces_voter() {
        let (mut operator, id) = (operator(false), node_id(SPARE));
        let mut next = |entry: ConfigEntry| operator.next(&entry, id, Some(Slot(1)));
        let add = Next::Request(Change::AddLearner { node: id });
        assert_eq!(next(committed(0, [0, 1, 2], false, false)), add);
        let (slot, old) = (Slot(1), node_id(1));
        let replace = Next::Request(Change::Replace { slot, old, new: id });
        assert_eq!(next(committed(1, [0, 1, 2], false, true)), replace);
        let older = committed(0, [0, 1, 2], false, false);
        assert_eq!(
            next(older),
            Next::Wait,
            "the operator should ignore a stale leader's configuration"
        );
        assert_eq!(next(committed(2, [0, 1, 2], true, false)), Next::Wait);
        assert_eq!(next(committed(3, [0, SPARE, 2], false, false)), Next::Done);
        assert_eq!((operator.current_spare(), operator.begin()), (None, None));
    }

    #[test]
    fn removes_lagging_or_temporary_learner() {
        for learner_only in [false, true] {
            let (mut operator, id) = (operator(learner_only), node_id(SPARE));
            if !learner_only {
                (0..CATCH_UP_ATTEMPTS_MAX)
                    .for_each(|_| operator.refused(ChangeRefusal::NotCaughtUp));
            }
            let learner = committed(1, [0, 1, 2], false, true);
            let remove = Next::Request(Change::RemoveLearner { node: id });
            assert_eq!(operator.next(&learner, id, None), remove);
            let without = committed(2, [0, 1, 2], false, false);
            assert_eq!(operator.next(&without, id, None), Next::Done);
        }
        let mut retrying = operator(false);
        (1..CATCH_UP_ATTEMPTS_MAX).for_each(|_| retrying.refused(ChangeRefusal::NotCaughtUp));
        let learner = committed(1, [0, 1, 2], false, true);
        let next = retrying.next(&learner, node_id(SPARE), None);
        assert!(matches!(next, Next::Request(Change::Replace { .. })));
    }
}
