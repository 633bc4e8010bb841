//! The `w` frames at their longest. Whatever damage still parses must encode to the same bytes.

use ticketing_protocol::extension::{
    DRAW_VERSION, Draw, DrawSeed, Drawn, ExtRequest, HealthCheck, HealthFailure, ParsedExt,
    ParsedExtReply, RoomInfo, RoomRefusal, RoomReply, RoomRequest, RoomState, SigningKey,
    parse_ext_reply, parse_ext_request,
};
use ticketing_protocol::limits::{
    COOKIE_DOMAIN_MAX_BYTES, HEALTH_DETAIL_MAX_BYTES, HEALTH_EXPECT_MAX_BYTES,
    HEALTH_URL_MAX_BYTES, KEY_MAX_BYTES, ROOM_MESSAGE_MAX_BYTES, ROOM_TITLE_MAX_BYTES,
};

fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(&mut bytes);
    bytes
}

fn bit_flips(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    (8..8 * bytes.len()).map(|bit| {
        let mut damaged = bytes.to_vec();
        damaged[bit / 8] ^= 1 << (bit % 8);
        damaged
    })
}

#[test]
fn requests_round_trip() {
    let message = &*"é".repeat(ROOM_MESSAGE_MAX_BYTES / 2);
    let poll = RoomRequest::Poll {
        room_id: 2,
        number: 1,
        issued_s: 3,
    };
    for request in [
        RoomRequest::Heartbeat,
        RoomRequest::Join {
            room_id: 2,
            address: [192, 0, 2, 1].into(),
        },
        poll,
        RoomRequest::Close { message },
        RoomRequest::Reopen,
        RoomRequest::Discover { cursor: 5 },
        RoomRequest::Assist,
        RoomRequest::TryJoin {
            room_id: 2,
            address: [192, 0, 2, 1].into(),
        },
        RoomRequest::Checked {
            check_id: 6,
            failure: Some(HealthFailure::Timeout),
            duration_ms: 7,
            detail: &message[..HEALTH_DETAIL_MAX_BYTES],
        },
        RoomRequest::Refused {
            reason: RoomRefusal::PassLimit,
            address: [7_u16; 8].into(),
            count: 3,
        },
    ] {
        let frame = ExtRequest::Room {
            request_id: 4,
            name: &[b'a'; KEY_MAX_BYTES],
            request,
        };
        let bytes = encoded(|out| frame.encode(out));
        assert_eq!(
            parse_ext_request(&bytes),
            ParsedExt::Frame {
                request: Ok(frame),
                consumed: bytes.len()
            }
        );
        for damaged in bit_flips(&bytes) {
            if let ParsedExt::Frame { request, consumed } = parse_ext_request(&damaged) {
                assert_eq!(
                    encoded(|out| request.unwrap().encode(out)),
                    damaged[..consumed]
                );
            }
        }
    }
}

#[test]
fn values_that_a_room_cannot_take_are_malformed() {
    let message = &*"x".repeat(ROOM_MESSAGE_MAX_BYTES + 1);
    for request in [
        RoomRequest::Poll {
            room_id: 2,
            number: 0,
            issued_s: 0,
        },
        RoomRequest::Close { message },
        RoomRequest::Close { message: "\n" },
    ] {
        let bytes = encoded(|out| {
            ExtRequest::Room {
                request_id: 1,
                name: b"a",
                request,
            }
            .encode(out)
        });
        assert!(matches!(parse_ext_request(&bytes), ParsedExt::Malformed(_)));
    }
}

fn longest_info() -> RoomInfo {
    RoomInfo {
        id: 1,
        key: SigningKey([2; 32]),
        state: RoomState::Closed,
        rate_per_min: 3,
        session_s: 4,
        opens_in_ms: 5,
        clock_ms: 6,
        generation: 7,
        pass_limit_per_min: 8,
        former_domain_until_s: 9,
        suspension: Some(HealthFailure::TextMissing),
        calling_per_mille: 10,
        invited_generation: 11,
        invitations: 12..13,
        health_check_id: 14,
        health_check: HealthCheck {
            url: "u".repeat(HEALTH_URL_MAX_BYTES),
            expect: "e".repeat(HEALTH_EXPECT_MAX_BYTES),
            timeout_ms: 15,
        },
        title: "t".repeat(ROOM_TITLE_MAX_BYTES),
        cookie_domain: "a.".repeat(COOKIE_DOMAIN_MAX_BYTES / 2) + "a",
        message: "x".repeat(ROOM_MESSAGE_MAX_BYTES),
        draw: Some(Draw {
            seed_sha256: [16; 32],
            first: 17,
            drawn: Some(Drawn {
                seed: DrawSeed([18; 32]),
                count: 19,
            }),
        }),
    }
}

#[test]
fn an_older_gateway_gets_no_draw() {
    let without_draw = RoomInfo {
        draw: None,
        ..longest_info()
    };
    for (reply, older) in [
        (
            RoomReply::Info(longest_info().into()),
            RoomReply::Info(without_draw.into()),
        ),
        (
            RoomReply::Undrawn {
                number: 1,
                others: 2,
            },
            RoomReply::Waiting {
                number: 1,
                ahead: 2,
            },
        ),
    ] {
        let mut sent = reply.clone();
        sent.limit_to_version(DRAW_VERSION);
        assert_eq!(sent, reply);
        sent.limit_to_version(DRAW_VERSION - 1);
        assert_eq!(sent, older);
    }
}

#[test]
fn replies_round_trip() {
    let (mut pending, mut without_draw) = (longest_info(), longest_info());
    pending.draw.as_mut().unwrap().drawn = None;
    without_draw.draw = None;
    for reply in [
        RoomReply::Info(longest_info().into()),
        RoomReply::Info(pending.into()),
        RoomReply::Info(without_draw.into()),
        RoomReply::Undrawn {
            number: 1,
            others: 2,
        },
        RoomReply::Waiting {
            number: 1,
            ahead: 2,
        },
        RoomReply::Called {
            number: 1,
            ends_s: 2,
            generation: 4,
            delay_ms: 3,
        },
        RoomReply::Expired,
        RoomReply::Closed,
        RoomReply::Full,
        RoomReply::Limited,
        RoomReply::NotFound,
        RoomReply::Discovered {
            name: "a".repeat(KEY_MAX_BYTES).into(),
            cursor: 1,
        },
    ] {
        let bytes = encoded(|out| reply.encode(7, out));
        assert_eq!(
            parse_ext_reply(&bytes),
            ParsedExtReply::Room {
                request_id: 7,
                reply,
                consumed: bytes.len()
            }
        );
        for damaged in bit_flips(&bytes) {
            if let ParsedExtReply::Room {
                request_id,
                reply,
                consumed,
            } = parse_ext_reply(&damaged)
            {
                assert_eq!(
                    encoded(|out| reply.encode(request_id, out)),
                    damaged[..consumed]
                );
            }
        }
    }
}
