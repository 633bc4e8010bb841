//! The loop that observes, plans and acts. The simulation runs it too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::goal::{Goal, Target};
use crate::plan::{self, Blocked, Hosts, Item, Plan, Progress};
use crate::state::Files;
use crate::step::{Change, Step};
use crate::{Result, bail, bug};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A longer wait is announced, with its cause.
const QUIET_WAIT: Duration = Duration::from_secs(10);
/// How often a run tries one step. The old leader can win the election that follows a transfer.
const ATTEMPTS_MAX: usize = 8;
const RESUME: &str = "fix the cause, then rerun the command to resume";

/// Everything outside the planner.
pub(crate) trait World {
    /// Takes the lock of every host that replies, or fails because another run has one.
    fn lock(&mut self) -> Result;
    fn observe(&mut self, targets: &[Target]) -> Hosts;
    fn read_state(&mut self) -> Result<Files>;
    fn run(&mut self, step: &Step) -> Result;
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
    attempts: Vec<Step>,
    warnings: BTreeSet<String>,
    /// Since when, after the last step, each gate has been closed, and there has been no majority.
    blocked_since: BTreeMap<String, Duration>,
    outage_since: Option<Duration>,
}

/// The error is the last thing to print.
pub(crate) fn run(goal: &Goal, world: &mut impl World) -> Result {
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
    if !goal.is_dry_run && !goal.is_status() {
        run.world.lock().map_err(|error| run.refusal(&error))?;
    }
    loop {
        let plan = run.plan().map_err(|error| run.refusal(&error))?;
        if run.follow(&plan)? {
            return plan.incomplete.map_or(Ok(()), Err);
        }
    }
}

impl<W: World> Run<'_, W> {
    fn plan(&mut self) -> Result<Plan> {
        let (is_first, mut targets) = (self.hosts.is_empty(), self.goal.targets());
        targets.retain(|target| !self.progress.unreachable.contains(target));
        self.hosts.extend(self.world.observe(&targets));
        targets.retain(|target| is_first && self.hosts[target].is_err());
        self.progress.unreachable.extend(targets);
        let now = self.world.now();
        let since = self.outage_since.unwrap_or(now);
        self.outage_since = plan::has_no_majority(&self.hosts).then_some(since);
        self.progress.outage = now - self.outage_since.unwrap_or(now);
        let state = self.goal.parse_state(self.world.read_state()?)?;
        plan::plan(self.goal, &state, &self.hosts, &self.progress)
    }

    /// Runs the plan up to the first gate that needs new facts. Returns whether the run is over.
    fn follow(&mut self, plan: &Plan) -> Result<bool> {
        for warning in &plan.warnings {
            if self.warnings.insert(warning.clone()) {
                self.world.warn(warning);
            }
        }
        let mut is_stale = false;
        for (index, item) in plan.items.iter().enumerate() {
            match item {
                Item::Gate(_) if is_stale && !bug::ActsOnStaleFacts.injected() => return Ok(false),
                Item::Gate(Ok(())) => {}
                Item::Gate(Err(blocked)) => return self.wait(plan, index, blocked).and(Ok(false)),
                Item::Step(step) if self.goal.is_dry_run && step.is_lasting() => {
                    self.forecast(&plan.items[index..]);
                    self.world.print("dry run: nothing was changed");
                    return Ok(true);
                }
                Item::Step(step) if self.act(step)? => is_stale = true,
                Item::Step(_) => return Ok(false),
            }
        }
        if !is_stale {
            let is_silent = |step: &Step| step.describe(self.goal).is_none();
            if self.progress.done.iter().all(is_silent) && !self.goal.is_status() {
                self.world.print("nothing to change");
            }
            plan.summary.iter().for_each(|line| self.world.print(line));
        }
        Ok(!is_stale)
    }

    /// Returns false if the step has failed, but may succeed in a new plan.
    fn act(&mut self, step: &Step) -> Result<bool> {
        let line = step.describe(self.goal);
        let label = line.as_deref().unwrap_or("a step of bookkeeping");
        if self.attempts.iter().filter(|&tried| tried == step).count() >= ATTEMPTS_MAX {
            bail!("failed: {label}; it had no effect in {ATTEMPTS_MAX} attempts");
        }
        self.attempts.push(step.clone());
        match (self.world.run(step), step) {
            (Ok(()), _) => {}
            (Err(error), Step::Check(..)) => return Err(self.refusal(&error)),
            (Err(error), Step::Change(_, Change::Admin(_))) => {
                self.world.warn(&error);
                self.world.sleep(POLL_INTERVAL);
                return Ok(false);
            }
            (Err(error), _) => bail!("{error}\nfailed: {label}; {RESUME}"),
        }
        line.inspect(|line| self.world.print(line));
        self.progress.done.push(step.clone());
        self.blocked_since.clear();
        self.outage_since = None;
        Ok(true)
    }

    fn wait(&mut self, plan: &Plan, index: usize, blocked: &Blocked) -> Result {
        let (now, conclusion) = (self.world.now(), &blocked.conclusion);
        let since = *self.blocked_since.entry(conclusion.clone()).or_insert(now);
        let (problems, limit) = (blocked.problems.join("\n"), blocked.timeout.as_secs());
        if now - since < blocked.timeout && !self.goal.is_dry_run {
            if now - since >= QUIET_WAIT && self.warnings.insert(conclusion.clone()) {
                self.world
                    .warn(&format!("waiting up to {limit} s:\n{problems}"));
            }
            self.world.sleep(POLL_INTERVAL);
            return Ok(());
        }
        plan.summary.iter().for_each(|line| self.world.print(line));
        if self.goal.is_status() {
            return Err(problems);
        } else if !self.goal.is_dry_run {
            bail!("{problems}\nstopped: {conclusion}");
        }
        self.forecast(&plan.items[index..]);
        bail!("{problems}\ndry run: would first wait up to {limit} s, and then stop: {conclusion}")
    }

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

    fn refusal(&self, cause: &str) -> String {
        match self.progress.done.iter().any(Step::is_lasting) {
            true => format!("{cause}\nstopped: {RESUME}"),
            false => format!("{cause}\nrefused: nothing was changed on any host"),
        }
    }
}
