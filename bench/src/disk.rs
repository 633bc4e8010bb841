//! Durable writes as the server makes them, and how many of them the disk allows.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::{Duration, Instant};

use ticketing_harness::process::temp_dir;

use crate::median;

const WRITE_BYTES_MAX: usize = 1 << 20;
const BLOCK_BYTES: usize = 4_096;
/// The file is written in a circle.
const FILE_BYTES: usize = 64 << 20;

/// A temporary file. As in the server, a sync is one direct write to space that was written before.
pub struct DurableFile {
    file: File,
    memory: Vec<u8>,
    offset: usize,
}

impl DurableFile {
    /// Creates and zero-fills the file. Uses buffered writes if direct ones are unavailable.
    pub fn create() -> io::Result<Self> {
        let dir = temp_dir();
        let path = dir.path().join("log");
        std::fs::write(&path, vec![0; FILE_BYTES])?;
        File::open(&path)?.sync_all()?;
        // Not rustix's `OFlags::DSYNC`, which is `O_SYNC`, and would also sync the file's timestamps.
        let open = |more| {
            let flags = libc::O_DSYNC | more;
            File::options().write(true).custom_flags(flags).open(&path)
        };
        Ok(Self {
            file: open(libc::O_DIRECT).or_else(|_| open(0))?,
            memory: vec![0; WRITE_BYTES_MAX + BLOCK_BYTES],
            offset: 0,
        })
    }

    /// The 1 MiB from which [`Self::write`] writes.
    pub fn buffer(&mut self) -> &mut [u8] {
        let padding = self.memory.as_ptr().align_offset(BLOCK_BYTES);
        &mut self.memory[padding..][..WRITE_BYTES_MAX]
    }

    /// Durably writes the blocks that hold the buffer's first `bytes` bytes.
    pub fn write(&mut self, bytes: usize) -> io::Result<()> {
        let padding = self.memory.as_ptr().align_offset(BLOCK_BYTES);
        let blocks = &self.memory[padding..][..bytes.next_multiple_of(BLOCK_BYTES)];
        self.file.write_all_at(blocks, self.offset as u64)?;
        self.offset = (self.offset + blocks.len()) % (FILE_BYTES - WRITE_BYTES_MAX);
        Ok(())
    }
}

/// Three threads each repeat a durable write of one block. Returns the median thread's writes per second,
/// which bounds the commits of three nodes on this disk.
pub fn commit_limit(window: Duration) -> io::Result<f64> {
    let repeat = |mut file: DurableFile| {
        let (began, mut writes) = (Instant::now(), 0.0);
        // A virtual disk may skip blocks of zeros.
        file.buffer().fill(1);
        while began.elapsed() < window {
            file.write(BLOCK_BYTES)?;
            writes += 1.0;
        }
        Ok(writes / began.elapsed().as_secs_f64())
    };
    let files = [
        DurableFile::create()?,
        DurableFile::create()?,
        DurableFile::create()?,
    ];
    let rates = std::thread::scope(|scope| {
        let threads = files.map(|file| scope.spawn(|| repeat(file)));
        threads.map(|thread| thread.join().expect("the thread does not panic"))
    });
    Ok(median(rates.into_iter().collect::<io::Result<Vec<_>>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_syncs_its_data_but_no_timestamp() {
        let flags = rustix::fs::fcntl_getfl(DurableFile::create().unwrap().file).unwrap();
        assert_eq!(flags.bits().cast_signed() & libc::O_SYNC, libc::O_DSYNC);
    }
}
