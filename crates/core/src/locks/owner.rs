//! Owners and attempts, which identify an acquire across connections and leaders.

use std::fmt;
use std::num::NonZeroU32;

pub use ticketing_protocol::extension::{ClientId, Sequence};

use crate::bug;

/// Length of an encoded [`Attempt`]: client ID, acquire ID and attempt number.
pub(super) const ATTEMPT_BYTES: usize = 16 + 8 + 4;
/// Set in a command's kind or a snapshot record's shape if an [`Attempt`] follows the header.
pub(super) const HAS_ATTEMPT: u8 = 0x80;
/// Set in the same bytes if the ID of a named credential follows the header and the attempt.
pub(super) const HAS_CREDENTIAL: u8 = 0x20;
pub(super) const CREDENTIAL_BYTES: usize = 4;

/// Decodes the credential ID at the start of `bytes`, and returns it with the remaining bytes. It is 0
/// unless `tag` announces one. Returns `None` if it is truncated, or announced but 0.
pub(super) fn split_credential(tag: u8, bytes: &[u8]) -> Option<(u32, &[u8])> {
    if tag & HAS_CREDENTIAL == 0 {
        return Some((0, bytes));
    }
    let (id, rest) = bytes.split_first_chunk()?;
    Some((NonZeroU32::new(u32::from_le_bytes(*id))?.get(), rest))
}

/// Appends a grant's attempt and credential ID, and returns the bits that announce them.
pub(super) fn encode_grantee(attempt: Option<Attempt>, credential: u32, out: &mut Vec<u8>) -> u8 {
    let mut tag = 0;
    if let Some(attempt) = attempt {
        out.extend_from_slice(&attempt.to_bytes());
        tag |= HAS_ATTEMPT;
    }
    if credential != 0 {
        out.extend_from_slice(&credential.to_le_bytes());
        tag |= HAS_CREDENTIAL;
    }
    tag
}

/// Identifies one acquire call of one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner {
    /// The ID from the client's Hello.
    pub client: ClientId,
    /// Never reused by the client.
    pub acquire_id: u64,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.client, self.acquire_id)
    }
}

/// One send of an acquire. By sending it, the client gives up the grants of all lower attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attempt {
    /// The acquire.
    pub owner: Owner,
    /// Starts at 1 and rises with every send.
    pub number: NonZeroU32,
}

impl Attempt {
    /// Whether the acquire was sent before.
    pub fn is_resume(self) -> bool {
        self.number.get() > 1
    }

    /// Whether this attempt may replace `known`, an attempt of the same owner.
    pub(super) fn supersedes(self, known: Self) -> bool {
        self.number > known.number || bug::IgnoresAttempts.injected()
    }

    pub(super) fn to_bytes(self) -> [u8; ATTEMPT_BYTES] {
        let mut bytes = [0; ATTEMPT_BYTES];
        bytes[..16].copy_from_slice(&self.owner.client.0);
        bytes[16..24].copy_from_slice(&self.owner.acquire_id.to_le_bytes());
        bytes[24..].copy_from_slice(&self.number.get().to_le_bytes());
        bytes
    }

    /// Decodes the attempt at the start of `bytes`, if `tag` announces one, and returns it with the
    /// remaining bytes. Returns `None` if it is truncated or its number is 0.
    pub(super) fn split(tag: u8, bytes: &[u8]) -> Option<(Option<Self>, &[u8])> {
        if tag & HAS_ATTEMPT == 0 {
            return Some((None, bytes));
        }
        let (client, rest) = bytes.split_first_chunk()?;
        let (acquire_id, rest) = rest.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let owner = Owner {
            client: ClientId(*client),
            acquire_id: u64::from_le_bytes(*acquire_id),
        };
        let number = NonZeroU32::new(u32::from_le_bytes(*number))?;
        Some((Some(Self { owner, number }), rest))
    }
}

/// An acquire's identity and its maximum time in the wait queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiter {
    /// A version 3 acquire.
    Anonymous {
        /// The wait, in seconds.
        wait_s: u8,
    },
    /// An extended acquire.
    Owned {
        /// The owner and attempt number.
        attempt: Attempt,
        /// The sequence number that an earlier attempt was given.
        sequence: Option<Sequence>,
        /// The wait, in milliseconds; at most 255,000.
        wait_ms: u32,
    },
}

impl From<u8> for Waiter {
    fn from(wait_s: u8) -> Self {
        Self::Anonymous { wait_s }
    }
}

impl Waiter {
    /// The attempt of an extended acquire.
    pub fn attempt(self) -> Option<Attempt> {
        match self {
            Self::Anonymous { .. } => None,
            Self::Owned { attempt, .. } => Some(attempt),
        }
    }

    /// The sequence number that the acquire presents.
    pub fn sequence(self) -> Option<Sequence> {
        match self {
            Self::Anonymous { .. } => None,
            Self::Owned { sequence, .. } => sequence,
        }
    }

    /// Whether the acquire was sent before.
    pub fn is_resume(self) -> bool {
        self.attempt().is_some_and(Attempt::is_resume)
    }

    /// Whether the wait is 0.
    pub fn tries_once(self) -> bool {
        matches!(
            self,
            Self::Anonymous { wait_s: 0 } | Self::Owned { wait_ms: 0, .. }
        )
    }
}
