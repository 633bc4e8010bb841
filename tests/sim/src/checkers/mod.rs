//! Invariant checkers, one per file. [`Checkers`] routes the events of a run to them.

mod backoff;
mod blocked_head;
mod corruption;
mod deadlines;
mod definite_replies;
mod dismissal;
mod dropped_writes;
mod early_expiry;
mod election_safety;
mod fifo;
mod handoff;
mod history;
pub mod identity;
mod joining_node;
mod justified_busy;
mod late_expiry;
mod leader_append_only;
mod leader_completeness;
mod liveness;
mod log_matching;
mod log_view;
mod logs;
mod lost_grants;
mod membership;
mod moved;
mod named;
pub mod non_blocking;
mod observe_replica;
mod observe_requests;
mod one_holder;
mod one_reply;
mod one_vote;
mod positions;
pub mod progress;
mod quorums;
mod regrants;
mod replaced;
mod rooms;
mod sequence_order;
mod sets;
mod state_machine_safety;
pub mod status;
mod tokens;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use ticketing_core::locks::{Origin, Owner, Sequence};
use ticketing_raftlog::NodeId;

use self::history::History;
pub use self::log_view::LogView;
use crate::host::{Process, genesis, node_id};
use crate::messages::{AcquireId, Request};
use crate::plan::{Fault, Focus, Plan, SECOND};
use crate::world::events::Us;

/// Time allowed for a node to work off its backlog after a stall.
const CATCH_UP_US: Us = SECOND;

/// How often each situation occurred, so that tests can check that the simulation reaches it.
pub type Coverage = BTreeMap<&'static str, u64>;

/// The result of a check. An error describes the violation.
pub type Check = Result<(), String>;

/// An invariant violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub checker: &'static str,
    pub message: String,
    /// The virtual time of the violation, in microseconds.
    pub at_us: Us,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: {} (at {} ms)",
            self.checker,
            self.message,
            self.at_us / 1_000
        )
    }
}

#[derive(Clone, Debug)]
struct SentRequest {
    request: Request,
    highest_before: u64,
    arrived_us: Us,
    /// When the request reached its key's shard.
    queued_us: Us,
    sequence: Option<Sequence>,
}

#[derive(Debug, Default)]
pub struct Checkers {
    /// Clock jumps disable the checkers that depend on time.
    clocks_jump: bool,
    /// On a full disk, the edit of a room does not wait for a sync mark.
    disks_fill: bool,
    focus: Focus,
    /// Work that is left for a later slice splits a lock handoff.
    tiny_slices: bool,
    heal_at_us: Us,
    lease_ms_max: u32,
    now_us: Us,
    failure: Option<Failure>,
    coverage: Coverage,

    history: History,
    logs: Vec<logs::ShadowLog>,
    requests: BTreeMap<u64, SentRequest>,
    /// The latest request of each acquire.
    attempts: BTreeMap<AcquireId, u64>,
    /// The acquires on their way to their key's shard, by node and origin.
    forwarded: BTreeMap<(usize, Origin), u64>,
    /// When each running node last started or installed a snapshot.
    since_us: BTreeMap<usize, Us>,
    /// The acquires that began before a rollback, whose sequence numbers no leader can honor.
    rolled_back: BTreeSet<Owner>,
    /// When a process last started on any node.
    last_start_us: Us,
    /// For each term, the leader and the time it became ready.
    ready: BTreeMap<u64, (usize, Us)>,
    stalled_until_us: BTreeMap<usize, Us>,
    commits_stall_until_us: Us,
    /// Incomplete state hashes by node and index: the number of shards so far, and their sum.
    state_sums: BTreeMap<(usize, u64), (usize, u128)>,

    pub backoff: backoff::Backoff,
    pub corruption: corruption::Corruption,
    deadlines: deadlines::Deadlines,
    definite: definite_replies::DefiniteReplies,
    election_safety: election_safety::ElectionSafety,
    fifo: fifo::Fifo,
    blocked_head: blocked_head::BlockedHead,
    dismissals: dismissal::Dismissals,
    dropped_writes: dropped_writes::DroppedWrites,
    handoff: handoff::Handoff,
    busy: justified_busy::JustifiedBusy,
    late_expiry: late_expiry::LateExpiry,
    liveness: liveness::Liveness,
    log_matching: log_matching::LogMatching,
    lost_grants: lost_grants::LostGrants,
    moved: moved::Moved,
    named: named::Named,
    one_holder: one_holder::OneHolder,
    one_reply: one_reply::OneReply,
    one_vote: one_vote::OneVote,
    positions: positions::Positions,
    pub progress: progress::Progress,
    quorums: quorums::Quorums,
    regrants: regrants::Regrants,
    replaced: replaced::Replaced,
    rooms: rooms::Rooms,
    sequence_order: sequence_order::SequenceOrder,
    sets: sets::Sets,
    tokens: tokens::Tokens,
}

impl Checkers {
    pub fn new(plan: &Plan) -> Self {
        Self {
            clocks_jump: plan.faults.contains(&Fault::ClockJump),
            disks_fill: plan.faults.contains(&Fault::Full),
            focus: plan.focus,
            tiny_slices: plan.table_limits.waiters_per_slice == 1,
            heal_at_us: plan.heal_at_us,
            lease_ms_max: plan.dropped_write_limits().lease_ms,
            history: History::new(genesis(plan.nodes)),
            backoff: backoff::Backoff::new(plan),
            busy: justified_busy::JustifiedBusy::new(plan.shard_limits),
            late_expiry: late_expiry::LateExpiry::new(plan),
            logs: (0..plan.nodes + plan.spares)
                .map(|_| Default::default())
                .collect(),
            ..Self::default()
        }
    }

    pub fn set_time(&mut self, now_us: Us) {
        self.now_us = now_us;
    }

    /// Records the run's first violation.
    pub fn check(&mut self, checker: &'static str, check: Check) {
        if let Err(message) = check {
            let at_us = self.now_us;
            self.failure.get_or_insert(Failure {
                checker,
                message,
                at_us,
            });
        }
    }

    pub fn reached(&mut self, situation: &'static str) {
        *self.coverage.entry(situation).or_default() += 1;
    }

    pub fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub fn into_results(self) -> (Coverage, Option<Failure>) {
        (self.coverage, self.failure)
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    /// Whether `node` is in the latest committed configuration.
    pub fn is_member(&self, node: usize) -> bool {
        self.history.config().is_member(node_id(node))
    }

    /// The lock names and tokens of the current grants that were sent to their clients.
    pub fn delivered_grants(&self) -> Vec<(Rc<[u8]>, u64)> {
        let tokens = self
            .history
            .held()
            .values()
            .flat_map(BTreeMap::keys)
            .filter(|token| self.lost_grants.was_replied(**token));
        tokens
            .map(|token| (self.history.grants()[token].name.clone(), *token))
            .collect()
    }

    /// Called when `node` exits because it finds its data corrupt.
    pub fn refused(&mut self, node: usize, reason: &str) {
        self.reached("exits on corruption");
        self.check("corruption", self.corruption.refused(node, reason));
    }

    /// Called when `node` wants to open its client port.
    pub fn opens(&mut self, node: usize, process: &Process) {
        let commit = process.replica.core().commit().0;
        self.check(
            "joining node",
            joining_node::serves(node, commit, &self.history),
        );
    }

    pub fn ended(&mut self, node: usize) {
        self.deadlines.ended(node);
        self.dismissals.ended(node);
        self.positions.ended(node);
        self.replaced.ended(node);
        self.late_expiry.ended(node, self.logs[node].durable());
        self.since_us.remove(&node);
    }

    pub fn rebooted(&mut self, node: usize) {
        self.late_expiry.forget_after(node, 0);
    }

    /// Records that a core of `node` is stalled, which excuses late replies and expiries.
    pub fn stalls(&mut self, node: usize, until_us: Us) {
        let known_us = self.stalled_until_us.entry(node).or_default();
        *known_us = until_us.max(*known_us);
        self.commits_stall(until_us);
    }

    /// Records a fault that can keep a leader from committing, which excuses late expiries.
    pub fn commits_stall(&mut self, until_us: Us) {
        self.commits_stall_until_us = self.commits_stall_until_us.max(until_us);
    }

    /// The faults bound the time to recover. The nodes' highest `election_timeout_ms` can only tighten that.
    pub fn faults_stopped(&mut self, election_timeout_ms: u64) {
        let timeout_ms = self.backoff.explained_ms().min(election_timeout_ms);
        self.liveness.faults_stopped(self.now_us, timeout_ms);
    }

    /// Runs the final checks. `knows_removed` pairs each running node with the nodes that it knows
    /// to be removed.
    pub fn finish(
        &mut self,
        all: &[(usize, &Process)],
        unfinished: usize,
        knows_removed: &[(NodeId, NodeId)],
    ) {
        self.check(
            "membership",
            membership::finish(all, &self.history, knows_removed),
        );
        let members: Vec<_> = all
            .iter()
            .copied()
            .filter(|(node, _)| self.is_member(*node))
            .collect();
        self.check("liveness", self.liveness.finish(&members, unfinished));
        self.check("backoff", self.backoff.finish(&members));
        self.check("deadlines", self.deadlines.finish());
        self.check("lost grants", lost_grants::finish(&members, &self.history));
    }

    fn is_delayed(&self, node: usize) -> bool {
        self.stalled_until_us
            .get(&node)
            .is_some_and(|until_us| self.now_us < until_us + CATCH_UP_US)
    }
}
