//! Exposes the disk model as a FUSE file system.

use std::ffi::OsStr;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, UNIX_EPOCH};

use fuser::{
    BackgroundSession, BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, LockOwner, MountOption, OpenFlags, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    TimeOrNow, WriteFlags,
};

use crate::disk::{Directory, Disk, File, Node};

/// All changes pass through the kernel, so its attribute cache never goes stale.
const TTL: Duration = Duration::from_secs(3600);
/// Slows down syncs so that power losses often catch unsynced writes.
const SYNC_LATENCY: Duration = Duration::from_millis(1);
/// Several threads, so that slow and hung calls do not block the others.
const THREADS: usize = 48;
const BLOCK_BYTES: u32 = 4096;
const FREE_BLOCKS: u64 = 1 << 20;

/// A device that outlives individual mounts.
pub type SharedDisk = Arc<Mutex<Device>>;

/// A disk and its fault state. Requests fail with EIO while it is powered off.
#[derive(Debug)]
pub struct Device {
    pub disk: Disk,
    pub is_on: bool,
    pub sync_mode: SyncMode,
    /// The number of syncs that have hung or failed.
    pub faulted_syncs: usize,
    /// Each of these calls blocks for the files whose names contain its text.
    pub hangs: Vec<(Call, &'static str)>,
    /// The longest that a call blocks.
    pub hang_max: Duration,
    /// Whether any call has blocked for that reason.
    pub has_hung: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Open,
    Close,
    Read,
    Write,
    Sync,
    Rename,
    Unlink,
    List,
    Statfs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMode {
    Work,
    /// Sync calls block until the test changes the `SyncMode` or cuts the power.
    Hang,
    /// Return EIO without persisting anything.
    Fail,
}

impl Device {
    pub fn new() -> Self {
        Self {
            disk: Disk::new(),
            is_on: true,
            sync_mode: SyncMode::Work,
            faulted_syncs: 0,
            hangs: Vec::new(),
            hang_max: Duration::MAX,
            has_hung: false,
        }
    }
}

/// Mounts the disk. Unmount it with `umount_and_join`.
pub fn mount(disk: &SharedDisk, at: &Path) -> std::io::Result<BackgroundSession> {
    let mut config = fuser::Config::default();
    config.mount_options = vec![MountOption::FSName("powercut".to_owned())];
    config.n_threads = Some(THREADS);
    let filesystem = FuseDisk {
        disk: Arc::clone(disk),
    };
    fuser::spawn_mount(filesystem, at, &config)
}

pub fn locked(disk: &SharedDisk) -> MutexGuard<'_, Device> {
    disk.lock().expect("lock mutex")
}

struct FuseDisk {
    disk: SharedDisk,
}

impl FuseDisk {
    /// Runs `f` on the disk. Fails with EIO if the power is off, or ENOENT if `f` returns `None`.
    fn with<T>(&self, f: impl FnOnce(&mut Disk) -> Option<T>) -> Result<T, Errno> {
        let mut device = locked(&self.disk);
        if !device.is_on {
            return Err(Errno::EIO);
        }
        f(&mut device.disk).ok_or(Errno::ENOENT)
    }

    /// Blocks while one of [`Device::hangs`] matches. Renames and deletions go by their directory's name.
    fn enter(&self, call: Call, ino: INodeNo) {
        let mut device = locked(&self.disk);
        if device.hangs.is_empty() {
            return;
        }
        let name = device.disk.name_of(ino.0).to_string_lossy().into_owned();
        let matches = |&(hung, text): &(Call, &str)| hung == call && name.contains(text);
        let since = Instant::now();
        while device.hangs.iter().any(matches) && since.elapsed() < device.hang_max {
            device.has_hung = true;
            drop(device);
            std::thread::sleep(10 * SYNC_LATENCY);
            device = locked(&self.disk);
        }
    }

    fn sync(&self, ino: INodeNo, reply: ReplyEmpty) {
        self.enter(Call::Sync, ino);
        std::thread::sleep(SYNC_LATENCY);
        if self.may_sync() {
            reply_empty(self.with(|disk| disk.sync(ino.0)), reply);
        } else {
            reply.error(Errno::EIO);
        }
    }

    /// Applies any injected fsync fault: blocks during a hang, and returns false for a failure.
    fn may_sync(&self) -> bool {
        let mut is_counted = false;
        loop {
            let mut device = locked(&self.disk);
            if device.sync_mode != SyncMode::Work && !is_counted {
                is_counted = true;
                device.faulted_syncs += 1;
            }
            match device.sync_mode {
                SyncMode::Hang if device.is_on => {}
                sync_mode => return sync_mode == SyncMode::Work,
            }
            drop(device);
            std::thread::sleep(SYNC_LATENCY);
        }
    }

    fn entry(&self, attr: Result<FileAttr, Errno>, reply: ReplyEntry) {
        match attr {
            Ok(attr) => reply.entry(&TTL, &attr, Generation(0)),
            Err(error) => reply.error(error),
        }
    }
}

impl Filesystem for FuseDisk {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let attr = self.with(|disk| attr_of(disk, disk.lookup(parent.0, name)?));
        self.entry(attr, reply);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply_attr(self.with(|disk| attr_of(disk, ino.0)), reply);
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        _mode: Option<u32>,
        _uid: Option<u32>,
        _gid: Option<u32>,
        size: Option<u64>,
        _atime: Option<TimeOrNow>,
        _mtime: Option<TimeOrNow>,
        _ctime: Option<std::time::SystemTime>,
        _fh: Option<FileHandle>,
        _crtime: Option<std::time::SystemTime>,
        _chgtime: Option<std::time::SystemTime>,
        _bkuptime: Option<std::time::SystemTime>,
        _flags: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        let attr = self.with(|disk| {
            if let Some(size) = size {
                disk.file(ino.0)?.resize(usize::try_from(size).ok()?);
            }
            attr_of(disk, ino.0)
        });
        reply_attr(attr, reply);
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: u32,
        _umask: u32,
        reply: ReplyEntry,
    ) {
        let attr = self.with(|disk| {
            let ino = disk.create(parent.0, name, Node::Directory(Directory::default()))?;
            attr_of(disk, ino)
        });
        self.entry(attr, reply);
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: u32,
        _umask: u32,
        _flags: i32,
        reply: ReplyCreate,
    ) {
        let attr = self.with(|disk| {
            let ino = disk.create(parent.0, name, Node::File(File::default()))?;
            attr_of(disk, ino)
        });
        match attr {
            Ok(attr) => reply.created(
                &TTL,
                &attr,
                Generation(0),
                FileHandle(0),
                FopenFlags::empty(),
            ),
            Err(error) => reply.error(error),
        }
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.enter(Call::Unlink, parent);
        reply_empty(self.with(|disk| disk.remove(parent.0, name)), reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        _flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        self.enter(Call::Rename, parent);
        if parent != newparent {
            reply.error(Errno::EXDEV);
            return;
        }
        reply_empty(
            self.with(|disk| disk.rename(parent.0, name, newname)),
            reply,
        );
    }

    fn open(&self, _: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        self.enter(Call::Open, ino);
        // Like a local file system. Dropping the cache would also make the open wait for a hung read.
        reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.enter(Call::Read, ino);
        let bytes = self.with(|disk| {
            let offset = usize::try_from(offset).ok()?;
            Some(disk.file(ino.0)?.read(offset, size as usize).to_vec())
        });
        match bytes {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.enter(Call::Write, ino);
        let written = self.with(|disk| {
            disk.file(ino.0)?.write(usize::try_from(offset).ok()?, data);
            u32::try_from(data.len()).ok()
        });
        match written {
            Ok(bytes) => reply.written(bytes),
            Err(error) => reply.error(error),
        }
    }

    fn flush(&self, _: &Request, ino: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        self.enter(Call::Close, ino);
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.sync(ino, reply);
    }

    fn fsyncdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.sync(ino, reply);
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        self.enter(Call::List, ino);
        let names = self.with(|disk| match disk.node(ino.0)? {
            Node::Directory(dir) => dir
                .names()
                .iter()
                .map(|(name, ino)| Some((name.clone(), attr_of(disk, *ino)?)))
                .collect::<Option<Vec<_>>>(),
            Node::File(_) => None,
        });
        match names {
            Ok(names) => {
                let first = usize::try_from(offset).unwrap_or(usize::MAX);
                for (at, (name, attr)) in names.into_iter().enumerate().skip(first) {
                    if reply.add(attr.ino, at as u64 + 1, attr.kind, name) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(error) => reply.error(error),
        }
    }

    fn statfs(&self, _: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.enter(Call::Statfs, ino);
        let blocks = FREE_BLOCKS;
        reply.statfs(
            blocks,
            blocks,
            blocks,
            blocks,
            blocks,
            BLOCK_BYTES,
            255,
            BLOCK_BYTES,
        );
    }
}

fn reply_empty(result: Result<(), Errno>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

fn reply_attr(attr: Result<FileAttr, Errno>, reply: ReplyAttr) {
    match attr {
        Ok(attr) => reply.attr(&TTL, &attr),
        Err(error) => reply.error(error),
    }
}

fn attr_of(disk: &Disk, ino: u64) -> Option<FileAttr> {
    let (kind, perm, size) = match disk.node(ino)? {
        Node::File(file) => (FileType::RegularFile, 0o600, file.size() as u64),
        Node::Directory(_) => (FileType::Directory, 0o700, 0),
    };
    Some(FileAttr {
        ino: INodeNo(ino),
        size,
        blocks: size.div_ceil(512),
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind,
        perm,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: BLOCK_BYTES,
        flags: 0,
    })
}
