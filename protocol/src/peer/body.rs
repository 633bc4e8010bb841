//! Peer message bodies. Fields are packed without implicit padding.

use super::addresses::Addresses;
use super::commit_ages::CommitAges;
use super::frame::Malformed;
use super::wire::{Reader, put_u32, put_u64};
use crate::limits::{
    PEER_CHUNK_MAX, PEER_CONFIG_MAX_BYTES, PEER_ENTRIES_MAX, PEER_RECORDS_MAX_BYTES,
};
use crate::validate_key;

pub const NODE_ID_LEN: usize = 16;

/// Identifies a log entry. Layout: term u64, index u64.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryId {
    pub term: u64,
    pub index: u64,
}

/// The type of the entries in a [`Run`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// The first entry of a leader's term.
    Noop = 0,
    /// Lock table commands.
    Commands = 1,
    Config = 2,
}

/// Consecutive entries of one term and kind. Layout: term u64, count u32, kind u8, three zero
/// bytes, records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run<'a> {
    pub term: u64,
    /// The number of entries; 0 if the leader is only probing for where the logs match.
    pub count: u32,
    /// The type of the entries in a [`Run`].
    pub kind: Kind,
    /// The records in log format. The receiver must validate them.
    pub records: &'a [u8],
}

/// A snapshot's identity: last entry (16 bytes), size u64, checksum u64.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotId {
    /// The last included entry.
    pub last: EntryId,
    pub bytes: u64,
    /// Distinguishes snapshot files with the same index.
    pub id: u64,
}

/// A follower's status. Layout: one byte, with `has_space` in bit 0 and `fit_to_lead` in bit 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    /// Whether the node has free disk space.
    pub has_space: bool,
    /// Whether the node can accept a leadership transfer.
    pub fit_to_lead: bool,
}

macro_rules! kinds {
    ($($name:ident = $value:literal),+ $(,)?) => {
        mod kind { $(pub(super) const $name: u8 = $value;)+ }
        /// All valid message kinds.
        pub const KINDS: &[u8] = &[$($value),+];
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
    RELEASE = 32,
    RELEASE_REPLY = 33,
    STATE_HASH = 34,
    READY = 35,
    ALIVE = 36,
    ADDRESSES = 37,
    ADMIN = 38,
    COMMIT_AGES = 39,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body<'a> {
    /// Kind 1: PreVote request.
    PreVote { last: EntryId },
    /// Kind 2: PreVote reply. Layout: one byte, 0 or 1.
    PreVoteReply { granted: bool },
    /// Kind 3: RequestVote. Layout: last entry, transfer flag u8.
    Vote {
        last: EntryId,
        /// Whether a leadership transfer triggered the election.
        transfer: bool,
    },
    /// Kind 4: RequestVote reply. Layout: one byte, 0 or 1.
    VoteReply { granted: bool },
    /// Kind 5: AppendEntries. Layout: previous entry id, commit index (u64), then the entries.
    Append {
        /// The entry preceding `run`.
        previous: EntryId,
        /// The sender's commit index.
        commit: u64,
        run: Run<'a>,
    },
    /// Kind 6: AppendEntries succeeded. Layout: index u64.
    Matched {
        /// The sender has persisted the leader's log through this index.
        up_to: u64,
    },
    /// Kind 7: AppendEntries failed its consistency check. Layout: index u64, hint.
    Conflict {
        /// The index of `previous` in the rejected append.
        refused: u64,
        /// The sender's last entry that could match the leader's log.
        hint: EntryId,
    },
    /// Kind 8: heartbeat. Layout: round u64, commit index u64, rank u8.
    Heartbeat {
        round: u64,
        /// The commit index, capped at the receiver's match index.
        commit: u64,
        /// The receiver's rank among the followers by log progress; 0 is the most up to date.
        rank: u8,
    },
    /// Kind 9: heartbeat reply. Layout: round u64, received index u64, report u8.
    HeartbeatReply {
        round: u64,
        /// The last index known to match the leader's log, persisted or not.
        received: u64,
        /// The sender's status.
        report: Report,
    },
    /// Kind 10: InstallSnapshot. Layout: snapshot, offset u64, config index u64, config length u8,
    /// three zero bytes, config, file bytes.
    SnapshotChunk {
        snapshot: SnapshotId,
        /// The chunk's file offset.
        offset: u64,
        /// The log index of the snapshot's configuration.
        config_index: u64,
        /// The configuration in log format. The receiver must validate it.
        config: &'a [u8],
        /// The chunk's data; empty to query progress.
        bytes: &'a [u8],
    },
    /// Kind 11: InstallSnapshot reply. Layout: snapshot, next offset u64.
    SnapshotReply {
        snapshot: SnapshotId,
        /// The offset in the snapshot file from which the leader should continue sending.
        next_offset: u64,
    },
    /// Kind 12: start an election immediately. No body.
    TimeoutNow,
    /// Kind 13: checks whether the receiver is still the leader. No body.
    LeaderProbe,
    /// Kind 14: the sender is not the leader. No body.
    NotLeading,
    /// Kind 15: rejects a message from an earlier term. No body.
    StaleTerm,
    /// Kind 16: the sender has no configuration and needs an initial snapshot. No body.
    NeedsSnapshot,
    /// Kind 32: a former leader requests the new one to release a lock whose client disconnected
    /// before getting the grant. Layout: number u64, token u64, key.
    Release {
        /// A request number chosen by the sender.
        number: u64,
        /// The grant's fencing token; never 0.
        token: u64,
        /// The lock's key.
        key: &'a [u8],
    },
    /// Kind 33: reply to `Release`; the lock was released or was no longer held. Layout: number
    /// u64.
    ReleaseReply { number: u64 },
    /// Kind 34: a hash of the lock state at a log index. Layout: index u64, hash u128.
    StateHash {
        /// The last applied index included in the hash.
        index: u64,
        /// The sum of the locks' hashes.
        hash: u128,
    },
    /// Kind 35: the sender is the leader and is serving clients. No body.
    Ready,
    /// Kind 36: keepalive, with the sender's health and progress.
    Alive {
        /// One bit for each problem of the sender.
        problems: u32,
        /// Whether the sender leads, and the receiver is far behind it.
        receiver_lags: bool,
        /// The highest committed index that the sender has persisted.
        durable_commit: u64,
    },
    /// Kind 37: the addresses of the sender and its connected peers.
    Addresses(Addresses<'a>),
    /// Kind 38: a JSON message between the nodes' admin servers.
    Admin(&'a [u8]),
    /// Kind 39: how long ago entries committed, from which a leader counts leases.
    CommitAges(CommitAges<'a>),
}

impl<'a> Body<'a> {
    /// The kind byte for the frame header.
    #[must_use]
    pub fn kind(&self) -> u8 {
        match self {
            Self::PreVote { .. } => kind::PRE_VOTE,
            Self::PreVoteReply { .. } => kind::PRE_VOTE_REPLY,
            Self::Vote { .. } => kind::VOTE,
            Self::VoteReply { .. } => kind::VOTE_REPLY,
            Self::Append { .. } => kind::APPEND,
            Self::Matched { .. } => kind::MATCHED,
            Self::Conflict { .. } => kind::CONFLICT,
            Self::Heartbeat { .. } => kind::HEARTBEAT,
            Self::HeartbeatReply { .. } => kind::HEARTBEAT_REPLY,
            Self::SnapshotChunk { .. } => kind::SNAPSHOT_CHUNK,
            Self::SnapshotReply { .. } => kind::SNAPSHOT_REPLY,
            Self::TimeoutNow => kind::TIMEOUT_NOW,
            Self::LeaderProbe => kind::LEADER_PROBE,
            Self::NotLeading => kind::NOT_LEADING,
            Self::StaleTerm => kind::STALE_TERM,
            Self::NeedsSnapshot => kind::NEEDS_SNAPSHOT,
            Self::Release { .. } => kind::RELEASE,
            Self::ReleaseReply { .. } => kind::RELEASE_REPLY,
            Self::StateHash { .. } => kind::STATE_HASH,
            Self::Ready => kind::READY,
            Self::Alive { .. } => kind::ALIVE,
            Self::Addresses(_) => kind::ADDRESSES,
            Self::Admin(_) => kind::ADMIN,
            Self::CommitAges(_) => kind::COMMIT_AGES,
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Self::PreVote { last } => last.encode(out),
            Self::PreVoteReply { granted } | Self::VoteReply { granted } => {
                out.push(u8::from(granted));
            }
            Self::Vote { last, transfer } => {
                last.encode(out);
                out.push(u8::from(transfer));
            }
            Self::Append {
                previous,
                commit,
                run,
            } => {
                previous.encode(out);
                put_u64(out, commit);
                put_u64(out, run.term);
                put_u32(out, run.count);
                out.extend_from_slice(&[run.kind as u8, 0, 0, 0]);
                out.extend_from_slice(run.records);
            }
            Self::Matched { up_to } => put_u64(out, up_to),
            Self::Conflict { refused, hint } => {
                put_u64(out, refused);
                hint.encode(out);
            }
            Self::Heartbeat {
                round,
                commit,
                rank,
            } => {
                put_u64(out, round);
                put_u64(out, commit);
                out.push(rank);
            }
            Self::HeartbeatReply {
                round,
                received,
                report,
            } => {
                put_u64(out, round);
                put_u64(out, received);
                out.push(u8::from(report.has_space) | u8::from(report.fit_to_lead) << 1);
            }
            Self::SnapshotChunk {
                snapshot,
                offset,
                config_index,
                config,
                bytes,
            } => {
                snapshot.encode(out);
                put_u64(out, offset);
                put_u64(out, config_index);
                assert!(
                    config.len() <= PEER_CONFIG_MAX_BYTES,
                    "the encoded configuration is too large for a peer frame"
                );
                out.extend_from_slice(&[config.len() as u8, 0, 0, 0]);
                out.extend_from_slice(config);
                out.extend_from_slice(bytes);
            }
            Self::SnapshotReply {
                snapshot,
                next_offset,
            } => {
                snapshot.encode(out);
                put_u64(out, next_offset);
            }
            Self::TimeoutNow
            | Self::LeaderProbe
            | Self::NotLeading
            | Self::StaleTerm
            | Self::NeedsSnapshot
            | Self::Ready => {}
            Self::Alive {
                problems,
                receiver_lags,
                durable_commit,
            } => {
                put_u32(out, problems);
                out.push(receiver_lags.into());
                put_u64(out, durable_commit);
            }
            Self::Release { number, token, key } => {
                put_u64(out, number);
                put_u64(out, token);
                out.extend_from_slice(key);
            }
            Self::ReleaseReply { number } => put_u64(out, number),
            Self::StateHash { index, hash } => {
                put_u64(out, index);
                out.extend_from_slice(&hash.to_le_bytes());
            }
            Self::Addresses(addresses) => out.extend_from_slice(addresses.bytes()),
            Self::CommitAges(ages) => out.extend_from_slice(ages.0),
            Self::Admin(message) => out.extend_from_slice(message),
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
            kind::PRE_VOTE => Self::PreVote {
                last: EntryId::read(reader)?,
            },
            kind::PRE_VOTE_REPLY => Self::PreVoteReply {
                granted: reader.bool()?,
            },
            kind::VOTE => Self::Vote {
                last: EntryId::read(reader)?,
                transfer: reader.bool()?,
            },
            kind::VOTE_REPLY => Self::VoteReply {
                granted: reader.bool()?,
            },
            kind::APPEND => Self::Append {
                previous: EntryId::read(reader)?,
                commit: reader.u64()?,
                run: Run::read(reader)?,
            },
            kind::MATCHED => Self::Matched {
                up_to: reader.u64()?,
            },
            kind::CONFLICT => Self::Conflict {
                refused: reader.u64()?,
                hint: EntryId::read(reader)?,
            },
            kind::HEARTBEAT => Self::Heartbeat {
                round: reader.u64()?,
                commit: reader.u64()?,
                rank: reader.u8()?,
            },
            kind::HEARTBEAT_REPLY => Self::HeartbeatReply {
                round: reader.u64()?,
                received: reader.u64()?,
                report: Report::read(reader)?,
            },
            kind::SNAPSHOT_CHUNK => {
                let snapshot = SnapshotId::read(reader)?;
                let offset = reader.u64()?;
                let config_index = reader.u64()?;
                let config_bytes = usize::from(reader.u8()?);
                if config_bytes > PEER_CONFIG_MAX_BYTES {
                    return None;
                }
                reader.zeros::<3>()?;
                let config = reader.bytes(config_bytes)?;
                Self::SnapshotChunk {
                    snapshot,
                    offset,
                    config_index,
                    config,
                    bytes: Some(reader.rest()).filter(|bytes| bytes.len() <= PEER_CHUNK_MAX)?,
                }
            }
            kind::SNAPSHOT_REPLY => Self::SnapshotReply {
                snapshot: SnapshotId::read(reader)?,
                next_offset: reader.u64()?,
            },
            kind::TIMEOUT_NOW => Self::TimeoutNow,
            kind::LEADER_PROBE => Self::LeaderProbe,
            kind::NOT_LEADING => Self::NotLeading,
            kind::STALE_TERM => Self::StaleTerm,
            kind::NEEDS_SNAPSHOT => Self::NeedsSnapshot,
            kind::RELEASE => Self::Release {
                number: reader.u64()?,
                token: reader.u64().filter(|token| *token != 0)?,
                key: Some(reader.rest()).filter(|key| validate_key(key).is_ok())?,
            },
            kind::RELEASE_REPLY => Self::ReleaseReply {
                number: reader.u64()?,
            },
            kind::STATE_HASH => Self::StateHash {
                index: reader.u64()?,
                hash: u128::from_le_bytes(reader.array()?),
            },
            kind::READY => Self::Ready,
            kind::ALIVE => Self::Alive {
                problems: reader.u32()?,
                receiver_lags: reader.bool()?,
                durable_commit: reader.u64()?,
            },
            kind::ADDRESSES => Self::Addresses(Addresses::read(reader)?),
            kind::ADMIN => Self::Admin(reader.rest()),
            kind::COMMIT_AGES => Self::CommitAges(CommitAges::read(reader)?),
            _ => return None,
        })
    }
}

impl EntryId {
    fn encode(self, out: &mut Vec<u8>) {
        put_u64(out, self.term);
        put_u64(out, self.index);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            term: reader.u64()?,
            index: reader.u64()?,
        })
    }
}

impl<'a> Run<'a> {
    fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let term = reader.u64()?;
        let count = reader.u32()?;
        let kind = match reader.u8()? {
            0 => Kind::Noop,
            1 => Kind::Commands,
            2 => Kind::Config,
            _ => return None,
        };
        reader.zeros::<3>()?;
        let records = reader.rest();
        let max_count = match kind {
            Kind::Noop | Kind::Config => 1,
            Kind::Commands => PEER_ENTRIES_MAX,
        };
        let valid = count <= max_count
            && records.len() <= PEER_RECORDS_MAX_BYTES
            && (count == 0) == records.is_empty();
        valid.then_some(Self {
            term,
            count,
            kind,
            records,
        })
    }
}

impl SnapshotId {
    fn encode(&self, out: &mut Vec<u8>) {
        self.last.encode(out);
        put_u64(out, self.bytes);
        put_u64(out, self.id);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            last: EntryId::read(reader)?,
            bytes: reader.u64().filter(|bytes| *bytes > 0)?,
            id: reader.u64()?,
        })
    }
}

impl Report {
    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let bits = reader.u8().filter(|bits| *bits < 4)?;
        Some(Self {
            has_space: bits & 1 != 0,
            fit_to_lead: bits & 2 != 0,
        })
    }
}
