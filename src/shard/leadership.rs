//! Serves, redirects or holds back (parks) requests, depending on the node's leadership state
//! (`docs/internals/raft.md`).

use std::collections::{BTreeMap, VecDeque};

use ticketing_protocol::reply::{ErrorCode, Reply};
use ticketing_raftlog::{NodeId, Term};

use crate::channels::messages::{Lead, ToConsensus};
use crate::limits::{ORPHAN_RETRY_MS, ORPHANS_MOST, PARKED_MOST, PARKED_MS};
use crate::locks::limits::RELEASE_ANSWER_MS;
use crate::locks::{Answer, Command, Fate, KeySet, Origin, Orphan};

use super::state::{ConnectionRef, Shard};

/// The `Origin::shard` of releases requested by a peer.
const PEER: u16 = u16::MAX;
/// The `Origin::shard` of releases of this node's orphaned grants.
const OWN_ORPHAN: u16 = u16::MAX - 1;
/// The `Origin::shard` of forced releases.
pub(super) const OPERATOR: u16 = u16::MAX - 2;

/// A lock operation without its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    Acquire { wait_s: u8, lease_s: u8 },
    AcquireSet { wait_s: u8, lease_s: u8 },
    Release { token: u64 },
    ReleaseSet { token: u64 },
}

impl Asked {
    fn is_acquire(self) -> bool {
        matches!(self, Self::Acquire { .. } | Self::AcquireSet { .. })
    }

    /// If true, the accompanying key bytes are an encoded key set.
    pub(super) fn is_of_set(self) -> bool {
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
    asked: Asked,
}

/// A release waiting for ReadIndex.
#[derive(Debug)]
struct Confirming {
    origin: Origin,
    arrived_ms: u64,
    key_hash: u64,
    key: Box<[u8]>,
    asked: Asked,
}

#[derive(Debug)]
struct Asking {
    orphan: Orphan,
    at_ms: u64,
}

/// The leadership state, and the requests that depend on it.
#[derive(Debug)]
pub(super) struct Leadership {
    lead: Lead,
    is_cluster: bool,
    // Requests held back until this node is ready or its successor is known.
    parked: VecDeque<Request>,
    confirming: BTreeMap<u64, Confirming>,
    confirms: u64,
    orphans: VecDeque<Asking>,
    // Peers that requested releases, indexed by `Origin::connection`.
    peers: Vec<NodeId>,
}

impl Leadership {
    pub(super) fn new(is_cluster: bool) -> Self {
        Self {
            lead: Lead::Follows(None),
            is_cluster,
            parked: VecDeque::new(),
            confirming: BTreeMap::new(),
            confirms: 0,
            orphans: VecDeque::new(),
            peers: Vec::new(),
        }
    }

    /// The current term, if this node is the leader and ready.
    pub(super) fn term(&self) -> Option<Term> {
        match self.lead {
            Lead::Ready(term) => Some(term),
            Lead::Follows(_) | Lead::Elected => None,
        }
    }

    /// The redirect or error for a request that this node cannot serve.
    pub(super) fn refusal(&self, request_id: u64, stopping: bool) -> Reply {
        let code = match self.lead {
            Lead::Follows(Some(slot)) => return Reply::Moved { request_id, slot },
            _ if !self.is_cluster => ErrorCode::NotActive,
            Lead::Ready(_) if stopping => ErrorCode::NotActive,
            _ => ErrorCode::NoLeader,
        };
        Reply::Error { request_id, code }
    }

    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        let parked = self.parked.front().map(|p| p.arrived_ms + PARKED_MS);
        let confirming = self.confirming.values().next();
        let confirming = confirming.map(|c| c.arrived_ms + RELEASE_ANSWER_MS);
        let orphans = self.orphans.iter().map(|asking| asking.at_ms).min();
        [parked, confirming, orphans].into_iter().flatten().min()
    }
}

impl Shard {
    /// Handles a request for a key that this shard owns.
    pub(super) fn ask(
        &mut self,
        now_ms: u64,
        origin: Origin,
        arrived_ms: u64,
        (key_hash, key): (u64, &[u8]),
        asked: Asked,
    ) {
        match self.leadership.lead {
            Lead::Follows(_) if self.leadership.is_cluster && !self.awaits_next() => {
                self.outputs.answers.push((origin, Answer::NotActive));
            }
            Lead::Ready(_) | Lead::Follows(_) if !self.leaves_to_next(asked) => {
                self.serve(now_ms, origin, arrived_ms, (key_hash, key), asked);
            }
            _ => self.park(origin, arrived_ms, (key_hash, key), asked),
        }
    }

    /// Whether a leader that is shutting down holds this request back: always for acquires, and
    /// during a transfer for releases. Proposing them could end in Indeterminate instead of a
    /// redirect.
    fn leaves_to_next(&self, asked: Asked) -> bool {
        let stops = match asked.is_acquire() {
            true => self.stop.asked(),
            false => self.stop.hands_over() || self.awaits_next(),
        };
        self.leadership.is_cluster && stops
    }

    /// Whether this node has stepped down for shutdown but cannot redirect clients yet, because the
    /// new leader is unknown.
    fn awaits_next(&self) -> bool {
        self.leadership.is_cluster
            && self.stop.asked()
            && self.leadership.lead == Lead::Follows(None)
    }

    /// Holds a request back until this node is ready or its successor is known.
    fn park(
        &mut self,
        origin: Origin,
        arrived_ms: u64,
        (key_hash, key): (u64, &[u8]),
        asked: Asked,
    ) {
        if self.leadership.parked.len() >= PARKED_MOST || self.stop.refuses() {
            return self.outputs.answers.push((origin, Answer::NotActive));
        }
        self.leadership.parked.push_back(Request {
            origin,
            arrived_ms,
            key_hash,
            key: key.into(),
            asked,
        });
    }

    pub(super) fn ask_parked(&mut self, now_ms: u64) {
        for request in std::mem::take(&mut self.leadership.parked) {
            let key = (request.key_hash, &*request.key);
            self.ask(
                now_ms,
                request.origin,
                request.arrived_ms,
                key,
                request.asked,
            );
        }
    }

    /// Replies to all parked requests with a redirect or an error.
    pub(super) fn refuse_parked(&mut self) {
        for request in self.leadership.parked.drain(..) {
            self.outputs
                .answers
                .push((request.origin, Answer::NotActive));
        }
    }

    fn serve(
        &mut self,
        now_ms: u64,
        origin: Origin,
        arrived_ms: u64,
        (key_hash, key): (u64, &[u8]),
        asked: Asked,
    ) {
        let out = &mut self.outputs;
        match asked {
            Asked::Acquire { wait_s, lease_s } => self.table.acquire(
                now_ms, origin, arrived_ms, key_hash, key, wait_s, lease_s, out,
            ),
            Asked::AcquireSet { wait_s, lease_s } => {
                let keys = keys_of(key);
                self.table
                    .acquire_set(now_ms, origin, arrived_ms, keys, wait_s, lease_s, out);
            }
            // A newer leader may have issued this token. Run ReadIndex before declaring it not
            // current.
            Asked::Release { token } | Asked::ReleaseSet { token }
                if self.leadership.is_cluster && token > self.table.applied_index() =>
            {
                let leadership = &mut self.leadership;
                leadership.confirms += 1;
                let request = leadership.confirms;
                let confirming = Confirming {
                    origin,
                    arrived_ms,
                    key_hash,
                    key: key.into(),
                    asked,
                };
                leadership.confirming.insert(request, confirming);
                let shard = self.setup.id;
                self.tell_consensus(ToConsensus::Confirm { shard, request });
            }
            Asked::Release { .. } | Asked::ReleaseSet { .. } => {
                self.release(now_ms, origin, arrived_ms, (key_hash, key), asked);
            }
        }
    }

    fn release(
        &mut self,
        now_ms: u64,
        origin: Origin,
        arrived_ms: u64,
        (key_hash, key): (u64, &[u8]),
        asked: Asked,
    ) {
        let out = &mut self.outputs;
        let table = &mut self.table;
        match asked {
            // Peer and admin releases identify a key set by its first key.
            Asked::Release { token } if origin.shard >= OPERATOR => {
                table.release_grant(now_ms, origin, arrived_ms, key_hash, key, token, out);
            }
            Asked::Release { token } => {
                table.release(now_ms, origin, arrived_ms, key_hash, key, token, out);
            }
            Asked::ReleaseSet { token } => {
                table.release_set(now_ms, origin, arrived_ms, keys_of(key), token, out);
            }
            Asked::Acquire { .. } | Asked::AcquireSet { .. } => {
                unreachable!("only releases wait for ReadIndex")
            }
        }
    }

    /// Handles a change of the leadership state.
    pub(super) fn lead(&mut self, now_ms: u64, lead: Lead) {
        // Proposals not yet sent to the replica belong to the old term and will never be appended.
        let unsent = std::mem::take(&mut self.outputs.proposals);
        self.proposing_since_us = None;
        self.leadership.lead = lead;
        if let Lead::Ready(_) = lead {
            debug_assert!(unsent.is_empty(), "proposed before the leader was ready");
            self.table.set_ready(now_ms);
            if self.stop.asked() {
                self.table.stop_acquires(now_ms, &mut self.outputs);
            }
            self.ask_parked(now_ms);
            return self.ask_for_orphans(now_ms);
        }
        self.table.step_down(now_ms, &mut self.outputs);
        for unit in unsent.units() {
            for command in unit.payloads() {
                self.dropped(now_ms, command, Fate::Dropped);
            }
        }
        for c in std::mem::take(&mut self.leadership.confirming).into_values() {
            self.park(c.origin, c.arrived_ms, (c.key_hash, &c.key), c.asked);
        }
        if matches!(lead, Lead::Follows(_)) && !self.awaits_next() {
            self.refuse_parked();
        }
    }

    /// Reports to the table that one of its proposals will never be applied here.
    pub(super) fn dropped(&mut self, now_ms: u64, command: &[u8], fate: Fate) {
        let Ok(command) = Command::decode(command) else {
            unreachable!("a locally encoded command failed to decode");
        };
        let hash = crate::locks::key_hash(self.setup.key_seed, command.key());
        let out = &mut self.outputs;
        self.table.dropped(now_ms, hash, command, fate, out);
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
            self.setup.signals.port_open()
        } else {
            self.leadership.term().is_some()
        }
    }

    /// Resumes a release after its ReadIndex round.
    pub(super) fn confirmed(&mut self, now_ms: u64, request: u64, leads: bool) {
        let Some(c) = self.leadership.confirming.remove(&request) else {
            return;
        };
        if leads && self.leadership.term().is_some() {
            let key = (c.key_hash, &*c.key);
            match self.leaves_to_next(c.asked) {
                true => self.park(c.origin, c.arrived_ms, key, c.asked),
                false => self.release(now_ms, c.origin, c.arrived_ms, key, c.asked),
            }
        } else {
            self.outputs.answers.push((c.origin, Answer::NotActive));
        }
    }

    /// Disconnects all clients while this node may have been replaced, so that they reconnect to
    /// the replacement.
    fn keep_shut(&mut self) {
        if self.leadership.is_cluster && self.setup.signals.shut() {
            for (_, connection) in &mut self.connections {
                if !connection.closing {
                    connection.close();
                }
            }
        }
    }

    /// Times out parked requests and ReadIndex waits, and retries orphan releases.
    pub(super) fn pump_leadership(&mut self, now_ms: u64) {
        self.keep_shut();
        for orphan in self.outputs.orphans.drain(..) {
            // Orphaned grants beyond this limit are left to expire.
            if self.leadership.orphans.len() < ORPHANS_MOST {
                self.leadership
                    .orphans
                    .push_back(Asking { orphan, at_ms: 0 });
            }
        }
        while let Some(first) = self.leadership.parked.front()
            && first.arrived_ms + PARKED_MS <= now_ms
        {
            self.outputs.answers.push((first.origin, Answer::NotActive));
            self.leadership.parked.pop_front();
        }
        while let Some(first) = self.leadership.confirming.first_entry()
            && first.get().arrived_ms + RELEASE_ANSWER_MS <= now_ms
        {
            let late = first.remove();
            self.outputs
                .answers
                .push((late.origin, Answer::Indeterminate));
        }
        self.ask_for_orphans(now_ms);
    }

    /// Sends due orphan releases to the leader, or executes them locally if this node was
    /// re-elected.
    fn ask_for_orphans(&mut self, now_ms: u64) {
        let serves = self.leadership.term().is_some();
        let mut due = Vec::new();
        for asking in &mut self.leadership.orphans {
            if asking.at_ms <= now_ms {
                asking.at_ms = now_ms + ORPHAN_RETRY_MS;
                due.push(asking.orphan.clone());
            }
        }
        for Orphan { key, token } in due {
            if !serves {
                self.tell_consensus(ToConsensus::Orphan { key, token });
                continue;
            }
            let hash = crate::locks::key_hash(self.setup.key_seed, &key);
            let origin = foreign(OWN_ORPHAN, 0, now_ms as u32, token);
            let asked = Asked::Release { token };
            self.release(now_ms, origin, now_ms, (hash, &key), asked);
        }
    }

    /// Releases an orphaned grant on behalf of a former leader.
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
            "a peer release uses the token as its request ID"
        );
        let known = self.leadership.peers.iter().position(|p| *p == peer);
        let number = known.unwrap_or_else(|| {
            self.leadership.peers.push(peer);
            self.leadership.peers.len() - 1
        });
        let origin = foreign(PEER, number as u32, 0, token);
        let hash = crate::locks::key_hash(self.setup.key_seed, key);
        self.ask(
            now_ms,
            origin,
            now_ms,
            (hash, key),
            Asked::Release { token },
        );
    }

    /// Stops retrying an orphaned grant that is no longer held.
    pub(super) fn orphan_done(&mut self, token: u64) {
        self.leadership.orphans.retain(|a| a.orphan.token != token);
    }

    /// Handles the reply to a peer, orphan or admin release. Returns `false` for a client's
    /// request.
    pub(super) fn answer_is_foreign(&mut self, origin: Origin, answer: Answer) -> bool {
        let done = matches!(
            answer,
            Answer::Released | Answer::NotFound | Answer::GroupMismatch
        );
        let (token, from) = (origin.request_id, origin.connection as usize);
        match origin.shard {
            PEER if done => {
                let peer = self.leadership.peers[from];
                let number = token;
                self.tell_consensus(ToConsensus::PeerReleased { peer, number });
            }
            OWN_ORPHAN if done => self.orphan_done(token),
            PEER | OWN_ORPHAN => {}
            OPERATOR => self.tell_taken_back(origin, answer),
            _ => return false,
        }
        true
    }

    /// Cancels a request whose client has disconnected.
    pub(super) fn forget_request(&mut self, now_ms: u64, origin: Origin) {
        self.table.disconnect(now_ms, origin);
        self.leadership.parked.retain(|p| p.origin != origin);
        self.leadership.confirming.retain(|_, c| c.origin != origin);
    }
}

fn keys_of(encoded: &[u8]) -> KeySet<'_> {
    match KeySet::parse(encoded) {
        Some(keys) => keys,
        None => unreachable!("key sets are validated on arrival"),
    }
}

pub(super) fn foreign(shard: u16, connection: u32, generation: u32, request_id: u64) -> Origin {
    Origin {
        shard,
        connection,
        generation,
        request_id,
    }
}
