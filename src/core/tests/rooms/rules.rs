//! The rules that the reference model leaves out: commits, gateways, clocks, delays and statistics.

use ticketing_core::rooms::Rejection;

use super::*;

#[test]
fn joins_are_batched_and_polls_write_nothing() {
    let mut cluster = Cluster::new(paused(60));
    cluster.join(1_000);
    for _minute in 0..5 {
        (1..=1_000).for_each(|it| drop(cluster.poll(it)));
        cluster.run(60_000);
    }
    assert_eq!(cluster.entries, 2);
}

#[test]
fn a_deposed_leader_neither_issues_a_number_nor_denies_one() {
    let mut cluster = Cluster::new(Settings::new(60));
    cluster.send(JOIN);
    cluster.send(poll(5));
    cluster.leader.advance(cluster.now, true, &mut cluster.out);
    cluster.send(JOIN);
    cluster.fail_over();
    assert_eq!(
        cluster.commit(),
        [Rejection::Unknown, Rejection::Unknown, Rejection::NotLeader].map(Err)
    );
}

#[test]
fn no_number_is_called_without_a_gateway() {
    let mut cluster = Cluster::new(paused(60));
    cluster.join(100);
    cluster.set_paused(false);
    for _ in 0..200 {
        cluster.skip(1_000);
        cluster.call(RoomRequest::Reopen);
    }
    assert_eq!(
        (cluster.status().called, cluster.activity().waiting),
        (0, 100)
    );
}

#[test]
fn restarting_all_gateways_is_an_outage_but_a_rolling_restart_is_not() {
    for (connections, present) in [(&[1, 2][..], 1), (&[1, 2, 1, 2], 0)] {
        let mut cluster = Cluster::new(paused(60));
        cluster.join(1);
        for &connection in connections {
            cluster.connection = connection;
            cluster.run(500);
        }
        cluster.run(30_000);
        assert_eq!(cluster.activity().waiting, present);
    }
}

#[test]
fn an_outage_makes_no_number_absent_or_present() {
    let outages: [fn(&mut Cluster); 4] = [
        |it| it.fail_over(),
        |it| {
            it.restart_follower_from_snapshot();
            it.fail_over();
        },
        |it| it.connection += 1,
        |it| it.skip(600_000),
    ];
    for outage in outages {
        let mut cluster = Cluster::new(paused(600));
        cluster.join(12_000);
        (1..=1_200).for_each(|it| drop(cluster.poll(10 * it)));
        cluster.run(60_000);
        cluster.set_paused(false);
        cluster.run(500);
        // Number 5 has been skipped, and returns.
        cluster.set_paused(true);
        cluster.poll(5);
        cluster.run(500);
        outage(&mut cluster);
        cluster.set_paused(false);
        cluster.run(89_000);
        assert_eq!(cluster.activity().absent, 10_799);
        assert!(is_called(&cluster.poll(5)) && is_called(&cluster.poll(9_000)));
        cluster.run(5_000);
        assert_eq!(cluster.activity().waiting, 0);
    }
}

#[test]
fn many_gateways_are_no_outage() {
    let mut cluster = Cluster::new(paused(60));
    cluster.join(1);
    for request in 0..3_000 {
        cluster.connection = request % 100;
        cluster.skip(5);
        cluster.call(RoomRequest::Heartbeat);
    }
    assert_eq!(cluster.activity().absent, 1);
}

#[test]
fn an_absent_number_keeps_its_position_for_a_day() {
    let mut cluster = Cluster::new(paused(60));
    cluster.join(2);
    cluster.run(86_400_000);
    assert_eq!(cluster.call(JOIN), waiting(3, 0));
    assert_eq!(
        [cluster.poll(1), cluster.poll(3)],
        [waiting(1, 0), waiting(3, 1)]
    );
    cluster.run(5_000);
    cluster.fail_over();
    cluster.run(6_000);
    assert_eq!(cluster.poll(2), RoomReply::Expired);
}

#[test]
fn a_session_ignores_the_wall_clock_and_a_restart_adds_at_most_10_s() {
    let mut cluster = Cluster::new(Settings::new(60));
    cluster.join(1);
    cluster.now.unix_ms += 1 << 40;
    cluster.run(1_799_000);
    assert!(is_called(&cluster.poll(1)));
    cluster.restart_follower_from_snapshot();
    cluster.fail_over();
    cluster.run(11_000);
    assert_eq!(cluster.poll(1), RoomReply::Expired);
    // A gateway may renew the pass for three more sessions.
    cluster.run(3 * 1_800_000 + 10_000);
    let entries = cluster.entries;
    cluster.run(60_000);
    assert_eq!(cluster.entries, entries, "an idle room writes nothing");
}

#[test]
fn a_burst_of_first_entries_is_spread_and_a_replay_changes_nothing() {
    let mut cluster = Cluster::new(Settings::new(600));
    cluster.join(500);
    (1..=500).for_each(|number| drop(cluster.poll(number)));
    cluster.run(60_000);
    let delays = |cluster: &mut Cluster| {
        Vec::from_iter((21..=500).map(|number| match cluster.poll(number) {
            RoomReply::Called { delay_ms, .. } => delay_ms,
            other => panic!("{other:?}"),
        }))
    };
    let first = delays(&mut cluster);
    assert_eq!(
        first
            .iter()
            .filter(|it| (1_000..11_000).contains(*it))
            .count(),
        150
    );
    assert_eq!(first.iter().filter(|it| **it < 1_000).count(), 19);
    assert_eq!((first[0], first[479]), (0, 20_000));
    cluster.run(5_000);
    assert_eq!(
        delays(&mut cluster),
        Vec::from_iter(first.iter().map(|it| it.saturating_sub(5_000)))
    );
    let activity = cluster.activity();
    assert_eq!((activity.entered_per_min, activity.wait_s), (480, Some(73)));
}

#[test]
fn a_delay_never_uses_up_a_session() {
    let mut cluster = Cluster::new(Settings {
        session_s: 60,
        ..Settings::new(600)
    });
    cluster.join(500);
    (1..=500).for_each(|number| drop(cluster.poll(number)));
    cluster.run(59_000);
    (22..=500).for_each(|number| drop(cluster.poll(number)));
    assert_eq!(
        cluster.poll(21),
        RoomReply::Called {
            number: 21,
            ends_s: 61,
            generation: 0,
            delay_ms: 1_000
        }
    );
}

#[test]
fn a_shop_cannot_end_a_pause() {
    let mut cluster = Cluster::new(paused(60));
    cluster.call(RoomRequest::Close {
        message: "Sold out",
    });
    assert_eq!(
        [cluster.status().state, cluster.status().message],
        ["closed", "Sold out"]
    );
    cluster.call(RoomRequest::Reopen);
    assert_eq!(
        [cluster.status().state, cluster.status().message],
        ["paused", ""]
    );
}

#[test]
fn deleting_a_room_voids_its_numbers() {
    let mut cluster = Cluster::new(paused(60));
    cluster.join(1);
    assert_eq!(cluster.create(ROOM, paused(1)), Err(Rejection::Exists));
    cluster.send(JOIN);
    cluster.leader.delete(ROOM, (), &mut cluster.out);
    assert!(matches!(
        cluster.commit()[..],
        [Ok(RoomReply::NotFound), Ok(RoomReply::Info(_))]
    ));
    cluster.leader.create(
        ROOM,
        Header {
            id: 8,
            ..header(paused(60))
        },
        (),
        &mut cluster.out,
    );
    cluster.commit();
    cluster.call(RoomRequest::Join {
        room_id: 8,
        address: [192, 0, 2, 1].into(),
    });
    assert_eq!(cluster.poll(1), RoomReply::NotFound);
}
