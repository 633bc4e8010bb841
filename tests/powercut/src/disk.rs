//! An in-memory disk model that tracks current and durable state. On power loss, a seeded RNG
//! decides which unsynced changes survive.
//!
//! The model is stricter than ext4: syncing a file persists its contents and size, but its
//! directory entry is durable only after the directory is synced.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

use fastrand::Rng;

/// Unsynced data is tracked in blocks of this size.
const BLOCK_BYTES: usize = 4096;
/// The unit of atomic writes: a block tears at a sector boundary.
const SECTOR_BYTES: usize = 512;
/// The root directory's inode number.
pub const ROOT: u64 = 1;

#[derive(Debug)]
pub struct Disk {
    nodes: BTreeMap<u64, Node>,
    next_ino: u64,
}

#[derive(Debug)]
pub enum Node {
    File(File),
    Directory(Directory),
}

#[derive(Debug, Default)]
pub struct File {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// Blocks in which `current` and `durable` may differ.
    unsynced: BTreeSet<usize>,
}

#[derive(Clone, Debug, Default)]
pub struct Directory {
    current: BTreeMap<OsString, u64>,
    durable: BTreeMap<OsString, u64>,
    /// The changes that turn `durable` into `current`, in order.
    unsynced: Vec<Change>,
}

#[derive(Clone, Debug)]
enum Change {
    Add(OsString, u64),
    Remove(OsString),
    Rename(OsString, OsString),
}

/// Cumulative effects of all power losses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Damage {
    /// Unsynced blocks that survived intact.
    pub kept: u64,
    /// Unsynced blocks that were lost.
    pub lost: u64,
    /// Unsynced blocks that were partly written.
    pub torn: u64,
    /// Unsynced directory changes that were lost.
    pub names_lost: u64,
}

impl Disk {
    pub fn new() -> Self {
        Self {
            nodes: BTreeMap::from([(ROOT, Node::Directory(Directory::default()))]),
            next_ino: ROOT + 1,
        }
    }

    pub fn node(&self, ino: u64) -> Option<&Node> {
        self.nodes.get(&ino)
    }

    pub fn file(&mut self, ino: u64) -> Option<&mut File> {
        match self.nodes.get_mut(&ino) {
            Some(Node::File(file)) => Some(file),
            _ => None,
        }
    }

    pub fn lookup(&self, dir: u64, name: &OsStr) -> Option<u64> {
        match self.nodes.get(&dir) {
            Some(Node::Directory(dir)) => dir.current.get(name).copied(),
            _ => None,
        }
    }

    /// Empty for the root, and for a deleted file.
    pub fn name_of(&self, ino: u64) -> &OsStr {
        let name = self.nodes.values().find_map(|node| match node {
            Node::Directory(dir) => dir.current.iter().find(|(_, it)| **it == ino),
            Node::File(_) => None,
        });
        name.map_or(OsStr::new(""), |(name, _)| name)
    }

    /// Adds `node` to a directory and returns its inode number, or `None` if `parent` does not
    /// exist.
    pub fn create(&mut self, parent: u64, name: &OsStr, node: Node) -> Option<u64> {
        let ino = self.next_ino;
        self.change(parent, Change::Add(name.to_owned(), ino))?;
        self.next_ino += 1;
        self.nodes.insert(ino, node);
        Some(ino)
    }

    pub fn remove(&mut self, parent: u64, name: &OsStr) -> Option<()> {
        self.change(parent, Change::Remove(name.to_owned()))
    }

    /// Renames an entry within one directory.
    pub fn rename(&mut self, parent: u64, from: &OsStr, to: &OsStr) -> Option<()> {
        self.change(parent, Change::Rename(from.to_owned(), to.to_owned()))
    }

    /// Makes a file's contents or a directory's entries durable.
    pub fn sync(&mut self, ino: u64) -> Option<()> {
        match self.nodes.get_mut(&ino)? {
            Node::File(file) => file.sync(),
            Node::Directory(dir) => {
                dir.durable.clone_from(&dir.current);
                dir.unsynced.clear();
            }
        }
        Some(())
    }

    /// Randomly keeps, drops or tears unsynced changes, then frees unreachable inodes.
    pub fn lose_power(&mut self, rng: &mut Rng, damage: &mut Damage) {
        for node in self.nodes.values_mut() {
            match node {
                Node::File(file) => file.lose_power(rng, damage),
                Node::Directory(dir) => dir.lose_power(rng, damage),
            }
        }
        let mut reached = BTreeSet::new();
        let mut next = vec![ROOT];
        while let Some(ino) = next.pop() {
            if reached.insert(ino)
                && let Some(Node::Directory(dir)) = self.nodes.get(&ino)
            {
                next.extend(dir.current.values());
            }
        }
        self.nodes.retain(|ino, _| reached.contains(ino));
    }

    fn change(&mut self, parent: u64, change: Change) -> Option<()> {
        let Some(Node::Directory(dir)) = self.nodes.get_mut(&parent) else {
            return None;
        };
        change.apply(&mut dir.current)?;
        dir.unsynced.push(change);
        Some(())
    }
}

impl File {
    pub fn size(&self) -> usize {
        self.current.len()
    }

    /// Reads up to `bytes` bytes at `offset`, stopping at the end of the file.
    pub fn read(&self, offset: usize, bytes: usize) -> &[u8] {
        let end = self.current.len().min(offset.saturating_add(bytes));
        &self.current[offset.min(end)..end]
    }

    /// Writes at `offset`, extending the file if necessary.
    pub fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if end > self.current.len() {
            self.resize(end);
        }
        self.current[offset..end].copy_from_slice(bytes);
        self.unsynced
            .extend(offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES));
    }

    /// Truncates the file or extends it with zeros.
    pub fn resize(&mut self, size: usize) {
        let (smaller, larger) = (self.current.len().min(size), self.current.len().max(size));
        self.current.resize(size, 0);
        self.unsynced
            .extend(smaller / BLOCK_BYTES..larger.div_ceil(BLOCK_BYTES));
    }

    fn sync(&mut self) {
        self.durable.resize(self.current.len(), 0);
        for block in std::mem::take(&mut self.unsynced) {
            let range = range_of(block, self.current.len());
            self.durable[range.clone()].copy_from_slice(&self.current[range]);
        }
    }

    fn lose_power(&mut self, rng: &mut Rng, damage: &mut Damage) {
        let resized = self.current.len() != self.durable.len();
        let size = if resized && rng.bool() {
            self.durable.len()
        } else {
            self.current.len()
        };
        self.current.resize(size, 0);
        self.durable.resize(size, 0);
        // Sometimes keep or lose all of the file's blocks together, instead of deciding per block.
        let shared_outcome = (rng.u64(..4) == 0).then(|| rng.u64(..2));
        for block in std::mem::take(&mut self.unsynced) {
            let range = range_of(block, size);
            let sectors = range.len().div_ceil(SECTOR_BYTES) as u64;
            let persisted = match shared_outcome.unwrap_or_else(|| rng.u64(..3)) {
                0 => {
                    damage.lost += 1;
                    continue;
                }
                2 if sectors > 1 => {
                    damage.torn += 1;
                    let at = range.start + (1 + rng.u64(..sectors - 1)) as usize * SECTOR_BYTES;
                    if rng.bool() {
                        range.start..at
                    } else {
                        at..range.end
                    }
                }
                _ => {
                    damage.kept += 1;
                    range
                }
            };
            self.durable[persisted.clone()].copy_from_slice(&self.current[persisted]);
        }
        self.current.clone_from(&self.durable);
    }
}

impl Directory {
    pub fn names(&self) -> &BTreeMap<OsString, u64> {
        &self.current
    }

    fn lose_power(&mut self, rng: &mut Rng, damage: &mut Damage) {
        let changes = std::mem::take(&mut self.unsynced);
        let persisted = rng.u64(..changes.len() as u64 + 1) as usize;
        damage.names_lost += (changes.len() - persisted) as u64;
        for change in &changes[..persisted] {
            change
                .apply(&mut self.durable)
                .expect("changes should apply cleanly in their original order");
        }
        self.current.clone_from(&self.durable);
    }
}

impl Change {
    fn apply(&self, names: &mut BTreeMap<OsString, u64>) -> Option<()> {
        match self {
            Self::Add(name, ino) => {
                names.insert(name.clone(), *ino);
            }
            Self::Remove(name) => {
                names.remove(name)?;
            }
            Self::Rename(from, to) => {
                let ino = names.remove(from)?;
                names.insert(to.clone(), ino);
            }
        }
        Some(())
    }
}

fn range_of(block: usize, size: usize) -> std::ops::Range<usize> {
    let start = (block * BLOCK_BYTES).min(size);
    start..(start + BLOCK_BYTES).min(size)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lose_power(disk: &mut Disk, seed: u64) -> Damage {
        let mut damage = Damage::default();
        disk.lose_power(&mut Rng::with_seed(seed), &mut damage);
        damage
    }

    #[test]
    fn unsynced_blocks_are_kept_lost_or_torn() {
        let mut all = Damage::default();
        for seed in 0..50 {
            let mut disk = Disk::new();
            let name = OsStr::new("file");
            let ino = disk
                .create(ROOT, name, Node::File(File::default()))
                .expect("created");
            disk.file(ino)
                .expect("file")
                .write(0, &[1; 3 * BLOCK_BYTES]);
            disk.sync(ino).expect("synced");
            disk.sync(ROOT).expect("synced");
            disk.file(ino)
                .expect("file")
                .write(BLOCK_BYTES, &[2; BLOCK_BYTES]);
            let damage = lose_power(&mut disk, seed);
            assert_eq!(damage.kept + damage.lost + damage.torn, 1);
            assert_eq!(disk.lookup(ROOT, name), Some(ino));
            let file = disk.file(ino).expect("file");
            assert_eq!(file.read(0, BLOCK_BYTES), [1; BLOCK_BYTES]);
            assert_eq!(file.read(2 * BLOCK_BYTES, BLOCK_BYTES), [1; BLOCK_BYTES]);
            let twos = file.read(BLOCK_BYTES, BLOCK_BYTES);
            let twos = twos.iter().filter(|&&byte| byte == 2).count();
            assert_eq!(twos == BLOCK_BYTES, damage.kept == 1);
            assert_eq!(twos == 0, damage.lost == 1);
            all.kept += damage.kept;
            all.lost += damage.lost;
            all.torn += damage.torn;
        }
        assert!(all.kept > 0 && all.lost > 0 && all.torn > 0, "{all:?}");
    }

    #[test]
    fn unsynced_rename_can_be_lost() {
        let (old, new) = (OsStr::new("old"), OsStr::new("new"));
        let mut seen = BTreeSet::new();
        for seed in 0..20 {
            let mut disk = Disk::new();
            let ino = disk
                .create(ROOT, old, Node::File(File::default()))
                .expect("created");
            disk.sync(ROOT).expect("synced");
            disk.rename(ROOT, old, new).expect("renamed");
            disk.sync(ino).expect("synced");
            let damage = lose_power(&mut disk, seed);
            let name = if damage.names_lost == 1 { old } else { new };
            assert_eq!(disk.lookup(ROOT, name), Some(ino));
            seen.insert(name);
        }
        assert_eq!(seen.len(), 2);
    }
}
