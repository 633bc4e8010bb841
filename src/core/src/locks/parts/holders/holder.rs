//! One hold of a key or key set, from the moment that the leader chooses it until its removal is applied.

use xxhash_rust::xxh3::xxh3_128;

use crate::locks::collections::TimerNode;
use crate::locks::limits::{KEY_BYTES_MAX, padded_lease_ms};
use crate::locks::types::{
    ATTEMPT_BYTES_MAX, Attempt, CREDENTIAL_BYTES, Claim, LockId, MaxHolders, Owner, Reservation,
    SetId,
};

/// The object of a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Key(LockId),
    /// One key of a key set.
    Member(LockId),
    /// A whole key set, by the index of its keys.
    Set(u32),
}

impl Target {
    pub fn lock(self) -> Option<LockId> {
        match self {
            Self::Key(lock) | Self::Member(lock) => Some(lock),
            Self::Set(_) => None,
        }
    }
}

/// The command that ends a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    Release,
    Expire,
}

/// A holder's life cycle. Only `Held` and `Removing` are part of the replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Set aside for a key set.
    ///
    /// The fields are those of [`Reservation`], spelled out so that the tag fits in their padding.
    Reserved {
        home: u16,
        set: SetId,
        key_index: u8,
    },
    /// The Grant is in flight.
    Granting,
    Held,
    /// Held, and this table, or the home shard of the holder's key set, has proposed the removal.
    Removing(Removal),
    /// No longer held, but this table's removal is not complete: another leader's entry came first, or
    /// other shards have yet to free the keys of the set.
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
pub struct Holder {
    pub target: Target,
    pub stage: Stage,
    pub grant: Grant,
    /// When the lease began. Negative if that was before the process started.
    pub granted_ms: i64,
    pub(super) lease_timer: TimerNode,
    /// The latest snapshot that began before the grant, and so must skip this holder.
    pub(super) epoch: u32,
}

/// The replicated state of one holder.
#[derive(Clone, Copy, Debug, Default)]
pub struct Grant {
    /// The fencing token, or 0 before the grant is applied.
    pub token: u64,
    pub lease_ms: u32,
    /// `None` for a version 3 acquire.
    pub attempt: Option<Attempt>,
    /// The ID of the named credential, or 0.
    pub credential: u32,
    pub max_holders: MaxHolders,
}

impl Holder {
    pub(super) fn new(target: Target, stage: Stage, grant: Grant) -> Self {
        Self {
            target,
            stage,
            grant,
            granted_ms: 0,
            lease_timer: TimerNode::idle(),
            epoch: 0,
        }
    }

    pub fn owner(&self) -> Option<Owner> {
        self.grant.attempt.map(|attempt| attempt.owner)
    }

    /// The earliest time at which the lease may be expired.
    pub fn lease_end_ms(&self) -> u64 {
        padded_lease_ms(self.grant.lease_ms).saturating_add_signed(self.granted_ms)
    }

    /// Whether the applied state includes this holder.
    pub fn is_held(&self) -> bool {
        matches!(self.stage, Stage::Held | Stage::Removing(_))
    }

    /// Whether this will be a holder once everything in flight is applied.
    pub fn is_active(&self) -> bool {
        !matches!(self.stage, Stage::Removing(_) | Stage::Removed(_))
    }
}

impl From<&Claim> for Grant {
    fn from(claim: &Claim) -> Self {
        Self {
            token: 0,
            lease_ms: claim.lease_ms,
            attempt: claim.attempt,
            credential: claim.credential,
            max_holders: claim.max_holders,
        }
    }
}

impl Grant {
    /// The holder's contribution to the state hash.
    pub fn hash(&self, key: &[u8]) -> u128 {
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
