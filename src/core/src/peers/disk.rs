//! Saves the peer registry and the address table.

use std::io;
use std::path::PathBuf;

use ticketing_raftlog::admission::{PeerHistory, PeerRegistry, RefusalTracker};
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::limits::PEERS_SAVE_MS;
use ticketing_raftlog::raft::Config;
use ticketing_raftlog::{NodeId, PeersFile, Reserve};

use super::Peers;
use super::connection::{CloseReason, State};
use crate::bug;
use crate::disk::{disk_error, is_full, restore_reserve, retry_if_deleted, with_reserve};
use crate::fatal::FatalError;
use crate::limits::PEERS_SAVE_MAX_MS;

/// The peers' progress is saved after this multiple of the last save's duration, if that exceeds
/// `ticketing_raftlog::limits::PEERS_SAVE_MS`. Otherwise the saves would monopolize a slow disk.
const PEERS_SAVE_INTERVAL_FACTOR: u64 = 10;

/// Blocking disk work. One operation of each kind can be in flight.
#[derive(Debug)]
pub enum DiskOp {
    /// Replaces the peers file. If the disk is full and a reserve is given, its space is used.
    SaveRegistry(PeersFile, PeerRegistry, Option<Reserve>),
    /// Replaces the address file with these bytes.
    SaveAddresses(Fs, PathBuf, Vec<u8>),
}

/// The result of a [`DiskOp`], for [`Peers::disk_done`].
#[derive(Debug)]
pub enum DiskDone {
    /// The updated peers file.
    Registry(io::Result<PeersFile>),
    /// Whether the address file was saved.
    Addresses(io::Result<()>),
}

impl DiskOp {
    /// Runs the operation. Blocks.
    #[must_use]
    pub fn run(self) -> DiskDone {
        match self {
            Self::SaveRegistry(mut file, registry, reserve) => {
                let mut save = || retry_if_deleted(|| file.replace(&registry));
                let result = match reserve.filter(Reserve::is_held) {
                    None => save(),
                    Some(reserve) => {
                        let result = with_reserve(&reserve, save);
                        restore_reserve(&reserve);
                        result
                    }
                };
                DiskDone::Registry(result.map(|()| file))
            }
            Self::SaveAddresses(fs, path, bytes) => {
                DiskDone::Addresses(fs.replace_synced(&path, &bytes))
            }
        }
    }
}

impl Peers {
    /// Returns the next disk operation to start.
    pub fn poll_disk_op(&mut self) -> Option<DiskOp> {
        self.store.poll_save(self.now_ms).or_else(|| {
            self.addresses
                .poll_save(&self.setup.fs, &self.setup.data_dir)
        })
    }

    /// The peers file as it is on disk. `None` while it is being replaced.
    #[must_use]
    pub fn saved_file(&self) -> Option<&PeersFile> {
        (!matches!(self.store.save, Save::Running { .. })).then_some(&self.store.file)
    }

    /// Makes [`Peers::poll_disk_op`] replace the peers file, because it is damaged.
    pub fn save_again(&mut self) {
        self.store.due_ms = Some(self.now_ms);
    }

    /// Handles the result of a disk operation.
    ///
    /// # Errors
    /// The peers file could not be saved, and the cause is not a full disk.
    pub fn disk_done(&mut self, now_us: u64, done: DiskDone) -> Result<(), FatalError> {
        self.now_ms = now_us / 1_000;
        match done {
            DiskDone::Addresses(result) => self.addresses.saved(result),
            DiskDone::Registry(Err(error)) if !is_full(&error) => {
                return Err(disk_error(&error, "saving the peers file"));
            }
            DiskDone::Registry(result) => {
                let failure = self.store.saved(result, self.now_ms).err();
                for id in self.select(|c| matches!(c.state, State::Checking(_))) {
                    match &failure {
                        None => self.check_identity(id),
                        Some(reason) => self.close(id, reason),
                    }
                }
                self.wake_at(self.store.due_ms());
            }
        }
        Ok(())
    }
}

/// The current peer registry and the schedule for saving it.
///
/// Identities, removals and refusals are saved at once. Progress is saved at least
/// [`PEERS_SAVE_MS`] later, to keep the file off the replication path.
pub(super) struct RegistryStore {
    registry: PeerRegistry,
    file: PeersFile,
    reserve: Reserve,
    save: Save,
    due_ms: Option<u64>,
    // The delay before progress is saved.
    delay_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Save {
    Idle,
    WantedByHandshake,
    Running { for_handshake: bool, since_ms: u64 },
}

impl RegistryStore {
    pub(super) fn new(file: PeersFile, reserve: Reserve) -> Self {
        Self {
            registry: file.registry().clone(),
            file,
            reserve,
            save: Save::Idle,
            due_ms: None,
            delay_ms: PEERS_SAVE_MS,
        }
    }

    pub(super) fn registry(&self) -> &PeerRegistry {
        &self.registry
    }

    pub(super) fn remember(&mut self, config: &Config, node: NodeId, history: PeerHistory) {
        self.registry.remember(config, node, history);
    }

    /// Returns whether the identity of `node` is on disk. If not, call again after the next save.
    pub(super) fn ensure_saved(&mut self, node: NodeId) -> bool {
        let process = |registry: &PeerRegistry| registry.of(node).map(PeerHistory::process);
        let is_saved = process(&self.registry) == process(self.file.registry());
        if !is_saved && self.save == Save::Idle {
            self.save = Save::WantedByHandshake;
        }
        is_saved
    }

    pub(super) fn record_progress(
        &mut self,
        node: NodeId,
        now_ms: u64,
        record: impl FnOnce(&mut PeerHistory),
    ) {
        if let Some(history) = self.registry.of_mut(node) {
            let before = *history;
            record(history);
            if *history != before {
                self.due_ms.get_or_insert(now_ms + self.delay_ms);
            }
        }
    }

    pub(super) fn committed(&mut self, before: &Config, now: &Config, now_ms: u64) {
        if self.registry.committed(before, now) {
            self.due_ms = Some(now_ms);
        }
    }

    pub(super) fn record_removed(&mut self, nodes: &[NodeId], now_ms: u64) {
        if self.registry.record_removed(nodes) {
            self.due_ms = Some(now_ms);
        }
    }

    pub(super) fn record_refusals(&mut self, refusals: &RefusalTracker, now_ms: u64) {
        if !bug::ForgetsRefusals.injected() && refusals.save_to(&mut self.registry) {
            self.due_ms = Some(now_ms);
        }
    }

    fn has_unsaved_refusal(&self) -> bool {
        self.registry.has_refusal_beyond(self.file.registry())
    }

    pub(super) fn was_removed(&self, node: NodeId) -> Option<bool> {
        let removed = self.registry.was_removed(node);
        (removed == self.file.registry().was_removed(node)).then_some(removed)
    }

    /// When the next save is due. `None` while one is running.
    pub(super) fn due_ms(&self) -> Option<u64> {
        self.due_ms.filter(|_| self.save == Save::Idle)
    }

    fn poll_save(&mut self, now_ms: u64) -> Option<DiskOp> {
        let for_handshake = self.save == Save::WantedByHandshake;
        if !for_handshake && now_ms < self.due_ms()? {
            return None;
        }
        (self.save, self.due_ms) = (
            Save::Running {
                for_handshake,
                since_ms: now_ms,
            },
            None,
        );
        // A handshake may use the reserved space, because the cluster may need the peer for a quorum.
        let reserve = (for_handshake || self.has_unsaved_refusal()).then(|| self.reserve.clone());
        Some(DiskOp::SaveRegistry(
            self.file.clone(),
            self.registry.clone(),
            reserve,
        ))
    }

    /// Ends a save that succeeded or found the disk full. An error fails the waiting handshakes.
    fn saved(&mut self, result: io::Result<PeersFile>, now_ms: u64) -> Result<(), CloseReason> {
        let save = std::mem::replace(&mut self.save, Save::Idle);
        if let Save::Running { since_ms, .. } = save {
            let delay_ms = PEERS_SAVE_INTERVAL_FACTOR * now_ms.saturating_sub(since_ms);
            self.delay_ms = delay_ms.clamp(PEERS_SAVE_MS, PEERS_SAVE_MAX_MS);
        }
        let Err(error) = result.map(|file| self.file = file) else {
            return Ok(());
        };
        if self.has_unsaved_refusal() {
            tracing::error!("cannot save a peer's refusal: {error}; do not restart this node");
        }
        tracing::debug!("saving the peers file failed: {error}; retrying");
        self.due_ms.get_or_insert(now_ms + PEERS_SAVE_MS);
        match save {
            Save::Running { for_handshake, .. } if for_handshake => {
                Err(CloseReason::Rejected(format!(
                    "cannot record the peer's identity ({error}); free some space in the data \
                 directory's file system"
                )))
            }
            _ => Ok(()),
        }
    }
}
