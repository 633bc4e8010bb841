//! Snapshot files, which allow log compaction.
//!
//! A snapshot holds opaque state machine chunks and the cluster configuration. It is written to a
//! temporary file, synced and renamed. Only then are older snapshots deleted and covered segments
//! recycled.

mod files;
mod format;
mod install;
mod reader;
mod reserve;
mod writer;

pub use format::{
    CHUNK_HEADER_BYTES, Chunk, ChunkHeader, ChunkKind, Decoder, Encoder, Fault,
    SNAPSHOT_TRAILER_BYTES, SnapshotHeader, SnapshotMeta, SnapshotTrailer, TRAILER_MAGIC,
    padded_chunk_bytes,
};
pub use install::InstallSpec;
pub use reader::{SnapshotReader, SnapshotScrub};
pub use reserve::Reserve;
pub use writer::{SnapshotSpec, SnapshotWriter, SnapshotWritten};

pub use files::SNAPSHOT_DIR;
pub(crate) use files::{list, path_of, received_path, remove_all, remove_temp_files};
