//! The replicated state behind invitations and renewed passes.

use super::*;

#[test]
fn serial_numbers_are_unique_across_batches_and_leaders() {
    let (mut cluster, mut serials) = (Cluster::new(paused(60)), Vec::new());
    for _ in 0..2 {
        for count in [3, 1, 10_000] {
            cluster.leader.invite(ROOM, count, (), &mut cluster.out);
        }
        serials.extend(
            cluster
                .commit()
                .into_iter()
                .flat_map(|it| info_of(it.unwrap()).invitations),
        );
        cluster.restart_follower_from_snapshot();
        cluster.fail_over();
    }
    serials.sort();
    assert!(serials.into_iter().eq(1..=20_008));
    assert_eq!(cluster.call(JOIN), waiting(1, 0));
}

#[test]
fn the_opening_spares_invited_visitors_and_end_sessions_need_not_void_their_links() {
    let mut cluster = Cluster::new(Settings::new(60));
    let state = |it: RoomInfo| (it.generation, it.invited_generation, it.invitations);
    cluster.leader.invite(ROOM, 5, (), &mut cluster.out);
    cluster.commit();
    cluster.change(Change {
        opens_at_unix_ms: Some(1_000),
        ..Change::default()
    });
    cluster.run(2_000);
    assert_eq!(state(cluster.info()), (1, 0, 1..6));
    for (voids, expected) in [
        (Voids::AllPasses, (2, 2, 1..6)),
        (Voids::Invitations, (3, 3, 6..6)),
    ] {
        cluster
            .leader
            .end_sessions(ROOM, voids, (), &mut cluster.out);
        assert_eq!(state(info_of(cluster.only_reply().unwrap())), expected);
    }
}

#[test]
fn a_restart_revives_no_renewed_pass() {
    let mut cluster = Cluster::new(Settings {
        session_s: 100,
        ..Settings::new(60)
    });
    cluster.join(1);
    cluster.run(150_000);
    assert_eq!(
        (cluster.status().sessions, cluster.status().renewable_for_s),
        (0, 250)
    );
    cluster.run(500_000);
    cluster.restart_follower_from_snapshot();
    cluster.fail_over();
    assert!((400_000..=410_000).contains(&cluster.info().clock_ms));
}

#[test]
fn a_shorter_session_does_not_hide_the_passes_that_were_renewed_before() {
    let mut cluster = Cluster::new(Settings {
        session_s: 100,
        ..Settings::new(60)
    });
    cluster.join(1);
    cluster.run(150_000);
    for session_s in [10, 1] {
        cluster.change(Change {
            session_s: Some(session_s),
            ..Change::default()
        });
        assert_eq!(cluster.status().renewable_for_s, 250);
    }
}
