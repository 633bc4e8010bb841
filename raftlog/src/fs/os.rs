//! The operating system's file system.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FallocateFlags, FlockOperation, fallocate, flock, statvfs};

use super::calls::{self, CountedDrop};
use super::cleanup::Deferred;
use super::{File, FileId, FileSystem, Lock, Mapping, OpenFile, OpenMode, Space, Stat};

/// Owner-only, because the files contain clients' data.
const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;

#[derive(Debug, Default)]
pub(super) struct OsFs(Option<Anchor>);

/// Redirects the paths below `dir` to `target`, which names an open descriptor in `/proc`.
#[derive(Debug)]
struct Anchor {
    dir: PathBuf,
    target: PathBuf,
    _descriptor: File,
}

#[derive(Debug)]
struct OsFile {
    file: Handle<fs::File>,
}

/// Holds a kernel object whose release can block.
pub(super) type Handle<T> = Deferred<CountedDrop<T>>;

pub(super) fn handle<T: Send>(value: T) -> Handle<T> {
    Deferred::new(CountedDrop::new(value))
}

impl OsFs {
    /// `None` if `handle` is not a file of the operating system.
    pub(super) fn anchored(dir: &Path, handle: &File) -> Option<Self> {
        Some(Self(Some(Anchor {
            dir: dir.to_path_buf(),
            target: format!("/proc/self/fd/{}", handle.as_os()?.as_raw_fd()).into(),
            _descriptor: handle.clone(),
        })))
    }

    fn resolve(&self, path: &Path) -> PathBuf {
        let anchored =
            |anchor: &Anchor| Some(anchor.target.join(path.strip_prefix(&anchor.dir).ok()?));
        self.0
            .as_ref()
            .and_then(anchored)
            .unwrap_or_else(|| path.to_path_buf())
    }
}

impl FileSystem for OsFs {
    fn open(&self, path: &Path, access: OpenMode) -> io::Result<File> {
        let _call = calls::begin();
        let file = fs::OpenOptions::new()
            .read(true)
            .write(access >= OpenMode::Write)
            .create(access >= OpenMode::Create)
            .truncate(access == OpenMode::Truncate)
            .mode(FILE_MODE)
            .open(self.resolve(path))?;
        Ok(File(Arc::new(OsFile { file: handle(file) })))
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let _call = calls::begin();
        fs::DirBuilder::new()
            .mode(DIR_MODE)
            .create(self.resolve(dir))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.open(dir, OpenMode::Read)?.sync()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut entries = calls::counted(|| fs::read_dir(self.resolve(dir)))?;
        let paths = (&mut entries).map(|entry| Ok(dir.join(entry?.file_name())));
        let paths = calls::counted(|| paths.collect());
        drop(handle(entries));
        paths
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        let _call = calls::begin();
        self.resolve(path).metadata().map(|found| Stat {
            is_dir: found.is_dir(),
            size: found.len(),
            allocated_bytes: found.blocks().saturating_mul(512),
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _call = calls::begin();
        fs::rename(self.resolve(from), self.resolve(to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        calls::counted_cleanup(|| fs::remove_file(self.resolve(path)))
    }

    fn space(&self, dir: &Path) -> io::Result<Space> {
        let _call = calls::begin();
        let disk = statvfs(self.resolve(dir))?;
        Ok(Space {
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            size_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        })
    }

    fn check_access(&self, dir: &Path) -> io::Result<()> {
        use rustix::fs::{Access, access};
        let _call = calls::begin();
        let needed = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
        Ok(access(self.resolve(dir), needed)?)
    }
}

impl OpenFile for OsFile {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let _call = calls::begin();
        self.file.read_exact_at(bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let _call = calls::begin();
        self.file.write_all_at(bytes, offset)
    }

    fn size(&self) -> io::Result<u64> {
        let _call = calls::begin();
        Ok(self.file.metadata()?.len())
    }

    fn id(&self) -> io::Result<FileId> {
        let _call = calls::begin();
        self.file.metadata().map(|found| FileId {
            device: found.dev(),
            inode: found.ino(),
        })
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        let _call = calls::begin();
        self.file.set_len(size)
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let _call = calls::begin();
        match fallocate(&**self.file, FallocateFlags::empty(), 0, size) {
            Err(rustix::io::Errno::OPNOTSUPP) => Err(io::ErrorKind::Unsupported.into()),
            result => Ok(result?),
        }
    }

    fn sync(&self) -> io::Result<()> {
        let _call = calls::begin();
        self.file.sync_all().map_err(failed_sync)
    }

    fn sync_data(&self) -> io::Result<()> {
        let _call = calls::begin();
        self.file.sync_data().map_err(failed_sync)
    }

    fn try_lock(&self, lock: Lock) -> io::Result<()> {
        let _call = calls::begin();
        let operation = match lock {
            Lock::Shared => FlockOperation::NonBlockingLockShared,
            Lock::Exclusive => FlockOperation::NonBlockingLockExclusive,
        };
        Ok(flock(&**self.file, operation)?)
    }

    fn map(&self) -> io::Result<Mapping> {
        let _call = calls::begin();
        Mapping::of_file(&self.file)
    }

    fn as_os(&self) -> Option<&fs::File> {
        Some(&self.file)
    }
}

/// Keeps the error from counting as transient: whatever the cause, the kernel may have dropped the dirty pages.
fn failed_sync(error: io::Error) -> io::Error {
    match super::is_transient(&error) {
        true => io::Error::other(format!("fsync: {error}")),
        false => error,
    }
}
