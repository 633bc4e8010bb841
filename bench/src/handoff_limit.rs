//! The hardware limit on lock handoffs of one key.
//!
//! The next waiter is granted only after the release is appended to the log, and can release only
//! after it receives the grant. Throughput is therefore at most `1 / (append + round trip)`.

use std::io::{self, IoSlice, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{ReadWriteFlags, pwritev2};
use serde::{Deserialize, Serialize};

use crate::Result;

const BLOCK_BYTES: usize = 4_096;
/// Test message size: roughly that of a release request or a grant reply.
const FRAME_BYTES: usize = 32;
/// Enough samples to include the stalls that some disks have several times per second.
const SAMPLES: usize = 2_000;

/// Aligned for direct I/O.
#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES]);

static BLOCK: Block = Block([1; BLOCK_BYTES]);

/// The unavoidable costs of a lock handoff. They are averages rather than medians, because outliers
/// also reduce throughput.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Limit {
    /// The time to write one block.
    pub append_us: f64,
    /// The time of a loopback round trip between two threads.
    pub round_trip_us: f64,
}

impl Limit {
    /// The highest possible throughput on one key.
    pub fn pairs_per_s(self) -> f64 {
        1e6 / (self.append_us + self.round_trip_us)
    }

    /// Measures the disk and network latency that limit lock handoffs, using a file in `data_root`.
    /// Takes half of the samples before calling `run` and half after.
    pub fn around<T>(
        data_root: &Path,
        synced: bool,
        run: impl FnOnce() -> Result<T>,
    ) -> Result<(T, Self)> {
        // Write the whole file in advance, like a log segment.
        let file = tempfile::tempfile_in(data_root)?;
        for block in 0..SAMPLES {
            file.write_all_at(&BLOCK.0, (block * BLOCK_BYTES) as u64)?;
        }
        file.sync_all()?;
        let is_direct = synced && fcntl_setfl(&file, OFlags::DIRECT).is_ok();
        if is_direct && file.write_all_at(&BLOCK.0, 0).is_err() {
            fcntl_setfl(&file, OFlags::empty())?;
        }
        let mut flags = ReadWriteFlags::empty();
        flags.set(ReadWriteFlags::DSYNC, synced);
        let mut stream = connect_to_echo_thread()?;

        let mut limit = Self::default();
        let share_us = |start: Instant| start.elapsed().as_secs_f64() * 1e6 / SAMPLES as f64;
        let mut sample = |block: usize| -> io::Result<()> {
            let (start, offset) = (Instant::now(), (block * BLOCK_BYTES) as u64);
            if pwritev2(&file, &[IoSlice::new(&BLOCK.0)], offset, flags)? < BLOCK_BYTES {
                return Err(io::ErrorKind::WriteZero.into());
            }
            limit.append_us += share_us(start);
            let (start, mut frame) = (Instant::now(), [0; FRAME_BYTES]);
            stream.write_all(&frame)?;
            stream.read_exact(&mut frame)?;
            limit.round_trip_us += share_us(start);
            Ok(())
        };
        (0..SAMPLES / 2).try_for_each(&mut sample)?;
        let result = run()?;
        (SAMPLES / 2..SAMPLES).try_for_each(sample)?;
        Ok((result, limit))
    }
}

fn connect_to_echo_thread() -> io::Result<TcpStream> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let stream = TcpStream::connect(listener.local_addr()?)?;
    let (mut echo, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    echo.set_nodelay(true)?;
    std::thread::spawn(move || {
        let mut frame = [0; FRAME_BYTES];
        while echo.read_exact(&mut frame).is_ok() && echo.write_all(&frame).is_ok() {}
    });
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_both_costs_and_leaves_no_file() {
        let root = tempfile::tempdir().unwrap();
        for synced in [true, false] {
            let ((), limit) = Limit::around(root.path(), synced, || Ok(())).unwrap();
            assert!(limit.append_us > 0.0 && limit.round_trip_us > 0.0);
        }
        assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 0);
    }
}
