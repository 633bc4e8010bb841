//! A buffer of proposed commands.

use super::command::Command;

/// Size of the header before each command: its length (u32), then the number of commands left in
/// its group (u32). A group is appended to the log as a whole.
const FRAME_BYTES: usize = 8;

/// Commands to append to the log, grouped into [`Unit`]s.
///
/// The buffer keeps its capacity across [`Proposals::clear`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proposals {
    bytes: Vec<u8>,
    commands: usize,
}

impl Proposals {
    /// An empty buffer.
    pub fn new() -> Self {
        Self::default()
    }

    /// The number of commands.
    pub fn len(&self) -> usize {
        self.commands
    }

    /// Whether there are no commands.
    pub fn is_empty(&self) -> bool {
        self.commands == 0
    }

    /// The buffer's size in bytes, including each command's frame header.
    pub fn byte_len(&self) -> usize {
        self.bytes.len()
    }

    /// Empties the buffer, keeping its memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.commands = 0;
    }

    /// Adds a command that need not be adjacent to any other in the log.
    pub fn push(&mut self, command: Command<'_>) {
        self.frame(command, 0);
    }

    /// Adds two commands that must be adjacent in the log.
    pub fn push_pair(&mut self, first: Command<'_>, second: Command<'_>) {
        self.frame(first, 1);
        self.frame(second, 0);
    }

    /// Moves all commands from `other` to the end of this buffer.
    pub fn append(&mut self, other: &mut Proposals) {
        self.bytes.extend_from_slice(&other.bytes);
        self.commands += other.commands;
        other.clear();
    }

    /// Appends a copy of `unit`, a group of commands that must stay adjacent in the log.
    pub fn push_unit(&mut self, unit: Unit<'_>) {
        self.bytes.extend_from_slice(unit.bytes);
        self.commands += unit.len();
    }

    /// Iterates in order over the groups of commands that must be appended together.
    pub fn units(&self) -> Units<'_> {
        Units { bytes: &self.bytes }
    }

    /// The encoded commands one by one, in order, ignoring which must be appended together.
    pub fn payloads(&self) -> impl Iterator<Item = &[u8]> {
        Frames { bytes: &self.bytes }.map(|(payload, _)| payload)
    }

    fn frame(&mut self, command: Command<'_>, following: u32) {
        // The cast is lossless: a command is at most `COMMAND_BYTES_MAX` long.
        self.bytes
            .extend_from_slice(&(command.encoded_len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(&following.to_le_bytes());
        command.encode(&mut self.bytes);
        self.commands += 1;
    }
}

/// One command, or a pair that must be adjacent in the log, such as a Release and the next Grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unit<'a> {
    bytes: &'a [u8],
}

impl<'a> Unit<'a> {
    /// The number of commands: 1 or 2.
    pub fn len(&self) -> usize {
        self.payloads().count()
    }

    /// Always `false`, because a unit has at least one command.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The payloads, in order.
    pub fn payloads(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        Frames { bytes: self.bytes }.map(|(payload, _)| payload)
    }
}

/// Iterates over a [`Proposals`] buffer, yielding each group of commands that must be appended
/// together.
#[derive(Clone, Debug)]
pub struct Units<'a> {
    bytes: &'a [u8],
}

impl<'a> Iterator for Units<'a> {
    type Item = Unit<'a>;

    fn next(&mut self) -> Option<Unit<'a>> {
        let mut frames = Frames { bytes: self.bytes };
        while let Some((_, following)) = frames.next() {
            if following == 0 {
                let (unit, rest) = self.bytes.split_at(self.bytes.len() - frames.bytes.len());
                self.bytes = rest;
                return Some(Unit { bytes: unit });
            }
        }
        None
    }
}

/// Iterates over encoded commands, each with the number of commands left in its group.
struct Frames<'a> {
    bytes: &'a [u8],
}

impl<'a> Iterator for Frames<'a> {
    type Item = (&'a [u8], u32);

    fn next(&mut self) -> Option<Self::Item> {
        let (header, rest) = self.bytes.split_first_chunk::<FRAME_BYTES>()?;
        let [l0, l1, l2, l3, following @ ..] = *header;
        let len = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        // This cannot fail, because `len` was written by this module.
        let (payload, rest) = rest.split_at_checked(len)?;
        self.bytes = rest;
        Some((payload, u32::from_le_bytes(following)))
    }
}
