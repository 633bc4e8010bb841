//! Rebuilds a single node's locks and rooms from its data directory, as the first snapshot of a new cluster
//! (`docs/adr/0031-growing-from-one-node.md`).

use std::fmt;
use std::path::Path;

use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::limits::FIRST_INDEX;
use ticketing_raftlog::raft::EntryId;
use ticketing_raftlog::{BootId, BootTime, InitialState, LogIndex, RecordKind, SingleLog, Verdict};

use super::clocks::lease_clock::{CommitTimesFile, mark_of_write};
use crate::fatal::{Fatal, FatalError};
use crate::fencing::{OFFSET_MAX, TokenOffsets};
use crate::limits::SNAPSHOT_LOCKS_PER_CHUNK;
use crate::locks::{
    Command, CommitTimes, LockTable, Outputs, Proposer, Shape, TableLimits, held_locks, key_hash,
};
use crate::rooms::{
    Now, RoomCommand, RoomLimits, RoomOutputs, RoomTable, commands_in_chunk, format_of_chunk,
};

/// The tables' clock stands still, so only commit times shorten a lease.
const NOW: Now = Now { ms: 0, unix_ms: 0 };

/// The state that a single node would have after a restart.
#[derive(Debug)]
pub struct SingleState {
    /// Each lease has the time that it had left when it was read, or more. Every later token exceeds the node's.
    pub initial: InitialState,
    /// The grants whose lease may still be running.
    pub live_leases: u64,
    pub rooms: usize,
    /// Whether the log ends in a write that never completed, which was left out.
    pub is_tail_torn: bool,
}

/// One shard that owns every key and room. A snapshot does not depend on the number of shards.
struct Tables {
    locks: LockTable,
    rooms: RoomTable<()>,
    outputs: Outputs,
}

impl SingleState {
    /// Neither locks nor changes `dir`. Returns `None` if a machine crash lost the log under memory durability.
    /// Blocks.
    ///
    /// # Errors
    /// `dir` is not a single node's, that node could not start, or it has yet to wait out a dropped write.
    pub fn read(
        fs: &Fs,
        dir: &Path,
        boot_id: BootId,
        now: BootTime,
    ) -> Result<Option<Self>, FatalError> {
        let Some(log) = SingleLog::read(fs, dir, boot_id)? else {
            return Ok(None);
        };
        if log.report.may_lack_writes {
            return Err(Fatal::DataDir.error(format_args!(
                "{}: a crash lost or damaged the end of the log, and clients may still hold its grants; run \
                 the single node until `ticketing status` says `serving`, and stop it again",
                dir.display()
            )));
        }
        let damaged = |index: LogIndex| {
            Fatal::Corrupt.error(format_args!(
                "{}: cannot decode the state at index {index}; it is damaged or from another version",
                dir.display()
            ))
        };
        let (mut tables, mut offsets) = (Tables::new(), TokenOffsets::default());
        let covered = log.report.snapshot.map_or(LogIndex(0), |it| it.index);
        if let Some(mut snapshot) = log.reader.snapshot()? {
            offsets.add_snapshot(&snapshot);
            let mut chunk = Vec::new();
            while snapshot.next_chunk(&mut chunk)?.is_some() {
                if !tables.restore(&chunk) {
                    return Err(damaged(covered));
                }
            }
        }
        let (mut writes, mut undecodable) = (Vec::new(), None);
        log.reader.for_each(&log.report, |_, batch| {
            let mut last_token = None;
            let entries = batch.records().filter(|it| it.kind.is_entry());
            for record in entries.filter(|it| it.index > covered) {
                offsets.add_record(&record);
                let (term, index) = (record.term, record.index);
                let token = *last_token.insert(offsets.token(EntryId { term, index }));
                if record.kind == RecordKind::Command && !tables.apply(token, record.payload) {
                    undecodable.get_or_insert(index);
                }
            }
            let written = Some(batch.written()).filter(|it| it.precedes(now));
            writes.extend(last_token.zip(written));
        })?;
        if let Some(index) = undecodable {
            return Err(damaged(index));
        }

        let (term, index) = (log.report.last_term, log.report.last_index);
        let file = CommitTimesFile::at(fs, dir, log.reader.identity().cluster_id);
        let times = file.load(|written| written.precedes(now));
        let mut times = times
            .unwrap_or_default()
            .up_to(offsets.token(EntryId { term, index }));
        let saved = times.marks().next_back();
        for (token, written) in writes {
            if let Some(mark) = mark_of_write(saved, token, written) {
                times.insert(mark);
            }
        }
        tables.backdate(times.shifted(-now.ms.cast_signed()));

        // The new log starts at the usual index, so its offset makes up for the indexes of the old one.
        let offset = offsets.get(term).unwrap_or(0).max(log.stored_offset);
        let token_offset = (log.used_index.0 + offset).saturating_sub(FIRST_INDEX - 1);
        if token_offset > OFFSET_MAX {
            return Err(Fatal::DataDir.error(format_args!(
                "{}: a wrong clock has raised the fencing tokens too far for a cluster to continue them; move to \
                 a new cluster instead (see docs/guide/maintenance.md)",
                dir.display()
            )));
        }
        let is_tail_torn = log.report.verdict != Verdict::Clean;
        Ok(Some(tables.capture(token_offset, is_tail_torn)))
    }
}

impl fmt::Display for SingleState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (rooms, leases) = (self.rooms, self.live_leases);
        let [s, t] = [rooms as u64, leases].map(|count| if count == 1 { "" } else { "s" });
        write!(f, "{rooms} room{s} and {leases} live lease{t}")
    }
}

impl Tables {
    fn new() -> Self {
        // These limit only requests and the memory that is allocated up front.
        let limits = TableLimits {
            locks_total: 1,
            waiters_total: 1,
            ..TableLimits::default()
        };
        Self {
            locks: LockTable::new(limits, NOW.ms),
            rooms: RoomTable::new(RoomLimits::DEFAULT, Default::default()),
            outputs: Outputs::default(),
        }
    }

    /// Returns `false` if the snapshot's chunk has an invalid lock or room.
    fn restore(&mut self, chunk: &[u8]) -> bool {
        match commands_in_chunk(chunk) {
            Some(mut commands) => commands.all(|it| it.map(|it| self.apply_to_room(&it)).is_ok()),
            None => held_locks(chunk).all(|lock| {
                lock.is_ok_and(|it| self.locks.restore_lock(NOW.ms, key_hash(0, it.key), &it))
            }),
        }
    }

    /// Returns `false` if the command cannot be decoded.
    fn apply(&mut self, token: u64, payload: &[u8]) -> bool {
        if RoomCommand::name_in(payload).is_some() {
            let command = RoomCommand::decode(payload);
            return command.map(|it| self.apply_to_room(&it)).is_ok();
        }
        let (locks, out) = (&mut self.locks, &mut self.outputs);
        Command::decode(payload)
            .map(|it| {
                locks.apply(
                    NOW.ms,
                    token,
                    key_hash(0, it.key()),
                    it,
                    Proposer::Foreign,
                    out,
                )
            })
            .is_ok()
    }

    fn apply_to_room(&mut self, command: &RoomCommand) {
        self.rooms.apply(NOW, command, &mut RoomOutputs::default());
    }

    fn backdate(&mut self, times: CommitTimes) {
        self.locks.backdate_leases(times);
        // A follower has no other work that is due.
        while self.locks.next_deadline_ms() == Some(NOW.ms) {
            self.locks.advance(NOW.ms, &mut self.outputs);
        }
    }

    fn capture(mut self, token_offset: u64, is_tail_torn: bool) -> SingleState {
        let mut rooms = self.rooms.capture();
        let mut chunks = Vec::from_iter(std::iter::from_fn(|| rooms.next_chunk()));
        let formats = chunks.iter().map(|(_, body)| format_of_chunk(body));
        let command_format = formats.max().unwrap_or_default();
        let (mut live_leases, mut has_more) = (0, true);
        self.locks.begin_snapshot(NOW.ms);
        while has_more {
            let mut body = Vec::new();
            let chunk = self
                .locks
                .snapshot_chunk(SNAPSHOT_LOCKS_PER_CHUNK, &mut body);
            let grants = held_locks(&body).flatten();
            live_leases += grants
                .filter(|it| it.left_ms > 0 && it.shape != Shape::SetMember)
                .count() as u64;
            chunks.extend((chunk.locks > 0).then_some((chunk.locks, body)));
            has_more = chunk.more;
        }
        SingleState {
            initial: InitialState {
                token_offset,
                command_format,
                chunks,
            },
            live_leases,
            rooms: self.rooms.status(NOW).len(),
            is_tail_torn,
        }
    }
}

#[cfg(test)]
mod tests;
