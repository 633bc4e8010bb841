//! A node's data directory: locking, creation and the small metadata files.
//!
//! ```text
//! DIR/lock         flocked by the process that has the directory open
//! DIR/identity     cluster id and node id; written once
//! DIR/state        term, vote and other hard state
//! DIR/peers        peer registry (cluster only)
//! DIR/incarnation  random id chosen at the first start (cluster only)
//! DIR/log/         segments, named by segment id
//! DIR/snapshots/   snapshots, named by last index
//! DIR/creating     present only while the directory is being created
//! ```

pub(crate) mod check;
pub(crate) mod founding;
pub(crate) mod hardstate;
pub(crate) mod identity;
pub(crate) mod incarnation;
mod inspect;
pub(crate) mod peers_file;
pub(crate) mod retired;
mod unused;
mod versions;

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use crate::admission::{Incarnation, ProcessId};
use crate::datadir::founding::{InitialState, write_genesis_snapshot};
use crate::datadir::hardstate::{HardStateStore, NodeState, STATE_FILE};
use crate::datadir::identity::{IDENTITY_FILE, Identity, PENDING_IDENTITY_FILE};
use crate::datadir::peers_file::{PEERS_FILE, PEERS_TEMP_FILE, PeersFile};
use crate::error::OpenError;
use crate::fs::{File, Fs, Lock, is_full};
use crate::limits::{
    AWAIT_WRITES_TIMEOUT, BLOCK_BYTES, DEFAULT_RETIRED_SEGMENTS, DEFAULT_SEGMENT_BYTES,
    FIRST_INDEX, MAX_RETIRED_SEGMENTS, MAX_SEGMENT_BYTES, MIN_SEGMENT_BYTES, SEGMENT_HEADER_BYTES,
    SYNC_CEILING_STEP,
};
use crate::raft::Config;
use crate::snapshot::{self, SNAPSHOT_DIR};
use crate::types::{
    BootId, ClusterId, Durability, LogIndex, Mode, NodeId, Position, SegmentId, Term,
};
use crate::wal::batch::Control;
use crate::wal::planner::{Planner, SegmentInfo, Start};
use crate::wal::segment::{self, Segment, SegmentSpec};

pub(crate) const LOG_DIR: &str = "log";
const LOCK_FILE: &str = "lock";
const CREATING_FILE: &str = "creating";
/// A mount point contains this entry, so a data directory with nothing else counts as empty.
const LOST_AND_FOUND: &str = "lost+found";

/// Options for opening a data directory. The caller supplies time and randomness.
#[derive(Debug, Clone)]
pub struct OpenOptions {
    pub fs: Fs,
    pub durability: Durability,
    /// The kernel's current boot id.
    pub boot_id: BootId,
    /// The current Unix time in seconds, which a new directory records for operators.
    pub now_unix_s: u64,
    /// Size of new segments: a multiple of 4,096 in `MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES`.
    pub segment_bytes: u32,
    /// The number of compacted segments to keep for reuse; at most
    /// [`crate::limits::MAX_RETIRED_SEGMENTS`].
    pub retired_segments: usize,
    /// [`SYNC_CEILING_STEP`], except in tests. Must not be 0.
    pub sync_ceiling_step: u64,
    /// 128 random bits; used only when creating the directory.
    pub new_cluster_id: ClusterId,
    /// A random node id, used only if the directory has to be created.
    pub new_node_id: NodeId,
    /// A random id for the data directory. It is used only at a cluster node's first start.
    pub new_incarnation: Incarnation,
    /// This process's random id.
    pub process: ProcessId,
}

impl Default for OpenOptions {
    /// Sync durability and default segment settings. Ids and time are zero.
    fn default() -> Self {
        Self {
            fs: Fs::os(),
            durability: Durability::Sync,
            boot_id: BootId::default(),
            now_unix_s: 0,
            segment_bytes: DEFAULT_SEGMENT_BYTES,
            retired_segments: DEFAULT_RETIRED_SEGMENTS,
            sync_ceiling_step: SYNC_CEILING_STEP,
            new_cluster_id: ClusterId::default(),
            new_node_id: NodeId::default(),
            new_incarnation: Incarnation([0; 16]),
            process: ProcessId([0; 16]),
        }
    }
}

/// Parameters for creating a cluster node's data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewMember {
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
    /// The cluster's initial membership. `None` for a node that joins later and learns the
    /// membership from a snapshot.
    pub genesis: Option<Config>,
    pub now_unix_s: u64,
    /// The size of each log segment file; see [`OpenOptions`].
    pub segment_bytes: u32,
}

/// An exclusive lock on a data directory, released when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct DataDir {
    dir: PathBuf,
    handle: File,
    // Stays within `handle`, so that the node never writes to another directory at the same path.
    pub(crate) fs: Fs,
    // Resolves `dir` as the next start would.
    outer_fs: Fs,
    // Closing this file releases the lock.
    lock: File,
    // The names and contents of the files that never change.
    constant_files: Vec<(&'static str, Vec<u8>)>,
}

impl DataDir {
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Reads a directory's identity and its number of starts, without locking or changing it. Returns `None` if it
    /// is missing or not initialized.
    ///
    /// # Errors
    /// Its files are unreadable or damaged.
    pub fn peek(fs: &Fs, dir: &Path) -> Result<Option<(Identity, u64)>, OpenError> {
        identity::load(fs, dir)?
            .map(|identity| Ok((identity, hardstate::read_only(fs, dir)?.starts)))
            .transpose()
    }

    /// Locks a single node's directory, creating it if needed. The returned `bool` is true if it
    /// was created.
    pub(crate) fn lock_single(
        dir: &Path,
        options: &OpenOptions,
    ) -> Result<(Self, Identity, bool), OpenError> {
        let fs = &options.fs;
        options.check()?;
        make_dir(fs, dir).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => OpenError::NoParent {
                dir: dir.to_path_buf(),
            },
            _ => OpenError::io(dir, "create the directory", error),
        })?;
        // Check before locking, so that no lock file is left in an unrelated directory.
        refuse_foreign(fs, dir)?;
        let data_dir = Self::lock(fs, dir)?;
        let new = Identity {
            mode: Mode::Single,
            cluster_id: options.new_cluster_id,
            node_id: options.new_node_id,
            first_index: LogIndex(FIRST_INDEX),
            created_unix_s: options.now_unix_s,
        };
        let created = data_dir.create_if_missing(&new, IDENTITY_FILE, None, options)?;
        let Some(identity) = identity::load(fs, dir)? else {
            return Err(foreign(dir, "the identity file disappeared during startup"));
        };
        if identity.mode != Mode::Single {
            return Err(OpenError::WrongMode {
                dir: dir.to_path_buf(),
                found: identity.mode,
            });
        }
        retired::check_single(fs, dir)?;
        Ok((data_dir, identity, created))
    }

    fn lock(fs: &Fs, dir: &Path) -> Result<Self, OpenError> {
        let path = dir.join(LOCK_FILE);
        // Do not truncate before locking: the file contains the current holder's PID.
        let file = fs
            .open_or_create(&path)
            .map_err(|e| OpenError::io(&path, "open the lock file", e))?;
        take_lock(fs, dir, &file)?;
        // Overwrite before truncating: on a full disk, a freed block might not be available again.
        write_pid(&file)
            .and_then(|bytes| file.truncate(bytes))
            // The PID is only informational, so it must not prevent a start on a full disk.
            .or_else(|e| if is_full(&e) { Ok(()) } else { Err(e) })
            .map_err(|e| OpenError::io(&path, "write the lock file", e))?;
        let handle = fs
            .open(dir)
            .map_err(|e| OpenError::io(dir, "open the directory", e))?;
        Ok(Self {
            dir: dir.to_path_buf(),
            fs: fs.anchored(dir, &handle),
            outer_fs: fs.clone(),
            handle,
            lock: file,
            constant_files: Vec::new(),
        })
    }

    /// Keeps a copy of a validated file that never changes, for [`DataDir::check`].
    pub(crate) fn remember(&mut self, name: &'static str) -> Result<(), OpenError> {
        let path = self.dir.join(name);
        let content = self
            .fs
            .read(&path)
            .map_err(|e| OpenError::io(&path, "read the file", e))?;
        self.constant_files.push((name, content));
        Ok(())
    }

    /// Creates a cluster node's data directory. Blocks.
    ///
    /// # Errors
    /// An [`OpenError`], for example if the directory is not empty.
    pub fn create_member(fs: &Fs, dir: &Path, member: &NewMember) -> Result<(), OpenError> {
        Self::create_member_with(fs, dir, member, &InitialState::default())
    }

    /// Like [`DataDir::create_member`], for a founding member of a cluster that starts with `state`.
    ///
    /// # Errors
    /// As for [`DataDir::create_member`].
    pub fn create_member_with(
        fs: &Fs,
        dir: &Path,
        member: &NewMember,
        state: &InitialState,
    ) -> Result<(), OpenError> {
        Self::create_member_as(fs, dir, member, state, IDENTITY_FILE)
    }

    fn create_member_as(
        fs: &Fs,
        dir: &Path,
        member: &NewMember,
        state: &InitialState,
        identity_file: &str,
    ) -> Result<(), OpenError> {
        let options = OpenOptions {
            fs: fs.clone(),
            segment_bytes: member.segment_bytes,
            now_unix_s: member.now_unix_s,
            ..OpenOptions::default()
        };
        options.check()?;
        make_dir(fs, dir).map_err(|error| OpenError::io(dir, "create the directory", error))?;
        refuse_foreign(fs, dir)?;
        let data_dir = Self::lock(fs, dir)?;
        let identity = Identity {
            mode: Mode::Cluster,
            cluster_id: member.cluster_id,
            node_id: member.node_id,
            // A node that joins an existing cluster starts its log at index 1, so that any snapshot
            // from the leader is newer than its log.
            first_index: LogIndex(member.genesis.map_or(1, |_| FIRST_INDEX)),
            created_unix_s: member.now_unix_s,
        };
        let genesis = member.genesis.map(|config| (config, state));
        let created = data_dir.create_if_missing(&identity, identity_file, genesis, &options)?;
        match created {
            true => Ok(()),
            false => Err(foreign(dir, "it is already initialized for a node")),
        }
    }

    /// Locks a cluster node's directory. Fails if it is uninitialized or has a `retired` marker.
    pub(crate) fn lock_member(
        dir: &Path,
        options: &OpenOptions,
    ) -> Result<(Self, Identity), OpenError> {
        let fs = &options.fs;
        options.check()?;
        let absent = |dir: &Path| OpenError::NotInitialized {
            dir: dir.to_path_buf(),
        };
        // Locking reports any other error.
        let missing = [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory];
        let found = fs.stat(&dir.join(IDENTITY_FILE));
        if found.is_err_and(|error| missing.contains(&error.kind())) {
            identity::refuse_pending(fs, dir)?;
            return Err(absent(dir));
        }
        let data_dir = Self::lock(fs, dir)?;
        let unfinished = fs
            .exists(&dir.join(CREATING_FILE))
            .map_err(|e| OpenError::io(dir, "read the directory", e))?;
        if unfinished {
            return Err(absent(dir));
        }
        let Some(identity) = identity::load(fs, dir)? else {
            return Err(absent(dir));
        };
        if identity.mode != Mode::Cluster {
            return Err(OpenError::WrongMode {
                dir: dir.to_path_buf(),
                found: identity.mode,
            });
        }
        retired::check(fs, dir)?;
        Ok((data_dir, identity))
    }

    /// Initializes a new directory. Returns `false` if it is already initialized.
    ///
    /// A marker file exists during initialization. If the identity file is missing, the marker
    /// shows that creation was interrupted and that the directory is safe to wipe.
    fn create_if_missing(
        &self,
        identity: &Identity,
        identity_file: &str,
        genesis: Option<(Config, &InitialState)>,
        options: &OpenOptions,
    ) -> Result<bool, OpenError> {
        let fs = &options.fs;
        let dir = &self.dir;
        let io_error = |e| OpenError::io(dir, "create the data directory", e);
        let marker = dir.join(CREATING_FILE);
        if fs.exists(&marker).map_err(io_error)? {
            self.wipe(fs).map_err(io_error)?;
        } else if identity::load(fs, dir)?.is_some() {
            return Ok(false);
        } else {
            refuse_foreign(fs, dir)?;
        }
        // Another process may have made the directory without syncing its name. This is best
        // effort, because the parent of a mount point can be unreadable or read-only.
        let _ = fs.sync_dir(parent_of(dir));
        fs.write_synced(&marker, b"").map_err(io_error)?;
        fs.sync_dir(dir).map_err(io_error)?;
        let log_dir = dir.join(LOG_DIR);
        let snapshot_dir = dir.join(SNAPSHOT_DIR);
        make_dir(fs, &log_dir).map_err(io_error)?;
        make_dir(fs, &snapshot_dir).map_err(io_error)?;
        let spec = SegmentSpec {
            fs: fs.clone(),
            dir: log_dir,
            cluster_id: identity.cluster_id,
            segment_id: SegmentId(1),
            segment_bytes: options.segment_bytes,
            salt: crate::format::salt_of(identity.node_id),
            surplus: Vec::new(),
            reuse: None,
            is_awaited: Default::default(),
        };
        begin_log(&spec, identity.first_index, Term(0)).map_err(io_error)?;
        let mut node_state = NodeState::default();
        if let Some((config, state)) = genesis {
            node_state.command_format = state.command_format;
            write_genesis_snapshot(fs, &snapshot_dir, identity, config, state).map_err(io_error)?;
        }
        if identity.mode == Mode::Cluster {
            PeersFile::create(fs, dir, identity.cluster_id, identity.node_id).map_err(io_error)?;
        }
        HardStateStore::create(fs, dir, node_state).map_err(io_error)?;
        fs.write_synced(&dir.join(identity_file), &identity::encode(identity))
            .map_err(io_error)?;
        fs.sync_dir(dir).map_err(io_error)?;
        fs.remove_if_present(&marker).map_err(io_error)?;
        fs.sync_dir(dir).map_err(io_error)?;
        Ok(true)
    }

    /// Removes the files left by an interrupted creation.
    fn wipe(&self, fs: &Fs) -> io::Result<()> {
        for file in [
            IDENTITY_FILE,
            PENDING_IDENTITY_FILE,
            STATE_FILE,
            PEERS_FILE,
            PEERS_TEMP_FILE,
        ] {
            fs.remove_if_present(&self.dir.join(file))?;
        }
        let log_dir = self.dir.join(LOG_DIR);
        if fs.exists(&log_dir)? {
            remove_temp_files(fs, &log_dir)?;
            for segment_id in segment::list(fs, &log_dir)? {
                fs.remove_if_present(&log_dir.join(segment::file_name(segment_id)))?;
            }
        }
        let snapshot_dir = self.dir.join(SNAPSHOT_DIR);
        if fs.exists(&snapshot_dir)? {
            snapshot::remove_temp_files(fs, &snapshot_dir)?;
            snapshot::remove_all(fs, &snapshot_dir)?;
        }
        Ok(())
    }
}

/// Locks `file`, the lock file of `dir`, and waits for the writes of its previous holder.
fn take_lock(fs: &Fs, dir: &Path, file: &File) -> Result<(), OpenError> {
    match file.try_lock(Lock::Exclusive) {
        Ok(()) => {
            segment::await_writes(fs, &dir.join(LOG_DIR), AWAIT_WRITES_TIMEOUT)?;
            versions::check(fs, dir)
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            // Best effort: the PID is only used in the error message.
            let text = file.read_at_most(BLOCK_BYTES as u64).unwrap_or_default();
            Err(OpenError::Locked {
                dir: dir.to_path_buf(),
                holder: String::from_utf8_lossy(&text).trim().parse().ok(),
            })
        }
        Err(error) => Err(OpenError::io(
            &dir.join(LOCK_FILE),
            "lock the directory",
            error,
        )),
    }
}

/// Returns the number of bytes written.
fn write_pid(lock: &File) -> io::Result<u64> {
    let holder = format!("{}\n", std::process::id());
    lock.write_at(holder.as_bytes(), 0)?;
    Ok(holder.len() as u64)
}

/// Rejects a non-empty directory that is not a Ticketing data directory. Look for `CREATING_FILE`
/// before `IDENTITY_FILE`: a process that is initializing the directory writes the identity and
/// then deletes the marker, so the reverse order could miss both.
fn refuse_foreign(fs: &Fs, dir: &Path) -> Result<(), OpenError> {
    let io_error = |e| OpenError::io(dir, "read the directory", e);
    let Some(name) = unexpected_file(fs, dir).map_err(io_error)? else {
        return Ok(());
    };
    for file in [CREATING_FILE, IDENTITY_FILE] {
        if fs.exists(&dir.join(file)).map_err(io_error)? {
            return Ok(());
        }
    }
    Err(foreign(
        dir,
        &format!("it contains `{name}` but no identity file"),
    ))
}

/// Returns the name of a file that an empty data directory would not contain.
fn unexpected_file(fs: &Fs, dir: &Path) -> io::Result<Option<String>> {
    let names = fs.list(dir)?;
    let mut names = names.iter().filter_map(|path| path.file_name());
    let unexpected = names.find(|name| ![LOCK_FILE, LOST_AND_FOUND].map(OsStr::new).contains(name));
    Ok(unexpected.map(|name| name.to_string_lossy().into_owned()))
}

impl OpenOptions {
    fn check(&self) -> Result<(), OpenError> {
        let bytes = self.segment_bytes;
        if !(MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&bytes)
            || !(bytes as usize).is_multiple_of(BLOCK_BYTES)
        {
            return Err(OpenError::BadOption {
                reason: format!(
                    "segment size {bytes} must be a multiple of {BLOCK_BYTES} between \
                     {MIN_SEGMENT_BYTES} and {MAX_SEGMENT_BYTES}"
                ),
            });
        }
        if self.retired_segments > MAX_RETIRED_SEGMENTS {
            return Err(OpenError::BadOption {
                reason: format!(
                    "cannot keep {} segments for reuse: the limit is {MAX_RETIRED_SEGMENTS}",
                    self.retired_segments
                ),
            });
        }
        Ok(())
    }
}

/// Creates and syncs the first segment of a log that starts at `first_index`.
pub(crate) fn begin_log(spec: &SegmentSpec, first_index: LogIndex, term: Term) -> io::Result<()> {
    let segment = Segment::create(spec)?;
    let batch = first_batch(spec, first_index, term);
    segment.write_at(&batch, SEGMENT_HEADER_BYTES as u64)?;
    segment.file().sync()
}

/// Encodes the Reset record that begins a log.
pub(crate) fn first_batch(spec: &SegmentSpec, first_index: LogIndex, term: Term) -> Vec<u8> {
    let index = first_index.previous();
    let mut planner = Planner::new(Start {
        cluster_id: spec.cluster_id,
        active: SegmentInfo {
            segment_id: spec.segment_id,
            segment_bytes: spec.segment_bytes,
            salt: spec.salt,
        },
        offset: SEGMENT_HEADER_BYTES as u32,
        previous_crc: 0,
        next_index: first_index,
        last_term: term,
        carried: Position::ZERO,
        ceiling: None,
    });
    let batch = planner.begin(Vec::new(), Some(Control::Reset { index, term }));
    let Ok(planned) = planner.plan(batch, None, false) else {
        unreachable!("one record should always fit in an empty segment");
    };
    planned.bytes
}

/// Removes the temporary files of interrupted segment creations.
pub(crate) fn remove_temp_files(fs: &Fs, log_dir: &Path) -> io::Result<()> {
    for path in fs.list(log_dir)? {
        if path.extension() == Some(OsStr::new("new")) {
            fs.remove_if_present(&path)?;
        }
    }
    Ok(())
}

pub(crate) fn foreign(dir: &Path, reason: &str) -> OpenError {
    OpenError::Foreign {
        dir: dir.to_path_buf(),
        reason: reason.to_owned(),
    }
}

pub(crate) fn make_dir(fs: &Fs, dir: &Path) -> io::Result<()> {
    match fs.create_dir(dir) {
        Ok(()) => fs.sync_dir(parent_of(dir)),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            match fs.stat(dir) {
                Ok(stat) if stat.is_dir => Ok(()),
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                // A file, or a dangling symbolic link.
                _ => Err(io::ErrorKind::NotADirectory.into()),
            }
        }
        Err(error) => Err(error),
    }
}

fn parent_of(dir: &Path) -> &Path {
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}
