//! Invariant checkers, one per file. [`Checkers`] routes the events of a run to them.

pub mod corruption;
pub mod deadlines;
pub mod definite_replies;
pub mod early_expiry;
pub mod election_safety;
pub mod fifo;
pub mod handoff;
pub mod history;
pub mod identity;
pub mod joining_node;
pub mod leader_append_only;
pub mod leader_completeness;
pub mod liveness;
pub mod log_matching;
pub mod logs;
pub mod lost_grants;
pub mod membership;
pub mod moved;
pub mod one_holder;
pub mod one_reply;
pub mod one_vote;
pub mod quorums;
pub mod replaced;
pub mod sets;
pub mod state_machine_safety;
pub mod tokens;

use std::collections::BTreeMap;
use std::rc::Rc;

use ticketing::locks::Applied;
use ticketing_raftlog::peers::{Claim, Incarnation, Reason};
use ticketing_raftlog::raft::{AppendKind, ConfigEntry, Role};
use ticketing_raftlog::{HardState, LogIndex, NodeId};

use self::corruption::Corruption;
use self::deadlines::Deadlines;
use self::definite_replies::DefiniteReplies;
use self::early_expiry::Leases;
use self::election_safety::ElectionSafety;
use self::fifo::Fifo;
use self::handoff::Handoff;
use self::history::{Change, History};
use self::identity::Identity;
use self::liveness::Liveness;
use self::log_matching::LogMatching;
use self::logs::Logs;
use self::lost_grants::LostGrants;
use self::moved::Moved;
use self::one_holder::OneHolder;
use self::one_reply::OneReply;
use self::one_vote::OneVote;
use self::quorums::Quorums;
use self::replaced::Replaced;
use self::sets::Sets;
use self::tokens::Tokens;
use crate::clients::ClientView;
use crate::host::{Process, WrongDir, genesis, node_id};
use crate::memlog::MemLog;
use crate::node::journal::Journal;
use crate::node::messages::{Observation, Request, Verdict};
use crate::plan::{Plan, SECOND};
use crate::world::events::Us;

/// The result of a check. An error describes the violation.
pub type Check = Result<(), String>;

/// An invariant violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The name of the checker that found it.
    pub checker: &'static str,
    /// A description of the violation.
    pub message: String,
    /// The virtual time of the violation, in microseconds.
    pub at_us: Us,
}

#[derive(Debug)]
struct SentRequest {
    request: Request,
    highest_before: u64,
    arrived_us: Us,
}

#[derive(Debug)]
pub struct Checkers {
    clocks_jump: bool,
    failure: Option<Failure>,
    now_us: Us,
    healed_us: Option<Us>,
    history: History,
    logs: Logs,
    election_safety: ElectionSafety,
    one_vote: OneVote,
    moved: Moved,
    quorums: Quorums,
    replaced: Replaced,
    sets: Sets,
    log_matching: LogMatching,
    one_holder: OneHolder,
    tokens: Tokens,
    leases: Leases,
    fifo: Fifo,
    handoff: Handoff,
    definite: DefiniteReplies,
    one_reply: OneReply,
    deadlines: Deadlines,
    lost_grants: LostGrants,
    liveness: Liveness,
    corruption: Corruption,
    identity: Identity,
    requests: BTreeMap<(u32, u64), SentRequest>,
    /// When each node last started or installed a snapshot.
    since_us: BTreeMap<usize, Us>,
    /// For each term, the leader and the time it became ready. Removed if the leader pauses or
    /// exits.
    ready: BTreeMap<u64, (usize, Us)>,
    hung_until_us: Us,
    committed: BTreeMap<usize, u64>,
    reply_counts: BTreeMap<&'static str, u64>,
}

impl Checkers {
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        Self {
            clocks_jump: plan.clocks_jump,
            failure: None,
            now_us: 0,
            healed_us: None,
            history: History::new(genesis(plan.nodes)),
            logs: Logs::default(),
            election_safety: ElectionSafety::default(),
            one_vote: OneVote::default(),
            moved: Moved::default(),
            quorums: Quorums::default(),
            replaced: Replaced::default(),
            sets: Sets::default(),
            log_matching: LogMatching::default(),
            one_holder: OneHolder::default(),
            tokens: Tokens::default(),
            leases: Leases::default(),
            fifo: Fifo::default(),
            handoff: Handoff::default(),
            definite: DefiniteReplies::default(),
            one_reply: OneReply::default(),
            deadlines: Deadlines::default(),
            lost_grants: LostGrants::default(),
            liveness: Liveness::default(),
            corruption: Corruption::default(),
            identity: Identity::default(),
            requests: BTreeMap::new(),
            since_us: BTreeMap::new(),
            ready: BTreeMap::new(),
            hung_until_us: 0,
            committed: BTreeMap::new(),
            reply_counts: BTreeMap::new(),
        }
    }

    /// The first violation found.
    #[must_use]
    pub fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// One line of statistics about the run.
    #[must_use]
    pub fn summary(&self) -> String {
        let replies: Vec<String> = self
            .reply_counts
            .iter()
            .map(|(code, count)| format!("{code} {count}"))
            .collect();
        let ended = self
            .history
            .grants()
            .values()
            .filter_map(|granted| granted.ended);
        let expired = ended.filter(|(_, _, expired)| *expired).count();
        format!(
            "{} terms, {} configurations, {} entries, {} grants ({expired} expired); {}",
            self.election_safety.terms(),
            self.history.configs().len(),
            self.history.last() - crate::host::GENESIS.index.0,
            self.history.grants().len(),
            replies.join(", ")
        )
    }

    #[must_use]
    pub fn noop_expires(&self) -> usize {
        self.history.noop_expires()
    }

    /// The numbers of key sets granted, key sets expired, and `GroupMismatch` replies.
    #[must_use]
    pub fn sets(&self) -> [u64; 3] {
        let grants = self.history.grants().values();
        let sets = grants.filter(|granted| granted.keys.len() > 1);
        let expired = sets
            .clone()
            .filter(|set| set.ended.is_some_and(|(_, _, expired)| expired));
        let mismatched = self.reply_counts.get(reply_code(Verdict::GroupMismatch));
        [
            sets.clone().count() as u64,
            expired.count() as u64,
            mismatched.copied().unwrap_or(0),
        ]
    }

    /// Counts of wrong data directories injected, handshakes refused, and resulting process exits.
    #[must_use]
    pub fn wrong_dir_counts(&self) -> [u64; 3] {
        self.identity.counts()
    }

    fn check(&mut self, checker: &'static str, check: Check) {
        if let Err(message) = check
            && self.failure.is_none()
        {
            self.failure = Some(Failure {
                checker,
                message,
                at_us: self.now_us,
            });
        }
    }

    /// Reports a panic in the code under test or in the simulator as a failure.
    pub fn panicked(&mut self, now_us: Us, text: String) {
        self.now_us = now_us;
        self.check("assertions", Err(text));
    }

    /// Returns a (key, stale token) pair for every previous holder of each currently held key.
    #[must_use]
    pub fn stale_tokens(&self) -> Vec<(Rc<[u8]>, u64)> {
        let grants = self.history.grants();
        let ended = grants.iter().filter(|(_, granted)| granted.ended.is_some());
        let held = self.history.held();
        // Multi-key grants are left out: their `name` encodes several keys, so it is never in
        // `held`.
        ended
            .filter(|(_, granted)| held.contains_key(&granted.name))
            .map(|(&token, granted)| (granted.name.clone(), token))
            .collect()
    }

    // Hooks called on events in the life of a node's process.

    pub fn started(
        &mut self,
        now_us: Us,
        node: usize,
        hard: HardState,
        log: &MemLog,
        first: ConfigEntry,
    ) {
        self.now_us = now_us;
        self.logs.started(node, log, first, &self.history);
        self.replaced
            .started(node, log.base().index.0, &self.history);
        self.quorums.durable(node, hard);
        self.since_us.insert(node, now_us);
        self.sets.started(node);
        self.fifo.started(node);
        self.committed.insert(node, log.base().index.0);
        let check = self.one_vote.durable(node, hard);
        self.check("one vote", check);
        let check = self.corruption.accepted(node);
        self.check("corruption", check);
    }

    pub fn refused(&mut self, now_us: Us, node: usize, reason: &str) {
        self.now_us = now_us;
        let check = self.corruption.refused(node, reason);
        self.check("corruption", check);
    }

    pub fn bit_flipped(&mut self, node: usize) {
        self.corruption.bit_flipped(node);
    }

    pub fn ended(&mut self, now_us: Us, node: usize) {
        self.now_us = now_us;
        self.deadlines.ended(node);
        self.replaced.ended(node);
        self.stalled(node);
        self.since_us.remove(&node);
    }

    pub fn froze(&mut self, node: usize) {
        self.deadlines.froze(node);
        self.replaced.froze(node);
        self.stalled(node);
    }

    /// Records that a disk hangs until `until_us`, so that the checkers expect stalled commits.
    pub fn hangs(&mut self, until_us: Us) {
        self.hung_until_us = self.hung_until_us.max(until_us);
    }

    /// Whether `node` is in the latest committed configuration.
    fn is_member(&self, node: usize) -> bool {
        let last = self.history.configs().last();
        last.is_some_and(|entry| entry.config.is_member(node_id(node)))
    }

    fn stalled(&mut self, node: usize) {
        self.moved.stalled(node);
        self.leases.forget(node);
        self.ready.retain(|_, (of, _)| *of != node);
    }

    /// Called when the term and vote of `node` become durable.
    pub fn hard_state(&mut self, node: usize, hard: HardState) {
        self.quorums.durable(node, hard);
        let check = self.one_vote.durable(node, hard);
        self.check("one vote", check);
    }

    pub fn synced(&mut self, node: usize, up_to: LogIndex) {
        self.logs.synced(node, up_to);
    }

    /// Called when `node` opens its client port.
    pub fn opens(&mut self, now_us: Us, node: usize, process: &Process) {
        self.now_us = now_us;
        let check = joining_node::serves(node, commit_index_of(process), &self.history);
        self.check("joining node", check);
    }

    pub fn observe(
        &mut self,
        now_us: Us,
        now_ms: u64,
        node: usize,
        process: &Process,
        observation: &Observation,
    ) {
        self.now_us = now_us;
        let core = process.replica.core();
        let check = self.replaced.still_running(node, now_us);
        self.check("replaced", check);
        match observation {
            Observation::Role { role, term, .. } => {
                self.moved.changed(node, now_us);
                let config = self.logs.of(node).and_then(|log| log.config()).copied();
                let check = membership::role_changed(node, node_id(node), *role, config.as_ref());
                self.check("membership", check);
                if *role == Role::Leader {
                    let check = self.quorums.leads(node, term.0, config.as_ref());
                    self.check("quorums", check);
                    let check = replaced::leads(node, term.0, &self.history);
                    self.check("replaced", check);
                    let check = self.replaced.acts(node, "became leader");
                    self.check("replaced", check);
                    let check = self.election_safety.leads(node, term.0);
                    self.check("election safety", check);
                    if let Some(log) = self.logs.of(node) {
                        let check = leader_completeness::leads(node, term.0, log, &self.history);
                        self.check("leader completeness", check);
                    }
                }
            }
            Observation::Ready(term) => {
                self.ready.insert(term.0, (node, now_us));
            }
            Observation::Truncated(from) => {
                self.logs.truncated(node, *from);
                let leads = core.role() == Role::Leader;
                let check = leader_append_only::truncated(node, from.0, leads);
                self.check("leader append-only", check);
            }
            Observation::ResetTo(last) => {
                self.moved.changed(node, now_us);
                self.logs.reset(node, *last, core.config(), &self.history);
                self.committed.insert(node, last.index.0);
                self.replaced
                    .committed(node, last.index.0, true, now_us, &self.history);
                self.since_us.insert(node, now_us);
                self.leases.forget(node);
                let check = leader_append_only::truncated(node, 0, core.role() == Role::Leader);
                self.check("leader append-only", check);
            }
            Observation::Appended(last) => self.appended(node, *last, process),
            Observation::Committed(up_to) => {
                if core.role() == Role::Leader {
                    let check = quorums::committed(node, up_to.0, &self.logs);
                    self.check("quorums", check);
                }
                self.committed(node, *up_to, core.term().0, &process.log);
                self.replaced
                    .committed(node, up_to.0, false, now_us, &self.history);
            }
            Observation::StateHash(index, sum) => {
                let check = state_machine_safety::state(node, index.0, *sum, &self.history);
                self.check("state machine safety", check);
            }
            Observation::Applied(index, applied) => {
                if let Applied::Granted { token } = applied {
                    self.leases.applied(node, *token, now_us);
                }
                let check = state_machine_safety::applied(node, index.0, *applied, &self.history);
                self.check("state machine safety", check);
            }
            Observation::ReachedTable {
                origin,
                term,
                request,
            } => {
                if let Request::Acquire { key, wait_s, .. } = request
                    && *wait_s > 0
                {
                    let generation = self.since_us.get(&node).copied().unwrap_or(0);
                    let request = (origin.connection, origin.request_id);
                    self.fifo.arrived(request, node, generation, term.0, key);
                }
            }
            Observation::ReserveRequested {
                reservation,
                key,
                term,
                waits,
            } => {
                let check = self.sets.reserves(node, *reservation);
                self.check("sets", check);
                if *waits {
                    let generation = self.since_us.get(&node).copied().unwrap_or(0);
                    self.fifo
                        .set_arrived((node, *reservation), generation, term.0, key);
                }
            }
            Observation::Reserved {
                reservation,
                applied,
            } => {
                let check = self.fifo.set_reserved((node, *reservation), *applied);
                self.check("FIFO order", check);
            }
            Observation::GrantAcknowledged(token) => {
                let check = sets::acknowledged(process, *token, &self.history);
                self.check("sets", check);
            }
            Observation::Proposed(term, payload) => {
                self.handoff.proposed(term.0, payload, self.fifo.count());
            }
            Observation::Replied { origin, verdict } => {
                let check = joining_node::serves(node, commit_index_of(process), &self.history);
                self.check("joining node", check);
                let leader = core.leader().filter(|_| core.role() != Role::Leader);
                if let Some(log) = self.logs.of(node) {
                    let check = self.moved.replied(node, log, leader, *verdict, now_us);
                    self.check("moved", check);
                }
                if core.role() != Role::Leader {
                    let check = self.replaced.acts(node, "replied to a client");
                    self.check("replaced", check);
                }
                self.replied((origin.connection, origin.request_id), *verdict, now_ms);
            }
            Observation::ConfigCommitted { .. } | Observation::ChangeRefused(..) => {}
        }
    }

    fn appended(&mut self, node: usize, last: LogIndex, process: &Process) {
        let (core, log) = (process.replica.core(), &process.log);
        let mut check = Ok(());
        let (matching, now_us) = (&mut self.log_matching, self.now_us);
        self.logs.appended(node, last, log, |index, term, chain| {
            if check.is_ok() {
                check = matching.appended(node, index, term, chain, now_us);
            }
        });
        self.check("log matching", check);
        let is_config = log
            .entry(last)
            .is_some_and(|entry| matches!(entry.kind, AppendKind::Config(_)));
        if is_config {
            self.moved.changed(node, self.now_us);
        }
        if let Some(shadow) = self.logs.of(node)
            && is_config
            && core.role() == Role::Leader
        {
            let check = membership::appended(node, shadow, &self.history);
            self.check("membership", check);
        }
    }

    fn committed(&mut self, node: usize, up_to: LogIndex, term: u64, log: &MemLog) {
        let from = self.committed.insert(node, up_to.0).unwrap_or(0) + 1;
        for index in from..=up_to.0 {
            if self.failure.is_some() {
                return;
            }
            if index > self.history.last() {
                let Some(entry) = log.entry(LogIndex(index)).cloned() else {
                    return;
                };
                if index > self.history.last() + 1 {
                    return;
                }
                let change = self.history.push(&entry, term, self.now_us);
                if let AppendKind::Config(_) = entry.kind {
                    let check = membership::committed(&self.history);
                    self.check("membership", check);
                }
                self.changed(index, term, entry.term.0, &entry.payload, &change);
            }
            let chain = self.logs.of(node).and_then(|log| log.chain(index));
            if let Some(chain) = chain {
                let check = state_machine_safety::committed(node, index, chain, &self.history);
                self.check("state machine safety", check);
            }
        }
    }

    /// Checks the lock state change caused by the entry committed at `index`.
    fn changed(
        &mut self,
        index: u64,
        observed_term: u64,
        term: u64,
        payload: &Rc<[u8]>,
        change: &Change,
    ) {
        match change {
            Change::None => {}
            Change::Granted(token) => {
                let Some(granted) = self.history.grants().get(token).cloned() else {
                    return;
                };
                let check = self
                    .definite
                    .granted(&granted.name, granted.lease_s, *token);
                self.check("definite replies", check);
                let attempt = self.requests.iter().rev().find(|(_, sent)| {
                    matches!(&sent.request, Request::Acquire { key, lease_s, .. }
                        if *key == granted.name && u64::from(*lease_s) == granted.lease_s)
                });
                let arrival = attempt.and_then(|(request, _)| self.fifo.arrival_order(*request));
                if let (Some(arrival), Some(removal)) = (arrival, granted.after_removal)
                    && !self.sets.is_set_key(&granted.name)
                    && self
                        .history
                        .at(removal)
                        .is_some_and(|removal| removal.term == term)
                {
                    let check = self.handoff.granted(index, removal, arrival);
                    self.check("lock handoff", check);
                }
            }
            Change::Ended(token) => {
                self.handoff.removed(index, term, payload);
                let Some(granted) = self.history.grants().get(token).cloned() else {
                    return;
                };
                let Some((_, _, true)) = granted.ended else {
                    return;
                };
                let steady = |(_, ready_us): &(usize, Us)| {
                    observed_term == term && *ready_us > self.hung_until_us
                };
                let leader = self.ready.get(&term).copied().filter(steady);
                if !self.clocks_jump {
                    let check = self.leases.expired(*token, &granted, self.now_us, leader);
                    self.check("early expiry", check);
                }
                // The node that proposed a grant must release it if it is undelivered. Skip that
                // check if the node has left the cluster.
                let proposer = self.election_safety.leader(granted.term);
                let proposer = proposer.filter(|node| self.is_member(*node));
                let since_us = proposer.and_then(|node| self.since_us.get(&node));
                let proposed_us = self.log_matching.proposed_us(*token, granted.term);
                let alive = since_us
                    .zip(proposed_us)
                    .is_some_and(|(since, at)| *since < at);
                let healed = self
                    .healed_us
                    .is_some_and(|healed_us| self.now_us > healed_us + 5 * SECOND);
                let check = self.lost_grants.expired(*token, &granted, alive && healed);
                self.check("lost grants", check);
            }
        }
    }

    // The following methods track which peers each node accepts or refuses in the handshake.

    pub fn wrong_dir_injected(&mut self) {
        self.identity.injected();
    }

    #[must_use]
    pub fn has_admitted(
        &self,
        acceptor: usize,
        node: NodeId,
        incarnation: Option<Incarnation>,
        starts: u64,
    ) -> bool {
        self.identity
            .has_admitted(acceptor, node, incarnation, starts)
    }

    pub fn admission_checked(
        &mut self,
        now_us: Us,
        pair: (usize, usize),
        claim: &Claim,
        kind: Option<WrongDir>,
        verdict: Result<(), Reason>,
    ) {
        self.now_us = now_us;
        let check = self.identity.admission_checked(pair, claim, kind, verdict);
        self.check("identity", check);
    }

    pub fn frame_delivered(&mut self, now_us: Us, from: usize, to: usize, kind: Option<WrongDir>) {
        self.now_us = now_us;
        self.check("identity", identity::frame_delivered(from, to, kind));
    }

    pub fn observe_wrong_dir(
        &mut self,
        now_us: Us,
        machine: usize,
        observation: &Observation,
        kind: WrongDir,
    ) {
        self.now_us = now_us;
        if let Observation::Role { role, .. } = observation {
            self.check("identity", identity::role_changed(machine, *role, kind));
        }
    }

    pub fn exited_after_refusal(&mut self, now_us: Us, node: usize, kind: Option<WrongDir>) {
        self.now_us = now_us;
        let check = self.identity.exits(node, kind);
        self.check("identity", check);
    }

    // Client events.

    pub fn sent(&mut self, now_us: Us, connection: u32, request: &Request) {
        self.now_us = now_us;
        self.liveness.requested(now_us);
        let id = request.id();
        if let Some(token) = request.releases() {
            self.one_holder.release_sent(token);
        }
        self.sets.sent(request);
        let sent = SentRequest {
            request: request.clone(),
            highest_before: self.tokens.highest(),
            arrived_us: Us::MAX,
        };
        self.requests.insert((connection, id), sent);
    }

    pub fn arrived(
        &mut self,
        now_us: Us,
        now_ms: u64,
        node: usize,
        connection: u32,
        request: &Request,
    ) {
        self.now_us = now_us;
        let id = request.id();
        if let Some(sent) = self.requests.get_mut(&(connection, id)) {
            sent.arrived_us = now_us;
        }
        if !self.clocks_jump {
            self.deadlines.arrived(node, connection, request, now_ms);
        }
    }

    pub fn disconnected(&mut self, connection: u32) {
        self.deadlines.disconnected(connection);
    }

    fn replied(&mut self, request: (u32, u64), verdict: Verdict, now_ms: u64) {
        *self.reply_counts.entry(reply_code(verdict)).or_default() += 1;
        let serves = |verdict| !matches!(verdict, Verdict::Moved(_) | Verdict::NoLeader);
        if serves(verdict) && verdict != Verdict::Indeterminate {
            self.liveness.served(self.now_us);
        }
        let check = self.one_reply.replied(request, verdict);
        self.check("one reply", check);
        let check = self.deadlines.replied(request, verdict, now_ms);
        self.check("deadlines", check);
        let Some(sent) = self.requests.get(&request) else {
            return;
        };
        let arrived_us = sent.arrived_us;
        let sent_request = sent.request.clone();
        let name = sent_request.name();
        match (sent_request.acquires(), sent_request.releases()) {
            (Some((_, lease_s)), _) => {
                let lease_s = u64::from(lease_s);
                let check = self.definite.acquire(name, lease_s, verdict, &self.history);
                self.check("definite replies", check);
                if let Verdict::Acquired { token, .. } = verdict {
                    self.lost_grants.replied(token);
                    let check = self
                        .tokens
                        .replied(request, name, lease_s, token, &self.history);
                    self.check("tokens", check);
                    let check = self.fifo.granted(request, token);
                    self.check("FIFO order", check);
                }
            }
            (None, token) => {
                let token = token.unwrap_or_default();
                let check =
                    definite_replies::release(name, token, arrived_us, verdict, &self.history);
                self.check("definite replies", check);
            }
        }
    }

    pub fn reply_received(&mut self, now_us: Us, connection: u32, id: u64, verdict: Verdict) {
        self.now_us = now_us;
        if let Verdict::Acquired { token, .. } = verdict
            && let Some(sent) = self.requests.get(&(connection, id))
        {
            let check = self.tokens.learned(token, sent.highest_before);
            self.check("tokens", check);
        }
    }

    pub fn client(&mut self, now_us: Us, event: &ClientView) {
        self.now_us = now_us;
        match event {
            ClientView::Holds {
                key,
                token,
                until_us,
                ..
            } => {
                let check = self.one_holder.holds(key, *token, *until_us, now_us);
                if !self.clocks_jump {
                    self.check("one holder", check);
                }
            }
            ClientView::StoppedHolding { key, token } => self.one_holder.releases(key, *token),
            ClientView::Released { .. } | ClientView::GaveUp => {}
        }
    }

    // The methods below are called at the end of a run.

    pub fn faults_stopped(&mut self, now_us: Us) {
        self.now_us = now_us;
        self.healed_us = Some(now_us);
        self.liveness.faults_stopped(now_us);
    }

    /// Fails if the operator still has a membership change in progress.
    pub fn operator(&mut self, current_spare: Option<usize>) {
        if let Some(spare) = current_spare {
            let message = format!("the membership change for host {spare} did not finish");
            self.check("liveness", Err(message));
        }
    }

    pub fn finish(
        &mut self,
        now_us: Us,
        all: &[(usize, &Process)],
        unfinished: usize,
        knows_removed: &dyn Fn(NodeId, NodeId) -> bool,
    ) {
        self.now_us = now_us;
        let check = membership::finish(all, &self.history, knows_removed);
        self.check("membership", check);
        let processes: Vec<(usize, &Process)> = all
            .iter()
            .copied()
            .filter(|(node, _)| self.is_member(*node))
            .collect();
        let processes = &processes[..];
        let check = self.liveness.finish(processes, unfinished);
        self.check("liveness", check);
        let check = self.deadlines.finish();
        self.check("deadlines", check);
        let check = lost_grants::finish(processes, &self.history);
        self.check("lost grants", check);
        let check = sets::finish(&self.history);
        self.check("sets", check);
    }
}

/// The commit index of a process, counting compacted entries as committed.
fn commit_index_of(process: &Process) -> u64 {
    let commit = process.replica.core().commit();
    commit.max(process.log.base().index).0
}

fn reply_code(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Acquired { .. } => "A",
        Verdict::Released => "R",
        Verdict::NotFound => "N",
        Verdict::TimedOut => "T",
        Verdict::Busy => "B",
        Verdict::Indeterminate => "I",
        Verdict::Moved(_) => "M",
        Verdict::NoLeader => "E4",
        Verdict::GroupMismatch => "E6",
    }
}
