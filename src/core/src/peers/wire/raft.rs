//! The encoding of Raft's messages.

use ticketing_raftlog::limits::{
    CONFIG_BYTES, MAX_APPEND_BYTES, MAX_APPEND_ENTRIES, SNAPSHOT_CHUNK_BYTES,
};
use ticketing_raftlog::raft::{
    AppendKind, Ballot, Body, Config, ConfigEntry, Exclusion, Report, Run, Snapshot,
};
use ticketing_raftlog::{LogIndex, RunRef, Term};

use super::body::kind;
use super::fields::{Reader, put_entry_id, put_u32, put_u64};
use crate::fencing::Noop;
use crate::limits::PEER_BODY_MAX;

// The kinds of an Append's entries.
const NOOP: u8 = 0;
const COMMANDS: u8 = 1;
const CONFIG: u8 = 2;

// The fixed fields of a message take less than 64 bytes.
const _: () = assert!(MAX_APPEND_BYTES + 64 <= PEER_BODY_MAX as u64);
const _: () = assert!(SNAPSHOT_CHUNK_BYTES as u64 + CONFIG_BYTES + 64 <= PEER_BODY_MAX as u64);

/// Appends everything that precedes the message's payload, and returns the message's kind.
pub(super) fn encode(body: &Body, out: &mut Vec<u8>) -> u8 {
    match *body {
        Body::PreVote { last } => {
            put_entry_id(out, last);
            kind::PRE_VOTE
        }
        Body::PreVoteReply { ballot } => {
            put_ballot(out, ballot);
            kind::PRE_VOTE_REPLY
        }
        Body::Vote { last, transfer } => {
            put_entry_id(out, last);
            out.push(transfer.into());
            kind::VOTE
        }
        Body::VoteReply { ballot } => {
            put_ballot(out, ballot);
            kind::VOTE_REPLY
        }
        Body::Append {
            previous,
            run,
            commit,
        } => {
            put_entry_id(out, previous);
            put_u64(out, commit.0);
            put_u64(out, run.term.0);
            put_u32(out, run.count);
            let entries = match run.kind {
                AppendKind::Noop => NOOP,
                AppendKind::Config(_) if run.count > 0 => CONFIG,
                // The receiver reads a configuration from its record, which a probe lacks.
                AppendKind::Commands | AppendKind::Config(_) => COMMANDS,
            };
            out.extend_from_slice(&[entries, 0, 0, 0]);
            kind::APPEND
        }
        Body::Matched { up_to } => {
            put_u64(out, up_to.0);
            kind::MATCHED
        }
        Body::Conflict { refused, hint } => {
            put_u64(out, refused.0);
            put_entry_id(out, hint);
            kind::CONFLICT
        }
        Body::Heartbeat {
            round,
            commit,
            rank,
        } => {
            put_u64(out, round);
            put_u64(out, commit.0);
            out.push(rank);
            kind::HEARTBEAT
        }
        Body::HeartbeatReply {
            round,
            received,
            report,
        } => {
            put_u64(out, round);
            put_u64(out, received.0);
            out.push(
                u8::from(report.has_space)
                    | u8::from(report.fit_to_lead) << 1
                    | u8::from(report.tail_uncertain) << 2,
            );
            kind::HEARTBEAT_REPLY
        }
        Body::SnapshotChunk {
            snapshot,
            config,
            offset,
            ..
        } => {
            put_snapshot(out, snapshot);
            put_u64(out, offset);
            put_u64(out, config.index.0);
            let mut members = Vec::new();
            config.config.encode(&mut members);
            put_u32(out, members.len() as u32);
            out.extend(members);
            kind::SNAPSHOT_CHUNK
        }
        Body::SnapshotReply {
            snapshot,
            next_offset,
        } => {
            put_snapshot(out, snapshot);
            put_u64(out, next_offset);
            kind::SNAPSHOT_REPLY
        }
        Body::LastIndex { index } => {
            put_u64(out, index.0);
            kind::LAST_INDEX
        }
        Body::Exclusion(exclusion) => {
            put_entry_id(out, exclusion.after);
            out.push(exclusion.slots);
            kind::EXCLUSION
        }
        Body::DiskProbe { id } => {
            put_u64(out, id);
            kind::DISK_PROBE
        }
        Body::DiskProbeReply { id, write_ms } => {
            put_u64(out, id);
            put_u64(out, write_ms);
            kind::DISK_PROBE_REPLY
        }
        Body::TimeoutNow => kind::TIMEOUT_NOW,
        Body::LeaderProbe => kind::LEADER_PROBE,
        Body::NotLeading => kind::NOT_LEADING,
        Body::StaleTerm => kind::STALE_TERM,
        Body::NeedsSnapshot => kind::NEEDS_SNAPSHOT,
    }
}

/// Returns the message and its payload, or `None` if either is invalid.
pub(super) fn read<'a>(kind: u8, reader: &mut Reader<'a>) -> Option<(Body, &'a [u8])> {
    let body = match kind {
        kind::APPEND => return read_append(reader),
        kind::SNAPSHOT_CHUNK => return read_snapshot_chunk(reader),
        kind::PRE_VOTE => Body::PreVote {
            last: reader.entry_id()?,
        },
        kind::PRE_VOTE_REPLY => Body::PreVoteReply {
            ballot: read_ballot(reader)?,
        },
        kind::VOTE => Body::Vote {
            last: reader.entry_id()?,
            transfer: reader.bool()?,
        },
        kind::VOTE_REPLY => Body::VoteReply {
            ballot: read_ballot(reader)?,
        },
        kind::MATCHED => Body::Matched {
            up_to: reader.index()?,
        },
        kind::CONFLICT => Body::Conflict {
            refused: reader.index()?,
            hint: reader.entry_id()?,
        },
        kind::HEARTBEAT => Body::Heartbeat {
            round: reader.u64()?,
            commit: reader.index()?,
            rank: reader.u8()?,
        },
        kind::HEARTBEAT_REPLY => Body::HeartbeatReply {
            round: reader.u64()?,
            received: reader.index()?,
            report: reader.u8().filter(|bits| *bits < 8).map(|bits| Report {
                has_space: bits & 1 != 0,
                fit_to_lead: bits & 2 != 0,
                tail_uncertain: bits & 4 != 0,
            })?,
        },
        kind::SNAPSHOT_REPLY => Body::SnapshotReply {
            snapshot: read_snapshot(reader)?,
            next_offset: reader.u64()?,
        },
        kind::LAST_INDEX => Body::LastIndex {
            index: reader.index()?,
        },
        kind::EXCLUSION => Body::Exclusion(Exclusion {
            after: reader.entry_id()?,
            slots: reader.u8()?,
        }),
        kind::DISK_PROBE => Body::DiskProbe { id: reader.u64()? },
        kind::DISK_PROBE_REPLY => Body::DiskProbeReply {
            id: reader.u64()?,
            write_ms: reader.u64()?,
        },
        kind::TIMEOUT_NOW => Body::TimeoutNow,
        kind::LEADER_PROBE => Body::LeaderProbe,
        kind::NOT_LEADING => Body::NotLeading,
        kind::STALE_TERM => Body::StaleTerm,
        kind::NEEDS_SNAPSHOT => Body::NeedsSnapshot,
        _ => return None,
    };
    Some((body, &[]))
}

/// The payloads must match the kind and count that the message declares.
fn read_append<'a>(reader: &mut Reader<'a>) -> Option<(Body, &'a [u8])> {
    let (previous, commit) = (reader.entry_id()?, reader.index()?);
    let (term, count, entries) = (Term(reader.u64()?), reader.u32()?, reader.u8()?);
    reader.zeros::<3>()?;
    let payloads = reader.rest();
    let kind = match (entries, count) {
        (NOOP, 0..=1) => AppendKind::Noop,
        (COMMANDS, 0..=MAX_APPEND_ENTRIES) => AppendKind::Commands,
        (CONFIG, 1) => {
            let members = ticketing_raftlog::payloads(payloads).next()?;
            AppendKind::Config(Config::decode_members(members).ok()?)
        }
        _ => return None,
    };
    let first = LogIndex(previous.index.0.saturating_add(1));
    let records = RunRef {
        kind: kind.into(),
        term,
        first,
        payloads,
    };
    if records.checked_len()? != count as usize
        || (entries == NOOP && records.records().any(|it| Noop::of(&it).is_none()))
    {
        return None;
    }
    let bytes = payloads.len() as u64;
    let run = Run {
        term,
        count,
        bytes,
        kind,
    };
    let body = Body::Append {
        previous,
        run,
        commit,
    };
    (bytes <= MAX_APPEND_BYTES).then_some((body, payloads))
}

fn read_snapshot_chunk<'a>(reader: &mut Reader<'a>) -> Option<(Body, &'a [u8])> {
    let (snapshot, offset, index) = (read_snapshot(reader)?, reader.u64()?, reader.index()?);
    let config_bytes = reader.u32()? as usize;
    let config = Config::decode_members(reader.bytes(config_bytes)?).ok()?;
    let chunk = reader.rest();
    let body = Body::SnapshotChunk {
        snapshot,
        config: ConfigEntry { index, config },
        offset,
        bytes: chunk.len() as u32,
    };
    (chunk.len() <= SNAPSHOT_CHUNK_BYTES as usize).then_some((body, chunk))
}

fn put_ballot(out: &mut Vec<u8>, ballot: Ballot) {
    match ballot {
        Ballot::Refused => out.push(0),
        Ballot::Granted => out.push(1),
        Ballot::Uncertain(term) => {
            out.push(2);
            put_u64(out, term.0);
        }
    }
}

fn read_ballot(reader: &mut Reader<'_>) -> Option<Ballot> {
    match reader.u8()? {
        0 => Some(Ballot::Refused),
        1 => Some(Ballot::Granted),
        2 => Some(Ballot::Uncertain(Term(reader.u64()?))),
        _ => None,
    }
}

fn put_snapshot(out: &mut Vec<u8>, snapshot: Snapshot) {
    put_entry_id(out, snapshot.last);
    put_u64(out, snapshot.bytes);
    put_u64(out, snapshot.id);
}

fn read_snapshot(reader: &mut Reader<'_>) -> Option<Snapshot> {
    Some(Snapshot {
        last: reader.entry_id()?,
        bytes: reader.u64().filter(|bytes| *bytes > 0)?,
        id: reader.u64()?,
    })
}
