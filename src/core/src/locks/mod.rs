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
//! table.apply(1, 41, hash, command, Proposer::Own, &mut out);
//! assert!(matches!(out.replies[0], (_, LockReply::Acquired { token: 41, .. })));
//! ```
//!
//! Each directory imports only those below it (`docs/adr/0030-lock-table-parts.md`):
//!
//! | directory | contents |
//! |---|---|
//! | `table` | the operations, which coordinate the parts; start here |
//! | `parts` | the state: holders, wait queues, pending requests, commands in flight |
//! | `rules` | resuming, cancelling and deadlines, as pure functions |
//! | `types` | requests, replies, commands and snapshot records |
//! | `collections` | the timer wheel and the indexes |

mod collections;
pub mod limits;
mod parts;
mod rules;
mod table;
mod types;

pub use limits::TableLimits;
pub use parts::holders::{CaptureChunk, Quota};
pub use rules::cancel::{GrantToRelease, parked_targets};
pub use rules::deadlines::parked_timeout_reply;
pub use table::LockTable;
pub use types::*;

/// Asserts that `check` accepts `state`, and that it reports `invariant` after `corrupt`.
#[cfg(test)]
#[track_caller]
fn assert_violates<T>(mut state: T, check: fn(&T), invariant: &str, corrupt: impl FnOnce(&mut T)) {
    check(&state);
    corrupt(&mut state);
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| check(&state)));
    let panic = result.expect_err(invariant);
    let message = panic.downcast_ref::<&str>().expect("a failed assertion");
    assert!(message.contains(&format!(".{invariant}(")), "{message}");
}
