//! A data directory together with its file system.

use std::ops::Deref;
use std::path::{Path, PathBuf};

use crate::fs::{Fs, MemFs};
use crate::{DataDir, NewMember, OpenError, OpenOptions, Opened, OpenedMember};

/// Part of the message of an error from [`MemFs::fail_after`].
pub(super) const EIO: &str = "os error 5";

pub(super) struct Dir {
    pub fs: Fs,
    disk: Option<MemFs>,
    path: PathBuf,
}

impl Dir {
    pub fn on_os(path: PathBuf) -> Self {
        Self {
            fs: Fs::os(),
            disk: None,
            path,
        }
    }

    pub fn in_memory() -> Self {
        let dir = Self::on(MemFs::new());
        dir.fs.create_dir(&dir).unwrap();
        dir.disk().sync_all();
        dir
    }

    pub fn on(disk: MemFs) -> Self {
        Self {
            fs: disk.fs(),
            disk: Some(disk),
            path: "/data".into(),
        }
    }

    /// A fully synced copy.
    pub fn copy(&self) -> Self {
        let copy = Self::on(self.disk().duplicate());
        copy.disk().sync_all();
        copy
    }

    pub fn disk(&self) -> &MemFs {
        self.disk.as_ref().unwrap()
    }

    pub fn fill_disk(&self, free_bytes: u64) {
        self.disk()
            .set_capacity(Some(self.disk().used_bytes() + free_bytes));
    }

    /// Runs `work` with only its first `steps` file operations succeeding.
    pub fn failing_after<T>(&self, steps: u64, work: impl FnOnce() -> T) -> T {
        self.disk().fail_after(Some(steps));
        let result = work();
        self.disk().fail_after(None);
        result
    }

    pub fn create_member(&self, member: &NewMember) -> Result<(), OpenError> {
        DataDir::create_member(&self.fs, self, member)
    }

    pub fn open_member(&self, options: &OpenOptions) -> Result<OpenedMember, OpenError> {
        DataDir::open_member(self, &self.with_fs(options))
    }

    pub fn open_single(&self, options: &OpenOptions) -> Result<Opened, OpenError> {
        DataDir::open_single(self, &self.with_fs(options))
    }

    fn with_fs(&self, options: &OpenOptions) -> OpenOptions {
        OpenOptions {
            fs: self.fs.clone(),
            ..options.clone()
        }
    }
}

impl Deref for Dir {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}
