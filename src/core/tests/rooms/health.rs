//! Suspensions by the health check.

use ticketing_core::rooms::limits::GATEWAYS_TRACKED;
use ticketing_protocol::extension::HealthFailure::{
    self, Error, TextMissing, Timeout, Unreachable,
};

use super::*;

pub fn checked(settings: Settings) -> Settings {
    settings.with(&url("http://shop/"), 0, 0)
}

fn url(url: &str) -> Change {
    Change {
        health_url: Some(url.into()),
        ..Change::default()
    }
}

fn result(check_id: u64, failure: Option<HealthFailure>) -> RoomRequest<&'static str> {
    RoomRequest::Checked {
        check_id,
        failure,
        duration_ms: 5,
        detail: "cause",
    }
}

impl Cluster {
    /// In each round, 2 s elapse and each gateway reports its result. Returns the room's final state.
    fn check(&mut self, rounds: u64, results: &[Option<HealthFailure>]) -> String {
        for _ in 0..rounds {
            self.run(2_000);
            for (connection, &failure) in (1..).zip(results) {
                self.connection = connection;
                let check_id = self.info().health_check_id;
                self.call(result(check_id, failure));
            }
            self.connection = 1;
        }
        self.status().state
    }
}

/// A room with 1,000 visitors who have just polled.
fn busy(rate_per_min: u32) -> Cluster {
    let mut cluster = Cluster::new(checked(Settings::new(rate_per_min)));
    cluster.join(1_000);
    (1..=1_000).for_each(|it| drop(cluster.poll(it)));
    cluster
}

#[test]
fn two_failures_in_a_row_suspend_until_one_success_and_store_up_no_calls() {
    for failure in HealthFailure::ALL.map(Some) {
        let mut cluster = busy(600);
        for result in [failure, None, failure, None, failure] {
            assert_eq!(cluster.check(1, &[result]), "open");
        }
        assert_eq!(cluster.check(1, &[failure]), "suspended");
        let called = cluster.status().called;
        cluster.check(20, &[failure]);
        assert_eq!(cluster.check(1, &[None]), "open");
        assert_eq!(cluster.status().called, called);
        cluster.run(1_000);
        assert_eq!(cluster.status().called, called + 10);
    }
}

#[test]
fn one_gateway_can_neither_suspend_the_room_nor_keep_it_open_after_its_death() {
    let (mut cluster, blind) = (busy(60), Some(Unreachable));
    for other in [None; 10].into_iter().chain([Some(Timeout), None]) {
        assert_eq!(cluster.check(1, &[blind, other]), "open");
    }
    let health = cluster.status().health.unwrap();
    assert_eq!((health.succeeding, health.failing), (1, 1));
    cluster.check(2, &[blind, Some(TextMissing)]);
    assert_eq!(cluster.info().suspension, Some(TextMissing));
    assert_eq!(cluster.check(1, &[blind, None]), "open");
    assert_eq!(cluster.check(3, &[blind]), "suspended");

    cluster.check(1, &[None; 2 * GATEWAYS_TRACKED]);
    assert_eq!(cluster.activity().gateways, GATEWAYS_TRACKED);
}

#[test]
fn a_gateway_that_never_reports_does_not_delay_a_suspension() {
    let mut cluster = busy(60);
    for state in ["open", "suspended"] {
        cluster.connection = 2;
        assert_eq!(cluster.check(1, &[Some(Error)]), state);
    }
}

#[test]
fn a_blind_gateway_that_fails_twice_between_two_successes_suspends_nothing() {
    let mut cluster = busy(60);
    let check_id = cluster.info().health_check_id;
    for (connection, failure) in
        [(1, None), (2, Some(Unreachable)), (2, Some(Unreachable))].repeat(10)
    {
        cluster.connection = connection;
        cluster.skip(1_000);
        cluster.call(result(check_id, failure));
        assert_eq!(cluster.status().state, "open");
    }
}

#[test]
fn several_blind_gateways_are_ignored_after_ten_failures_each() {
    let (mut cluster, blind) = (busy(60), Some(Unreachable));
    assert_eq!(cluster.check(10, &[None, blind, blind]), "suspended");
    assert_eq!(cluster.check(1, &[None, blind, blind]), "open");
    assert_eq!(cluster.check(2, &[blind, blind, blind]), "suspended");
}

/// The guide quotes this figure.
#[test]
fn more_gateways_do_not_weaken_the_check() {
    for gateways in [1, 2, 4, 8] {
        let (mut cluster, mut rng) = (busy(1), fastrand::Rng::with_seed(gateways));
        let check_id = cluster.info().health_check_id;
        let suspended = (0..4_000).filter(|turn| {
            cluster.connection = 1 + turn % gateways;
            cluster.skip(2_000 / gateways);
            cluster.call(result(check_id, (rng.u8(..10) < 7).then_some(Error)));
            cluster.status().state == "suspended"
        });
        let percent = suspended.count() / 40;
        assert!(
            (45..=52).contains(&percent),
            "{gateways} gateways: {percent}%"
        );
    }
}

#[test]
fn a_suspension_outlasts_a_leader_and_is_separate_from_a_pause() {
    let mut cluster = busy(600);
    cluster.check(2, &[Some(Error)]);
    let called = cluster.status().called;
    cluster.restart_follower_from_snapshot();
    cluster.fail_over();
    cluster.run(20_000);
    cluster.set_paused(true);
    cluster.set_paused(false);
    assert_eq!(cluster.check(1, &[]), "suspended");
    cluster.set_paused(true);
    assert_eq!(cluster.check(5, &[None]), "paused");
    assert_eq!(cluster.status().called, called);
}

#[test]
fn only_the_current_check_counts_and_removing_it_resumes() {
    let mut cluster = busy(600);
    let old_id = cluster.info().health_check_id;
    cluster.check(2, &[Some(Error)]);
    cluster.change(url("http://other/"));
    cluster.call(result(old_id, None));
    assert_eq!(
        (&*cluster.status().state, cluster.status().health),
        ("suspended", None)
    );
    cluster.change(url(""));
    assert_eq!(cluster.check(3, &[Some(Error)]), "open");
}

#[test]
fn an_outage_of_the_proxy_passes_no_visitor_and_revives_none() {
    for (failure, fails_over) in [
        (Unreachable, false),
        (Unreachable, true),
        (Timeout, false),
        (Error, true),
    ] {
        let mut cluster = busy(600);
        cluster.join(100);
        cluster.check(15, &[None]);
        cluster.check(20, &[Some(failure)]);
        if fails_over {
            cluster.fail_over();
        }
        cluster.check(60, &[Some(failure)]);
        cluster.check(5, &[None]);
        assert_eq!(
            cluster.poll(1_000),
            waiting(1_000, 999 - cluster.status().called as u32)
        );
        assert_eq!(cluster.activity().absent, 100);
    }
}

#[test]
fn visitors_leave_a_busy_shop_and_its_estimates_follow_the_real_rate() {
    for failure in [Timeout, TextMissing] {
        let mut cluster = busy(6);
        for round in 0..64 {
            cluster.poll(1_000);
            cluster.check(1, &[(round % 8 > 0).then_some(failure)]);
            // Each healthy period lasts 4 s, in which the rate allows less than one call.
            if round == 40 {
                assert!((3..=4).contains(&cluster.status().called));
            }
        }
        assert!(cluster.activity().absent > 990);
        assert!((240..=280).contains(&cluster.info().calling_per_mille));
    }
}

#[test]
fn visitors_who_got_an_error_page_count_toward_the_entries_after_the_outage() {
    let mut cluster = busy(600);
    cluster.check(1, &[None]);
    cluster.check(2, &[Some(Error)]);
    let called = cluster.status().called;
    (called - 44..=called).for_each(|it| drop(cluster.poll(it)));
    cluster.check(20, &[Some(Error)]);
    cluster.check(1, &[None]);
    cluster.run(500);
    assert!(matches!(
        cluster.poll(called + 1),
        RoomReply::Called {
            delay_ms: 2_000..3_000,
            ..
        }
    ));
}

#[test]
fn other_gateways_assist_only_if_needed_and_start_no_calls() {
    let mut cluster = busy(600);
    let is_listed = |it: &Cluster| it.leader.discover(it.now.ms, 0) == Ok(Some(ROOM));
    for (result, expected) in [
        (Some(Unreachable), true),
        (Some(Error), true),
        (Some(Timeout), true),
        (Some(TextMissing), false),
        (None, false),
    ] {
        cluster.check(1, &[result]);
        assert_eq!(is_listed(&cluster), expected);
    }
    let called = cluster.status().called;
    cluster.skip(5_000);
    let check_id = info_of(cluster.call(RoomRequest::Assist)).health_check_id;
    cluster.call(result(check_id, None));
    assert!(is_listed(&cluster) && cluster.status().called == called);
}

#[test]
fn the_only_serving_gateway_does_not_suspend_a_shop_that_another_reaches() {
    for failure in [Unreachable, Error, Timeout] {
        let mut cluster = busy(600);
        for _ in 0..30 {
            assert_eq!(cluster.check(1, &[Some(failure)]), "open", "{failure:?}");
            if cluster.leader.discover(cluster.now.ms, 0) == Ok(Some(ROOM)) {
                cluster.connection = 2;
                let check_id = info_of(cluster.call(RoomRequest::Assist)).health_check_id;
                cluster.call(result(check_id, None));
                cluster.connection = 1;
            }
        }
    }
}
