//! The model as the [`World`] of one run, with that run's faults.

use std::time::Duration;

use super::facts::failure;
use super::{Effect, Fault, Model, host_name};
use crate::driver::World;
use crate::error::StepError;
use crate::goal::{Goal, Target};
use crate::host::HostError;
use crate::plan::Hosts;
use crate::state::Files;
use crate::step::{Check, Step};

const STEP_TIME: Duration = Duration::from_millis(50);

pub(super) struct ModelWorld<'a> {
    model: &'a mut Model,
    goal: &'a Goal,
    /// A killed operator's run fails at its next step or plan.
    is_killed: bool,
}

impl<'a> ModelWorld<'a> {
    pub fn new(model: &'a mut Model, goal: &'a Goal) -> Self {
        Self {
            model,
            goal,
            is_killed: false,
        }
    }

    /// Has the whole effect of a step, or fails with the host's message.
    fn run_fully(&mut self, step: &Step) -> Result<(), &'static str> {
        match step {
            Step::Edit(edit) => self.model.edit(&self.goal.inventory, edit),
            Step::Check { check, .. } => self.check(check)?,
            Step::Change { target, change } => self.model.change(self.goal, *target, change)?,
            Step::SaveInventory => self.model.inventory = self.goal.inventory.text.clone(),
        }
        Ok(())
    }

    /// Every single node has a room, no host has CPU 99, and one version may be unable to read the data.
    fn check(&self, check: &Check) -> Result<(), &'static str> {
        let asks_for_cpu_99 =
            |bytes: &[u8]| String::from_utf8_lossy(bytes).contains("cores = [99]");
        match check {
            Check::SingleNode { .. } => Err("the single node has 1 room"),
            Check::Start { new_files, .. }
                if new_files.iter().any(|file| asks_for_cpu_99(&file.bytes)) =>
            {
                Err("the host has no CPU 99")
            }
            Check::Start { version, .. } | Check::Candidate { version }
                if self.model.cannot_read_data == Some(version) =>
            {
                Err("format version 6 is not supported")
            }
            _ => Ok(()),
        }
    }

    /// If the operator is killed during the next step, how much of its effect that has.
    fn effect_of_kill(&self) -> Option<Effect> {
        self.model.faults.iter().find_map(|fault| match *fault {
            Fault::Kill(step, effect) if step == self.model.steps.len() => Some(effect),
            _ => None,
        })
    }

    /// The error with which every host replies once a colleague has its lock.
    fn lost_lock(&self) -> Option<HostError> {
        let is_due = |fault: &Fault| matches!(*fault, Fault::LockLost(step) if step <= self.model.steps.len());
        let last_owner = Some("bob with make rollback".to_owned());
        self.model
            .faults
            .iter()
            .any(is_due)
            .then_some(HostError::LockLost { last_owner })
    }
}

impl World for ModelWorld<'_> {
    fn lock(&mut self) -> Result<(), StepError> {
        Ok(())
    }

    fn verify_lock(&mut self) -> Result<(), StepError> {
        match self.lost_lock() {
            Some(error) => Err(step_error(error)),
            None if self.model.faults.contains(&Fault::LockLostAtEnd) => {
                Err(step_error(HostError::LockLost { last_owner: None }))
            }
            None => Ok(()),
        }
    }

    /// First lets the faults happen that are due before this observation.
    fn observe(&mut self, targets: &[Target]) -> Hosts {
        let lost_lock = self.lost_lock();
        let model = &mut *self.model;
        let current = model.observations;
        for fault in model.faults.clone() {
            match fault {
                Fault::Crash(due, target) if due == current => {
                    model.stop(host_name(self.goal, target))
                }
                Fault::Election(due) if due == current => model.raft.leader = None,
                Fault::Revocation(due, name) if due == current => model.remove_credential(name),
                _ => {}
            }
        }
        model.advance(STEP_TIME);
        let mut hosts = Hosts::new();
        for &target in targets {
            let facts = match &lost_lock {
                Some(error) => Err(error.clone()),
                None => model.facts(host_name(self.goal, target), target),
            };
            hosts.insert(target, facts);
        }
        model.observations += 1;
        assert!(model.observations < 1000, "the run does not end");
        hosts
    }

    fn read_state(&mut self) -> Result<Files, StepError> {
        match self.is_killed {
            true => Err(step_error(failure("killed"))),
            false => Ok(self.model.state.clone()),
        }
    }

    fn run(&mut self, step: &Step) -> Result<(), StepError> {
        if matches!(step, Step::Check { .. } | Step::Change { .. })
            && let Some(error) = self.lost_lock()
        {
            return Err(step_error(error));
        }
        let kill = self.effect_of_kill();
        self.is_killed = kill.is_some();
        let mut result = Ok(());
        match (kill.unwrap_or(Effect::All), step) {
            (Effect::All, _) => result = self.run_fully(step),
            (Effect::Part, Step::Change { target, change }) => {
                self.model.change_partly(self.goal, *target, change)
            }
            (Effect::Part | Effect::None, _) => {}
        }
        self.model.steps.push(step.clone());
        self.model.advance(STEP_TIME);
        if self.is_killed {
            result = Err("interrupted");
        }
        result.map_err(|message| step_error(failure(message)))
    }

    fn now(&self) -> Duration {
        self.model.now
    }

    fn sleep(&mut self, duration: Duration) {
        self.model.advance(duration);
    }

    fn print(&mut self, line: &str) {
        self.model.output += &format!("{line}\n");
    }

    fn warn(&mut self, line: &str) {
        self.print(line);
    }
}

fn step_error(error: HostError) -> StepError {
    let name = "a host".to_owned();
    StepError::Host { name, error }
}
