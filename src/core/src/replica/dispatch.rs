//! Dispatches committed entries to the shards, in log order.

use std::collections::VecDeque;

use ticketing_raftlog::raft::EntryId;
use ticketing_raftlog::{Log, LogIndex, RecordKind, RecordRef, Term};

use crate::channels::messages::{Committed, FromReplica, IndexedCommands, Restored};
use crate::channels::{Sender, shard_of};
use crate::fencing::TokenOffsets;
use crate::limits::{
    COMMITTED_BYTES_PER_MESSAGE, COMMITTED_RECORDS_PER_MESSAGE, DISPATCH_BACKLOG_BYTES,
    FOLLOWER_APPLY_INTERVAL_US,
};
use crate::locks::{Command, ProposalOutcome, held_locks, key_hash};
use crate::metrics::counters::ReplicaCounters;
use crate::rooms::{RoomCommand, commands_in_chunk};

use super::backlog::Backlog;
use super::outcomes::{Pending, PendingOutcomes};
use super::proposals::Proposed;
use super::storage::log_reader::{ReadLog, Reader};
use super::storage::submit::Submit;
use super::storage::tail::{Entries, Tail};

/// A cursor over the committed log. Each shard has its own backlog, so that a slow shard does not
/// delay the others.
#[derive(Debug)]
pub(super) struct Dispatcher {
    key_seed: u64,
    to_shards: Vec<Backlog>,
    cursor: LogIndex,
    dispatched: Option<EntryId>,
    // Per shard, the index of the last entry or snapshot sent to it.
    dispatched_to: Vec<LogIndex>,
    // The index of this leader's no-op, until it is dispatched.
    barrier: Option<LogIndex>,
    // The batches that this leader has appended but not dispatched, in log order.
    proposed: VecDeque<Proposed>,
    // Committed entries that were read from the disk, in log order.
    read: VecDeque<Entries>,
    is_reading: bool,
    outcomes: PendingOutcomes,
    // The terms in which this process was leader, used to recognize entries that it proposed.
    led: Vec<Term>,
    // The term of the last entry examined.
    term: Term,
    // Covers that term, and every later one in the log.
    pub(super) token_offsets: TokenOffsets,
    // The lock state is hashed once per this many log entries. `None` on a single node.
    hash_every: Option<u64>,
    // A follower dispatches nothing before this time.
    follower_due_us: u64,
    ended: bool,
}

impl Dispatcher {
    /// Creates a dispatcher that sends committed entries to the shards, starting at index `cursor`.
    pub(super) fn new(
        key_seed: u64,
        to_shards: Vec<Sender<FromReplica>>,
        cursor: LogIndex,
        token_offsets: TokenOffsets,
        hash_every: Option<u64>,
    ) -> Self {
        Self {
            key_seed,
            dispatched_to: vec![LogIndex(0); to_shards.len()],
            to_shards: to_shards.into_iter().map(Backlog::new).collect(),
            cursor,
            dispatched: None,
            barrier: None,
            proposed: VecDeque::new(),
            read: VecDeque::new(),
            is_reading: false,
            outcomes: PendingOutcomes::default(),
            led: Vec::new(),
            term: Term(0),
            token_offsets,
            hash_every,
            follower_due_us: 0,
            ended: false,
        }
    }

    pub(super) fn shards(&self) -> usize {
        self.to_shards.len()
    }

    /// Starts a term as leader. Every shard must confirm that it has applied the term's no-op
    /// entry, which is at `index`.
    pub(super) fn lead_from(&mut self, index: LogIndex, term: Term) {
        self.barrier = Some(index);
        self.led.push(term);
    }

    /// Keeps an appended batch, to hand it back to its shard when it commits, or to report its outcome
    /// after a step-down.
    pub(super) fn expect(&mut self, proposed: Proposed) {
        self.proposed.push_back(proposed);
    }

    /// Ends this node's leadership. Remembers the proposals that the shards have not seen commit, so
    /// that their outcome can be reported later.
    pub(super) fn step_down(&mut self) {
        self.barrier = None;
        for proposed in self.proposed.drain(..) {
            for record in proposed.run().records() {
                // Rooms give up their commands when the term ends.
                if record.index >= self.cursor && RoomCommand::name_in(record.payload).is_none() {
                    self.outcomes.open(Pending {
                        index: record.index,
                        term: record.term,
                        payload: record.payload.to_vec(),
                    });
                }
            }
        }
    }

    /// Completes the read that [`Self::run`] started.
    pub(super) fn entries_read(&mut self, entries: Vec<Entries>) {
        (self.read, self.is_reading) = (entries.into(), false);
    }

    /// The next entry to dispatch.
    pub(super) fn next(&self) -> LogIndex {
        self.cursor
    }

    /// Clears the shards' lock tables for an installed snapshot, and skips the entries it covers.
    pub(super) fn reset(&mut self, last: EntryId) {
        for (pending, outcome) in self.outcomes.covered(last.index, last.term) {
            self.report(pending, outcome);
        }
        self.broadcast(|| FromReplica::Reset);
        self.cursor = last.index.next();
        self.dispatched = None;
    }

    /// Whether the dispatcher is waiting for a shard to take messages.
    pub(super) fn has_backlog(&self) -> bool {
        !self.to_shards.iter().all(Backlog::is_empty) || self.is_full()
    }

    fn is_full(&self) -> bool {
        self.to_shards.iter().map(Backlog::byte_len).sum::<usize>() >= DISPATCH_BACKLOG_BYTES
    }

    /// Whether further entries should stay in the log: no shard could take them now, or the shards are
    /// too far behind.
    fn is_paused(&self) -> bool {
        !self.to_shards.iter().any(Backlog::is_empty) || self.is_full()
    }

    /// The last entry that was sent to the shards or queued for sending.
    pub(super) fn dispatched(&self) -> Option<EntryId> {
        self.dispatched
    }

    pub(super) fn publish(&self, counters: &ReplicaCounters) {
        for (counter, index) in counters.dispatched_to.iter().zip(&self.dispatched_to) {
            counter.set(index.0);
        }
        counters.dispatched_index.set(self.cursor.0 - 1);
    }

    /// Routes a snapshot chunk's locks or room to their shards. Every shard gets a message, so that each
    /// learns the snapshot's index.
    pub(super) fn restore(
        &mut self,
        last: EntryId,
        chunk: &[u8],
    ) -> Result<(), Box<dyn std::error::Error>> {
        let (index, token) = (last.index, self.token_offsets.token(last));
        let mut locks = vec![Vec::new(); self.shards()];
        if let Some(first) = commands_in_chunk(chunk).and_then(|mut it| it.next()) {
            locks[usize::from(self.shard_of(first?.name.as_bytes()))] = chunk.to_vec();
        } else {
            for lock in held_locks(chunk) {
                let lock = lock?;
                lock.encode(&mut locks[usize::from(self.shard_of(lock.key))]);
            }
        }
        for (shard, locks) in locks.into_iter().enumerate() {
            self.dispatched_to[shard] = index;
            self.send(
                shard,
                FromReplica::Restore(Restored {
                    index,
                    token,
                    locks,
                }),
            );
        }
        Ok(())
    }

    /// Sends one message to one shard.
    pub(super) fn send_to(&mut self, shard: u16, message: FromReplica) {
        self.send(usize::from(shard), message);
    }

    /// The shard that owns `key`.
    pub(super) fn shard_of(&self, key: &[u8]) -> u16 {
        shard_of(key_hash(self.key_seed, key), self.shards())
    }

    /// Sends one message to every shard.
    pub(super) fn broadcast(&mut self, message: impl Fn() -> FromReplica) {
        for shard in 0..self.to_shards.len() {
            self.send(shard, message());
        }
    }

    /// Sends `End` as the last message to every shard, discarding unsent messages.
    pub(super) fn end(&mut self) {
        if !self.ended {
            self.to_shards.iter_mut().for_each(Backlog::clear);
            self.broadcast(|| FromReplica::End);
            self.ended = true;
        }
    }

    /// Whether a follower should let committed entries accumulate, instead of waking its shards for
    /// each batch. This needs no timer, because the leader's next message starts another turn.
    pub(super) fn may_defer(&self, now_us: u64) -> bool {
        // A former leader's clients are waiting for the outcomes.
        now_us < self.follower_due_us && self.outcomes.is_empty()
    }

    /// Sends the entries up to `commit` to the shards, as far as backpressure allows.
    ///
    /// This may include entries not yet on the local disk. A majority has them, so clients need not
    /// wait for a slow local write.
    pub(super) fn run(
        &mut self,
        now_us: u64,
        log: &Log,
        tail: &Tail,
        commit: LogIndex,
        actions: &mut impl Submit<ReadLog>,
    ) {
        while !self.is_paused() && self.cursor <= commit {
            let cursor = self.cursor;
            let mut due = self.proposed.iter().take_while(|it| it.last() <= commit);
            let next_unread = due.find(|it| it.first >= cursor && self.may_hand_back(it));
            let up_to = next_unread.map_or(commit, |it| it.first.previous());
            let held = || (!tail.is_resetting()).then(|| tail.held(cursor, up_to))?;
            if let Some(proposed) = self.proposed.pop_front_if(|_| up_to < cursor) {
                self.hand_back(proposed, now_us);
            } else if let Some(entries) = self.read.pop_front_if(|it| it.first <= up_to) {
                self.dispatch(entries.run().records(), up_to, now_us);
                if self.cursor <= entries.last() {
                    self.read.push_front(entries);
                }
            } else if let Some(run) = held() {
                self.dispatch(run.records(), up_to, now_us);
                debug_assert!(self.cursor > cursor, "the cached run starts at the cursor");
            } else {
                return self.start_read(up_to, log, tail, actions);
            }
            while self
                .proposed
                .pop_front_if(|it| it.last() < self.cursor)
                .is_some()
            {}
            if self.cursor > commit {
                self.follower_due_us = now_us + FOLLOWER_APPLY_INTERVAL_US;
            }
        }
    }

    fn start_read(
        &mut self,
        up_to: LogIndex,
        log: &Log,
        tail: &Tail,
        actions: &mut impl Submit<ReadLog>,
    ) {
        if self.is_reading {
            return;
        }
        let read = ReadLog::new(Reader::Shards, self.cursor, up_to, log, tail);
        if !read.is_empty() {
            self.is_reading = true;
            actions.submit(read);
        }
    }

    /// Whether a batch can return to its shard unread. Otherwise it is routed as on a follower.
    fn may_hand_back(&self, proposed: &Proposed) -> bool {
        let is_hashed = |every| proposed.first.0.next_multiple_of(every) <= proposed.last().0;
        !proposed.batch.has_sets && !self.hash_every.is_some_and(is_hashed)
    }

    fn hand_back(&mut self, proposed: Proposed, now_us: u64) {
        let (term, shard, index) = (proposed.term, usize::from(proposed.shard), proposed.last());
        debug_assert_eq!(proposed.first, self.cursor);
        (self.cursor, self.dispatched_to[shard]) = (index.next(), index);
        self.dispatched = Some(EntryId { term, index });
        let commands = IndexedCommands::of(proposed.first, proposed.batch);
        self.send_commands(shard, commands, now_us);
    }

    /// Informs the shards which of their proposals were lost, given that the entry at `index`
    /// committed with `term`.
    pub(super) fn resolve_outcomes(&mut self, index: LogIndex, term: Term) {
        for pending in self.outcomes.committed(index, term) {
            self.report(pending, ProposalOutcome::Dropped);
        }
    }

    fn report(&mut self, pending: Pending, outcome: ProposalOutcome) {
        let Ok(command) = Command::decode(&pending.payload) else {
            unreachable!("a locally encoded command failed to decode");
        };
        let (shard, commands) = (self.shard_of(command.key()), vec![pending.payload]);
        self.send_to(shard, FromReplica::Dropped { commands, outcome });
    }

    /// Sends the next committed entries in `all` to the shards.
    fn dispatch<'a>(
        &mut self,
        all: impl Iterator<Item = RecordRef<'a>>,
        commit: LogIndex,
        now_us: u64,
    ) {
        let shards = self.to_shards.len();
        let mut commands = vec![IndexedCommands::default(); shards];
        let (mut taken, mut bytes) = (0, 0);
        let mut barrier = None;
        let mut hashed = None;
        for record in all {
            if record.index < self.cursor {
                continue;
            }
            if record.index > commit
                || taken == COMMITTED_RECORDS_PER_MESSAGE
                || bytes >= COMMITTED_BYTES_PER_MESSAGE
            {
                break;
            }
            if record.term > self.term {
                // A message holds entries of one term, which share a leader and a token offset.
                if taken > 0 {
                    break;
                }
                // Terms never decrease along the log, so forget the older ones.
                self.term = record.term;
                self.led.retain(|led| *led >= record.term);
                self.token_offsets.forget_before(record.term);
            }
            if !self.outcomes.is_empty() {
                // This entry shows that some of this node's proposals will never commit. Send the
                // entries collected so far first: shards must apply them before they are notified
                // of those failures.
                if taken > 0 && self.outcomes.would_drop(record.term) {
                    break;
                }
                self.resolve_outcomes(record.index, record.term);
            }
            taken += 1;
            self.cursor = record.index.next();
            self.dispatched = Some(EntryId {
                term: record.term,
                index: record.index,
            });
            match record.kind {
                RecordKind::Command => {
                    // The shard that gets an undecodable command reports the corruption and exits.
                    let command = Command::decode(record.payload);
                    let mut route = |key| {
                        let shard = usize::from(shard_of(key_hash(self.key_seed, key), shards));
                        // A shard may own several keys of a set, but gets the entry only once.
                        if self.dispatched_to[shard] != record.index {
                            commands[shard].push(record.index, record.payload);
                            bytes += record.payload.len();
                            self.dispatched_to[shard] = record.index;
                        }
                    };
                    match command.as_ref().ok().and_then(Command::keys) {
                        Some(keys) => keys.iter().for_each(route),
                        None => route(match command {
                            Ok(command) => command.key(),
                            Err(_) => RoomCommand::name_in(record.payload).unwrap_or_default(),
                        }),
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
        for (shard, commands) in commands.into_iter().enumerate() {
            if !commands.is_empty() {
                self.send_commands(shard, commands, now_us);
            }
        }
        if let Some(index) = hashed {
            self.broadcast(|| FromReplica::StateSum { index });
        }
        if let Some(index) = barrier {
            // The loop above stopped at the new leader's no-op entry, so each shard receives
            // `Barrier` exactly at that point in the log.
            self.broadcast(|| FromReplica::Barrier { index });
        }
    }

    fn send_commands(&mut self, shard: usize, commands: IndexedCommands, now_us: u64) {
        let committed = Committed {
            commands,
            own: self.led.contains(&self.term),
            token_offset: self.token_offsets.get(self.term).unwrap_or(0),
            // The cast wraps on purpose, as the shards' timestamps do.
            since_us: now_us as u32,
        };
        self.send(shard, FromReplica::Committed(committed));
    }

    fn send(&mut self, shard: usize, message: FromReplica) {
        if !self.ended {
            self.to_shards[shard].send(message);
        }
    }

    /// Retries the messages that were held back because a shard's channel was full.
    pub(super) fn flush(&mut self) {
        let busy = self.to_shards.iter_mut().filter(|it| it.byte_len() > 0);
        busy.for_each(Backlog::flush);
    }
}

#[cfg(test)]
mod tests;
