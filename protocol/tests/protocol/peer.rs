//! Peer protocol tests: round trips, malformed frames and handshake authentication.

use proptest::prelude::*;
use ticketing_protocol::limits::{
    PEER_ADDRESS_MAX_BYTES, PEER_ADDRESSES_MAX, PEER_BODY_MAX, PEER_CHUNK_MAX,
    PEER_CONFIG_MAX_BYTES, PEER_ENTRIES_MAX, PEER_HEADER_BYTES, PEER_RECORDS_MAX_BYTES,
};
use ticketing_protocol::peer::body::KINDS;
use ticketing_protocol::peer::hello::{
    self, HELLO_LEN, PROOF_LEN, VERDICT_LEN, dialer_proof, encode_verdict, parse_verdict,
    verify_dialer,
};
use ticketing_protocol::peer::{
    AddressesBuffer, Body, CommitAges, EntryId, Frame, Hello, HelloError, Kind, Malformed, Parsed,
    Refusal, Report, Run, SnapshotId, Verdict, Versions, parse,
};

const TOKEN: &[u8] = b"a-token-that-only-peers-know";

fn encoded(frame: &Frame<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame.encode(&mut bytes);
    bytes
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

/// A dummy Raft membership configuration. The protocol crate never parses these bytes.
fn members() -> Vec<u8> {
    vec![7; 84]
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
fn bodies<'a>(config: &'a [u8], address_list: &'a AddressesBuffer) -> Vec<Body<'a>> {
    let last = EntryId { term: 3, index: 70 };
    let snapshot = SnapshotId {
        last,
        bytes: 9_000,
        id: 0x1122_3344_5566_7788,
    };
    vec![
        Body::PreVote { last },
        Body::PreVoteReply { granted: true },
        Body::Vote {
            last,
            transfer: true,
        },
        Body::VoteReply { granted: false },
        Body::Append {
            previous: last,
            commit: 69,
            run: Run {
                term: 3,
                count: 2,
                kind: Kind::Commands,
                records: b"two records",
            },
        },
        Body::Matched { up_to: 72 },
        Body::Conflict {
            refused: 71,
            hint: last,
        },
        Body::Heartbeat {
            round: 12,
            commit: 69,
            rank: 1,
        },
        Body::HeartbeatReply {
            round: 12,
            received: 72,
            report: Report {
                has_space: true,
                fit_to_lead: false,
            },
        },
        Body::SnapshotChunk {
            snapshot,
            offset: 4_096,
            config_index: 61,
            config,
            bytes: b"some of the file",
        },
        Body::SnapshotReply {
            snapshot,
            next_offset: 8_192,
        },
        Body::TimeoutNow,
        Body::LeaderProbe,
        Body::NotLeading,
        Body::StaleTerm,
        Body::NeedsSnapshot,
        Body::Release {
            number: 5,
            token: 71,
            key: b"seat/A-12",
        },
        Body::ReleaseReply { number: 5 },
        Body::StateHash {
            index: 70,
            hash: u128::MAX - 1,
        },
        Body::Ready,
        Body::Alive {
            problems: 0x21,
            receiver_lags: true,
            durable_commit: 9,
        },
        Body::Addresses(address_list.addresses()),
        Body::Admin(b"{}"),
        Body::CommitAges(CommitAges(&[7; 24])),
    ]
}

#[test]
fn every_kind_round_trips() {
    let (config, address_list) = (members(), address_list(2));
    let bodies = bodies(&config, &address_list);
    let kinds: Vec<u8> = bodies.iter().map(Body::kind).collect();
    assert_eq!(kinds, KINDS, "the samples must cover every kind");
    for body in bodies {
        let frame = Frame { term: 9, body };
        let bytes = encoded(&frame);
        for end in 0..bytes.len() {
            let need = if end < PEER_HEADER_BYTES {
                PEER_HEADER_BYTES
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
    let (config, address_list) = (members(), address_list(2));
    for body in bodies(&config, &address_list) {
        let bytes = encoded(&Frame { term: 9, body });
        // Pad the buffer so that a bit flip that increases the length field is reported as
        // `Malformed` rather than `Incomplete`.
        let mut padded = vec![0; PEER_BODY_MAX + PEER_HEADER_BYTES];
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
    let (config, address_list) = (members(), address_list(2));
    for body in bodies(&config, &address_list) {
        let bytes = encoded(&Frame { term: 9, body });
        let open_ended = matches!(
            body,
            Body::Append { .. }
                | Body::SnapshotChunk { .. }
                | Body::Release { .. }
                | Body::Admin(_)
        );
        // A truncated list still parses if it ends between two items.
        let is_list = matches!(body, Body::Addresses(_) | Body::CommitAges(_));
        let longer = {
            let mut frame = bytes.clone();
            frame.push(b'x');
            let length = (frame.len() - PEER_HEADER_BYTES) as u32;
            frame[..4].copy_from_slice(&length.to_le_bytes());
            sealed(frame)
        };
        let accepted = matches!(parse(&longer), Parsed::Frame { .. });
        assert_eq!(accepted, open_ended, "{body:?} with a trailing byte");
        for removed in 1..=bytes.len() - PEER_HEADER_BYTES {
            let mut frame = bytes[..bytes.len() - removed].to_vec();
            let length = (frame.len() - PEER_HEADER_BYTES) as u32;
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
    let refused = |body: Body<'_>, change: &dyn Fn(&mut [u8])| {
        let mut bytes = encoded(&Frame { term: 9, body });
        change(&mut bytes[PEER_HEADER_BYTES..]);
        let parsed = matches!(
            parse(&sealed(bytes)),
            Parsed::Malformed(Malformed::Body { .. })
        );
        assert!(parsed, "{body:?}");
    };
    refused(Body::VoteReply { granted: true }, &|body| body[0] = 2);
    let report = Report {
        has_space: true,
        fit_to_lead: true,
    };
    let reply = Body::HeartbeatReply {
        round: 1,
        received: 2,
        report,
    };
    refused(reply, &|body| body[16] = 4);
    let release = Body::Release {
        number: 1,
        token: 7,
        key: b"k",
    };
    refused(release, &|body| body[8] = 0);
    refused(release, &|body| body[16] = b' ');
    let append = |count, kind, records| Body::Append {
        previous: EntryId::default(),
        commit: 0,
        run: Run {
            term: 1,
            count,
            kind,
            records,
        },
    };
    refused(append(1, Kind::Noop, b"r"), &|body| body[36] = 3);
    refused(append(1, Kind::Noop, b"r"), &|body| body[37] = 1);
    refused(append(1, Kind::Noop, b"r"), &|body| body[32] = 2);
    refused(append(1, Kind::Commands, b"r"), &|body| body[32] = 0);
    refused(append(2, Kind::Config, b"r"), &|_| {});
    refused(append(1, Kind::Commands, b""), &|_| {});
    let config = members();
    let chunk = Body::SnapshotChunk {
        snapshot: SnapshotId {
            last: EntryId::default(),
            bytes: 1,
            id: 1,
        },
        offset: 0,
        config_index: 0,
        config: &config,
        bytes: b"",
    };
    let address_list = address_list(PEER_ADDRESSES_MAX);
    let addresses = Body::Addresses(address_list.addresses());
    refused(addresses, &|body| body[16..18].fill(0));
    refused(addresses, &|body| body[18] = 0xff);
    refused(chunk, &|body| body[16] = 0);
    refused(chunk, &|body| body[49] = 1);
    refused(chunk, &|body| body[48] = 85);

    let frame = encoded(&Frame {
        term: 9,
        body: Body::StaleTerm,
    });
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
fn address_list_round_trips_and_is_bounded() {
    let mut address_list = address_list(PEER_ADDRESSES_MAX);
    assert!(!address_list.push([99; 16], [&address(99), "c:1"]));
    let fits = |bytes| AddressesBuffer::default().push([1; 16], ["p:1", &"a".repeat(bytes)]);
    assert!(fits(PEER_ADDRESS_MAX_BYTES) && !fits(PEER_ADDRESS_MAX_BYTES + 1) && !fits(0));
    let body = Body::Addresses(address_list.addresses());
    let mut frame = encoded(&Frame { term: 9, body });
    let Parsed::Frame { frame: parsed, .. } = parse(&frame) else {
        panic!("{:?}", parse(&frame));
    };
    let Body::Addresses(read) = parsed.body else {
        panic!("{parsed:?}");
    };
    let read: Vec<_> = read.iter().collect();
    assert_eq!(read.len(), PEER_ADDRESSES_MAX);
    for (i, &entry) in read.iter().enumerate() {
        assert_eq!(entry, ([i as u8 + 1; 16], [&*address(i + 1), "c:1"]));
    }
    let one = frame[PEER_HEADER_BYTES..][..23 + address(1).len()].to_vec();
    frame.extend_from_slice(&one);
    let length = (frame.len() - PEER_HEADER_BYTES) as u32;
    frame[..4].copy_from_slice(&length.to_le_bytes());
    assert!(matches!(parse(&sealed(frame)), Parsed::Malformed(_)));
}

#[test]
fn enforces_size_limits() {
    let records = vec![7; PEER_RECORDS_MAX_BYTES + 1];
    let append = |count, records| {
        encoded(&Frame {
            term: 1,
            body: Body::Append {
                previous: EntryId::default(),
                commit: 0,
                run: Run {
                    term: 1,
                    count,
                    kind: Kind::Commands,
                    records,
                },
            },
        })
    };
    let at_limit = &records[..PEER_RECORDS_MAX_BYTES];
    assert!(matches!(
        parse(&append(PEER_ENTRIES_MAX, at_limit)),
        Parsed::Frame { .. }
    ));
    for frame in [
        append(PEER_ENTRIES_MAX + 1, at_limit),
        append(PEER_ENTRIES_MAX, &records),
    ] {
        assert!(matches!(
            parse(&frame),
            Parsed::Malformed(Malformed::Body { .. })
        ));
    }
    let config = vec![7; PEER_CONFIG_MAX_BYTES];
    let chunk = |bytes| {
        encoded(&Frame {
            term: 1,
            body: Body::SnapshotChunk {
                snapshot: SnapshotId {
                    last: EntryId::default(),
                    bytes: 1,
                    id: 1,
                },
                offset: 0,
                config_index: 0,
                config: &config,
                bytes,
            },
        })
    };
    assert!(matches!(
        parse(&chunk(&records[..PEER_CHUNK_MAX])),
        Parsed::Frame { .. }
    ));
    assert!(matches!(
        parse(&chunk(&records[..PEER_CHUNK_MAX + 1])),
        Parsed::Malformed(Malformed::Body { .. })
    ));
    let mut header = vec![0; PEER_HEADER_BYTES];
    header[..4].copy_from_slice(&(PEER_BODY_MAX as u32).to_le_bytes());
    let need = PEER_HEADER_BYTES + PEER_BODY_MAX;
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
        last: EntryId { term: 3, index: 70 },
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

    let refusals = Refusal::ALL.map(Verdict::Refused);
    for verdict in refusals.into_iter().chain([Verdict::Accepted]) {
        let bytes = encode_verdict(TOKEN, &acceptor, &dialer, verdict);
        let parsed = parse_verdict(TOKEN, &acceptor, &dialer, &bytes);
        assert_eq!(parsed, Some(verdict));
        assert_eq!(parse_verdict(b"another", &acceptor, &dialer, &bytes), None);
        // The acceptor's own verdict must not pass as the dialer's.
        assert_eq!(parse_verdict(TOKEN, &dialer, &acceptor, &bytes), None);
        for at in 0..VERDICT_LEN {
            let mut changed = bytes;
            changed[at] ^= 1;
            assert_eq!(
                parse_verdict(TOKEN, &acceptor, &dialer, &changed),
                None,
                "a tampered verdict must be rejected"
            );
        }
        // Echoing the dialer's proof back must not pass as the acceptor's proof.
        let mut reflected = bytes;
        reflected[1..].copy_from_slice(&proof);
        assert_eq!(parse_verdict(TOKEN, &acceptor, &dialer, &reflected), None);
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
        message.contains("protocol versions 2 to 5")
            && message.contains("this node supports version 1")
    );
}

#[test]
fn hello_announces_version_one() {
    // The bytes encode protocol version 1 (u16), the sender's slot 3, a count of 0 additional
    // supported versions, and four reserved zeros.
    let bytes = hello(3).encode();
    assert_eq!(bytes[8..16], [1, 0, 3, 0, 0, 0, 0, 0]);
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200), kind in any::<u8>()) {
        let _ = parse(&bytes);
        if bytes.len() >= PEER_HEADER_BYTES {
            // Give the random bytes a valid header and checksum, so that they reach the body
            // parser.
            let mut frame = bytes;
            let length = (frame.len() - PEER_HEADER_BYTES) as u32;
            frame[..4].copy_from_slice(&length.to_le_bytes());
            frame[4] = kind % 40;
            frame[5..8].fill(0);
            frame[20..24].fill(0);
            let frame = sealed(frame);
            if let Parsed::Frame { frame: read, consumed } = parse(&frame) {
                prop_assert_eq!(consumed, frame.len());
                prop_assert_eq!(encoded(&read), frame);
            }
        }
    }
}
