//! Tests of position updates and load shedding with thousands of waiters.

use ticketing_protocol::extension::ExtReply::{self, Acquired, Queued};
use ticketing_protocol::extension::{ExtRequest, Target};

use super::resume::{acquire_of, overloaded};
use super::*;
use crate::locks::Refusal;

impl Fixture {
    /// Queues waiters that watch their position. The request IDs are 11, 21, 31 and so on.
    fn queue_watchers(&mut self, key: &[u8], acquire_ids: std::ops::Range<u64>) {
        for acquire_id in acquire_ids {
            let mut acquire = acquire_of(Target::Key(key), acquire_id, 1, None);
            acquire.wait_ms = 255_000;
            acquire.sharing.watches_position = true;
            self.frame(ExtRequest::Acquire(acquire));
        }
    }

    /// Runs the turns that are due in the next second, and returns their replies. The client sends a Ping first.
    fn next_second(&mut self) -> Vec<ExtReply> {
        let end_ms = self.now_ms + 1_000;
        self.frame(ExtRequest::Ping);
        let mut replies = self.replies();
        while let Some(due_ms) = self.shard.next_deadline_ms().filter(|&ms| ms <= end_ms) {
            self.now_ms = self.now_ms.max(due_ms);
            replies.extend(self.replies());
        }
        self.now_ms = end_ms;
        replies
    }

    fn leave_queue(&mut self, acquire_id: u64) {
        let origin = self.client.origin(0, 10 * acquire_id + 1);
        self.shard.disconnect(origin);
    }
}

fn positions(replies: &[ExtReply]) -> Vec<(u64, u32)> {
    let position = |reply: &ExtReply| match reply {
        Queued {
            request_id,
            position,
            ..
        } => Some((request_id / 10, position.ahead)),
        _ => None,
    };
    replies.iter().filter_map(position).collect()
}

#[test]
fn a_waiter_far_back_gets_fewer_updates() {
    let mut f = Fixture::new().extended();
    f.queue_watchers(b"a", 1..4_001);
    assert_eq!(positions(&f.replies()).len(), 4_000);
    let mut updates = Vec::new();
    for second in 1..=32 {
        f.leave_queue(second);
        updates.extend(positions(&f.next_second()));
    }
    let count = |waiter| updates.iter().filter(|update| update.0 == waiter).count();
    assert_eq!([50, 550, 4_000].map(count), [32, 5, 1]);
}

#[test]
fn a_connection_gets_a_bounded_rate_of_updates() {
    let mut f = Fixture::new().extended();
    for queue in 0..50 {
        let key = format!("k{queue}");
        f.commit(&encode(grant(key.as_bytes())), Proposer::Foreign);
        f.queue_watchers(key.as_bytes(), 100 * queue + 1..100 * queue + 101);
    }
    f.replies();
    (0..50).for_each(|queue| f.leave_queue(100 * queue + 1));
    let per_second = [(); 7].map(|()| positions(&f.next_second()).len());
    assert_eq!(per_second, [100, 1_000, 1_000, 1_000, 1_000, 850, 0]);
}

#[test]
fn a_full_socket_gets_only_the_newest_position_and_a_grant_overtakes_it() {
    let mut f = Fixture::new().extended();
    f.request(acquire(11, b"a"));
    f.request(acquire(21, b"a"));
    f.queue_watchers(b"a", 3..5);
    f.tick();
    let queued_bytes = f.shard.output(f.client).len();
    for acquire_id in [1, 2] {
        f.handle(Event::Written(f.client, 0));
        f.leave_queue(acquire_id);
        f.now_ms += 1_000;
        f.tick();
        assert_eq!(f.shard.output(f.client).len(), queued_bytes);
    }
    f.request(release(7, b"a", 1));
    f.commit_proposals();
    assert!(matches!(
        f.replies()[2..],
        [Acquired { request_id: 31, .. }, _]
    ));
    f.now_ms += 100;
    assert_eq!(positions(&f.replies()), [(4, 1)]);
}

/// Returns how many of 100 version 3 waiters are shed. That version has no reply that tells a waiter from a backlog.
fn offer_waiters(f: &mut Fixture, first_id: u64) -> u64 {
    let shed = |f: &Fixture| f.shard.setup.counters.refusals(Refusal::Shed).get();
    let shed_before = shed(f);
    (first_id..first_id + 100).for_each(|id| f.request(acquire(id, b"a")));
    shed(f) - shed_before
}

#[test]
fn waiters_are_no_backlog() {
    let mut f = overloaded();
    assert!((1..=98).contains(&offer_waiters(&mut f, 1_000)));
    f.replies();
    f.now_ms += 20;
    assert_eq!(offer_waiters(&mut f, 2_000), 0);
}

#[test]
fn acquires_that_await_their_commit_are_a_backlog() {
    let mut f = overloaded();
    f.request(acquire(1, b"x"));
    f.request(acquire(2, b"y"));
    f.replies();
    f.now_ms += 20;
    assert!(offer_waiters(&mut f, 1_000) > 0);
}

#[test]
fn a_closed_connection_leaves_no_backlog() {
    let mut f = overloaded();
    f.request(acquire(1, b"x"));
    f.request(acquire(2, b"y"));
    f.handle(Event::Closed(f.client));
    assert!(f.shard.admit_connection());
    f.client = f.shard.connect(0, None, Login::default());
    f.now_ms += 20;
    assert_eq!(offer_waiters(&mut f, 1_000), 0);
}
