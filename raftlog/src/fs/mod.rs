//! Thin wrappers around file system calls.
//!
//! Startup, segment recycling and snapshots do their I/O through this module, so tests can inject a
//! failure or power loss between any two operations.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Owner-only, because the files contain the names of clients' locks.
const FILE_MODE: u32 = 0o600;

const DIR_MODE: u32 = 0o700;

/// Whether the error means that the disk is full or the user's quota is exhausted.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Makes a directory's entries durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    step()?;
    File::open(dir)?.sync_all()?;
    #[cfg(test)]
    faults::names_are_durable(dir);
    Ok(())
}

/// Creates or truncates a file and opens it for reading and writing.
pub(crate) fn create(path: &Path) -> io::Result<File> {
    step()?;
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .mode(FILE_MODE)
        .open(path)
}

/// Opens a file for reading and writing, creating it if missing. Never truncates.
pub(crate) fn open_or_create(path: &Path) -> io::Result<File> {
    step()?;
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(FILE_MODE)
        .open(path)
}

/// Writes and syncs a file. The caller must sync the directory to make the name durable.
pub(crate) fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = create(path)?;
    write_at(&file, bytes, 0)?;
    sync(&file)
}

/// Atomically and durably creates or replaces a file.
pub(crate) fn replace_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    write_synced(&temp_path, bytes)?;
    rename(&temp_path, path)?;
    sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// The caller must sync the parent directory to make the name durable.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    step()?;
    DirBuilder::new().mode(DIR_MODE).create(dir)
}

pub(crate) fn open(path: &Path) -> io::Result<File> {
    step()?;
    File::open(path)
}

pub(crate) fn open_for_writing(path: &Path) -> io::Result<File> {
    step()?;
    OpenOptions::new().read(true).write(true).open(path)
}

pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    step()?;
    fs::read(path)
}

/// Reads up to `max_bytes` from the file's current position.
pub(crate) fn read_at_most(file: &File, max_bytes: u64) -> io::Result<Vec<u8>> {
    step()?;
    let mut bytes = Vec::new();
    file.take(max_bytes).read_to_end(&mut bytes)?;
    Ok(bytes)
}

pub(crate) fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    step()?;
    fs::read_dir(dir)?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect()
}

pub(crate) fn exists(path: &Path) -> io::Result<bool> {
    step()?;
    path.try_exists()
}

pub(crate) fn size(file: &File) -> io::Result<u64> {
    step()?;
    Ok(file.metadata()?.len())
}

pub(crate) fn read_exact(file: &mut impl Read, bytes: &mut [u8]) -> io::Result<()> {
    step()?;
    file.read_exact(bytes)
}

pub(crate) fn read_exact_at(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<()> {
    step()?;
    file.read_exact_at(bytes, offset)
}

pub(crate) fn rewind(file: &mut impl Seek) -> io::Result<()> {
    step()?;
    file.rewind()
}

pub(crate) fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    step()?;
    #[cfg(test)]
    faults::charge_space(file, bytes.len(), offset)?;
    #[cfg(test)]
    faults::will_write(file, bytes.len(), offset);
    file.write_all_at(bytes, offset)
}

pub(crate) fn sync(file: &File) -> io::Result<()> {
    step()?;
    file.sync_all()?;
    #[cfg(test)]
    faults::content_is_durable(file);
    Ok(())
}

/// `fdatasync`: skips metadata that is not needed to read the data back.
pub(crate) fn sync_data(file: &File) -> io::Result<()> {
    step()?;
    file.sync_data()?;
    #[cfg(test)]
    faults::content_is_durable(file);
    Ok(())
}

/// Renames a file within its directory.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    step()?;
    #[cfg(test)]
    let replaced = fs::read(to).ok();
    fs::rename(from, to)?;
    #[cfg(test)]
    faults::renamed(from, to, replaced);
    Ok(())
}

pub(crate) fn remove_if_present(path: &Path) -> io::Result<()> {
    step()?;
    #[cfg(test)]
    faults::will_remove(path);
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(not(test))]
#[inline]
#[allow(
    clippy::unnecessary_wraps,
    reason = "the test build injects failures here"
)]
fn step() -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
use faults::step;

#[cfg(test)]
pub(crate) mod faults;
