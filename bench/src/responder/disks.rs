//! The least work that makes requests durable: three threads get the bytes over loopback TCP, and each
//! syncs whatever has arrived to its own file.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mio::Waker;

use crate::disk::DurableFile;

pub(super) struct Disks {
    streams: Vec<TcpStream>,
    sent_bytes: u64,
    synced_bytes: Arc<[AtomicU64; 3]>,
}

impl Disks {
    /// The threads wake `waker` after each sync, and end when this is dropped.
    pub(super) fn start(waker: Waker) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let (waker, synced_bytes) = (Arc::new(waker), Arc::<[AtomicU64; 3]>::default());
        let mut streams = Vec::new();
        for index in 0..3 {
            let file = DurableFile::create()?;
            streams.push(TcpStream::connect(listener.local_addr()?)?);
            streams[index].set_nodelay(true)?;
            let (stream, waker, synced) =
                (listener.accept()?.0, waker.clone(), synced_bytes.clone());
            std::thread::spawn(move || {
                sync_all(stream, file, &synced[index], &waker).expect("sync the requests")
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
    mut file: DurableFile,
    synced: &AtomicU64,
    waker: &Waker,
) -> io::Result<()> {
    while let count @ 1.. = stream.read(file.buffer())? {
        file.write(count)?;
        synced.fetch_add(count as u64, Ordering::Release);
        waker.wake()?;
    }
    Ok(())
}
