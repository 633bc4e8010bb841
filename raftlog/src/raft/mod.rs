//! The Raft core: a pure state machine, `step(input) -> outputs`.
//!
//! It performs no I/O, reads no clock and never sees payloads. The caller executes the outputs in
//! order and reports completions as inputs. Peer messages are validated; the caller's own inputs
//! must be correct.
//!
//! `docs/internals/raft.md` maps each rule of the Raft paper and Ongaro's thesis to its code and
//! tests.

mod backoff;
mod config;
mod config_bytes;
mod core;
mod disk_probe;
mod dispatch;
mod election;
mod exclusion;
mod extents;
mod fast_failover;
mod follower;
mod install;
mod jitter;
mod membership;
mod message;
mod persistence;
mod progress;
mod quorum;
mod read_index;
mod replication;
mod roles;
mod snapshot;
mod start;
#[cfg(test)]
mod tests;
mod transfer;
mod types;
mod uncertain_tail;

pub use self::config::{
    Change, ChangeRefusal, Config, ConfigEntry, ConfigError, Replacement, Slot,
};
pub use self::core::Core;
pub use self::message::{Ballot, Body, EntryId, Exclusion, Message, Report, Run, Snapshot};
pub use self::snapshot::Needed;
pub use self::start::{Extent, ExtentKind, Start, StartError, Timing};
pub use self::types::{
    AppendKind, ElectionFailure, Epoch, Input, Output, PeerDelay, PeerProgress, RefusalReason,
    Role, Source, TransferResult,
};
