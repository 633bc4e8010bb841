//! The snapshot encoding of a held lock.
//!
//! Little-endian, concatenated without padding:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 8 | non-zero token |
//! | 8 | 3 | lease in milliseconds, at most 250,000 |
//! | 11 | 1 | shape: 0 single lock, 1 member of a key set, 2 key set |
//! | 12 | 4 | milliseconds from the capture until the lease may be expired |
//! | 16 | 1 | key length, 1 to 128; for a key set, the number of keys |
//! | 17 | key length | the key; for a key set, length-prefixed keys (see [`KeySet`]) and their modes |
//!
//! A lock with an owner adds 128 to its shape. Its [`Attempt`] takes 28 bytes at offset 16, encoded
//! as in a command. So does a named credential, which adds 32. A holder that is not exclusive adds 64,
//! and [`MaxHolders::others`] takes 2 bytes before the key length. A key has one record per holder.
//!
//! Each member of a key set is written by the shard that owns it. The owner of the first key also
//! writes a record for the set, which carries the lease.
//!
//! The remaining time includes the drift allowance and grace period, so it can slightly exceed the
//! lease.

use thiserror::Error;
use ticketing_protocol::limits::MODES_MAX_BYTES;

use super::command::decode_modes;
use super::key_set::{KEY_SET_BYTES_MAX, KeySet};
use super::owner::{
    ATTEMPT_BYTES_MAX, Attempt, CREDENTIAL_BYTES, HAS_ATTEMPT, HAS_CREDENTIAL, encode_grantee,
    split_credential,
};
use crate::locks::limits::{KEY_BYTES_MAX, LEASE_MS_MAX, padded_lease_ms};
use ticketing_protocol::extension::{MaxHolders, Modes};

const HEADER_BYTES: usize = 16;
const SHAPE_LOCK: u8 = 0;
const SHAPE_SET_MEMBER: u8 = 1;
const SHAPE_SET: u8 = 2;
const HAS_MODE: u8 = 0x40;
const MODE_BYTES: usize = 2;

/// Longest encoding of one held lock, in bytes.
pub const HELD_LOCK_BYTES_MAX: usize =
    HEADER_BYTES + ATTEMPT_BYTES_MAX + CREDENTIAL_BYTES + MODE_BYTES + 1 + KEY_BYTES_MAX;
/// Longest encoding of one held set, in bytes.
pub const HELD_SET_BYTES_MAX: usize =
    HEADER_BYTES + ATTEMPT_BYTES_MAX + CREDENTIAL_BYTES + KEY_SET_BYTES_MAX + MODES_MAX_BYTES;

/// The kind of a snapshot record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shape<'a> {
    /// A single lock.
    Lock,
    /// A lock that was granted as part of a set.
    SetMember,
    /// A key set. Its members have separate records.
    Set(KeySet<'a>, Modes),
}

/// A held lock or key set in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HeldLock<'a> {
    /// The lock's key, or the first key of a key set.
    pub key: &'a [u8],
    /// The kind of record.
    pub shape: Shape<'a>,
    /// The fencing token of the grant.
    pub token: u64,
    /// The lease as it was granted, in milliseconds.
    pub lease_ms: u32,
    /// The time left until the leader may expire this lock, in milliseconds.
    pub left_ms: u32,
    /// The holder, if it used an extended acquire.
    pub attempt: Option<Attempt>,
    /// The ID of the holder's named credential, or 0.
    pub credential: u32,
    /// The holder's limit. Exclusive in the record of a key set.
    pub max_holders: MaxHolders,
}

/// An error from decoding a [`HeldLock`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum HeldLockError {
    /// The input ends within the record.
    #[error("held lock is truncated")]
    Truncated,
    /// The token is zero.
    #[error("held lock has fencing token 0, which is never valid")]
    ZeroToken,
    /// The key is empty or too long.
    #[error("held lock has a key of {0} bytes, expected 1 to 128")]
    KeyLength(usize),
    /// The record's type tag (single lock, key set, and so on) is unknown to this version.
    #[error("unknown shape {0} of a held lock: written by a newer version?")]
    Shape(u8),
    /// The key set is malformed.
    #[error("held lock has an invalid key set: expected 2 to 16 ascending keys of 1 to 128 bytes")]
    KeySet,
    /// The owner or the credential is truncated, or its attempt number or ID is 0.
    #[error("held lock has an invalid owner")]
    Owner,
    /// The mode is truncated, or is present where it must be omitted.
    #[error("held lock has an invalid mode")]
    Mode,
    /// The lease is too long.
    #[error("held lock has a lease of {0} ms, expected at most 250,000")]
    Lease(u32),
    /// The remaining time exceeds the lease.
    #[error("held lock has {left_ms} ms left of a {lease_ms} ms lease")]
    Left {
        /// The granted lease.
        lease_ms: u32,
        /// The recorded remaining time.
        left_ms: u32,
    },
}

impl<'a> HeldLock<'a> {
    /// Appends the lock to `out`.
    ///
    /// # Panics
    /// If a field is out of range. An unloadable snapshot must never be written.
    pub fn encode(&self, out: &mut Vec<u8>) {
        if let Err(error) = self.check() {
            panic!("cannot encode an invalid lock: {error}");
        }
        out.extend_from_slice(&self.token.to_le_bytes());
        let shape = match self.shape {
            Shape::Lock => SHAPE_LOCK,
            Shape::SetMember => SHAPE_SET_MEMBER,
            Shape::Set(..) => SHAPE_SET,
        };
        let has_mode = !self.max_holders.is_exclusive();
        let shape = if has_mode { shape | HAS_MODE } else { shape };
        // Store the lease in three bytes; even the maximum lease leaves the fourth byte zero.
        let [e0, e1, e2, _] = self.lease_ms.to_le_bytes();
        out.extend_from_slice(&[e0, e1, e2, shape]);
        let tag_at = out.len() - 1;
        out.extend_from_slice(&self.left_ms.to_le_bytes());
        out[tag_at] |= encode_grantee(self.attempt, self.credential, out);
        if has_mode {
            out.extend_from_slice(&self.max_holders.others().to_le_bytes());
        }
        match self.shape {
            Shape::Set(keys, modes) => {
                out.extend_from_slice(keys.as_bytes());
                out.extend(
                    modes.0[..keys.len()]
                        .iter()
                        .flat_map(|it| it.others().to_le_bytes()),
                );
            }
            Shape::Lock | Shape::SetMember => {
                out.push(self.key.len() as u8);
                out.extend_from_slice(self.key);
            }
        }
    }

    /// Decodes the first record of `bytes` and returns it with the remaining bytes. Never panics.
    ///
    /// # Errors
    /// The record is truncated or a field is out of range.
    pub fn decode(bytes: &'a [u8]) -> Result<(Self, &'a [u8]), HeldLockError> {
        let Some((header, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
            return Err(HeldLockError::Truncated);
        };
        let [t0, t1, t2, t3, t4, t5, t6, t7, lease @ .., l0, l1, l2, l3] = *header;
        let [e0, e1, e2, tag] = lease;
        let shape = tag & !(HAS_ATTEMPT | HAS_CREDENTIAL | HAS_MODE);
        let (attempt, rest) = Attempt::split(tag, rest).ok_or(HeldLockError::Owner)?;
        let (credential, rest) = split_credential(tag, rest).ok_or(HeldLockError::Owner)?;
        let (others, rest) = match rest.split_first_chunk() {
            _ if tag & HAS_MODE == 0 => (0, rest),
            None | Some(([0, 0], _)) => return Err(HeldLockError::Mode),
            Some((others, rest)) => (u16::from_le_bytes(*others), rest),
        };
        let (shape, key, rest) = match shape {
            SHAPE_SET => {
                let (keys, rest) = KeySet::split(rest).ok_or(HeldLockError::KeySet)?;
                let (modes, rest) = rest
                    .split_at_checked(MODE_BYTES * keys.len())
                    .ok_or(HeldLockError::Truncated)?;
                (Shape::Set(keys, decode_modes(modes)), keys.first(), rest)
            }
            SHAPE_LOCK | SHAPE_SET_MEMBER => {
                let Some((key_len, rest)) = rest.split_first() else {
                    return Err(HeldLockError::Truncated);
                };
                let Some((key, rest)) = rest.split_at_checked(usize::from(*key_len)) else {
                    return Err(HeldLockError::Truncated);
                };
                let shape = match shape {
                    SHAPE_SET_MEMBER => Shape::SetMember,
                    _ => Shape::Lock,
                };
                (shape, key, rest)
            }
            _ => return Err(HeldLockError::Shape(tag)),
        };
        let lock = Self {
            key,
            shape,
            token: u64::from_le_bytes([t0, t1, t2, t3, t4, t5, t6, t7]),
            lease_ms: u32::from_le_bytes([e0, e1, e2, 0]),
            left_ms: u32::from_le_bytes([l0, l1, l2, l3]),
            attempt,
            credential,
            max_holders: MaxHolders::from_others(others),
        };
        lock.check()?;
        Ok((lock, rest))
    }

    fn check(&self) -> Result<(), HeldLockError> {
        let Self {
            lease_ms, left_ms, ..
        } = *self;
        if !(1..=KEY_BYTES_MAX).contains(&self.key.len()) {
            return Err(HeldLockError::KeyLength(self.key.len()));
        }
        if matches!(self.shape, Shape::Set(..)) && !self.max_holders.is_exclusive() {
            return Err(HeldLockError::Mode);
        }
        if self.token == 0 {
            return Err(HeldLockError::ZeroToken);
        }
        if lease_ms > LEASE_MS_MAX {
            return Err(HeldLockError::Lease(lease_ms));
        }
        if u64::from(left_ms) > padded_lease_ms(lease_ms) {
            return Err(HeldLockError::Left { lease_ms, left_ms });
        }
        Ok(())
    }
}

/// Iterates over the locks in a snapshot chunk, stopping after the first error.
pub fn held_locks(chunk: &[u8]) -> impl Iterator<Item = Result<HeldLock<'_>, HeldLockError>> {
    let mut rest = chunk;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        match HeldLock::decode(rest) {
            Ok((lock, after)) => {
                rest = after;
                Some(Ok(lock))
            }
            Err(error) => {
                rest = &[];
                Some(Err(error))
            }
        }
    })
}
