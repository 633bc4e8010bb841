//! Founds a cluster on the data of a stopped single node (`docs/adr/0031-growing-from-one-node.md`).
//!
//! 1. [`StoppedSingle::prepare_member`] creates each member's directory in a form that cannot start.
//! 2. [`StoppedSingle::retire`] bars the single node from starting, and names the cluster. This is the commit point.
//! 3. [`Retirement::activate`] lets each member start.
//!
//! After an interruption, start over if [`DataDir::successor`] is `None`. Otherwise, repeat steps 2 and 3.

use std::io;
use std::path::{Path, PathBuf};

use super::identity::{self, IDENTITY_FILE, Identity, PENDING_IDENTITY_FILE};
use super::{CREATING_FILE, DataDir, LOCK_FILE, NewMember, hardstate, retired, versions};
use crate::error::OpenError;
use crate::format::CommandFormat;
use crate::fs::{File, Fs};
use crate::limits::GAP_INDEXES;
use crate::raft::{Config, ConfigEntry};
use crate::recovery::reader::{LogReader, LogReport};
use crate::recovery::repair::is_lost;
use crate::recovery::scan::Verdict;
use crate::snapshot::{SnapshotMeta, SnapshotSpec, SnapshotWriter};
use crate::types::{BootId, ClusterId, LogIndex, Mode, Position, Term};

/// The exit code of a node that was replaced.
const EXIT_REPLACED: u8 = 18;
/// Precedes the cluster's id in the `retired` file.
const MOVED_TO: &str = "moved to cluster ";

/// The contents of a cluster's first snapshot, apart from the membership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InitialState {
    /// See [`crate::SnapshotSpec::token_offset`].
    pub token_offset: u64,
    /// The newest format of the commands in the chunks.
    pub command_format: CommandFormat,
    /// Each chunk's item count and body.
    pub chunks: Vec<(u32, Vec<u8>)>,
}

/// The log that a single node's next start would recover.
#[derive(Debug)]
pub struct SingleLog {
    pub reader: LogReader,
    pub report: LogReport,
    /// No client has seen a token from a later index. Exceeds the log's last index if its tail was lost.
    pub used_index: LogIndex,
    /// See [`crate::NodeState::token_offset`].
    pub stored_offset: u64,
}

/// A single node's data directory, locked so that the node cannot start.
#[derive(Debug)]
pub struct StoppedSingle {
    dir: PathBuf,
    identity: Identity,
    fs: Fs,
    _lock: File,
}

/// Proof that the single node will never start again.
#[derive(Debug)]
pub struct Retirement<'a> {
    single: &'a StoppedSingle,
    cluster_id: ClusterId,
}

impl SingleLog {
    /// Neither locks nor changes `dir`. Returns `None` if a machine crash lost the log under memory durability.
    ///
    /// # Errors
    /// `dir` is not a single node's, or that node could not start.
    pub fn read(fs: &Fs, dir: &Path, boot_id: BootId) -> Result<Option<Self>, OpenError> {
        identify(fs, dir)?;
        versions::check(fs, dir)?;
        let state = hardstate::read_only(fs, dir)?;
        if is_lost(&state, state.boot_id == boot_id) {
            return Ok(None);
        }
        let reader = LogReader::open(fs, dir)?;
        let report = reader.verify(boot_id)?;
        let next_index = match report.verdict {
            Verdict::Clean => report.last_index.next(),
            Verdict::TornTail { .. } => report.last_index.next().plus(GAP_INDEXES),
            Verdict::Corrupt { at, reason } => {
                let file = reader.path_of(at);
                return Err(OpenError::corrupt(&file, at.offset().into(), reason));
            }
        };
        Ok(Some(Self {
            reader,
            report,
            used_index: next_index.max(state.next_index_floor).previous(),
            stored_offset: state.token_offset,
        }))
    }
}

impl StoppedSingle {
    /// Writes nothing, so that the caller need not be the directory's owner. Blocks.
    ///
    /// # Errors
    /// `dir` is not a single node's, or is in use.
    pub fn lock(fs: &Fs, dir: &Path) -> Result<Self, OpenError> {
        let identity = identify(fs, dir)?;
        let path = dir.join(LOCK_FILE);
        let lock = match fs.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs.open_or_create(&path),
            opened => opened,
        };
        let lock = lock.map_err(|e| OpenError::io(&path, "open the lock file", e))?;
        super::take_lock(fs, dir, &lock)?;
        let handle = fs
            .open(dir)
            .map_err(|e| OpenError::io(dir, "open the directory", e))?;
        Ok(Self {
            dir: dir.to_owned(),
            identity,
            fs: fs.anchored(dir, &handle),
            _lock: lock,
        })
    }

    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Like [`DataDir::create_member_with`], but the member cannot start before [`Retirement::activate`].
    ///
    /// # Errors
    /// As for [`DataDir::create_member`].
    pub fn prepare_member(
        &self,
        dir: &Path,
        member: &NewMember,
        state: &InitialState,
    ) -> Result<(), OpenError> {
        DataDir::create_member_as(&self.fs, dir, member, state, PENDING_IDENTITY_FILE)
    }

    /// Durably bars the node from starting. Every member must be prepared. `location` tells operators where.
    ///
    /// # Errors
    /// The node has moved to another cluster. After an I/O error, it may or may not be retired.
    pub fn retire(
        &self,
        cluster_id: ClusterId,
        location: &Path,
    ) -> Result<Retirement<'_>, OpenError> {
        let (fs, dir) = (&self.fs, &self.dir);
        if let Some((_, moved)) = DataDir::successor(fs, dir)?.filter(|it| it.0 != cluster_id) {
            return Err(moved);
        }
        let reason = format!(
            "its data has {MOVED_TO}{cluster_id} (created in {})",
            location.display()
        );
        retired::retire(fs, dir, EXIT_REPLACED, &reason)
            // An interrupted attempt may have written the marker without syncing its name.
            .and_then(|()| fs.sync_dir(dir))
            .map_err(|e| OpenError::io(dir, "retire the data directory", e))?;
        Ok(Retirement {
            single: self,
            cluster_id,
        })
    }
}

impl Retirement<'_> {
    /// Lets a prepared member start. Does nothing if it already can, or if `dir` has been moved to its host.
    ///
    /// # Errors
    /// An I/O error, or the member was prepared for another cluster.
    pub fn activate(&self, dir: &Path) -> Result<(), OpenError> {
        let (fs, pending) = (&self.single.fs, dir.join(PENDING_IDENTITY_FILE));
        let failed = |e| OpenError::io(dir, "complete the data directory", e);
        if fs.exists(&pending).map_err(failed)? {
            let identity = identity::decode(&fs.read(&pending).map_err(failed)?, &pending)?;
            if identity.cluster_id != self.cluster_id {
                return Err(super::foreign(dir, "it belongs to another cluster"));
            }
            fs.rename(&pending, &dir.join(IDENTITY_FILE))
                .map_err(failed)?;
        }
        match fs.exists(dir).map_err(failed)? {
            true => fs.sync_dir(dir).map_err(failed),
            false => Ok(()),
        }
    }
}

impl DataDir {
    /// The cluster to which the data of the single node in `dir` has moved, and the error that a start gets.
    ///
    /// # Errors
    /// The node is retired, but its marker is unreadable or names no cluster.
    pub fn successor(fs: &Fs, dir: &Path) -> Result<Option<(ClusterId, OpenError)>, OpenError> {
        let Err(error) = retired::check_single(fs, dir) else {
            return Ok(None);
        };
        if let OpenError::Moved { reason, .. } = &error
            && let Some((_, rest)) = reason.split_once(MOVED_TO)
            && let Some(id) = rest.split(' ').next().and_then(ClusterId::parse)
        {
            return Ok(Some((id, error)));
        }
        Err(error)
    }
}

/// Writes the cluster's initial snapshot.
pub(super) fn write_genesis_snapshot(
    fs: &Fs,
    dir: &Path,
    identity: &Identity,
    config: Config,
    state: &InitialState,
) -> io::Result<()> {
    let index = identity.first_index.previous();
    let mut writer = SnapshotWriter::create(&SnapshotSpec {
        fs: fs.clone(),
        dir: dir.to_path_buf(),
        cluster_id: identity.cluster_id,
        meta: SnapshotMeta {
            index,
            term: Term(0),
            position: Position::ZERO,
        },
        config: ConfigEntry { index, config },
        token_offset: state.token_offset,
        removed: Vec::new(),
    })?;
    for (items, body) in &state.chunks {
        writer.chunk(*items, body)?;
    }
    writer.finish().map(drop)
}

fn identify(fs: &Fs, dir: &Path) -> Result<Identity, OpenError> {
    let is_unfinished = fs
        .exists(&dir.join(CREATING_FILE))
        .map_err(|e| OpenError::io(dir, "read the directory", e))?;
    let reason = match identity::load(fs, dir)?.filter(|_| !is_unfinished) {
        Some(identity) if identity.mode == Mode::Single => return Ok(identity),
        Some(_) => "it belongs to a cluster node, and a cluster cannot change its size",
        None => "it is missing, or no node has started in it",
    };
    Err(OpenError::NotSingle {
        dir: dir.to_owned(),
        reason,
    })
}
