//! Scripts, shared addresses, and passes from before the opening.

use ticketing_core::rooms::Rejection;
use ticketing_core::rooms::limits::{FLOOD_JOINS_PER_MIN, HELD_JOINS_MAX, QUIET_JOINS_TRACKED};
use ticketing_protocol::extension::{DrawSeed, RoomRefusal};
use ticketing_protocol::limits::ROOM_JOIN_HOLD_MS;

use super::*;

fn ipv6(site: u16, network: u16, host: u16) -> IpAddr {
    [
        0x2001,
        0xdb8,
        site,
        256 * network + host % 256,
        0,
        0,
        0,
        host,
    ]
    .into()
}

/// Joins from each address, and returns the numbers that are issued.
fn take(cluster: &mut Cluster, addresses: impl IntoIterator<Item = IpAddr>) -> Vec<u64> {
    addresses
        .into_iter()
        .for_each(|it| cluster.send(join_from(it)));
    numbers(cluster.commit().into_iter().map(Result::unwrap))
}

fn numbers(replies: impl IntoIterator<Item = RoomReply>) -> Vec<u64> {
    let numbers = replies.into_iter().filter_map(|reply| match reply {
        RoomReply::Waiting { number, .. }
        | RoomReply::Undrawn { number, .. }
        | RoomReply::Called { number, .. } => Some(number),
        RoomReply::Limited => None,
        other => panic!("{other:?}"),
    });
    numbers.collect()
}

fn schedule(cluster: &mut Cluster, unix_ms: u64) {
    cluster.change(Change {
        opens_at_unix_ms: Some(unix_ms),
        ..Change::default()
    });
}

/// Maps each of a script's 20 requests to its address.
type Script = fn(u16) -> IpAddr;

/// Lets 5,000 fans arrive, ten to an address, while the script keeps asking. Each group of ten takes `step_ms`.
/// Returns how many of the first 100 and the first 1,000 numbers the script has, including those in `taken`.
fn rush(cluster: &mut Cluster, script: Script, mut taken: Vec<u64>, step_ms: u64) -> [usize; 2] {
    let mut fans = Vec::from_iter((0..5_000).map(|it| ipv4(it / 10)));
    fastrand::Rng::with_seed(1).shuffle(&mut fans);
    for fans in fans.chunks(10) {
        taken.extend(take(cluster, (0..20).map(script)));
        assert_eq!(take(cluster, fans.to_vec()).len(), fans.len());
        cluster.skip(step_ms);
        // These are the script's held joins.
        taken.extend(take(cluster, []));
    }
    [100, 1_000].map(|first| taken.iter().filter(|&&it| it <= first).count())
}

/// The guide quotes these figures.
#[test]
fn scripts_get_their_share_of_the_first_numbers_and_no_fan_is_refused() {
    let cases: [(Script, _, _); 5] = [
        (|_| ipv4(1_000), [5, 23], [5, 23]),
        (|it| ipv6(0, 0, it), [5, 23], [5, 23]),
        (|it| ipv6(0, it, 0), [23, 95], [23, 95]),
        (|it| ipv4(1_000 + u32::from(it % 5)), [25, 115], [25, 115]),
        (|it| ipv4(1_000 + u32::from(it)), [100, 460], [100, 460]),
    ];
    for (script, scheduled, sudden) in cases {
        let found = [true, false].map(|is_scheduled| {
            let mut cluster = Cluster::new(Settings::new(60));
            if is_scheduled {
                schedule(&mut cluster, 1_800_000);
            }
            let taken = take(&mut cluster, (0..200).map(|it| script(it % 20)));
            if is_scheduled {
                cluster.run(1_700_000);
                taken.iter().for_each(|&it| drop(cluster.poll(it)));
            }
            rush(&mut cluster, script, taken, 20)
        });
        assert_eq!(found, [scheduled, sudden], "{}", script(19));
    }
}

/// The guide quotes these figures.
#[test]
fn a_script_ahead_of_a_sudden_rush_gets_its_burst_and_the_rate_that_was_lost() {
    let script: Script = |_| ipv4(1_000);
    for (lead_ms, expected) in [(300, 5), (2_000, 21)] {
        let mut cluster = Cluster::new(Settings::new(600));
        let mut taken = take(&mut cluster, (0..200).map(script));
        taken.extend(numbers(cluster.run_timers(lead_ms)));
        assert_eq!(rush(&mut cluster, script, taken, 20)[0], expected);
    }
}

/// The guide quotes these figures.
#[test]
fn a_draw_gives_early_scripts_only_their_part_of_all_numbers() {
    let cases: [(Script, _); 3] = [
        (|_| ipv4(1_000), [1, 13]),
        (|request| ipv4(1_000 + u32::from(request % 5)), [6, 68]),
        (|request| ipv4(1_000 + u32::from(request)), [25, 258]),
    ];
    for (script, expected) in cases {
        let mut cluster = Cluster::new(Settings::new(600));
        cluster.change(draw::draw_at(1_800_000, DrawSeed([0; 32])));
        let taken = take(&mut cluster, (0..200).map(|request| script(request % 20)));
        rush(&mut cluster, script, taken, 0);
        let issued = cluster.status().issued;
        // The order is uniform, so the mean part of any places is the part of the numbers.
        assert_eq!(
            [100, 1_000].map(|places| places * (issued - 5_000) / issued),
            expected
        );
    }
}

/// The guide states this limit.
#[test]
fn over_100_addresses_refill_their_own_buckets_before_an_opening() {
    let before_the_opening = |addresses: u32| {
        let mut cluster = Cluster::new(Settings::new(600));
        schedule(&mut cluster, 1_800_000);
        let rounds = (0..100).map(|_| {
            cluster.skip(1_000);
            take(&mut cluster, (0..addresses).map(ipv4)).len()
        });
        rounds.reduce(|_, latest| latest)
    };
    assert_eq!([60, 110].map(before_the_opening), [Some(0), Some(110)]);
}

#[test]
fn the_burst_grows_with_the_present_numbers_and_a_new_leader_refills_it() {
    for (present, burst) in [
        (0, 5),
        (94, 5),
        (100, 6),
        (1_400, 19),
        (1_500, 20),
        (3_000, 20),
    ] {
        let mut cluster = Cluster::new(paused(60));
        cluster.join(present);
        assert_eq!(take(&mut cluster, [ipv4(1); 30]).len(), burst);
        cluster.run(15_000);
        cluster.fail_over();
        assert_eq!(take(&mut cluster, [ipv4(1); 30]).len(), 5, "all are absent");
    }
}

#[test]
fn the_last_numbers_of_a_quiet_room_count_for_the_whole_rush() {
    for (age_ms, later_joins, left) in [
        (9_500, 0, 2),
        (10_000, 0, 5),
        (0, QUIET_JOINS_TRACKED - 3, 2),
        (0, QUIET_JOINS_TRACKED, 5),
    ] {
        let mut cluster = Cluster::new(Settings::new(60_000));
        take(&mut cluster, [ipv4(1); 3]);
        cluster.join(later_joins);
        cluster.run(age_ms);
        cluster.set_paused(true);
        cluster.join(1);
        cluster.run(60_000);
        assert_eq!(take(&mut cluster, [ipv4(1); 30]).len(), left);
    }
}

#[test]
fn a_network_that_had_a_large_burst_is_not_refused_once_the_room_is_quiet() {
    let mut cluster = Cluster::new(paused(600));
    cluster.join(1_500);
    take(&mut cluster, [ipv4(1); 30]);
    cluster.run(15_000);
    cluster.set_paused(false);
    let at_once = take(&mut cluster, [ipv4(1); 30]).len();
    assert_eq!((at_once, numbers(cluster.run_timers(3_000)).len()), (5, 25));
}

#[test]
fn a_request_that_cannot_wait_has_a_burst_of_its_own_and_uses_none_of_the_share() {
    let mut cluster = Cluster::new(Settings::new(600));
    let (room_id, address) = (ROOM_ID, ipv4(1));
    for (is_paused, expected) in [(true, 0), (false, 5)] {
        cluster.set_paused(is_paused);
        (0..100).for_each(|_| cluster.send(RoomRequest::TryJoin { room_id, address }));
        cluster.commit();
        let RoomStatus { issued, called, .. } = cluster.status();
        assert_eq!([issued, called], [expected; 2]);
    }
    cluster.set_paused(true);
    assert_eq!(take(&mut cluster, [address; 30]).len(), 5);
}

#[test]
fn a_quiet_room_lets_in_a_crowd_from_one_address_and_keeps_its_unused_rate() {
    let mut cluster = Cluster::new(Settings::new(600));
    assert_eq!(take(&mut cluster, [ipv4(1); 70]).len(), 5);
    let replies = cluster.run_timers(ROOM_JOIN_HOLD_MS - 1);
    assert!(
        replies.len() == 65 && replies.iter().all(is_called),
        "{replies:?}"
    );
    assert!(cluster.join(19).iter().flatten().all(is_called));
}

#[test]
fn a_held_join_is_refused_when_its_hold_ends_and_holds_are_bounded() {
    let mut cluster = Cluster::new(Settings::new(60));
    (0..1_000).for_each(|_| cluster.send(JOIN));
    assert_eq!(
        cluster.commit().len(),
        1_000 - 9,
        "the rate could reach no more"
    );
    let spare = numbers(cluster.run_timers(ROOM_JOIN_HOLD_MS - 1)).len();
    assert_eq!(cluster.run_timers(1), vec![RoomReply::Limited; 9 - spare]);

    let mut cluster = Cluster::new(Settings::new(60_000));
    (0..10_000).for_each(|_| cluster.send(JOIN));
    assert!(cluster.commit().len() >= 10_000 - HELD_JOINS_MAX);
}

#[test]
fn no_script_keeps_the_spare_calls_from_a_crowd_behind_another_address() {
    type Request = fn(u16) -> RoomRequest<&'static str>;
    let scripts: [Request; 3] = [
        |_| JOIN,
        |request| join_from(ipv6(0, request % 200, 0)),
        |_| RoomRequest::TryJoin {
            room_id: ROOM_ID,
            address: ipv4(1),
        },
    ];
    for script in scripts {
        let mut cluster = Cluster::new(Settings::new(600));
        for step in 0..500 {
            (0..10).for_each(|request| cluster.send(script(10 * step + request)));
            if step == 150 {
                (0..25).for_each(|_| cluster.send(join_from(ipv4(2))));
            }
            cluster.run_timers(20);
            let refused = cluster.status().refused.unwrap().networks;
            assert!(
                refused.iter().all(|entry| entry.network != "0.0.0.2"),
                "{:?}",
                script(0)
            );
        }
    }
}

#[test]
fn every_held_join_gets_a_reply_when_the_room_or_its_leader_stops() {
    type Stop = fn(&mut Cluster);
    let cases: [(Stop, _); 4] = [
        (
            |cluster| cluster.send(RoomRequest::Close { message: "" }),
            Ok(RoomReply::Closed),
        ),
        (
            |cluster| cluster.leader.delete(ROOM, (), &mut cluster.out),
            Ok(RoomReply::NotFound),
        ),
        (
            |cluster| cluster.leader.step_down(&mut cluster.out),
            Err(Rejection::NotLeader),
        ),
        (
            |cluster| cluster.skip(ROOM_JOIN_HOLD_MS),
            Ok(RoomReply::Limited),
        ),
    ];
    for (stop, expected) in cases {
        let mut cluster = Cluster::new(Settings::new(600));
        take(&mut cluster, [ipv4(1); 15]);
        stop(&mut cluster);
        assert_eq!(
            cluster
                .commit()
                .iter()
                .filter(|reply| **reply == expected)
                .count(),
            10,
            "{expected:?}"
        );
    }
}

#[test]
fn a_quiet_room_refuses_a_flood() {
    let mut cluster = Cluster::new(Settings::new(600_000));
    let mut taken = 0;
    for _ in 0..40 {
        taken += take(&mut cluster, vec![ipv4(1); 1_000]).len() as u64;
        taken += numbers(cluster.run_timers(100)).len() as u64;
    }
    let allowed = FLOOD_JOINS_PER_MIN + FLOOD_JOINS_PER_MIN * 4 / 60;
    assert!((allowed - 100..=allowed).contains(&taken), "{taken}");
}

#[test]
fn a_script_cannot_hoard_absent_numbers_while_the_room_is_quiet() {
    let mut cluster = Cluster::new(Settings::new(60));
    for _round in 0..5 {
        take(&mut cluster, [ipv4(1); 50]);
        cluster.run_timers(15_000);
        for second in 0..1_000 {
            assert_eq!(take(&mut cluster, [ipv4(1 + second % 2)]).len(), 1);
            cluster.run(1_000);
        }
    }
    schedule(&mut cluster, 86_400_000);
    take(&mut cluster, [ipv4(1); 50]);
    let Activity {
        waiting, absent, ..
    } = cluster.activity();
    assert!(waiting + absent <= 5, "{waiting} and {absent}");
}

#[test]
fn a_lone_network_leaves_no_rate_unused() {
    for rate_per_min in [60, 600, 6_000] {
        let mut cluster = Cluster::new(Settings::new(rate_per_min));
        for _ in 0..60 {
            take(&mut cluster, [ipv4(1); 200]);
            cluster.run_timers(1_000);
        }
        assert!(
            cluster.status().called >= rate_per_min.into(),
            "{rate_per_min}"
        );
    }
}

#[test]
fn an_exemption_covers_whole_networks_and_no_others() {
    let exempt = ["192.0.2.0/24", "2001:db8::5/128", "2001:db8:1::/48"];
    let mut cluster = Cluster::new(Settings {
        exempt_networks: exempt.map(|it| it.parse().unwrap()).into(),
        ..paused(60)
    });
    for (address, expected) in [
        ("192.0.2.255", 30),
        ("::ffff:192.0.2.1", 30),
        ("2001:db8:0:ff::1", 30),
        ("2001:db8:1:ffff::1", 30),
        ("2001:db8:0:100::5", 6),
        ("192.0.3.0", 6),
        ("::ffff:192.0.3.0", 0),
    ] {
        let numbers = take(&mut cluster, [address.parse().unwrap(); 30]);
        assert_eq!(numbers.len(), expected, "{address}");
    }
}

#[test]
fn the_status_finds_the_most_refused_network_among_thousands() {
    let mut cluster = Cluster::new(paused(60));
    let refused = |cluster: &Cluster| cluster.status().refused.unwrap();
    for other in 1..=2_000 {
        let reason = RoomRefusal::NetworkShare;
        cluster.call(RoomRequest::Refused {
            reason,
            address: ipv4(other),
            count: 2,
        });
        take(
            &mut cluster,
            (other > 1_000).then(|| ipv6(1, 2, other as u16)),
        );
    }
    let (before, script) = (refused(&cluster), "2001:db8:1:200::/56");
    assert_eq!((before.network_share, before.networks.len()), (4_995, 5));
    assert_eq!(
        (&*before.networks[0].network, before.networks[0].refused),
        (script, 995)
    );
    assert_eq!(before.dominant_network.unwrap(), script);
    cluster.join(100);
    assert_eq!(refused(&cluster).dominant_network, None);
}

#[test]
fn a_slow_clock_does_not_undo_the_opening() {
    let mut cluster = Cluster::new(Settings::new(60));
    schedule(&mut cluster, 600_000);
    cluster.run(600_000);
    assert!(is_called(&cluster.call(JOIN)));
    cluster.restart_follower_from_snapshot();
    cluster.fail_over();
    cluster.now.unix_ms -= 300_000;
    // The room also stays open if the operator repeats the opening time, or sets `--opens-at now`.
    for unix_ms in [600_000, 0] {
        schedule(&mut cluster, unix_ms);
        cluster.run(1_000);
        let RoomReply::Info(info) = cluster.call(RoomRequest::Heartbeat) else {
            panic!()
        };
        assert_eq!((info.opens_in_ms, &*cluster.status().state), (0, "open"));
        assert!(is_called(&cluster.call(JOIN)) && is_called(&cluster.poll(1)));
    }
}

#[test]
fn no_session_outlasts_an_opening_that_is_moved_or_paused() {
    for moved_unix_ms in [0, 5_000, 60_000] {
        let mut cluster = Cluster::new(Settings::new(60));
        cluster.join(1);
        schedule(&mut cluster, 30_000);
        cluster.set_paused(true);
        cluster.join(1);
        assert!(is_called(&cluster.poll(1)));
        schedule(&mut cluster, moved_unix_ms);
        cluster.run(moved_unix_ms);
        assert_eq!(
            [cluster.poll(1), cluster.poll(2)],
            [RoomReply::Expired, waiting(2, 0)]
        );
    }
}
