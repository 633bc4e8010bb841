//! The tables of one node with everything between them in the test's hands: lanes, log, clock and leadership.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use ticketing::locks::{
    Command, GrantRef, KeySet, LockReply, LockTable, Origin, Orphan, Outputs, Owners,
    ProposalOutcome, SetMessage, TableLimits, key_hash, owner_of,
};

const SEED: u64 = 9;

/// What the consensus role has sent a shard.
#[derive(Debug)]
enum FromRole {
    Apply(u64, Vec<u8>),
    Dropped(Vec<u8>, ProposalOutcome),
    Ready,
    SteppedDown,
}

/// Who asked for what.
#[derive(Clone, Debug)]
pub struct Asked {
    pub keys: Vec<String>,
    pub is_acquire: bool,
    pub answer: Option<LockReply>,
    pub is_gone: bool,
}

impl Asked {
    pub fn is_set(&self) -> bool {
        self.keys.len() > 1
    }
}

/// The node.
pub struct Node {
    pub tables: Vec<LockTable>,
    pub now_ms: u64,
    pub asked: BTreeMap<u64, Asked>,
    /// What each key is held under, by the log.
    pub held: BTreeMap<String, u64>,
    /// Keys that a GrantSet did not find free.
    pub rejected: usize,
    pub orphans: Vec<Orphan>,
    pub grants: BTreeMap<u64, (u16, GrantRef)>,
    lanes: BTreeMap<(u16, u16), VecDeque<SetMessage>>,
    from_role: Vec<VecDeque<FromRole>>,
    /// Proposed in this leadership and not committed.
    proposed: VecDeque<Vec<u8>>,
    /// Of an earlier leadership: their fate is open.
    open: VecDeque<Vec<u8>>,
    /// The leadership that the role is in, and that each shard knows of; even ones are none.
    term: u64,
    terms: Vec<u64>,
    out: Outputs,
    next_index: u64,
}

pub fn key_set<S: AsRef<str>>(keys: &[S]) -> Vec<u8> {
    let mut bytes = vec![keys.len() as u8];
    for key in keys {
        bytes.push(key.as_ref().len() as u8);
        bytes.extend_from_slice(key.as_ref().as_bytes());
    }
    bytes
}

impl Node {
    /// A node whose shards all serve.
    pub fn serving(shards: usize, limits: &TableLimits) -> Self {
        let table = |shard| {
            LockTable::new(limits.clone(), 0).of(Owners {
                shard,
                shards,
                key_seed: SEED,
            })
        };
        let mut node = Self {
            tables: (0..shards as u16).map(table).collect(),
            now_ms: 0,
            asked: BTreeMap::new(),
            held: BTreeMap::new(),
            rejected: 0,
            orphans: Vec::new(),
            grants: BTreeMap::new(),
            lanes: BTreeMap::new(),
            from_role: (0..shards).map(|_| VecDeque::new()).collect(),
            proposed: VecDeque::new(),
            open: VecDeque::new(),
            term: 0,
            terms: vec![0; shards],
            out: Outputs::default(),
            next_index: 100,
        };
        node.lead();
        node.settle();
        // Later than a fresh leader hurries its waiters.
        node.now_ms = 100_000;
        node
    }

    pub fn owner(&self, key: &str) -> u16 {
        owner_of(key_hash(SEED, key.as_bytes()), self.tables.len())
    }

    /// A key that starts with those letters and that shard owns.
    pub fn key_of(&self, letters: &str, shard: u16) -> String {
        let mut keys = (0..).map(|number| format!("{letters}{number}"));
        keys.find(|key| self.owner(key) == shard)
            .expect("one of them")
    }

    pub fn token_of(&self, key: &str) -> Option<u64> {
        let table = &self.tables[usize::from(self.owner(key))];
        let hash = key_hash(SEED, key.as_bytes());
        table.lock(self.now_ms, hash, key.as_bytes())?.token
    }

    pub fn line_of(&self, key: &str) -> Option<usize> {
        let table = &self.tables[usize::from(self.owner(key))];
        let hash = key_hash(SEED, key.as_bytes());
        Some(table.lock(self.now_ms, hash, key.as_bytes())?.waiters)
    }

    fn origin(id: u64) -> Origin {
        Origin {
            shard: 0,
            connection: 3,
            generation: 1,
            request_id: id,
        }
    }

    /// An acquire of one key or of a set; gives its number.
    pub fn acquire<S: AsRef<str>>(&mut self, keys: &[S], wait_s: u8, lease_s: u8) -> u64 {
        let id = self.note(keys, true);
        let owner = self.owner(keys[0].as_ref());
        let (now_ms, origin) = (self.now_ms, Self::origin(id));
        let table = &mut self.tables[usize::from(owner)];
        if let [key] = keys {
            let key = key.as_ref().as_bytes();
            let hash = key_hash(SEED, key);
            let out = &mut self.out;
            table.acquire(now_ms, origin, now_ms, hash, key, wait_s, lease_s, out);
        } else {
            let bytes = key_set(keys);
            let keys = KeySet::parse(&bytes).expect("a set");
            table.acquire_set(now_ms, origin, now_ms, keys, wait_s, lease_s, &mut self.out);
        }
        self.drain(owner);
        id
    }

    /// A release of one key or of a set; gives its number.
    pub fn release<S: AsRef<str>>(&mut self, keys: &[S], token: u64) -> u64 {
        let id = self.note(keys, false);
        let owner = self.owner(keys[0].as_ref());
        let (now_ms, origin) = (self.now_ms, Self::origin(id));
        let table = &mut self.tables[usize::from(owner)];
        if let [key] = keys {
            let key = key.as_ref().as_bytes();
            let hash = key_hash(SEED, key);
            table.release(now_ms, origin, now_ms, hash, key, token, &mut self.out);
        } else {
            let bytes = key_set(keys);
            let keys = KeySet::parse(&bytes).expect("a set");
            table.release_set(now_ms, origin, now_ms, keys, token, &mut self.out);
        }
        self.drain(owner);
        id
    }

    fn note<S: AsRef<str>>(&mut self, keys: &[S], is_acquire: bool) -> u64 {
        let id = self.asked.len() as u64 + 1;
        let asked = Asked {
            keys: keys.iter().map(|key| key.as_ref().to_owned()).collect(),
            is_acquire,
            answer: None,
            is_gone: false,
        };
        self.asked.insert(id, asked);
        id
    }

    /// The requester is gone.
    pub fn gone(&mut self, id: u64) {
        let asked = self.asked.get_mut(&id).expect("it asked");
        asked.is_gone = true;
        let owner = owner_of(key_hash(SEED, asked.keys[0].as_bytes()), self.tables.len());
        self.tables[usize::from(owner)].disconnect(self.now_ms, Self::origin(id));
        self.advance(owner);
    }

    /// The grant could not be handed to the kernel.
    pub fn undelivered(&mut self, id: u64) {
        let (owner, grant) = self.grants[&id];
        self.tables[usize::from(owner)].undelivered(self.now_ms, grant, &mut self.out);
        self.drain(owner);
    }

    /// Has every orphan released by this node, which leads again.
    pub fn release_orphans(&mut self) {
        for orphan in std::mem::take(&mut self.orphans) {
            let key = String::from_utf8(orphan.key.to_vec()).expect("text");
            let id = self.note(&[&key], false);
            let owner = self.owner(&key);
            let (now_ms, key, hash) = (self.now_ms, key.as_bytes(), key_hash(SEED, key.as_bytes()));
            self.tables[usize::from(owner)].release_grant(
                now_ms,
                Self::origin(id),
                now_ms,
                hash,
                key,
                orphan.token,
                &mut self.out,
            );
            self.drain(owner);
        }
    }

    /// The answer to a request, as the wire has it; `-` without one.
    pub fn answer(&self, id: u64) -> &'static str {
        match self.asked[&id].answer {
            None => "-",
            Some(LockReply::Acquired { .. }) => "A",
            Some(LockReply::Released) => "R",
            Some(LockReply::NotFound) => "N",
            Some(LockReply::TimedOut) => "T",
            Some(LockReply::Busy) => "B",
            Some(LockReply::Indeterminate) => "I",
            Some(LockReply::NotActive) => "E4",
            Some(LockReply::GroupMismatch) => "E6",
        }
    }

    pub fn token(&self, id: u64) -> u64 {
        match self.asked[&id].answer {
            Some(LockReply::Acquired { token, .. }) => token,
            other => panic!("request {id} was told {other:?}"),
        }
    }

    /// Whether a message waits between two shards, and takes it.
    pub fn deliver(&mut self, from: u16, to: u16) -> bool {
        let lane = self.lanes.get_mut(&(from, to));
        let Some(part) = lane.and_then(VecDeque::pop_front) else {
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
        let command = Command::decode(payload).expect("a proposal decodes");
        let keys: Vec<&[u8]> = match command.keys() {
            Some(keys) => keys.iter().collect(),
            None => vec![command.key()],
        };
        let mut owners = Vec::new();
        for key in keys {
            let name = String::from_utf8(key.to_vec()).expect("text");
            owners.push(self.owner(&name));
            match command {
                Command::Grant { .. } | Command::GrantSet { .. } => match self.held.entry(name) {
                    Entry::Occupied(_) => self.rejected += 1,
                    Entry::Vacant(free) => drop(free.insert(index)),
                },
                Command::Release { token, .. }
                | Command::Expire { token, .. }
                | Command::ReleaseSet { token, .. }
                | Command::ExpireSet { token, .. } => {
                    if self.held.get(&name) == Some(&token) {
                        self.held.remove(&name);
                    }
                }
            }
        }
        owners.sort_unstable();
        owners.dedup();
        for owner in owners {
            self.from_role[usize::from(owner)].push_back(FromRole::Apply(index, payload.to_vec()));
        }
    }

    /// Takes the next message of the consensus role's to a shard.
    pub fn hear(&mut self, shard: u16) -> bool {
        let at = usize::from(shard);
        let Some(message) = self.from_role[at].pop_front() else {
            return false;
        };
        let table = &mut self.tables[at];
        match message {
            FromRole::Apply(index, payload) => {
                let command = Command::decode(&payload).expect("it decoded before");
                let hash = key_hash(SEED, command.key());
                table.apply(self.now_ms, index, hash, command, true, &mut self.out);
            }
            FromRole::Dropped(payload, fate) => {
                let command = Command::decode(&payload).expect("it decoded before");
                let hash = key_hash(SEED, command.key());
                table.dropped(self.now_ms, hash, command, fate, &mut self.out);
            }
            FromRole::Ready => {
                self.terms[at] += 1;
                table.set_ready(self.now_ms);
            }
            FromRole::SteppedDown => {
                self.terms[at] += 1;
                table.step_down(self.now_ms, &mut self.out);
            }
        }
        self.drain(shard);
        self.advance(shard);
        true
    }

    fn tell_proposer(&mut self, payload: Vec<u8>, fate: ProposalOutcome) {
        let command = Command::decode(&payload).expect("a proposal decodes");
        let owner = owner_of(key_hash(SEED, command.key()), self.tables.len());
        self.from_role[usize::from(owner)].push_back(FromRole::Dropped(payload, fate));
    }

    /// The role steps down; the shards hear of it when they come to it.
    pub fn step_down(&mut self) {
        assert!(self.leads());
        self.term += 1;
        self.open.append(&mut self.proposed);
        for lane in &mut self.from_role {
            lane.push_back(FromRole::SteppedDown);
        }
    }

    pub fn leads(&self) -> bool {
        self.term % 2 == 1
    }

    /// The oldest command of a leadership that is over turns out committed, or not.
    pub fn decide(&mut self, fate: Option<ProposalOutcome>) -> bool {
        let Some(payload) = self.open.pop_front() else {
            return false;
        };
        match fate {
            None => self.committed(&payload),
            Some(fate) => self.tell_proposer(payload, fate),
        }
        true
    }

    /// The role leads again; what was open is decided before. A log is cut at its end: nothing behind a dropped
    /// command of a term can be committed.
    pub fn lead(&mut self) {
        assert!(!self.leads());
        while self.decide(Some(ProposalOutcome::Dropped)) {}
        self.term += 1;
        for lane in &mut self.from_role {
            lane.push_back(FromRole::Ready);
        }
    }

    /// A planned stop, as one shard hears of it.
    pub fn stop(&mut self, shard: u16) {
        self.tables[usize::from(shard)].stop_acquires(self.now_ms, &mut self.out);
        self.drain(shard);
    }

    /// Moves the clock of one shard on.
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

    /// Takes everything that is on its way, until nothing is; commits included.
    pub fn settle(&mut self) {
        while self.settle_lanes() || self.commit() {}
    }

    /// Everything that is on its way but commits: true if there was anything.
    pub fn settle_lanes(&mut self) -> bool {
        let shards = self.tables.len() as u16;
        let mut any = false;
        loop {
            let mut moved = false;
            for shard in 0..shards {
                moved |= self.hear(shard);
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
        for (origin, answer) in out.replies.drain(..) {
            let id = origin.request_id;
            let asked = self.asked.get_mut(&id).expect("it asked");
            assert!(!asked.is_gone, "request {id} is gone, and told {answer:?}");
            assert_eq!(
                asked.answer, None,
                "request {id} is told {answer:?} as well"
            );
            asked.answer = Some(answer);
            if let LockReply::Acquired { token, grant } = answer {
                self.grants.insert(id, (shard, grant));
                for key in self.asked[&id].keys.clone() {
                    let here = self.token_of(&key);
                    assert_eq!(here, Some(token), "request {id}: {key} is not applied");
                }
            }
        }
        for (to, part) in out.set_messages.drain(..) {
            assert_ne!(to, shard, "a table sends itself nothing");
            self.lanes.entry((shard, to)).or_default().push_back(part);
        }
        let is_current = self.terms[usize::from(shard)] == self.term && self.leads();
        for payload in out.proposals.payloads() {
            match is_current {
                true => self.proposed.push_back(payload.to_vec()),
                false => self.tell_proposer(payload.to_vec(), ProposalOutcome::Dropped),
            }
        }
        self.orphans.append(&mut out.orphans);
        out.clear();
        self.out = out;
    }

    /// Nothing is left of anything.
    pub fn assert_empty(&self, case: &str) {
        for (shard, table) in self.tables.iter().enumerate() {
            let stats = table.stats();
            assert_eq!(stats.locks, 0, "{case}: shard {shard}");
            assert_eq!(stats.requests, 0, "{case}: shard {shard}");
            assert_eq!(stats.waiting, 0, "{case}: shard {shard}");
            assert_eq!(stats.timers, 0, "{case}: shard {shard}");
            assert_eq!(stats.parked_releases, 0, "{case}: shard {shard}");
            assert_eq!(stats.unexpected, 0, "{case}: shard {shard}");
            assert!(table.is_quiet(), "{case}: shard {shard}");
        }
        for (id, asked) in &self.asked {
            let is_over = asked.is_gone || asked.answer.is_some();
            assert!(is_over, "{case}: request {id} has no answer: {asked:?}");
        }
        assert!(self.held.is_empty(), "{case}: {:?}", self.held);
    }
}
