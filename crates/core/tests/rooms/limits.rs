//! Reaches every bound.

use ticketing_core::rooms::limits::{CALL_RANGES_MAX, PAGE_NUMBERS, ROOMS_MAX};
use ticketing_core::rooms::{Quota, Rejection};

use super::*;

const EIGHT_PAGES: RoomLimits = RoomLimits {
    numbers: 8 * PAGE_NUMBERS as u64,
    absence_ms: 100_000,
    ..RoomLimits::DEFAULT
};

#[test]
fn a_full_room_refuses_only_newcomers_until_numbers_expire() {
    for is_paused in [false, true] {
        let settings = Settings {
            is_paused,
            session_s: 100,
            ..Settings::new(600_000)
        };
        let mut cluster = Cluster::with_limits(settings, EIGHT_PAGES);
        cluster.join(7 * PAGE_NUMBERS);
        assert_eq!(cluster.status().issued, 6 * PAGE_NUMBERS as u64);
        assert_eq!(
            cluster.create("other", paused(1)),
            Err(Rejection::NoCapacity)
        );
        cluster.run(99_000);
        assert_eq!(cluster.call(JOIN), RoomReply::Full);
        assert_ne!(cluster.poll(1), RoomReply::Expired);
        cluster.run(12_000);
        assert_ne!(cluster.call(JOIN), RoomReply::Full);
        cluster.restart_follower_from_snapshot();
        cluster.fail_over();
        assert_eq!(cluster.poll(1) == waiting(1, 0), is_paused);
        assert_eq!(cluster.poll(2_000), RoomReply::Expired);
    }
}

#[test]
fn the_limits_cover_all_shards_and_the_smallest_voter() {
    for (cluster_numbers, rooms) in [(None, ROOMS_MAX), (Some(EIGHT_PAGES.numbers), 4)] {
        let (quota, mut out) = (Arc::<Quota>::default(), RoomOutputs::default());
        quota.set_cluster_numbers_max(cluster_numbers);
        let mut shards = [(); 8].map(|()| RoomTable::new(RoomLimits::DEFAULT, Arc::clone(&quota)));
        // Lost creations return their capacity.
        for _term in 0..2 {
            shards.iter_mut().for_each(|it| it.lead(0));
            for room in 0..=rooms {
                shards[room as usize % 8].create(
                    &room.to_string(),
                    header(paused(1)),
                    room,
                    &mut out,
                );
            }
            assert_eq!(out.replies, [(rooms, Err(Rejection::NoCapacity))]);
            shards.iter_mut().for_each(|it| it.step_down(&mut out));
            out.replies.clear();
        }
    }
}

#[test]
fn a_backlog_refuses_joins_but_neither_polls_nor_the_operator() {
    let mut cluster = Cluster::with_limits(
        paused(60),
        RoomLimits {
            queued_requests: 2,
            ..RoomLimits::DEFAULT
        },
    );
    cluster.join(1);
    cluster.set_paused(false);
    [JOIN, JOIN, JOIN, poll(1)]
        .into_iter()
        .for_each(|it| cluster.send(it));
    (0..17).for_each(|_| {
        cluster
            .leader
            .change(ROOM, Change::default(), (), &mut cluster.out)
    });
    let replies = cluster.commit();
    assert_eq!(
        replies[..3],
        [
            Err(Rejection::Busy),
            Ok(waiting(1, 0)),
            Err(Rejection::Busy)
        ]
    );
    assert!(
        replies[3..]
            .iter()
            .chain(&cluster.join(2))
            .all(Result::is_ok)
    );
}

#[test]
fn a_full_log_stops_joins_and_calls_but_not_changes() {
    let mut cluster = Cluster::new(paused(60));
    cluster.join(1);
    cluster.log_has_space = false;
    cluster.set_paused(false);
    assert_eq!(cluster.join(1), [Err(Rejection::Busy)]);
    assert_eq!(cluster.poll(1), waiting(1, 0));
    cluster.log_has_space = true;
    assert!(is_called(&cluster.poll(1)));
}

#[test]
fn scattered_calls_continue_in_further_commands() {
    let (mut cluster, present) = (Cluster::new(paused(600_000)), 3 * CALL_RANGES_MAX as u64);
    cluster.join(2 * present as usize);
    (1..=present).for_each(|it| drop(cluster.poll(2 * it)));
    cluster.run(10_000);
    cluster.set_paused(false);
    let entries = cluster.entries;
    cluster.run(500);
    assert_eq!(
        (cluster.status().called, cluster.entries - entries),
        (present, 3)
    );
}

#[test]
fn a_million_numbers_outlast_a_snapshot_and_a_failover() {
    let mut cluster = Cluster::new(paused(60));
    (0..20).for_each(|_| drop(cluster.join(50_000)));
    cluster.restart_follower_from_snapshot();
    cluster.fail_over();
    assert_eq!(cluster.poll(1_000_000), waiting(1_000_000, 999_999));
    cluster.run(92_000);
    assert_eq!(cluster.poll(1_000_000), waiting(1_000_000, 0));
}
