//! The peer protocol. The JSON in some of its frames is in `tests/fixtures/json-examples`.

use ticketing_core::metrics::health::{Problem, Problems};
use ticketing_core::peers::wire::hello::{
    SUPPORTED_VERSIONS, dialer_proof, encode_decision, parse_decision, verify_dialer,
};
use ticketing_core::peers::wire::{
    AddressesBuffer, Body, CommitAge, CommitAges, Decision, Frame, HEADER_BYTES, Hello, Keepalive,
    Malformed, Parsed, Versions, parse,
};
use ticketing_core::replica::DiskOpKind;
use ticketing_raftlog::encode_payload;
use ticketing_raftlog::raft::{AppendKind, Ballot, Body as Raft, Report, Run, Snapshot};

use super::pins::{Format, decoded, written};
use super::segment::noop;
use super::values::*;

const TOKEN: &[u8] = b"the-peer-token";

#[test]
fn the_peer_protocol_is_pinned() {
    // A build must be able to speak each version that it offers.
    for version in SUPPORTED_VERSIONS.oldest..=SUPPORTED_VERSIONS.newest() {
        let versions = version.into()..=version.into();
        let mut format = Format::new("peer", versions, "hello::SUPPORTED_VERSIONS");
        add_handshake(&mut format, version);
        let frames = (0..2).flat_map(|n| {
            bodies(n).into_iter().map(move |body| Frame {
                term: term(n + 9),
                body,
            })
        });
        let encode = |frame: &Frame<'_>| written(|out| frame.encode(out));
        format.add("frame", frames, encode, decode_frame);
        let ages = |bytes: &[u8]| decoded(CommitAges(bytes).iter().next()?);
        let encode = |age: &CommitAge| written(|out| age.encode(out));
        format.add("commit-age", (0..2).map(commit_age), encode, ages);
        add_keepalive_positions(&mut format);
        format.check();
    }
}

fn add_handshake(format: &mut Format, version: u16) {
    let hellos = [0, 1].map(|n| hello(n, version));
    format.add(
        "hello",
        hellos,
        |hello| hello.encode().into(),
        |bytes| decoded(Hello::parse(bytes.try_into().ok()?).ok()?),
    );
    let [first, second] = &hellos;
    format.add(
        "proof",
        [true],
        |_| dialer_proof(TOKEN, first, second).into(),
        |bytes| decoded(verify_dialer(TOKEN, first, second, bytes.try_into().ok()?)),
    );
    let decisions = |reason| every_variant!(Decision: Accepted, Refused(reason));
    format.add(
        "verdict",
        reasons().into_iter().flat_map(decisions),
        |decision| encode_decision(TOKEN, first, second, *decision).into(),
        |bytes| {
            decoded(parse_decision(
                TOKEN,
                first,
                second,
                bytes.try_into().ok()?,
            )?)
        },
    );
}

/// The meaning of each bit of a keepalive's problems, and of each of its disk waits. A peer ignores those that it
/// does not know, so these two enums may grow at their ends. Do not add their new variants here.
fn add_keepalive_positions(format: &mut Format) {
    use DiskOpKind::*;
    use Problem::*;
    #[rustfmt::skip]
    let problems = [
        Unreachable, Silent, Lagging, NoLeader, ExecutorStalled, DiskHung, DiskFull, StorageDamaged, DataDirMoved,
        ConfigInvalid, Diverged, Refused, CertificateExpired, TokensAhead, TailUncertain,
    ];
    #[rustfmt::skip]
    let waits = [
        WriteLog, WriteState, ReadLogForShards, ReadLogForPeer, Allocate, WriteSnapshot, LoadSnapshot,
        ReadSnapshotForPeer, StoreSnapshot, InstallSnapshot, Scrub, CheckDir, SaveCommitTimes, SavePeers, WriteAuditLog,
    ];
    let bits = |problem: &Problem| Problems::default().with(Some(*problem)).bits();
    format.add(
        "problem",
        problems,
        |problem| vec![bits(problem).ilog2() as u8],
        |bytes| decoded(problems.get(usize::from(bytes[0]))?),
    );
    format.add(
        "disk-wait",
        waits,
        |kind| vec![*kind as u8],
        |bytes| decoded(waits.get(usize::from(bytes[0]))?),
    );
}

/// Corrects the frame's length and checksum first, which would hide every other change.
fn decode_frame(bytes: &[u8]) -> Option<String> {
    let mut frame = bytes.to_vec();
    frame[..4].copy_from_slice(&((bytes.len() - HEADER_BYTES) as u32).to_le_bytes());
    if let Parsed::Malformed(Malformed::Checksum { computed, .. }) = parse(&frame) {
        frame[16..20].copy_from_slice(&computed.to_le_bytes());
    }
    match parse(&frame) {
        Parsed::Frame { frame, .. } => decoded(frame),
        _ => None,
    }
}

fn hello(n: u32, version: u16) -> Hello {
    Hello {
        versions: Versions {
            oldest: version,
            more: n as u8,
        },
        slot: pick(&[2, 255], n),
        cluster_id: bytes(n + 0x10),
        node_id: bytes(n + 0x20),
        incarnation: bytes(n + 0x30),
        start_counter: u64::from(n) + 7,
        process: bytes(n + 0x40),
        term: u64::from(n) + 8,
        last: entry(n),
        tail_uncertain: is_odd(n),
        nonce: bytes(n + 0x50),
        token_offset: u64::from(n) + 9,
        start_history: std::array::from_fn(|at| bytes(n + 4 * at as u32)),
    }
}

fn bodies(n: u32) -> Vec<Body<'static>> {
    let (number, json) = (u64::from(n) + 5, pick(&[b"{}", b"[]"], n));
    let addresses: &mut AddressesBuffer = Box::leak(Box::default());
    for first in 0..=n {
        assert!(addresses.push(bytes(first), ["node-1:6225", "[::1]:5225"]));
    }
    let ages = written(|out| (0..=n).for_each(|own| commit_age(own).encode(out)));
    let mut bodies = Vec::from(every_variant!(Body:
        Raft(Raft::TimeoutNow, &[]),
        Release { number, token: number + 1, key: key(n) },
        ReleaseReply { number },
        StateHash { index: index(n + 72), hash: u128::from_le_bytes(bytes(n)) },
        Ready,
        Alive(keepalive(n)),
        Addresses(addresses.addresses()),
        Admin(json),
        CommitAges(CommitAges(ages.leak())),
        Profile(json),
    ));
    bodies.extend(raft_bodies(n));
    bodies
}

fn keepalive(n: u32) -> Keepalive {
    Keepalive {
        problems: pick(&[0, u32::MAX - 2], n),
        receiver_lags: is_odd(n),
        durable_commit: entry(n),
        is_willing: !is_odd(n),
        commit_ms: u64::from(n) + 10,
        disk_waits_ms: std::array::from_fn(|kind| n + 700 + kind as u32),
        heard_slots: n as u8 + 5,
        sent_ms: u64::from(n) + 11,
        echo_ms: u64::from(n) + 12,
    }
}

fn commit_age(n: u32) -> CommitAge {
    CommitAge {
        token: u64::from(n) + 13,
        age_ms: n + 14,
    }
}

fn raft_bodies(n: u32) -> Vec<Body<'static>> {
    let (last, commit, round) = (entry(n), index(n + 69), u64::from(n) + 12);
    let snapshot = Snapshot {
        last,
        bytes: round + 9_000,
        id: round + 1,
    };
    let report = |bit| Report {
        has_space: bit == 0,
        fit_to_lead: bit == 1,
        tail_uncertain: bit == 2,
    };
    let ballots = every_variant!(Ballot: Refused, Granted, Uncertain(term(n + 2)));
    let kinds = every_variant!(AppendKind: Noop, Commands, Config(config(n + 1)));
    let mut bodies = Vec::new();
    for at in 0..ballots.len().max(kinds.len()) as u32 {
        let ballot = pick(&ballots, at);
        let (run, records) = run(n, pick(&kinds, at));
        let chunk = key(n);
        let messages = every_variant!(Raft:
            PreVote { last },
            PreVoteReply { ballot },
            Vote { last, transfer: is_odd(n) },
            VoteReply { ballot },
            Append { previous: last, run, commit },
            Matched { up_to: commit },
            Conflict { refused: commit, hint: last },
            Heartbeat { round, commit, rank: n as u8 },
            HeartbeatReply { round, received: commit, report: report(at) },
            SnapshotChunk { snapshot, config: config_entry(n + 1), offset: round, bytes: chunk.len() as u32 },
            SnapshotReply { snapshot, next_offset: round },
            TimeoutNow,
            LeaderProbe,
            NotLeading,
            StaleTerm,
            NeedsSnapshot,
            LastIndex { index: commit },
            DiskProbe { id: round },
            DiskProbeReply { id: round, write_ms: round + 900 },
            Exclusion(exclusion(n)),
        );
        for message in messages {
            let body = match message {
                Raft::Append { .. } => Body::Raft(message, records),
                Raft::SnapshotChunk { .. } => Body::Raft(message, chunk),
                _ => Body::Raft(message, &[]),
            };
            if !bodies.contains(&body) {
                bodies.push(body);
            }
        }
    }
    bodies
}

/// A run and its records.
fn run(n: u32, kind: AppendKind) -> (Run, &'static [u8]) {
    let (count, payload) = match kind {
        AppendKind::Noop => (1, noop(n).encode()),
        AppendKind::Config(config) => (1, written(|out| config.encode(out))),
        _ => (2 * n, b"command".to_vec()),
    };
    let record = written(|out| encode_payload(out, |out| out.extend(payload)));
    let records = record.repeat(count as usize).leak();
    let run = Run {
        term: term(n + 3),
        count,
        bytes: records.len() as u64,
        kind,
    };
    (run, records)
}
