//! The least work that makes requests durable: three threads get the bytes over loopback TCP, and each
//! syncs whatever has arrived to its own file.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mio::Waker;
use rustix::fs::{Mode, OFlags};
use ticketing_harness::process::temp_dir;

const BLOCK_BYTES: usize = 4_096;
const WRITE_BYTES_MAX: usize = 1 << 20;
/// The files are written in a circle.
const FILE_BYTES: usize = 64 << 20;

pub(super) struct Disks {
    streams: Vec<TcpStream>,
    sent_bytes: u64,
    synced_bytes: Arc<[AtomicU64; 3]>,
}

impl Disks {
    /// The threads wake `waker` after each sync, and end when this is dropped.
    pub(super) fn start(waker: Waker) -> io::Result<Self> {
        let (listener, dir) = (TcpListener::bind("127.0.0.1:0")?, temp_dir());
        let (waker, synced_bytes) = (Arc::new(waker), Arc::<[AtomicU64; 3]>::default());
        let mut streams = Vec::new();
        for index in 0..3 {
            // As in the server, a sync is one direct write to space that was written before.
            let path = dir.path().join(index.to_string());
            std::fs::write(&path, vec![0; FILE_BYTES])?;
            File::open(&path)?.sync_all()?;
            let open = |more| {
                rustix::fs::open(&path, OFlags::WRONLY | OFlags::DSYNC | more, Mode::empty())
            };
            let file = File::from(open(OFlags::DIRECT).or_else(|_| open(OFlags::empty()))?);
            streams.push(TcpStream::connect(listener.local_addr()?)?);
            streams[index].set_nodelay(true)?;
            let (stream, waker, synced) =
                (listener.accept()?.0, waker.clone(), synced_bytes.clone());
            std::thread::spawn(move || {
                sync_all(stream, &file, &synced[index], &waker).expect("sync the requests")
            });
        }
        Ok(Self {
            streams,
            sent_bytes: 0,
            synced_bytes,
        })
    }

    /// Returns the total number of bytes sent.
    pub(super) fn send(&mut self, bytes: &[u8]) -> io::Result<u64> {
        for stream in &mut self.streams {
            stream.write_all(bytes)?;
        }
        self.sent_bytes += bytes.len() as u64;
        Ok(self.sent_bytes)
    }

    /// How many bytes two of the three threads have synced.
    pub(super) fn committed_bytes(&self) -> u64 {
        let mut synced = [0, 1, 2].map(|it| self.synced_bytes[it].load(Ordering::Acquire));
        synced.sort_unstable();
        synced[1]
    }
}

fn sync_all(
    mut stream: TcpStream,
    file: &File,
    synced: &AtomicU64,
    waker: &Waker,
) -> io::Result<()> {
    let mut memory = vec![0; WRITE_BYTES_MAX + BLOCK_BYTES];
    let aligned = memory.as_ptr().align_offset(BLOCK_BYTES);
    let (buffer, mut offset) = (&mut memory[aligned..][..WRITE_BYTES_MAX], 0);
    while let count @ 1.. = stream.read(buffer)? {
        let blocks = &buffer[..count.next_multiple_of(BLOCK_BYTES)];
        file.write_all_at(blocks, offset as u64)?;
        offset = (offset + blocks.len()) % (FILE_BYTES - WRITE_BYTES_MAX);
        synced.fetch_add(count as u64, Ordering::Release);
        waker.wake()?;
    }
    Ok(())
}
