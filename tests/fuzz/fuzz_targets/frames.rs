//! Fuzzes the request and reply parsers. They must not panic or over-read, and accepted frames must
//! re-encode to the same bytes. The extension's parsers pass all other frames to those of version 3.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ticketing_protocol::extension::{
    ParsedExt, ParsedExtReply, parse_ext_reply, parse_ext_request,
};

fuzz_target!(|bytes: &[u8]| {
    requests(bytes);
    replies(bytes);
});

fn requests(bytes: &[u8]) {
    let mut rest = bytes;
    loop {
        match parse_ext_request(rest) {
            ParsedExt::Incomplete { need } => {
                assert!(need > rest.len());
                return;
            }
            ParsedExt::Malformed(_) => return,
            ParsedExt::Frame { request, consumed } => {
                assert!(consumed > 0 && consumed <= rest.len());
                if let Ok(request) = request {
                    let mut round_tripped = Vec::new();
                    request.encode(&mut round_tripped);
                    // An `m` frame with only default values has a shorter equivalent.
                    if rest[0] != b'm' || round_tripped[0] == b'm' {
                        assert_eq!(round_tripped, &rest[..consumed]);
                    }
                }
                rest = &rest[consumed..];
            }
        }
    }
}

fn replies(bytes: &[u8]) {
    let mut rest = bytes;
    loop {
        match parse_ext_reply(rest) {
            ParsedExtReply::Incomplete { need } => {
                assert!(need > rest.len());
                return;
            }
            ParsedExtReply::Malformed(_) => return,
            ParsedExtReply::Room {
                request_id,
                reply,
                consumed,
            } => {
                let mut round_tripped = Vec::new();
                reply.encode(request_id, &mut round_tripped);
                assert_eq!(round_tripped, &rest[..consumed]);
                rest = &rest[consumed..];
            }
            ParsedExtReply::Topology { topology, consumed } => {
                let mut round_tripped = Vec::new();
                topology.encode(&mut round_tripped);
                assert_eq!(round_tripped, &rest[..consumed]);
                rest = &rest[consumed..];
            }
            ParsedExtReply::Frame { reply, consumed } => {
                assert!(consumed > 0 && consumed <= rest.len());
                let mut round_tripped = Vec::new();
                reply.encode(&mut round_tripped);
                assert_eq!(round_tripped, &rest[..consumed]);
                rest = &rest[consumed..];
            }
        }
    }
}
