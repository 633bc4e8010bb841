//! Owners and attempts, which identify an acquire across connections and leaders.

use std::fmt;
use std::num::NonZeroU32;

pub use ticketing_protocol::extension::{ClientId, Sequence};

use ticketing_protocol::limits::RESEND_BITS;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::bug;

/// The longest encoded [`Attempt`]: client ID, acquire ID, attempt number and, if named, sender.
pub(crate) const ATTEMPT_BYTES_MAX: usize = 16 + 8 + 4 + SENDER_BYTES;
const SENDER_BYTES: usize = 4;
/// Set in a command's kind or a snapshot record's shape if an [`Attempt`] follows the header.
pub(crate) const HAS_ATTEMPT: u8 = 0x80;
/// Set in the same bytes if the ID of a named credential follows the header and the attempt.
pub(crate) const HAS_CREDENTIAL: u8 = 0x20;
pub(crate) const CREDENTIAL_BYTES: usize = 4;

/// Decodes the credential ID at the start of `bytes`, and returns it with the remaining bytes. It is 0
/// unless `tag` announces one. Returns `None` if it is truncated, or announced but 0.
pub(crate) fn split_credential(tag: u8, bytes: &[u8]) -> Option<(u32, &[u8])> {
    if tag & HAS_CREDENTIAL == 0 {
        return Some((0, bytes));
    }
    let (id, rest) = bytes.split_first_chunk()?;
    Some((NonZeroU32::new(u32::from_le_bytes(*id))?.get(), rest))
}

/// Appends a grant's attempt and credential ID, and returns the bits that announce them.
pub(crate) fn encode_grantee(attempt: Option<Attempt>, credential: u32, out: &mut Vec<u8>) -> u8 {
    let mut tag = 0;
    if let Some(attempt) = attempt {
        out.extend_from_slice(&attempt.to_bytes()[..attempt.encoded_len()]);
        tag |= HAS_ATTEMPT;
    }
    if credential != 0 {
        out.extend_from_slice(&credential.to_le_bytes());
        tag |= HAS_CREDENTIAL;
    }
    tag
}

/// Sorts before every real sequence number. A resume gets it if an earlier attempt was granted.
pub const FRONT: Sequence = Sequence {
    term: 0,
    arrival: 0,
};

/// Identifies one acquire call of one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner {
    /// The ID from the client's Hello, or the name of a named acquire.
    pub client: ClientId,
    /// Never reused by the client. 0 for a named acquire.
    pub acquire_id: u64,
}

impl Owner {
    /// Whether `client` is the name of an acquire, and so matches no connection.
    pub fn is_named(self) -> bool {
        self.acquire_id == 0
    }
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
    /// Identifies the call that sent a named acquire. Otherwise 0.
    pub sender: u32,
}

impl Attempt {
    /// An attempt of the acquire that `sender` knows as `name`, or else of `sender`'s own acquire.
    pub fn new(sender: Owner, number: NonZeroU32, name: Option<ClientId>) -> Self {
        let (owner, sender) = match name {
            None => (sender, 0),
            Some(client) => (
                Owner {
                    client,
                    acquire_id: 0,
                },
                xxh3_64_with_seed(&sender.client.0, sender.acquire_id) as u32,
            ),
        };
        Self {
            owner,
            number,
            sender,
        }
    }

    /// Whether any client with the same credential can resume the acquire.
    pub fn is_named(self) -> bool {
        self.owner.is_named()
    }

    /// Whether the acquire was sent before.
    pub fn is_resume(self) -> bool {
        self.number.get() > 1
    }

    /// Whether this attempt may replace `known`, an attempt of the same owner.
    ///
    /// Two senders may have copies of one request of their caller. Neither may displace the other by
    /// resending it, so between senders only the caller's part of the number counts.
    pub(crate) fn supersedes(self, known: Self) -> bool {
        let ignored_bits = if self.sender == known.sender || bug::IgnoresSender.injected() {
            0
        } else {
            RESEND_BITS
        };
        self.number.get() >> ignored_bits > known.number.get() >> ignored_bits
            || bug::IgnoresAttempts.injected()
    }

    pub(crate) fn encoded_len(self) -> usize {
        ATTEMPT_BYTES_MAX - usize::from(!self.is_named()) * SENDER_BYTES
    }

    /// The encoding, padded with zeros.
    pub(crate) fn to_bytes(self) -> [u8; ATTEMPT_BYTES_MAX] {
        let mut bytes = [0; ATTEMPT_BYTES_MAX];
        bytes[..16].copy_from_slice(&self.owner.client.0);
        bytes[16..24].copy_from_slice(&self.owner.acquire_id.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.number.get().to_le_bytes());
        bytes[28..].copy_from_slice(&self.sender.to_le_bytes());
        bytes
    }

    /// Decodes the attempt at the start of `bytes`, if `tag` announces one, and returns it with the
    /// remaining bytes. Returns `None` if it is truncated or its number is 0.
    pub(crate) fn split(tag: u8, bytes: &[u8]) -> Option<(Option<Self>, &[u8])> {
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
        let (sender, rest) = match owner.acquire_id {
            0 => rest.split_first_chunk()?,
            _ => (&[0; SENDER_BYTES], rest),
        };
        let sender = u32::from_le_bytes(*sender);
        Some((
            Some(Self {
                owner,
                number,
                sender,
            }),
            rest,
        ))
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
