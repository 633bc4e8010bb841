//! The peer handshake: identifies both nodes and proves that they know the peer token.
//!
//! 1. The acceptor sends its [`Hello`].
//! 2. The dialer sends its own hello and a proof (an HMAC) over both.
//! 3. The acceptor sends its [`Decision`] and a proof over both hellos and the decision.
//! 4. If it was accepted, the dialer sends its own decision in the same way.
//!
//! Nonces prevent replay, and separate HMAC domains prevent reflection. Refusals are authenticated
//! too, so an attacker cannot convince a node that it was replaced. An invalid proof closes the
//! connection without a reply.
//!
//! The layout is in `docs/reference/peer-protocol.md`. A hello's magic, version fields and length
//! are the same in every protocol version.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use subtle::ConstantTimeEq;
use ticketing_protocol::limits::{SLOT_MAX, SLOT_UNKNOWN};
use ticketing_raftlog::CommandFormat;
use ticketing_raftlog::admission::Reason;
use ticketing_raftlog::raft::EntryId;

use super::fields::{Reader, put_entry_id, put_u64};

pub const HELLO_LEN: usize = 152 + 4 * START_HISTORY_LEN;
/// The number of starts in [`Hello::start_history`].
pub const START_HISTORY_LEN: usize = 32;
pub const PROOF_LEN: usize = 32;
/// Size of the dialer's hello and proof, in bytes.
pub const DIALER_REPLY_LEN: usize = HELLO_LEN + PROOF_LEN;
/// Size of a decision and its proof, in bytes.
pub const DECISION_LEN: usize = 1 + PROOF_LEN;
pub const NONCE_LEN: usize = 32;
/// The peer protocol versions that this binary supports. They have the same frames. Version 2 adds commands of
/// [`CommandFormat::V2`] to the entries and snapshots in them.
pub const SUPPORTED_VERSIONS: Versions = Versions { oldest: 1, more: 1 };

const MAGIC: [u8; 8] = *b"TCKPEER1";
const DIALER_DOMAIN: [u8; 16] = *b"TCK/PEER/DIALED1";
const DECISION_DOMAIN: [u8; 16] = *b"TCK/PEER/VERDICT";

/// A contiguous range of peer protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The lowest version; at least 1.
    pub oldest: u16,
    /// How many newer versions are supported: the range is `oldest..=oldest + more`.
    pub more: u8,
}

impl Versions {
    /// The versions in which a node can send its log, if that has commands of this format.
    #[must_use]
    pub fn carrying(format: CommandFormat) -> Self {
        match format {
            CommandFormat::V1 => SUPPORTED_VERSIONS,
            CommandFormat::V2 => Self { oldest: 2, more: 0 },
        }
    }

    /// The newest format of commands that a node with these versions can read.
    #[must_use]
    pub fn command_format(self) -> CommandFormat {
        match self.newest() {
            ..=1 => CommandFormat::V1,
            _ => CommandFormat::V2,
        }
    }

    #[must_use]
    pub fn newest(self) -> u16 {
        self.oldest.saturating_add(self.more.into())
    }

    /// The highest version in both ranges, if any.
    #[must_use]
    pub fn agree(self, other: Self) -> Option<u16> {
        let newest = self.newest().min(other.newest());
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.more {
            0 => write!(f, "version {}", self.oldest),
            _ => write!(f, "versions {} to {}", self.oldest, self.newest()),
        }
    }
}

/// A node's identity and progress, sent in the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    pub versions: Versions,
    /// The node's position among the voters, or [`SLOT_UNKNOWN`] for a learner.
    pub slot: u8,
    pub cluster_id: [u8; 16],
    pub node_id: [u8; 16],
    /// A random id chosen at the data directory's first start.
    pub incarnation: [u8; 16],
    /// The number of times the node has started; at least 1.
    pub start_counter: u64,
    /// A random id chosen at every start. Distinguishes a reconnect from a different process.
    pub process: [u8; 16],
    pub term: u64,
    /// The node's last log entry.
    pub last: EntryId,
    /// Whether the node may have lost acknowledged entries after `last`.
    pub tail_uncertain: bool,
    /// A random value, unique to this connection.
    pub nonce: [u8; NONCE_LEN],
    /// The token offset of the last entry's term, or 0 if it has none.
    pub token_offset: u64,
    /// The first four bytes of `process` at the node's last starts, beginning with this one.
    pub start_history: [[u8; 4]; START_HISTORY_LEN],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// Not a peer port.
    #[error("the remote end does not speak the peer protocol: check address, port and TLS")]
    Magic,
    /// The nodes have no version in common.
    #[error(
        "the peer supports protocol {0}, but this node supports {SUPPORTED_VERSIONS}: upgrade \
         the older node one release at a time"
    )]
    Version(Versions),
    /// The peer could not read this node's log.
    #[error(
        "the peer supports protocol {0}, but this cluster already uses a newer format: upgrade \
         the peer"
    )]
    Outdated(Versions),
    #[error("hello has an invalid slot, start counter or reserved bytes")]
    Field,
}

/// One node's decision about the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The node is admitted. Frames follow once both nodes have sent this.
    Accepted,
    /// The connection is closed after this.
    Refused(Reason),
}

impl Decision {
    pub(super) const ALL: [Self; 9] = [
        Self::Accepted,
        Self::Refused(Reason::OtherCluster),
        Self::Refused(Reason::NotAMember),
        Self::Refused(Reason::IncarnationMismatch),
        Self::Refused(Reason::StaleStartCounter),
        Self::Refused(Reason::LogLost),
        Self::Refused(Reason::DuplicateProcess),
        Self::Refused(Reason::Replaced),
        Self::Refused(Reason::Forked),
    ];

    fn to_byte(self) -> u8 {
        match self {
            Self::Accepted => 1,
            Self::Refused(Reason::OtherCluster) => 2,
            Self::Refused(Reason::NotAMember) => 3,
            Self::Refused(Reason::IncarnationMismatch) => 4,
            Self::Refused(Reason::StaleStartCounter) => 5,
            Self::Refused(Reason::LogLost) => 6,
            Self::Refused(Reason::DuplicateProcess) => 7,
            Self::Refused(Reason::Replaced) => 8,
            Self::Refused(Reason::Forked) => 9,
        }
    }

    fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.to_byte() == byte)
    }
}

impl Hello {
    /// Encodes the hello.
    ///
    /// # Panics
    /// If the slot, start counter or version is invalid.
    #[must_use]
    pub fn encode(&self) -> [u8; HELLO_LEN] {
        assert!(
            self.is_valid(),
            "cannot encode the peer hello: invalid slot ({}), start counter or version",
            self.slot
        );
        let mut out = Vec::with_capacity(HELLO_LEN);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&self.versions.oldest.to_le_bytes());
        out.extend_from_slice(&[
            self.slot,
            self.versions.more,
            self.tail_uncertain.into(),
            0,
            0,
            0,
        ]);
        out.extend_from_slice(&self.cluster_id);
        out.extend_from_slice(&self.node_id);
        out.extend_from_slice(&self.incarnation);
        put_u64(&mut out, self.start_counter);
        out.extend_from_slice(&self.process);
        put_u64(&mut out, self.term);
        put_entry_id(&mut out, self.last);
        out.extend_from_slice(&self.nonce);
        put_u64(&mut out, self.token_offset);
        out.extend_from_slice(self.start_history.as_flattened());
        let mut bytes = [0; HELLO_LEN];
        bytes.copy_from_slice(&out);
        bytes
    }

    /// Parses a hello.
    ///
    /// # Errors
    /// The first invalid field, or a version mismatch.
    pub fn parse(bytes: &[u8; HELLO_LEN]) -> Result<Self, HelloError> {
        let mut reader = Reader(bytes);
        if reader.array() != Some(MAGIC) {
            return Err(HelloError::Magic);
        }
        // Check the version first: other versions may lay out the remaining fields differently.
        let versions = Versions {
            oldest: u16::from_le_bytes([bytes[8], bytes[9]]),
            more: bytes[11],
        };
        if versions.agree(SUPPORTED_VERSIONS).is_none() {
            return Err(HelloError::Version(versions));
        }
        Self::read(&mut reader)
            .filter(Self::is_valid)
            .ok_or(HelloError::Field)
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let oldest = u16::from_le_bytes(reader.array()?);
        let slot = reader.u8()?;
        let more = reader.u8()?;
        let tail_uncertain = reader.bool()?;
        reader.zeros::<3>()?;
        Some(Self {
            versions: Versions { oldest, more },
            slot,
            cluster_id: reader.array()?,
            node_id: reader.array()?,
            incarnation: reader.array()?,
            start_counter: reader.u64()?,
            process: reader.array()?,
            term: reader.u64()?,
            last: reader.entry_id()?,
            tail_uncertain,
            nonce: reader.array()?,
            token_offset: reader.u64()?,
            start_history: *reader.rest().as_chunks().0.first_chunk()?,
        })
    }

    fn is_valid(&self) -> bool {
        (self.slot <= SLOT_MAX || self.slot == SLOT_UNKNOWN)
            && self.start_counter > 0
            && self.versions.oldest > 0
    }
}

/// The dialer's HMAC over both hellos, keyed with `token`.
#[must_use]
pub fn dialer_proof(token: &[u8], acceptor: &Hello, dialer: &Hello) -> [u8; PROOF_LEN] {
    proof(token, &DIALER_DOMAIN, acceptor, dialer, &[])
}

/// Verifies the dialer's proof in constant time.
#[must_use]
pub fn verify_dialer(
    token: &[u8],
    acceptor: &Hello,
    dialer: &Hello,
    claimed: &[u8; PROOF_LEN],
) -> bool {
    dialer_proof(token, acceptor, dialer).ct_eq(claimed).into()
}

/// Encodes a decision and its proof. Send it only after the receiver has authenticated itself.
#[must_use]
pub fn encode_decision(
    token: &[u8],
    sender: &Hello,
    receiver: &Hello,
    decision: Decision,
) -> [u8; DECISION_LEN] {
    let byte = [decision.to_byte()];
    let mut bytes = [0; DECISION_LEN];
    bytes[..1].copy_from_slice(&byte);
    bytes[1..].copy_from_slice(&proof(token, &DECISION_DOMAIN, sender, receiver, &byte));
    bytes
}

/// Parses the decision; `None` if the proof or decision byte is invalid.
#[must_use]
pub fn parse_decision(
    token: &[u8],
    sender: &Hello,
    receiver: &Hello,
    bytes: &[u8; DECISION_LEN],
) -> Option<Decision> {
    let (byte, claimed) = bytes.split_first_chunk::<1>()?;
    let expected = proof(token, &DECISION_DOMAIN, sender, receiver, byte);
    let is_authentic: bool = expected[..].ct_eq(claimed).into();
    Decision::from_byte(byte[0]).filter(|_| is_authentic)
}

fn proof(
    token: &[u8],
    domain: &[u8; 16],
    first: &Hello,
    second: &Hello,
    decision: &[u8],
) -> [u8; PROOF_LEN] {
    let mut mac =
        Hmac::<Sha256>::new_from_slice(token).expect("HMAC should accept a key of any length");
    mac.update(domain);
    mac.update(&first.encode());
    mac.update(&second.encode());
    mac.update(decision);
    mac.finalize().into_bytes().into()
}
