//! The replicated commands: the payload of one log entry.
//!
//! Fixed layout, little-endian:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 1 | kind: 1 Grant, 2 Release, 3 Expire, 4 GrantSet, 5 ReleaseSet, 6 ExpireSet |
//! | 1 | 1 | key length, 1 to 128; zero for key sets |
//! | 2 | 2 | Grant: [`MaxHolders::others`]; GrantSet: 1 unless all keys are exclusive; else zero |
//! | 4 | 4 | Grant, GrantSet: lease in milliseconds, 1 to 250,000; else zero |
//! | 8 | 8 | non-zero token (absent in a Grant or GrantSet) |
//! | 8 or 16 | | the key, or the keys of the set (see [`KeySet`]) |
//!
//! A Grant or GrantSet with an owner adds 128 to its kind. Its [`Attempt`] takes 28 bytes at offset
//! 8, before the keys: client ID (16), acquire ID (8) and non-zero attempt number (4). If the
//! acquire ID is 0, the sender (4) follows. A grant to a
//! named credential adds 32, and the credential's non-zero ID (4) precedes the keys. In a
//! GrantSet with 1 at offset 2, the keys are followed by [`MaxHolders::others`] (2) for each key.
//!
//! The encoding is canonical: each command has exactly one encoding. Key bytes are not checked
//! for UTF-8 here; that is done before a key is accepted from a client.

use thiserror::Error;
use ticketing_protocol::limits::MODES_MAX_BYTES;

use super::key_set::{KEY_SET_BYTES_MAX, KeySet};
use super::owner::{
    ATTEMPT_BYTES_MAX, Attempt, CREDENTIAL_BYTES, HAS_ATTEMPT, HAS_CREDENTIAL, encode_grantee,
    split_credential,
};
use crate::locks::limits::{KEY_BYTES_MAX, LEASE_MS_MAX};
use ticketing_protocol::extension::{MaxHolders, Modes};

const KIND_GRANT: u8 = 1;
const KIND_RELEASE: u8 = 2;
const KIND_EXPIRE: u8 = 3;
const KIND_GRANT_SET: u8 = 4;
const KIND_RELEASE_SET: u8 = 5;
const KIND_EXPIRE_SET: u8 = 6;

const HEADER_BYTES: usize = 8;
const TOKEN_BYTES: usize = 8;

/// Shortest payload of a command, in bytes.
pub const COMMAND_BYTES_MIN: usize = HEADER_BYTES + 1;
/// Longest payload of a command, in bytes.
pub const COMMAND_BYTES_MAX: usize =
    HEADER_BYTES + ATTEMPT_BYTES_MAX + CREDENTIAL_BYTES + KEY_SET_BYTES_MAX + MODES_MAX_BYTES;

/// A replicated change of lock state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command<'a> {
    /// Acquire `key`. The fencing token derives from the entry's log index.
    Grant {
        /// The lock's name.
        key: &'a [u8],
        /// How long the grant lasts, in milliseconds.
        lease_ms: u32,
        /// The extended acquire that the grant is for.
        attempt: Option<Attempt>,
        /// The ID of the holder's named credential, or 0.
        credential: u32,
        /// The new holder's limit.
        max_holders: MaxHolders,
    },
    /// Release `key`, only if `token` is the current one.
    Release {
        /// The lock's name.
        key: &'a [u8],
        /// The fencing token of the grant to release.
        token: u64,
    },
    /// Expire the lease of `key`, only if `token` is the current one.
    Expire {
        /// The lock's name.
        key: &'a [u8],
        /// The fencing token of the expired grant.
        token: u64,
    },
    /// Acquire all of `keys`, under one token.
    GrantSet {
        /// The locks' names.
        keys: KeySet<'a>,
        /// How long the grant lasts, in milliseconds.
        lease_ms: u32,
        /// The extended acquire that the grant is for.
        attempt: Option<Attempt>,
        /// The ID of the holder's named credential, or 0.
        credential: u32,
        /// The new holder's limit on each key.
        modes: Modes,
    },
    /// Release each key in `keys` that is currently held with `token`.
    ReleaseSet {
        /// The locks' names.
        keys: KeySet<'a>,
        /// The fencing token of the grant to release.
        token: u64,
    },
    /// Expire each key in `keys` that is currently held with `token`.
    ExpireSet {
        /// The locks' names.
        keys: KeySet<'a>,
        /// The fencing token of the expired grant.
        token: u64,
    },
}

/// Why a payload is not a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum CommandError {
    /// The payload length does not match its header.
    #[error("command has {actual} bytes, expected {expected}")]
    Length {
        /// The length implied by the header, or the header size if the header is incomplete.
        expected: usize,
        /// The payload length.
        actual: usize,
    },
    /// The command kind is unknown to this version.
    #[error("unknown command kind {0}: written by a newer version?")]
    Kind(u8),
    /// The key is empty or too long.
    #[error("command has a key of {0} bytes, expected 1 to 128")]
    KeyLength(usize),
    /// The lease is zero or too long.
    #[error("command has a lease of {0} ms, expected 1 to 250,000")]
    Lease(u32),
    /// A Release or Expire carries token 0.
    #[error("token 0 in a command")]
    ZeroToken,
    /// The key set is malformed.
    #[error("command has an invalid key set: expected 2 to 16 ascending keys of 1 to 128 bytes")]
    KeySet,
    /// The owner or the credential is truncated, or its attempt number or ID is 0.
    #[error("command has an invalid owner")]
    Owner,
    /// A field that this kind of command does not use is not zero.
    #[error("command has a non-zero reserved field")]
    Reserved,
}

impl<'a> Command<'a> {
    /// The command's key, or the first key of its key set.
    pub fn key(&self) -> &'a [u8] {
        match *self {
            Command::Grant { key, .. }
            | Command::Release { key, .. }
            | Command::Expire { key, .. } => key,
            Command::GrantSet { keys, .. }
            | Command::ReleaseSet { keys, .. }
            | Command::ExpireSet { keys, .. } => keys.first(),
        }
    }

    /// The command's key set; `None` for single-key commands.
    pub fn keys(&self) -> Option<KeySet<'a>> {
        match *self {
            Command::GrantSet { keys, .. }
            | Command::ReleaseSet { keys, .. }
            | Command::ExpireSet { keys, .. } => Some(keys),
            Command::Grant { .. } | Command::Release { .. } | Command::Expire { .. } => None,
        }
    }

    /// The attempt of a Grant or GrantSet that has an owner.
    pub fn attempt(&self) -> Option<Attempt> {
        match *self {
            Command::Grant { attempt, .. } | Command::GrantSet { attempt, .. } => attempt,
            _ => None,
        }
    }

    /// The ID of the named credential that a grant is for, or 0.
    pub fn credential(&self) -> u32 {
        match *self {
            Command::Grant { credential, .. } | Command::GrantSet { credential, .. } => credential,
            _ => 0,
        }
    }

    /// The limit on each key of a grant. Empty for other commands.
    pub fn modes(&self) -> &[MaxHolders] {
        match self {
            Command::Grant { max_holders, .. } => std::slice::from_ref(max_holders),
            Command::GrantSet { keys, modes, .. } => &modes.0[..keys.len()],
            _ => &[],
        }
    }

    /// Returns the header's mode field, and the modes that follow the keys.
    fn mode_fields(&self) -> (u16, &[MaxHolders]) {
        match self.modes() {
            [mode] => (mode.others(), &[]),
            modes if modes.iter().all(|mode| mode.is_exclusive()) => (0, &[]),
            modes => (1, modes),
        }
    }

    /// Returns `(kind, lease_ms, token)` as encoded.
    fn fields(&self) -> (u8, u32, Option<u64>) {
        match *self {
            Command::Grant { lease_ms, .. } => (KIND_GRANT, lease_ms, None),
            Command::Release { token, .. } => (KIND_RELEASE, 0, Some(token)),
            Command::Expire { token, .. } => (KIND_EXPIRE, 0, Some(token)),
            Command::GrantSet { lease_ms, .. } => (KIND_GRANT_SET, lease_ms, None),
            Command::ReleaseSet { token, .. } => (KIND_RELEASE_SET, 0, Some(token)),
            Command::ExpireSet { token, .. } => (KIND_EXPIRE_SET, 0, Some(token)),
        }
    }

    /// The variable-length part: the key or the encoded key set.
    fn tail(&self) -> &'a [u8] {
        match self.keys() {
            Some(keys) => keys.as_bytes(),
            None => self.key(),
        }
    }

    /// Appends the payload to `out`.
    ///
    /// # Panics
    /// If the key, lease or token is out of range. An undecodable entry must never reach the log.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (kind, lease_ms, token) = self.fields();
        let tail = self.tail();
        let key_len = match self.keys() {
            Some(_) => 0,
            None => {
                assert!(
                    (1..=KEY_BYTES_MAX).contains(&tail.len()),
                    "key length out of bounds in a command"
                );
                tail.len() as u8
            }
        };
        assert!(token != Some(0), "token 0 in a command");
        assert!(
            token.is_some() || (1..=LEASE_MS_MAX).contains(&lease_ms),
            "lease out of bounds in a command"
        );

        let start = out.len();
        let (mode, modes) = self.mode_fields();
        let [mode_0, mode_1] = mode.to_le_bytes();
        out.extend_from_slice(&[kind, key_len, mode_0, mode_1]);
        out.extend_from_slice(&lease_ms.to_le_bytes());
        if let Some(token) = token {
            out.extend_from_slice(&token.to_le_bytes());
        }
        out[start] |= encode_grantee(self.attempt(), self.credential(), out);
        out.extend_from_slice(tail);
        for mode in modes {
            out.extend_from_slice(&mode.others().to_le_bytes());
        }
    }

    /// Decodes a payload. Never panics.
    ///
    /// # Errors
    /// The payload is not a canonical encoding of a command.
    pub fn decode(payload: &'a [u8]) -> Result<Command<'a>, CommandError> {
        let Some((header, rest)) = payload.split_first_chunk::<HEADER_BYTES>() else {
            return Err(CommandError::Length {
                expected: HEADER_BYTES,
                actual: payload.len(),
            });
        };
        let [tag, key_len, mode_0, mode_1, lease @ ..] = *header;
        let mode = u16::from_le_bytes([mode_0, mode_1]);
        let kind = tag & !(HAS_ATTEMPT | HAS_CREDENTIAL);
        let lease_ms = u32::from_le_bytes(lease);
        let grants = matches!(kind, KIND_GRANT | KIND_GRANT_SET);
        let is_set = matches!(kind, KIND_GRANT_SET..=KIND_EXPIRE_SET);
        let token_bytes = match tag {
            _ if grants => 0,
            KIND_RELEASE | KIND_EXPIRE | KIND_RELEASE_SET | KIND_EXPIRE_SET => TOKEN_BYTES,
            other => return Err(CommandError::Kind(other)),
        };
        let Some((token, tail)) = rest.split_at_checked(token_bytes) else {
            return Err(CommandError::Length {
                expected: HEADER_BYTES + token_bytes,
                actual: payload.len(),
            });
        };
        let (attempt, tail) = Attempt::split(tag, tail).ok_or(CommandError::Owner)?;
        let (credential, tail) = split_credential(tag, tail).ok_or(CommandError::Owner)?;
        let (set, tail_len) = if is_set {
            let (keys, _) = KeySet::split(tail).ok_or(CommandError::KeySet)?;
            (Some(keys), keys.as_bytes().len())
        } else {
            let key_len = usize::from(key_len);
            if !(1..=KEY_BYTES_MAX).contains(&key_len) {
                return Err(CommandError::KeyLength(key_len));
            }
            (None, key_len)
        };
        let modes_len = set
            .filter(|_| grants && mode == 1)
            .map_or(0, |keys| 2 * keys.len());
        let expected = payload.len() - tail.len() + tail_len + modes_len;
        if payload.len() != expected {
            return Err(CommandError::Length {
                expected,
                actual: payload.len(),
            });
        }
        let (key, modes) = tail.split_at(tail_len);
        let is_mode_unused = mode != 0 && kind != KIND_GRANT && modes.iter().all(|&byte| byte == 0);
        if is_mode_unused || (is_set && key_len != 0) {
            return Err(CommandError::Reserved);
        }
        if grants {
            if !(1..=LEASE_MS_MAX).contains(&lease_ms) {
                return Err(CommandError::Lease(lease_ms));
            }
            return Ok(match set {
                Some(keys) => Command::GrantSet {
                    keys,
                    lease_ms,
                    attempt,
                    credential,
                    modes: decode_modes(modes),
                },
                None => Command::Grant {
                    key,
                    lease_ms,
                    attempt,
                    credential,
                    max_holders: MaxHolders::from_others(mode),
                },
            });
        }
        if lease_ms != 0 {
            return Err(CommandError::Reserved);
        }
        let token = token
            .first_chunk::<TOKEN_BYTES>()
            .map_or(0, |token| u64::from_le_bytes(*token));
        if token == 0 {
            return Err(CommandError::ZeroToken);
        }
        Ok(match (set, kind) {
            (Some(keys), KIND_RELEASE_SET) => Command::ReleaseSet { keys, token },
            (Some(keys), _) => Command::ExpireSet { keys, token },
            (None, KIND_RELEASE) => Command::Release { key, token },
            (None, _) => Command::Expire { key, token },
        })
    }
}

/// Decodes [`MaxHolders::others`] for each key of a set.
pub(crate) fn decode_modes(bytes: &[u8]) -> Modes {
    let others = bytes.as_chunks().0.iter();
    others
        .map(|it| MaxHolders::from_others(u16::from_le_bytes(*it)))
        .collect()
}
