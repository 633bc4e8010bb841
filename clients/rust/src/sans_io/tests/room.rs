use ticketing_protocol::extension::{RoomReply, RoomRequest};

use super::*;
use crate::RoomError;
use crate::limits::ROOM_CALLS_MAX;

#[test]
fn only_the_reply_of_the_latest_leader_counts() {
    let mut s = Script::cluster(Recovery::Resume);
    let id = s
        .core
        .room(
            s.now,
            key(),
            RoomRequest::Join {
                room_id: 1,
                address: [192, 0, 2, 1].into(),
            },
        )
        .unwrap();
    let first = s.sent(0)[0];
    s.elect(1, 2);
    let second = s.sent(1)[0];
    for (link, request, reply) in [(0, first, RoomReply::Closed), (1, second, RoomReply::Full)] {
        let mut bytes = Vec::new();
        reply.encode(request.request_id().unwrap(), &mut bytes);
        s.core.received(s.now, link, &bytes);
    }
    assert_eq!(s.events(), [Event::Room(id, Ok(RoomReply::Full))]);
}

#[test]
fn calls_have_their_own_limit_and_time_out() {
    let mut s = Script::cluster(Recovery::Resume);
    let call = |s: &mut Script| s.core.room(s.now, key(), RoomRequest::Heartbeat);
    assert!((0..ROOM_CALLS_MAX).all(|_| call(&mut s).is_ok()));
    assert_eq!(call(&mut s), Err(RoomError::Unavailable));
    assert!(s.core.release(s.now, key(), 1).is_ok());
    s.advance(secs(5));
    assert!(call(&mut s).is_ok());
}
