//! Durable direct writes through glommio's `DmaFile`.

use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::os::fd::AsRawFd as _;
use std::pin::pin;

use glommio::io::{DmaFile, OpenOptions};
use rustix::fs::{FlockOperation, flock};
use ticketing_raftlog::fs::counted;

use super::executor::catch_panic;
use super::fd;

/// A file opened with `O_DIRECT` and `O_DSYNC`: a completed write is on stable storage.
#[derive(Debug)]
pub struct DirectFile(DmaFile);

impl DirectFile {
    /// Reopens `file` for direct I/O, because `DmaFile` cannot use an existing descriptor.
    ///
    /// Also takes a shared `flock`. An io_uring write can outlive a killed process, and the lock is
    /// held until that write completes, so recovery can wait for it
    /// (`docs/adr/0011-direct-writes.md`).
    ///
    /// # Errors
    /// The kernel's error; `InvalidInput` if the file system does not support direct I/O.
    pub async fn reopen(file: &File) -> io::Result<Self> {
        // Open through /proc, which refers to the same file even if it has been renamed.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        // Open write-only, so that glommio's test read fails and it does not use polled I/O. Polled
        // I/O would make the executor busy-wait during every write.
        let mut options = OpenOptions::new();
        options.write(true).custom_flags(libc::O_DSYNC);
        let mut open = pin!(options.dma_open(path));
        // Catch panics: glommio's open panics if `statfs` fails or the device's sysfs entry is
        // unusual. That `statfs` blocks the executor.
        let file = poll_fn(|cx| {
            catch_panic(|| counted(|| open.as_mut().poll(cx)))?.map_err(io::Error::from)
        })
        .await?;
        counted(|| flock(fd::of_file(&file), FlockOperation::NonBlockingLockShared))?;
        Ok(Self(file))
    }

    /// Writes `bytes` at `offset_bytes`, both multiples of the disk's block size, and returns the
    /// number of bytes written. If the future is dropped, the write may or may not happen.
    ///
    /// # Errors
    /// The kernel's error; `InvalidInput` if the write is not aligned.
    pub async fn write_at(&self, bytes: &[u8], offset_bytes: u64) -> io::Result<usize> {
        loop {
            let mut buffer = self.0.alloc_dma_buffer(bytes.len());
            buffer.as_bytes_mut().copy_from_slice(bytes);
            let written = self.0.write_at(buffer, offset_bytes).await;
            // glommio's own conversion drops the errno, by which transient errors are recognized.
            let with_errno = |error: glommio::GlommioError<()>| match error.raw_os_error() {
                Some(errno) => io::Error::from_raw_os_error(errno),
                None => error.into(),
            };
            match written.map_err(with_errno) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}
