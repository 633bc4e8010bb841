//! The state file: Raft hard state, stored as two checksummed copies.
//!
//! Every update is written and synced to one copy and then the other, so the state survives a torn
//! write or a bad block. If updates merely alternated between copies, losing the newer copy would
//! silently restore an old vote.

use std::io;
use std::path::{Path, PathBuf};

use crate::admission::StartHistory;
use crate::datadir::check::Expected;
use crate::error::OpenError;
use crate::format::{BlockFault, CommandFormat, STATE, StateLayout, open_block, seal_block};
use crate::fs::{File, FileId, Fs};
use crate::limits::BLOCK_BYTES;
use crate::raft::{EntryId, Exclusion};
use crate::types::{BootId, Durability, HardState, LogIndex, NodeId, Term};

pub(crate) const STATE_FILE: &str = "state";

/// The contents of the state file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeState {
    /// Term and vote.
    pub hard: HardState,
    /// The kernel's boot id at the last successful recovery.
    pub boot_id: BootId,
    /// The durability mode that the node last ran with.
    pub durability: Durability,
    /// Whether the node's last shutdown was graceful.
    pub clean_stop: bool,
    /// Every entry that the log has or may have lost is below this index. A single node maintains it only
    /// with [`Durability::Memory`].
    pub ceiling: LogIndex,
    /// Recovery skips the log ahead to this index, so lost fencing tokens are not reissued.
    pub next_index_floor: LogIndex,
    /// The number of times the directory was opened for writing.
    pub starts: u64,
    /// The processes of the last of those starts.
    pub start_history: StartHistory,
    /// A single node's highest difference between fencing tokens and log indexes. The log records
    /// it too, but memory durability can lose the log.
    pub token_offset: u64,
    /// The node may have lost acknowledged entries of this term and of earlier ones. Set from the recovery that
    /// dropped them until a cluster node has caught up, or a single node has waited out their leases.
    pub uncertain_term: Option<Term>,
    /// While `uncertain_term` is set, the highest index that the peer registry showed to be committed.
    pub known_commit: LogIndex,
    /// The voters whose acknowledgments this node stopped counting when it last led.
    pub exclusion: Option<Exclusion>,
    /// The newest format that the directory's commands may have. It never goes back.
    pub command_format: CommandFormat,
}

/// The state file, open for writing. Writes are synced in every durability mode.
#[derive(Debug)]
pub struct HardStateStore {
    fs: Fs,
    dir: PathBuf,
    file: File,
    file_id: FileId,
    // False while a power loss could still bring back the file that `rewrite` replaced.
    is_name_durable: bool,
    newest: Newest,
}

impl HardStateStore {
    /// Durably stores term and vote in both on-disk copies. Blocks.
    ///
    /// # Errors
    /// Any I/O error. The caller must treat it as fatal.
    ///
    /// # Panics
    /// If the term decreases or the vote changes within a term.
    pub fn write(&mut self, hard: &HardState) -> io::Result<()> {
        let old = self.newest.state.hard;
        assert!(
            hard.term >= old.term,
            "term {} is below the stored term {}",
            hard.term,
            old.term
        );
        assert!(
            hard.term > old.term || old.voted_for.is_none() || hard.voted_for == old.voted_for,
            "voted twice in term {}",
            hard.term
        );
        self.update(|state| state.hard = *hard)
    }

    /// Durably raises the upper bound on log indexes ([`NodeState::ceiling`]). Blocks.
    ///
    /// # Errors
    /// See [`HardStateStore::write`].
    ///
    /// # Panics
    /// If the new bound is not higher.
    pub fn raise_ceiling(&mut self, ceiling: LogIndex) -> io::Result<()> {
        assert!(
            ceiling > self.newest.state.ceiling,
            "the new upper bound on log indexes must exceed the current bound"
        );
        self.update(|state| state.ceiling = ceiling)
    }

    /// Durably raises [`NodeState::token_offset`]. Blocks.
    ///
    /// # Errors
    /// See [`HardStateStore::write`].
    pub fn raise_token_offset(&mut self, offset: u64) -> io::Result<()> {
        self.update(|state| state.token_offset = state.token_offset.max(offset))
    }

    /// Durably raises [`NodeState::command_format`]. Blocks.
    ///
    /// # Errors
    /// See [`HardStateStore::write`].
    pub fn raise_command_format(&mut self, format: CommandFormat) -> io::Result<()> {
        self.update(|state| state.command_format = state.command_format.max(format))
    }

    /// Durably clears [`NodeState::uncertain_term`]. Blocks.
    ///
    /// # Errors
    /// See [`HardStateStore::write`].
    pub fn record_tail_certain(&mut self) -> io::Result<()> {
        self.update(|state| (state.uncertain_term, state.known_commit) = (None, LogIndex(0)))
    }

    /// Durably replaces [`NodeState::exclusion`]. Blocks.
    ///
    /// # Errors
    /// See [`HardStateStore::write`].
    pub fn record_exclusion(&mut self, exclusion: Option<Exclusion>) -> io::Result<()> {
        self.update(|state| state.exclusion = exclusion)
    }

    /// Durably records a graceful shutdown. Call this after the log's final batch is synced.
    /// Blocks.
    ///
    /// # Errors
    /// See [`HardStateStore::write`].
    pub fn record_clean_stop(&mut self) -> io::Result<()> {
        self.update(|state| state.clean_stop = true)
    }

    /// Durably replaces a damaged or missing file with one that has the current state. Blocks.
    ///
    /// # Errors
    /// Any I/O error. The store stays usable.
    pub fn rewrite(&mut self) -> io::Result<()> {
        let path = self.dir.join(STATE_FILE);
        let temp_path = path.with_extension("new");
        let file = self.fs.create(&temp_path)?;
        file.write_at(&self.content(), 0)?;
        file.sync()?;
        let file_id = file.id()?;
        self.fs.rename(&temp_path, &path)?;
        (self.file, self.file_id, self.is_name_durable) = (file, file_id, false);
        self.sync_name()
    }

    #[must_use]
    pub fn state(&self) -> &NodeState {
        &self.newest.state
    }

    /// Overwrites the older copy first, so that a torn write cannot damage the only current one.
    pub(crate) fn update(&mut self, change: impl FnOnce(&mut NodeState)) -> io::Result<()> {
        let mut next = self.newest;
        change(&mut next.state);
        next.sequence += 1;
        next.copy = other_copy(&self.newest);
        let block = encode(&next.state, next.sequence);
        self.write_copy(next.copy, &block)?;
        self.newest = next;
        self.write_copy(other_copy(&next), &block)
    }

    pub(crate) fn expected(&self) -> Expected {
        Expected {
            id: Some(self.file_id),
            ..Expected::content(self.content())
        }
    }

    fn content(&self) -> Vec<u8> {
        encode(&self.newest.state, self.newest.sequence).repeat(2)
    }

    fn sync_name(&mut self) -> io::Result<()> {
        if !self.is_name_durable {
            self.fs.sync_dir(&self.dir)?;
            self.is_name_durable = true;
        }
        Ok(())
    }

    fn write_copy(&mut self, copy: usize, block: &[u8]) -> io::Result<()> {
        self.sync_name()?;
        self.file.write_at(block, (copy * BLOCK_BYTES) as u64)?;
        self.file.sync_data()
    }

    pub fn create(fs: &Fs, dir: &Path, state: NodeState) -> io::Result<()> {
        let block = encode(&state, 1);
        fs.write_synced(&dir.join(STATE_FILE), &[block.clone(), block].concat())
    }

    pub fn open(fs: &Fs, dir: &Path) -> Result<Self, OpenError> {
        let path = dir.join(STATE_FILE);
        let file = fs
            .open_for_writing(&path)
            .map_err(|e| missing_or(&path, e))?;
        let newest = select_copy(&read_copies(&file, &path)?, &path)?;
        Ok(Self {
            fs: fs.clone(),
            dir: dir.to_path_buf(),
            file_id: file.id().map_err(|e| missing_or(&path, e))?,
            file,
            is_name_durable: true,
            newest,
        })
    }
}

/// Reads the state file without locking the directory.
pub(crate) fn read_only(fs: &Fs, dir: &Path) -> Result<NodeState, OpenError> {
    let path = dir.join(STATE_FILE);
    let file = fs.open(&path).map_err(|e| missing_or(&path, e))?;
    Ok(select_copy(&read_copies(&file, &path)?, &path)?.state)
}

/// The valid copy of the state with the highest sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Newest {
    pub state: NodeState,
    sequence: u64,
    copy: usize,
}

/// Picks the newer of the two copies of the state in the file's bytes.
///
/// # Errors
/// If neither copy is valid, or either has an unsupported version.
pub(crate) fn select_copy(bytes: &[u8], path: &Path) -> Result<Newest, OpenError> {
    let mut newest: Option<Newest> = None;
    let mut worst = BlockFault::WrongMagic;
    for (copy, block) in bytes.chunks(BLOCK_BYTES).take(2).enumerate() {
        let layout = match open_block::<StateLayout>(block, &STATE) {
            Ok(layout) => layout,
            Err(fault @ BlockFault::Version { .. }) => return Err(OpenError::block(path, fault)),
            Err(BlockFault::Damaged) => {
                worst = BlockFault::Damaged;
                continue;
            }
            Err(BlockFault::WrongMagic) => continue,
        };
        let sequence = layout.sequence;
        if let Some(state) = decode(&layout)
            && newest.is_none_or(|newest| sequence > newest.sequence)
        {
            newest = Some(Newest {
                state,
                sequence,
                copy,
            });
        }
    }
    newest.ok_or_else(|| match worst {
        BlockFault::Damaged => OpenError::corrupt(path, 0, "both state copies are invalid"),
        fault => OpenError::block(path, fault),
    })
}

fn other_copy(newest: &Newest) -> usize {
    1 - newest.copy
}

fn encode(state: &NodeState, sequence: u64) -> Vec<u8> {
    let exclusion = state.exclusion.unwrap_or_default();
    seal_block(&StateLayout {
        magic: STATE.magic,
        version: state.command_format.state_version(),
        crc: 0,
        sequence,
        term: state.hard.term.0,
        voted_for: state.hard.voted_for.unwrap_or_default().0,
        boot_id: state.boot_id.0,
        ceiling: state.ceiling.0,
        next_index_floor: state.next_index_floor.0,
        starts: state.starts,
        has_vote: u8::from(state.hard.voted_for.is_some()),
        durability: match state.durability {
            Durability::Sync => 1,
            Durability::Memory => 2,
        },
        clean_stop: u8::from(state.clean_stop),
        excluded_slots: exclusion.slots,
        reserved: [0; 4],
        start_history: state.start_history.0,
        token_offset: state.token_offset,
        uncertain_term: state.uncertain_term.map_or(0, |term| term.0),
        known_commit: state.known_commit.0,
        exclusion_term: exclusion.after.term.0,
        exclusion_index: exclusion.after.index.0,
    })
}

fn decode(layout: &StateLayout) -> Option<NodeState> {
    let voted_for = match layout.has_vote {
        0 => None,
        1 => Some(NodeId(layout.voted_for)),
        _ => return None,
    };
    Some(NodeState {
        hard: HardState {
            term: Term(layout.term),
            voted_for,
        },
        boot_id: BootId(layout.boot_id),
        durability: match layout.durability {
            1 => Durability::Sync,
            2 => Durability::Memory,
            _ => return None,
        },
        clean_stop: layout.clean_stop == 1,
        ceiling: LogIndex(layout.ceiling),
        next_index_floor: LogIndex(layout.next_index_floor),
        starts: layout.starts,
        start_history: StartHistory(layout.start_history),
        token_offset: layout.token_offset,
        uncertain_term: (layout.uncertain_term > 0).then_some(Term(layout.uncertain_term)),
        known_commit: LogIndex(layout.known_commit),
        exclusion: (layout.excluded_slots != 0).then_some(Exclusion {
            after: EntryId {
                term: Term(layout.exclusion_term),
                index: LogIndex(layout.exclusion_index),
            },
            slots: layout.excluded_slots,
        }),
        command_format: CommandFormat::of_state_version(layout.version)?,
    })
}

fn read_copies(file: &File, path: &Path) -> Result<Vec<u8>, OpenError> {
    file.read_at_most(2 * BLOCK_BYTES as u64)
        .map_err(|e| OpenError::io(path, "read the state", e))
}

fn missing_or(path: &Path, error: io::Error) -> OpenError {
    if error.kind() == io::ErrorKind::NotFound {
        return OpenError::corrupt(
            path,
            0,
            "the file is missing although the identity file exists",
        );
    }
    OpenError::io(path, "open the state", error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_term(term: u64) -> NodeState {
        let hard = HardState {
            term: Term(term),
            voted_for: Some(NodeId([1; 16])),
        };
        NodeState {
            hard,
            starts: term,
            ..NodeState::default()
        }
    }

    fn selected(bytes: &[u8]) -> Newest {
        select_copy(bytes, Path::new("state")).unwrap()
    }

    #[test]
    fn torn_write_leaves_old_or_new_state() {
        // Also test with one of the two copies already corrupt before the write.
        for damaged in [None, Some(0), Some(1)] {
            let mut bytes = [encode(&in_term(1), 4), encode(&in_term(1), 4)].concat();
            if let Some(copy) = damaged {
                bytes[copy * BLOCK_BYTES + 30] ^= 1;
            }
            let newest = selected(&bytes);
            let block = encode(&in_term(2), newest.sequence + 1);
            for (done, copy) in [other_copy(&newest), newest.copy].into_iter().enumerate() {
                let at = copy * BLOCK_BYTES;
                for written in 0..128 {
                    let mut torn = bytes.clone();
                    torn[at..at + written].copy_from_slice(&block[..written]);
                    let state = selected(&torn).state;
                    assert!(state == in_term(2) || (done == 0 && state == in_term(1)));
                }
                bytes[at..at + BLOCK_BYTES].copy_from_slice(&block);
                assert_eq!(
                    selected(&bytes).state,
                    in_term(2),
                    "the newly written copy should be selected"
                );
            }
        }
    }

    #[test]
    fn two_copies_survive_a_bad_block() {
        let dir = tempfile::tempdir().unwrap();
        HardStateStore::create(&Fs::os(), dir.path(), in_term(1)).unwrap();
        let mut store = HardStateStore::open(&Fs::os(), dir.path()).unwrap();
        let file_bytes = || std::fs::read(dir.path().join(STATE_FILE)).unwrap();
        let survivors = |bytes: &[u8]| {
            [0, 1].map(|bad| {
                let mut bytes = bytes.to_vec();
                bytes[bad * BLOCK_BYTES + 30] ^= 1;
                selected(&bytes).state.hard.term.0
            })
        };
        for term in [2, 3] {
            store.write(&in_term(term).hard).unwrap();
            assert_eq!(survivors(&file_bytes()), [term, term]);
        }
    }

    #[test]
    fn round_trips_every_field() {
        let state = NodeState {
            hard: HardState {
                term: Term(7),
                voted_for: None,
            },
            boot_id: BootId([9; 16]),
            durability: Durability::Memory,
            clean_stop: true,
            ceiling: LogIndex(11),
            next_index_floor: LogIndex(12),
            starts: 13,
            start_history: StartHistory([[14; 4]; 32]),
            token_offset: 14,
            uncertain_term: Some(Term(6)),
            known_commit: LogIndex(15),
            command_format: CommandFormat::V2,
            exclusion: Some(Exclusion {
                after: EntryId {
                    term: Term(16),
                    index: LogIndex(17),
                },
                slots: 0b101,
            }),
        };
        let bytes = [encode(&state, 1), vec![0; BLOCK_BYTES]].concat();
        assert_eq!(selected(&bytes).state, state);
        // A copy with a valid checksum but an invalid vote or durability byte is ignored.
        for offset in [88, 89] {
            let mut forged = encode(&in_term(8), 2);
            forged[offset] = 3;
            let mut layout: StateLayout =
                bytemuck::pod_read_unaligned(&forged[..size_of::<StateLayout>()]);
            layout.crc = 0;
            let both = [encode(&state, 1), seal_block(&layout)].concat();
            assert_eq!(selected(&both).state, state, "byte {offset}");
        }
        assert_eq!(
            selected(&bytes[..BLOCK_BYTES]).state,
            state,
            "a file truncated to its first copy should still be readable"
        );
    }
}
