//! One node's lock tables, with message delivery, commits, time and leadership under the test's
//! control.

use std::collections::{BTreeMap, VecDeque};

use ticketing_core::locks::{
    Command, ConnectionId, Dismissal, GrantRef, GrantToRelease, LockReply, LockTable, MaxHolders,
    Origin, Orphan, Outputs, ProposalOutcome, Proposer, Scope, Sequence, SetMessage, Sharding,
    Sharing, TableLimits, Waiter, key_hash, shard_of,
};

use crate::{attempt, key_set};

const SEED: u64 = 9;

/// A message from the replica to a shard.
#[derive(Debug)]
enum FromReplica {
    Apply(u64, Vec<u8>),
    Dropped(Vec<u8>, ProposalOutcome),
    Ready,
    SteppedDown { planned: bool },
}

/// A client request and its reply.
#[derive(Clone, Debug)]
pub struct Request {
    pub keys: Vec<String>,
    pub is_acquire: bool,
    pub reply: Option<LockReply>,
    pub is_gone: bool,
    /// From the Queued reply.
    pub sequence: Option<Sequence>,
}

impl Request {
    pub fn is_set(&self) -> bool {
        self.keys.len() > 1
    }
}

pub struct Node {
    pub tables: Vec<LockTable>,
    pub now_ms: u64,
    pub requests: BTreeMap<u64, Request>,
    /// The holders of each key according to the committed log.
    pub held: BTreeMap<(String, u64), MaxHolders>,
    /// The ID of the named credential of every acquire, or 0.
    pub credential: u32,
    /// Used up by the next acquire.
    pub sharing: Sharing,
    /// Used up by the next release.
    pub dismissal: Option<Dismissal>,
    /// How many keys were already held when a grant of them committed.
    pub rejected: usize,
    pub orphans: Vec<Orphan>,
    pub grants: BTreeMap<u64, (u16, GrantRef)>,
    channels: BTreeMap<(u16, u16), VecDeque<SetMessage>>,
    from_replica: Vec<VecDeque<FromReplica>>,
    /// Uncommitted proposals of the current term.
    proposed: VecDeque<Vec<u8>>,
    /// Proposals of an earlier term whose outcome is undecided.
    open: VecDeque<Vec<u8>>,
    /// The current term; odd terms are those this node leads. `terms` is the term each shard knows.
    term: u64,
    terms: Vec<u64>,
    out: Outputs,
    next_index: u64,
}

impl Node {
    /// A leader with all shards ready.
    pub fn serving(shards: usize, limits: &TableLimits) -> Self {
        let table = |shard| {
            crate::checked_table(limits.clone()).of(Sharding {
                shard,
                shards,
                key_seed: SEED,
            })
        };
        let mut node = Self {
            tables: (0..shards as u16).map(table).collect(),
            now_ms: 0,
            requests: BTreeMap::new(),
            held: BTreeMap::new(),
            rejected: 0,
            credential: 0,
            sharing: Sharing::default(),
            dismissal: None,
            orphans: Vec::new(),
            grants: BTreeMap::new(),
            channels: BTreeMap::new(),
            from_replica: (0..shards).map(|_| VecDeque::new()).collect(),
            proposed: VecDeque::new(),
            open: VecDeque::new(),
            term: 0,
            terms: vec![0; shards],
            out: Outputs::default(),
            next_index: 100,
        };
        node.lead();
        node.settle();
        // Advance the clock past the first seconds of leadership, when wait timeouts are shortened.
        node.now_ms = 100_000;
        node
    }

    pub fn shard_of_key(&self, key: &str) -> u16 {
        shard_of(key_hash(SEED, key.as_bytes()), self.tables.len())
    }

    /// Finds a key with the given prefix that `shard` owns.
    pub fn key_of(&self, letters: &str, shard: u16) -> String {
        let mut keys = (0..).map(|number| format!("{letters}{number}"));
        keys.find(|key| self.shard_of_key(key) == shard)
            .expect("some key should hash to the shard")
    }

    pub fn token_of(&self, key: &str) -> Option<u64> {
        let table = &self.tables[usize::from(self.shard_of_key(key))];
        let hash = key_hash(SEED, key.as_bytes());
        table.lock(self.now_ms, hash, key.as_bytes())?.token
    }

    pub fn waiters_of(&self, key: &str) -> Option<usize> {
        let table = &self.tables[usize::from(self.shard_of_key(key))];
        let hash = key_hash(SEED, key.as_bytes());
        Some(table.lock(self.now_ms, hash, key.as_bytes())?.waiters)
    }

    /// Acquires a key or key set, and returns the request ID.
    pub fn acquire<S: AsRef<str>>(
        &mut self,
        keys: &[S],
        waiter: impl Into<Waiter>,
        lease_s: u8,
    ) -> u64 {
        let id = self.register(keys, true);
        let shard = self.shard_of_key(keys[0].as_ref());
        let (now_ms, origin) = (self.now_ms, self.origin(id));
        let table = &mut self.tables[usize::from(shard)];
        let (hash, key, scope) = target(keys);
        let mut request =
            crate::acquire(origin, now_ms, hash, &key, waiter, lease_s).with_scope(scope);
        request.sharing = std::mem::take(&mut self.sharing);
        table.execute(now_ms, &request, &mut self.out);
        self.drain(shard);
        id
    }

    /// Sends an extended acquire with a lease of 2 s, and returns the request ID.
    pub fn attempt<S: AsRef<str>>(
        &mut self,
        keys: &[S],
        (owner, number): (u64, u32),
        sequence: Option<Sequence>,
        wait_ms: u32,
    ) -> u64 {
        self.acquire(
            keys,
            Waiter::Owned {
                attempt: attempt(owner, number),
                sequence,
                wait_ms,
            },
            2,
        )
    }

    /// Whether admission would find the owner of this attempt waiting, and whether it would know it at all.
    pub fn recognizes(&self, keys: &[String], (owner, number): (u64, u32)) -> (bool, bool) {
        let waiter = Waiter::Owned {
            attempt: attempt(owner, number),
            sequence: None,
            wait_ms: 0,
        };
        let (hash, key, scope) = target(keys);
        let mut request =
            crate::acquire(self.origin(0), 0, hash, &key, waiter, 2).with_scope(scope);
        request.sharing = self.sharing;
        let table = &self.tables[usize::from(self.shard_of_key(&keys[0]))];
        (table.is_waiting(&request), table.knows_owner(&request))
    }

    fn origin(&self, id: u64) -> Origin {
        let connection = ConnectionId {
            credential: self.credential,
            ..ConnectionId::default()
        };
        connection.origin(3, id)
    }

    pub fn cancel(&mut self, key: &str, owner: u64) -> GrantToRelease {
        let (shard, key, owner) = (
            self.shard_of_key(key),
            key.as_bytes(),
            attempt(owner, 1).owner,
        );
        let remaining = self.tables[usize::from(shard)].cancel(
            self.now_ms,
            owner,
            key_hash(SEED, key),
            key,
            &mut self.out,
        );
        self.drain(shard);
        remaining
    }

    pub fn end_grace(&mut self, shard: u16) {
        self.tables[usize::from(shard)].end_grace(&mut self.out);
        self.drain(shard);
    }

    /// Releases a key or key set, and returns the request ID.
    pub fn release<S: AsRef<str>>(&mut self, keys: &[S], token: u64) -> u64 {
        let id = self.register(keys, false);
        let shard = self.shard_of_key(keys[0].as_ref());
        let (now_ms, origin) = (self.now_ms, crate::origin(id));
        let table = &mut self.tables[usize::from(shard)];
        let (hash, key, scope) = target(keys);
        let mut request = crate::release(origin, now_ms, hash, &key, token).with_scope(scope);
        request.dismissal = self.dismissal.take().map(Box::new);
        table.execute(now_ms, &request, &mut self.out);
        self.drain(shard);
        id
    }

    fn register<S: AsRef<str>>(&mut self, keys: &[S], is_acquire: bool) -> u64 {
        let id = self.requests.len() as u64 + 1;
        let request = Request {
            keys: keys.iter().map(|key| key.as_ref().to_owned()).collect(),
            is_acquire,
            reply: None,
            is_gone: false,
            sequence: None,
        };
        self.requests.insert(id, request);
        id
    }

    /// Disconnects the request's client.
    pub fn gone(&mut self, id: u64) {
        let request = self.requests.get_mut(&id).expect("a known request");
        request.is_gone = true;
        let shard = shard_of(
            key_hash(SEED, request.keys[0].as_bytes()),
            self.tables.len(),
        );
        let origin = self.origin(id);
        self.tables[usize::from(shard)].disconnect(self.now_ms, origin);
        self.advance(shard);
    }

    /// Reports that the request's grant could not be delivered.
    pub fn undelivered(&mut self, id: u64) {
        let (shard, grant) = self.grants[&id];
        self.tables[usize::from(shard)].undelivered(self.now_ms, grant, &mut self.out);
        self.drain(shard);
    }

    /// Releases the grants that never reached their clients, as this node would if re-elected.
    pub fn release_orphans(&mut self) {
        for orphan in std::mem::take(&mut self.orphans) {
            let key = String::from_utf8(orphan.key.to_vec()).expect("text");
            let id = self.register(&[&key], false);
            let shard = self.shard_of_key(&key);
            let (now_ms, key, hash) = (self.now_ms, key.as_bytes(), key_hash(SEED, key.as_bytes()));
            let request = crate::release(crate::origin(id), now_ms, hash, key, orphan.token)
                .with_scope(Scope::FirstKey);
            self.tables[usize::from(shard)].execute(now_ms, &request, &mut self.out);
            self.drain(shard);
        }
    }

    /// The request's reply in wire notation, or `-` if it is pending.
    pub fn reply(&self, id: u64) -> &'static str {
        match self.requests[&id].reply {
            None => "-",
            Some(LockReply::Acquired { .. }) => "A",
            Some(LockReply::Released) => "R",
            Some(LockReply::NotFound) => "N",
            Some(LockReply::TimedOut) => "T",
            Some(LockReply::Busy(_)) => "B",
            Some(LockReply::Indeterminate) => "I",
            Some(LockReply::NotActive | LockReply::Moved(_)) => "E4",
            Some(LockReply::Queued { .. }) => "Q",
            Some(LockReply::Dismissed { .. }) => "D",
            Some(LockReply::Stale) => "S",
            Some(LockReply::GroupMismatch) => "E6",
        }
    }

    pub fn token(&self, id: u64) -> u64 {
        match self.requests[&id].reply {
            Some(LockReply::Acquired { token, .. }) => token,
            other => panic!("request {id} got {other:?}"),
        }
    }

    /// Delivers one message between two shards. Returns `false` if none is queued.
    pub fn deliver(&mut self, from: u16, to: u16) -> bool {
        let channel = self.channels.get_mut(&(from, to));
        let Some(part) = channel.and_then(VecDeque::pop_front) else {
            return false;
        };
        self.tables[usize::from(to)].handle_set_message(self.now_ms, part, &mut self.out);
        self.drain(to);
        true
    }

    /// Commands that are proposed and not committed.
    pub fn waiting_to_commit(&self) -> usize {
        self.proposed.len()
    }

    /// Commits the oldest proposal.
    pub fn commit(&mut self) -> bool {
        let Some(payload) = self.proposed.pop_front() else {
            return false;
        };
        self.committed(&payload);
        true
    }

    fn committed(&mut self, payload: &[u8]) {
        let index = self.next_index;
        self.next_index += 1;
        let command = Command::decode(payload).expect("the proposal should decode");
        let keys: Vec<&[u8]> = match command.keys() {
            Some(keys) => keys.iter().collect(),
            None => vec![command.key()],
        };
        let mut shards = Vec::new();
        for (at, key) in keys.into_iter().enumerate() {
            let name = String::from_utf8(key.to_vec()).expect("text");
            shards.push(self.shard_of_key(&name));
            match command {
                Command::Grant { .. } | Command::GrantSet { .. } => {
                    let mode = command.modes()[at];
                    let others = self.held.iter().filter(|it| it.0.0 == name).map(|it| *it.1);
                    let limits = Vec::from_iter(others.chain([mode]));
                    match limits.iter().all(|limit| limit.allows(limits.len())) {
                        true => drop(self.held.insert((name, index), mode)),
                        false => self.rejected += 1,
                    }
                }
                Command::Release { token, .. }
                | Command::Expire { token, .. }
                | Command::ReleaseSet { token, .. }
                | Command::ExpireSet { token, .. } => {
                    self.held.remove(&(name, token));
                }
            }
        }
        shards.sort_unstable();
        shards.dedup();
        for shard in shards {
            self.from_replica[usize::from(shard)]
                .push_back(FromReplica::Apply(index, payload.to_vec()));
        }
    }

    /// Delivers one message from the replica to `shard`. Returns `false` if none is queued.
    pub fn receive(&mut self, shard: u16) -> bool {
        let at = usize::from(shard);
        let Some(message) = self.from_replica[at].pop_front() else {
            return false;
        };
        let table = &mut self.tables[at];
        match message {
            FromReplica::Apply(index, payload) => {
                let command = Command::decode(&payload).expect("the proposal should decode");
                let hash = key_hash(SEED, command.key());
                table.apply(
                    self.now_ms,
                    index,
                    hash,
                    command,
                    Proposer::Own,
                    &mut self.out,
                );
            }
            FromReplica::Dropped(payload, outcome) => {
                let command = Command::decode(&payload).expect("the proposal should decode");
                let hash = key_hash(SEED, command.key());
                table.dropped(self.now_ms, hash, command, outcome, &mut self.out);
            }
            FromReplica::Ready => {
                self.terms[at] += 1;
                table.set_term(self.terms[at]);
                table.set_ready(self.now_ms);
            }
            FromReplica::SteppedDown { planned } => {
                self.terms[at] += 1;
                match planned {
                    true => table.step_down_planned(self.now_ms, &mut self.out),
                    false => table.step_down(self.now_ms, &mut self.out),
                }
            }
        }
        self.drain(shard);
        self.advance(shard);
        true
    }

    fn report_dropped(&mut self, payload: Vec<u8>, outcome: ProposalOutcome) {
        let command = Command::decode(&payload).expect("the proposal should decode");
        let shard = shard_of(key_hash(SEED, command.key()), self.tables.len());
        self.from_replica[usize::from(shard)].push_back(FromReplica::Dropped(payload, outcome));
    }

    /// Steps down. Each shard learns of it when its message is delivered.
    pub fn step_down(&mut self) {
        self.lose_leadership(false);
    }

    /// Steps down, as after a leadership transfer if `planned`.
    pub fn lose_leadership(&mut self, planned: bool) {
        assert!(self.leads());
        self.term += 1;
        self.open.append(&mut self.proposed);
        for channel in &mut self.from_replica {
            channel.push_back(FromReplica::SteppedDown { planned });
        }
    }

    pub fn leads(&self) -> bool {
        self.term % 2 == 1
    }

    /// Resolves the oldest undecided proposal. `None` commits it.
    pub fn decide(&mut self, outcome: Option<ProposalOutcome>) -> bool {
        let Some(payload) = self.open.pop_front() else {
            return false;
        };
        match outcome {
            None => self.committed(&payload),
            Some(outcome) => self.report_dropped(payload, outcome),
        }
        true
    }

    /// Becomes the leader again, after dropping all undecided proposals.
    pub fn lead(&mut self) {
        assert!(!self.leads());
        while self.decide(Some(ProposalOutcome::Dropped)) {}
        self.term += 1;
        for channel in &mut self.from_replica {
            channel.push_back(FromReplica::Ready);
        }
    }

    /// Starts a graceful shutdown on one shard.
    pub fn stop(&mut self, shard: u16) {
        self.tables[usize::from(shard)].stop_acquires(self.now_ms, &mut self.out);
        self.drain(shard);
    }

    /// Fires one shard's due timers.
    pub fn advance(&mut self, shard: u16) {
        let table = &mut self.tables[usize::from(shard)];
        table.advance(self.now_ms, &mut self.out);
        self.drain(shard);
    }

    pub fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        for shard in 0..self.tables.len() as u16 {
            self.advance(shard);
        }
    }

    /// Delivers messages and commits proposals until none are left.
    pub fn settle(&mut self) {
        while self.deliver_all() || self.commit() {}
    }

    pub fn acquire_and_settle<S: AsRef<str>>(
        &mut self,
        keys: &[S],
        waiter: impl Into<Waiter>,
        lease_s: u8,
    ) -> u64 {
        let id = self.acquire(keys, waiter, lease_s);
        self.settle();
        id
    }

    pub fn release_and_settle<S: AsRef<str>>(&mut self, keys: &[S], token: u64) -> u64 {
        let id = self.release(keys, token);
        self.settle();
        id
    }

    /// Delivers all messages without committing. Returns whether there were any.
    pub fn deliver_all(&mut self) -> bool {
        let shards = self.tables.len() as u16;
        let mut any = false;
        loop {
            let mut moved = false;
            for shard in 0..shards {
                moved |= self.receive(shard);
                for from in 0..shards {
                    moved |= self.deliver(from, shard);
                }
            }
            if !moved {
                return any;
            }
            any = true;
        }
    }

    fn drain(&mut self, shard: u16) {
        let mut out = std::mem::take(&mut self.out);
        let is_gone = |origin| self.requests[&crate::request_id(origin)].is_gone;
        crate::return_undelivered(&mut self.tables[usize::from(shard)], &mut out, is_gone);
        for (origin, reply) in out.replies.drain(..) {
            let id = crate::request_id(origin);
            let request = self.requests.get_mut(&id).expect("a known request");
            assert_eq!(
                request.reply, None,
                "request {id} got a second reply: {reply:?}"
            );
            if let LockReply::Queued { sequence, .. } = reply {
                assert_eq!(request.sequence.replace(sequence), None, "queued twice");
                continue;
            }
            request.reply = Some(reply);
            if let LockReply::Acquired { token, grant, .. } = reply {
                self.grants.insert(id, (shard, grant));
                for key in self.requests[&id].keys.clone() {
                    let table = &self.tables[usize::from(self.shard_of_key(&key))];
                    let mut holders =
                        table.holders(0, key_hash(SEED, key.as_bytes()), key.as_bytes());
                    assert!(
                        holders.any(|it| it.token == Some(token)),
                        "request {id} was acknowledged before the grant of {key} was applied"
                    );
                }
            }
        }
        for (to, part) in out.set_messages.drain(..) {
            assert_ne!(to, shard, "a shard should not send a message to itself");
            self.channels
                .entry((shard, to))
                .or_default()
                .push_back(part);
        }
        let is_current = self.terms[usize::from(shard)] == self.term && self.leads();
        for payload in out.proposals.payloads() {
            match is_current {
                true => self.proposed.push_back(payload.to_vec()),
                false => self.report_dropped(payload.to_vec(), ProposalOutcome::Dropped),
            }
        }
        self.orphans.append(&mut out.orphans);
        out.clear();
        self.out = out;
    }

    /// Asserts that no locks, requests or timers remain.
    pub fn assert_empty(&self, case: &str) {
        for (shard, table) in self.tables.iter().enumerate() {
            let stats = table.stats();
            assert_eq!(stats.locks, 0, "{case}: shard {shard}");
            assert_eq!(stats.requests, 0, "{case}: shard {shard}");
            assert_eq!(stats.waiting, 0, "{case}: shard {shard}");
            assert_eq!(stats.timers, 0, "{case}: shard {shard}");
            assert_eq!(stats.duplicate_releases, 0, "{case}: shard {shard}");
            assert_eq!(stats.unexpected, 0, "{case}: shard {shard}");
            assert!(table.is_quiet(), "{case}: shard {shard}");
        }
        for (id, request) in &self.requests {
            let is_over = request.is_gone || request.reply.is_some();
            assert!(is_over, "{case}: request {id} has no reply: {request:?}");
        }
        assert!(self.held.is_empty(), "{case}: {:?}", self.held);
    }
}

fn target<S: AsRef<str>>(keys: &[S]) -> (u64, Vec<u8>, Scope) {
    let hash = key_hash(SEED, keys[0].as_ref().as_bytes());
    match keys {
        [key] => (hash, key.as_ref().into(), Scope::Key),
        _ => (hash, key_set(keys.iter().map(AsRef::as_ref)), Scope::Set),
    }
}
