//! Round-trips the examples in `docs/reference/client-protocol.md`.

use crate::document::Document;
use ticketing_protocol::extension::{
    ExtAcquire, ExtReply, ExtRequest, ParsedExt, ParsedExtReply, Sequence, Target, Topology,
    parse_ext_reply, parse_ext_request,
};
use ticketing_protocol::handshake::{
    HELLO_LEN, ServerHello, client_auth, single_fingerprint, verify_client_auth,
};
use ticketing_protocol::{ErrorCode, Parsed, parse_request};

const DOCUMENT: Document = Document(include_str!(
    "../../../../docs/reference/client-protocol.md"
));

#[test]
fn handshake_example_is_valid() {
    let token = DOCUMENT.example("token");
    let hello = DOCUMENT.example("hello");
    let hello: [u8; HELLO_LEN] = hello.try_into().unwrap();
    let hello = ServerHello::parse(&hello).unwrap();
    assert_eq!(hello.encode().to_vec(), DOCUMENT.example("hello"));
    let fingerprint = single_fingerprint();
    assert_eq!(fingerprint.to_vec(), DOCUMENT.example("fingerprint"));
    let auth = client_auth(&token, &fingerprint, &hello);
    assert_eq!(auth.to_vec(), DOCUMENT.example("hmac"));
    assert!(verify_client_auth(&token, &fingerprint, &hello, &auth));
}

#[test]
fn frame_examples_round_trip() {
    let (mut requests, mut replies) = (String::new(), String::new());
    for (name, bytes) in DOCUMENT.examples() {
        let mut round_tripped = Vec::new();
        if let Some(opcode) = name.strip_prefix("request ") {
            let ParsedExt::Frame {
                request: Ok(request),
                consumed,
            } = parse_ext_request(&bytes)
            else {
                panic!("{name}: {:?}", parse_ext_request(&bytes));
            };
            assert_eq!(consumed, bytes.len());
            request.encode(&mut round_tripped);
            requests += opcode;
        } else if let Some(opcode) = name.strip_prefix("reply ") {
            let ParsedExtReply::Frame { reply, consumed } = parse_ext_reply(&bytes) else {
                panic!("{name}: {:?}", parse_ext_reply(&bytes));
            };
            assert_eq!(consumed, bytes.len());
            reply.encode(&mut round_tripped);
            replies += opcode;
        } else {
            continue;
        }
        assert_eq!(round_tripped, bytes, "{name}");
        assert!(
            name.as_bytes().ends_with(&bytes[..1]),
            "the name of example `{name}` should end with its frame's opcode"
        );
    }
    assert_eq!(
        (requests.as_str(), replies.as_str()),
        ("ARShascpmd", "AREMLhqlxacpd")
    );
}

#[test]
fn resume_example_means_what_the_text_says() {
    let sequence = Sequence {
        term: 4,
        arrival: 17,
    };
    let resume = ExtAcquire {
        name: None,
        request_id: 6,
        acquire_id: 9,
        attempt: 2,
        sequence: Some(sequence),
        wait_ms: 59_000,
        lease_s: 30,
        target: Target::Key(b"seat/A-12"),
        sharing: Default::default(),
    };
    let mut bytes = Vec::new();
    ExtReply::Queued {
        request_id: 5,
        sequence,
        position: ticketing_protocol::extension::Position {
            ahead: 3,
            wait_ms: None,
        },
    }
    .encode(&mut bytes);
    ExtRequest::Acquire(resume).encode(&mut bytes);
    ExtReply::Acquired {
        request_id: 6,
        token: 7002,
        queued_ms: 1_500,
    }
    .encode(&mut bytes);
    assert_eq!(
        bytes,
        ["reply q", "request a", "reply a"]
            .map(|name| DOCUMENT.example(name))
            .concat()
    );
}

#[test]
fn invalid_extension_fields_are_rejected() {
    // Each case overwrites an example at an offset. Without an error code, the frame is malformed.
    let cases: [(&str, usize, &[u8], Option<ErrorCode>); _] = [
        ("h", 1, &82_u16.to_be_bytes(), None),
        ("h", 3, &[0], None),
        ("h", 20, b"\x1b", None),
        ("a", 1, &40_u16.to_be_bytes(), None),
        ("a", 1, &170_u16.to_be_bytes(), None),
        ("a", 3, &[0; 8], None),
        ("a", 11, &[0; 8], None),
        ("a", 19, &[0; 4], None),
        ("a", 39, &255_001_u32.to_be_bytes(), None),
        ("a", 43, &[251], Some(ErrorCode::BadLease)),
        ("a", 44, b" ", Some(ErrorCode::BadKey)),
        ("s", 1, &2_107_u16.to_be_bytes(), None),
        ("s", 44, &[1], Some(ErrorCode::BadKeySet)),
        ("c", 1, &145_u16.to_be_bytes(), None),
        ("c", 11, &[0; 8], None),
        ("c", 19, b" ", None),
        ("p", 2, &[1], None),
        ("m", 1, &2_156_u16.to_be_bytes(), None),
        ("m", 44, &[8], None),
        ("m", 45, &[255], Some(ErrorCode::BadKeySet)),
        ("d", 1, &2_151_u16.to_be_bytes(), None),
        ("d", 11, &[0; 8], None),
        ("d", 20, &[2], None),
        ("d", 21, &60_001_u16.to_be_bytes(), None),
        ("d", 23, &[0], None),
        ("d", 23, &[255], None),
        ("d", 24, b"\x1b", None),
        ("d", 34, b" ", Some(ErrorCode::BadKey)),
    ];
    for (opcode, at, patch, expected) in cases {
        let mut bytes = DOCUMENT.example(&format!("request {opcode}"));
        assert!(matches!(parse_request(&bytes), Parsed::Malformed(_)));
        bytes[at..at + patch.len()].copy_from_slice(patch);
        let code = match parse_ext_request(&bytes) {
            ParsedExt::Malformed(_) => None,
            ParsedExt::Frame {
                request: Err(refused),
                ..
            } => Some(refused.code),
            other => panic!("{opcode} at {at}: {other:?}"),
        };
        assert_eq!(code, expected, "{opcode} at {at}");
    }
}

#[test]
fn topology_matches_its_example_and_is_bounded() {
    let encoded = |addresses: &[&str]| {
        let addresses = Vec::from_iter(addresses.iter().map(ToString::to_string));
        let topology = Topology {
            cluster_id: [0xc1; 16],
            config_index: 7,
            own_address: addresses[0].clone(),
            addresses,
        };
        let mut bytes = Vec::new();
        topology.encode(&mut bytes);
        let expected = ParsedExtReply::Topology {
            topology: topology.into(),
            consumed: bytes.len(),
        };
        (parse_ext_reply(&bytes) == expected).then_some(bytes)
    };
    assert_eq!(
        encoded(&["a:5225", "b:5225", ""]),
        Some(DOCUMENT.example("topology"))
    );
    assert!(encoded(&[&*"a".repeat(259); 5]).is_some());
    for invalid in [&["a:1"; 6][..], &[&"a".repeat(260)], &["\x1b:1"]] {
        assert_eq!(encoded(invalid), None);
    }
}
