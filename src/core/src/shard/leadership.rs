//! Serves, redirects or parks requests, depending on the node's leadership state
//! (`docs/internals/raft.md`). A *parked* request waits outside the lock table for a leader change
//! to finish, which includes the new leader's grace period.

use ticketing_protocol::SLOT_UNKNOWN;
use ticketing_protocol::reply::{ErrorCode, Reply};
use ticketing_raftlog::Term;

use crate::bug;
use crate::channels::messages::{LeaderState, ToReplica};
use crate::limits::PARKED_MS;
use crate::locks::{
    Command, LockReply, Operation, Origin, Orphan, Outputs, Owner, ProposalOutcome, Refusal,
    Request, parked_timeout_reply,
};
use crate::rooms::RoomCommand;

use super::waitlist::Waitlist;
use super::{Shard, earliest};

/// The leadership state, and the requests that depend on it.
pub(super) struct Leadership {
    state: LeaderState,
    /// The term of the last ready leader, and its slot while it is known to lead.
    announced: (u64, u8),
    /// Whether the next change of state results from a leadership transfer.
    transferred: bool,
    /// Requests waiting until this node can serve them or knows the new leader.
    parked: Waitlist,
    /// Releases and Cancels waiting for ReadIndex.
    reads: Waitlist,
    /// The ID of the newest request that the ReadIndex request in progress confirms.
    read_index: Option<u64>,
}

impl Leadership {
    pub fn new() -> Self {
        Self {
            state: LeaderState::Follower(None),
            announced: (0, SLOT_UNKNOWN),
            transferred: false,
            parked: Waitlist::default(),
            reads: Waitlist::default(),
            read_index: None,
        }
    }

    pub fn state(&self) -> LeaderState {
        self.state
    }

    /// The current term, if this node is the leader and ready.
    pub fn term(&self) -> Option<Term> {
        match self.state {
            LeaderState::Ready(term) => Some(term),
            LeaderState::Follower(_) | LeaderState::Elected => None,
        }
    }

    /// The term and slot for the reply to Hello.
    pub fn announced(&self) -> (u64, u8) {
        self.announced
    }

    pub fn take_parked(&mut self, target: (Owner, u64)) -> Vec<Request<'static>> {
        self.parked.take_acquires(target)
    }

    pub fn transferred(&mut self) {
        self.transferred = true;
    }

    /// Forgets a parked acquire whose client has disconnected.
    pub fn disconnect(&mut self, origin: Origin) {
        self.parked.cancel(origin);
    }

    pub fn await_read_index(&mut self, deadline_ms: u64, request: &Request<'_>) {
        self.reads.push(deadline_ms, request);
    }

    pub fn releases_waiting(&self) -> usize {
        self.reads.key_count()
    }

    pub fn next_deadline_ms(&self) -> Option<u64> {
        earliest([
            self.parked.next_deadline_ms(),
            self.reads.next_deadline_ms(),
        ])
    }

    pub fn time_out(&mut self, now_ms: u64, out: &mut Outputs) {
        while let Some(request) = self.parked.pop_due(now_ms) {
            out.replies.push((request.origin, LockReply::NotActive));
        }
        while let Some(request) = self.reads.pop_due(now_ms) {
            out.replies
                .push((request.origin, parked_timeout_reply(&request)));
        }
    }
}

/// Whether ReadIndex has just confirmed leadership for a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadIndex {
    NotDone,
    Done,
}

pub(super) enum Readiness {
    Serve,
    Park,
    Refuse,
}

impl Shard {
    /// Starts one ReadIndex request for all waiting requests, unless one is in progress.
    pub(super) fn request_read_index(&mut self) {
        if self.leadership.read_index.is_none()
            && let Some(request) = self.leadership.reads.newest_id()
        {
            self.leadership.read_index = Some(request);
            let shard = self.setup.id;
            self.to_replica
                .push(ToReplica::ReadIndex { shard, request });
        }
    }

    /// Continues the releases and Cancels that arrived before the ReadIndex request began.
    pub(super) fn on_read_index(&mut self, id: u64, is_leader: bool) {
        self.leadership.read_index.take_if(|newest| *newest == id);
        while let Some(mut request) = self.leadership.reads.pop_through(id) {
            match is_leader {
                true => self.execute(&mut request, ReadIndex::Done),
                false => self.refuse(&request, LockReply::NotActive),
            }
        }
    }

    pub(super) fn retry_parked(&mut self) {
        for mut request in self.leadership.parked.take_all() {
            self.execute(&mut request, ReadIndex::NotDone);
        }
    }

    pub(super) fn on_leader_ready(&mut self, term: Term, slot: u8) {
        self.leadership.announced = (term.0, slot);
        self.connections.announce_leader(term.0, slot);
    }

    pub(super) fn on_leader_state(&mut self, state: LeaderState) {
        let (now_ms, stopping) = (self.now_ms(), self.shutdown.is_requested());
        let transferred = std::mem::take(&mut self.leadership.transferred);
        self.leadership.state = state;
        self.rooms.step_down(&mut self.room_outputs);
        let out = &mut self.outputs;
        if let LeaderState::Ready(term) = state {
            self.table.set_term(term.0);
            assert!(out.proposals.is_empty(), "proposed before becoming ready");
            self.table.set_ready(now_ms);
            self.rooms.lead(now_ms);
            if stopping {
                self.table.stop_acquires(now_ms, out);
            }
            if !self.setup.is_cluster {
                self.leadership.announced.0 = term.0;
            }
            if term > Term(1) {
                self.expect_resumes(self.setup.table.waiters_total);
            }
            self.begin_grace();
        } else {
            self.leadership.announced.1 = SLOT_UNKNOWN;
            // During shutdown, the target of a timed-out transfer may still take over.
            match transferred || stopping {
                true => self.table.step_down_planned(now_ms, out),
                false => self.table.step_down(now_ms, out),
            }
            // Unsent proposals belong to the old term and will never be appended.
            for command in std::mem::take(&mut out.proposals).payloads() {
                self.dropped(command, ProposalOutcome::Dropped);
            }
            self.abort_resumption();
            self.leadership.read_index = None;
            for mut request in self.leadership.reads.take_all() {
                self.execute(&mut request, ReadIndex::NotDone);
            }
        }
        self.retry_parked();
    }

    /// Informs the lock table that a command it proposed will never be applied on this node.
    pub(super) fn dropped(&mut self, command: &[u8], outcome: ProposalOutcome) {
        // The rooms gave up their commands when the term ended.
        if RoomCommand::name_in(command).is_some() {
            return;
        }
        let Ok(command) = Command::decode(command) else {
            unreachable!("a locally encoded command failed to decode");
        };
        let (now_ms, hash, out) = (self.now_ms(), self.hash(command.key()), &mut self.outputs);
        self.table.dropped(now_ms, hash, command, outcome, out);
    }

    /// Releases the orphaned grants that are due, through the leader if that is another node.
    pub(super) fn release_orphans(&mut self) {
        // Skip this attempt while the replica's channel is full, or retries would pile up.
        let blocked = self.retry_at_ms.is_some() && !self.to_replica.is_empty();
        while let Some(Orphan { key, token }) = self.orphans.next_due(self.now_ms()) {
            if self.leadership.term().is_some() {
                let arrived_ms = self.now_ms();
                let release =
                    self.internal_release(Origin::Orphan { token, arrived_ms }, &key, token);
                self.table.execute(arrived_ms, &release, &mut self.outputs);
            } else if !blocked {
                self.to_replica.push(ToReplica::Orphan { key, token });
            }
        }
    }

    /// The redirect or error for a request that this node cannot serve.
    pub(super) fn refusal(&self, request_id: u64) -> Reply {
        let code = match self.leadership.state {
            LeaderState::Follower(Some(slot)) => return Reply::Moved { request_id, slot },
            _ if !self.setup.is_cluster => ErrorCode::NotActive,
            LeaderState::Ready(_) if self.shutdown.is_requested() => ErrorCode::NotActive,
            _ => ErrorCode::NoLeader,
        };
        Reply::Error { request_id, code }
    }

    pub(super) fn readiness(&self, operation: Operation) -> Readiness {
        // A node that is shutting down parks requests until it can redirect them to the next
        // leader. It serves only releases, between transfer attempts.
        let leaving = self.setup.is_cluster && self.shutdown.is_requested();
        match self.leadership.state {
            LeaderState::Ready(_) if leaving => match operation {
                Operation::Release { .. } | Operation::Cancel { .. }
                    if !self.shutdown.is_transferring() =>
                {
                    Readiness::Serve
                }
                _ => Readiness::Park,
            },
            LeaderState::Ready(_) => Readiness::Serve,
            LeaderState::Elected => Readiness::Park,
            LeaderState::Follower(None) if leaving => Readiness::Park,
            LeaderState::Follower(_) => Readiness::Refuse,
        }
    }

    /// A token above the last applied one may come from a newer leader, so NotFound could be wrong.
    /// Likewise, a newer leader may have granted the lock to a cancelled owner.
    pub(super) fn needs_read_index(&self, operation: Operation) -> bool {
        self.setup.is_cluster
            && match operation {
                Operation::Release { token } => {
                    token > self.table.applied_token() && !bug::NotFoundUnapplied.injected()
                }
                Operation::Cancel { .. } => true,
                Operation::Acquire { .. } => false,
            }
    }

    pub(super) fn park(&mut self, request: &Request<'_>) {
        let parked = &mut self.leadership.parked;
        if self.shutdown.refuses() {
            self.refuse(request, LockReply::NotActive);
        } else if parked.has_capacity(request, &self.setup) {
            parked.push(request.arrived_ms + PARKED_MS, request);
        } else {
            self.refuse_to_park(request);
        }
    }

    pub(super) fn refuse_to_park(&mut self, request: &Request<'_>) {
        let counters = &self.setup.counters;
        counters.refusals(Refusal::LeaderChangeBacklog).add(1);
        self.refuse(request, LockReply::NotActive);
    }
}
