//! Serves, redirects or holds back (parks) requests, depending on the node's leadership state
//! (`docs/internals/raft.md`).

use std::collections::{BTreeMap, VecDeque};

use ticketing_protocol::reply::{ErrorCode, Reply};
use ticketing_raftlog::{NodeId, Term};

use crate::channels::messages::{LeaderState, ToReplica};
use crate::limits::{ORPHAN_RETRY_MS, ORPHANS_MAX, PARKED_MAX, PARKED_MS};
use crate::locks::limits::RELEASE_REPLY_MS;
use crate::locks::{Command, KeySet, LockReply, Origin, Orphan, ProposalOutcome};

use super::state::{ConnectionRef, Shard};

/// A special `Origin::shard` value: the release request came from another node, not a client.
const PEER: u16 = u16::MAX;
/// A sentinel for `Origin::shard`: the release comes from this node itself, to free a lock whose
/// grant no client is using.
const OWN_ORPHAN: u16 = u16::MAX - 1;
/// Placeholder `Origin::shard` that marks an operator's forced release.
pub(super) const OPERATOR: u16 = u16::MAX - 2;

/// A lock operation without its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Acquire { wait_s: u8, lease_s: u8 },
    AcquireSet { wait_s: u8, lease_s: u8 },
    Release { token: u64 },
    ReleaseSet { token: u64 },
}

impl Operation {
    fn is_acquire(self) -> bool {
        matches!(self, Self::Acquire { .. } | Self::AcquireSet { .. })
    }

    /// If true, the accompanying key bytes are an encoded key set.
    pub(super) fn is_set(self) -> bool {
        matches!(self, Self::AcquireSet { .. } | Self::ReleaseSet { .. })
    }
}

/// A request for a key that this shard owns.
#[derive(Clone, Debug)]
struct Request {
    origin: Origin,
    arrived_ms: u64,
    key_hash: u64,
    key: Box<[u8]>,
    operation: Operation,
}

/// A release waiting for ReadIndex.
#[derive(Debug)]
struct PendingRead {
    origin: Origin,
    arrived_ms: u64,
    key_hash: u64,
    key: Box<[u8]>,
    operation: Operation,
}

#[derive(Debug)]
struct OrphanRelease {
    orphan: Orphan,
    at_ms: u64,
}

/// The leadership state, and the requests that depend on it.
#[derive(Debug)]
pub(super) struct Leadership {
    lead: LeaderState,
    is_cluster: bool,
    // Requests held during a leader change, until this node can serve them or knows the new leader.
    parked: VecDeque<Request>,
    pending_reads: BTreeMap<u64, PendingRead>,
    last_read_id: u64,
    orphans: VecDeque<OrphanRelease>,
    // Peers that requested this node to release a lock. For such a request, `Origin::connection` is
    // an index into this list.
    peers: Vec<NodeId>,
}

impl Leadership {
    pub(super) fn new(is_cluster: bool) -> Self {
        Self {
            lead: LeaderState::Follower(None),
            is_cluster,
            parked: VecDeque::new(),
            pending_reads: BTreeMap::new(),
            last_read_id: 0,
            orphans: VecDeque::new(),
            peers: Vec::new(),
        }
    }

    /// The current term, if this node is the leader and ready.
    pub(super) fn term(&self) -> Option<Term> {
        match self.lead {
            LeaderState::Ready(term) => Some(term),
            LeaderState::Follower(_) | LeaderState::Elected => None,
        }
    }

    /// The redirect or error for a request that this node cannot serve.
    pub(super) fn refusal(&self, request_id: u64, stopping: bool) -> Reply {
        let code = match self.lead {
            LeaderState::Follower(Some(slot)) => return Reply::Moved { request_id, slot },
            _ if !self.is_cluster => ErrorCode::NotActive,
            LeaderState::Ready(_) if stopping => ErrorCode::NotActive,
            _ => ErrorCode::NoLeader,
        };
        Reply::Error { request_id, code }
    }

    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        let parked = self.parked.front().map(|p| p.arrived_ms + PARKED_MS);
        let pending_reads = self.pending_reads.values().next();
        let pending_reads = pending_reads.map(|c| c.arrived_ms + RELEASE_REPLY_MS);
        let orphans = self.orphans.iter().map(|release| release.at_ms).min();
        [parked, pending_reads, orphans].into_iter().flatten().min()
    }
}

impl Shard {
    /// Handles a request for a key that this shard owns.
    pub(super) fn submit(
        &mut self,
        now_ms: u64,
        origin: Origin,
        arrived_ms: u64,
        (key_hash, key): (u64, &[u8]),
        operation: Operation,
    ) {
        match self.leadership.lead {
            LeaderState::Follower(_) if self.leadership.is_cluster && !self.awaits_successor() => {
                self.outputs.replies.push((origin, LockReply::NotActive));
            }
            LeaderState::Ready(_) | LeaderState::Follower(_)
                if !self.defers_to_successor(operation) =>
            {
                self.serve(now_ms, origin, arrived_ms, (key_hash, key), operation);
            }
            _ => self.park(origin, arrived_ms, (key_hash, key), operation),
        }
    }

    /// Whether a leader that is shutting down should hold this request, to redirect it to the next
    /// leader. Proposing it now could leave its outcome unknown. Acquires are always held; releases
    /// only during the leadership transfer.
    fn defers_to_successor(&self, operation: Operation) -> bool {
        let stops = match operation.is_acquire() {
            true => self.shutdown.is_requested(),
            false => self.shutdown.is_transferring() || self.awaits_successor(),
        };
        self.leadership.is_cluster && stops
    }

    /// Whether this node has stepped down for shutdown but cannot redirect clients yet, because the
    /// new leader is unknown.
    fn awaits_successor(&self) -> bool {
        self.leadership.is_cluster
            && self.shutdown.is_requested()
            && self.leadership.lead == LeaderState::Follower(None)
    }

    /// Holds a request during a leader change, until this node can serve it or knows the new
    /// leader.
    fn park(
        &mut self,
        origin: Origin,
        arrived_ms: u64,
        (key_hash, key): (u64, &[u8]),
        operation: Operation,
    ) {
        if self.leadership.parked.len() >= PARKED_MAX || self.shutdown.refuses() {
            return self.outputs.replies.push((origin, LockReply::NotActive));
        }
        self.leadership.parked.push_back(Request {
            origin,
            arrived_ms,
            key_hash,
            key: key.into(),
            operation,
        });
    }

    pub(super) fn retry_parked(&mut self, now_ms: u64) {
        for request in std::mem::take(&mut self.leadership.parked) {
            let key = (request.key_hash, &*request.key);
            self.submit(
                now_ms,
                request.origin,
                request.arrived_ms,
                key,
                request.operation,
            );
        }
    }

    /// Replies to all held-back requests with a redirect or an error.
    pub(super) fn refuse_parked(&mut self) {
        for request in self.leadership.parked.drain(..) {
            self.outputs
                .replies
                .push((request.origin, LockReply::NotActive));
        }
    }

    fn serve(
        &mut self,
        now_ms: u64,
        origin: Origin,
        arrived_ms: u64,
        (key_hash, key): (u64, &[u8]),
        operation: Operation,
    ) {
        let out = &mut self.outputs;
        match operation {
            Operation::Acquire { wait_s, lease_s } => self.table.acquire(
                now_ms, origin, arrived_ms, key_hash, key, wait_s, lease_s, out,
            ),
            Operation::AcquireSet { wait_s, lease_s } => {
                let keys = keys_of(key);
                self.table
                    .acquire_set(now_ms, origin, arrived_ms, keys, wait_s, lease_s, out);
            }
            // The token is ahead of the applied index, so a newer leader may have issued it.
            // Confirm leadership with ReadIndex before rejecting the release.
            Operation::Release { token } | Operation::ReleaseSet { token }
                if self.leadership.is_cluster && token > self.table.applied_index() =>
            {
                let leadership = &mut self.leadership;
                leadership.last_read_id += 1;
                let request = leadership.last_read_id;
                let pending_reads = PendingRead {
                    origin,
                    arrived_ms,
                    key_hash,
                    key: key.into(),
                    operation,
                };
                leadership.pending_reads.insert(request, pending_reads);
                let shard = self.setup.id;
                self.send_to_replica(ToReplica::ReadIndex { shard, request });
            }
            Operation::Release { .. } | Operation::ReleaseSet { .. } => {
                self.release(now_ms, origin, arrived_ms, (key_hash, key), operation);
            }
        }
    }

    fn release(
        &mut self,
        now_ms: u64,
        origin: Origin,
        arrived_ms: u64,
        (key_hash, key): (u64, &[u8]),
        operation: Operation,
    ) {
        let out = &mut self.outputs;
        let table = &mut self.table;
        match operation {
            // A release from a peer or an operator names one key. If that is the first key of a key
            // set, the whole set is released.
            Operation::Release { token } if origin.shard >= OPERATOR => {
                table.release_grant(now_ms, origin, arrived_ms, key_hash, key, token, out);
            }
            Operation::Release { token } => {
                table.release(now_ms, origin, arrived_ms, key_hash, key, token, out);
            }
            Operation::ReleaseSet { token } => {
                table.release_set(now_ms, origin, arrived_ms, keys_of(key), token, out);
            }
            Operation::Acquire { .. } | Operation::AcquireSet { .. } => {
                unreachable!("expected a release, got an acquire")
            }
        }
    }

    /// Handles a change of the leadership state.
    pub(super) fn lead(&mut self, now_ms: u64, lead: LeaderState) {
        // Proposals not yet sent to the Raft loop belong to the old term and will never be
        // appended.
        let unsent = std::mem::take(&mut self.outputs.proposals);
        self.proposing_since_us = None;
        self.leadership.lead = lead;
        if let LeaderState::Ready(_) = lead {
            debug_assert!(
                unsent.is_empty(),
                "a shard must not propose commands before the leader is ready to serve"
            );
            self.table.set_ready(now_ms);
            if self.shutdown.is_requested() {
                self.table.stop_acquires(now_ms, &mut self.outputs);
            }
            self.retry_parked(now_ms);
            return self.release_orphans(now_ms);
        }
        self.table.step_down(now_ms, &mut self.outputs);
        for unit in unsent.units() {
            for command in unit.payloads() {
                self.dropped(now_ms, command, ProposalOutcome::Dropped);
            }
        }
        for c in std::mem::take(&mut self.leadership.pending_reads).into_values() {
            self.park(c.origin, c.arrived_ms, (c.key_hash, &c.key), c.operation);
        }
        if matches!(lead, LeaderState::Follower(_)) && !self.awaits_successor() {
            self.refuse_parked();
        }
    }

    /// Informs the lock table that a command it proposed will never be applied on this node.
    pub(super) fn dropped(&mut self, now_ms: u64, command: &[u8], outcome: ProposalOutcome) {
        let Ok(command) = Command::decode(command) else {
            unreachable!("a locally encoded command failed to decode");
        };
        let hash = crate::locks::key_hash(self.setup.key_seed, command.key());
        let out = &mut self.outputs;
        self.table.dropped(now_ms, hash, command, outcome, out);
    }

    /// Notifies every client of the new leader.
    pub(super) fn push_leader(&mut self, slot: u8) {
        let all: Vec<ConnectionRef> = self
            .connections
            .iter()
            .map(|(index, connection)| ConnectionRef {
                index,
                generation: connection.generation,
            })
            .collect();
        for at in all {
            self.reply(at, Reply::Leader { slot });
        }
    }

    pub(super) fn may_listen(&self) -> bool {
        if self.leadership.is_cluster {
            self.setup.flags.port_open()
        } else {
            self.leadership.term().is_some()
        }
    }

    /// Resumes a release after its ReadIndex round.
    pub(super) fn on_read_index(&mut self, now_ms: u64, request: u64, is_leader: bool) {
        let Some(c) = self.leadership.pending_reads.remove(&request) else {
            return;
        };
        if is_leader && self.leadership.term().is_some() {
            let key = (c.key_hash, &*c.key);
            match self.defers_to_successor(c.operation) {
                true => self.park(c.origin, c.arrived_ms, key, c.operation),
                false => self.release(now_ms, c.origin, c.arrived_ms, key, c.operation),
            }
        } else {
            self.outputs.replies.push((c.origin, LockReply::NotActive));
        }
    }

    /// If a new node may have taken this node's place in the cluster, disconnects all clients so
    /// that they can reconnect to the new node.
    fn disconnect_if_suspended(&mut self) {
        if self.leadership.is_cluster && self.setup.flags.suspended() {
            for (_, connection) in &mut self.connections {
                if !connection.closing {
                    connection.close();
                }
            }
        }
    }

    /// Times out requests that are waiting for a leader or a ReadIndex, and retries releasing locks
    /// whose grant never reached the client.
    pub(super) fn pump_leadership(&mut self, now_ms: u64) {
        self.disconnect_if_suspended();
        for orphan in self.outputs.orphans.drain(..) {
            // Queue the undelivered grant for release. If the queue is full, just let its lease
            // expire.
            if self.leadership.orphans.len() < ORPHANS_MAX {
                self.leadership
                    .orphans
                    .push_back(OrphanRelease { orphan, at_ms: 0 });
            }
        }
        while let Some(first) = self.leadership.parked.front()
            && first.arrived_ms + PARKED_MS <= now_ms
        {
            self.outputs
                .replies
                .push((first.origin, LockReply::NotActive));
            self.leadership.parked.pop_front();
        }
        while let Some(first) = self.leadership.pending_reads.first_entry()
            && first.get().arrived_ms + RELEASE_REPLY_MS <= now_ms
        {
            let late = first.remove();
            self.outputs
                .replies
                .push((late.origin, LockReply::Indeterminate));
        }
        self.release_orphans(now_ms);
    }

    /// Retries releasing locks whose grant never reached the client, by asking the leader. If this
    /// node is the leader again, it releases them itself.
    fn release_orphans(&mut self, now_ms: u64) {
        let serves = self.leadership.term().is_some();
        let mut due = Vec::new();
        for release in &mut self.leadership.orphans {
            if release.at_ms <= now_ms {
                release.at_ms = now_ms + ORPHAN_RETRY_MS;
                due.push(release.orphan.clone());
            }
        }
        for Orphan { key, token } in due {
            if !serves {
                self.send_to_replica(ToReplica::Orphan { key, token });
                continue;
            }
            let hash = crate::locks::key_hash(self.setup.key_seed, &key);
            let origin = internal_origin(OWN_ORPHAN, 0, now_ms as u32, token);
            let operation = Operation::Release { token };
            self.release(now_ms, origin, now_ms, (hash, &key), operation);
        }
    }

    /// Handles a former leader's request to release a lock whose grant never reached the client.
    pub(super) fn peer_release(
        &mut self,
        now_ms: u64,
        peer: NodeId,
        number: u64,
        key: &[u8],
        token: u64,
    ) {
        debug_assert_eq!(
            number, token,
            "a former leader's Release must use the fencing token as its request number"
        );
        let known = self.leadership.peers.iter().position(|p| *p == peer);
        let number = known.unwrap_or_else(|| {
            self.leadership.peers.push(peer);
            self.leadership.peers.len() - 1
        });
        let origin = internal_origin(PEER, number as u32, 0, token);
        let hash = crate::locks::key_hash(self.setup.key_seed, key);
        self.submit(
            now_ms,
            origin,
            now_ms,
            (hash, key),
            Operation::Release { token },
        );
    }

    /// Stops retrying the release of an undelivered grant, because its lock is no longer held.
    pub(super) fn orphan_done(&mut self, token: u64) {
        self.leadership.orphans.retain(|a| a.orphan.token != token);
    }

    /// Handles the reply to a release requested by a peer, an operator or this node itself. Returns
    /// `false` for a client's request.
    pub(super) fn handle_internal_reply(&mut self, origin: Origin, reply: LockReply) -> bool {
        let done = matches!(
            reply,
            LockReply::Released | LockReply::NotFound | LockReply::GroupMismatch
        );
        let (token, from) = (origin.request_id, origin.connection as usize);
        match origin.shard {
            PEER if done => {
                let peer = self.leadership.peers[from];
                let number = token;
                self.send_to_replica(ToReplica::PeerReleased { peer, number });
            }
            OWN_ORPHAN if done => self.orphan_done(token),
            PEER | OWN_ORPHAN => {}
            OPERATOR => self.finish_force_release(origin, reply),
            _ => return false,
        }
        true
    }

    /// Cancels a request whose client has disconnected.
    pub(super) fn cancel_request(&mut self, now_ms: u64, origin: Origin) {
        self.table.disconnect(now_ms, origin);
        self.leadership.parked.retain(|p| p.origin != origin);
        self.leadership
            .pending_reads
            .retain(|_, c| c.origin != origin);
    }
}

fn keys_of(encoded: &[u8]) -> KeySet<'_> {
    match KeySet::parse(encoded) {
        Some(keys) => keys,
        None => unreachable!("key sets are validated on arrival"),
    }
}

pub(super) fn internal_origin(
    shard: u16,
    connection: u32,
    generation: u32,
    request_id: u64,
) -> Origin {
    Origin {
        shard,
        connection,
        generation,
        request_id,
    }
}
