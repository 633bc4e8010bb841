//! Turns the goal, the state directory and the hosts' facts into steps or a refusal, without I/O.
//!
//! A plan lists everything that is left to do. Its *gates* mark the places where the facts must be fresh: the driver
//! runs the steps up to a gate, observes again, and makes a new plan. So a rerun is no special case, and the steps
//! after the next gate are only a forecast for a dry run.

mod binaries;
mod compatibility;
mod deploy;
mod endpoints;
mod gateway_switch;
mod gateways;
mod health;
mod preflight;
mod prepare;
mod replace;
mod roll;
mod safety;
mod serial;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Deref;
use std::time::Duration;

pub(crate) use health::has_no_majority;

use crate::facts::Facts;
use crate::goal::{Goal, Operation, Target};
use crate::state::State;
use crate::step::{Change, Check, Edit, Step};
use crate::{Result, bail};

const MAJORITY_DOWN: &str = "docs/guide/runbook.md#the-majority-is-down";

/// Each target's facts, or the reason why there are none.
pub(crate) type Hosts = BTreeMap<Target, Result<Facts>>;

/// The history of this run, which the hosts cannot report.
#[derive(Default)]
pub(crate) struct Progress {
    pub done: Vec<Step>,
    /// The targets that gave no facts at first. They may lack this run's lock, so they are never asked again.
    pub unreachable: BTreeSet<Target>,
    /// For how long every observation since the last change has shown [`has_no_majority`].
    pub outage: Duration,
}

#[derive(Default)]
pub(crate) struct Plan {
    pub items: Vec<Item>,
    /// Each is printed once, before the steps.
    pub warnings: Vec<String>,
    /// Printed when the run ends, even in failure: the state of each target, and what to do next.
    pub summary: Vec<String>,
    /// Fails the run after its last step.
    pub incomplete: Option<String>,
}

pub(crate) enum Item {
    Step(Step),
    Gate(Gate),
}

pub(crate) type Gate = Result<(), Blocked>;

/// Why the run has to wait.
pub(crate) struct Blocked {
    pub problems: Vec<String>,
    pub timeout: Duration,
    /// The error if the wait times out.
    pub conclusion: String,
}

/// All that a plan depends on, and the plan so far. The other modules add its methods.
struct Planner<'a> {
    goal: &'a Goal,
    state: &'a State,
    hosts: &'a Hosts,
    progress: &'a Progress,
    /// These are neither changed nor waited for, so that a dead minority cannot hold up a revocation.
    skipped: BTreeSet<Target>,
    has_recorded: bool,
    /// The hosts' serial, if the goal restores an older state directory.
    restored: Option<u64>,
    plan: Plan,
}

/// A target that has facts. It dereferences to them, and displays as its name.
#[derive(Clone, Copy)]
struct Host<'a> {
    target: Target,
    /// A node's slot, or a gateway's position in the inventory.
    index: usize,
    facts: &'a Facts,
    goal: &'a Goal,
}

/// The error is a refusal, with its cause and remedy.
pub(crate) fn plan(goal: &Goal, state: &State, hosts: &Hosts, progress: &Progress) -> Result<Plan> {
    let mut planner = Planner {
        goal,
        state,
        hosts,
        progress,
        skipped: BTreeSet::new(),
        has_recorded: false,
        restored: None,
        plan: Plan::default(),
    };
    if let Err(refusal) = planner.fill() {
        planner.warn(refusal);
        return Err(planner.plan.warnings.join("\n"));
    }
    let states = Vec::from_iter(hosts.keys().filter_map(|&target| planner.describe(target)));
    planner.plan.summary.splice(..0, states);
    Ok(planner.plan)
}

impl<'a> Planner<'a> {
    fn fill(&mut self) -> Result {
        let Self { goal, state, .. } = *self;
        let failed = Vec::from_iter(self.hosts.iter().filter_map(|(target, facts)| {
            let is_new = !self.progress.unreachable.contains(target);
            let error = facts.as_ref().err().filter(|_| is_new)?;
            Some(format!("{}: {error}", goal.name(*target)))
        }));
        if !failed.is_empty() {
            let conclusion = "a host can no longer be observed; rerun the command";
            self.gate(block(failed, goal.majority_timeout, conclusion));
            return Ok(());
        }
        let (listed, size) = (goal.inventory.nodes.len(), state.slots.len());
        if size == 0 && !matches!(goal.operation, Operation::Deploy(_) | Operation::Status) {
            let dir = goal.inventory.state_dir.display();
            bail!("no cluster in {dir}; restore that directory, or run make deploy to create one");
        } else if size > 0 && size != listed {
            bail!(
                "the inventory lists {listed} nodes, but the cluster has {size} and cannot change \
                 its size; see docs/guide/maintenance.md#move-to-a-new-cluster"
            );
        }
        self.check_serial()?;
        if self.has_steps() {
            return Ok(());
        }
        self.check_identities()?;
        self.skip_failed_hosts()?;
        match &goal.operation {
            Operation::Deploy(version) => self.deploy(version),
            Operation::Status => self.report_status(),
            Operation::Restart | Operation::Upgrade(..) | Operation::Rollback => self.roll(),
            Operation::Replace(replacement) => self.replace(replacement),
        }
    }

    fn host(&self, target: Target) -> Option<Host<'a>> {
        let index = match target {
            Target::Node(index) | Target::Gateway(index) => index,
            Target::OldNode => self.goal.replaced_slot()?,
        };
        Some(Host {
            target,
            index,
            facts: self.hosts.get(&target)?.as_ref().ok()?,
            goal: self.goal,
        })
    }

    /// The nodes, and then the gateways, that are neither skipped nor being replaced.
    fn active(&self) -> Vec<Host<'a>> {
        let mut all = Vec::from_iter(self.hosts.keys().filter_map(|&target| self.host(target)));
        all.retain(|host| !self.skipped.contains(&host.target));
        all.retain(|host| {
            host.target.is_gateway() || Some(host.index) != self.goal.replaced_slot()
        });
        all
    }

    fn nodes(&self) -> Vec<Host<'a>> {
        Vec::from_iter((self.active().into_iter()).filter(|host| !host.target.is_gateway()))
    }

    fn gateways(&self) -> Vec<Host<'a>> {
        Vec::from_iter((self.active().into_iter()).filter(|host| host.target.is_gateway()))
    }

    /// The targets that this run has restarted, each with whether it was down before.
    fn restarts(&self) -> impl Iterator<Item = (Target, bool)> + use<'a> {
        self.progress.done.iter().filter_map(|step| match *step {
            Step::Change(target, Change::Restart { was_down, .. }) => Some((target, was_down)),
            _ => None,
        })
    }

    fn has_restarted(&self, host: Host<'_>) -> bool {
        self.restarts().any(|(target, _)| target == host.target)
    }

    /// Whether the rest of the plan depends on the outcome of a step, and has to wait for it.
    fn has_steps(&self) -> bool {
        (self.plan.items.iter()).any(|item| matches!(item, Item::Step(_)))
    }

    fn gate(&mut self, gate: Gate) {
        self.plan.items.push(Item::Gate(gate));
    }

    /// The steps after this need new facts.
    fn observe(&mut self) {
        self.gate(Ok(()));
    }

    fn step(&mut self, step: Step) {
        self.plan.items.push(Item::Step(step));
    }

    /// Adds a step unless this run has done it.
    fn once(&mut self, step: Step) {
        if !self.progress.done.contains(&step) {
            self.step(step);
        }
    }

    fn check(&mut self, host: Host<'_>, check: Check) {
        self.once(Step::Check(host.target, check));
    }

    fn change(&mut self, host: Host<'_>, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            self.step(Step::Change(host.target, change));
        }
    }

    fn edit(&mut self, edit: Edit) {
        self.step(Step::Edit(edit));
    }

    /// Writes a file of the state directory, unless it has these contents.
    fn save(&mut self, path: String, bytes: impl Into<Vec<u8>>) {
        let bytes = bytes.into();
        if self.state.files.get(&path) != Some(&bytes) {
            self.edit(Edit::Save(path, bytes));
        }
    }

    fn warn(&mut self, warning: String) {
        self.plan.warnings.push(warning);
    }

    fn advise(&mut self, advice: String) {
        self.plan.summary.push(advice);
    }
}

impl<'a> Host<'a> {
    /// The version with which its service would start.
    fn version(self) -> Option<&'a str> {
        self.facts.linked_version(self.target.service().link)
    }

    /// Points a link, unless it has this target.
    fn link(self, path: &str, to: String) -> Option<Change> {
        (self.links.get(path) != Some(&to)).then(|| Change::Link(path.to_owned(), to))
    }
}

impl Deref for Host<'_> {
    type Target = Facts;

    fn deref(&self) -> &Facts {
        self.facts
    }
}

impl fmt::Display for Host<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.goal.name(self.target))
    }
}

/// A gate that is open if there are no problems.
fn require(problems: Vec<String>, timeout: Duration, conclusion: impl Into<String>) -> Gate {
    match problems.is_empty() {
        true => Ok(()),
        false => block(problems, timeout, conclusion),
    }
}

fn block(problems: Vec<String>, timeout: Duration, conclusion: impl Into<String>) -> Gate {
    Err(Blocked {
        problems,
        timeout,
        conclusion: conclusion.into(),
    })
}

/// Refuses with all problems at once, so that one run reports them.
fn refuse_if_any(problems: Vec<String>) -> Result {
    problems.is_empty().then_some(()).ok_or(problems.join("\n"))
}
