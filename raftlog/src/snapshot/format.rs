//! Streaming encoder and decoder for snapshot files. No I/O.

use bytemuck::{Pod, Zeroable};

use crate::format::{BlockFault, SNAPSHOT, open_block, read, seal_block};
use crate::limits::{BLOCK_BYTES, CONFIG_BYTES, MAX_REMOVED_NODES, MAX_SNAPSHOT_CHUNK_BYTES};
use crate::raft::{Config, ConfigEntry, EntryId};
use crate::types::{ClusterId, LogIndex, NodeId, Position, Term};

pub const TRAILER_MAGIC: [u8; 8] = *b"TCKEND\xff\0";
/// Size of a chunk header. The body follows, padded to 8 bytes.
pub const CHUNK_HEADER_BYTES: usize = size_of::<ChunkHeader>();
pub const SNAPSHOT_TRAILER_BYTES: usize = size_of::<SnapshotTrailer>();
const CHUNK_ALIGN: usize = 8;

/// The header in a snapshot's first block, zero-padded.
#[derive(Debug, Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub struct SnapshotHeader {
    pub magic: [u8; 8],
    pub version: u32,
    /// The CRC32C of the header block, filled in by [`seal_block`].
    pub crc: u32,
    pub cluster_id: [u8; 16],
    /// See [`SnapshotMeta::index`].
    pub index: u64,
    /// The term of the last entry that the snapshot covers.
    pub term: u64,
    /// The log's synced position when the snapshot was started. See [`SnapshotMeta::position`].
    pub position: u64,
    /// The log index of the last membership configuration that the snapshot covers.
    pub config_index: u64,
    /// Size of the encoded configuration.
    pub config_bytes: u32,
    /// How many ids in `removed` are in use.
    pub removed_count: u32,
    /// The configuration ([`Config::encode`]), zero-padded.
    pub config: [u8; CONFIG_BYTES as usize],
    /// See [`crate::SnapshotSpec::token_offset`].
    pub token_offset: u64,
    /// See [`crate::SnapshotSpec::removed`]. Zero-padded.
    pub removed: [[u8; 16]; MAX_REMOVED_NODES],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub struct ChunkHeader {
    /// CRC32C of the rest of the padded chunk, seeded with cluster id, snapshot index and chunk
    /// number.
    pub crc: u32,
    /// Body size without padding.
    pub body_bytes: u32,
    /// A [`ChunkKind`] as a number.
    pub kind: u32,
    /// The number of state machine items in the body.
    pub items: u32,
}

/// The end of a snapshot file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub struct SnapshotTrailer {
    /// The trailer's magic number, [`TRAILER_MAGIC`].
    pub magic: [u8; 8],
    /// CRC32C of the trailer excluding this field, seeded with cluster id and snapshot index.
    pub crc: u32,
    /// CRC32C of the chunks' checksums, in their order.
    pub chunks_crc: u32,
    pub chunks: u64,
    pub items: u64,
    pub file_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum ChunkKind {
    /// A part of the state machine's state.
    State = 1,
}

/// The log position that the snapshot covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The last included index.
    pub index: LogIndex,
    /// The term of the last entry that the snapshot covers.
    pub term: Term,
    /// The log's synced position when the snapshot was started; zero for a received snapshot.
    pub position: Position,
}

impl SnapshotMeta {
    /// The last entry that the snapshot covers.
    #[must_use]
    pub fn last(self) -> EntryId {
        EntryId {
            term: self.term,
            index: self.index,
        }
    }
}

/// An error decoding a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Header(BlockFault),
    /// The content is corrupt.
    Damaged {
        /// The byte offset in the file.
        offset: u64,
        reason: &'static str,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chunk<'a> {
    /// The number of state machine items in the body.
    pub items: u32,
    /// The state machine's bytes.
    pub body: &'a [u8],
}

/// Encodes a snapshot file chunk by chunk.
#[derive(Debug)]
pub struct Encoder {
    seed: u32,
    chunks_crc: u32,
    chunks: u64,
    items: u64,
    bytes: u64,
}

impl Encoder {
    /// Appends the header block to `out`. `config` is the configuration in effect at the snapshot
    /// index.
    ///
    /// # Panics
    /// If `config` is newer than the snapshot or has no members, or `removed` exceeds
    /// [`MAX_REMOVED_NODES`].
    #[must_use]
    pub fn begin(
        cluster_id: ClusterId,
        meta: &SnapshotMeta,
        config: &ConfigEntry,
        token_offset: u64,
        removed: &[NodeId],
        out: &mut Vec<u8>,
    ) -> Self {
        assert!(
            config.index <= meta.index && config.config != Config::unknown(),
            "snapshot at index {} has an invalid configuration (from index {}): it must be \
             known and no newer than the snapshot",
            meta.index,
            config.index
        );
        let mut members = Vec::with_capacity(CONFIG_BYTES as usize);
        config.config.encode(&mut members);
        let mut padded = [0; CONFIG_BYTES as usize];
        padded[..members.len()].copy_from_slice(&members);
        let mut removed_ids = [[0; 16]; MAX_REMOVED_NODES];
        for (at, node) in removed.iter().enumerate() {
            removed_ids[at] = node.0;
        }
        out.extend_from_slice(&seal_block(&SnapshotHeader {
            magic: SNAPSHOT.magic,
            version: SNAPSHOT.version,
            crc: 0,
            cluster_id: cluster_id.0,
            index: meta.index.0,
            term: meta.term.0,
            position: meta.position.as_u64(),
            config_index: config.index.0,
            // The cast is safe: the length is at most CONFIG_BYTES.
            config_bytes: members.len() as u32,
            removed_count: removed.len() as u32,
            config: padded,
            token_offset,
            removed: removed_ids,
        }));
        Self {
            seed: seed_of(cluster_id, meta.index),
            chunks_crc: 0,
            chunks: 0,
            items: 0,
            bytes: BLOCK_BYTES as u64,
        }
    }

    /// Appends a chunk to `out`.
    ///
    /// # Panics
    /// If the body exceeds [`MAX_SNAPSHOT_CHUNK_BYTES`].
    pub fn chunk(&mut self, items: u32, body: &[u8], out: &mut Vec<u8>) {
        assert!(
            body.len() <= MAX_SNAPSHOT_CHUNK_BYTES,
            "chunk of {} bytes exceeds the limit",
            body.len()
        );
        let start = out.len();
        let mut header = ChunkHeader {
            crc: 0,
            body_bytes: body.len() as u32,
            kind: ChunkKind::State as u32,
            items,
        };
        out.extend_from_slice(bytemuck::bytes_of(&header));
        out.extend_from_slice(body);
        out.resize(start + padded_chunk_bytes(body.len()), 0);
        header.crc = crc32c::crc32c_append(chunk_seed(self.seed, self.chunks), &out[start + 4..]);
        out[start..start + 4].copy_from_slice(&header.crc.to_le_bytes());
        self.chunks_crc = crc32c::crc32c_append(self.chunks_crc, &header.crc.to_le_bytes());
        self.chunks += 1;
        self.items += u64::from(items);
        self.bytes += (out.len() - start) as u64;
    }

    /// Appends the trailer to `out` and returns the file size.
    pub fn end(self, out: &mut Vec<u8>) -> u64 {
        let file_bytes = self.bytes + SNAPSHOT_TRAILER_BYTES as u64;
        let mut trailer = SnapshotTrailer {
            magic: TRAILER_MAGIC,
            crc: 0,
            chunks_crc: self.chunks_crc,
            chunks: self.chunks,
            items: self.items,
            file_bytes,
        };
        trailer.crc = trailer_crc(self.seed, &trailer);
        out.extend_from_slice(bytemuck::bytes_of(&trailer));
        file_bytes
    }
}

/// Decodes a snapshot file incrementally: call [`Decoder::wants`], then [`Decoder::feed`].
#[derive(Debug)]
pub struct Decoder {
    meta: SnapshotMeta,
    config: ConfigEntry,
    token_offset: u64,
    removed: Vec<NodeId>,
    seed: u32,
    file_bytes: u64,
    chunks_crc: u32,
    chunks: u64,
    items: u64,
    /// The file offset of the current chunk or trailer.
    at: u64,
    state: State,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Between,
    Body(ChunkHeader),
    Ended,
}

impl Decoder {
    /// Decodes the header, given the file's first block and total size.
    ///
    /// # Errors
    /// If the header is invalid or belongs to another cluster.
    pub fn begin(block: &[u8], file_bytes: u64, cluster_id: ClusterId) -> Result<Self, Fault> {
        if block.len() < BLOCK_BYTES || file_bytes < smallest_file_bytes() {
            return Err(damaged(file_bytes, "the snapshot file is too short"));
        }
        let header: SnapshotHeader = open_block(block, &SNAPSHOT).map_err(Fault::Header)?;
        if header.cluster_id != cluster_id.0 {
            return Err(damaged(16, "the snapshot belongs to another cluster"));
        }
        if header.index >= crate::limits::MAX_INDEX {
            return Err(damaged(32, "the snapshot index is out of range"));
        }
        let meta = SnapshotMeta {
            index: LogIndex(header.index),
            term: Term(header.term),
            position: Position::from_u64(header.position),
        };
        let removed = header.removed.get(..header.removed_count as usize);
        let removed = removed.ok_or(damaged(68, "too many removed nodes"))?;
        Ok(Self {
            meta,
            config: read_config(&header).map_err(|reason| damaged(56, reason))?,
            token_offset: header.token_offset,
            removed: removed.iter().copied().map(NodeId).collect(),
            seed: seed_of(cluster_id, meta.index),
            file_bytes,
            chunks_crc: 0,
            chunks: 0,
            items: 0,
            at: BLOCK_BYTES as u64,
            state: State::Between,
        })
    }

    /// The log position that the snapshot covers.
    #[must_use]
    pub fn meta(&self) -> SnapshotMeta {
        self.meta
    }

    /// The configuration in effect at the snapshot index.
    #[must_use]
    pub fn config(&self) -> ConfigEntry {
        self.config
    }

    /// See [`crate::SnapshotSpec::token_offset`].
    #[must_use]
    pub fn token_offset(&self) -> u64 {
        self.token_offset
    }

    /// See [`crate::SnapshotSpec::removed`].
    #[must_use]
    pub fn removed(&self) -> &[NodeId] {
        &self.removed
    }

    /// The number of items decoded so far.
    #[must_use]
    pub fn items(&self) -> u64 {
        self.items
    }

    /// The number of bytes to pass to [`Decoder::feed`] next; `None` at the end of the file.
    #[must_use]
    pub fn wants(&self) -> Option<usize> {
        match self.state {
            State::Between if self.at == self.trailer_at() => Some(SNAPSHOT_TRAILER_BYTES),
            State::Between => Some(CHUNK_HEADER_BYTES),
            State::Body(header) => Some(padded_body_bytes(header.body_bytes as usize)),
            State::Ended => None,
        }
    }

    /// Decodes the next piece of the file and returns a chunk if one is complete.
    ///
    /// # Errors
    /// If the file is corrupt. Discard all earlier chunks too.
    ///
    /// # Panics
    /// If the length of `piece` differs from [`Decoder::wants`].
    pub fn feed<'a>(&mut self, piece: &'a [u8]) -> Result<Option<Chunk<'a>>, Fault> {
        assert_eq!(
            Some(piece.len()),
            self.wants(),
            "wrong input size for the snapshot decoder"
        );
        match self.state {
            State::Between if self.at == self.trailer_at() => self.trailer(piece).map(|()| None),
            State::Between => self.chunk_header(piece).map(|()| None),
            State::Body(header) => self.body(&header, piece).map(Some),
            State::Ended => unreachable!("input after the end of the snapshot"),
        }
    }

    fn chunk_header(&mut self, piece: &[u8]) -> Result<(), Fault> {
        let Some(header) = read::<ChunkHeader>(piece) else {
            unreachable!("`feed` should have checked the input size");
        };
        let size = padded_chunk_bytes(header.body_bytes as usize) as u64;
        if header.body_bytes as usize > MAX_SNAPSHOT_CHUNK_BYTES
            || self.at + size > self.trailer_at()
        {
            return Err(damaged(self.at, "invalid chunk length"));
        }
        self.state = State::Body(header);
        Ok(())
    }

    fn body<'a>(&mut self, header: &ChunkHeader, piece: &'a [u8]) -> Result<Chunk<'a>, Fault> {
        let crc = chunk_seed(self.seed, self.chunks);
        let crc = crc32c::crc32c_append(crc, &bytemuck::bytes_of(header)[4..]);
        if crc32c::crc32c_append(crc, piece) != header.crc {
            return Err(damaged(self.at, "chunk checksum mismatch"));
        }
        if header.kind != ChunkKind::State as u32 {
            return Err(damaged(self.at, "unknown chunk kind"));
        }
        self.chunks_crc = crc32c::crc32c_append(self.chunks_crc, &header.crc.to_le_bytes());
        self.chunks += 1;
        self.items += u64::from(header.items);
        self.at += (CHUNK_HEADER_BYTES + piece.len()) as u64;
        self.state = State::Between;
        Ok(Chunk {
            items: header.items,
            body: &piece[..header.body_bytes as usize],
        })
    }

    fn trailer(&mut self, piece: &[u8]) -> Result<(), Fault> {
        let Some(trailer) = read::<SnapshotTrailer>(piece) else {
            unreachable!("`feed` should have checked the input size");
        };
        if trailer.magic != TRAILER_MAGIC || trailer_crc(self.seed, &trailer) != trailer.crc {
            return Err(damaged(self.at, "missing or corrupt trailer"));
        }
        let counts = (trailer.chunks, trailer.items, trailer.file_bytes);
        if counts != (self.chunks, self.items, self.file_bytes)
            || trailer.chunks_crc != self.chunks_crc
        {
            return Err(damaged(self.at, "the trailer does not match the chunks"));
        }
        self.at = self.file_bytes;
        self.state = State::Ended;
        Ok(())
    }

    fn trailer_at(&self) -> u64 {
        self.file_bytes - SNAPSHOT_TRAILER_BYTES as u64
    }
}

fn read_config(header: &SnapshotHeader) -> Result<ConfigEntry, &'static str> {
    if header.config_index > header.index {
        return Err("the snapshot's configuration index is past its last index");
    }
    let size = header.config_bytes as usize;
    let Some((members, rest)) = header.config.split_at_checked(size) else {
        return Err("invalid snapshot configuration length");
    };
    if rest.iter().any(|byte| *byte != 0) {
        return Err("nonzero padding after the snapshot's configuration");
    }
    let config = Config::decode_members(members).map_err(|_| "invalid snapshot configuration")?;
    let index = LogIndex(header.config_index);
    Ok(ConfigEntry { index, config })
}

/// A chunk's size on disk, including header and padding.
#[must_use]
pub const fn padded_chunk_bytes(body_bytes: usize) -> usize {
    CHUNK_HEADER_BYTES + padded_body_bytes(body_bytes)
}

const fn padded_body_bytes(body_bytes: usize) -> usize {
    body_bytes.next_multiple_of(CHUNK_ALIGN)
}

const fn smallest_file_bytes() -> u64 {
    (BLOCK_BYTES + SNAPSHOT_TRAILER_BYTES) as u64
}

fn damaged(offset: u64, reason: &'static str) -> Fault {
    Fault::Damaged { offset, reason }
}

fn seed_of(cluster_id: ClusterId, index: LogIndex) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&cluster_id.0), &index.0.to_le_bytes())
}

fn chunk_seed(seed: u32, number: u64) -> u32 {
    crc32c::crc32c_append(seed, &number.to_le_bytes())
}

fn trailer_crc(seed: u32, trailer: &SnapshotTrailer) -> u32 {
    let bytes = bytemuck::bytes_of(trailer);
    let crc = crc32c::crc32c_append(seed, &bytes[..8]);
    crc32c::crc32c_append(crc, &bytes[12..])
}

const _: () = {
    assert!(size_of::<SnapshotHeader>() == 2_384 && size_of::<SnapshotHeader>() <= BLOCK_BYTES);
    assert!(CHUNK_HEADER_BYTES == 16 && SNAPSHOT_TRAILER_BYTES == 40);
    assert!(CHUNK_HEADER_BYTES.is_multiple_of(CHUNK_ALIGN));
};
