//! Round-trips the examples in `docs/reference/client-protocol.md`.

use crate::document::Document;
use ticketing_protocol::handshake::{
    HELLO_LEN, ServerHello, client_auth, single_fingerprint, verify_client_auth,
};
use ticketing_protocol::{Parsed, ParsedReply, parse_reply, parse_request};

const DOCUMENT: Document = Document(include_str!("../../../docs/reference/client-protocol.md"));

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
            let Parsed::Frame {
                request: Ok(request),
                consumed,
            } = parse_request(&bytes)
            else {
                panic!("{name}: {:?}", parse_request(&bytes));
            };
            assert_eq!(consumed, bytes.len());
            request.encode(&mut round_tripped);
            requests += opcode;
        } else if let Some(opcode) = name.strip_prefix("reply ") {
            let ParsedReply::Frame { reply, consumed } = parse_reply(&bytes) else {
                panic!("{name}: {:?}", parse_reply(&bytes));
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
    assert_eq!((requests.as_str(), replies.as_str()), ("ARS", "AREML"));
}
