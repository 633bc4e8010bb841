//! The draw at the opening.

use ticketing_core::rooms::{Rejection, RoomOperation, Shuffle};
use ticketing_protocol::extension::{DrawSeed, Drawn};

use super::*;

const SEED: DrawSeed = DrawSeed([5; 32]);
const OPENS_AT_MS: u64 = 5_000;

pub fn draw_at(unix_ms: u64, seed: DrawSeed) -> Change {
    Change {
        opens_at_unix_ms: Some(unix_ms),
        draw: true,
        draw_seed: Some(seed),
        ..Change::default()
    }
}

/// A paused room with `early` numbers ahead of a draw among `count`. All have polled.
fn before_the_opening(rate_per_min: u32, early: u64, count: u64) -> Cluster {
    let mut cluster = Cluster::new(paused(rate_per_min));
    cluster.join(early as usize);
    cluster.change(draw_at(OPENS_AT_MS, SEED));
    cluster.join(count as usize);
    (1..=early + count).for_each(|number| drop(cluster.poll(number)));
    cluster
}

/// Runs the room until no visitor is left, and returns the numbers in the order of their calls in the log.
fn calls(cluster: &mut Cluster, mut disturb: impl FnMut(&mut Cluster)) -> Vec<u64> {
    let mut called = Vec::new();
    while cluster.activity().waiting > 0 {
        cluster.skip(250);
        cluster.send(RoomRequest::Heartbeat);
        cluster.leader.advance(cluster.now, true, &mut cluster.out);
        // One command at a time, so that `disturb` also comes between the opening and the first call.
        for command in std::mem::take(&mut cluster.out.commands) {
            if let RoomOperation::Update(update) = &command.operation {
                called.extend(update.calls.numbers());
            }
            cluster
                .leader
                .apply(cluster.now, &command, &mut cluster.out);
            cluster
                .follower
                .apply(cluster.now, &command, &mut cluster.out);
        }
        disturb(cluster);
        cluster.out.replies.clear();
    }
    called
}

#[test]
fn earlier_numbers_stay_ahead_and_later_ones_follow_in_arrival_order() {
    let mut cluster = before_the_opening(6_000, 30, 2_000);
    assert_eq!(cluster.poll(30), waiting(30, 29));
    assert_eq!(
        cluster.poll(31),
        RoomReply::Undrawn {
            number: 31,
            others: 2_029
        }
    );
    cluster.run(OPENS_AT_MS);
    cluster.join(20);
    let shuffle = Shuffle::new(&SEED, 31, 2_000);
    for number in 1..=2_050 {
        assert_eq!(
            cluster.poll(number),
            waiting(number, shuffle.place_of(number) as u32 - 1)
        );
    }
    cluster.set_paused(false);
    let order = Vec::from_iter((1..=2_050).map(|place| shuffle.number_at(place)));
    let called = calls(&mut cluster, |_| {});
    assert_eq!(called, order[order.len() - called.len()..]);
    assert!(called.len() > 1_800 && !called.is_sorted());
}

#[test]
fn the_order_survives_a_failover_and_a_snapshot_at_any_moment() {
    let shuffle = Shuffle::new(&SEED, 1, 300);
    let order = Vec::from_iter((1..=300).map(|place| shuffle.number_at(place)));
    for fault_ms in (4_000..7_000).step_by(250) {
        let mut cluster = before_the_opening(6_000, 0, 300);
        cluster.set_paused(false);
        let called = calls(&mut cluster, |cluster| {
            if cluster.now.ms == fault_ms {
                cluster.restart_follower_from_snapshot();
                cluster.fail_over();
            }
        });
        assert_eq!(called, order, "fault at {fault_ms} ms");
    }
}

#[test]
fn an_absent_number_is_skipped_and_returns_to_its_drawn_place() {
    let mut cluster = Cluster::new(paused(60));
    cluster.change(draw_at(OPENS_AT_MS, SEED));
    cluster.join(100);
    let shuffle = Shuffle::new(&SEED, 1, 100);
    let number = |place| shuffle.number_at(place);
    cluster.poll(number(50));
    cluster.poll(number(90));
    cluster.run(15_000);
    for (place, ahead) in [(90, 1), (70, 1), (90, 2), (3, 0), (90, 3)] {
        assert_eq!(cluster.poll(number(place)), waiting(number(place), ahead));
    }
    cluster.run(500);
    cluster.fail_over();
    cluster.set_paused(false);
    assert_eq!(calls(&mut cluster, |_| {}), [3, 50, 70, 90].map(number));
}

#[test]
fn the_seed_is_kept_until_the_opening_and_secret_until_then() {
    let mut cluster = before_the_opening(60, 2, 10);
    cluster.change(draw_at(2 * OPENS_AT_MS, DrawSeed([6; 32])));
    cluster.run(OPENS_AT_MS);
    let draw = cluster.info().draw.unwrap();
    assert_eq!(
        (draw.seed_sha256, draw.first, draw.drawn),
        (SEED.sha256(), 3, None)
    );
    assert_eq!(cluster.status().draw.unwrap().seed, None);
    cluster.change(Change {
        opens_at_unix_ms: Some(0),
        ..Change::default()
    });
    let drawn = Some(Drawn {
        seed: SEED,
        count: 10,
    });
    assert_eq!(cluster.info().draw.unwrap().drawn, drawn);
    assert_eq!(cluster.status().draw.unwrap().seed, Some("05".repeat(32)));

    // A second opening neither draws again nor adds numbers to the draw.
    assert_eq!(
        cluster.try_change(draw_at(9_000, SEED)),
        Err(Rejection::AlreadyDrawn)
    );
    cluster.change(Change {
        opens_at_unix_ms: Some(9_000),
        ..Change::default()
    });
    assert_eq!(cluster.join(1), [Ok(waiting(13, 12))]);
    cluster.run(5_000);
    assert_eq!(cluster.info().draw.unwrap().drawn, drawn);
}

#[test]
fn a_refused_draw_changes_nothing() {
    let mut cluster = Cluster::new(Settings::new(60));
    cluster.run(1_000);
    assert_eq!(
        cluster.try_change(draw_at(1_000, SEED)),
        Err(Rejection::NoOpening)
    );
    cluster.leader.set_usable_format(CommandFormat::V1);
    let change = draw_at(OPENS_AT_MS, SEED);
    let settings = Settings::new(60).with(&change, 0, 0);
    assert_eq!(
        cluster.create("other", settings),
        Err(Rejection::NeedsUpgrade)
    );
    assert_eq!(cluster.try_change(change), Err(Rejection::NeedsUpgrade));
    assert_eq!(
        (&*cluster.status().state, cluster.format),
        ("open", CommandFormat::V1)
    );
}

#[test]
fn a_large_draw_is_indexed_in_steps_and_meanwhile_estimates_positions() {
    const COUNT: u64 = 60_000;
    let mut cluster = Cluster::new(paused(60));
    cluster.change(draw_at(OPENS_AT_MS, SEED));
    cluster.join(COUNT as usize);
    cluster.run(OPENS_AT_MS);
    cluster.fail_over();
    let shuffle = Shuffle::new(&SEED, 1, COUNT);
    cluster.send(poll(shuffle.number_at(30_000)));
    assert!(matches!(
        cluster.out.replies[..],
        [(
            (),
            Ok(RoomReply::Waiting {
                ahead: 29_990..30_010,
                ..
            })
        )]
    ));
    let mut steps = 0;
    while cluster.is_due() {
        cluster.leader.advance(cluster.now, true, &mut cluster.out);
        steps += 1;
    }
    assert!((10..20).contains(&steps), "{steps}");
    cluster.out.replies.clear();
    cluster.set_paused(false);
    cluster.run(1_000);
    assert!(is_called(&cluster.poll(shuffle.number_at(1))));
}
