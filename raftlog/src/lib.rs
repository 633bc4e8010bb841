//! Ticketing's Raft core and write-ahead log. Neither depends on locks, sockets or an executor.
//!
//! The **log** ([`DataDir`], [`Log`]) stores opaque entries in preallocated segment files. It
//! prepares each write; the caller performs and syncs it, or uses [`blocking`]. Entries are read in
//! place through a memory mapping.
//!
//! The **core** ([`raft::Core`]) is a pure state machine, `step(input) -> outputs`, that works with
//! indexes, terms and counts but never payloads. The caller executes the outputs in order and
//! reports completed writes:
//!
//! ```
//! use ticketing_raftlog::raft::{AppendKind, Core, Epoch, Input, Output, Start};
//! use ticketing_raftlog::{EntryKind, DataDir, OpenOptions, blocking};
//!
//! # let dir = tempfile::tempdir()?;
//! # let options = OpenOptions { segment_bytes: 1 << 20, now_unix_s: 1_700_000_000, ..OpenOptions::default() };
//! let mut node = DataDir::open_single(dir.path(), &options)?;
//! let mut core = Core::new(Start::single(
//!     node.identity.node_id,
//!     node.hard_state,
//!     node.recovery.last_index,
//!     node.recovery.last_term,
//! ))?;
//!
//! let mut inputs = vec![Input::Tick { now_ms: 0 }];
//! let mut commands = vec![&b"first"[..], b"second"];
//! let mut committed = Vec::new();
//! let (mut outputs, mut buffer) = (Vec::new(), Vec::new());
//! while let Some(input) = inputs.pop() {
//!     core.step(input, &mut outputs);
//!     for output in outputs.drain(..) {
//!         match output {
//!             // The hard state must be durable before later appends.
//!             Output::PersistHardState(hard) => {
//!                 node.store.write(&hard)?;
//!                 inputs.push(Input::HardStatePersisted(hard));
//!             }
//!             // The core gives only a count; the caller supplies the payloads.
//!             Output::Append { first, count, term, kind, .. } => {
//!                 let mut batch = node.log.begin(std::mem::take(&mut buffer));
//!                 assert_eq!(batch.next_index(), first);
//!                 for _ in 0..count {
//!                     let pushed = match kind {
//!                         AppendKind::Noop => batch.push(EntryKind::Noop, term, &[]),
//!                         AppendKind::Commands => {
//!                             batch.push(EntryKind::Command, term, commands.remove(0))
//!                         }
//!                         AppendKind::Config(_) => unreachable!("no membership changes here"),
//!                     };
//!                     pushed.expect("two commands fit a batch");
//!                 }
//!                 let write = node.log.finish(batch).expect("fits in a new segment");
//!                 let up_to = write.last_index;
//!                 buffer = blocking::append(&mut node.log, write)?;
//!                 inputs.push(Input::Persisted { epoch: Epoch(0), up_to });
//!             }
//!             // Apply the committed entries in log order.
//!             Output::Commit { up_to } => {
//!                 let location = node.log.locate(up_to).expect("the entry was written");
//!                 committed.extend(location.entries().map(|entry| entry.payload.to_vec()));
//!             }
//!             Output::RoleChanged { role, .. } => {
//!                 if role == ticketing_raftlog::raft::Role::Leader {
//!                     inputs.push(Input::Propose { count: 2, bytes: 11 });
//!                 }
//!             }
//!             // A cluster also sends messages, truncates the log and installs snapshots.
//!             other => unreachable!("{other:?} from a single node"),
//!         }
//!     }
//! }
//! assert_eq!(committed, [&b""[..], b"first", b"second"]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! `docs/reference/log-format.md` specifies the file formats and recovery rules.

pub mod admission;
pub mod bug;
pub mod format;
pub mod fs;
pub mod limits;
pub mod raft;
pub mod snapshot;

mod datadir;
mod error;
mod recovery;
#[cfg(test)]
mod tests;
mod types;
mod wal;

pub use datadir::check::{DirCheck, DirReport};
pub use datadir::founding::{InitialState, Retirement, SingleLog, StoppedSingle};
pub use datadir::hardstate::{HardStateStore, NodeState};
pub use datadir::identity::{Identity, decode as decode_identity, encode as encode_identity};
pub use datadir::incarnation::INCARNATION_FILE;
pub use datadir::peers_file::PeersFile;
pub use datadir::retired::{RETIRED_FILE, retire};
pub use datadir::{DataDir, NewMember, OpenOptions};
pub use error::{FIXED_SIZE, GROWING, OpenError};
pub use format::{CommandFormat, RecordKind};
pub use fs::{is_full as is_disk_full, is_transient};
pub use recovery::open::{Opened, OpenedMember};
pub use recovery::reader::{LogReader, LogReport};
pub use recovery::repair::{RecoveryReport, Trimmed};
pub use recovery::scan::{Kept, Scan, SegmentBytes, Verdict};
pub use snapshot::{
    Decoder as SnapshotDecoder, Encoder as SnapshotEncoder, Reserve, SnapshotMeta, SnapshotReader,
    SnapshotSpec, SnapshotWriter, SnapshotWritten,
};
pub use types::{
    BootId, BootTime, ClusterId, Durability, HardState, LogIndex, Mode, NodeId, Position,
    SegmentId, Term,
};
pub use wal::batch::{BatchBuilder, BatchSummary, Control, EntryKind, Full};
pub use wal::blocking;
pub use wal::index::{BatchIndex, Span};
pub use wal::log::{Location, Log, NeedSegment, PendingWrite};
pub use wal::parse::BatchRef;
pub use wal::planner::{Planned, Planner, SegmentInfo, Start as PlannerStart};
pub use wal::run::{RecordRef, RunRef, encode_payload, payloads};
pub use wal::scrub::SegmentScrub;
pub use wal::segment::{Segment, SegmentSpec};
