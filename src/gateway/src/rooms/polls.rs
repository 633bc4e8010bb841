//! Shields the leader from a visitor who polls too often, by repeating the last reply for that number.
//!
//! The time of the last poll cannot be kept in the cookie, because a script could send an old cookie.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use lru::LruCache;
use ticketing_protocol::extension::RoomReply;
use tokio::time::Instant;

use super::delays::Key;
use super::limits::{DELAYS_PER_NUMBER_MAX, POLL_MIN_MS, POLLS_PER_WINDOW, POLLS_TRACKED};

pub(super) struct RecentPolls(LruCache<Key, Window>);

/// One number's polls during a period of half of [`POLL_MIN_MS`].
struct Window {
    ends_at: Instant,
    forwarded: usize,
    reply: Option<(Instant, RoomReply)>,
}

impl RecentPolls {
    pub fn new() -> Self {
        Self(LruCache::new(POLLS_TRACKED))
    }

    /// Returns `Continue` if the poll may go to the leader. Otherwise returns `Break` with the last reply, if
    /// there is one.
    pub fn start(&mut self, now: Instant, key: Key) -> ControlFlow<Option<RoomReply>> {
        let new = || Window {
            ends_at: now + Duration::from_millis(*POLL_MIN_MS / 2),
            forwarded: 0,
            reply: None,
        };
        let window = self.0.get_or_insert_mut(key, new);
        if window.ends_at <= now {
            *window = new();
        }
        match window.reply.clone() {
            Some((at, mut reply)) if window.forwarded >= POLLS_PER_WINDOW => {
                if let RoomReply::Called { delay_ms, .. } = &mut reply {
                    *delay_ms = delay_ms.saturating_sub((now - at).as_millis() as u32);
                }
                Break(Some(reply))
            }
            // There is no reply to repeat yet. Allow more polls in this case, because a browser sends several
            // requests in parallel.
            None if window.forwarded >= DELAYS_PER_NUMBER_MAX => Break(None),
            _ => {
                window.forwarded += 1;
                Continue(())
            }
        }
    }

    pub fn finish(&mut self, now: Instant, key: Key, reply: &RoomReply) {
        if let Some(window) = self.0.peek_mut(&key) {
            window.reply = Some((now, reply.clone()));
        }
    }
}

#[test]
fn a_replayed_cookie_reaches_the_leader_twice_a_second_and_keeps_its_delay() {
    let (mut polls, began, mut forwarded) = (RecentPolls::new(), Instant::now(), 0);
    for ms in 0..5_000 {
        let now = began + Duration::from_millis(ms);
        let reply = RoomReply::Called {
            number: 1,
            ends_s: 60,
            generation: 0,
            delay_ms: 5_000 - ms as u32,
        };
        match polls.start(now, (1, 1)) {
            Break(last) => assert_eq!(last, Some(reply)),
            Continue(()) => {
                forwarded += 1;
                polls.finish(now, (1, 1), &reply);
            }
        }
        assert!((2..10).all(|room| polls.start(now, (room, ms)).is_continue()));
    }
    assert_eq!((forwarded, polls.0.len()), (10, POLLS_TRACKED.get()));
    let parallel = (0..100).filter(|_| polls.start(began, (1, 2)).is_continue());
    assert_eq!(parallel.count(), DELAYS_PER_NUMBER_MAX);
}
