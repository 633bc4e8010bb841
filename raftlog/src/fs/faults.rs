//! Fault injection: simulates a crash, power loss or full disk at any file operation.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

thread_local! {
    static ARMED: RefCell<Option<Faults>> = const { RefCell::new(None) };
    static FREE_SPACE: RefCell<Option<(u64, io::ErrorKind)>> = const { RefCell::new(None) };
}

/// Limits this thread's free space in bytes; writes beyond it fail with the given error. Removing a
/// file frees its space unless it is still open. `None` lifts the limit.
pub(crate) fn limit_space(free_space: Option<(u64, io::ErrorKind)>) {
    FREE_SPACE.set(free_space);
}

pub(super) fn charge_space(file: &File, bytes: usize, offset: u64) -> io::Result<()> {
    FREE_SPACE.with_borrow_mut(|free_space| {
        let Some((left, error)) = free_space else {
            return Ok(());
        };
        let growth = (offset + bytes as u64).saturating_sub(file.metadata()?.len());
        *left = left.checked_sub(growth).ok_or(*error)?;
        Ok(())
    })
}

fn refund_space(path: &Path) {
    FREE_SPACE.with_borrow_mut(|free_space| {
        if let (Some((left, _)), Ok(metadata)) = (free_space, path.metadata())
            && !is_open(path)
        {
            *left += metadata.len();
        }
    });
}

fn is_open(path: &Path) -> bool {
    let path = path.canonicalize().unwrap();
    let open = fs::read_dir("/proc/self/fd").unwrap();
    open.flatten()
        .any(|entry| fs::read_link(entry.path()).is_ok_and(|target| target == path))
}

/// The changes since [`arm`] that are not yet durable.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    left: usize,
    /// The number of file operations performed.
    pub steps: usize,
    dir_changes: Vec<DirChange>,
    writes: Vec<UnsyncedWrite>,
}

#[derive(Debug)]
enum DirChange {
    Renamed {
        from: PathBuf,
        to: PathBuf,
        replaced: Option<Vec<u8>>,
    },
    Removed {
        path: PathBuf,
        bytes: Vec<u8>,
    },
}

#[derive(Debug)]
struct UnsyncedWrite {
    file: File,
    offset: u64,
    old: Vec<u8>,
    old_size: u64,
}

/// Makes this thread's file operations fail after `steps` more have succeeded.
pub(crate) fn arm(steps: usize) {
    let faults = Faults {
        left: steps,
        ..Faults::default()
    };
    ARMED.with_borrow_mut(|armed| *armed = Some(faults));
}

/// Stops injecting failures and returns the unsynced changes.
pub(crate) fn disarm() -> Faults {
    ARMED
        .with_borrow_mut(Option::take)
        .expect("disarm called without arm")
}

impl Faults {
    /// Simulates a power loss by undoing all unsynced writes. An unsynced rename or removal
    /// survives only if `keep(position, total)` returns true.
    pub fn lose_power(mut self, keep: impl Fn(usize, usize) -> bool) {
        while let Some(write) = self.writes.pop() {
            write.file.write_all_at(&write.old, write.offset).unwrap();
            write.file.set_len(write.old_size).unwrap();
        }
        let total = self.dir_changes.len();
        for (number, change) in self.dir_changes.into_iter().enumerate().rev() {
            if keep(number, total) {
                continue;
            }
            match change {
                DirChange::Renamed { from, to, replaced } => {
                    fs::rename(&to, from).unwrap();
                    if let Some(bytes) = replaced {
                        fs::write(to, bytes).unwrap();
                    }
                }
                DirChange::Removed { path, bytes } => fs::write(path, bytes).unwrap(),
            }
        }
    }
}

pub(super) fn step() -> io::Result<()> {
    ARMED.with_borrow_mut(|armed| match armed {
        Some(faults) if faults.steps == faults.left => Err(io::Error::other("injected failure")),
        Some(faults) => {
            faults.steps += 1;
            Ok(())
        }
        None => Ok(()),
    })
}

pub(super) fn will_write(file: &File, bytes: usize, offset: u64) {
    ARMED.with_borrow_mut(|armed| {
        let Some(faults) = armed else { return };
        let old_size = file.metadata().unwrap().len();
        let kept = (old_size.saturating_sub(offset) as usize).min(bytes);
        let mut old = vec![0; kept];
        file.read_exact_at(&mut old, offset).unwrap();
        faults.writes.push(UnsyncedWrite {
            file: file.try_clone().unwrap(),
            offset,
            old,
            old_size,
        });
    });
}

pub(super) fn content_is_durable(file: &File) {
    ARMED.with_borrow_mut(|armed| {
        let Some(faults) = armed else { return };
        let inode = file.metadata().unwrap().ino();
        faults
            .writes
            .retain(|write| write.file.metadata().unwrap().ino() != inode);
    });
}

pub(super) fn renamed(from: &Path, to: &Path, replaced: Option<Vec<u8>>) {
    ARMED.with_borrow_mut(|armed| {
        let Some(faults) = armed else { return };
        faults.dir_changes.push(DirChange::Renamed {
            from: from.to_path_buf(),
            to: to.to_path_buf(),
            replaced,
        });
    });
}

pub(super) fn will_remove(path: &Path) {
    refund_space(path);
    ARMED.with_borrow_mut(|armed| {
        let Some(faults) = armed else { return };
        if let Ok(bytes) = fs::read(path) {
            let path = path.to_path_buf();
            faults.dir_changes.push(DirChange::Removed { path, bytes });
        }
    });
}

pub(super) fn names_are_durable(dir: &Path) {
    ARMED.with_borrow_mut(|armed| {
        let Some(faults) = armed else { return };
        faults.dir_changes.retain(|change| {
            let (DirChange::Renamed { from: path, .. } | DirChange::Removed { path, .. }) = change;
            path.parent() != Some(dir)
        });
    });
}
