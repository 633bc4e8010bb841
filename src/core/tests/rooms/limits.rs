//! Reaches every bound.

use ticketing_core::rooms::limits::{LIST_RANGES_MAX, PAGE_NUMBERS, ROOMS_MAX};
use ticketing_core::rooms::{Quota, Rejection};

use super::*;

const EIGHT_PAGES: RoomLimits = RoomLimits {
    numbers: 8 * PAGE_NUMBERS,
    ..RoomLimits::DEFAULT
};

/// Joins in one batch, and returns how many numbers are issued.
fn flood(cluster: &mut Cluster, visitors: usize) -> usize {
    let replies = cluster.join(visitors).into_iter().map(Result::unwrap);
    replies.filter(|it| *it != RoomReply::Full).count()
}

#[test]
fn a_full_room_gives_up_no_present_number_and_no_session() {
    for is_paused in [false, true] {
        let settings = Settings {
            is_paused,
            session_s: 90,
            ..Settings::new(600_000)
        };
        let mut cluster = Cluster::with_limits(settings, EIGHT_PAGES);
        assert_eq!(flood(&mut cluster, 7_000), 6_144);
        (1..=6_144).for_each(|it| drop(cluster.poll(it)));
        assert_eq!(
            cluster.create("other", paused(1)),
            Err(Rejection::NoCapacity)
        );
        cluster.run(89_000);
        assert_eq!(cluster.call(JOIN), RoomReply::Full);
        assert_eq!(cluster.activity().evicted, 0);
        assert_eq!(cluster.status().refused.unwrap().full, 7_001 - 6_144);
        cluster.run(1_000);
        assert_eq!(flood(&mut cluster, 6_000), 6_000);
    }
}

#[test]
fn numbers_that_keep_polling_pin_no_others() {
    for (stride, floods) in [(2, 1), (500, 10), (1_024, 10)] {
        let mut cluster = Cluster::with_limits(paused(60), EIGHT_PAGES);
        for _ in 0..floods {
            assert!((4_500..7_000).contains(&flood(&mut cluster, 7_000)));
            for number in (1..=cluster.status().issued).step_by(stride) {
                assert_ne!(cluster.poll(number), RoomReply::Expired);
            }
            cluster.run(11_000);
            cluster.restart_follower_from_snapshot();
            cluster.fail_over();
        }
        assert_eq!(flood(&mut cluster, 2_500), 2_500);
    }
}

#[test]
fn a_full_room_gives_up_the_unpolled_and_then_the_longest_absent() {
    // There are three groups of absent numbers. 1 to 2,000 polled most recently, 2,001 to 4,000 polled before
    // them, and the rest never polled.
    for (newcomers, expected) in [(1_500, [true, true, false]), (3_500, [true, false, false])] {
        let mut cluster = Cluster::with_limits(paused(60), EIGHT_PAGES);
        cluster.join(4_000);
        for group in [2_001..=4_000, 1..=2_000] {
            group.for_each(|it| drop(cluster.poll(it)));
            cluster.run(100_000);
        }
        cluster.join(2_000);
        cluster.run(11_000);
        cluster.fail_over();
        // This number is present again, although the record still lists it as absent.
        cluster.poll(4_001);
        assert_eq!(flood(&mut cluster, newcomers), newcomers);
        assert_eq!(cluster.poll(4_001), waiting(4_001, 0));
        assert_eq!(
            [1, 2_001, 4_002].map(|it| cluster.poll(it) != RoomReply::Expired),
            expected
        );
    }
}

#[test]
fn absent_numbers_keep_no_newcomer_out_of_another_room() {
    let mut cluster = Cluster::with_limits(paused(60), EIGHT_PAGES);
    cluster.create("other", paused(60)).unwrap();
    flood(&mut cluster, 7_000);
    cluster.run(11_000);
    for batch in 0..10 {
        for visitor in 0..250 {
            let join = join_from(ipv4(250 * batch + visitor));
            cluster
                .leader
                .request(cluster.now, b"other", 1, join, (), &mut cluster.out);
        }
        assert!(!cluster.commit().contains(&Ok(RoomReply::Full)));
        cluster.run(500);
    }
}

#[test]
fn the_limits_cover_all_shards_and_the_smallest_voter() {
    for (cluster_numbers, rooms) in [(None, ROOMS_MAX), (Some(EIGHT_PAGES.numbers), 7)] {
        let (quota, mut out) = (Arc::<Quota>::default(), RoomOutputs::default());
        quota.set_cluster_numbers_max(cluster_numbers);
        let mut shards = [(); 8].map(|()| RoomTable::new(RoomLimits::DEFAULT, Arc::clone(&quota)));
        // A Create that is lost in a leader change must free its part of the quota.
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
    let (mut cluster, present) = (Cluster::new(paused(600_000)), 3 * LIST_RANGES_MAX as u64);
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
