//! Truncated, mutated and random frames must give the right error without panicking or
//! over-reading.

use crate::support::{encoded, encoded_reply, sample_replies, sample_requests, small_set};
use proptest::prelude::*;
use ticketing_protocol::limits::{REPLY_FRAME_MAX, REQUEST_FRAME_MAX};
use ticketing_protocol::{ErrorCode, Malformed, Parsed, ParsedReply, parse_reply, parse_request};

/// Shortest and longest body of a request, by opcode.
fn request_bounds(opcode: u8) -> (usize, usize) {
    match opcode {
        b'A' => (10, 138),
        b'R' => (16, 144),
        b'S' => (11, 2075),
        b'G' => (17, 2081),
        other => panic!("{other}"),
    }
}

fn is_length_fault(reason: Malformed) -> bool {
    matches!(
        reason,
        Malformed::BodyTooShort { .. } | Malformed::BodyTooLong { .. }
    )
}

#[test]
fn truncated_frames_are_incomplete() {
    let set = small_set();
    for request in sample_requests(&set) {
        let frame = encoded(&request);
        for end in 0..frame.len() {
            let need = if end < 3 { 3 } else { frame.len() };
            assert_eq!(
                parse_request(&frame[..end]),
                Parsed::Incomplete { need },
                "{end}"
            );
        }
    }
    for reply in sample_replies() {
        let frame = encoded_reply(&reply);
        for end in 0..frame.len() {
            let need = if end < 3 { 3 } else { frame.len() };
            assert_eq!(
                parse_reply(&frame[..end]),
                ParsedReply::Incomplete { need },
                "{end}"
            );
        }
    }
}

#[test]
fn ignores_bytes_after_frame() {
    let set = small_set();
    for request in sample_requests(&set) {
        let frame = encoded(&request);
        let alone = parse_request(&frame);
        for next in 0..=255_u8 {
            let followed = [&frame[..], &[next; 5]].concat();
            assert_eq!(parse_request(&followed), alone);
        }
    }
    for reply in sample_replies() {
        let frame = encoded_reply(&reply);
        let followed = [&frame[..], b"\xff\xff\xff\xff"].concat();
        assert_eq!(parse_reply(&followed), parse_reply(&frame));
    }
}

#[test]
fn validates_opcode_from_first_byte() {
    for opcode in 0..=255_u8 {
        let known = b"ARSG".contains(&opcode);
        match parse_request(&[opcode]) {
            Parsed::Incomplete { need: 3 } => assert!(known, "{opcode}"),
            Parsed::Malformed(reason) => {
                assert_eq!((reason, known), (Malformed::UnknownOpcode(opcode), false));
            }
            other => panic!("{opcode}: {other:?}"),
        }
        let known = b"ASRGNTBMIEL".contains(&opcode);
        match parse_reply(&[opcode]) {
            ParsedReply::Incomplete { need: 3 } => assert!(known, "{opcode}"),
            ParsedReply::Malformed(reason) => {
                assert_eq!((reason, known), (Malformed::UnknownOpcode(opcode), false));
            }
            other => panic!("{opcode}: {other:?}"),
        }
    }
}

#[test]
fn validates_length_from_header() {
    for opcode in *b"ARSG" {
        let (min, max) = request_bounds(opcode);
        for len in 0..=u16::MAX {
            let [high, low] = len.to_be_bytes();
            let len = usize::from(len);
            match parse_request(&[opcode, high, low]) {
                Parsed::Incomplete { need } => {
                    assert!((min..=max).contains(&len));
                    assert_eq!(need, 3 + len);
                    assert!(need <= REQUEST_FRAME_MAX);
                }
                Parsed::Malformed(reason) => {
                    assert!(is_length_fault(reason));
                    assert!(!(min..=max).contains(&len));
                }
                other => panic!("{other:?}"),
            }
        }
    }
    for reply in sample_replies() {
        let frame = encoded_reply(&reply);
        for len in 0..=u16::MAX {
            let [high, low] = len.to_be_bytes();
            let valid = usize::from(len) == frame.len() - 3;
            match parse_reply(&[frame[0], high, low]) {
                ParsedReply::Incomplete { need } => {
                    assert!(valid && need == frame.len() && need <= REPLY_FRAME_MAX);
                }
                ParsedReply::Malformed(reason) => assert!(is_length_fault(reason) && !valid),
                other => panic!("{other:?}"),
            }
        }
    }
}

#[test]
fn rejects_mutated_key_set_lengths() {
    let set = small_set();
    for (request, count_at) in [(2, 13), (3, 19)].map(|(i, at)| (sample_requests(&set)[i], at)) {
        let good = encoded(&request);
        assert_eq!(good[count_at], 3);
        // Corrupt the key count, then the length byte of each key ("aa", "bb" and "cc").
        for at in [count_at, count_at + 1, count_at + 4, count_at + 7] {
            for value in (0..=255).filter(|&value| value != good[at]) {
                let mut frame = good.clone();
                frame[at] = value;
                let Parsed::Frame {
                    request: Err(refused),
                    consumed,
                } = parse_request(&frame)
                else {
                    panic!("{frame:02x?}");
                };
                assert_eq!(consumed, good.len());
                assert_eq!(refused.request_id, request.request_id());
                // Setting a key's length byte to 0 gives BadKey. Any other wrong length or key
                // count makes the parser lose track of where the keys start, which gives BadKeySet.
                let expected = match (at == count_at, value) {
                    (false, 0) => ErrorCode::BadKey,
                    _ => ErrorCode::BadKeySet,
                };
                assert_eq!(refused.code, expected, "byte {at} = {value}");
            }
        }
    }
}

/// Random bodies with a valid header, so that body parsing is exercised.
fn nearly_a_request() -> impl Strategy<Value = Vec<u8>> {
    let body = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..200),
        // Use small bytes, which the parser is likely to accept as key counts and key lengths.
        prop::collection::vec(0..5_u8, 0..60),
        // Avoid zeros, which are invalid IDs. Small numbers mixed with letters often parse as keys.
        prop::collection::vec(prop_oneof![1..4_u8, b'a'..b'd'], 8..40),
    ];
    (prop::sample::select(b"ARSG".to_vec()), body)
        .prop_map(|(op, body)| crate::support::raw(op, &body))
}

fn check_any(bytes: &[u8]) -> Result<(), TestCaseError> {
    match parse_request(bytes) {
        Parsed::Incomplete { need } => {
            prop_assert!(need > bytes.len() && need <= REQUEST_FRAME_MAX);
        }
        Parsed::Frame { request, consumed } => {
            prop_assert!(consumed <= bytes.len());
            match request {
                // An accepted request must re-encode to the same bytes.
                Ok(request) => prop_assert_eq!(&encoded(&request)[..], &bytes[..consumed]),
                Err(refused) => {
                    prop_assert!(refused.request_id != 0);
                    prop_assert!(refused.code.allowed_for(refused.kind));
                }
            }
        }
        Parsed::Malformed(_) => {}
    }
    match parse_reply(bytes) {
        ParsedReply::Incomplete { need } => {
            prop_assert!(need > bytes.len() && need <= REPLY_FRAME_MAX);
        }
        ParsedReply::Frame { reply, consumed } => {
            prop_assert_eq!(&encoded_reply(&reply)[..], &bytes[..consumed]);
        }
        ParsedReply::Malformed(_) => {}
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..2_200)) {
        check_any(&bytes)?;
    }

    #[test]
    fn random_bodies_never_panic(bytes in nearly_a_request()) {
        check_any(&bytes)?;
    }

    #[test]
    fn one_changed_byte_never_panics(which in 0..4_usize, at in 0..30_usize, value: u8) {
        let set = small_set();
        let mut frame = encoded(&sample_requests(&set)[which]);
        let at = at % frame.len();
        frame[at] = value;
        check_any(&frame)?;
    }
}
