//! A deterministic in-memory file system with fault injection.

mod inode;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::io::Errno;

use self::inode::Inode;
use super::cleanup::Deferred;
use super::mapping::Usage;
use super::{File, FileId, FileSystem, Fs, Lock, Mapping, OpenFile, OpenMode, Space, Stat};
use crate::limits::BLOCK_BYTES;

/// The unit of atomic writes.
const SECTOR_BYTES: usize = 512;

/// An in-memory disk. Clones share it. Paths are absolute, and only `/` exists at first.
///
/// To simulate a process crash, drop the process's files: its unsynced changes stay visible, and a
/// later power loss can still undo them.
#[derive(Clone)]
pub struct MemFs(Arc<Mutex<Disk>>);

/// The effect of a power loss on the unsynced blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PowerLossReport {
    /// Blocks that reached the disk.
    pub kept: u64,
    /// Blocks that did not reach the disk.
    pub lost: u64,
    /// Blocks of which only some sectors reached the disk.
    pub torn: u64,
}

type InodeId = u64;
type Names = BTreeMap<PathBuf, InodeId>;

#[derive(Clone, Default)]
struct Disk {
    inodes: BTreeMap<InodeId, Inode>,
    names: Names,
    durable_names: Names,
    /// Oldest first.
    unsynced_names: Vec<NameChange>,
    /// The open files, by descriptor.
    open: BTreeMap<u64, (InodeId, Option<Lock>)>,
    /// The last inode id or descriptor. Neither is ever reused.
    last_id: u64,
    capacity: Option<u64>,
    steps_left: Option<u64>,
    usage: Arc<Usage>,
}

/// An atomic directory operation. It gives an inode its only name, or unlinks it.
#[derive(Clone)]
struct NameChange {
    inode: InodeId,
    path: PathBuf,
    linked: bool,
}

#[derive(Debug)]
struct MemFile {
    disk: MemFs,
    descriptor: u64,
    inode: InodeId,
    access: OpenMode,
    _close: Deferred<CloseOnDrop>,
}

#[derive(Debug)]
struct CloseOnDrop {
    disk: MemFs,
    descriptor: u64,
}

impl MemFs {
    /// An empty disk of unlimited capacity.
    #[must_use]
    pub fn new() -> Self {
        let root = Names::from([("/".into(), 0)]);
        Self(Arc::new(Mutex::new(Disk {
            inodes: [(0, Inode::new(true))].into(),
            names: root.clone(),
            durable_names: root,
            ..Disk::default()
        })))
    }

    /// The handle for the code under test.
    #[must_use]
    pub fn fs(&self) -> Fs {
        Fs(Arc::new(self.clone()))
    }

    /// An independent copy with the same capacity and unsynced changes, but without open files or
    /// injected failures.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        let mut disk = self.lock().clone();
        disk.open.clear();
        (disk.steps_left, disk.usage) = (None, Arc::default());
        Self(Arc::new(Mutex::new(disk)))
    }

    /// Makes every change durable, like `sync(2)`.
    pub fn sync_all(&self) {
        let mut disk = self.lock();
        disk.inodes.values_mut().for_each(Inode::sync);
        disk.sync_names(|_| true);
    }

    /// Keeps, loses or tears each unsynced block, and keeps or loses each unsynced file size and
    /// directory operation, all independently. Open files lose their locks and fail from now on.
    #[allow(clippy::must_use_candidate, reason = "the report is only statistics")]
    pub fn lose_power(&self, seed: u64) -> PowerLossReport {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut report = PowerLossReport::default();
        let mut disk = self.lock();
        disk.reboot(|_, _| rng.bool());
        for inode in disk.inodes.values_mut() {
            inode.lose_power(rng.bool(), || {
                let tear = rng.usize(1..BLOCK_BYTES / SECTOR_BYTES) * SECTOR_BYTES;
                let (count, lost) = match rng.u8(0..3) {
                    0 => (&mut report.kept, 0..0),
                    1 => (&mut report.lost, 0..BLOCK_BYTES),
                    _ if rng.bool() => (&mut report.torn, 0..tear),
                    _ => (&mut report.torn, tear..BLOCK_BYTES),
                };
                *count += 1;
                lost
            });
        }
        report
    }

    /// A power loss that undoes every unsynced write. An unsynced directory operation survives
    /// only if `keep_name(position, total)` returns true.
    pub fn lose_unsynced(&self, keep_name: impl FnMut(usize, usize) -> bool) {
        let mut disk = self.lock();
        disk.reboot(keep_name);
        for inode in disk.inodes.values_mut() {
            inode.lose_power(false, || 0..BLOCK_BYTES);
        }
    }

    /// Makes a write fail with `ENOSPC` if it would raise [`MemFs::used_bytes`] above `bytes`.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity = bytes;
    }

    /// The size of all files in whole blocks, including unlinked files that are still open.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.lock().used_bytes()
    }

    /// How many calls and accesses to a mapping so far could have blocked on a real disk.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.lock().usage.operations.load(Ordering::Relaxed)
    }

    /// The bytes that have been read or prefetched so far.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.lock().usage.read_bytes.load(Ordering::Relaxed)
    }

    /// Lets `steps` more operations succeed. Later ones fail with `EIO` until this is called again.
    pub fn fail_after(&self, steps: Option<u64>) {
        self.lock().steps_left = steps;
    }

    /// Flips a bit, counted from the start of the file, on the disk and in the page cache.
    ///
    /// # Panics
    /// If the file or the bit does not exist.
    pub fn flip_bit(&self, path: &Path, bit: u64) {
        let mut disk = self.lock();
        let inode = disk.names[path];
        disk.inode(inode).flip_bit(bit);
    }

    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins an operation that [`MemFs::fail_after`] counts.
    fn step(&self) -> io::Result<MutexGuard<'_, Disk>> {
        let mut disk = self.lock();
        disk.usage.operations.fetch_add(1, Ordering::Relaxed);
        if let Some(left) = &mut disk.steps_left {
            *left = left.checked_sub(1).ok_or(Errno::IO)?;
        }
        Ok(disk)
    }
}

impl Default for MemFs {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for MemFs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemFs")
    }
}

impl FileSystem for MemFs {
    fn open(&self, path: &Path, access: OpenMode) -> io::Result<File> {
        let mut disk = self.step()?;
        let inode = match disk.find(path) {
            Err(_) if access >= OpenMode::Create => disk.create(path, Inode::new(false))?,
            found => found?,
        };
        if access == OpenMode::Truncate {
            disk.inode(inode).resize(0);
        }
        let descriptor = disk.next_id();
        disk.open.insert(descriptor, (inode, None));
        Ok(File(Arc::new(MemFile {
            disk: self.clone(),
            descriptor,
            inode,
            access,
            _close: Deferred::new(CloseOnDrop {
                disk: self.clone(),
                descriptor,
            }),
        })))
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.step()?.create(dir, Inode::new(true)).map(drop)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.step()?;
        disk.find(dir)?;
        disk.sync_names(|path| path.parent() == Some(dir));
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let disk = self.step()?;
        disk.find(dir)?;
        let entries = disk.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(entries.cloned().collect())
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        let disk = self.step()?;
        let inode = &disk.inodes[&disk.find(path)?];
        Ok(Stat {
            is_dir: inode.is_dir,
            size: inode.size(),
            allocated_bytes: inode.allocated_bytes(),
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        assert_eq!(from.parent(), to.parent());
        let mut disk = self.step()?;
        disk.find(from)
            .map(|inode| disk.change_name(inode, to, true))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.step()?;
        disk.find(path)
            .map(|inode| disk.change_name(inode, path, false))
    }

    fn space(&self, _dir: &Path) -> io::Result<Space> {
        let disk = self.step()?;
        Ok(Space {
            free_bytes: disk.free_bytes(),
            size_bytes: disk.capacity.unwrap_or(u64::MAX),
        })
    }

    fn check_access(&self, dir: &Path) -> io::Result<()> {
        self.step()?.find(dir).map(drop)
    }
}

impl MemFile {
    fn step(&self, needs: OpenMode) -> io::Result<MutexGuard<'_, Disk>> {
        let disk = self.disk.step()?;
        match self.access >= needs && disk.open.contains_key(&self.descriptor) {
            true => Ok(disk),
            false => Err(Errno::BADF.into()),
        }
    }

    /// Changes the file, if the disk has space for it to reach `size`.
    fn modify(&self, size: u64, change: impl FnOnce(&mut Inode)) -> io::Result<()> {
        let mut disk = self.step(OpenMode::Write)?;
        let growth = size.saturating_sub(disk.inode(self.inode).allocated_bytes());
        if growth > 0 && growth.next_multiple_of(BLOCK_BYTES as u64) > disk.free_bytes() {
            return Err(Errno::NOSPC.into());
        }
        change(disk.inode(self.inode));
        Ok(())
    }
}

impl OpenFile for MemFile {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.disk.lock().usage.add_read(bytes.len());
        let inode = &self.step(OpenMode::Read)?.inodes[&self.inode];
        if offset + bytes.len() as u64 > inode.size() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        inode.read(bytes, offset as usize);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        self.modify(end, |inode| inode.write(bytes, offset as usize))
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.step(OpenMode::Read)?.inode(self.inode).size())
    }

    fn id(&self) -> io::Result<FileId> {
        let inode = self.inode;
        Ok(FileId { device: 0, inode })
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.modify(size, |inode| inode.resize(size as usize))
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.modify(size, |inode| inode.resize(size.max(inode.size()) as usize))
    }

    fn sync(&self) -> io::Result<()> {
        self.step(OpenMode::Read)?.inode(self.inode).sync();
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync()
    }

    fn try_lock(&self, lock: Lock) -> io::Result<()> {
        let mut disk = self.step(OpenMode::Read)?;
        for (&descriptor, &(inode, held)) in &disk.open {
            let conflicts = held.is_some_and(|held| [held, lock].contains(&Lock::Exclusive));
            if conflicts && inode == self.inode && descriptor != self.descriptor {
                return Err(Errno::WOULDBLOCK.into());
            }
        }
        disk.open.insert(self.descriptor, (self.inode, Some(lock)));
        Ok(())
    }

    fn map(&self) -> io::Result<Mapping> {
        let mut disk = self.step(OpenMode::Read)?;
        let usage = Arc::clone(&disk.usage);
        Ok(disk.inode(self.inode).map(usage))
    }

    fn as_os(&self) -> Option<&std::fs::File> {
        None
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        let mut disk = self.disk.lock();
        disk.usage.operations.fetch_add(1, Ordering::Relaxed);
        disk.open.remove(&self.descriptor);
    }
}

impl Disk {
    fn find(&self, path: &Path) -> io::Result<InodeId> {
        Ok(*self.names.get(path).ok_or(Errno::NOENT)?)
    }

    fn inode(&mut self, id: InodeId) -> &mut Inode {
        let inode = self.inodes.get_mut(&id);
        inode.unwrap_or_else(|| unreachable!("inode {id} was freed while in use"))
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn create(&mut self, path: &Path, inode: Inode) -> io::Result<InodeId> {
        if self.names.contains_key(path) {
            return Err(Errno::EXIST.into());
        }
        self.find(path.parent().unwrap_or(path))?;
        let id = self.next_id();
        self.inodes.insert(id, inode);
        self.change_name(id, path, true);
        Ok(id)
    }

    fn change_name(&mut self, inode: InodeId, path: &Path, linked: bool) {
        let path = path.to_path_buf();
        let change = NameChange {
            inode,
            path,
            linked,
        };
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }

    /// Makes directory operations durable, then frees the inodes that no power loss can bring back.
    fn sync_names(&mut self, covers: impl Fn(&Path) -> bool) {
        for change in self.unsynced_names.extract_if(.., |c| covers(&c.path)) {
            change.apply(&mut self.durable_names);
        }
        let mut needed = self.live_inodes();
        needed.extend(self.durable_names.values());
        needed.extend(self.unsynced_names.iter().map(|change| change.inode));
        self.inodes.retain(|id, _| needed.contains(id));
    }

    fn reboot(&mut self, mut keep_name: impl FnMut(usize, usize) -> bool) {
        let total = self.unsynced_names.len();
        for (position, change) in self.unsynced_names.drain(..).enumerate() {
            if keep_name(position, total) {
                change.apply(&mut self.durable_names);
            }
        }
        self.open.clear();
        self.names.clear();
        // A directory sorts before its entries, which are lost with it.
        for (path, inode) in &self.durable_names {
            if path.parent().is_none_or(|dir| self.names.contains_key(dir)) {
                self.names.insert(path.clone(), *inode);
            }
        }
        self.durable_names = self.names.clone();
        self.sync_names(|_| true);
    }

    fn live_inodes(&self) -> BTreeSet<InodeId> {
        let open = self.open.values().map(|(inode, _)| inode);
        self.names.values().chain(open).copied().collect()
    }

    fn used_bytes(&self) -> u64 {
        let live = self.live_inodes().into_iter();
        live.map(|id| self.inodes[&id].allocated_bytes()).sum()
    }

    fn free_bytes(&self) -> u64 {
        self.capacity
            .map_or(u64::MAX, |bytes| bytes.saturating_sub(self.used_bytes()))
    }
}

impl NameChange {
    fn apply(&self, names: &mut Names) {
        names.retain(|_, inode| *inode != self.inode);
        if self.linked {
            names.insert(self.path.clone(), self.inode);
        }
    }
}
