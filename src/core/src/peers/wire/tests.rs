//! Peer protocol tests: round trips, malformed frames and handshake authentication.

mod document;

use proptest::prelude::*;
use ticketing_protocol::limits::ADDRESS_MAX_BYTES;
use ticketing_raftlog::format::PAYLOAD_PREFIX_BYTES;
use ticketing_raftlog::limits::{
    MAX_APPEND_BYTES, MAX_APPEND_ENTRIES, MAX_PAYLOAD_BYTES, SNAPSHOT_CHUNK_BYTES,
};
use ticketing_raftlog::raft::{
    AppendKind, Ballot, Body as Raft, Config, ConfigEntry, EntryId, Exclusion, Report, Run,
    Snapshot,
};
use ticketing_raftlog::{LogIndex, NodeId, Term, encode_payload};

use super::addresses::LISTED_NODES_MAX;
use super::body::KINDS;
use super::hello::{
    DECISION_LEN, HELLO_LEN, PROOF_LEN, dialer_proof, encode_decision, parse_decision,
    verify_dialer,
};
use super::*;
use crate::fencing::Noop;
use crate::limits::PEER_BODY_MAX;

const LAST: EntryId = EntryId {
    term: Term(3),
    index: LogIndex(70),
};
const SNAPSHOT: Snapshot = Snapshot {
    last: LAST,
    bytes: 9_000,
    id: 0x1122_3344_5566_7788,
};
const TOKEN: &[u8] = b"a-token-that-only-peers-know";

fn encoded(body: Body<'_>) -> Vec<u8> {
    let (mut bytes, term) = (Vec::new(), Term(9));
    Frame { term, body }.encode(&mut bytes);
    bytes
}

fn is_valid(body: Body<'_>) -> bool {
    matches!(parse(&encoded(body)), Parsed::Frame { .. })
}

/// Recomputes the checksum of a modified frame.
fn sealed(mut frame: Vec<u8>) -> Vec<u8> {
    frame[16..20].fill(0);
    let crc = crc32c::crc32c(&frame);
    frame[16..20].copy_from_slice(&crc.to_le_bytes());
    frame
}

fn node(n: u8) -> [u8; 16] {
    [n; 16]
}

fn members() -> Config {
    Config::new(&[1, 2, 3].map(|n| NodeId(node(n))), &[]).unwrap()
}

fn records(count: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_payload(&mut bytes, |out| out.extend_from_slice(payload));
    bytes.repeat(count as usize)
}

fn append(kind: AppendKind, count: u32, records: &[u8]) -> Body<'_> {
    let (term, bytes) = (LAST.term, records.len() as u64);
    let run = Run {
        term,
        count,
        bytes,
        kind,
    };
    let (previous, commit) = (LAST, LogIndex(69));
    Body::Raft(
        Raft::Append {
            previous,
            run,
            commit,
        },
        records,
    )
}

fn chunk(bytes: &[u8]) -> Body<'_> {
    let (index, config) = (LogIndex(61), members());
    let chunk = Raft::SnapshotChunk {
        snapshot: SNAPSHOT,
        config: ConfigEntry { index, config },
        offset: 4_096,
        bytes: bytes.len() as u32,
    };
    Body::Raft(chunk, bytes)
}

fn address_list(count: usize) -> AddressesBuffer {
    let mut address_list = AddressesBuffer::default();
    for number in 1..=count {
        assert!(address_list.push([number as u8; 16], [&address(number), "c:1"]));
    }
    address_list
}

fn address(number: usize) -> String {
    format!("node-{number}:6225")
}

/// One body of each kind.
fn bodies() -> Vec<Body<'static>> {
    let (last, index) = (LAST, LogIndex(72));
    let raft = |body| Body::Raft(body, &[]);
    let report = Report {
        has_space: true,
        fit_to_lead: false,
        tail_uncertain: true,
    };
    vec![
        raft(Raft::PreVote { last }),
        raft(Raft::PreVoteReply {
            ballot: Ballot::Uncertain(last.term),
        }),
        raft(Raft::Vote {
            last,
            transfer: true,
        }),
        raft(Raft::VoteReply {
            ballot: Ballot::Refused,
        }),
        append(AppendKind::Commands, 2, records(2, b"command").leak()),
        raft(Raft::Matched { up_to: index }),
        raft(Raft::Conflict {
            refused: index,
            hint: last,
        }),
        raft(Raft::Heartbeat {
            round: 12,
            commit: index,
            rank: 1,
        }),
        raft(Raft::HeartbeatReply {
            round: 12,
            received: index,
            report,
        }),
        chunk(b"some of the file"),
        raft(Raft::SnapshotReply {
            snapshot: SNAPSHOT,
            next_offset: 8_192,
        }),
        raft(Raft::TimeoutNow),
        raft(Raft::LeaderProbe),
        raft(Raft::NotLeading),
        raft(Raft::StaleTerm),
        raft(Raft::NeedsSnapshot),
        raft(Raft::LastIndex { index }),
        raft(Raft::DiskProbe { id: 3 }),
        raft(Raft::DiskProbeReply {
            id: 3,
            write_ms: 900,
        }),
        raft(Raft::Exclusion(Exclusion {
            after: EntryId {
                term: Term(2),
                index,
            },
            slots: 0b100,
        })),
        Body::Release {
            number: 5,
            token: 71,
            key: b"seat/A-12",
        },
        Body::ReleaseReply { number: 5 },
        Body::StateHash {
            index,
            hash: u128::MAX - 1,
        },
        Body::Ready,
        Body::Alive(super::Keepalive {
            problems: 0x21,
            receiver_lags: true,
            durable_commit: last,
            is_willing: true,
            commit_ms: 10,
            disk_waits_ms: std::array::from_fn(|kind| 700 + kind as u32),
            heard_slots: 0b101,
            sent_ms: 11,
            echo_ms: 12,
        }),
        Body::Addresses(Box::leak(Box::new(address_list(2))).addresses()),
        Body::Admin(b"{}"),
        Body::CommitAges(CommitAges(&[7; 24])),
        Body::Profile(b"{}"),
    ]
}

#[test]
fn every_kind_round_trips() {
    let bodies = bodies();
    let kinds: Vec<u8> = bodies.iter().map(|body| encoded(*body)[4]).collect();
    assert_eq!(kinds, KINDS, "the samples must cover every kind");
    for body in bodies {
        let frame = Frame {
            term: Term(9),
            body,
        };
        let bytes = encoded(body);
        for end in 0..bytes.len() {
            let need = if end < HEADER_BYTES {
                HEADER_BYTES
            } else {
                bytes.len()
            };
            assert_eq!(parse(&bytes[..end]), Parsed::Incomplete { need });
        }
        let mut followed = bytes.clone();
        followed.extend_from_slice(&[0xff; 40]);
        let consumed = bytes.len();
        assert_eq!(parse(&followed), Parsed::Frame { frame, consumed });
    }
}

#[test]
fn detects_every_bit_flip() {
    for body in bodies() {
        let bytes = encoded(body);
        // Pad the buffer so that a bit flip that increases the length field is reported as
        // `Malformed` rather than `Incomplete`.
        let mut padded = vec![0; PEER_BODY_MAX + HEADER_BYTES];
        padded[..bytes.len()].copy_from_slice(&bytes);
        for bit in 0..bytes.len() * 8 {
            padded[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(parse(&padded), Parsed::Malformed(_)), "bit {bit}");
            padded[bit / 8] ^= 1 << (bit % 8);
        }
    }
}

#[test]
fn validates_body_length_per_kind() {
    for body in bodies() {
        let bytes = encoded(body);
        let open_ended = matches!(
            body,
            Body::Raft(Raft::SnapshotChunk { .. }, _)
                | Body::Release { .. }
                | Body::Admin(_)
                | Body::Profile(_)
        );
        // A truncated list still parses if it ends between two items.
        let is_list = matches!(body, Body::Addresses(_) | Body::CommitAges(_));
        let longer = {
            let mut frame = bytes.clone();
            frame.push(b'x');
            let length = (frame.len() - HEADER_BYTES) as u32;
            frame[..4].copy_from_slice(&length.to_le_bytes());
            sealed(frame)
        };
        let accepted = matches!(parse(&longer), Parsed::Frame { .. });
        assert_eq!(accepted, open_ended, "{body:?} with a trailing byte");
        for removed in 1..=bytes.len() - HEADER_BYTES {
            let mut frame = bytes[..bytes.len() - removed].to_vec();
            let length = (frame.len() - HEADER_BYTES) as u32;
            frame[..4].copy_from_slice(&length.to_le_bytes());
            match parse(&sealed(frame)) {
                Parsed::Malformed(Malformed::Body { .. }) => {}
                Parsed::Frame { frame, .. } if open_ended || is_list => {
                    assert_ne!(frame.body, body);
                }
                other => panic!("{body:?} truncated by {removed}: {other:?}"),
            }
        }
    }
}

#[test]
fn rejects_invalid_field_values() {
    // The message kind, an offset in the body of that kind's sample, and an invalid byte.
    for (kind, at, byte) in [
        (3, 16, 2),     // flag
        (4, 0, 3),      // ballot
        (9, 16, 8),     // status bits
        (32, 8, 0),     // fencing token
        (32, 16, b' '), // key
        (5, 32, 0),     // entry count
        (5, 32, 1),
        (5, 32, 3),
        (5, 36, 0), // entry kind
        (5, 36, 2),
        (5, 36, 3),
        (5, 40, 8),   // payload length
        (5, 37, 1),   // reserved
        (10, 48, 53), // configuration length
        (10, 49, 1),
        (10, 52, 2),    // number of voters
        (37, 16, 0),    // address length
        (37, 18, 0xff), // address text
    ] {
        let mut bytes = bodies()
            .into_iter()
            .map(encoded)
            .find(|it| it[4] == kind)
            .unwrap();
        bytes[HEADER_BYTES + at] = byte;
        let bytes = sealed(bytes);
        assert!(
            matches!(parse(&bytes), Parsed::Malformed(Malformed::Body { .. })),
            "kind {kind}, byte {at}"
        );
    }
    let (snapshot, next_offset) = (
        Snapshot {
            bytes: 0,
            ..SNAPSHOT
        },
        0,
    );
    assert!(!is_valid(Body::Raft(
        Raft::SnapshotReply {
            snapshot,
            next_offset
        },
        &[]
    )));

    let frame = encoded(Body::Ready);
    for (at, byte) in [(5, 1), (7, 1), (20, 1), (23, 1)] {
        let mut changed = frame.clone();
        changed[at] = byte;
        assert_eq!(
            parse(&sealed(changed)),
            Parsed::Malformed(Malformed::Reserved)
        );
    }
    for kind in (0..=255).filter(|kind| !KINDS.contains(kind)) {
        let mut changed = frame.clone();
        changed[4] = kind;
        assert_eq!(
            parse(&sealed(changed)),
            Parsed::Malformed(Malformed::Kind(kind))
        );
    }
}

#[test]
fn noops_and_configurations_are_valid_and_sent_alone() {
    let (noop, mut config) = (Noop::new(LAST.index.next(), 0, 0).encode(), Vec::new());
    members().encode(&mut config);
    for (kind, payload) in [
        (AppendKind::Noop, noop),
        (AppendKind::Config(members()), config),
    ] {
        let valid = |count, payload| is_valid(append(kind, count, &records(count, payload)));
        assert!(valid(0, &payload) && valid(1, &payload), "{kind:?}");
        // Raft rejects an index that is out of range, so parsing must get that far.
        let mut frame = encoded(append(kind, 1, &records(1, &payload)));
        frame[HEADER_BYTES + 8..][..8].fill(0xfe);
        assert!(matches!(parse(&sealed(frame)), Parsed::Frame { .. }));
        assert!(!valid(2, &payload) && !valid(1, b"junk"), "{kind:?}");
    }
}

#[test]
fn address_list_round_trips_and_is_bounded() {
    let mut address_list = address_list(LISTED_NODES_MAX);
    assert!(!address_list.push([99; 16], [&address(99), "c:1"]));
    let fits = |bytes| AddressesBuffer::default().push([1; 16], ["p:1", &"a".repeat(bytes)]);
    assert!(fits(ADDRESS_MAX_BYTES) && !fits(ADDRESS_MAX_BYTES + 1) && !fits(0));
    let body = Body::Addresses(address_list.addresses());
    let mut frame = encoded(body);
    let Parsed::Frame { frame: parsed, .. } = parse(&frame) else {
        panic!("{:?}", parse(&frame));
    };
    let Body::Addresses(read) = parsed.body else {
        panic!("{parsed:?}");
    };
    let read: Vec<_> = read.iter().collect();
    assert_eq!(read.len(), LISTED_NODES_MAX);
    for (i, &entry) in read.iter().enumerate() {
        assert_eq!(entry, ([i as u8 + 1; 16], [&*address(i + 1), "c:1"]));
    }
    let one = frame[HEADER_BYTES..][..23 + address(1).len()].to_vec();
    frame.extend_from_slice(&one);
    let length = (frame.len() - HEADER_BYTES) as u32;
    frame[..4].copy_from_slice(&length.to_le_bytes());
    assert!(matches!(parse(&sealed(frame)), Parsed::Malformed(_)));
}

#[test]
fn enforces_size_limits() {
    let commands = |count, payload: &[u8]| {
        let records = records(count, payload);
        (
            records.len() as u64,
            is_valid(append(AppendKind::Commands, count, &records)),
        )
    };
    let largest =
        vec![7; (MAX_APPEND_BYTES / u64::from(MAX_APPEND_ENTRIES)) as usize - PAYLOAD_PREFIX_BYTES];
    assert_eq!(
        commands(MAX_APPEND_ENTRIES, &largest),
        (MAX_APPEND_BYTES, true)
    );
    assert!(!commands(MAX_APPEND_ENTRIES + 1, b"").1);
    assert_eq!(
        commands(64, &[7; MAX_PAYLOAD_BYTES]),
        (MAX_APPEND_BYTES + 128, false)
    );
    let overlong = [
        &(MAX_PAYLOAD_BYTES as u16 + 1).to_le_bytes()[..],
        &[7; MAX_PAYLOAD_BYTES + 1],
    ]
    .concat();
    assert!(
        commands(1, &[7; MAX_PAYLOAD_BYTES]).1
            && !is_valid(append(AppendKind::Commands, 1, &overlong))
    );
    let file = vec![7; SNAPSHOT_CHUNK_BYTES as usize + 1];
    assert!(is_valid(chunk(&file[1..])) && !is_valid(chunk(&file)));
    let mut header = vec![0; HEADER_BYTES];
    header[..4].copy_from_slice(&(PEER_BODY_MAX as u32).to_le_bytes());
    let need = HEADER_BYTES + PEER_BODY_MAX;
    assert_eq!(parse(&header), Parsed::Incomplete { need });
    let beyond = PEER_BODY_MAX as u32 + 1;
    header[..4].copy_from_slice(&beyond.to_le_bytes());
    assert_eq!(
        parse(&header),
        Parsed::Malformed(Malformed::TooLong(beyond)),
        "the length must be rejected from the header alone"
    );
}

fn hello(n: u8) -> Hello {
    Hello {
        tail_uncertain: n == 1,
        versions: hello::SUPPORTED_VERSIONS,
        token_offset: 5,
        start_history: [[n; 4]; hello::START_HISTORY_LEN],
        slot: n,
        cluster_id: [0xc1; 16],
        node_id: node(n),
        incarnation: [n + 0x10; 16],
        start_counter: 7,
        process: [n + 0x30; 16],
        term: 4,
        last: LAST,
        nonce: [n + 0x20; 32],
    }
}

#[test]
fn hello_round_trips_and_validates() {
    for slot in [0, 4, 255] {
        let sent = Hello { slot, ..hello(1) };
        assert_eq!(Hello::parse(&sent.encode()), Ok(sent));
    }
    let bytes = hello(1).encode();
    for at in 0..HELLO_LEN {
        let mut changed = bytes;
        changed[at] ^= 0x40;
        let parsed = Hello::parse(&changed);
        match at {
            0..8 => assert_eq!(parsed, Err(HelloError::Magic)),
            8 | 9 => assert!(matches!(parsed, Err(HelloError::Version(_)))),
            // Byte 11 only widens the supported version range, so the hello stays valid.
            11 => assert_eq!(parsed.map(|hello| hello.encode()), Ok(changed)),
            10 | 12..16 => assert_eq!(parsed, Err(HelloError::Field)),
            _ => assert_ne!(parsed, Ok(hello(1))),
        }
    }
    let mut never_started = bytes;
    never_started[64..72].fill(0);
    assert_eq!(Hello::parse(&never_started), Err(HelloError::Field));
}

#[test]
fn proofs_bind_token_direction_and_hellos() {
    let (acceptor, dialer) = (hello(1), hello(2));
    let proof = dialer_proof(TOKEN, &acceptor, &dialer);
    assert!(verify_dialer(TOKEN, &acceptor, &dialer, &proof));
    assert!(!verify_dialer(b"another", &acceptor, &dialer, &proof));
    assert!(!verify_dialer(TOKEN, &dialer, &acceptor, &proof));
    for at in 16..HELLO_LEN {
        for which in 0..2 {
            let mut hellos = [acceptor.encode(), dialer.encode()];
            hellos[which][at] ^= 1;
            let [Ok(a), Ok(d)] = hellos.map(|bytes| Hello::parse(&bytes)) else {
                panic!("the mutated hello should still parse");
            };
            assert!(!verify_dialer(TOKEN, &a, &d, &proof), "byte {at}");
        }
    }
    for at in 0..PROOF_LEN {
        let mut changed = proof;
        changed[at] ^= 1;
        assert!(!verify_dialer(TOKEN, &acceptor, &dialer, &changed));
    }

    for decision in Decision::ALL {
        let bytes = encode_decision(TOKEN, &acceptor, &dialer, decision);
        let parsed = parse_decision(TOKEN, &acceptor, &dialer, &bytes);
        assert_eq!(parsed, Some(decision));
        assert_eq!(parse_decision(b"another", &acceptor, &dialer, &bytes), None);
        // The acceptor's own decision must not pass as the dialer's.
        assert_eq!(parse_decision(TOKEN, &dialer, &acceptor, &bytes), None);
        for at in 0..DECISION_LEN {
            let mut changed = bytes;
            changed[at] ^= 1;
            assert_eq!(
                parse_decision(TOKEN, &acceptor, &dialer, &changed),
                None,
                "a tampered decision must be rejected"
            );
        }
        // Echoing the dialer's proof back must not pass as the acceptor's proof.
        let mut reflected = bytes;
        reflected[1..].copy_from_slice(&proof);
        assert_eq!(parse_decision(TOKEN, &acceptor, &dialer, &reflected), None);
    }
}

#[test]
fn negotiates_highest_common_version() {
    let versions = |oldest, newest: u16| Versions {
        oldest,
        more: (newest - oldest) as u8,
    };
    for (one, other, agreed) in [
        (versions(1, 1), versions(1, 1), Some(1)),
        (versions(1, 1), versions(1, 2), Some(1)),
        (versions(1, 3), versions(2, 5), Some(3)),
        (versions(2, 3), versions(3, 3), Some(3)),
        (versions(1, 1), versions(2, 2), None),
        (versions(1, 2), versions(3, 256), None),
    ] {
        assert_eq!(one.agree(other), agreed, "{one} and {other}");
        assert_eq!(other.agree(one), agreed, "{other} and {one}");
    }
    let beyond = Versions {
        oldest: u16::MAX,
        more: u8::MAX,
    };
    assert_eq!(beyond.newest(), u16::MAX);
}

#[test]
fn requires_overlapping_versions() {
    let newest = hello::SUPPORTED_VERSIONS.newest();
    let of = |oldest, more| Hello {
        versions: Versions { oldest, more },
        ..hello(1)
    };
    let later = of(newest, 1);
    assert_eq!(Hello::parse(&later.encode()), Ok(later));
    // The authentication proof covers the version range, so an attacker cannot alter the range to
    // force a downgrade.
    let proof = dialer_proof(TOKEN, &hello(2), &later);
    assert!(verify_dialer(TOKEN, &hello(2), &later, &proof));
    assert!(!verify_dialer(TOKEN, &hello(2), &of(newest, 0), &proof));

    let incompatible = of(newest + 1, 3);
    let refused = Hello::parse(&incompatible.encode());
    assert_eq!(refused, Err(HelloError::Version(incompatible.versions)));
    let message = refused.unwrap_err().to_string();
    assert!(
        message.contains("protocol versions 3 to 6")
            && message.contains("this node supports versions 1 to 2")
    );
}

#[test]
fn hello_announces_versions_one_and_two() {
    // The bytes encode protocol version 1 (u16), the sender's slot 3, a count of 1 additional
    // supported version, and four reserved zeros.
    let bytes = hello(3).encode();
    assert_eq!(bytes[8..16], [1, 0, 3, 1, 0, 0, 0, 0]);
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200), kind in any::<u8>()) {
        let _ = parse(&bytes);
        if bytes.len() >= HEADER_BYTES {
            // Give the random bytes a valid header and checksum, so that they reach the body
            // parser.
            let mut frame = bytes;
            let length = (frame.len() - HEADER_BYTES) as u32;
            frame[..4].copy_from_slice(&length.to_le_bytes());
            frame[4] = kind % 40;
            frame[5..8].fill(0);
            frame[20..24].fill(0);
            let frame = sealed(frame);
            if let Parsed::Frame { frame: read, consumed } = parse(&frame) {
                prop_assert_eq!(consumed, frame.len());
                let mut again = Vec::new();
                read.encode(&mut again);
                prop_assert_eq!(again, frame);
            }
        }
    }
}
