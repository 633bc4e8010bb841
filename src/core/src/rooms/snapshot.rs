//! Stores rooms in a snapshot, as the commands that rebuild them. Each room takes one or more chunks.

use bytes::Buf as _;
use ticketing_raftlog::CommandFormat;

use super::command::{InvalidRoomCommand, RoomCommand, RoomOperation};
use super::record::Record;
use crate::bug;

/// Starts a room's chunk. A chunk of locks starts with a fencing token, which is never 0.
const MARKER: [u8; 8] = [0; 8];
/// Keeps a chunk within 114 KiB, so that encoding it occupies the shard only briefly.
const COMMANDS_PER_CHUNK: u32 = 8;

/// A copy of a shard's rooms at one log index. It shrinks as its chunks are written.
#[derive(Debug, Default)]
pub struct RoomCapture {
    records: Vec<Record>,
    /// Whether a chunk of the current room, which is the last in `records`, has been written.
    has_begun: bool,
}

impl RoomCapture {
    pub(super) fn new(records: Vec<Record>) -> Self {
        Self {
            records,
            has_begun: false,
        }
    }

    /// Returns the number of commands in the next chunk, and its bytes.
    pub fn next_chunk(&mut self) -> Option<(u32, Vec<u8>)> {
        let record = self.records.last_mut()?;
        let mut header = (!self.has_begun).then(|| record.header_command());
        if bug::SnapshotForgetsDraw.injected()
            && let Some(RoomOperation::Create(header)) =
                header.as_mut().map(|command| &mut command.operation)
        {
            header.settings.draw = None;
        }
        let commands = header
            .into_iter()
            .chain(std::iter::from_fn(|| record.take_page_command()));
        let (mut count, mut bytes, mut payload) = (0, MARKER.to_vec(), Vec::new());
        for command in commands.take(COMMANDS_PER_CHUNK as usize) {
            command.encode(&mut payload);
            bytes.extend((payload.len() as u16).to_le_bytes());
            bytes.append(&mut payload);
            count += 1;
        }
        self.has_begun = self.records.pop_if(|it| it.memory_numbers() == 0).is_none();
        Some((count, bytes))
    }
}

/// The commands of a room's chunk, up to the first error. `None` for a chunk of locks.
pub fn commands_in_chunk(
    chunk: &[u8],
) -> Option<impl Iterator<Item = Result<RoomCommand, InvalidRoomCommand>>> {
    let mut rest = chunk.strip_prefix(&MARKER)?;
    Some(std::iter::from_fn(move || {
        (!rest.is_empty()).then(|| split_command(&mut rest).inspect_err(|_| rest = &[]))
    }))
}

/// The newest format of the commands in a chunk. Only a room's first command has settings, which decide it.
pub fn format_of_chunk(chunk: &[u8]) -> CommandFormat {
    let first = chunk
        .strip_prefix(&MARKER)
        .and_then(|rest| rest.get(size_of::<u16>()..));
    first.map(RoomCommand::format_of).unwrap_or_default()
}

fn split_command(input: &mut &[u8]) -> Result<RoomCommand, InvalidRoomCommand> {
    let len = input.try_get_u16_le()?.into();
    RoomCommand::decode(input.split_off(..len).ok_or(InvalidRoomCommand("length"))?)
}
