//! One hold of a key, from the moment that the leader chooses it until its removal is applied.

use xxhash_rust::xxh3::xxh3_128;

use super::MaxHolders;
use super::collections::wheel::TimerNode;
use super::limits::KEY_BYTES_MAX;
use super::reservations::Reservation;
use super::types::owner::{ATTEMPT_BYTES_MAX, Attempt, CREDENTIAL_BYTES, Owner};

/// The command that ends a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    Release,
    Expire,
}

/// A holder's life cycle. Only `Held` and `Removing` are part of the replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Set aside for a key set.
    ///
    /// The fields are those of [`Reservation`], spelled out so that the tag fits in their padding.
    Reserved {
        home: u16,
        set: u32,
        key_index: u8,
    },
    /// The Grant is in flight.
    Granting,
    Held,
    /// Held, and this table has proposed the removal.
    Removing(Removal),
    /// Removed by another leader's entry, while this table's own removal is still in flight.
    Removed(Removal),
}

impl From<Reservation> for Stage {
    fn from(it: Reservation) -> Self {
        Self::Reserved {
            home: it.home,
            set: it.set,
            key_index: it.key_index,
        }
    }
}

#[derive(Debug)]
pub(super) struct Holder {
    pub(super) lock: u32,
    /// Indexed, so it changes only through `Locks::set_stage`.
    pub(super) stage: Stage,
    pub(super) max_holders: MaxHolders,
    /// The fencing token, or 0 before the grant is applied.
    pub(super) token: u64,
    /// `None` for a version 3 acquire.
    pub(super) attempt: Option<Attempt>,
    /// The ID of the named credential, or 0. The holder counts toward its quota while it is active.
    pub(super) credential: u32,
    /// The request that waits for the command in flight, or `NIL`.
    pub(super) request: u32,
    /// When the lease began. Negative if that was before the process started.
    pub(super) granted_ms: i64,
    /// Disarmed while a Release or Expire is in flight.
    pub(super) lease_timer: TimerNode,
    pub(super) lease_ms: u32,
    /// If so, the key set has the lease timer.
    pub(super) is_set_member: bool,
    /// The latest snapshot that began before the grant, and so must skip this holder.
    pub(super) epoch: u32,
}

impl Holder {
    pub(super) fn owner(&self) -> Option<Owner> {
        self.attempt.map(|attempt| attempt.owner)
    }

    /// Whether the applied state includes this holder.
    pub(super) fn is_held(&self) -> bool {
        matches!(self.stage, Stage::Held | Stage::Removing(_))
    }

    /// Whether this will be a holder once everything in flight is applied.
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.stage, Stage::Removing(_) | Stage::Removed(_))
    }

    pub(super) fn reservation(&self) -> Option<Reservation> {
        match self.stage {
            Stage::Reserved {
                home,
                set,
                key_index,
            } => Some(Reservation {
                home,
                set,
                key_index,
            }),
            _ => None,
        }
    }

    /// The holder's contribution to the state hash.
    pub(super) fn hash(&self, key: &[u8]) -> u128 {
        let (mut bytes, mut end) = (
            [0; KEY_BYTES_MAX + 8 + 4 + ATTEMPT_BYTES_MAX + CREDENTIAL_BYTES + 2],
            0,
        );
        let mut put = |field: &[u8]| {
            bytes[end..end + field.len()].copy_from_slice(field);
            end += field.len();
        };
        put(key);
        put(&self.token.to_le_bytes());
        put(&self.lease_ms.to_le_bytes());
        if let Some(attempt) = self.attempt {
            put(&attempt.to_bytes()[..attempt.encoded_len()]);
        }
        if self.credential != 0 {
            put(&self.credential.to_le_bytes());
        }
        if !self.max_holders.is_exclusive() {
            put(&self.max_holders.others().to_le_bytes());
        }
        xxh3_128(&bytes[..end])
    }
}
