//! Opens a data directory for writing: locks it, then recovers its log.

use std::path::Path;

use super::repair::{self, RecoveryReport};
use crate::admission::Incarnation;
use crate::datadir::hardstate::HardStateStore;
use crate::datadir::identity::{IDENTITY_FILE, Identity};
use crate::datadir::peers_file::PeersFile;
use crate::datadir::{DataDir, OpenOptions, incarnation};
use crate::error::OpenError;
use crate::raft::{Config, ConfigEntry};
use crate::snapshot::SnapshotReader;
use crate::types::HardState;
use crate::wal::log::Log;

/// An open, recovered data directory.
#[derive(Debug)]
pub struct Opened {
    /// The directory lock. Keep it alive while any other field is in use.
    pub data_dir: DataDir,
    pub identity: Identity,
    /// Term and vote.
    pub hard_state: HardState,
    /// The store for term and vote.
    pub store: HardStateStore,
    pub log: Log,
    /// The snapshot to load before applying the log's entries, if any.
    pub snapshot: Option<SnapshotReader>,
    /// The findings and repairs of recovery.
    pub recovery: RecoveryReport,
}

/// An open, recovered data directory of a cluster node.
#[derive(Debug)]
pub struct OpenedMember {
    /// The recovered log, snapshot and other state that a standalone node also has.
    pub opened: Opened,
    /// The data directory's random id, which lets peers detect that this node was wiped.
    pub incarnation: Incarnation,
    pub peers: PeersFile,
    /// The configurations that the Raft core starts from.
    pub configs: Vec<ConfigEntry>,
}

impl DataDir {
    /// Opens a single node's data directory, creating it if needed, and recovers its log. Blocks.
    ///
    /// # Errors
    /// An [`OpenError`], whose message includes the remedy.
    pub fn open_single(dir: &Path, options: &OpenOptions) -> Result<Opened, OpenError> {
        let (mut data_dir, identity, created) = Self::lock_single(dir, options)?;
        let options = &OpenOptions {
            fs: data_dir.fs.clone(),
            ..options.clone()
        };
        data_dir.remember(IDENTITY_FILE)?;
        let mut store = HardStateStore::open(&options.fs, dir)?;
        let (log, snapshot, mut recovery) = repair::recover(dir, &identity, &mut store, options)?;
        recovery.created = created;
        Ok(Opened {
            data_dir,
            identity,
            hard_state: store.state().hard,
            store,
            log,
            snapshot,
            recovery,
        })
    }

    /// Makes a stopped member forget its peers' refusals, and returns their number. Blocks.
    ///
    /// # Errors
    /// As for [`DataDir::open_member`].
    pub fn clear_refusals(dir: &Path) -> Result<usize, OpenError> {
        let (locked, identity) = Self::lock_member(dir, &OpenOptions::default())?;
        let mut file = PeersFile::open(&locked.fs, dir, identity.cluster_id, identity.node_id)?;
        let mut registry = file.registry().clone();
        let cleared = std::mem::take(&mut registry.refusals);
        file.replace(&registry)
            .map_err(|e| OpenError::io(dir, "save the peers file", e))?;
        Ok(cleared.len())
    }

    /// Opens a directory made by [`DataDir::create_member`] and recovers its log. Blocks.
    ///
    /// # Errors
    /// An [`OpenError`], whose message includes the remedy.
    pub fn open_member(dir: &Path, options: &OpenOptions) -> Result<OpenedMember, OpenError> {
        let (mut data_dir, identity) = Self::lock_member(dir, options)?;
        let options = &OpenOptions {
            fs: data_dir.fs.clone(),
            ..options.clone()
        };
        data_dir.remember(IDENTITY_FILE)?;
        let mut store = HardStateStore::open(&options.fs, dir)?;
        let peers = PeersFile::open(&options.fs, dir, identity.cluster_id, identity.node_id)?;
        if repair::memory_log_was_lost(&store, options) {
            return Err(OpenError::MemoryLogLost {
                dir: dir.to_path_buf(),
            });
        }
        let (log, snapshot, recovery) = repair::recover(dir, &identity, &mut store, options)?;
        // The registry forgets a commit when it admits a peer that has trimmed it.
        let commit = peers.registry().highest_commit();
        if store.state().uncertain_term.is_some() && commit > store.state().known_commit {
            store
                .update(|state| state.known_commit = commit)
                .map_err(|e| OpenError::io(dir, "update the state", e))?;
        }
        let incarnation = incarnation::load_or_create(dir, &identity, recovery.last_term, options)?;
        data_dir.remember(incarnation::INCARNATION_FILE)?;
        let unknown = ConfigEntry {
            index: log.index().base(),
            config: Config::unknown(),
        };
        let initial = snapshot.as_ref().map_or(unknown, SnapshotReader::config);
        let configs = ConfigEntry::list(Some(initial), &recovery.configs);
        Ok(OpenedMember {
            opened: Opened {
                data_dir,
                identity,
                hard_state: store.state().hard,
                store,
                log,
                snapshot,
                recovery,
            },
            incarnation,
            peers,
            configs,
        })
    }
}
