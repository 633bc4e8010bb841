//! One shard's lock table: keys, wait queues, leases and deadlines.
//!
//! The table is a deterministic state machine. The caller passes in the time and an output buffer.
//!
//! [`LockTable`] replies to requests and *proposes* commands for the replicated log. A command is
//! *in flight* until it commits and is passed to [`LockTable::apply`]. Only then do the lock's
//! holders change:
//!
//! ```
//! use ticketing_core::locks::*;
//!
//! let (mut table, mut out) = (LockTable::new(TableLimits::default(), 0), Outputs::default());
//! table.set_ready(0);
//! let origin = ConnectionId::default().origin(0, 7);
//! let hash = key_hash(0, b"gate");
//! let acquire = Operation::Acquire { waiter: Waiter::Anonymous { wait_s: 5 }, lease_s: 30 };
//! table.execute(0, &Request::new(origin, 0, hash, b"gate", acquire), &mut out);
//!
//! // The proposal commits as the log entry with token 41.
//! let payload = out.proposals.payloads().next().unwrap().to_vec();
//! let command = Command::decode(&payload).unwrap();
//! table.apply(1, 41, hash, command, true, &mut out);
//! assert!(matches!(out.replies[0], (_, LockReply::Acquired { token: 41, .. })));
//! ```

pub mod limits;

mod acquire;
mod apply;
mod capture;
mod collections;
mod commit_times;
mod deadlines;
mod dismissals;
mod entry;
mod handoff;
mod holder;
mod holders;
mod leadership;
mod pending;
mod positions;
mod queues;
mod quotas;
mod regrants;
mod release;
mod reservations;
mod set_requests;
mod sets;
mod table;
mod types;

pub use acquire::GrantToRelease;
pub use capture::CaptureChunk;
pub use commit_times::{CommitMark, CommitTimes};
pub use leadership::ProposalOutcome;
pub use limits::TableLimits;
pub use quotas::Quota;
pub use reservations::{Reservation, ReservationTerms, SetMessage};
pub use table::LockTable;
pub use ticketing_protocol::extension::{Dismissal, MaxHolders, Modes, Position, Reason, Sharing};
pub use types::command::{self, Command, CommandError};
pub use types::held_lock::{
    HELD_LOCK_BYTES_MAX, HELD_SET_BYTES_MAX, HeldLock, HeldLockError, Shape, held_locks,
};
pub use types::key_set::{KEY_SET_BYTES_MAX, KeySet};
pub use types::outputs::{
    Applied, GrantRef, LockReply, Orphan, Outputs, Sharding, key_hash, shard_of,
};
pub use types::owner::{Attempt, ClientId, Owner, Sequence, Waiter};
pub use types::proposals::{ProposalBatch, Proposals};
pub use types::refusal::Refusal;
pub use types::request::{ConnectionId, Operation, Origin, Request, Scope};
pub use types::stats::{GrantView, LockState, LockView, TableStats};
