//! The loop that observes, plans and acts. The simulation runs it too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::bug;
use crate::error::{Error, Lines, StepError};
use crate::goal::{Goal, Target};
use crate::host::HostError;
use crate::plan::{self, Blocked, Hosts, Item, Plan, Progress};
use crate::state::Files;
use crate::step::{Change, Step};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A longer wait is announced, with its cause.
const QUIET_WAIT: Duration = Duration::from_secs(10);
/// How often a run tries one step. The old leader can win the election that follows a transfer.
const ATTEMPTS_MAX: usize = 8;

/// Everything outside the planner.
pub(crate) trait World {
    /// Takes the lock of every host that replies, or fails because another run has one.
    fn lock(&mut self) -> Result<(), StepError>;
    /// Fails if the run has lost a lock that it took, or cannot tell.
    fn verify_lock(&mut self) -> Result<(), StepError>;
    fn observe(&mut self, targets: &[Target]) -> Hosts;
    fn read_state(&mut self) -> Result<Files, StepError>;
    fn run(&mut self, step: &Step) -> Result<(), StepError>;
    fn now(&self) -> Duration;
    fn sleep(&mut self, duration: Duration);
    fn print(&mut self, line: &str);
    fn warn(&mut self, line: &str);
}

struct Run<'a, W> {
    goal: &'a Goal,
    world: &'a mut W,
    progress: Progress,
    hosts: Hosts,
    /// Every step that was tried, whether or not it succeeded, except for checks, which are meant to repeat.
    attempts: Vec<Step>,
    /// The warnings that were printed.
    warnings: BTreeSet<String>,
    /// Since when, after the last step, each gate has been closed, by its conclusion.
    blocked_since: BTreeMap<String, Duration>,
    /// Since when, after the last step, there has been no majority.
    outage_since: Option<Duration>,
}

/// How a run goes on after it has followed a plan.
#[derive(PartialEq)]
enum Next {
    Finish,
    PlanAgain,
}

#[derive(PartialEq)]
enum Attempt {
    Succeeded,
    /// The step has failed, but may succeed in a new plan.
    Retry,
}

/// Reaches the goal, or fails with the last thing to print.
pub(crate) fn run(goal: &Goal, world: &mut impl World) -> Result<(), Error> {
    let mut run = Run {
        goal,
        world,
        progress: Progress::default(),
        hosts: Hosts::new(),
        attempts: Vec::new(),
        warnings: BTreeSet::new(),
        blocked_since: BTreeMap::new(),
        outage_since: None,
    };
    if goal.is_dry_run || goal.is_status() {
        return run.converge();
    }
    run.world
        .lock()
        .map_err(|error| run.stopped_by(error.into()))?;
    match run.converge() {
        // A laptop's sleep can look like a timeout, whose advice to rerun the command would then be wrong.
        Err(error) if error.advises_rerun() => {
            run.world.verify_lock().map_err(Error::Interrupted)?;
            Err(error)
        }
        result => result,
    }
}

impl<W: World> Run<'_, W> {
    /// Observes, plans and acts until nothing is left to do.
    fn converge(&mut self) -> Result<(), Error> {
        loop {
            self.observe()?;
            let plan = self.plan().map_err(|error| self.stopped_by(error))?;
            if self.follow(&plan)? == Next::Finish {
                return match plan.incomplete {
                    Some(incomplete) => Err(incomplete.into()),
                    None => Ok(()),
                };
            }
        }
    }

    /// Refreshes the hosts' facts, and the duration of any outage. Fails if the run has lost a host's lock.
    fn observe(&mut self) -> Result<(), Error> {
        let is_first = self.hosts.is_empty();
        let mut targets = self.goal.targets();
        targets.retain(|target| !self.progress.unreachable.contains(target));
        self.hosts.extend(self.world.observe(&targets));
        if let Some(error) = self.lost_lock() {
            return Err(Error::Interrupted(error));
        }
        let is_observable = |target: &Target| self.hosts[target].is_ok();
        if targets.iter().all(is_observable) {
            self.blocked_since.remove(&plan::unobservable_conclusion());
        }
        if is_first {
            targets.retain(|target| self.hosts[target].is_err());
            self.progress.unreachable.extend(targets);
        }
        let now = self.world.now();
        if plan::has_no_majority(&self.hosts) {
            self.progress.outage = now - *self.outage_since.get_or_insert(now);
        } else {
            self.outage_since = None;
            self.progress.outage = Duration::ZERO;
        }
        Ok(())
    }

    /// The error of a host whose lock this run has lost. It prefers one that names the run that came after it.
    fn lost_lock(&self) -> Option<StepError> {
        let mut found = None;
        for (&target, facts) in &self.hosts {
            if let Err(error @ HostError::LockLost { last_owner }) = facts
                && (found.is_none() || last_owner.is_some())
            {
                found = Some(StepError::Host {
                    name: self.goal.name(target),
                    error: error.clone(),
                });
            }
        }
        found
    }

    /// Reads the state directory, makes a plan, and prints its new warnings.
    fn plan(&mut self) -> Result<Plan, Error> {
        let state = self.goal.parse_state(self.world.read_state()?)?;
        let mut plan = plan::plan(self.goal, &state, &self.hosts, &self.progress);
        for warning in &plan.warnings {
            if self.warnings.insert(warning.clone()) {
                self.world.warn(warning);
            }
        }
        match plan.refusal.take() {
            Some(refusal) => Err(Error::Refusal(refusal.into())),
            None => Ok(plan),
        }
    }

    /// Runs the plan up to the first gate that is closed or needs new facts.
    fn follow(&mut self, plan: &Plan) -> Result<Next, Error> {
        let mut has_stale_facts = false;
        for (index, item) in plan.items.iter().enumerate() {
            match item {
                Item::Gate(_) if has_stale_facts && !bug::ActsOnStaleFacts.injected() => {
                    return Ok(Next::PlanAgain);
                }
                Item::Gate(Ok(())) => {}
                Item::Gate(Err(blocked)) if self.may_wait_longer(blocked) => {
                    self.wait(blocked);
                    return Ok(Next::PlanAgain);
                }
                Item::Gate(Err(blocked)) => return Err(self.give_up(plan, index, blocked)),
                Item::Step(step) if self.goal.is_dry_run && step.is_lasting() => {
                    self.forecast(&plan.items[index..]);
                    self.world.print("dry run: nothing was changed");
                    return Ok(Next::Finish);
                }
                Item::Step(step) => {
                    if self.act(step)? == Attempt::Retry {
                        return Ok(Next::PlanAgain);
                    }
                    has_stale_facts = true;
                }
            }
        }
        if has_stale_facts {
            return Ok(Next::PlanAgain);
        }
        let has_printed_steps =
            (self.progress.done.iter()).any(|step| step.describe(self.goal).is_some());
        if !has_printed_steps && !self.goal.is_status() {
            self.world.print("nothing to change");
        }
        self.print_summary(plan);
        Ok(Next::Finish)
    }

    /// Runs one step, and prints and records it if it succeeds.
    fn act(&mut self, step: &Step) -> Result<Attempt, Error> {
        let line = step.describe(self.goal);
        let label = line.clone().unwrap_or("a step of bookkeeping".to_owned());
        let attempts = self.attempts.iter().filter(|&tried| tried == step).count();
        if attempts >= ATTEMPTS_MAX {
            return Err(Error::NoEffect {
                step: label,
                attempts,
            });
        }
        if !matches!(step, Step::Check { .. }) {
            self.attempts.push(step.clone());
        }
        if let Err(error) = self.world.run(step) {
            return self.handle_failure(step, label, error);
        }
        if let Some(line) = line {
            self.world.print(&line);
        }
        self.progress.done.push(step.clone());
        self.blocked_since.clear();
        self.outage_since = None;
        Ok(Attempt::Succeeded)
    }

    /// Only an admin command is tried again, because it may fail during an election. Any other failure ends the run.
    fn handle_failure(
        &mut self,
        step: &Step,
        label: String,
        cause: StepError,
    ) -> Result<Attempt, Error> {
        match step {
            // The next observation notices a lost lock.
            Step::Change {
                change: Change::Admin(_),
                ..
            } => {
                self.world.warn(&cause.to_string());
                self.world.sleep(POLL_INTERVAL);
                Ok(Attempt::Retry)
            }
            _ if cause.may_have_lost_lock() => Err(Error::Interrupted(cause)),
            Step::Check { .. } => Err(self.stopped_by(cause.into())),
            _ => Err(Error::StepFailed {
                step: label,
                cause: cause.into(),
            }),
        }
    }

    /// Whether the gate has been closed for less than its timeout. A dry run never waits.
    fn may_wait_longer(&mut self, blocked: &Blocked) -> bool {
        self.time_blocked(blocked) < blocked.timeout && !self.goal.is_dry_run
    }

    /// How long the gate has been closed. The first call after a step starts that clock.
    fn time_blocked(&mut self, blocked: &Blocked) -> Duration {
        let now = self.world.now();
        let since = self.blocked_since.entry(blocked.conclusion.clone());
        now - *since.or_insert(now)
    }

    /// Sleeps until the next observation, and says once why if the wait gets long.
    fn wait(&mut self, blocked: &Blocked) {
        let is_long = self.time_blocked(blocked) >= QUIET_WAIT;
        if is_long && self.warnings.insert(blocked.conclusion.clone()) {
            let limit_s = blocked.timeout.as_secs();
            let problems = blocked.problems.join("\n");
            self.world
                .warn(&format!("waiting up to {limit_s} s:\n{problems}"));
        }
        self.world.sleep(POLL_INTERVAL);
    }

    /// Prints the summary, and returns the error for the closed gate at `index` of the plan.
    fn give_up(&mut self, plan: &Plan, index: usize, blocked: &Blocked) -> Error {
        self.print_summary(plan);
        let problems = Lines(blocked.problems.clone());
        let conclusion = blocked.conclusion.clone();
        if self.goal.is_status() {
            Error::Unhealthy(problems)
        } else if self.goal.is_dry_run {
            self.forecast(&plan.items[index..]);
            Error::WouldWait {
                problems,
                limit_s: blocked.timeout.as_secs(),
                conclusion,
            }
        } else {
            Error::WaitedInVain {
                problems,
                conclusion,
            }
        }
    }

    /// Prints the steps that a dry run leaves out, each once.
    fn forecast(&mut self, items: &[Item]) {
        let mut printed = BTreeSet::new();
        for item in items {
            if let Item::Step(step) = item
                && let Some(line) = step.describe(self.goal)
                && printed.insert(line.clone())
            {
                self.world.print(&line);
            }
        }
    }

    fn print_summary(&mut self, plan: &Plan) {
        for line in &plan.summary {
            self.world.print(line);
        }
    }

    /// Adds to an error whether this run has changed any host before it.
    fn stopped_by(&self, cause: Error) -> Error {
        match self.progress.done.iter().any(Step::is_lasting) {
            true => Error::AfterChanges(cause.into()),
            false => Error::BeforeAnyChange(cause.into()),
        }
    }
}
