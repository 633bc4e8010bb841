//! Dispatches committed entries to the shards, in log order.

use std::sync::Arc;

use ticketing_raftlog::{Log, LogIndex, RecordKind, RecordRef, Term};

use crate::channels::messages::{Committed, CommittedRecord, FromReplica, Records, Restored};
use crate::channels::{Sender, owner_of};
use crate::limits::COMMITTED_RECORDS_PER_MESSAGE;
use crate::locks::{Command, HeldLockError, KeySet, ProposalOutcome, held_locks, key_hash};

use super::outcomes::PendingOutcomes;
use super::tail::Tail;

/// A cursor over the committed log that pauses while a shard's channel is full.
#[derive(Debug)]
pub(super) struct Dispatcher {
    key_seed: u64,
    // The timestamp for outgoing messages: the start of this loop iteration.
    pub(super) now_us: u32,
    to_shards: Vec<Sender<FromReplica>>,
    // Per shard, messages that did not fit in its channel. No further log entries are dispatched
    // until all of these are sent.
    parked: Vec<Vec<FromReplica>>,
    cursor: LogIndex,
    dispatched: Option<LogIndex>,
    // Per shard, the index of the last entry or snapshot sent to it.
    dispatched_to: Vec<LogIndex>,
    barrier: Option<LogIndex>,
    barrier_sent: Option<LogIndex>,
    // The terms in which this process was leader, used to recognize entries that it proposed.
    led: Vec<Term>,
    // The term of the last entry examined.
    term: Term,
    // The lock state is hashed once per this many log entries. `None` on a single node.
    hash_every: Option<u64>,
    ended: bool,
}

impl Dispatcher {
    /// Creates a dispatcher that sends committed entries to the shards, starting at index `cursor`.
    pub(super) fn new(
        key_seed: u64,
        to_shards: Vec<Sender<FromReplica>>,
        cursor: LogIndex,
    ) -> Self {
        Self {
            key_seed,
            now_us: 0,
            parked: to_shards.iter().map(|_| Vec::new()).collect(),
            dispatched_to: vec![LogIndex(0); to_shards.len()],
            to_shards,
            cursor,
            dispatched: None,
            barrier: None,
            barrier_sent: None,
            led: Vec::new(),
            term: Term(0),
            hash_every: None,
            ended: false,
        }
    }

    /// Makes the shards hash their lock tables at every log index that is a multiple of `indexes`.
    pub(super) fn hash_every(&mut self, indexes: u64) {
        self.hash_every = Some(indexes);
    }

    /// Starts a term as leader. Every shard must confirm that it has applied the term's no-op
    /// entry, which is at `index`.
    pub(super) fn lead_from(&mut self, index: LogIndex, term: Term) {
        self.barrier = Some(index);
        self.barrier_sent = None;
        self.led.push(term);
    }

    /// On losing leadership, stops waiting for the shards to apply this term's no-op entry.
    pub(super) fn step_down(&mut self) {
        self.barrier = None;
        self.barrier_sent = None;
    }

    /// The log index that all shards must reach before this new leader may serve requests. `None`
    /// until the shards have been requested to report reaching it.
    pub(super) fn barrier_sent(&self) -> Option<LogIndex> {
        self.barrier_sent
    }

    /// The next entry to dispatch.
    pub(super) fn next(&self) -> LogIndex {
        self.cursor
    }

    /// Skips the entries covered by an installed snapshot: the next entry sent to the shards is the
    /// one after `index`.
    pub(super) fn resume_after(&mut self, index: LogIndex) {
        self.cursor = index.next();
        self.dispatched = None;
    }

    /// Whether any message is waiting for channel capacity.
    pub(super) fn is_parked(&self) -> bool {
        self.parked.iter().any(|messages| !messages.is_empty())
    }

    /// The index of the last entry that was sent to the shards or queued for sending.
    pub(super) fn dispatched(&self) -> Option<LogIndex> {
        self.dispatched
    }

    pub(super) fn dispatched_to(&self) -> &[LogIndex] {
        &self.dispatched_to
    }

    /// Routes a snapshot chunk's locks to their shards. Every shard gets a message, so that each
    /// learns the snapshot's index.
    pub(super) fn restore(&mut self, index: LogIndex, chunk: &[u8]) -> Result<(), HeldLockError> {
        let shards = self.to_shards.len();
        let mut locks = vec![Vec::new(); shards];
        for lock in held_locks(chunk) {
            let lock = lock?;
            let owner = owner_of(key_hash(self.key_seed, lock.key), shards);
            lock.encode(&mut locks[usize::from(owner)]);
        }
        for (shard, locks) in locks.into_iter().enumerate() {
            self.dispatched_to[shard] = index;
            self.send(shard, FromReplica::Restore(Restored { index, locks }));
        }
        Ok(())
    }

    /// Sends one message to one shard.
    pub(super) fn send_to(&mut self, shard: u16, message: FromReplica) {
        self.send(usize::from(shard), message);
    }

    /// Sends one message to the shard that owns a key.
    pub(super) fn send_to_owner(&mut self, key: &[u8], message: impl FnOnce(&[u8]) -> FromReplica) {
        let owner = owner_of(key_hash(self.key_seed, key), self.to_shards.len());
        self.send(usize::from(owner), message(key));
    }

    /// Sends one message to every shard.
    pub(super) fn broadcast(&mut self, message: impl Fn() -> FromReplica) {
        for shard in 0..self.to_shards.len() {
            self.send(shard, message());
        }
    }

    /// Sends `End` as the last message to every shard, discarding unsent messages.
    pub(super) fn end(&mut self) {
        for parked in &mut self.parked {
            parked.clear();
        }
        self.broadcast(|| FromReplica::End);
        self.ended = true;
    }

    /// Sends the entries up to `commit` to the shards. Returns `true` if a shard's channel filled
    /// up.
    ///
    /// With `ahead`, this includes entries not yet on the local disk. A majority has them, so
    /// clients need not wait for a slow local write.
    pub(super) fn run(
        &mut self,
        (log, tail): (&Log, &Tail),
        commit: LogIndex,
        ahead: bool,
        mut outcomes: Option<&mut PendingOutcomes>,
    ) -> bool {
        self.unpark();
        let commit = match ahead {
            true => commit,
            false => commit.min(log.index().next_index().previous()),
        };
        // Limit reads from the log file to entries that no pending truncation will remove.
        let in_file = commit.min(tail.stale_from().previous());
        let holds_nothing = tail.is_resetting();
        while !self.is_parked() && self.cursor <= commit {
            let held = match holds_nothing {
                true => None,
                false => tail.held(self.cursor, commit),
            };
            if let Some(bytes) = held {
                let mut rest = 0;
                let records = std::iter::from_fn(|| {
                    let (record, length) = RecordRef::read(&bytes[rest..])?;
                    let offset = rest;
                    rest += length;
                    Some((offset as u32, record))
                });
                let memory = || Records::Memory(bytes.clone());
                let taken = self.dispatch(records, commit, memory, outcomes.as_deref_mut());
                debug_assert!(
                    taken,
                    "the cached records must start at the next log index to be applied"
                );
            } else if self.cursor <= in_file
                && let Some(location) = log.locate_at_or_after(self.cursor)
            {
                let segment = || Records::Segment(Arc::clone(&location.segment));
                let taken = self.dispatch(
                    location.entries(),
                    in_file,
                    segment,
                    outcomes.as_deref_mut(),
                );
                if !taken {
                    // This batch has no entries left to send to the shards; move to the next batch.
                    self.cursor = location.last_index.next();
                }
            } else {
                break;
            }
        }
        self.is_parked()
    }

    /// Informs the shards which of their proposals were lost, given that the entry at `index`
    /// committed with `term`.
    fn resolve_outcomes(&mut self, outcomes: &mut PendingOutcomes, index: LogIndex, term: Term) {
        for pending in outcomes.committed(index, term) {
            let Ok(command) = Command::decode(&pending.payload) else {
                unreachable!("a locally encoded command failed to decode");
            };
            self.send_to_owner(command.key(), |_| FromReplica::Dropped {
                commands: vec![pending.payload.clone()],
                outcome: ProposalOutcome::Dropped,
            });
        }
    }

    /// Sends the next committed entries in `all` to the shards, and returns whether the cursor
    /// advanced. Each record comes with its byte offset in `buffer()`.
    fn dispatch<'a>(
        &mut self,
        all: impl Iterator<Item = (u32, RecordRef<'a>)>,
        commit: LogIndex,
        buffer: impl Fn() -> Records,
        mut outcomes: Option<&mut PendingOutcomes>,
    ) -> bool {
        let shards = self.to_shards.len();
        let mut records: Vec<Vec<CommittedRecord>> = vec![Vec::new(); shards];
        let mut taken = 0;
        let mut barrier = None;
        let mut hashed = None;
        let mut own = None;
        for (offset, record) in all {
            if record.index < self.cursor {
                continue;
            }
            if record.index > commit || taken == COMMITTED_RECORDS_PER_MESSAGE {
                break;
            }
            if record.term > self.term {
                // Terms never decrease along the log, so forget the older terms in which this node
                // was leader.
                self.term = record.term;
                self.led.retain(|led| *led >= record.term);
            }
            let is_own = self.led.contains(&record.term);
            if *own.get_or_insert(is_own) != is_own {
                break;
            }
            if let Some(outcomes) = outcomes.as_deref_mut()
                && !outcomes.is_empty()
            {
                // This entry shows that some of this node's proposals will never commit. Send the
                // entries collected so far first: shards must apply them before they are notified
                // of those failures.
                if taken > 0 && outcomes.would_drop(record.term) {
                    break;
                }
                self.resolve_outcomes(outcomes, record.index, record.term);
            }
            taken += 1;
            self.cursor = record.index.next();
            self.dispatched = Some(record.index);
            match record.kind {
                RecordKind::Command => {
                    // An undecodable command goes to shard 0, which reports the corruption and
                    // exits.
                    let command = Command::decode(record.payload);
                    let hash = command.map_or(0, |command| key_hash(self.key_seed, command.key()));
                    let owner = usize::from(owner_of(hash, shards));
                    let mut route_to = |owner: usize| {
                        // A shard may own several keys of a multi-key entry. Send it the entry only
                        // once.
                        if self.dispatched_to[owner] != record.index {
                            let key_hash = hash;
                            records[owner].push(CommittedRecord { offset, key_hash });
                            self.dispatched_to[owner] = record.index;
                        }
                    };
                    route_to(owner);
                    let others = command.ok().and_then(|command| command.keys());
                    for key in others.iter().flat_map(KeySet::iter) {
                        let hash = key_hash(self.key_seed, key);
                        route_to(usize::from(owner_of(hash, shards)));
                    }
                }
                _ if self.barrier == Some(record.index) => {
                    barrier = self.barrier.take();
                    break;
                }
                _ => {}
            }
            if self
                .hash_every
                .is_some_and(|every| record.index.0.is_multiple_of(every))
            {
                hashed = Some(record.index);
                break;
            }
        }
        let buffer = buffer();
        for (shard, records) in records.into_iter().enumerate() {
            if !records.is_empty() {
                let committed = Committed {
                    buffer: buffer.clone(),
                    own: own.unwrap_or(false),
                    since_us: self.now_us,
                    records,
                };
                self.send(shard, FromReplica::Committed(committed));
            }
        }
        if let Some(index) = hashed {
            self.broadcast(|| FromReplica::StateSum { index });
        }
        if let Some(index) = barrier {
            // The loop above stopped at the new leader's no-op entry, so each shard receives
            // `Barrier` exactly at that point in the log.
            self.barrier_sent = Some(index);
            self.broadcast(|| FromReplica::Barrier { index });
        }
        taken > 0
    }

    fn send(&mut self, shard: usize, message: FromReplica) {
        if self.ended {
            return;
        }
        if !self.parked[shard].is_empty() {
            self.parked[shard].push(message);
        } else if let Err(message) = self.to_shards[shard].try_send(message) {
            self.parked[shard].push(message);
        }
    }

    /// Resends the messages that were held back because a shard's channel was full.
    pub(super) fn unpark(&mut self) {
        for (shard, parked) in self.parked.iter_mut().enumerate() {
            let mut messages = std::mem::take(parked).into_iter();
            for message in messages.by_ref() {
                if let Err(message) = self.to_shards[shard].try_send(message) {
                    parked.push(message);
                    break;
                }
            }
            parked.extend(messages);
        }
    }
}
