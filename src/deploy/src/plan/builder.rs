//! The plan so far.

use super::{Gate, Host, Incomplete, Item, Plan, Progress};
use crate::state::State;
use crate::step::{Change, Check, Edit, Step};

pub(super) struct PlanBuilder<'a> {
    plan: Plan,
    state: &'a State,
    progress: &'a Progress,
    /// Whether the plan already gives the hosts this run's serial.
    pub has_new_serial: bool,
}

impl<'a> PlanBuilder<'a> {
    pub fn new(state: &'a State, progress: &'a Progress) -> Self {
        Self {
            plan: Plan::default(),
            state,
            progress,
            has_new_serial: false,
        }
    }

    pub fn finish(self) -> Plan {
        self.plan
    }

    /// Whether the plan has a step yet. A phase whose decisions depend on the outcome of that step ends the plan.
    pub fn has_steps(&self) -> bool {
        (self.plan.items.iter()).any(|item| matches!(item, Item::Step(_)))
    }

    pub fn gate(&mut self, gate: Gate) {
        self.plan.items.push(Item::Gate(gate));
    }

    /// Adds an open gate, so that the steps after it are planned again with the facts from after the earlier ones.
    pub fn require_fresh_facts(&mut self) {
        self.gate(Ok(()));
    }

    pub fn step(&mut self, step: Step) {
        self.plan.items.push(Item::Step(step));
    }

    /// Adds a step unless this run has done it.
    pub fn step_once(&mut self, step: Step) {
        if !self.progress.done.contains(&step) {
            self.step(step);
        }
    }

    /// Adds a check unless this run has done it.
    pub fn check(&mut self, host: Host<'_>, check: Check) {
        let target = host.target;
        self.step_once(Step::Check { target, check });
    }

    pub fn change(&mut self, host: Host<'_>, change: Change) {
        let target = host.target;
        self.step(Step::Change { target, change });
    }

    /// Adds a change unless this run has done it.
    pub fn change_once(&mut self, host: Host<'_>, change: Change) {
        let target = host.target;
        self.step_once(Step::Change { target, change });
    }

    pub fn changes(&mut self, host: Host<'_>, changes: Vec<Change>) {
        for change in changes {
            self.change(host, change);
        }
    }

    pub fn edit(&mut self, edit: Edit) {
        self.step(Step::Edit(edit));
    }

    /// Writes a file of the state directory, unless it has these contents.
    pub fn save(&mut self, path: String, bytes: impl Into<Vec<u8>>) {
        let bytes = bytes.into();
        if self.state.files.get(&path) != Some(&bytes) {
            self.edit(Edit::Save { path, bytes });
        }
    }

    pub fn warn(&mut self, warning: String) {
        self.plan.warnings.push(warning);
    }

    /// Adds a line to the summary at the end of the run.
    pub fn advise(&mut self, advice: String) {
        self.plan.summary.push(advice);
    }

    pub fn fail_at_end(&mut self, reason: Incomplete) {
        self.plan.incomplete = Some(reason);
    }
}
