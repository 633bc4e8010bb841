//! The Raft loop (`Replica`): commits the shards' proposals and sends each committed entry to the
//! shards that own its keys.
//!
//! Proposals that arrive during a disk write form the next batch (group commit). If a shard's
//! channel is full, committed entries wait in the log until it drains.

mod admin;
mod append;
mod cluster;
mod disk;
mod dispatch;
mod hashes;
mod install;
mod jobs;
mod outcomes;
mod proposal_batch;
mod raft;
mod restore;
mod shutdown;
mod snapshots;
mod state;
mod tail;
mod timing;

use std::sync::Arc;

use ticketing_raftlog::{
    DataDir, Durability, HardState, HardStateStore, Log, LogIndex, NodeId, SnapshotReader, Term,
};

use crate::channels::flags::NodeFlags;
use crate::channels::messages::{FromReplica, SnapshotChunk, ToReplica};
use crate::channels::{Doorbell, Receiver, Sender};
use crate::metrics::counters::ReplicaCounters;
use crate::runtime::Clock;

pub use cluster::ClusterSetup;
pub use snapshots::SnapshotPolicy;
pub(crate) use state::Replica;

/// The replica's parameters and recovered state.
#[derive(Debug)]
pub struct Setup {
    /// The clock that all cores share.
    pub clock: Clock,
    /// Seed of the hash that spreads keys over shards.
    pub key_seed: u64,
    /// When an entry counts as persisted.
    pub durability: Durability,
    /// This node's ID.
    pub node_id: NodeId,
    /// Term and vote, as recovered.
    pub hard_state: HardState,
    /// Persists term and vote.
    pub hard_state_store: HardStateStore,
    /// Keeps the data directory locked.
    pub data_dir: DataDir,
    /// The log, as recovered.
    pub log: Log,
    /// The snapshot that precedes the log.
    pub snapshot: Option<SnapshotReader>,
    /// When to take snapshots.
    pub snapshots: SnapshotPolicy,
    /// Index and term of the last recovered entry.
    pub last: (LogIndex, Term),
    /// Wakes the Raft loop when a message arrives.
    pub doorbell: Arc<Doorbell>,
    /// Proposals and other messages from the shards.
    pub from_shards: Receiver<ToReplica>,
    /// Snapshot chunks from the shards.
    pub snapshot_chunks: Receiver<SnapshotChunk>,
    /// One channel per shard, indexed by shard ID.
    pub to_shards: Vec<Sender<FromReplica>>,
    /// The replica's metrics.
    pub counters: Arc<ReplicaCounters>,
    /// Process-wide flags.
    pub flags: Arc<NodeFlags>,
    /// `None` in single mode.
    pub cluster: Option<ClusterSetup>,
}
