//! Scripted scenarios that random faults rarely produce, such as figure 8 of the Raft paper. A
//! script watches the nodes and steers them with partitions, message loss and leadership transfers.

use ticketing_core::channels::admin::AdminCommand;
use ticketing_core::peers::wire::{self, Frame};
use ticketing_raftlog::raft::{Body, EntryId, Role};
use ticketing_raftlog::{LogIndex, Term};

use super::sim::{Event, Sim};
use crate::host::host_of;
use crate::plan::MS;
use crate::world::events::Us;
use crate::world::network::Block;

const POLL_INTERVAL_US: Us = MS;
/// A scenario is abandoned after this time.
const TIMEOUT_US: Us = 4_000 * MS;
/// Minimum time for which clients keep sending to an isolated leader.
const PROPOSE_US: Us = 30 * MS;
/// Time for Raft's decisions on a node to reach that node's shards and clients.
const SETTLE_US: Us = 60 * MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Figure 8 (a) to (d) of the Raft paper: entries of an earlier term reach a majority and are
    /// then overwritten.
    Figure8,
    /// With five voters, the node that proposed an entry truncates it, but another node later
    /// commits it.
    TruncatedThenCommitted,
    /// The leader is isolated during a leadership transfer and does not learn of the new term.
    /// Clients can reach both leaders.
    StaleLeader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The old leader is in a minority partition while the majority holds an election.
    Partitioned,
    /// The new leader is partitioned from the nodes that elected it. In
    /// [`Kind::TruncatedThenCommitted`] it reaches only the old leader.
    NewLeaderIsolated,
    /// A node from the minority partition wins an election and replicates its old entries to one
    /// node from the majority.
    MinorityReelected,
    Transferring,
    /// The transfer target campaigns without the old leader's knowledge.
    OldLeaderIsolated,
    /// Last phase: a new leader is elected and either overwrites the minority's old entries or
    /// commits the entry that was truncated earlier.
    Resolving,
}

#[derive(Debug)]
pub struct Scenario {
    kind: Kind,
    phase: Phase,
    minority: Vec<usize>,
    majority: Vec<usize>,
    term: Term,
    /// The last entry that the minority has and the majority lacks.
    entry: LogIndex,
    /// The leader elected by the majority.
    new_leader: usize,
    /// The node in the majority partition that will receive the minority's log entries.
    helper: usize,
    /// The latest term in which a node from the minority partition was leader.
    reelected_term: Term,
    since_us: Us,
    until_us: Us,
}

impl Sim {
    /// Starts, advances or abandons a scenario, and schedules the next poll.
    pub fn step_scenario(&mut self) {
        let Some(mean_us) = self.plan.scenario_interval_us else {
            return;
        };
        if self.scenario.is_none() && !self.begin_scenario() {
            return self.events.after(100 * MS, Event::Scenario);
        }
        // A scenario drops appends, so that even a leader with a quorum may be unable to commit.
        self.checkers.commits_stall(self.now_us());
        self.advance_scenario();
        if self
            .scenario
            .as_ref()
            .is_some_and(|scenario| self.now_us() >= scenario.until_us)
        {
            self.end_scenario("abandoned");
        }
        match self.scenario {
            Some(_) => self.events.after(POLL_INTERVAL_US, Event::Scenario),
            None => self.repeat(mean_us, Event::Scenario),
        }
    }

    /// Starts a scenario if the leader is ready, all voters are running in its term, and no
    /// membership change is in progress.
    fn begin_scenario(&mut self) -> bool {
        let leader = self.leader().filter(|_| !self.wrong_dirs.is_active());
        let Some(leader) = leader else {
            return false;
        };
        let Some(process) = &self.hosts[leader].process else {
            return false;
        };
        let (term, committed) = (process.replica.core().term(), process.committed_config());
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
                && self.is_responsive(*node)
        };
        if !process.replica.is_ready()
            || config.index != committed.index
            || config.config.replacement().is_some()
            || others.len() + 1 != self.plan.nodes
            || !others.iter().all(agrees)
        {
            return false;
        }
        let rng = &mut self.rng;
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
        self.trace(|| format!("scenario {kind:?}: minority {minority:?}, majority {majority:?}"));
        self.heal();
        let phase = match kind {
            Kind::StaleLeader => Phase::Transferring,
            Kind::Figure8 | Kind::TruncatedThenCommitted => Phase::Partitioned,
        };
        match phase {
            Phase::Transferring => self.admin(leader, AdminCommand::Transfer(None)),
            _ => self.partition(&minority, &majority, Block::Frames),
        }
        self.scenario = Some(Scenario {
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

    /// Heals the network, then isolates each group from all other hosts.
    fn regroup(&mut self, groups: &[&[usize]]) {
        self.heal();
        let all: Vec<usize> = (0..self.hosts.len()).collect();
        for group in groups {
            let others: Vec<usize> = all.iter().copied().filter(|n| !group.contains(n)).collect();
            self.partition(group, &others, Block::Frames);
        }
    }

    fn complete_scenario(&mut self) {
        if let Some(scenario) = &self.scenario {
            self.checkers.reached(match scenario.kind {
                Kind::Figure8 => "scenarios: figure 8",
                Kind::TruncatedThenCommitted => "scenarios: truncated, then committed",
                Kind::StaleLeader => "scenarios: stale leader",
            });
        }
        self.end_scenario("completed");
    }

    fn end_scenario(&mut self, result: &str) {
        self.scenario = None;
        self.trace(|| format!("scenario {result}"));
        self.heal();
    }

    /// Repartitions the network as soon as a new candidate or leader appears, before it can send
    /// any message.
    pub fn observe_for_scenario(&mut self, node: usize, role: Role, term: Term) {
        let Some(scenario) = &self.scenario else {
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
        let last = |node: &usize| self.last_entry(*node);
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
            return self.end_scenario(
                "abandoned: the minority partition has no log entry that the majority lacks",
            );
        }
        match kind {
            Kind::TruncatedThenCommitted => self.regroup(&[&[node, leader]]),
            Kind::Figure8 | Kind::StaleLeader => self.regroup(&[&[node]]),
        }
        let now_us = self.events.now_us();
        if let Some(scenario) = &mut self.scenario {
            scenario.phase = Phase::NewLeaderIsolated;
            scenario.new_leader = node;
            scenario.entry = entry.index;
            scenario.since_us = now_us;
            scenario.majority.retain(|other| *other != node);
            scenario.helper = scenario.majority[0];
        }
        self.trace(|| {
            format!("scenario: node {node} became leader, and its log lacks entry {entry:?}")
        });
    }

    /// Whether the running scenario drops `frame`. To reproduce figure 8 of the Raft paper, one
    /// follower (`scenario.helper`) must get only entries from before the leader's current term.
    pub fn scenario_drops(&self, to: Option<usize>, frame: &Frame<'_>) -> bool {
        let (Some(scenario), Some(to)) = (&self.scenario, to) else {
            return false;
        };
        let wire::Body::Raft(Body::Append { previous, run, .. }, _) = frame.body else {
            return false;
        };
        // Never drop an append that starts beyond the receiver's log: the leader needs the
        // rejection to find where their logs match.
        let fits = self
            .last_entry(to)
            .is_some_and(|last| last.index >= previous.index);
        scenario.phase == Phase::MinorityReelected
            && to == scenario.helper
            && fits
            && run.count > 0
            && run.term > scenario.term
    }

    fn last_entry(&self, node: usize) -> Option<EntryId> {
        let index = self.core(node)?.last_index();
        let term = self.core(node)?.term_at(index)?;
        Some(EntryId { term, index })
    }

    /// Finds a leader among `nodes` whose term is greater than `above`.
    fn leader_among(&self, nodes: &[usize], above: Term) -> Option<(usize, Term)> {
        let leads = |node: &usize| {
            let core = self.core(*node)?;
            (core.role() == Role::Leader && core.term() > above).then(|| (*node, core.term()))
        };
        nodes.iter().find_map(leads)
    }

    fn advance_scenario(&mut self) {
        let now_us = self.events.now_us();
        let Some(scenario) = &self.scenario else {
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
                let log = self.last_entry(minority[0]);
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
                        if let Some(scenario) = &mut self.scenario {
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
        self.trace(|| format!("scenario enters phase {phase:?}"));
        if let Some(scenario) = &mut self.scenario {
            scenario.phase = phase;
            scenario.since_us = now_us;
        }
    }

    fn scenario_new_leader(&self) -> usize {
        self.scenario
            .as_ref()
            .map_or(0, |scenario| scenario.new_leader)
    }
}
