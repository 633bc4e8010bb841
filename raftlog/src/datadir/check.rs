//! Compares an open data directory with what its node knows, and repairs what it safely can
//! (`docs/reference/log-format.md`, "Scrubbing").

use std::io;
use std::path::Path;

use rustix::io::Errno;

use super::hardstate::{HardStateStore, STATE_FILE};
use super::peers_file::{PEERS_FILE, PeersFile};
use super::retired::RETIRED_FILE;
use super::{CREATING_FILE, DataDir, LOCK_FILE, LOG_DIR, make_dir, write_pid};
use crate::error::OpenError;
use crate::fs::{File, FileId, Lock, Space, is_full};
use crate::snapshot::{SNAPSHOT_DIR, SnapshotScrub};
use crate::types::{LogIndex, SegmentId};
use crate::wal::log::Log;
use crate::wal::segment;

/// One check of the directory, from [`DataDir::check`]. The node keeps running meanwhile.
#[derive(Debug)]
pub struct DirCheck {
    data_dir: DataDir,
    state: Option<Expected>,
    peers: Option<Expected>,
    segments: Vec<(SegmentId, Expected)>,
    oldest_segment: SegmentId,
    snapshot: Option<SnapshotScrub>,
}

/// What is known about a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Expected {
    /// Set if the node writes through an open descriptor, which a copy of the file would not see.
    pub id: Option<FileId>,
    pub size: u64,
    pub content: Option<Vec<u8>>,
}

/// The result of a [`DirCheck`]. Pass it to [`DataDir::checked`] first.
#[derive(Debug, Default)]
pub struct DirReport {
    /// Whether the directory's path leads elsewhere or nowhere. The node keeps using the directory
    /// that it opened, but the next start would not.
    pub is_moved: bool,
    /// The damage that the check has repaired.
    pub repaired: Vec<String>,
    /// The damage or error that ended the check early.
    pub failure: Option<OpenError>,
    /// The segments that are missing, replaced, resized or inaccessible.
    pub segments: Vec<(SegmentId, String)>,
    /// The index of a snapshot that cannot be opened, and the reason.
    pub snapshot: Option<(LogIndex, OpenError)>,
    /// See [`DataDir::space`].
    pub space: Option<Space>,
    state: Option<(Expected, Option<String>)>,
    peers: Option<(Expected, Option<String>)>,
    newest_segment: SegmentId,
    lock: Option<File>,
}

impl Expected {
    pub(crate) fn content(content: Vec<u8>) -> Self {
        Self {
            id: None,
            size: content.len() as u64,
            content: Some(content),
        }
    }
}

impl DataDir {
    /// Prepares a check. Pass `None` for a file that does not exist or is being written.
    #[must_use]
    pub fn check(
        &self,
        log: &Log,
        snapshot: Option<LogIndex>,
        state: Option<&HardStateStore>,
        peers: Option<&PeersFile>,
    ) -> DirCheck {
        DirCheck {
            data_dir: self.clone(),
            state: state.map(HardStateStore::expected),
            peers: peers.map(PeersFile::expected),
            segments: log.expected_segments().collect(),
            oldest_segment: *log.segment_ids().start(),
            snapshot: snapshot.map(|index| log.scrub_snapshot(index)),
        }
    }

    /// The capacity of the directory's file system, unless it cannot be measured. Blocks.
    #[must_use]
    pub fn space(&self) -> Option<Space> {
        self.fs.space(&self.dir).ok()
    }

    /// Completes a check, and drops the findings that the log's own changes explain.
    pub fn checked(&mut self, report: &mut DirReport, log: &Log) {
        if let Some(lock) = report.lock.take() {
            self.lock = lock;
        }
        let segments = &mut report.segments;
        segments.retain(|(id, _)| log.segments_on_disk().any(|known| known == *id));
        if report.newest_segment > *log.segment_ids().end() {
            let name = segment::file_name(report.newest_segment);
            report.failure = Some(stray(&self.dir.join(LOG_DIR).join(name)));
        }
    }
}

impl DirReport {
    /// Whether the check compared the state file with its current content.
    #[must_use]
    pub fn covers_state(&self, store: Option<&HardStateStore>) -> bool {
        let checked = self.state.as_ref().zip(store);
        checked.is_some_and(|((expected, _), store)| *expected == store.expected())
    }

    /// What is wrong with the state file, unless it has been written since the check was prepared.
    #[must_use]
    pub fn state_damage(&self, store: Option<&HardStateStore>) -> Option<&str> {
        let damage = self.state.as_ref()?.1.as_deref();
        damage.filter(|_| self.covers_state(store))
    }

    /// Like [`DirReport::state_damage`], for the peers file.
    #[must_use]
    pub fn peers_damage(&self, file: Option<&PeersFile>) -> Option<&str> {
        let (expected, damage) = self.peers.as_ref()?;
        damage
            .as_deref()
            .filter(|_| file.is_some_and(|file| file.expected() == *expected))
    }
}

impl DirCheck {
    /// Overwrites and syncs one block, which shows whether the disk completes writes. Blocks.
    ///
    /// # Errors
    /// Any I/O error except a full disk.
    pub fn probe(&self) -> io::Result<()> {
        let lock = &self.data_dir.lock;
        match write_pid(lock).and_then(|_| lock.sync_data()) {
            Err(error) if is_full(&error) => Ok(()),
            result => result,
        }
    }

    /// Runs the check. Blocks.
    #[must_use]
    pub fn run(self) -> DirReport {
        let mut report = DirReport {
            space: self.data_dir.space(),
            ..DirReport::default()
        };
        report.failure = self.inspect(&mut report).err();
        report
    }

    fn inspect(mut self, report: &mut DirReport) -> Result<(), OpenError> {
        self.check_dirs(report)?;
        self.check_lock(report)?;
        let DataDir { fs, dir, .. } = &self.data_dir;
        for (name, content) in &self.data_dir.constant_files {
            let path = dir.join(name);
            if let Some(damage) = self.damage(&path, &Expected::content(content.clone()))? {
                fs.replace_synced(&path, content)
                    .map_err(|e| OpenError::io(&path, "repair the file", e))?;
                report.repaired.push(damage);
            }
        }
        // With this marker, the next start would wipe the directory.
        self.remove_stray(&dir.join(CREATING_FILE), report)?;
        for (name, expected, found) in [
            (STATE_FILE, self.state.take(), &mut report.state),
            (PEERS_FILE, self.peers.take(), &mut report.peers),
        ] {
            if let Some(expected) = expected {
                let damage = self.damage(&dir.join(name), &expected)?;
                *found = Some((expected, damage));
            }
        }
        self.check_segments(report)?;
        if let Some(mut snapshot) = self.snapshot.take() {
            let index = snapshot.index;
            report.snapshot = snapshot.open().err().map(|error| (index, error));
        }
        // The node may just have written this marker itself, so it is never removed.
        let retired = dir.join(RETIRED_FILE);
        match self.exists(&retired)? {
            true => Err(stray(&retired)),
            false => Ok(()),
        }
    }

    fn check_dirs(&self, report: &mut DirReport) -> Result<(), OpenError> {
        let DataDir { fs, dir, .. } = &self.data_dir;
        let failed = |dir: &Path, e| OpenError::io(dir, "use the directory", e);
        let opened = self.data_dir.handle.id().map_err(|e| failed(dir, e))?;
        report.is_moved = match self.data_dir.outer_fs.open(dir).and_then(|dir| dir.id()) {
            Err(error) if is_out_of_descriptors(&error) => return Err(failed(dir, error)),
            found => found.ok() != Some(opened),
        };
        fs.check_access(dir).map_err(|e| failed(dir, e))?;
        for path in [LOG_DIR, SNAPSHOT_DIR].map(|name| dir.join(name)) {
            if !self.exists(&path)? {
                make_dir(fs, &path).map_err(|e| OpenError::io(&path, "create it again", e))?;
                let missing = format!("{} is missing", path.display());
                report.repaired.push(missing);
            }
            fs.check_access(&path).map_err(|e| failed(&path, e))?;
        }
        Ok(())
    }

    /// Without the lock file, a second process could open the directory.
    fn check_lock(&self, report: &mut DirReport) -> Result<(), OpenError> {
        let (fs, path) = (&self.data_dir.fs, self.data_dir.dir.join(LOCK_FILE));
        let failed = |e| OpenError::io(&path, "lock the directory again", e);
        let file = fs.open_or_create(&path).map_err(failed)?;
        if file.id().map_err(failed)? != self.data_dir.lock.id().map_err(failed)? {
            file.try_lock(Lock::Exclusive).map_err(failed)?;
            report.lock = Some(file);
            let replaced = format!("{} was deleted or replaced", path.display());
            report.repaired.push(replaced);
        }
        Ok(())
    }

    fn check_segments(&self, report: &mut DirReport) -> Result<(), OpenError> {
        let dir = self.data_dir.dir.join(LOG_DIR);
        let path_of = |id| dir.join(segment::file_name(id));
        for (id, expected) in &self.segments {
            let damage = self.damage(&path_of(*id), expected)?;
            report.segments.extend(damage.map(|damage| (*id, damage)));
        }
        let listed = segment::list(&self.data_dir.fs, &dir)
            .map_err(|e| OpenError::io(&dir, "list the segments", e))?;
        report.newest_segment = listed.last().copied().unwrap_or_default();
        // A restored copy of a compacted segment would look like a hole in the log.
        let mut obsolete = listed.into_iter().filter(|id| *id < self.oldest_segment);
        obsolete.try_for_each(|id| self.remove_stray(&path_of(id), report))
    }

    fn remove_stray(&self, path: &Path, report: &mut DirReport) -> Result<(), OpenError> {
        let fs = &self.data_dir.fs;
        if self.exists(path)? {
            fs.remove_if_present(path)
                .and_then(|()| fs.sync_dir(super::parent_of(path)))
                .map_err(|e| OpenError::io(path, "remove the stray file", e))?;
            let stray = format!("{} should not exist", path.display());
            report.repaired.push(stray);
        }
        Ok(())
    }

    fn exists(&self, path: &Path) -> Result<bool, OpenError> {
        let exists = self.data_dir.fs.exists(path);
        exists.map_err(|e| OpenError::io(path, "look up the file", e))
    }

    /// Describes how a file differs from `expected`. Fails if that cannot be known now.
    fn damage(&self, path: &Path, expected: &Expected) -> Result<Option<String>, OpenError> {
        let damage = match self.compare(path, expected) {
            Ok(None) => return Ok(None),
            Ok(Some(damage)) => damage.to_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing".to_owned(),
            Err(error) if is_out_of_descriptors(&error) => {
                return Err(OpenError::io(path, "check the file", error));
            }
            Err(error) => format!("is inaccessible ({error})"),
        };
        Ok(Some(format!("{} {damage}", path.display())))
    }

    fn compare(&self, path: &Path, expected: &Expected) -> io::Result<Option<&'static str>> {
        let file = match expected.id {
            Some(_) => self.data_dir.fs.open_for_writing(path)?,
            None => self.data_dir.fs.open(path)?,
        };
        if expected.id.is_some() && expected.id != Some(file.id()?) {
            return Ok(Some("was replaced by another file"));
        }
        if file.size()? != expected.size {
            return Ok(Some("has the wrong size"));
        }
        let Some(content) = &expected.content else {
            return Ok(None);
        };
        file.drop_cache();
        let is_intact = file.read_at_most(expected.size)? == *content;
        Ok((!is_intact).then_some("has the wrong content"))
    }
}

fn stray(path: &Path) -> OpenError {
    OpenError::corrupt(
        path,
        0,
        "the file should not exist, and would fail the next start",
    )
}

fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE)
    )
}
