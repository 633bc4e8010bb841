//! The file system below the log: the operating system's, or [`MemFs`] in tests and the simulator.
//!
//! Every method blocks. A new, renamed or removed name is durable only after [`Fs::sync_dir`]. Dropping a
//! [`File`] blocks too, unless a [`CleanupQueue`] defers it.
#![allow(
    clippy::missing_errors_doc,
    reason = "each method fails like its system call"
)]

mod calls;
mod cleanup;
mod mapping;
mod memory;
mod os;

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use calls::{CallCounter, CallProgress, counted, counted_cleanup};
pub use cleanup::CleanupQueue;
use cleanup::{Job, Vacancy, retry_after_cleanup};
pub(crate) use mapping::Mapping;
pub use memory::{MemFs, PowerLossReport};

use crate::bug;
use crate::limits::BLOCK_BYTES;
use crate::limits::SMALL_FILE_MIB_MAX;

/// Whether the error means that the disk is full or the user's quota is exhausted.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Whether the error is an interruption or a shortage in the kernel, and so says nothing about the disk.
/// A failed sync is never transient.
#[must_use]
pub fn is_transient(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, OutOfMemory, WouldBlock};
    use rustix::io::Errno;
    // io_uring cancels a write for which it cannot start a worker.
    let shortages = [
        Errno::NOBUFS,
        Errno::MFILE,
        Errno::NFILE,
        Errno::NOLCK,
        Errno::CANCELED,
    ];
    matches!(error.kind(), Interrupted | OutOfMemory | WouldBlock)
        || Errno::from_io_error(error).is_some_and(|errno| shortages.contains(&errno))
}

/// A handle to a file system. The default is the operating system's.
#[derive(Debug, Clone)]
pub struct Fs(Arc<dyn FileSystem>);

/// An open file. It is closed, and its lock is released, when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct File(Arc<dyn OpenFile>);

trait FileSystem: Debug + Send + Sync {
    fn open(&self, path: &Path, access: OpenMode) -> io::Result<File>;
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;
    fn stat(&self, path: &Path) -> io::Result<Stat>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    fn space(&self, dir: &Path) -> io::Result<Space>;
    fn check_access(&self, dir: &Path) -> io::Result<()>;
}

trait OpenFile: Debug + Send + Sync {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    fn size(&self) -> io::Result<u64>;
    fn id(&self) -> io::Result<FileId>;
    fn truncate(&self, size: u64) -> io::Result<()>;
    fn allocate(&self, size: u64) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;
    fn sync_data(&self) -> io::Result<()>;
    fn try_lock(&self, lock: Lock) -> io::Result<()>;
    fn map(&self) -> io::Result<Mapping>;
    fn as_os(&self) -> Option<&std::fs::File>;
}

/// How to open a file. Each variant includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OpenMode {
    Read,
    Write,
    Create,
    Truncate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lock {
    Shared,
    Exclusive,
}

/// Identifies a file for as long as it is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileId {
    device: u64,
    inode: u64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Stat {
    pub is_dir: bool,
    pub size: u64,
    /// Less than `size` for a sparse file.
    pub allocated_bytes: u64,
}

/// The capacity of a file system.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    /// Excludes the blocks that are reserved for root.
    pub free_bytes: u64,
    pub size_bytes: u64,
}

impl Default for Fs {
    fn default() -> Self {
        Self::os()
    }
}

impl Fs {
    /// The operating system's file system.
    #[must_use]
    pub fn os() -> Self {
        Self(Arc::new(os::OsFs::default()))
    }

    pub fn open(&self, path: &Path) -> io::Result<File> {
        self.open_as(path, OpenMode::Read)
    }

    /// Opens an existing file for reading and writing.
    pub fn open_for_writing(&self, path: &Path) -> io::Result<File> {
        self.open_as(path, OpenMode::Write)
    }

    /// Creates or truncates a file and opens it for reading and writing.
    pub fn create(&self, path: &Path) -> io::Result<File> {
        self.open_as(path, OpenMode::Truncate)
    }

    /// Reads a file of at most [`SMALL_FILE_MIB_MAX`].
    pub fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let (file, bytes_max) = (self.open(path)?, SMALL_FILE_MIB_MAX << 20);
        if file.size()? > bytes_max {
            let message = format!("the file is larger than the limit of {SMALL_FILE_MIB_MAX} MiB");
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
        }
        file.read_at_most(bytes_max)
    }

    /// Writes and syncs a file, but not its directory.
    pub fn write_synced(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = self.create(path)?;
        file.write_at(bytes, 0)?;
        file.sync()
    }

    /// Atomically and durably creates or replaces a file.
    pub fn replace_synced(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let temp_path = path.with_extension("new");
        self.write_synced(&temp_path, bytes)?;
        self.rename(&temp_path, path)?;
        self.sync_dir(path.parent().unwrap_or(Path::new(".")))
    }

    /// Creates a directory whose parent exists.
    pub fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir(dir)
    }

    /// Makes a directory's entries durable.
    pub fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    /// The paths of a directory's entries.
    pub fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.0.list(dir)
    }

    /// Whether a file or directory exists.
    pub fn exists(&self, path: &Path) -> io::Result<bool> {
        match self.stat(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Renames a file within its directory.
    pub fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    /// Unlinks a file. Its space is freed once it is closed.
    pub fn remove_if_present(&self, path: &Path) -> io::Result<()> {
        match self.0.remove(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Like [`Fs::remove_if_present`], but a [`CleanupQueue`] can defer the unlink. The file is then renamed at once,
    /// to a temporary name that recovery deletes.
    pub(crate) fn discard(&self, path: &Path) -> io::Result<()> {
        let temp_path = path.with_added_extension("new");
        match Vacancy::find() {
            Some(vacancy) if self.rename(path, &temp_path).is_ok() => {
                vacancy.fill(Job::Remove(self.clone(), temp_path));
                Ok(())
            }
            _ => self.remove_if_present(path),
        }
    }

    /// Measures the file system that holds `dir`.
    pub fn space(&self, dir: &Path) -> io::Result<Space> {
        self.0.space(dir)
    }

    /// A file system in which paths below `dir` lead into the open directory `handle`, even after it
    /// has been renamed, unmounted or mounted over.
    pub(crate) fn anchored(&self, dir: &Path, handle: &File) -> Self {
        match os::OsFs::anchored(dir, handle) {
            Some(fs) => Self(Arc::new(fs)),
            None => self.clone(),
        }
    }

    /// Fails unless the process may list `dir` and create files in it.
    pub(crate) fn check_access(&self, dir: &Path) -> io::Result<()> {
        self.0.check_access(dir)
    }

    /// Like [`Fs::create`], but never truncates.
    pub(crate) fn open_or_create(&self, path: &Path) -> io::Result<File> {
        self.open_as(path, OpenMode::Create)
    }

    /// Reads whole blocks with direct I/O, if the file system supports it. The page cache could
    /// hide damage on the disk.
    pub(crate) fn read_uncached(&self, path: &Path, range: Range<usize>) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        if let Some(file) = file.as_os() {
            let _ = rustix::fs::fcntl_setfl(file, rustix::fs::OFlags::DIRECT);
        }
        let mut buffer = vec![0; range.len() + BLOCK_BYTES];
        let padding = buffer.as_ptr().align_offset(BLOCK_BYTES);
        buffer.truncate(padding + range.len());
        let (bytes, offset) = (&mut buffer[padding..], range.start as u64);
        match file.read_exact_at(bytes, offset) {
            // The device needs a larger alignment for direct I/O.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.open(path)?.read_exact_at(bytes, offset)?
            }
            result => result?,
        }
        buffer.drain(..padding);
        Ok(buffer)
    }

    pub(crate) fn stat(&self, path: &Path) -> io::Result<Stat> {
        self.0.stat(path)
    }

    fn open_as(&self, path: &Path, access: OpenMode) -> io::Result<File> {
        retry_after_cleanup(|| self.0.open(path, access))
    }
}

impl File {
    pub fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(bytes, offset)
    }

    /// Writes all of `bytes` at `offset`.
    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        retry_after_cleanup(|| self.0.write_at(bytes, offset))
    }

    /// The file's size in bytes.
    pub fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    /// `fsync`.
    pub fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    /// `fdatasync`: skips metadata that is not needed to read the data back.
    pub fn sync_data(&self) -> io::Result<()> {
        if bug::SyncsNothing.injected() {
            return Ok(());
        }
        self.0.sync_data()
    }

    /// The operating system's file, for direct I/O. `None` on a [`MemFs`].
    #[must_use]
    pub fn as_os(&self) -> Option<&std::fs::File> {
        self.0.as_os()
    }

    pub(crate) fn id(&self) -> io::Result<FileId> {
        self.0.id()
    }

    /// Reads up to `max_bytes` from the start of the file.
    pub(crate) fn read_at_most(&self, max_bytes: u64) -> io::Result<Vec<u8>> {
        let size = self.size()?.min(max_bytes) as usize;
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(size)?;
        bytes.resize(size, 0);
        self.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    /// Advises the kernel to evict the file from the page cache. Mapped pages stay.
    pub(crate) fn drop_cache(&self) {
        if let Some(file) = self.as_os() {
            let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
        }
    }

    pub(crate) fn truncate(&self, size: u64) -> io::Result<()> {
        self.0.truncate(size)
    }

    /// `fallocate`. May fail with [`io::ErrorKind::Unsupported`].
    pub(crate) fn allocate(&self, size: u64) -> io::Result<()> {
        retry_after_cleanup(|| self.0.allocate(size))
    }

    /// `flock`. Fails with [`io::ErrorKind::WouldBlock`] on a conflict.
    pub(crate) fn try_lock(&self, lock: Lock) -> io::Result<()> {
        self.0.try_lock(lock)
    }

    /// Maps a segment file. The caller must follow the rules of [`Mapping`].
    pub(crate) fn map(&self) -> io::Result<Mapping> {
        self.0.map()
    }
}
