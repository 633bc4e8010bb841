//! Round-trips the examples in `docs/reference/peer-protocol.md`.

#[path = "../../../../../protocol/tests/protocol/document.rs"]
mod hex_blocks;

use self::hex_blocks::Document;
use crate::peers::wire::hello::{HELLO_LEN, dialer_proof, encode_decision, parse_decision};
use crate::peers::wire::{Decision, Frame, Hello, Parsed, parse};

const DOCUMENT: Document = Document(include_str!(
    "../../../../../../docs/reference/peer-protocol.md"
));

#[test]
fn frame_examples_round_trip() {
    let mut frames = 0;
    for (name, bytes) in DOCUMENT.examples() {
        let Some(label) = name.strip_prefix("frame ") else {
            continue;
        };
        let Parsed::Frame { frame, consumed } = parse(&bytes) else {
            panic!("{label}: {:?}", parse(&bytes));
        };
        assert_eq!(consumed, bytes.len(), "{label}");
        let kind: u8 = label.parse().unwrap();
        assert_eq!(bytes[4], kind);
        let mut round_tripped = Vec::new();
        Frame::encode(&frame, &mut round_tripped);
        assert_eq!(round_tripped, bytes);
        frames += 1;
    }
    assert!(frames >= 3, "{frames}");
}

#[test]
fn handshake_example_is_valid() {
    let token = DOCUMENT.example("token");
    let read = |bytes: &[u8]| {
        let bytes: &[u8; HELLO_LEN] = bytes.try_into().unwrap();
        Hello::parse(bytes).unwrap()
    };
    let acceptor = read(&DOCUMENT.example("acceptor hello"));
    let dialer_reply = DOCUMENT.example("dialer hello and proof");
    let dialer = read(&dialer_reply[..HELLO_LEN]);
    assert_eq!(
        dialer_reply[HELLO_LEN..],
        dialer_proof(&token, &acceptor, &dialer)
    );
    let decision = DOCUMENT.example("decision");
    let accepted = encode_decision(&token, &acceptor, &dialer, Decision::Accepted);
    assert_eq!(decision, accepted);
    assert_eq!(
        parse_decision(&token, &acceptor, &dialer, &accepted),
        Some(Decision::Accepted)
    );
}
