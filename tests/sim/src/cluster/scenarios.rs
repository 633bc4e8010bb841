//! Rare situations, staged: who reaches whom is chosen by what the nodes have come to, step by step, as
//! in the paper's figure 8. Nothing happens in them that a network may not do.

use ticketing_raftlog::raft::{Body, Input, Role};
use ticketing_raftlog::{LogIndex, Term};

use super::host::host_of;
use super::sim::{Event, Sim};
use crate::node::messages::{Observation, PeerFrame};
use crate::plan::MS;
use crate::world::events::Us;
use crate::world::rng::Rng;

/// Between two looks at a scene.
const POLL_INTERVAL_US: Us = MS;
/// A scene that comes to nothing ends after that long.
const TIMEOUT_US: Us = 4_000 * MS;
/// Clients go on proposing to a leader that is cut off for at least so long.
const PROPOSE_US: Us = 30 * MS;
/// What a node decides has reached its shards and their clients by then.
const SETTLE_US: Us = 60 * MS;

/// What a scene is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Figure 8, (a) to (d): entries of an earlier term come to be on a majority, and are overwritten by
    /// those of a later one.
    Figure8,
    /// With five voters: a node's entry is truncated, and committed all the same by another node.
    TruncatedThenCommitted,
    /// A leader hands over, and is cut off from the others before it hears of the new leader: for as long
    /// as it hears nobody it does not know that it was deposed, and clients reach both.
    StaleLeader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The old leader, with one follower of five, is apart from the rest, which elects another.
    Partitioned,
    /// The new leader's log is its own alone; with [`Kind::TruncatedThenCommitted`], it reaches the old leader.
    NewLeaderIsolated,
    /// The old half leads again, and gives its entries to one more.
    MinorityReelected,
    /// A leader is asked to hand over.
    Transferring,
    /// It has, and has not heard of it.
    OldLeaderIsolated,
    /// What must not have counted may be overwritten; what was truncated may be committed.
    Resolving,
}

#[derive(Debug)]
struct Scenario {
    kind: Kind,
    phase: Phase,
    minority: Vec<usize>,
    majority: Vec<usize>,
    term: Term,
    /// The last entry that the old half has and the rest does not.
    entry: LogIndex,
    /// The leader of the rest.
    new_leader: usize,
    /// Who is given the old half's entries.
    helper: usize,
    /// The newest term that the old half led in.
    reelected_term: Term,
    since_us: Us,
    until_us: Us,
}

/// What stages scenes.
#[derive(Debug)]
pub struct Scenarios {
    rng: Rng,
    active: Option<Scenario>,
    /// How many of each plot were played to their end.
    completed: [u64; 3],
}

impl Scenarios {
    /// Scenes of that stream.
    #[must_use]
    pub fn new(rng: Rng) -> Self {
        Self {
            rng,
            active: None,
            completed: [0; 3],
        }
    }

    /// How many were played to their end: figure 8, the truncated entry, the leader that was deposed.
    #[must_use]
    pub fn completed(&self) -> [u64; 3] {
        self.completed
    }

    /// Whether one is on.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.active.is_some()
    }
}

impl Sim {
    /// A scene begins, goes on, or ends.
    pub(super) fn scenario(&mut self) {
        let now_us = self.events.now_us();
        if self.scenarios.active.is_none() {
            if self.faults_stopped {
                return;
            }
            if !self.begin_scenario() {
                return self.events.after(100 * MS, Event::Scenario);
            }
        }
        self.advance_scenario();
        let over = |scenario: &Scenario| now_us >= scenario.until_us || self.faults_stopped;
        if self.scenarios.active.as_ref().is_some_and(over) {
            self.end_scenario("comes to nothing");
        }
        let next_us = match (
            self.scenarios.active.is_some(),
            self.plan.scenario_interval_us,
        ) {
            (true, _) => POLL_INTERVAL_US,
            (false, Some(mean_us)) => self.scenarios.rng.range(mean_us / 4, mean_us * 7 / 4),
            (false, None) => return,
        };
        self.events.after(next_us, Event::Scenario);
    }

    /// Whether the voters are all there, and agree on who leads.
    fn begin_scenario(&mut self) -> bool {
        let leader = self.leader().filter(|_| !self.wrong_dirs.is_active());
        let Some(leader) = leader else {
            return false;
        };
        let Some(process) = &self.hosts[leader].process else {
            return false;
        };
        let (term, committed) = (
            process.replica.core().term(),
            process.replica.committed_config(),
        );
        let config = process.replica.core().config();
        let mut others: Vec<usize> = config
            .config
            .voters()
            .iter()
            .copied()
            .map(host_of)
            .collect();
        others.retain(|node| *node != leader);
        let agrees = |node: &usize| {
            let process = self.hosts[*node].process.as_ref();
            process.is_some_and(|process| process.replica.core().term() == term)
                && !self.hosts[*node].frozen
        };
        if !process.replica.is_ready()
            || config.index != committed.index
            || config.config.replacement().is_some()
            || others.len() + 1 != self.plan.nodes
            || !others.iter().all(agrees)
        {
            return false;
        }
        let rng = &mut self.scenarios.rng;
        rng.shuffle(&mut others);
        let kind = match rng.below(3) {
            0 if others.len() == 4 => Kind::TruncatedThenCommitted,
            0 | 1 => Kind::Figure8,
            _ => Kind::StaleLeader,
        };
        let majority = others.split_off(others.len() / 2 - 1);
        let now_us = self.events.now_us();
        let mut minority = vec![leader];
        minority.append(&mut others);
        self.trace(|| format!("scene: {kind:?}: {minority:?} and {majority:?}"));
        self.net.heal();
        let phase = match kind {
            Kind::StaleLeader => Phase::Transferring,
            Kind::Figure8 | Kind::TruncatedThenCommitted => Phase::Partitioned,
        };
        match phase {
            Phase::Transferring => self.core_input(leader, Input::Transfer { to: None }),
            _ => self.partition(&minority, &majority),
        }
        self.scenarios.active = Some(Scenario {
            kind,
            phase,
            term,
            entry: LogIndex(0),
            new_leader: majority[0],
            helper: majority[0],
            reelected_term: term,
            since_us: now_us,
            until_us: now_us + TIMEOUT_US,
            minority,
            majority,
        });
        true
    }

    /// Those do not reach these.
    fn partition(&mut self, left: &[usize], right: &[usize]) {
        for &a in left {
            for &b in right {
                if a != b {
                    self.net.block(a, b, true);
                    self.net.block(b, a, true);
                }
            }
        }
    }

    /// Only within each of the groups does anybody reach anybody.
    fn regroup(&mut self, groups: &[&[usize]]) {
        self.net.heal();
        let all: Vec<usize> = (0..self.hosts.len()).collect();
        for group in groups {
            let others: Vec<usize> = all.iter().copied().filter(|n| !group.contains(n)).collect();
            self.partition(group, &others);
        }
    }

    fn complete_scenario(&mut self) {
        if let Some(scenario) = &self.scenarios.active {
            self.scenarios.completed[scenario.kind as usize] += 1;
        }
        self.end_scenario("is played to its end");
    }

    fn end_scenario(&mut self, result: &str) {
        self.scenarios.active = None;
        self.trace(|| format!("scene: it {result}"));
        self.heal();
    }

    /// Something happened in a process: who stands in the old leader's place, and who leads the rest, is
    /// hidden from it before it has said a word.
    pub(super) fn observe_for_scenario(&mut self, node: usize, observation: &Observation) {
        let Some(scenario) = &self.scenarios.active else {
            return;
        };
        let &Observation::Role { role, term, .. } = observation else {
            return;
        };
        let deposed = scenario.minority[0];
        if scenario.phase == Phase::Transferring
            && role == Role::Candidate
            && node != deposed
            && term > scenario.term
        {
            self.regroup(&[&[deposed]]);
            return self.enter_phase(Phase::OldLeaderIsolated);
        }
        if role != Role::Leader
            || scenario.phase != Phase::Partitioned
            || !scenario.majority.contains(&node)
            || term <= scenario.term
        {
            return;
        }
        let last = |node: &usize| self.hosts[*node].process.as_ref().map(|p| p.log.last());
        let begins = self.core(node).and_then(|core| core.term_start());
        let entry = scenario
            .minority
            .iter()
            .filter_map(last)
            .min_by_key(|last| last.index);
        let (Some(begins), Some(entry)) = (begins, entry) else {
            return;
        };
        let (kind, leader) = (scenario.kind, scenario.minority[0]);
        if entry.term != scenario.term || entry.index < begins {
            return self.end_scenario("has no entry");
        }
        match kind {
            Kind::TruncatedThenCommitted => self.regroup(&[&[node, leader]]),
            Kind::Figure8 | Kind::StaleLeader => self.regroup(&[&[node]]),
        }
        let now_us = self.events.now_us();
        if let Some(scenario) = &mut self.scenarios.active {
            scenario.phase = Phase::NewLeaderIsolated;
            scenario.new_leader = node;
            scenario.entry = entry.index;
            scenario.since_us = now_us;
            scenario.majority.retain(|other| *other != node);
            scenario.helper = scenario.majority[0];
        }
        self.trace(|| format!("scene: node {node} leads, and {entry:?} is not in its log"));
    }

    /// Whether the scene has the network lose that frame: the helper is given what is older, and nothing
    /// of the leader's own term.
    pub(super) fn scenario_drops(&self, to: usize, frame: &PeerFrame) -> bool {
        let Some(scenario) = &self.scenarios.active else {
            return false;
        };
        let PeerFrame::Raft { message, .. } = frame else {
            return false;
        };
        let Body::Append { previous, run, .. } = message.body else {
            return false;
        };
        // What it would refuse tells the leader where to begin.
        let process = self.hosts[to].process.as_ref();
        let fits = process.is_some_and(|process| process.log.last().index >= previous.index);
        scenario.phase == Phase::MinorityReelected
            && to == scenario.helper
            && fits
            && run.count > 0
            && run.term > scenario.term
    }

    fn core(&self, node: usize) -> Option<&ticketing_raftlog::raft::Core> {
        let process = self.hosts[node].process.as_ref();
        process.map(|process| process.replica.core())
    }

    /// Who of these leads, in a term above that one.
    fn leader_among(&self, nodes: &[usize], above: Term) -> Option<(usize, Term)> {
        let leads = |node: &usize| {
            let core = self.core(*node)?;
            (core.role() == Role::Leader && core.term() > above).then(|| (*node, core.term()))
        };
        nodes.iter().find_map(leads)
    }

    fn advance_scenario(&mut self) {
        let now_us = self.events.now_us();
        let Some(scenario) = &self.scenarios.active else {
            return;
        };
        let (entry, minority, helper) =
            (scenario.entry, scenario.minority.clone(), scenario.helper);
        let (others, before) = (scenario.majority.clone(), scenario.reelected_term);
        let elapsed_us = now_us - scenario.since_us;
        let new_leader_term = self
            .core(scenario.new_leader)
            .map_or(Term(0), |core| core.term());
        let next = match (scenario.phase, scenario.kind) {
            (Phase::Partitioned | Phase::Transferring, _) => None,
            (Phase::OldLeaderIsolated, _) => {
                let leads = self.leader_among(&minority[..1], Term(0));
                if leads.is_none() && elapsed_us >= SETTLE_US {
                    return self.complete_scenario();
                }
                None
            }
            (Phase::NewLeaderIsolated, Kind::Figure8) if elapsed_us >= PROPOSE_US => {
                let group: Vec<usize> = minority.iter().copied().chain([helper]).collect();
                self.regroup(&[&group]);
                Some(Phase::MinorityReelected)
            }
            (Phase::NewLeaderIsolated, Kind::TruncatedThenCommitted) => {
                let log = self.hosts[minority[0]]
                    .process
                    .as_ref()
                    .map(|p| p.log.last());
                let truncated = log.is_some_and(|last| last.term > scenario.term);
                truncated.then(|| {
                    let group: Vec<usize> = [minority[1]].into_iter().chain(others).collect();
                    self.regroup(&[&group]);
                    Phase::Resolving
                })
            }
            (Phase::NewLeaderIsolated, Kind::Figure8 | Kind::StaleLeader) => None,
            (Phase::MinorityReelected, _) => {
                let persisted = self
                    .core(helper)
                    .is_some_and(|core| core.persisted() >= entry);
                let leads = self.leader_among(&minority, before);
                match leads {
                    Some((_, term)) if persisted && elapsed_us >= SETTLE_US => {
                        if let Some(scenario) = &mut self.scenarios.active {
                            scenario.reelected_term = term;
                        }
                        let group: Vec<usize> = [self.scenario_new_leader()]
                            .into_iter()
                            .chain(others)
                            .collect();
                        self.regroup(&[&group]);
                        Some(Phase::Resolving)
                    }
                    _ => None,
                }
            }
            (Phase::Resolving, kind) => {
                let above = match kind {
                    Kind::TruncatedThenCommitted => new_leader_term,
                    _ => before,
                };
                let group: Vec<usize> = match kind {
                    Kind::TruncatedThenCommitted => vec![minority[1]],
                    _ => vec![self.scenario_new_leader()],
                };
                let done = self.leader_among(&group, above).is_some_and(|(node, _)| {
                    self.core(node).is_some_and(|core| {
                        core.term_start()
                            .is_some_and(|start| core.commit() >= start)
                    })
                });
                if done && elapsed_us >= SETTLE_US {
                    return self.complete_scenario();
                }
                None
            }
        };
        if let Some(phase) = next {
            self.enter_phase(phase);
        }
    }

    fn enter_phase(&mut self, phase: Phase) {
        let now_us = self.events.now_us();
        self.trace(|| format!("scene: {phase:?}"));
        if let Some(scenario) = &mut self.scenarios.active {
            scenario.phase = phase;
            scenario.since_us = now_us;
        }
    }

    fn scenario_new_leader(&self) -> usize {
        self.scenarios
            .active
            .as_ref()
            .map_or(0, |scenario| scenario.new_leader)
    }
}
