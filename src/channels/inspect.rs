//! What operators ask of the shards: which locks there are, and to take one back.

use std::sync::mpsc::SyncSender;

use serde::{Deserialize, Serialize};

/// What a shard is asked.
#[derive(Debug)]
pub enum Question {
    /// Which locks there are. Looked up a few at a time, so that nobody waits for it.
    Locks {
        /// Which are wanted.
        wanted: Wanted,
        /// Takes one answer without waiting.
        answer: SyncSender<Vec<LockStatus>>,
    },
    /// Which leases ran out last.
    Expiries {
        /// Takes one answer without waiting.
        answer: SyncSender<Vec<Expiry>>,
    },
    /// Take a lock back from its holder.
    Release {
        /// Its name.
        key: Box<[u8]>,
        /// The grant that is to end; no other is touched.
        token: u64,
        /// Takes one answer without waiting.
        answer: SyncSender<TakenBack>,
    },
}

/// Which locks are wanted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// That one.
    Key(Box<[u8]>),
    /// So many, those with the longest lines first.
    Hottest(usize),
}

/// One lock, as the answering node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockStatus {
    /// Its name.
    pub key: String,
    /// `held`, or what is in the log for it: `granting`, `releasing`, `expiring`.
    pub state: String,
    /// The fencing token of who holds it.
    pub token: Option<u64>,
    /// For how long it has been held, in milliseconds; since a start or a new snapshot at most.
    pub held_ms: u64,
    /// The lease that was asked for, in milliseconds.
    pub lease_ms: u32,
    /// What is left of it, in milliseconds.
    pub lease_left_ms: u64,
    /// How many stand in line. Lines are kept by the leader alone.
    pub waiting: u32,
}

impl LockStatus {
    /// What decides who is hottest: the longer line, then the longer holding.
    #[must_use]
    pub fn heat(&self) -> (u32, u64) {
        (self.waiting, self.held_ms)
    }
}

/// A lease that ran out and took its lock back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// When the answering node applied it, in milliseconds since 1970 by its clock.
    pub at_ms: u64,
    /// The lock; of a set its first key.
    pub key: String,
    /// The fencing token that it was held under.
    pub token: u64,
}

/// What became of taking a lock back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakenBack {
    /// The holder has it no more.
    Released,
    /// That token is not the current one of that key.
    NotCurrent,
    /// That key is held as one of a set, which ends by its first key only.
    PartOfSet,
    /// This node does not lead.
    NotLeading,
    /// It is in the log, and nobody knows yet whether it will be committed.
    Unknown,
}
