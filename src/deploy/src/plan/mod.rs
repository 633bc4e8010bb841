//! Turns the goal, the state directory and the hosts' facts into steps or a refusal, without I/O.
//!
//! A plan lists everything that is left to do. Its *gates* mark the places where the facts must be fresh: the driver
//! runs the steps up to a gate, observes again, and makes a new plan. So a rerun is no special case, and the steps
//! after the next gate are only a forecast for a dry run.
//!
//! Each phase is a function. It reads the [`Cluster`], or only the part that it needs, and one that takes the
//! [`PlanBuilder`] may add to the plan. Start reading at `deploy.rs`, `roll.rs` or `replace/mod.rs`.

mod binaries;
mod builder;
mod certificates;
mod clients;
mod cluster;
mod data;
mod deploy;
mod gateways;
mod health;
mod install;
mod preflight;
mod refusal;
mod replace;
mod roll;
mod safety;
mod serial;
mod skip;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::builder::PlanBuilder;
use self::cluster::{Cluster, Host};
pub(crate) use self::health::has_no_majority;
pub(crate) use self::refusal::Refusal;
pub(crate) use self::skip::Incomplete;
use crate::error::CHECK_BEFORE_REPEATING;
use crate::facts::Facts;
use crate::goal::{Goal, Operation, Target};
use crate::host::HostError;
use crate::state::State;
use crate::step::{Change, Step};

const MAJORITY_DOWN: &str = "docs/guide/runbook.md#the-majority-is-down";

/// Each target's facts, or the reason why there are none.
pub(crate) type Hosts = BTreeMap<Target, Result<Facts, HostError>>;

/// The history of this run, which the hosts cannot report.
#[derive(Default)]
pub(crate) struct Progress {
    pub done: Vec<Step>,
    /// The targets that gave no facts at first. They may lack this run's lock, so they are never asked again.
    pub unreachable: BTreeSet<Target>,
    /// For how long every observation since the last change has shown [`has_no_majority`].
    pub outage: Duration,
}

/// A restart that this run has done.
#[derive(Clone, Copy)]
struct Restarted {
    target: Target,
    was_down: bool,
}

#[derive(Default)]
pub(crate) struct Plan {
    /// If there is one, the run prints the warnings and ends, without any of the items.
    pub refusal: Option<Refusal>,
    pub items: Vec<Item>,
    /// Each is printed once, before the steps.
    pub warnings: Vec<String>,
    /// Printed when the run ends, even in failure: the state of each target, and the advice on the next command.
    pub summary: Vec<String>,
    /// Fails the run after its last step.
    pub incomplete: Option<Incomplete>,
}

pub(crate) enum Item {
    Step(Step),
    Gate(Gate),
}

/// An open gate is `Ok`.
pub(crate) type Gate = Result<(), Blocked>;

/// Why the run has to wait.
pub(crate) struct Blocked {
    pub problems: Vec<String>,
    pub timeout: Duration,
    /// The last line of output if the wait times out.
    pub conclusion: String,
}

/// Plans the rest of a run.
pub(crate) fn plan(goal: &Goal, state: &State, hosts: &Hosts, progress: &Progress) -> Plan {
    let updated_state = serial::old_copy::with_later_nodes(goal, state, hosts);
    let mut cluster = Cluster::new(
        goal,
        updated_state.as_ref().unwrap_or(state),
        hosts,
        progress,
    );
    let mut builder = PlanBuilder::new(state, progress);
    let refusal = plan_operation(&mut cluster, &mut builder).err();
    let mut plan = builder.finish();
    plan.refusal = refusal;
    plan.summary = [status::summary(&cluster), plan.summary].concat();
    plan
}

/// Runs the checks that all operations share, and then plans the goal's operation.
fn plan_operation(cluster: &mut Cluster<'_>, plan: &mut PlanBuilder<'_>) -> Result<(), Refusal> {
    if let Err(blocked) = are_still_observable(cluster) {
        plan.gate(Err(blocked));
        return Ok(());
    }
    preflight::identity::check_cluster_size(cluster.goal, cluster.state)?;
    cluster.freshness = serial::check::freshness(cluster, plan)?;
    if plan.has_steps() {
        return Ok(());
    }
    preflight::identity::check_hosts(cluster, plan)?;
    binaries::warn_of_damage(cluster, plan);
    if !cluster.goal.is_status() {
        skip::skip_failed_hosts(cluster, plan)?;
    }
    match &cluster.goal.operation {
        Operation::Deploy { version } => deploy::plan(cluster, plan, version),
        Operation::Replace(replacement) => replace::plan(cluster, plan, replacement),
        Operation::Restart | Operation::Upgrade { .. } | Operation::Rollback => {
            roll::plan(cluster, plan)
        }
        Operation::Status => {
            status::plan(cluster, plan);
            Ok(())
        }
    }
}

/// A gate that is closed while a host that gave facts at the start of the run gives none.
fn are_still_observable(cluster: &Cluster<'_>) -> Gate {
    let mut problems = Vec::new();
    for (&target, facts) in cluster.hosts {
        if let Err(error) = facts
            && !cluster.progress.unreachable.contains(&target)
        {
            problems.push(format!("{}: {error}", cluster.goal.name(target)));
        }
    }
    require_none(
        problems,
        cluster.goal.majority_timeout,
        unobservable_conclusion(),
    )
}

/// The conclusion of [`are_still_observable`], by which the driver restarts its clock once all hosts reply again.
pub(crate) fn unobservable_conclusion() -> String {
    format!("a host can no longer be observed; {CHECK_BEFORE_REPEATING}")
}

impl Progress {
    fn restarts(&self) -> impl Iterator<Item = Restarted> {
        self.done.iter().filter_map(|step| match *step {
            Step::Change {
                target,
                change: Change::Restart { was_down, .. },
            } => Some(Restarted { target, was_down }),
            _ => None,
        })
    }

    fn has_restarted(&self, target: Target) -> bool {
        self.restarts().any(|restart| restart.target == target)
    }
}

/// A gate that is open if there are no problems.
fn require_none(problems: Vec<String>, timeout: Duration, conclusion: impl Into<String>) -> Gate {
    match problems.is_empty() {
        true => Ok(()),
        false => block(problems, timeout, conclusion),
    }
}

/// A closed gate.
fn block(problems: Vec<String>, timeout: Duration, conclusion: impl Into<String>) -> Gate {
    Err(Blocked {
        problems,
        timeout,
        conclusion: conclusion.into(),
    })
}
