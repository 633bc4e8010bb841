//! The `lease-bound` file (`docs/reference/log-format.md`). It only shortens a wait, so a node can do without it.

use std::io;
use std::path::{Path, PathBuf};

use ticketing_raftlog::format::{LEASE_BOUND, LeaseBoundLayout, open_block, seal_block};
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::{BootTime, ClusterId, LogIndex, Term};

const FILE_NAME: &str = "lease-bound";

#[derive(Clone, Debug)]
pub struct LeaseBoundFile {
    fs: Fs,
    dir: PathBuf,
    cluster_id: ClusterId,
}

/// The file's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseBound {
    /// The last term that `lease_ms` covers. A later one may have been led by a release that ignores the file.
    pub term: Term,
    /// No running lease is longer.
    pub lease_ms: u32,
    /// The index floor of the dropped write that the node waits for, or 0. Its rooms have skipped their numbers.
    pub wait_floor: LogIndex,
    /// How much of that wait was left at `written`.
    pub wait_left_ms: u32,
    pub written: BootTime,
}

/// A blocking write of the file.
#[derive(Debug)]
pub(crate) struct SaveLeaseBound(pub(super) LeaseBoundFile, pub(super) LeaseBound);

impl LeaseBoundFile {
    pub fn at(fs: &Fs, dir: &Path, cluster_id: ClusterId) -> Self {
        Self {
            fs: fs.clone(),
            dir: dir.to_owned(),
            cluster_id,
        }
    }

    /// Returns `None` if the file is missing, damaged, another node's or of another version. Blocks.
    pub fn load(&self) -> Option<LeaseBound> {
        let bytes = self.fs.read(&self.dir.join(FILE_NAME)).ok()?;
        let layout: LeaseBoundLayout = open_block(&bytes, &LEASE_BOUND).ok()?;
        (layout.cluster_id == self.cluster_id.0).then_some(LeaseBound {
            term: Term(layout.term),
            lease_ms: layout.lease_ms,
            wait_floor: LogIndex(layout.wait_floor),
            wait_left_ms: layout.wait_left_ms,
            written: BootTime {
                clock_id: layout.boot_clock_id,
                ms: layout.written_boot_ms,
            },
        })
    }

    /// Durably stores `bound`. If that fails, as on a full disk, deletes the file instead. Blocks.
    ///
    /// # Errors
    /// The file may still hold an earlier bound.
    pub fn save(&self, bound: &LeaseBound) -> io::Result<()> {
        let path = self.dir.join(FILE_NAME);
        let Err(error) = self.write(&path, bound) else {
            return Ok(());
        };
        tracing::warn!(
            "cannot write {}: {error}; until that is fixed, a crash can stop grants for the longest lease",
            path.display()
        );
        match self.fs.exists(&path)? {
            true => (self.fs.remove_if_present(&path)).and_then(|()| self.fs.sync_dir(&self.dir)),
            false => Ok(()),
        }
    }

    fn write(&self, path: &Path, bound: &LeaseBound) -> io::Result<()> {
        let block = seal_block(&LeaseBoundLayout {
            magic: LEASE_BOUND.magic,
            version: LEASE_BOUND.version,
            crc: 0,
            cluster_id: self.cluster_id.0,
            term: bound.term.0,
            lease_ms: bound.lease_ms,
            wait_left_ms: bound.wait_left_ms,
            wait_floor: bound.wait_floor.0,
            boot_clock_id: bound.written.clock_id,
            written_boot_ms: bound.written.ms,
        });
        // Overwriting needs no free space, and a torn write leaves an invalid checksum at worst.
        match self.fs.open_for_writing(path) {
            Ok(file) => file.write_at(&block, 0).and_then(|()| file.sync_data()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.fs.write_synced(path, &block)?;
                self.fs.sync_dir(&self.dir)
            }
            Err(error) => Err(error),
        }
    }
}

impl SaveLeaseBound {
    pub(crate) fn run(self) -> io::Result<()> {
        self.0.save(&self.1)
    }
}
