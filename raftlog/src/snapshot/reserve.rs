//! The disk reserve: space set aside so that a snapshot can be written on a full disk.

use std::io;
use std::path::{Path, PathBuf};

use crate::datadir::make_dir;
use crate::fs::{File, Fs};

/// Write size for zero-filling when `fallocate` is unsupported.
const FILL_BYTES: usize = 1 << 20;

const RESERVE_FILE: &str = "reserve";

/// A preallocated file, one segment in size, from [`crate::Log::reserve`].
///
/// A snapshot frees log segments but needs disk space first. Deleting this file provides it. All
/// methods block.
#[derive(Debug, Clone)]
pub struct Reserve {
    fs: Fs,
    path: PathBuf,
    bytes: u64,
}

impl Reserve {
    pub(crate) fn new(fs: &Fs, snapshot_dir: &Path, bytes: u64) -> Self {
        Self {
            fs: fs.clone(),
            path: snapshot_dir.join(RESERVE_FILE),
            bytes,
        }
    }

    /// Allocates the file if needed. It is not synced, since it need not survive a power loss.
    ///
    /// # Errors
    /// Any I/O error. The partial file is deleted, so [`io::ErrorKind::StorageFull`] is
    /// recoverable.
    pub fn hold(&self) -> io::Result<()> {
        if self.is_held() {
            return Ok(());
        }
        // The directory may have been deleted while the node was running.
        self.path
            .parent()
            .map_or(Ok(()), |dir| make_dir(&self.fs, dir))?;
        let file = self.fs.create(&self.path)?;
        let result = allocate(&file, self.bytes);
        if result.is_err() {
            // Delete the partial file. A failure is harmless, because `is_held` checks the size.
            let _ = self.release();
        }
        result
    }

    /// Frees the reserved space.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn release(&self) -> io::Result<()> {
        self.fs.remove_if_present(&self.path)
    }

    /// Whether the file that reserves emergency disk space exists at its full size.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.fs
            .stat(&self.path)
            .is_ok_and(|found| found.size == self.bytes && found.allocated_bytes >= self.bytes)
    }
}

fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    match file.allocate(bytes) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => write_zeros(file, bytes),
        result => result,
    }
}

fn write_zeros(file: &File, bytes: u64) -> io::Result<()> {
    let zeros = vec![0; FILL_BYTES];
    let mut offset = 0;
    while offset < bytes {
        let left = usize::try_from(bytes - offset).unwrap_or(FILL_BYTES);
        let part = &zeros[..left.min(FILL_BYTES)];
        file.write_at(part, offset)?;
        offset += part.len() as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_only_while_fully_allocated() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::new(&Fs::os(), dir.path(), 64 << 10);
        assert!(!reserve.is_held());
        reserve.hold().unwrap();
        reserve.hold().unwrap();
        assert!(reserve.is_held());
        let file = std::fs::File::options()
            .write(true)
            .open(dir.path().join(RESERVE_FILE))
            .unwrap();
        file.set_len(4 << 10).unwrap();
        assert!(
            !reserve.is_held(),
            "a truncated placeholder file should not count as reserved disk space"
        );
        reserve.hold().unwrap();
        assert!(reserve.is_held());
        // Make the file sparse: it has the expected length but occupies no disk space.
        file.set_len(0).unwrap();
        file.set_len(64 << 10).unwrap();
        assert!(
            !reserve.is_held(),
            "a sparse file should not count as reserved disk space"
        );
        reserve.release().unwrap();
        reserve.release().unwrap();
        assert!(!reserve.is_held());
    }

    #[test]
    fn zero_fills_without_fallocate() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::new(&Fs::os(), dir.path(), (1 << 20) + 4_096);
        let file = reserve.fs.create(&reserve.path).unwrap();
        write_zeros(&file, reserve.bytes).unwrap();
        assert!(reserve.is_held());
    }
}
