//! Peer message bodies. Their layouts are in `docs/reference/peer-protocol.md`.

use ticketing_protocol::validate_key;
use ticketing_raftlog::LogIndex;
use ticketing_raftlog::raft::EntryId;

use super::addresses::Addresses;
use super::commit_ages::CommitAges;
use super::fields::{Reader, put_entry_id, put_u32, put_u64};
use super::frame::Malformed;
use super::raft;

macro_rules! kinds {
    ($($name:ident = $value:literal),+ $(,)?) => {
        pub(super) mod kind { $(pub const $name: u8 = $value;)+ }
        /// All valid message kinds.
        pub(super) const KINDS: &[u8] = &[$($value),+];
    };
}

kinds! {
    PRE_VOTE = 1,
    PRE_VOTE_REPLY = 2,
    VOTE = 3,
    VOTE_REPLY = 4,
    APPEND = 5,
    MATCHED = 6,
    CONFLICT = 7,
    HEARTBEAT = 8,
    HEARTBEAT_REPLY = 9,
    SNAPSHOT_CHUNK = 10,
    SNAPSHOT_REPLY = 11,
    TIMEOUT_NOW = 12,
    LEADER_PROBE = 13,
    NOT_LEADING = 14,
    STALE_TERM = 15,
    NEEDS_SNAPSHOT = 16,
    LAST_INDEX = 17,
    DISK_PROBE = 18,
    DISK_PROBE_REPLY = 19,
    EXCLUSION = 20,
    RELEASE = 32,
    RELEASE_REPLY = 33,
    STATE_HASH = 34,
    READY = 35,
    ALIVE = 36,
    ADDRESSES = 37,
    ADMIN = 38,
    COMMIT_AGES = 39,
    PROFILE = 40,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body<'a> {
    /// A Raft message, and the log records or snapshot chunk that it describes.
    Raft(ticketing_raftlog::raft::Body, &'a [u8]),
    /// A former leader requests the new one to release a lock whose client disconnected before
    /// getting the grant.
    Release {
        /// A request number chosen by the sender.
        number: u64,
        /// The grant's fencing token; never 0.
        token: u64,
        key: &'a [u8],
    },
    /// The reply to `Release`: the lock was released or was no longer held.
    ReleaseReply {
        number: u64,
    },
    /// The sum of the hashes of all locks held at a log index.
    StateHash {
        index: LogIndex,
        hash: u128,
    },
    /// The sender is the leader and is serving clients.
    Ready,
    Alive(Keepalive),
    /// The addresses of the sender and its connected peers.
    Addresses(Addresses<'a>),
    /// A JSON message between the nodes' admin servers.
    Admin(&'a [u8]),
    /// How long ago entries committed, from which a leader counts leases.
    CommitAges(CommitAges<'a>),
    /// The sender's [`crate::peers::Profile`], in JSON.
    Profile(&'a [u8]),
}

/// For each kind of disk operation, how long a node's slowest recent one has taken, in milliseconds. 0 if none
/// has timed out.
pub type DiskWaits = [u32; 16];

/// The sender's health and progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Keepalive {
    /// One bit for each problem of the sender.
    pub problems: u32,
    /// Whether the sender leads, and the receiver is far behind it.
    pub receiver_lags: bool,
    /// The last committed entry that the sender has persisted.
    pub durable_commit: EntryId,
    /// Whether the sender accepts a leadership transfer, now or within seconds.
    pub is_willing: bool,
    /// About how long a commit would take if the sender led.
    pub commit_ms: u64,
    pub disk_waits_ms: DiskWaits,
    /// Bit `n` is set if the sender has just heard from a voter of slot `n`.
    pub heard_slots: u8,
    /// The sender's clock.
    pub sent_ms: u64,
    /// The receiver's last `sent_ms` plus the time since it arrived, or 0. The receiver's clock
    /// is one round trip ahead of it.
    pub echo_ms: u64,
}

impl<'a> Body<'a> {
    /// Appends the body, and returns its kind for the frame header.
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> u8 {
        match *self {
            Self::Raft(ref body, payload) => {
                let kind = raft::encode(body, out);
                out.extend_from_slice(payload);
                kind
            }
            Self::Release { number, token, key } => {
                put_u64(out, number);
                put_u64(out, token);
                out.extend_from_slice(key);
                kind::RELEASE
            }
            Self::ReleaseReply { number } => {
                put_u64(out, number);
                kind::RELEASE_REPLY
            }
            Self::StateHash { index, hash } => {
                put_u64(out, index.0);
                out.extend_from_slice(&hash.to_le_bytes());
                kind::STATE_HASH
            }
            Self::Ready => kind::READY,
            Self::Alive(it) => {
                put_u32(out, it.problems);
                out.push(it.receiver_lags.into());
                put_entry_id(out, it.durable_commit);
                out.push(it.is_willing.into());
                put_u64(out, it.commit_ms);
                for wait_ms in it.disk_waits_ms {
                    put_u32(out, wait_ms);
                }
                out.push(it.heard_slots);
                put_u64(out, it.sent_ms);
                put_u64(out, it.echo_ms);
                kind::ALIVE
            }
            Self::Addresses(addresses) => {
                out.extend_from_slice(addresses.bytes());
                kind::ADDRESSES
            }
            Self::Admin(message) => {
                out.extend_from_slice(message);
                kind::ADMIN
            }
            Self::Profile(json) => {
                out.extend_from_slice(json);
                kind::PROFILE
            }
            Self::CommitAges(ages) => {
                out.extend_from_slice(ages.0);
                kind::COMMIT_AGES
            }
        }
    }

    pub(super) fn parse(kind: u8, body: &'a [u8]) -> Result<Self, Malformed> {
        if !KINDS.contains(&kind) {
            return Err(Malformed::Kind(kind));
        }
        let mut reader = Reader(body);
        Self::read(kind, &mut reader)
            // Reject trailing bytes.
            .filter(|_| reader.0.is_empty())
            .ok_or(Malformed::Body {
                kind,
                bytes: body.len(),
            })
    }

    fn read(kind: u8, reader: &mut Reader<'a>) -> Option<Self> {
        Some(match kind {
            kind::RELEASE => Self::Release {
                number: reader.u64()?,
                token: reader.u64().filter(|token| *token != 0)?,
                key: Some(reader.rest()).filter(|key| validate_key(key).is_ok())?,
            },
            kind::RELEASE_REPLY => Self::ReleaseReply {
                number: reader.u64()?,
            },
            kind::STATE_HASH => Self::StateHash {
                index: reader.index()?,
                hash: u128::from_le_bytes(reader.array()?),
            },
            kind::READY => Self::Ready,
            kind::ALIVE => Self::Alive(Keepalive {
                problems: reader.u32()?,
                receiver_lags: reader.bool()?,
                durable_commit: reader.entry_id()?,
                is_willing: reader.bool()?,
                commit_ms: reader.u64()?,
                disk_waits_ms: {
                    let mut waits = DiskWaits::default();
                    for wait_ms in &mut waits {
                        *wait_ms = reader.u32()?;
                    }
                    waits
                },
                heard_slots: reader.u8()?,
                sent_ms: reader.u64()?,
                echo_ms: reader.u64()?,
            }),
            kind::ADDRESSES => Self::Addresses(Addresses::read(reader)?),
            kind::PROFILE => Self::Profile(reader.rest()),
            kind::ADMIN => Self::Admin(reader.rest()),
            kind::COMMIT_AGES => Self::CommitAges(CommitAges::read(reader)?),
            _ => {
                let (body, payload) = raft::read(kind, reader)?;
                Self::Raft(body, payload)
            }
        })
    }
}
