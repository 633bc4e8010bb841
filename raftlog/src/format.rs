//! On-disk layouts of segments, batches, records and the metadata files. No I/O.
//!
//! All integers are little-endian. See also `docs/reference/log-format.md`.

use bytemuck::{Pod, Zeroable};

use crate::limits::{BLOCK_BYTES, MAX_PAYLOAD_BYTES};
use crate::types::{ClusterId, NodeId, Position, SegmentId};

// Headers are read in place, so the CPU's byte order must match the file's.
const _: () = assert!(
    cfg!(target_endian = "little"),
    "the log format needs a little-endian machine"
);

/// The magic number and format version of one kind of file.
///
/// Each kind is versioned separately. Bump the version for any change that an older binary would
/// mistake for corruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileKind {
    /// The file's first bytes.
    pub magic: [u8; 8],
    /// The oldest version that this binary reads.
    pub oldest: u32,
    /// The newest version that this binary reads. Only the state file is also written in an older one.
    pub version: u32,
}

pub const SEGMENT: FileKind = FileKind {
    magic: *b"TCKSEG\xff\0",
    oldest: 5,
    version: 5,
};

pub const IDENTITY: FileKind = FileKind::v1(*b"TCKIDN\xff\0");
/// The state file, which holds the term and vote. Both copies in the file use this header. Its version
/// records the directory's [`CommandFormat`].
pub const STATE: FileKind = FileKind {
    magic: *b"TCKSTA\xff\0",
    oldest: 2,
    version: 3,
};
pub const PEERS: FileKind = FileKind::v1(*b"TCKPRS\xff\0");
/// The file with the data directory's random id, which lets peers detect a wiped node.
pub const INCARNATION: FileKind = FileKind::v1(*b"TCKINC\xff\0");
/// A snapshot file. Nodes exchange these unchanged, so a new version may be written only once every
/// node can read it.
pub const SNAPSHOT: FileKind = FileKind::v1(*b"TCKSNP\xff\0");
/// A single node's bound on its leases. Without a readable one, the node assumes the longest lease.
pub const LEASE_BOUND: FileKind = FileKind::v1(*b"TCKLSE\xff\0");

impl FileKind {
    const fn v1(magic: [u8; 8]) -> Self {
        Self {
            magic,
            oldest: 1,
            version: 1,
        }
    }
}

/// A version of the encoding of the state machine's commands, in the log and in snapshots.
///
/// Each command is written in the oldest format that can express it, and only once every member can read that
/// format (`docs/adr/0013-formats.md`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommandFormat {
    #[default]
    V1 = 1,
    V2 = 2,
}

impl CommandFormat {
    pub const NEWEST: Self = Self::V2;

    /// The version of the state file in a directory with such commands. It makes a binary that cannot read them
    /// refuse the directory before it changes anything.
    pub(crate) const fn state_version(self) -> u32 {
        match self {
            Self::V1 => 2,
            Self::V2 => 3,
        }
    }

    pub(crate) fn of_state_version(version: u32) -> Option<Self> {
        let mut all = [Self::V1, Self::V2].into_iter();
        all.find(|format| format.state_version() == version)
    }
}

const _: () = assert!(CommandFormat::NEWEST.state_version() == STATE.version);

/// The magic number of a batch.
pub const BATCH_MAGIC: [u8; 4] = *b"TCKB";
const END_MARKER_MAGIC: [u8; 4] = *b"TCKE";

pub const BATCH_HEADER_BYTES: usize = size_of::<BatchHeader>();
/// Size of a run's header. Its payloads follow.
pub const RUN_HEADER_BYTES: usize = size_of::<RunHeader>();
/// Size of the length that precedes each payload.
pub const PAYLOAD_PREFIX_BYTES: usize = size_of::<u16>();
/// Size of the trailer at the end of a batch's last block.
pub const TRAILER_BYTES: usize = 8;

/// Batch flag: the batch has no entries and only records how far the log has been synced.
pub const FLAG_MARK: u32 = 1;
/// Flags the final batch of a graceful shutdown. Always set together with [`FLAG_MARK`].
pub const FLAG_CLEAN_STOP: u32 = 2;

/// The header in a segment's first block, zero-padded.
#[derive(Debug, Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub struct SegmentHeader {
    pub magic: [u8; 8],
    pub version: u32,
    /// The block's checksum, set by [`seal_block`].
    pub crc: u32,
    pub cluster_id: [u8; 16],
    /// See [`SegmentId`].
    pub segment_id: u32,
    /// The id of the old segment whose file was reused, so stale bytes may remain. 0 for a new,
    /// zero-filled file.
    pub recycled_from: u32,
    /// Size of the whole file.
    pub segment_bytes: u32,
    /// A value that clients do not know, which is part of each batch's header and trailer. Commands contain
    /// bytes that clients choose, and could otherwise imitate a damaged batch once the file is recycled.
    pub salt: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub struct BatchHeader {
    /// [`BATCH_MAGIC`].
    pub magic: [u8; 4],
    /// [`SegmentHeader::salt`].
    pub salt: u32,
    /// CRC32C of the padded batch excluding this field, seeded by [`crc_seed`].
    pub crc: u32,
    /// The previous batch's `crc`; 0 in the log's first batch.
    pub previous_crc: u32,
    /// The batch's own position: segment id and offset.
    pub position: u64,
    /// The log was synced up to this position when the batch was written.
    pub synced: u64,
    /// The first entry's index, or the log's next index if there are no entries.
    pub first_index: u64,
    /// Total size of the runs.
    pub body_bytes: u32,
    pub records: u32,
    /// The number of records that are log entries.
    pub entries: u32,
    /// [`FLAG_MARK`], [`FLAG_CLEAN_STOP`]; other bits are zero.
    pub flags: u32,
    /// Wall-clock write time in Unix milliseconds, or 0 if not set. Informational only.
    pub written_unix_ms: u64,
    /// Identifies the clock of `written_boot_ms`, or 0 if not set. See [`crate::BootTime`].
    pub boot_clock_id: u64,
    /// The write time on the boot clock, in milliseconds.
    pub written_boot_ms: u64,
}

/// The header that consecutive records of one kind and term share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub struct RunHeader {
    /// Total size of the records: each a length and a payload.
    pub payloads_bytes: u32,
    /// A [`RecordKind`] as a number.
    pub kind: u8,
    /// Zero.
    pub reserved: [u8; 3],
    /// A Raft term, whose meaning depends on the [`RecordKind`].
    pub term: u64,
    /// The first record's log index, whose meaning depends on the [`RecordKind`].
    pub first_index: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum RecordKind {
    /// The empty entry that a new leader appends.
    Noop = 1,
    /// An entry holding a state machine command.
    Command = 2,
    /// An entry holding a cluster configuration ([`crate::raft::Config::encode`]).
    Config = 3,
    /// Drops the entries from `index` on. `term` is the preceding entry's term.
    Truncate = 16,
    /// Drops all entries; the log continues after the entry at `index` and `term`.
    Reset = 17,
    /// Skips log indexes, so that the next entry gets this record's `index`. The record's `term` is
    /// that of the last entry before the gap.
    Gap = 18,
}

impl RecordKind {
    /// Decodes a record kind; `None` if unknown.
    #[must_use]
    pub const fn from_u8(kind: u8) -> Option<Self> {
        match kind {
            1 => Some(Self::Noop),
            2 => Some(Self::Command),
            3 => Some(Self::Config),
            16 => Some(Self::Truncate),
            17 => Some(Self::Reset),
            18 => Some(Self::Gap),
            _ => None,
        }
    }

    /// Whether the record is a log entry, as opposed to a control record.
    #[must_use]
    pub const fn is_entry(self) -> bool {
        matches!(self, Self::Noop | Self::Command | Self::Config)
    }
}

/// The file that stores the data directory's random id: one zero-padded block.
#[derive(Debug, Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub struct IncarnationLayout {
    pub magic: [u8; 8],
    pub version: u32,
    /// The block's checksum, set by [`seal_block`].
    pub crc: u32,
    /// The id of the node that owns the file.
    pub node_id: [u8; 16],
    /// A random id of the data directory, which lets peers detect that the node was wiped.
    pub incarnation: [u8; 16],
}

/// The `lease-bound` file: one zero-padded block.
#[derive(Debug, Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub struct LeaseBoundLayout {
    pub magic: [u8; 8],
    pub version: u32,
    /// The block's checksum, set by [`seal_block`].
    pub crc: u32,
    pub cluster_id: [u8; 16],
    /// The last term that `lease_ms` covers.
    pub term: u64,
    /// No running lease is longer.
    pub lease_ms: u32,
    /// How much of the wait after a dropped write was left at `written_boot_ms`.
    pub wait_left_ms: u32,
    /// The [`crate::NodeState::next_index_floor`] that this dropped write caused, or 0 without a wait.
    pub wait_floor: u64,
    /// Identifies the clock of `written_boot_ms`. See [`crate::BootTime`].
    pub boot_clock_id: u64,
    pub written_boot_ms: u64,
}

/// The identity file: one zero-padded block.
#[derive(Debug, Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub struct IdentityLayout {
    pub magic: [u8; 8],
    pub version: u32,
    /// The block's checksum, set by [`seal_block`].
    pub crc: u32,
    pub cluster_id: [u8; 16],
    /// The id of the node that owns the file.
    pub node_id: [u8; 16],
    /// The log's first index when the directory was created.
    pub first_index: u64,
    /// The creation time in Unix seconds.
    pub created_unix_s: u64,
    /// 1 single, 2 cluster.
    pub mode: u32,
    /// Reserved; always zero.
    pub reserved: u32,
}

/// The on-disk layout of the hard state. The state file holds two copies, one per block.
#[derive(Debug, Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub struct StateLayout {
    pub magic: [u8; 8],
    pub version: u32,
    /// The CRC32C of this block, filled in by [`seal_block`].
    pub crc: u32,
    /// Incremented on every write. The valid copy with the higher value is current.
    pub sequence: u64,
    pub term: u64,
    /// The candidate this node voted for, if `has_vote` is 1.
    pub voted_for: [u8; 16],
    /// The kernel's boot id at the last successful recovery.
    pub boot_id: [u8; 16],
    /// See [`crate::NodeState::ceiling`].
    pub ceiling: u64,
    /// Recovery skips ahead to this log index, so that the indexes of lost entries are never reused
    /// as fencing tokens.
    pub next_index_floor: u64,
    /// The number of times the directory was opened for writing.
    pub starts: u64,
    /// 1 if the node has voted in the current term, otherwise 0.
    pub has_vote: u8,
    /// The durability mode that the node last ran with: 1 sync, 2 memory.
    pub durability: u8,
    /// 1 if the node's last shutdown was graceful.
    pub clean_stop: u8,
    /// The slots of [`crate::NodeState::exclusion`]; 0 for none.
    pub excluded_slots: u8,
    /// Reserved; always zero.
    pub reserved: [u8; 4],
    /// See [`crate::NodeState::token_offset`].
    pub token_offset: u64,
    /// See [`crate::admission::StartHistory`].
    pub start_history: [[u8; 4]; crate::limits::REMEMBERED_STARTS],
    /// See [`crate::NodeState::uncertain_term`]; 0 for none.
    pub uncertain_term: u64,
    /// See [`crate::NodeState::known_commit`].
    pub known_commit: u64,
    /// The entry after which those slots are excluded.
    pub exclusion_term: u64,
    pub exclusion_index: u64,
}

/// A peer's standing refusal of this node, in the peers file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct RefusalRecord {
    pub node_id: [u8; 16],
    pub reason: u8,
    /// 1 if this node refuses that peer too.
    pub is_mutual: u8,
}

/// The peers file's zero-padded header block. The body follows: peer records, the ids of removed
/// nodes, then refusal records.
#[derive(Debug, Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub struct PeersLayout {
    pub magic: [u8; 8],
    pub version: u32,
    /// The block's checksum, set by [`seal_block`].
    pub crc: u32,
    pub cluster_id: [u8; 16],
    /// The id of the node that owns the file.
    pub node_id: [u8; 16],
    /// The number of [`PeerRecord`]s in the body.
    pub records: u32,
    /// The number of removed node ids in the body.
    pub removed: u32,
    /// CRC32C of the body.
    pub body_crc: u32,
    /// Zero.
    pub reserved: u32,
}

/// The stored history of one peer.
#[derive(Debug, Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub struct PeerRecord {
    pub node_id: [u8; 16],
    /// The random id of the peer's data directory, which changes if the directory is wiped.
    pub incarnation: [u8; 16],
    /// The random id of the peer's process when last seen. It changes at every restart.
    pub process: [u8; 16],
    /// The highest number of starts that the peer has reported.
    pub starts: u64,
    /// The latest term in which the peer acknowledged entries.
    pub acknowledged_term: u64,
    /// The highest log index that the peer acknowledged in `acknowledged_term`.
    pub acknowledged_index: u64,
    /// The highest index that the peer has acknowledged and that is known to be committed.
    pub committed: u64,
}

/// The checksum seed for a segment's batches. Including the segment id invalidates stale batches in
/// a recycled file.
#[must_use]
pub fn crc_seed(cluster_id: ClusterId, segment_id: SegmentId) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&cluster_id.0), &segment_id.0.to_le_bytes())
}

/// The checksum of a padded batch, excluding its `crc` field.
///
/// # Panics
/// If `batch` is shorter than a header.
#[must_use]
pub fn batch_crc(seed: u32, batch: &[u8]) -> u32 {
    let crc = crc32c::crc32c_append(seed, &batch[..8]);
    crc32c::crc32c_append(crc, &batch[12..])
}

/// The salt for the log of a node. Node ids are random, and the client protocol does not reveal them.
#[must_use]
pub fn salt_of(node_id: NodeId) -> u32 {
    crc32c::crc32c(&node_id.0)
}

/// Converts a batch's position to the 8-byte marker that ends the batch, or back. The salt spares the
/// marker's last byte, which must not be zero.
#[must_use]
pub const fn trailer(position: u64, salt: u32) -> u64 {
    !position ^ (salt as u64) << 24
}

/// The block that follows a segment's last batch, until the next batch overwrites it. Without it, a
/// batch that reads back as zeros or garbage would look like space that was never written.
#[must_use]
pub fn end_marker(position: Position, salt: u32) -> [u8; BLOCK_BYTES] {
    let mut block = [0; BLOCK_BYTES];
    block[..4].copy_from_slice(&END_MARKER_MAGIC);
    block[4..8].copy_from_slice(&salt.to_le_bytes());
    block[8..16].copy_from_slice(&position.as_u64().to_le_bytes());
    block
}

/// Whether `bytes` begin with the [`end_marker`] for `position`.
pub(crate) fn is_end_marker(bytes: &[u8], position: Position, salt: u32) -> bool {
    bytes.starts_with(&END_MARKER_MAGIC) && bytes.starts_with(&end_marker(position, salt))
}

/// Whether `bytes` begin with the fields of the [`end_marker`] for `position`, apart from at most one flipped
/// bit. No completed write has then replaced the marker.
pub(crate) fn retains_end_marker(bytes: &[u8], position: Position, salt: u32) -> bool {
    let fields = read::<u128>(bytes).zip(read::<u128>(&end_marker(position, salt)));
    fields.is_some_and(|(found, expected)| (found ^ expected).count_ones() <= 1)
}

/// A batch's size on disk: header, body and trailer, rounded up to whole blocks.
#[must_use]
pub const fn padded_batch_bytes(body_bytes: usize) -> usize {
    (BATCH_HEADER_BYTES + body_bytes + TRAILER_BYTES).next_multiple_of(BLOCK_BYTES)
}

/// The size of a run with one record.
#[must_use]
pub const fn run_bytes(payload_bytes: usize) -> usize {
    RUN_HEADER_BYTES + PAYLOAD_PREFIX_BYTES + payload_bytes
}

/// An invalid header block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockFault {
    /// The block is too short or has the wrong magic number.
    WrongMagic,
    /// The checksum does not match.
    Damaged,
    /// The block is intact but has an unsupported version.
    Version {
        found: u32,
        /// The expected file kind and version.
        kind: FileKind,
    },
}

/// Zero-pads a header to one block and fills in its checksum.
///
/// In every version, bytes 0..8 are the magic, 8..12 the version, and 12..16 the CRC32C of the
/// block with that field zeroed. A reader can therefore distinguish corruption from an unknown
/// version.
#[must_use]
pub fn seal_block<T: Pod>(layout: &T) -> Vec<u8> {
    let bytes = bytemuck::bytes_of(layout);
    let mut block = vec![0; BLOCK_BYTES];
    block[..bytes.len()].copy_from_slice(bytes);
    let crc = block_crc(&block);
    block[12..16].copy_from_slice(&crc.to_le_bytes());
    block
}

/// Validates and decodes the header block at the start of `bytes`.
///
/// # Errors
/// If the magic, checksum or version is wrong.
pub fn open_block<T: Pod>(bytes: &[u8], kind: &FileKind) -> Result<T, BlockFault> {
    let block = validate_block(bytes, kind)?;
    read(block).ok_or(BlockFault::WrongMagic)
}

/// Validates and returns the header block at the start of `bytes`.
pub(crate) fn validate_block<'a>(bytes: &'a [u8], kind: &FileKind) -> Result<&'a [u8], BlockFault> {
    let block = bytes.get(..BLOCK_BYTES).ok_or(BlockFault::WrongMagic)?;
    if block[..8] != kind.magic {
        return Err(BlockFault::WrongMagic);
    }
    if read::<u32>(&block[12..]) != Some(block_crc(block)) {
        return Err(BlockFault::Damaged);
    }
    let found: u32 = read(&block[8..]).ok_or(BlockFault::WrongMagic)?;
    if !(kind.oldest..=kind.version).contains(&found) {
        return Err(BlockFault::Version { found, kind: *kind });
    }
    Ok(block)
}

fn block_crc(block: &[u8]) -> u32 {
    let crc = crc32c::crc32c(&block[..12]);
    let crc = crc32c::crc32c_append(crc, &[0; 4]);
    crc32c::crc32c_append(crc, &block[16..])
}

/// Reads a possibly unaligned struct from the start of `bytes`; `None` if too short.
#[must_use]
pub fn read<T: Pod>(bytes: &[u8]) -> Option<T> {
    bytes
        .get(..size_of::<T>())
        .map(bytemuck::pod_read_unaligned)
}

const _: () = {
    assert!(BATCH_HEADER_BYTES == 80 && RUN_HEADER_BYTES == 24);
    assert!(size_of::<SegmentHeader>() == 48);
    assert!(size_of::<IdentityLayout>() == 72 && size_of::<StateLayout>() == 264);
    assert!(size_of::<PeersLayout>() == 64 && size_of::<PeerRecord>() == 80);
    assert!(MAX_PAYLOAD_BYTES <= u16::MAX as usize);
};
