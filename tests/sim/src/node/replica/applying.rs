//! Sends committed commands and control messages, such as snapshot requests, to the shards in log
//! order.

use std::collections::BTreeMap;
use std::rc::Rc;

use ticketing::channels::owner_of;
use ticketing::locks::{Command, ProposalOutcome, key_hash};
use ticketing_raftlog::raft::{AppendKind, EntryId, Snapshot};
use ticketing_raftlog::{LogIndex, Position};
use xxhash_rust::xxh3::xxh3_64;

use super::{CaptureState, Replica, SNAPSHOT_HEADER_BYTES};
use crate::node::journal::Journal;
use crate::node::messages::{
    Effect, LeaderState, Observation, PeerFrame, Record, SnapshotFile, ToShard,
};

impl Replica {
    pub(super) fn dispatch(&mut self, journal: &mut impl Journal, effects: &mut Vec<Effect>) {
        let commit = self.core.commit();
        if self.cursor > commit {
            if self.snapshot_wanted {
                self.begin_capture(journal, effects);
            }
            return;
        }
        let mut records: Vec<Vec<Record>> = vec![Vec::new(); self.shards];
        while self.cursor <= commit {
            let index = self.cursor;
            let Some(entry) = journal.entry(index).cloned() else {
                // The entry is gone because a snapshot that covers it is being installed. Stop
                // applying for now.
                break;
            };
            let mut dropped = Vec::new();
            let own = self
                .outcomes
                .committed(index, entry.term, |pending| dropped.push(pending));
            for pending in dropped {
                // Send the earlier committed entries before reporting this dropped proposal, so
                // that the shard sees outcomes in log order.
                self.send_records(&mut records, index.previous(), effects);
                let to = ToShard::Dropped(pending.payload, ProposalOutcome::Dropped);
                effects.push(Effect::ToShard(pending.shard, to));
            }
            if entry.kind == AppendKind::Commands {
                let Ok(command) = Command::decode(&entry.payload) else {
                    panic!("cannot decode the committed command at index {index}");
                };
                let owner = |key: &[u8]| owner_of(key_hash(self.key_seed, key), self.shards);
                let mut owners = match command.keys() {
                    Some(keys) => keys.iter().map(owner).collect(),
                    None => vec![owner(command.key())],
                };
                owners.sort_unstable();
                owners.dedup();
                for owner in owners {
                    records[usize::from(owner)].push(Record {
                        index,
                        payload: entry.payload.clone(),
                        own: own.is_some(),
                    });
                }
            }
            self.cursor = index.next();
            let begins_term = self.leading.is_some() && self.core.term_start() == Some(index);
            if begins_term || index.0.is_multiple_of(self.hash_every) {
                self.send_records(&mut records, index, effects);
                self.notify_shards(&ToShard::Barrier(index), effects);
            }
            let since = self
                .snapshots
                .back()
                .map_or(LogIndex(0), |file| file.snapshot.last.index);
            let applied = index.0.saturating_sub(since.0.max(journal.first_index().0));
            if (applied >= self.snapshot_every || self.snapshot_wanted)
                && self.capture.is_none()
                && !self.saving
            {
                self.send_records(&mut records, index, effects);
                self.begin_capture(journal, effects);
            }
        }
        self.send_records(&mut records, self.cursor.previous(), effects);
    }

    pub(super) fn send_records(
        &mut self,
        records: &mut [Vec<Record>],
        through: LogIndex,
        effects: &mut Vec<Effect>,
    ) {
        for (shard, records) in records.iter_mut().enumerate() {
            let committed = ToShard::Committed {
                through,
                records: std::mem::take(records),
            };
            effects.push(Effect::ToShard(shard as u16, committed));
        }
    }

    /// If possible, requests the shards to copy their locks for a snapshot at the last index sent
    /// to them.
    pub(super) fn begin_capture(&mut self, journal: &mut impl Journal, effects: &mut Vec<Effect>) {
        let index = self.cursor.previous();
        let newest = self
            .snapshots
            .back()
            .map_or(LogIndex(0), |file| file.snapshot.last.index);
        let (Some(term), Some(entry)) = (journal.term_at(index), self.core.config_at(index)) else {
            return;
        };
        if self.capture.is_some()
            || self.saving
            || index <= newest
            || index > self.core.commit().min(self.core.persisted())
        {
            return;
        }
        self.snapshot_wanted = false;
        self.capture = Some(CaptureState {
            last: EntryId { term, index },
            config: entry,
            position: Position::ZERO,
            parts: BTreeMap::new(),
        });
        self.notify_shards(&ToShard::Capture(index), effects);
    }

    pub(super) fn captured(
        &mut self,
        shard: u16,
        index: LogIndex,
        bytes: Vec<u8>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(capture) = self
            .capture
            .as_mut()
            .filter(|capture| capture.last.index == index)
        else {
            return;
        };
        capture.parts.insert(shard, bytes);
        if capture.parts.len() < self.shards {
            return;
        }
        let Some(capture) = self.capture.take() else {
            return;
        };
        let mut file = Vec::with_capacity(SNAPSHOT_HEADER_BYTES);
        file.extend_from_slice(&capture.last.index.0.to_le_bytes());
        file.extend_from_slice(&capture.last.term.0.to_le_bytes());
        file.extend(capture.parts.into_values().flatten());
        self.saving = true;
        let file = SnapshotFile {
            snapshot: Snapshot {
                last: capture.last,
                bytes: file.len() as u64,
                id: xxh3_64(&file),
            },
            config: capture.config,
            locks: Rc::from(file),
            position: capture.position,
        };
        effects.push(Effect::SaveSnapshot(file, false));
    }

    pub(super) fn restore(&mut self, file: &SnapshotFile, effects: &mut Vec<Effect>) {
        let restore = ToShard::Restore {
            index: file.snapshot.last.index,
            locks: Rc::from(&file.locks[SNAPSHOT_HEADER_BYTES..]),
        };
        self.notify_shards(&restore, effects);
    }

    pub(super) fn reached(
        &mut self,
        shard: u16,
        index: LogIndex,
        sum: u128,
        effects: &mut Vec<Effect>,
    ) {
        let reached = &mut self.reached[usize::from(shard)];
        *reached = (*reached).max(index);
        if index.0.is_multiple_of(self.hash_every) {
            let sums = self.sums.entry(index).or_default();
            sums.push(sum);
            if sums.len() == self.shards {
                let sum = sums.iter().fold(0, |all: u128, sum| all.wrapping_add(*sum));
                self.sums.remove(&index);
                effects.push(Effect::Observation(Observation::StateHash(index, sum)));
            }
        }
        let (Some(term), Some(start)) = (self.leading, self.core.term_start()) else {
            return;
        };
        if self.ready || self.reached.iter().any(|reached| *reached < start) {
            return;
        }
        self.ready = true;
        effects.push(Effect::Observation(Observation::Ready(term)));
        self.notify_shards(&ToShard::LeaderState(LeaderState::Ready(term)), effects);
        let config = self.core.config().config;
        for member in config.members() {
            effects.push(Effect::Send(member, PeerFrame::Ready { term }));
        }
    }
}
