//! Logs the commands by which every room skips the numbers that a dropped write may have issued.

use ticketing_raftlog::{EntryKind, LogReader, Opened, RecordKind, blocking};

use crate::disk::{disk_error, with_reserve};
use crate::fatal::{Fatal, FatalError};
use crate::rooms::{InvalidRoomCommand, NumberSkips, RoomCommand, commands_in_chunk};

/// A room's commands take under 2 KiB, so the batch fits the smallest segment.
const ROOMS_PER_BATCH: usize = 16;

/// Appends to the recovered log, in its last term. Blocks.
pub(super) fn skip(opened: &mut Opened, count: u64) -> Result<(), FatalError> {
    let rooms = read_rooms(opened)?.commands(count);
    let (log, term) = (&mut opened.log, opened.recovery.last_term);
    for rooms in rooms.chunks(ROOMS_PER_BATCH) {
        with_reserve(&log.reserve(), || {
            let mut batch = log.begin(Vec::new());
            for command in rooms.iter().flatten() {
                let mut payload = Vec::new();
                command.encode(&mut payload);
                let pushed = batch.push(EntryKind::Command, term, &payload);
                pushed.expect("the rooms' commands fit one batch");
            }
            blocking::append_batch(log, batch)
        })
        .map_err(|error| disk_error(&error, "skipping the numbers of the waiting rooms"))?;
    }
    opened.recovery.last_index = log.next_index().previous();
    if !rooms.is_empty() {
        tracing::warn!(
            rooms = rooms.len(),
            "each waiting room skips {count} numbers, so that none is issued twice"
        );
    }
    Ok(())
}

fn read_rooms(opened: &Opened) -> Result<NumberSkips, FatalError> {
    let (log, dir) = (&opened.log, opened.data_dir.path());
    let mut skips = NumberSkips::default();
    let mut observe = |command: Result<RoomCommand, InvalidRoomCommand>| {
        command
            .map(|command| skips.observe(command))
            .map_err(|error| {
                Fatal::Corrupt.error(format_args!(
                    "{}: {error}; the data is damaged or from another version",
                    dir.display()
                ))
            })
    };
    // `opened.snapshot` is for the shards, and cannot be read twice.
    if let Some(mut snapshot) = LogReader::open(log.fs(), dir)?.snapshot()? {
        let mut chunk = Vec::new();
        while snapshot.next_chunk(&mut chunk)?.is_some() {
            let mut commands = commands_in_chunk(&chunk).into_iter().flatten();
            commands.try_for_each(&mut observe)?;
        }
    }
    for batch in log.batches() {
        for record in batch.entries() {
            if record.kind == RecordKind::Command
                && record.index > log.index().base()
                && RoomCommand::name_in(record.payload).is_some()
            {
                observe(RoomCommand::decode(record.payload))?;
            }
        }
    }
    Ok(skips)
}
