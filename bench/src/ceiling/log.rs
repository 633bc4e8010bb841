//! A minimal stand-in for the log that syncs one block per batch of replies, to measure the lowest
//! possible cost of durability.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Mode, OFlags};

const BLOCK_BYTES: usize = 4_096;
/// The file size in blocks. The whole file is preallocated, like a real log segment.
const BLOCKS: u64 = 2_048;

/// An anonymous file written with direct I/O, like Ticketing's log.
#[derive(Debug)]
pub(super) struct Log {
    file: File,
    /// Larger than one block, so that a block aligned for direct I/O always fits inside.
    buffer: Vec<u8>,
    next_block: u64,
}

impl Log {
    pub(super) fn new(dir: &Path) -> io::Result<Log> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::DIRECT | OFlags::DSYNC;
        let file = rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR)?;
        let mut log = Log {
            file: file.into(),
            buffer: vec![0; 2 * BLOCK_BYTES],
            next_block: 0,
        };
        for _ in 0..BLOCKS {
            log.append()?;
        }
        Ok(log)
    }

    /// Writes the next block and returns once it is durable.
    pub(super) fn append(&mut self) -> io::Result<()> {
        let start = self.buffer.as_ptr().align_offset(BLOCK_BYTES);
        let block = &self.buffer[start..start + BLOCK_BYTES];
        self.file
            .write_all_at(block, self.next_block * BLOCK_BYTES as u64)?;
        self.next_block = (self.next_block + 1) % BLOCKS;
        Ok(())
    }
}
