//! The messages that coordinate a key set across shards (`docs/adr/0012-key-sets.md`).

use ticketing_protocol::extension::{Dismissal, Position};

use super::ids::Reservation;
use super::owner::Owner;
use super::reply::LockReply;
use super::request::Claim;

/// A message between two lock tables of one node. The *home shard*, which owns the set's first key, sends
/// the first five to the shard of one key. The others are sent to the home shard.
///
/// `Removing` and `Reserved` lead to a grant on another shard, so they must not overtake the sender's earlier
/// proposals on their way to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetMessage {
    /// Queue the set for the key, and set the key aside when its turn comes.
    Reserve {
        reservation: Reservation,
        key: Box<[u8]>,
        claim: Claim,
    },
    /// Undo a `Reserve`. The key's holders are indexed by `owner`.
    Withdraw {
        reservation: Reservation,
        key: Box<[u8]>,
        owner: Option<Owner>,
    },
    /// Check whether the key is held with `token`. If it is, carry out the `dismissal`.
    Check {
        reservation: Reservation,
        key: Box<[u8]>,
        token: u64,
        dismissal: Option<Dismissal>,
    },
    /// Send `Queued` again, if the set still waits for the key.
    Locate(Reservation),
    /// The removal of the set with `token` was proposed in `term`, so the key can go to its next waiter. This
    /// message may be dropped: applying the removal has the same effect, one commit later.
    Removing {
        term: u64,
        key_hash: u64,
        token: u64,
    },
    /// A set that has an owner waits for the key, at this position.
    Queued(Reservation, Position),
    /// The key is set aside.
    Reserved(Reservation),
    /// The set cannot have the key, and its client gets this reply.
    Refused(Reservation, LockReply),
    /// The reply to `Check`: whether the token is current.
    Checked(Reservation, bool),
    /// The sender has applied the command in the log entry with `entry_token`. `is_rejected` if that was a
    /// GrantSet which broke the holder rule on one of the sender's keys.
    Applied { entry_token: u64, is_rejected: bool },
}
