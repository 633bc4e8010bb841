//! A shard: serves its client connections and owns the lock table for a subset of the keys.

mod connections;
mod state;

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use ticketing::locks::{
    Command, KeySet, LockReply, LockTable, Origin, Orphan, Outputs, Owners, SetMessage,
    TableLimits, key_hash,
};
use ticketing_raftlog::LogIndex;

use super::bugs::NodeBug;
use super::journal::Payload;
use super::messages::{
    Effect, LeaderState, Observation, OwnerRequest, Reply, Request, ToReplica, ToShard, Verdict,
};

/// How long a request waits for a new leader to become ready.
pub const PARK_TIMEOUT_MS: u64 = 300;
/// Maximum number of requests waiting for the leader to become ready. Further requests get
/// `NoLeader`.
pub const PARKED_MAX: usize = 4_096;
/// The reply deadline of a release, measured from its arrival.
pub const RELEASE_REPLY_MS: u64 = 1_500;
/// Retry interval for releasing a grant whose client is gone (an orphaned grant).
pub const ORPHAN_RETRY_MS: u64 = 150;
/// Maximum undelivered grants awaiting release. Any more are left to expire.
pub const ORPHANS_MAX: usize = 4_096;
/// The `Origin::shard` of releases requested by a peer.
const PEER: u16 = u16::MAX;
/// Sentinel for `Origin::shard`: this node itself requested the release, because it could not
/// deliver the grant to the client.
const OWN_ORPHAN: u16 = u16::MAX - 1;

#[derive(Clone, Debug)]
pub struct ShardSetup {
    pub id: u16,
    pub shards: usize,
    /// Per-node seed of the hash that assigns keys to shards.
    pub key_seed: u64,
    pub limits: TableLimits,
    pub bug: Option<NodeBug>,
    #[cfg(feature = "bugs")]
    pub table_bug: Option<ticketing::locks::TableBug>,
}

impl ShardSetup {
    fn table(&self, now_ms: u64) -> LockTable {
        #[cfg(feature = "bugs")]
        {
            let mut table = self.new_table(now_ms);
            table.inject_bug(self.table_bug);
            table
        }
        #[cfg(not(feature = "bugs"))]
        self.new_table(now_ms)
    }

    fn new_table(&self, now_ms: u64) -> LockTable {
        LockTable::new(self.limits.clone(), now_ms).of(Owners {
            shard: self.id,
            shards: self.shards,
            key_seed: self.key_seed,
        })
    }
}

struct Parked {
    origin: Origin,
    request: Request,
    arrived_ms: u64,
    until_ms: u64,
}

struct PendingRead {
    origin: Origin,
    name: Rc<[u8]>,
    token: u64,
    arrived_ms: u64,
    index: Option<LogIndex>,
}

struct OrphanRelease {
    orphan: Orphan,
    at_ms: u64,
}

pub struct Shard {
    setup: ShardSetup,
    table: LockTable,
    out: Outputs,
    leader_state: LeaderState,
    has_space: bool,
    stopping: bool,
    reported_drained: bool,
    through: LogIndex,
    parked: VecDeque<Parked>,
    pending_reads: BTreeMap<u64, PendingRead>,
    last_read_id: u64,
    orphans: VecDeque<OrphanRelease>,
    /// For each open connection, maps outstanding request IDs to their owning shards.
    connections: BTreeMap<u32, BTreeMap<u64, u16>>,
    /// Grants delayed by [`NodeBug::SplitsHandoff`].
    held_back: Vec<Payload>,
}

impl Shard {
    #[must_use]
    pub fn new(setup: ShardSetup, now_ms: u64) -> Self {
        Self {
            table: setup.table(now_ms),
            setup,
            out: Outputs::default(),
            leader_state: LeaderState::Follower(None),
            has_space: true,
            stopping: false,
            reported_drained: false,
            through: LogIndex(0),
            parked: VecDeque::new(),
            pending_reads: BTreeMap::new(),
            last_read_id: 0,
            orphans: VecDeque::new(),
            connections: BTreeMap::new(),
            held_back: Vec::new(),
        }
    }

    #[must_use]
    pub fn table(&self) -> &LockTable {
        &self.table
    }

    /// When [`Shard::advance`] must next be called.
    #[must_use]
    pub fn next_deadline_ms(&self) -> Option<u64> {
        let parked = self.parked.iter().map(|parked| parked.until_ms).min();
        let read = self
            .pending_reads
            .values()
            .map(|read| read.arrived_ms + RELEASE_REPLY_MS)
            .min();
        let orphans = self.orphans.iter().map(|orphan| orphan.at_ms).min();
        [self.table.next_deadline_ms(), parked, read, orphans]
            .into_iter()
            .flatten()
            .min()
    }

    /// Fires the timers that are due.
    pub fn advance(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        self.table.advance(now_ms, &mut self.out);
        self.flush(effects);
        let (due, rest): (VecDeque<Parked>, VecDeque<Parked>) = std::mem::take(&mut self.parked)
            .into_iter()
            .partition(|parked| parked.until_ms <= now_ms);
        self.parked = rest;
        for parked in due {
            let refusal = if self.stopping {
                self.refusal()
            } else {
                Verdict::NoLeader
            };
            self.reply(parked.origin, refusal, effects);
        }
        let late = |read: &PendingRead| read.arrived_ms + RELEASE_REPLY_MS <= now_ms;
        let late: Vec<u64> = self
            .pending_reads
            .iter()
            .filter(|(_, read)| late(read))
            .map(|(&id, _)| id)
            .collect();
        for id in late {
            if let Some(read) = self.pending_reads.remove(&id) {
                self.reply(read.origin, Verdict::Indeterminate, effects);
            }
        }
        self.release_orphans(now_ms, effects);
    }

    pub fn handle(&mut self, now_ms: u64, message: ToShard, effects: &mut Vec<Effect>) {
        match message {
            ToShard::Connected(connection) => {
                self.connections.insert(connection, BTreeMap::new());
            }
            ToShard::Requested(connection, request) => {
                self.requested(now_ms, connection, request, effects);
            }
            ToShard::Closed(connection) => self.closed(now_ms, connection, effects),
            ToShard::OwnerRequest(origin, owner_request) => {
                self.handle_owner_request(now_ms, origin, owner_request, effects)
            }
            ToShard::OwnerReply {
                owner,
                origin,
                verdict,
            } => self.owner_reply(now_ms, owner, origin, verdict, effects),
            ToShard::SetMessage(message) => self.handle_set_message(now_ms, message, effects),
            ToShard::LeaderState(leader_state) => {
                self.set_leader_state(now_ms, leader_state, effects)
            }
            ToShard::DiskSpace(has_space) => self.has_space = has_space,
            ToShard::LeaderReady(slot) => {
                for &connection in self.connections.keys() {
                    effects.push(Effect::Reply(connection, Reply::Leader(slot)));
                }
            }
            ToShard::Committed { through, records } => {
                for record in records {
                    self.apply(now_ms, &record, effects);
                }
                self.through = through;
                self.finish_reads(now_ms, effects);
            }
            ToShard::Barrier(index) => {
                let reached = ToReplica::BarrierReached(self.setup.id, index, self.sum());
                effects.push(Effect::ToReplica(reached));
            }
            ToShard::Capture(index) => self.begin_capture(now_ms, index, effects),
            ToShard::Dropped(payload, outcome) => {
                let command = decode(&payload);
                let hash = key_hash(self.setup.key_seed, command.key());
                self.table
                    .dropped(now_ms, hash, command, outcome, &mut self.out);
                self.flush(effects);
            }
            ToShard::AssumeGranted(index, payload) => {
                let command = decode(&payload);
                let hash = key_hash(self.setup.key_seed, command.key());
                self.table
                    .apply(now_ms, index.0, hash, command, true, &mut self.out);
                self.flush(effects);
            }
            ToShard::Restore { index, locks } => self.restore(now_ms, index, &locks, effects),
            ToShard::ReadIndexReady(request, index) => {
                if let Some(read) = self.pending_reads.get_mut(&request) {
                    read.index = Some(index);
                }
                self.finish_reads(now_ms, effects);
            }
            ToShard::ReadIndexFailed(request) => {
                if let Some(read) = self.pending_reads.remove(&request) {
                    let refusal = self.refusal();
                    self.reply(read.origin, refusal, effects);
                }
            }
            ToShard::PeerRelease(peer, key, token) => {
                let origin = Origin {
                    shard: PEER,
                    connection: peer,
                    generation: 0,
                    request_id: token,
                };
                let request = Request::Release {
                    id: token,
                    token,
                    key,
                };
                self.admit(now_ms, origin, request, now_ms, effects);
            }
            ToShard::OrphanDone(token) => self.orphans.retain(|o| o.orphan.token != token),
            ToShard::Stop => {
                self.stopping = true;
                self.table.stop_acquires(now_ms, &mut self.out);
                self.flush(effects);
            }
        }
        if self.stopping && !self.reported_drained && self.table.is_quiet() {
            self.reported_drained = true;
            effects.push(Effect::ToReplica(ToReplica::Drained));
        }
    }

    fn handle_owner_request(
        &mut self,
        now_ms: u64,
        origin: Origin,
        owner_request: OwnerRequest,
        effects: &mut Vec<Effect>,
    ) {
        match owner_request {
            OwnerRequest::Request {
                request,
                arrived_ms,
            } => self.admit(now_ms, origin, request, arrived_ms, effects),
            OwnerRequest::Disconnect => {
                self.parked.retain(|parked| parked.origin != origin);
                self.pending_reads.retain(|_, read| read.origin != origin);
                self.table.disconnect(now_ms, origin);
            }
            OwnerRequest::Undelivered(grant) => {
                self.table.undelivered(now_ms, grant, &mut self.out);
                self.flush(effects);
            }
        }
    }

    fn admit(
        &mut self,
        now_ms: u64,
        origin: Origin,
        request: Request,
        arrived_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let acquire = request.acquires().is_some();
        match self.leader_state {
            LeaderState::Follower(_) => {
                let refusal = self.refusal();
                self.reply(origin, refusal, effects);
            }
            LeaderState::Ready(_) if acquire && !self.has_space => {
                self.reply(origin, Verdict::Busy, effects);
            }
            LeaderState::Ready(_) if !(self.stopping && acquire) => {
                self.serve(now_ms, origin, request, arrived_ms, effects);
            }
            LeaderState::Elected | LeaderState::Ready(_) => {
                if self.parked.len() >= PARKED_MAX {
                    return self.reply(origin, Verdict::NoLeader, effects);
                }
                self.parked.push_back(Parked {
                    origin,
                    request,
                    arrived_ms,
                    until_ms: arrived_ms + PARK_TIMEOUT_MS,
                });
            }
        }
    }

    fn serve(
        &mut self,
        now_ms: u64,
        origin: Origin,
        request: Request,
        arrived_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if let LeaderState::Ready(term) = self.leader_state {
            effects.push(Effect::Observation(Observation::ReachedTable {
                origin,
                term,
                request: request.clone(),
            }));
        }
        match request {
            Request::Acquire {
                wait_s,
                lease_s,
                key,
                ..
            } => {
                let hash = key_hash(self.setup.key_seed, &key);
                self.table.acquire(
                    now_ms,
                    origin,
                    arrived_ms,
                    hash,
                    &key,
                    wait_s,
                    lease_s,
                    &mut self.out,
                );
                self.flush(effects);
            }
            Request::AcquireSet {
                wait_s,
                lease_s,
                keys,
                ..
            } => {
                let (keys, out) = (set_of(&keys), &mut self.out);
                self.table
                    .acquire_set(now_ms, origin, arrived_ms, keys, wait_s, lease_s, out);
                self.flush(effects);
            }
            // A token above the applied index may come from a newer leader, so do a ReadIndex
            // before replying `NotFound`.
            Request::Release {
                token, key: name, ..
            }
            | Request::ReleaseSet {
                token, keys: name, ..
            } if LogIndex(token) > self.through
                && self.setup.bug != Some(NodeBug::NotFoundUnapplied) =>
            {
                self.last_read_id += 1;
                let read = PendingRead {
                    origin,
                    name,
                    token,
                    arrived_ms,
                    index: None,
                };
                self.pending_reads.insert(self.last_read_id, read);
                let read_index = ToReplica::ReadIndex(self.setup.id, self.last_read_id);
                effects.push(Effect::ToReplica(read_index));
            }
            Request::Release {
                token, key: name, ..
            }
            | Request::ReleaseSet {
                token, keys: name, ..
            } => self.release(now_ms, origin, arrived_ms, &name, token, effects),
        }
    }

    fn release(
        &mut self,
        now_ms: u64,
        origin: Origin,
        arrived_ms: u64,
        name: &[u8],
        token: u64,
        effects: &mut Vec<Effect>,
    ) {
        let (table, out) = (&mut self.table, &mut self.out);
        if let Some(keys) = KeySet::parse(name) {
            table.release_set(now_ms, origin, arrived_ms, keys, token, out);
            return self.flush(effects);
        }
        let hash = key_hash(self.setup.key_seed, name);
        if origin.shard >= OWN_ORPHAN {
            // Releases that nodes issue themselves identify a key set by its first key alone,
            // unlike releases from clients.
            table.release_grant(now_ms, origin, arrived_ms, hash, name, token, out);
        } else {
            table.release(now_ms, origin, arrived_ms, hash, name, token, out);
        }
        self.flush(effects);
    }

    fn handle_set_message(&mut self, now_ms: u64, message: SetMessage, effects: &mut Vec<Effect>) {
        if let (
            SetMessage::Reserve {
                reservation,
                key,
                try_once,
            },
            LeaderState::Ready(term),
        ) = (&message, self.leader_state)
        {
            effects.push(Effect::Observation(Observation::ReserveRequested {
                reservation: *reservation,
                key: Rc::from(&**key),
                term,
                waits: !try_once,
            }));
        }
        self.table
            .handle_set_message(now_ms, message, &mut self.out);
        self.flush(effects);
    }

    fn finish_reads(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let through = self.through;
        let ready = |read: &PendingRead| read.index.is_some_and(|index| index <= through);
        let ready: Vec<u64> = self
            .pending_reads
            .iter()
            .filter(|(_, read)| ready(read))
            .map(|(&id, _)| id)
            .collect();
        for id in ready {
            let Some(read) = self.pending_reads.remove(&id) else {
                continue;
            };
            if matches!(self.leader_state, LeaderState::Ready(_)) {
                self.release(
                    now_ms,
                    read.origin,
                    read.arrived_ms,
                    &read.name,
                    read.token,
                    effects,
                );
            } else {
                let refusal = self.refusal();
                self.reply(read.origin, refusal, effects);
            }
        }
    }

    fn set_leader_state(
        &mut self,
        now_ms: u64,
        leader_state: LeaderState,
        effects: &mut Vec<Effect>,
    ) {
        self.leader_state = leader_state;
        if let LeaderState::Ready(_) = leader_state {
            if self.setup.bug == Some(NodeBug::LeaseRestarted) {
                self.restart_leases(now_ms);
            }
            self.table.set_ready(now_ms);
            for parked in std::mem::take(&mut self.parked) {
                let Parked {
                    origin,
                    request,
                    arrived_ms,
                    ..
                } = parked;
                self.admit(now_ms, origin, request, arrived_ms, effects);
            }
            return self.release_orphans(now_ms, effects);
        }
        self.table.step_down(now_ms, &mut self.out);
        self.flush(effects);
        let refusal = self.refusal();
        for read in std::mem::take(&mut self.pending_reads).into_values() {
            self.reply(read.origin, refusal, effects);
        }
        if let LeaderState::Follower(_) = leader_state {
            for parked in std::mem::take(&mut self.parked) {
                self.reply(parked.origin, refusal, effects);
            }
        }
    }

    /// Releases locks whose grant could not be delivered, retrying periodically. A follower
    /// forwards these releases to the leader.
    fn release_orphans(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let ready = matches!(self.leader_state, LeaderState::Ready(_));
        let mut own = Vec::new();
        for release in &mut self.orphans {
            if release.at_ms > now_ms {
                continue;
            }
            release.at_ms = now_ms + ORPHAN_RETRY_MS;
            let (key, token) = (Rc::from(&*release.orphan.key), release.orphan.token);
            if ready {
                own.push((key, token));
            } else {
                effects.push(Effect::ToReplica(ToReplica::Orphan(key, token)));
            }
        }
        for (key, token) in own {
            let origin = Origin {
                shard: OWN_ORPHAN,
                connection: 0,
                generation: now_ms as u32,
                request_id: token,
            };
            self.release(now_ms, origin, now_ms, &key, token, effects);
        }
    }

    /// The reply to send when this node cannot serve a request.
    fn refusal(&self) -> Verdict {
        match self.leader_state {
            LeaderState::Follower(Some(slot)) => Verdict::Moved(Some(slot)),
            _ => Verdict::NoLeader,
        }
    }

    /// Converts the lock table's outputs into effects.
    fn flush(&mut self, effects: &mut Vec<Effect>) {
        let mut out = std::mem::take(&mut self.out);
        for (to, message) in out.set_messages.drain(..) {
            if let SetMessage::Reserved { reservation } = message {
                let applied = self.table.applied_index();
                effects.push(Effect::Observation(Observation::Reserved {
                    reservation,
                    applied,
                }));
            }
            effects.push(Effect::ToShard(to, ToShard::SetMessage(message)));
        }
        for (origin, reply) in out.replies.drain(..) {
            if let LockReply::Acquired { token, .. } = reply {
                effects.push(Effect::Observation(Observation::GrantAcknowledged(token)));
            }
            let verdict = match reply {
                LockReply::Acquired { token, grant } => Verdict::Acquired { token, grant },
                LockReply::Released => Verdict::Released,
                LockReply::NotFound => Verdict::NotFound,
                LockReply::TimedOut => Verdict::TimedOut,
                LockReply::Busy => Verdict::Busy,
                LockReply::Indeterminate => Verdict::Indeterminate,
                LockReply::GroupMismatch => Verdict::GroupMismatch,
                LockReply::NotActive => match self.refusal() {
                    Verdict::NoLeader => Verdict::Moved(None),
                    refusal => refusal,
                },
            };
            self.reply(origin, verdict, effects);
        }
        if self.setup.bug != Some(NodeBug::OrphansForgotten) {
            for orphan in out.orphans.drain(..) {
                if self.orphans.len() < ORPHANS_MAX {
                    self.orphans.push_back(OrphanRelease { orphan, at_ms: 0 });
                }
            }
        }
        if !out.proposals.is_empty() {
            let LeaderState::Ready(term) = self.leader_state else {
                panic!("the lock table proposed a command, but the node is not a ready leader");
            };
            let mut units: Vec<Vec<Payload>> = Vec::new();
            for unit in out.proposals.units() {
                let payloads: Vec<Payload> = unit.payloads().map(Payload::from).collect();
                effects.push(Effect::Observation(Observation::Proposed(
                    term,
                    payloads[0].clone(),
                )));
                units.push(payloads);
            }
            if self.setup.bug == Some(NodeBug::SplitsHandoff) {
                let seconds = units.iter_mut().filter_map(|unit| unit.drain(1..).next());
                let seconds: Vec<Payload> = seconds.collect();
                units.extend(
                    std::mem::take(&mut self.held_back)
                        .into_iter()
                        .map(|p| vec![p]),
                );
                self.held_back = seconds;
            }
            let proposals = ToReplica::Proposals(self.setup.id, term, units);
            effects.push(Effect::ToReplica(proposals));
        }
        out.clear();
        self.out = out;
    }

    fn reply(&mut self, origin: Origin, verdict: Verdict, effects: &mut Vec<Effect>) {
        let done = matches!(
            verdict,
            Verdict::Released | Verdict::NotFound | Verdict::GroupMismatch
        );
        match origin.shard {
            PEER => {
                if done {
                    let released = ToReplica::PeerReleased(origin.connection, origin.request_id);
                    effects.push(Effect::ToReplica(released));
                }
            }
            OWN_ORPHAN => {
                if done {
                    self.orphans.retain(|o| o.orphan.token != origin.request_id);
                }
            }
            shard => {
                let owner_reply = ToShard::OwnerReply {
                    owner: self.setup.id,
                    origin,
                    verdict,
                };
                effects.push(Effect::ToShard(shard, owner_reply));
            }
        }
    }
}

fn set_of(encoded: &[u8]) -> KeySet<'_> {
    match KeySet::parse(encoded) {
        Some(keys) => keys,
        None => panic!("a client sent an invalid key set"),
    }
}

fn decode(payload: &[u8]) -> Command<'_> {
    match Command::decode(payload) {
        Ok(command) => command,
        Err(error) => panic!("cannot decode a command: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use ticketing_raftlog::Term;

    use super::*;
    use crate::node::messages::Record;

    fn shard() -> Shard {
        let setup = ShardSetup {
            id: 0,
            shards: 1,
            key_seed: 1,
            limits: TableLimits::default(),
            bug: None,
            #[cfg(feature = "bugs")]
            table_bug: None,
        };
        Shard::new(setup, 0)
    }

    fn acquire(id: u64) -> ToShard {
        let request = Request::Acquire {
            id,
            wait_s: 5,
            lease_s: 5,
            key: Rc::from(&b"k"[..]),
        };
        ToShard::Requested(1, request)
    }

    fn replies(effects: &[Effect]) -> Vec<Verdict> {
        let verdict = |effect: &Effect| match effect {
            Effect::ToShard(_, ToShard::OwnerReply { verdict, .. }) => Some(*verdict),
            _ => None,
        };
        effects.iter().filter_map(verdict).collect()
    }

    #[test]
    fn parked_request_times_out() {
        let (mut shard, mut effects) = (shard(), Vec::new());
        shard.handle(0, ToShard::Connected(1), &mut effects);
        shard.handle(0, acquire(1), &mut effects);
        assert_eq!(replies(&effects), [Verdict::NoLeader]);
        effects.clear();
        shard.handle(0, ToShard::LeaderState(LeaderState::Elected), &mut effects);
        shard.handle(1, acquire(2), &mut effects);
        assert_eq!(shard.next_deadline_ms(), Some(1 + PARK_TIMEOUT_MS));
        shard.advance(PARK_TIMEOUT_MS, &mut effects);
        assert!(replies(&effects).is_empty());
        shard.advance(PARK_TIMEOUT_MS + 1, &mut effects);
        assert_eq!(replies(&effects), [Verdict::NoLeader]);
    }

    #[test]
    fn releases_orphan_committed_after_step_down() {
        let (mut shard, mut effects) = (shard(), Vec::new());
        shard.handle(0, ToShard::Connected(1), &mut effects);
        shard.handle(
            0,
            ToShard::LeaderState(LeaderState::Ready(Term(1))),
            &mut effects,
        );
        shard.handle(0, acquire(1), &mut effects);
        let proposed = effects.iter().find_map(|effect| match effect {
            Effect::ToReplica(ToReplica::Proposals(_, _, units)) => Some(units[0][0].clone()),
            _ => None,
        });
        let payload = proposed.expect("acquiring a free key should propose a Grant");
        effects.clear();
        shard.handle(
            1,
            ToShard::LeaderState(LeaderState::Follower(Some(2))),
            &mut effects,
        );
        assert!(replies(&effects).is_empty());
        // The Grant commits after the client disconnects, so the new leader must release it.
        shard.handle(2, ToShard::Closed(1), &mut effects);
        let record = Record {
            index: LogIndex(9),
            payload,
            own: true,
        };
        let committed = ToShard::Committed {
            through: LogIndex(9),
            records: vec![record],
        };
        shard.handle(3, committed, &mut effects);
        shard.advance(3, &mut effects);
        let owner_request =
            |effect: &Effect| matches!(effect, Effect::ToReplica(ToReplica::Orphan(_, 9)));
        assert!(replies(&effects).is_empty() && effects.iter().any(owner_request));
    }
}
