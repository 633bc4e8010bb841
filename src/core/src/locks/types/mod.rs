//! The lock table's inputs and outputs, and their encodings.

pub mod command;
mod commit_times;
mod held_lock;
mod ids;
mod key_set;
mod outputs;
mod owner;
mod proposals;
mod refusal;
mod reply;
mod request;
mod set_message;
mod sharding;
mod stats;

pub use command::{Command, CommandError};
pub use commit_times::{CommitMark, CommitTimes};
pub use held_lock::{
    HELD_LOCK_BYTES_MAX, HELD_SET_BYTES_MAX, HeldLock, HeldLockError, Shape, held_locks,
};
pub(super) use ids::{HolderId, LockId, PendingId};
pub use ids::{Reservation, SetId};
pub(super) use key_set::OwnedKeySet;
pub use key_set::{KEY_SET_BYTES_MAX, KeySet};
pub use outputs::{Applied, Orphan, Outputs};
pub(super) use owner::{ATTEMPT_BYTES_MAX, CREDENTIAL_BYTES, FRONT};
pub use owner::{Attempt, ClientId, Owner, Sequence, Waiter};
pub use proposals::{ProposalBatch, ProposalOutcome, Proposals, Proposer};
pub use refusal::Refusal;
pub use reply::{GrantRef, LockReply};
pub use request::{Claim, ConnectionId, Operation, Origin, Request, Scope};
pub use set_message::SetMessage;
pub use sharding::{Sharding, key_hash, shard_of};
pub use stats::{GrantView, LockState, LockView, TableStats};
pub use ticketing_protocol::extension::{Dismissal, MaxHolders, Modes, Position, Reason, Sharing};
