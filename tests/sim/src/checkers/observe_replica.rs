//! Passes the events of a node's replica to the checkers.

use ticketing_core::replica::RaftEvent;
use ticketing_raftlog::raft::{Output, Role};
use ticketing_raftlog::{HardState, NodeState, RecordRef};

use super::history::{Change, Entry, Granted};
use super::logs::ShadowLog;
use super::{
    Checkers, early_expiry, leader_append_only, leader_completeness, lost_grants, membership,
    state_machine_safety, status,
};
use crate::host::{Process, node_id};
use crate::plan::{Focus, SECOND};

impl Checkers {
    pub fn started(&mut self, node: usize, hard_state: HardState, process: &Process) {
        if process.flags.grants_from_ms() > 0 {
            // Recovery has logged commands of its own for the rooms.
            self.rooms.forget();
        }
        let log = process.replica.log();
        let base = log.index().base().0;
        self.logs[node] = ShadowLog::after(base, &self.history);
        for location in log.batches() {
            location
                .entries()
                .for_each(|record| self.appended(node, &record));
        }
        // Recovery syncs every entry that it keeps.
        self.logs[node].written(log);
        self.replaced.started(node, base, &self.history);
        self.since_us.insert(node, self.now_us);
        self.last_start_us = self.now_us;
        self.sets.started(node);
        self.fifo.started(node);
        self.forwarded.retain(|(of, _), _| *of != node);
        self.state_sums.retain(|(of, _), _| *of != node);
        self.hard_state(node, hard_state);
        self.check("corruption", self.corruption.accepted(node));
        if !log.has_capacity_for(1, 0) && !log.reserve().is_held() {
            self.reached("starts with a full segment and no reserve");
        }
    }

    /// Called when a change to the state file of `node` has become durable.
    pub fn state_written(&mut self, node: usize, state: &NodeState) {
        self.quorums.excludes(node, state.exclusion);
        self.hard_state(node, state.hard);
    }

    fn hard_state(&mut self, node: usize, hard_state: HardState) {
        self.quorums.durable(node, hard_state);
        let check = self.one_vote.durable(node, hard_state);
        self.check("one vote", check);
    }

    /// Called after every turn. `is_running` is false if the turn ended with a fatal error.
    pub fn replica_turn(
        &mut self,
        node: usize,
        process: &Process,
        events: &[RaftEvent],
        is_running: bool,
    ) {
        self.logs[node].written(process.replica.log());
        self.observe_wait(process);
        for event in events {
            self.raft_event(node, event);
            if is_running && matches!(event.output, Output::RoleChanged { .. }) {
                self.check("status", status::published(node, process));
            }
        }
        if process.replica.is_ready() {
            self.ready
                .entry(process.replica.core().term().0)
                .or_insert((node, self.now_us));
        }
        if !self.is_delayed(node) && !process.flags.shutdown_requested() {
            self.check("replaced", self.replaced.still_running(node, self.now_us));
        }
    }

    fn raft_event(&mut self, node: usize, event: &RaftEvent) {
        let (now_us, leads) = (self.now_us, event.role == Role::Leader);
        match event.output {
            Output::RoleChanged { role, term, .. } => {
                self.moved.changed(node, now_us);
                self.check(
                    "membership",
                    membership::role_changed(node, role, &self.logs[node]),
                );
                if role != Role::Follower {
                    self.check("replaced", self.replaced.acts(node, "campaigned"));
                }
                if role == Role::Leader {
                    self.elected(node, term.0);
                }
            }
            Output::ElectionTimeoutChanged { cause, .. } => self.reached(match cause {
                Some(_) => "election timeouts raised",
                None => "election timeouts lowered",
            }),
            Output::ConfigChanged { .. } => {
                self.moved.changed(node, now_us);
                if leads {
                    self.check(
                        "membership",
                        membership::appended(node, &self.logs[node], &self.history),
                    );
                }
            }
            Output::Truncate { from, .. } => {
                self.reached("truncations");
                self.logs[node].truncate(from.0);
                self.check(
                    "leader append-only",
                    leader_append_only::truncated(node, from.0, leads),
                );
            }
            Output::Reset { index, .. } => {
                self.reached("snapshots installed");
                // The batch headers were the only record of a crashed process's last commits.
                self.late_expiry.forget_after(node, 0);
                self.logs[node] = ShadowLog::after(index.0, &self.history);
                self.replaced
                    .committed(node, index.0, true, now_us, &self.history);
                self.since_us.insert(node, now_us);
                self.check(
                    "leader append-only",
                    leader_append_only::truncated(node, 0, leads),
                );
            }
            Output::Append { .. } => {
                for &(kind, term, index, ref payload) in &event.entries {
                    self.appended(
                        node,
                        &RecordRef {
                            kind,
                            term,
                            index,
                            payload,
                        },
                    );
                }
            }
            Output::Commit { up_to } => {
                if leads {
                    let check = self
                        .quorums
                        .committed(node, event.term, up_to.0, &self.logs);
                    self.check("quorums", check);
                }
                // A stalled shard starts the lease, and replies, only once it has applied the grant.
                let stalled_until_us = self.stalled_until_us.get(&node).copied().unwrap_or(0);
                self.late_expiry
                    .committed(node, up_to.0, now_us.max(stalled_until_us));
                self.committed(node, up_to.0, event.term.0);
                self.replaced
                    .committed(node, up_to.0, false, now_us, &self.history);
            }
            _ => {}
        }
    }

    fn elected(&mut self, node: usize, term: u64) {
        self.reached("elections");
        self.check(
            "quorums",
            self.quorums.leads(node, term, self.logs[node].config()),
        );
        let config = self.logs[node].config();
        if config.is_some_and(|entry| !entry.config.is_voter(node_id(node))) {
            self.reached("elections of a replaced voter");
        }
        let check = self.election_safety.leads(node, term);
        self.check("election safety", check);
        self.check(
            "leader completeness",
            leader_completeness::leads(node, term, &self.logs[node], &self.history),
        );
    }

    fn appended(&mut self, node: usize, record: &RecordRef<'_>) {
        let &Entry {
            index, term, chain, ..
        } = self.logs[node].append(record);
        let check = self
            .log_matching
            .appended(node, index, term, chain, self.now_us);
        self.check("log matching", check);
    }

    /// Compares the node's committed entries with the history, and extends the history with the rest.
    fn committed(&mut self, node: usize, up_to: u64, observed_term: u64) {
        let known = up_to.min(self.history.last());
        self.check(
            "state machine safety",
            state_machine_safety::committed(node, known, &self.logs[node], &self.history),
        );
        while let Some(entry) = self.logs[node].next_after(self.history.last()).cloned()
            && entry.index <= up_to
        {
            match self.history.push(&entry, observed_term, self.now_us) {
                Change::Granted(token, granted) => self.granted(token, &granted),
                Change::Released(token) => {
                    self.grant_ended(token);
                    self.handoff
                        .removed(entry.index, entry.term, &entry.payload);
                }
                Change::Expired(token, granted) => {
                    self.expired(
                        token,
                        &granted,
                        (observed_term == entry.term).then_some(entry.term),
                    );
                }
                Change::Config => {
                    self.check("membership", membership::committed(self.history.configs()))
                }
                Change::Rejected(token) => {
                    return self.check(
                        "holder rule",
                        Err(format!("token {token} is one holder too many")),
                    );
                }
                Change::None => self.room_command_committed(entry.term, &entry.payload),
            }
        }
    }

    fn granted(&mut self, token: u64, granted: &Granted) {
        if !self.clocks_jump {
            let (dropped, holders) = (&self.dropped_writes, &self.one_holder);
            self.check(
                "dropped writes",
                dropped.granted(token, granted, holders, self.now_us),
            );
        }
        if granted
            .keys
            .iter()
            .any(|key| self.history.held()[key].len() > 2)
        {
            self.reached("keys with three holders");
        }
        if let Some(id) = self.attempts.get(&granted.acquire_id())
            && self.requests[id].request.sharing.modes != granted.modes
        {
            self.check(
                "holder rule",
                Err(format!("request {id} was granted as {:?}", granted.modes)),
            );
        }
        self.reached(if granted.keys.len() > 1 {
            "key sets granted"
        } else {
            "keys granted"
        });
        if let Some(proposed_us) = self.log_matching.proposed_us(granted.index, granted.term) {
            self.progress.granted(proposed_us, granted.term);
        }
        self.check(
            "definite replies",
            self.definite
                .granted(&granted.acquire_id(), token, &self.history),
        );
        if let Some(request) = self.attempts.get(&granted.acquire_id())
            && let Some(arrival) = self.fifo.arrival_order(*request)
            && let Some(removal) = granted.after_removal
            && self
                .history
                .at(removal)
                .is_some_and(|removal| removal.term == granted.term)
            && !self.tiny_slices
            && !self.sets.is_set_key(&granted.name)
        {
            self.check(
                "lock handoff",
                self.handoff.granted(granted.index, removal, arrival),
            );
        }
    }

    /// `term` is the Expire's term, if the leader that proposed it also committed it.
    fn expired(&mut self, token: u64, granted: &Granted, term: Option<u64>) {
        self.reached(if granted.keys.len() > 1 {
            "key sets expired"
        } else {
            "keys expired"
        });
        let proposed_us = self.log_matching.proposed_us(granted.index, granted.term);
        if !self.clocks_jump {
            let interrupted_us = proposed_us.filter(|at_us| *at_us < self.last_start_us);
            let check = early_expiry::expired(token, granted, interrupted_us, self.now_us);
            self.check("early expiry", check);
        }
        if let Some(&(leader, ready_us)) = term.and_then(|term| self.ready.get(&term))
            && !self.clocks_jump
        {
            let ready_us = ready_us.max(self.commits_stall_until_us);
            let running = self.since_us.iter();
            let sources = running
                .filter(|(node, _)| **node == leader || self.late_expiry.is_connected)
                .map(|(node, since_us)| (*node, ready_us.max(*since_us)));
            let check = self
                .late_expiry
                .expired(token, granted, self.now_us, sources);
            self.check("late expiry", check);
        }
        self.grant_ended(token);
        if matches!(self.focus, Focus::Failover | Focus::Maintenance) {
            self.check(
                "lost grants",
                lost_grants::expired_unused(token, granted, self.one_holder.was_accepted(token)),
            );
        }
        // The node that proposed a grant must release it if it is undelivered, unless the node has
        // lost its state or left the cluster.
        let proposer = self
            .election_safety
            .leader(granted.term)
            .filter(|node| self.is_member(*node));
        let since_us = proposer.and_then(|node| self.since_us.get(&node));
        let alive = since_us
            .zip(proposed_us)
            .is_some_and(|(since, at)| *since < at);
        let healed = self.now_us > self.heal_at_us + 5 * SECOND;
        self.check(
            "lost grants",
            self.lost_grants.expired(token, granted, alive && healed),
        );
    }
}
