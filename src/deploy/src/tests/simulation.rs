//! Runs each scenario once for every fault that could hit it, and then checks that a rerun converges.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;
use std::time::Duration;

use super::assert_contains;
use super::model::Command::{self, Deploy, Replace, Restart, Rollback, Upgrade};
use super::model::{BROKEN, Effect, Fault, GATEWAYS, Model, SLOTS, Span, THREE};
use crate::bug::{self, Bug};
use crate::goal::Target;
use crate::layout::Service;
use crate::state::is_token;
use crate::step::{Change, Step};

const FIVE: &str = "node a\nnode b\nnode c\nnode d\nnode e\n";

struct Scenario {
    name: &'static str,
    setup: fn() -> Model,
    command: Command,
    /// Runs between the faulty run and the rerun, as an operator would. It gets the model from before the run.
    between: fn(&mut Model, &Model),
    /// The version that all nodes run in the end.
    version: &'static str,
}

/// A scenario in which the operator does nothing between the runs, and the nodes end with `v1`.
const fn scenario(name: &'static str, setup: fn() -> Model, command: Command) -> Scenario {
    Scenario {
        name,
        setup,
        command,
        between: |_, _| {},
        version: "v1",
    }
}

fn with_gateways() -> Model {
    Model::deployed(&format!("{THREE}{GATEWAYS}"))
}

/// A credential has leaked, and the operator has replaced it with another in the state directory.
fn revoking() -> Model {
    let mut model = Model::deployed(THREE);
    model.add_credential("leaked", &[]);
    model.succeed(Deploy);
    model
}

/// The nodes accept the old client token and the new one.
fn rotating() -> Model {
    let mut model = Model::deployed(THREE);
    model.rotate(&SLOTS, "client");
    model.succeed(Deploy);
    model
}

const SCENARIOS: [Scenario; 15] = [
    scenario(
        "first deployment",
        || Model::new(&format!("{THREE}{GATEWAYS}")),
        Deploy,
    ),
    Scenario {
        // The operator tries another host after the failure, and then the first one again.
        between: |model, _| {
            model.edit_inventory("node b", "node d");
            let has_moved = model.run(Deploy).is_ok();
            model.edit_inventory("node d", "node b");
            if has_moved {
                model.fail(Deploy);
                model.edit_inventory("node b", "node d");
            }
        },
        ..scenario("change of host", || Model::new(THREE), Deploy)
    },
    Scenario {
        // A colleague deploys from a copy without the revocation.
        between: |model, _| {
            let current = std::mem::replace(&mut model.state, revoking().state);
            let _ = model.run(Deploy);
            model.state = current;
        },
        ..scenario(
            "revocation",
            || {
                let mut model = revoking();
                model.remove_credential("leaked");
                model.add_credential("shop", &[]);
                model
            },
            Deploy,
        )
    },
    Scenario {
        // A colleague copies the state directory over an older one, deploys, and ends the rotation.
        between: |model, _| {
            model.copy_over(&rotating().state);
            let _ = model.run(Deploy);
            model.delete_previous_tokens();
        },
        ..scenario(
            "end of a rotation",
            || {
                let mut model = rotating();
                model.delete_previous_tokens();
                model
            },
            Deploy,
        )
    },
    scenario(
        "rotation of the bearer token",
        || {
            let mut model = with_gateways();
            let token = model.state.remove("client-shop/bearer.token").unwrap();
            model
                .state
                .insert("client-shop/bearer-previous.token".to_owned(), token);
            model
        },
        Deploy,
    ),
    scenario(
        "restart with new admin addresses",
        || {
            let mut model = Model::deployed(THREE);
            model.inventory =
                "node a admin=a:7225\nnode b admin=b:7225\nnode c admin=c:7225".to_owned();
            model.may_change_addresses = true;
            model.succeed(Deploy);
            model.may_change_addresses = false;
            model
        },
        Restart,
    ),
    scenario(
        "restart with a stopped node",
        || {
            let mut model = Model::deployed(FIVE);
            model.stop("d");
            model
        },
        Restart,
    ),
    scenario(
        "restart with a frozen node",
        || {
            let mut model = Model::deployed(THREE);
            model.host("a").is_frozen = true;
            model
        },
        Restart,
    ),
    Scenario {
        version: "v2",
        ..scenario("upgrade", with_gateways, Upgrade("v2"))
    },
    scenario(
        "rollback",
        || {
            let mut model = with_gateways();
            model.succeed(Upgrade("v2"));
            model.fail(Upgrade(BROKEN));
            model.succeed(Upgrade("v1"));
            model.succeed(Upgrade("v2"));
            model
        },
        Rollback,
    ),
    scenario(
        "rollback without a majority",
        || {
            let mut model = Model::deployed(THREE);
            model.fail(Upgrade(BROKEN));
            model.stop("a");
            model
        },
        Rollback,
    ),
    scenario(
        "replacement of the leader",
        with_gateways,
        Replace("0", "d"),
    ),
    scenario(
        "replacement in place",
        || Model::deployed(THREE),
        Replace("0", "a data=/srv"),
    ),
    scenario(
        "replacement of a lost disk",
        || {
            let mut model = Model::deployed(THREE);
            model.lose_disk("b");
            model
        },
        Replace("1", "b"),
    ),
    Scenario {
        // The operator tries another host first.
        between: |model, _| drop(model.run(Replace("2", "e"))),
        ..scenario(
            "abandoned replacement",
            || Model::deployed(THREE),
            Replace("2", "d"),
        )
    },
];

/// Every fault that could hit a run with the steps and the observations of `run`, one at a time.
fn single_faults(run: &Model) -> Vec<Fault> {
    let mut faults = kills(&run.steps);
    let count = |kind: &str| run.inventory.matches(kind).count();
    let nodes = Vec::from_iter((0..count("node ")).map(Target::Node));
    let mut targets = nodes.clone();
    targets.extend((0..count("gateway ")).map(Target::Gateway));
    if run.output.contains("a new node") {
        targets.push(Target::OldNode);
    }
    for observation in 0..run.observations {
        faults.push(Fault::Election(observation));
        faults.extend(nodes.iter().map(|&node| Fault::Crash(observation, node)));
        for &target in &targets {
            for span in [Span::Once, Span::Lasting] {
                faults.push(Fault::Probe(observation, target, span));
                faults.push(Fault::Query(observation, target, span));
            }
        }
    }
    faults
}

/// A kill before and after each step that changes something, and in the middle of one that is not atomic.
fn kills(steps: &[Step]) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (index, step) in steps.iter().enumerate() {
        if matches!(step, Step::Check { .. }) {
            continue;
        }
        faults.push(Fault::Kill(index, Effect::None));
        faults.push(Fault::Kill(index, Effect::All));
        if matches!(
            step.as_change(),
            Some(Change::StageData(_) | Change::Restart { .. })
        ) {
            faults.push(Fault::Kill(index, Effect::Part));
        }
    }
    faults
}

/// The sets of faults to try on a run like `clean`: each single fault, and the queries of three nodes failing together.
fn fault_sets(clean: &Model) -> Vec<Vec<Fault>> {
    let mut sets = Vec::from_iter(single_faults(clean).into_iter().map(|fault| vec![fault]));
    for observation in 0..clean.observations {
        let fails = |slot: usize| Fault::Query(observation, Target::Node(slot), Span::Lasting);
        sets.push(vec![fails(0), fails(1), fails(2)]);
    }
    sets
}

impl Scenario {
    /// Runs the scenario without faults, and then with one in `stride` of the sets. Returns the first violation.
    fn explore(&self, stride: usize) -> Result<(), String> {
        let (start, clean) = self.catch_violation(&[], || {
            let start = (self.setup)();
            let mut clean = start.clone();
            clean.succeed(self.command);
            self.check_end(&mut clean.clone());
            (start, clean)
        })?;
        for faults in fault_sets(&clean).into_iter().step_by(stride) {
            self.catch_violation(&faults, || self.run_and_recover(&start, &faults))?;
        }
        Ok(())
    }

    /// Turns a panic of `run` into a message that names the scenario and the faults.
    fn catch_violation<T>(&self, faults: &[Fault], run: impl FnOnce() -> T) -> Result<T, String> {
        catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
            let formatted = panic.downcast_ref::<String>().map(String::as_str);
            let message = formatted
                .or(panic.downcast_ref().copied())
                .unwrap_or_default();
            format!("{} with {faults:?}: {message}", self.name)
        })
    }

    /// Runs the command with these faults, recovers as an operator would, and checks the result.
    fn run_and_recover(&self, start: &Model, faults: &[Fault]) {
        let mut model = start.clone();
        model.faults = faults.to_vec();
        let result = model.run(self.command);
        model.advance(Duration::from_secs(5));
        (self.between)(&mut model, start);
        // Only `make deploy` starts a crashed node that has no other reason to restart.
        if matches!(faults[0], Fault::Crash(..)) {
            let _ = model.run(if self.command == Rollback {
                Rollback
            } else {
                Deploy
            });
        }
        // Repeating a finished replacement would begin another.
        let is_finished_replacement = result.is_ok()
            && matches!(self.command, Replace(..))
            && !self.name.starts_with("abandoned");
        if !is_finished_replacement {
            model.succeed(self.command);
        }
        self.check_end(&mut model);
    }

    /// All nodes serve with the state directory's tokens, and the next deployment has nothing left to do.
    fn check_end(&self, model: &mut Model) {
        let state = model.parsed_state();
        assert_eq!(
            model.raft.voters,
            Vec::from_iter(state.slots.iter().map(|node| node.origin.node_id))
        );
        assert_eq!(model.raft.learners, []);
        for node in &state.slots {
            let mut hosts = model
                .hosts
                .values()
                .filter(|host| host.node_id() == Some(node.origin.node_id));
            let running = hosts
                .find_map(|host| host.process(Service::NODE))
                .expect("every node runs");
            let tokens = running
                .tokens
                .iter()
                .map(|(name, bytes)| (name.as_str(), &bytes[..]));
            let wanted = state.files_for_host(&node.dir);
            assert!(
                tokens.eq(wanted.filter(|(name, _)| is_token(name))),
                "a node has not loaded its tokens"
            );
            assert_eq!(running.version, self.version);
        }
        for host in model.hosts.values() {
            let running = host.process(Service::GATEWAY);
            assert!(
                running.is_none_or(|running| running.tokens == host.tokens(Service::GATEWAY)
                    && running.version == self.version)
            );
        }
        model.succeed(Deploy);
        assert!(
            !model.output.contains("rolling-restart"),
            "a restart is still due"
        );
    }
}

/// Explores the scenarios in parallel, each with one in `stride` of its sets of faults.
fn explore_all(stride: usize) {
    let failures = thread::scope(|scope| {
        let start = |scenario: &'static Scenario| scope.spawn(move || scenario.explore(stride));
        let threads = Vec::from_iter(SCENARIOS.iter().map(start));
        let results = threads.into_iter().map(|thread| thread.join().unwrap());
        Vec::from_iter(results.filter_map(Result::err))
    });
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[test]
fn a_sample_of_the_faults_breaks_no_invariant() {
    explore_all(101);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn a_fifth_of_the_faults_breaks_no_invariant() {
    explore_all(5);
}

#[test]
#[ignore = "slow: make planner-faults"]
fn no_fault_breaks_an_invariant() {
    explore_all(1);
}

#[test]
fn every_injected_bug_is_caught() {
    let bugs = [
        bug::UnknownIsDown,
        bug::IgnoresMajority,
        bug::ElectionIsOutage,
        bug::ActsOnStaleFacts,
        bug::IgnoresSerial,
        bug::IgnoresRevocation,
        bug::RecordsLast,
        bug::KeepsLocalData,
        bug::IgnoresPlacement,
        bug::ForgetsReload,
    ];
    for bug in bugs {
        let (name, violation) = match bug {
            Bug::UnknownIsDown | Bug::ElectionIsOutage | Bug::ActsOnStaleFacts => {
                ("restart with new", "stopped ")
            }
            Bug::IgnoresMajority => ("restart with a frozen", "the majority needs"),
            Bug::IgnoresSerial => ("revocation", "revived a revoked token"),
            Bug::IgnoresRevocation => ("end of a rotation", "revived a revoked token"),
            Bug::RecordsLast => ("revocation", "revive the credential shop"),
            Bug::KeepsLocalData | Bug::IgnoresPlacement => ("change of host", "two copies"),
            Bug::ForgetsReload => ("revocation", "has not loaded its tokens"),
        };
        bug.inject();
        let scenario = SCENARIOS
            .iter()
            .find(|scenario| scenario.name.starts_with(name))
            .unwrap();
        assert_contains(
            &scenario
                .explore(1)
                .err()
                .unwrap_or(format!("{bug:?} survived")),
            violation,
        );
    }
}
