//! Routes the events that relate log entries to time: fencing tokens to the wall clock
//! ([`token_clock`]), and leases to the boot clock ([`lease_clock`]).

pub(super) mod lease_clock;
pub(super) mod token_clock;

use ticketing_raftlog::raft::EntryId;
use ticketing_raftlog::{LogIndex, NodeId, Opened};

use super::Replica;
use crate::channels::messages::FromReplica;
use crate::fencing::TokenOffsets;
use crate::metrics::health::Problem;
use crate::peers::wire::{Body, CommitAges};

pub(super) fn recover_token_offsets(opened: &Opened) -> TokenOffsets {
    let mut offsets = TokenOffsets::default();
    if let Some(snapshot) = &opened.snapshot {
        offsets.add_snapshot(snapshot);
    }
    for batch in opened.log.batches() {
        batch
            .entries()
            .for_each(|record| offsets.add_record(&record));
    }
    offsets
}

impl Replica {
    /// Runs at the end of a turn, when the commit index is final.
    pub(super) fn maintain_clocks(&mut self) {
        let now = self.now;
        if let Some(token) = self.token_of(self.core.commit()) {
            self.lease_clock.committed(token, now);
            if self.is_ready() {
                self.token_clock.check(token, now);
            }
        }
        let is_ahead = self.is_ready() && self.token_clock.is_suspended();
        self.counters.health.set(Problem::TokensAhead, is_ahead);
        // A snapshot replaces the batch headers that would stand in for the file.
        let snapshot = self.snapshots.in_progress();
        let urgent_token = snapshot.map_or(0, |last| self.dispatcher.token_offsets.token(last));
        self.lease_clock.save(now, urgent_token, &mut self.actions);
        if let Some(index) = self.core.term_start().filter(|_| self.is_ready()) {
            let term = self.core.term();
            let noop_token = self.dispatcher.token_offsets.token(EntryId { term, index });
            if let Some(times) = self.lease_clock.for_shards(term, noop_token, now) {
                self.dispatcher
                    .broadcast(|| FromReplica::CommitTimes(times.clone()));
            }
        }
        if let Some(leader) = self.core.leader().filter(|_| self.cluster.is_some())
            && self.lease_clock.is_sharing_due(leader, now)
        {
            match self.leadership.term() {
                Some(_) => self.send_commit_ages(self.core.config().config.members()),
                None => self.send_commit_ages([leader]),
            }
        }
    }

    pub(super) fn send_commit_ages(&mut self, peers: impl IntoIterator<Item = NodeId>) {
        let ages = self.lease_clock.ages(self.now);
        for peer in peers {
            self.send_frame(peer, Body::CommitAges(CommitAges(&ages)));
        }
    }

    fn token_of(&self, index: LogIndex) -> Option<u64> {
        let term = self.core.term_at(index)?;
        Some(self.dispatcher.token_offsets.token(EntryId { term, index }))
    }
}
