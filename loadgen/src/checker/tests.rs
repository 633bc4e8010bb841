use super::*;

const MS: u64 = 1_000_000;
const WAIT: u64 = 60_000 * MS;
const LEASE: u64 = 120_000 * MS;

fn requested(checker: &HistoryChecker, key: u32, at_ms: u64) -> Pending {
    checker.requested(key, at_ms * MS, WAIT, true)
}

fn grant(checker: &HistoryChecker, pending: &Pending, token: u64, at_ms: u64) {
    checker.granted(pending, token, at_ms * MS, pending.sent_ns + LEASE);
}

fn violation_kinds(checker: &HistoryChecker) -> Vec<String> {
    checker.settle(u64::MAX);
    let examples = checker.violations().examples().to_vec();
    examples
        .iter()
        .map(|it| it.split(':').next().unwrap_or_default().to_owned())
        .collect()
}

#[test]
fn accepts_fifo_grants_and_forgets_idle_keys() {
    let checker = HistoryChecker::default();
    let waiting: Vec<Pending> = (0..10).map(|n| requested(&checker, 7, n * 300)).collect();
    for (pending, token) in waiting.iter().zip(100..) {
        grant(&checker, pending, token, 3_000 + token);
        assert_eq!(checker.active_keys(), 1);
        checker.releasing(7, token, (3_000 + token) * MS);
    }
    assert_eq!(violation_kinds(&checker), [""; 0]);
    assert_eq!(checker.active_keys(), 0);
}

#[test]
fn detects_overlap() {
    let checker = HistoryChecker::default();
    let (first, second) = (requested(&checker, 1, 0), requested(&checker, 1, 1));
    grant(&checker, &first, 100, 2);
    grant(&checker, &second, 101, 3);
    assert_eq!(violation_kinds(&checker), ["overlap"]);
    // After the first holder releases, the second still holds the key, so a third grant overlaps
    // too.
    checker.releasing(1, 100, 4 * MS);
    grant(&checker, &requested(&checker, 1, 5), 102, 6);
    assert_eq!(violation_kinds(&checker), ["overlap", "overlap"]);
}

#[test]
fn ignores_expired_holders() {
    let checker = HistoryChecker::default();
    let (first, second) = (requested(&checker, 1, 0), requested(&checker, 1, 1));
    checker.granted(&first, 100, 2 * MS, 10 * MS);
    checker.granted(&second, 101, 10 * MS, LEASE);
    assert_eq!(violation_kinds(&checker), [""; 0]);
    // A grant that arrives after its lease has expired is not checked.
    checker.granted(&requested(&checker, 1, 11), 99, 30 * MS, 30 * MS);
    assert_eq!(violation_kinds(&checker), [""; 0]);
}

#[test]
fn detects_duplicate_and_decreasing_tokens() {
    let checker = HistoryChecker::default();
    let pending: Vec<Pending> = (0..4).map(|key| requested(&checker, key, 0)).collect();
    grant(&checker, &pending[0], 100, 1);
    // Concurrent acquires of different keys may be granted in either order.
    grant(&checker, &pending[1], 99, 2);
    assert_eq!(violation_kinds(&checker), [""; 0]);
    grant(&checker, &pending[2], 99, 3);
    assert_eq!(violation_kinds(&checker), ["duplicate token"]);
    grant(&checker, &requested(&checker, 5, 4), 98, 5);
    assert_eq!(
        violation_kinds(&checker),
        ["duplicate token", "token regression"]
    );
    // Tokens of one key must increase even for concurrent acquires.
    let (third, fourth) = (requested(&checker, 9, 6), requested(&checker, 9, 6));
    grant(&checker, &third, 201, 7);
    checker.releasing(9, 201, 8 * MS);
    grant(&checker, &fourth, 200, 9);
    assert_eq!(
        violation_kinds(&checker).last().unwrap(),
        "token regression"
    );
}

#[test]
fn detects_regression_without_waiting() {
    let checker = HistoryChecker::default();
    let (first, second) = (
        checker.requested(1, 0, 0, true),
        checker.requested(1, 0, 0, true),
    );
    grant(&checker, &first, 201, 1);
    checker.releasing(1, 201, 2 * MS);
    grant(&checker, &second, 200, 3);
    assert_eq!(violation_kinds(&checker), ["token regression"]);
    checker.releasing(1, 200, 4 * MS);
    assert_eq!(checker.active_keys(), 0);
}

#[test]
fn detects_duplicates_across_token_window() {
    let mut tokens = Tokens::default();
    let first = 1 << 50;
    assert!(tokens.insert(first) && !tokens.insert(first));
    assert!(
        tokens.insert(first - 1),
        "a slightly older, unseen token should be accepted"
    );
    let last = first + TOKEN_WINDOW - 1;
    assert!(tokens.insert(last) && !tokens.insert(last) && !tokens.insert(first));
    // The bitmap of seen tokens wraps around here, so `last + 1` takes over the bit of `first`.
    assert!(tokens.insert(last + 1) && !tokens.insert(last + 1));
    assert!(tokens.insert(first) && tokens.insert(last + 3 * TOKEN_WINDOW));
    assert!(tokens.insert(last + 3 * TOKEN_WINDOW - 1));
}

#[test]
fn detects_reordering_unless_disturbed() {
    let overtaken = |later_ns: u64, disturbance: Option<(u64, u64, Disturbance)>| {
        let checker = HistoryChecker::default();
        requested(&checker, 1, 1_000);
        let late = checker.requested(1, 1_000 * MS + later_ns, WAIT, true);
        grant(&checker, &late, 100, 3_000);
        if let Some((from_ms, until_ms, kind)) = disturbance {
            checker.disturbed(from_ms * MS, until_ms * MS, kind);
        }
        violation_kinds(&checker)
    };
    assert_eq!(
        overtaken(FIFO_MARGIN_NS, None),
        [""; 0],
        "reordering within the margin should be allowed"
    );
    assert_eq!(overtaken(FIFO_MARGIN_NS + 1, None), ["out of order"]);
    for kind in [Disturbance::Stalled, Disturbance::Disconnected] {
        assert_eq!(
            overtaken(FIFO_MARGIN_NS + 1, Some((2_000, 2_100, kind))),
            [""; 0]
        );
        for (from, until) in [(100, 699), (3_301, 3_400)] {
            let elsewhere = Some((from, until, kind));
            assert_eq!(overtaken(FIFO_MARGIN_NS + 1, elsewhere), ["out of order"]);
        }
    }
}

#[test]
fn fifo_check_skips_exempt_waiters() {
    let checker = HistoryChecker::default();
    let gone = requested(&checker, 1, 0);
    checker.not_granted(&gone, 500 * MS);
    checker.requested(1, 0, WAIT, false);
    grant(&checker, &requested(&checker, 1, 600), 100, 700);
    // Overtaking a waiter that is about to time out is not a FIFO violation, because the server may
    // already have removed it from the queue.
    requested(&checker, 2, 0);
    grant(&checker, &requested(&checker, 2, 30_000), 101, 59_000);
    assert_eq!(violation_kinds(&checker), [""; 0]);
}

#[test]
fn detects_late_reply_unless_stalled() {
    let late = |wait_ns: u64, elapsed_ns: u64, disturbance: Option<Disturbance>| {
        let checker = HistoryChecker::default();
        checker.not_granted(&checker.requested(1, 0, wait_ns, true), elapsed_ns);
        if let Some(kind) = disturbance {
            checker.disturbed(elapsed_ns - MS, elapsed_ns, kind);
        }
        violation_kinds(&checker)
    };
    for (wait_ns, max_ns) in [
        (5_000 * MS, 5_000 * MS + REPLY_GRACE_NS),
        (0, TRY_TIMEOUT_NS),
    ] {
        let max_ns = max_ns + SCHEDULING_NS;
        assert_eq!(late(wait_ns, max_ns, None), [""; 0]);
        assert_eq!(late(wait_ns, max_ns + 1, None), ["late reply"]);
        assert_eq!(
            late(wait_ns, max_ns + 1, Some(Disturbance::Stalled)),
            [""; 0]
        );
        let lost = Some(Disturbance::Disconnected);
        assert_eq!(late(wait_ns, max_ns + 1, lost), ["late reply"]);
    }
}

#[test]
fn detects_missing_reply_unless_disconnected() {
    let missing = |lost_at_ms: Option<u64>| {
        let checker = HistoryChecker::default();
        let pending = requested(&checker, 1, 0);
        checker.no_reply(&pending, 60_250 * MS);
        checker.settle(62_000 * MS);
        assert_eq!(
            checker.violations().count(),
            0,
            "the missing reply must not count as a violation yet"
        );
        if let Some(at_ms) = lost_at_ms {
            checker.disturbed(at_ms * MS, (at_ms + 100) * MS, Disturbance::Disconnected);
        }
        violation_kinds(&checker)
    };
    assert_eq!(missing(None), ["late reply"]);
    assert_eq!(missing(Some(63_300)), [""; 0]);
    assert_eq!(missing(Some(64_300)), ["late reply"]);
}

#[test]
fn detects_early_expiry() {
    let checker = HistoryChecker::default();
    checker.release_rejected(1, 100, 5 * MS, 10 * MS, 10 * MS);
    assert_eq!(violation_kinds(&checker), [""; 0]);
    checker.release_rejected(1, 100, 5 * MS, 10 * MS, 11 * MS);
    assert_eq!(violation_kinds(&checker), ["early expiry"]);
    // After a disconnect, the client may resend a release that already succeeded, so a rejection
    // must not be reported as another early expiry.
    checker.disturbed(6 * MS, 7 * MS, Disturbance::Disconnected);
    checker.release_rejected(1, 101, 5 * MS, 10 * MS, 11 * MS);
    assert_eq!(violation_kinds(&checker), ["early expiry"]);
}

#[test]
fn defers_suspects_until_disturbances_are_known() {
    let checker = HistoryChecker::default();
    checker.release_rejected(1, 100, 5 * MS, 1_000 * MS, 2_000 * MS);
    checker.settle(1_000 * MS + DETECTION_DELAY_NS - 1);
    assert_eq!(checker.violations().count(), 0);
    checker.settle(1_000 * MS + DETECTION_DELAY_NS);
    assert_eq!(checker.violations().count(), 1);
}

#[test]
fn counts_orphaned_grants_after_failover() {
    let checker = HistoryChecker::default();
    let waits = |key, from_ms, until_ms| {
        grant(
            &checker,
            &requested(&checker, key, from_ms),
            until_ms,
            until_ms,
        );
        checker.releasing(key, until_ms, until_ms * MS);
    };
    waits(1, 0, 9_000);
    assert_eq!(
        checker.orphaned(),
        (0, 0),
        "keys must not be reported as blocked by an undelivered grant before any failover"
    );
    checker.recovered(10_000 * MS);
    waits(2, 9_990, 10_999);
    assert_eq!(checker.orphaned(), (0, 0));
    waits(3, 9_990, 11_000);
    checker.not_granted(&requested(&checker, 4, 11_000), 14_000 * MS);
    assert_eq!(checker.orphaned(), (2, 3_000 * MS));
}

#[test]
fn exclusion_checker_covers_every_key_of_a_set() {
    let checker = ExclusionChecker::new(3);
    let grant = |keys: &[u32], token| checker.granted(keys, token).map_err(|it| it.kind());
    assert_eq!(grant(&[0, 1], Some(7)), Ok(()));
    assert_eq!(grant(&[2, 1], Some(8)), Err("overlap"));
    checker.releasing(&[0, 1, 2]);
    assert_eq!(grant(&[0], Some(7)), Err("token regression"));
    assert_eq!(grant(&[1], None), Ok(()));
    assert_eq!(grant(&[1], None), Err("overlap"));
}
