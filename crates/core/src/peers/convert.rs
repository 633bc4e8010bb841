//! Converts between Raft messages and wire frames.

use ticketing_protocol::peer::{self, Body, CommitAge, Kind};
use ticketing_raftlog::raft::{
    self, AppendKind, Config, ConfigEntry, EntryId, Message, Report, Run, Snapshot,
};
use ticketing_raftlog::{LogIndex, RecordKind, RecordRef, Term};

use crate::tokens::Noop;

/// A decoded peer frame that owns its payload.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "almost every value is the large variant, so boxing it would not save memory"
)]
pub enum Received {
    /// For the Raft core.
    Raft {
        /// The message without its payload.
        message: Message,
        /// The payload: log records or a snapshot chunk.
        bytes: Vec<u8>,
    },
    /// A former leader requests the release of a lock that it granted but that no client is using.
    Release {
        /// An ID that the reply echoes.
        number: u64,
        token: u64,
        /// The lock's name.
        key: Vec<u8>,
    },
    /// The reply to `Release`: the grant is no longer held.
    ReleaseReply { number: u64 },
    /// The hash of the lock state up to an index.
    StateHash {
        /// The last log index that the hash covers.
        index: LogIndex,
        /// The sum of the hashes of all held locks.
        hash: u128,
    },
    /// How long ago entries committed, at least.
    CommitAges(Vec<CommitAge>),
    /// The sender is the leader and ready to serve.
    Ready { term: Term },
}

impl Received {
    /// Approximate memory use, in bytes.
    #[must_use]
    pub fn byte_len(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Raft { bytes, .. } => bytes.len(),
                Self::Release { key, .. } => key.len(),
                Self::CommitAges(ages) => size_of_val(&ages[..]),
                _ => 0,
            }
    }
}

/// Converts a parsed frame. Returns `None` if its contents are inconsistent.
#[must_use]
pub fn received(frame: &peer::Frame<'_>) -> Option<Received> {
    let mut bytes = Vec::new();
    let term = Term(frame.term);
    let body = match frame.body {
        Body::PreVote { last } => raft::Body::PreVote { last: entry(last) },
        Body::PreVoteReply { granted } => raft::Body::PreVoteReply { granted },
        Body::Vote { last, transfer } => raft::Body::Vote {
            last: entry(last),
            transfer,
        },
        Body::VoteReply { granted } => raft::Body::VoteReply { granted },
        Body::Append {
            previous,
            commit,
            run,
        } => {
            let previous = entry(previous);
            let kind = run_kind(previous.index, &run)?;
            bytes.extend_from_slice(run.records);
            raft::Body::Append {
                previous,
                run: Run {
                    term: Term(run.term),
                    count: run.count,
                    bytes: run.records.len() as u64,
                    kind,
                },
                commit: LogIndex(commit),
            }
        }
        Body::Matched { up_to } => raft::Body::Matched {
            up_to: LogIndex(up_to),
        },
        Body::Conflict { refused, hint } => raft::Body::Conflict {
            refused: LogIndex(refused),
            hint: entry(hint),
        },
        Body::Heartbeat {
            round,
            commit,
            rank,
        } => raft::Body::Heartbeat {
            round,
            commit: LogIndex(commit),
            rank,
        },
        Body::HeartbeatReply {
            round,
            received,
            report,
        } => raft::Body::HeartbeatReply {
            round,
            received: LogIndex(received),
            report: Report {
                has_space: report.has_space,
                fit_to_lead: report.fit_to_lead,
            },
        },
        Body::SnapshotChunk {
            snapshot,
            offset,
            config_index,
            config,
            bytes: chunk,
        } => {
            bytes.extend_from_slice(chunk);
            raft::Body::SnapshotChunk {
                snapshot: snapshot_of(snapshot),
                config: ConfigEntry {
                    index: LogIndex(config_index),
                    config: Config::decode_members(config).ok()?,
                },
                offset,
                bytes: u32::try_from(chunk.len()).ok()?,
            }
        }
        Body::SnapshotReply {
            snapshot,
            next_offset,
        } => raft::Body::SnapshotReply {
            snapshot: snapshot_of(snapshot),
            next_offset,
        },
        Body::TimeoutNow => raft::Body::TimeoutNow,
        Body::LeaderProbe => raft::Body::LeaderProbe,
        Body::NotLeading => raft::Body::NotLeading,
        Body::StaleTerm => raft::Body::StaleTerm,
        Body::NeedsSnapshot => raft::Body::NeedsSnapshot,
        Body::Release { number, token, key } => {
            return Some(Received::Release {
                number,
                token,
                key: key.to_vec(),
            });
        }
        Body::ReleaseReply { number } => return Some(Received::ReleaseReply { number }),
        Body::StateHash { index, hash } => {
            return Some(Received::StateHash {
                index: LogIndex(index),
                hash,
            });
        }
        Body::CommitAges(ages) => return Some(Received::CommitAges(ages.iter().collect())),
        Body::Ready => return Some(Received::Ready { term }),
        // Keepalives and address lists are handled by the connection task, not passed to Raft.
        Body::Alive { .. } | Body::Addresses(_) | Body::Admin(_) => return None,
    };
    let message = Message { term, body };
    Some(Received::Raft { message, bytes })
}

/// Returns the kind of an Append's entries, or `None` unless they are consecutive and have the
/// term, kind and count that `run` declares.
fn run_kind(previous: LogIndex, run: &peer::Run<'_>) -> Option<AppendKind> {
    let mut rest = run.records;
    let mut next = previous.next();
    let mut count = 0;
    let mut config = None;
    while !rest.is_empty() {
        let (record, bytes) = RecordRef::read(rest)?;
        let kind_fits = match run.kind {
            Kind::Noop => Noop::of(&record).is_some(),
            Kind::Commands => record.kind == RecordKind::Command,
            Kind::Config => record.kind == RecordKind::Config,
        };
        if !kind_fits || record.term.0 != run.term || record.index != next {
            return None;
        }
        if run.kind == Kind::Config {
            config = Some(Config::decode_members(record.payload).ok()?);
        }
        count += 1;
        next = next.next();
        rest = rest.get(bytes..)?;
    }
    if count != run.count {
        return None;
    }
    Some(match (run.kind, config) {
        (Kind::Noop, _) => AppendKind::Noop,
        (Kind::Commands, _) => AppendKind::Commands,
        (Kind::Config, Some(config)) => AppendKind::Config(config),
        // Only an Append with no entries can lack the configuration, so any entry kind will do.
        (Kind::Config, None) => AppendKind::Commands,
    })
}

/// Converts a Raft message to a frame body. `bytes` is its payload (log records or a snapshot
/// chunk), and `config` is a scratch buffer.
#[must_use]
pub fn body<'a>(message: &Message, bytes: &'a [u8], config: &'a mut Vec<u8>) -> Body<'a> {
    match message.body {
        raft::Body::PreVote { last } => Body::PreVote { last: wire(last) },
        raft::Body::PreVoteReply { granted } => Body::PreVoteReply { granted },
        raft::Body::Vote { last, transfer } => Body::Vote {
            last: wire(last),
            transfer,
        },
        raft::Body::VoteReply { granted } => Body::VoteReply { granted },
        raft::Body::Append {
            previous,
            run,
            commit,
        } => Body::Append {
            previous: wire(previous),
            commit: commit.0,
            run: peer::Run {
                term: run.term.0,
                count: run.count,
                kind: match run.kind {
                    AppendKind::Noop => Kind::Noop,
                    AppendKind::Commands => Kind::Commands,
                    AppendKind::Config(_) => Kind::Config,
                },
                records: bytes,
            },
        },
        raft::Body::Matched { up_to } => Body::Matched { up_to: up_to.0 },
        raft::Body::Conflict { refused, hint } => Body::Conflict {
            refused: refused.0,
            hint: wire(hint),
        },
        raft::Body::NeedsSnapshot => Body::NeedsSnapshot,
        raft::Body::Heartbeat {
            round,
            commit,
            rank,
        } => Body::Heartbeat {
            round,
            commit: commit.0,
            rank,
        },
        raft::Body::HeartbeatReply {
            round,
            received,
            report,
        } => Body::HeartbeatReply {
            round,
            received: received.0,
            report: peer::Report {
                has_space: report.has_space,
                fit_to_lead: report.fit_to_lead,
            },
        },
        raft::Body::SnapshotChunk {
            snapshot,
            config: entry,
            offset,
            ..
        } => {
            entry.config.encode(config);
            Body::SnapshotChunk {
                snapshot: wire_snapshot(&snapshot),
                offset,
                config_index: entry.index.0,
                config,
                bytes,
            }
        }
        raft::Body::SnapshotReply {
            snapshot,
            next_offset,
        } => Body::SnapshotReply {
            snapshot: wire_snapshot(&snapshot),
            next_offset,
        },
        raft::Body::TimeoutNow => Body::TimeoutNow,
        raft::Body::LeaderProbe => Body::LeaderProbe,
        raft::Body::NotLeading => Body::NotLeading,
        raft::Body::StaleTerm => Body::StaleTerm,
    }
}

fn entry(id: peer::EntryId) -> EntryId {
    EntryId {
        term: Term(id.term),
        index: LogIndex(id.index),
    }
}

fn wire(id: EntryId) -> peer::EntryId {
    peer::EntryId {
        term: id.term.0,
        index: id.index.0,
    }
}

fn snapshot_of(id: peer::SnapshotId) -> Snapshot {
    Snapshot {
        last: entry(id.last),
        bytes: id.bytes,
        id: id.id,
    }
}

fn wire_snapshot(snapshot: &Snapshot) -> peer::SnapshotId {
    peer::SnapshotId {
        last: wire(snapshot.last),
        bytes: snapshot.bytes,
        id: snapshot.id,
    }
}
