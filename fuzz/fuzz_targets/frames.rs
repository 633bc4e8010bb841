//! Fuzzes the request and reply parsers. They must not panic or over-read, and accepted frames must
//! re-encode to the same bytes.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ticketing_protocol::{Parsed, ParsedReply, parse_reply, parse_request};

fuzz_target!(|bytes: &[u8]| {
    requests(bytes);
    replies(bytes);
});

fn requests(bytes: &[u8]) {
    let mut rest = bytes;
    loop {
        match parse_request(rest) {
            Parsed::Incomplete { need } => {
                assert!(need > rest.len());
                return;
            }
            Parsed::Malformed(_) => return,
            Parsed::Frame { request, consumed } => {
                assert!(consumed > 0 && consumed <= rest.len());
                if let Ok(request) = request {
                    let mut round_tripped = Vec::new();
                    request.encode(&mut round_tripped);
                    assert_eq!(round_tripped, &rest[..consumed]);
                }
                rest = &rest[consumed..];
            }
        }
    }
}

fn replies(bytes: &[u8]) {
    let mut rest = bytes;
    loop {
        match parse_reply(rest) {
            ParsedReply::Incomplete { need } => {
                assert!(need > rest.len());
                return;
            }
            ParsedReply::Malformed(_) => return,
            ParsedReply::Frame { reply, consumed } => {
                assert!(consumed > 0 && consumed <= rest.len());
                let mut round_tripped = Vec::new();
                reply.encode(&mut round_tripped);
                assert_eq!(round_tripped, &rest[..consumed]);
                rest = &rest[consumed..];
            }
        }
    }
}
