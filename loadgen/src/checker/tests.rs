use super::*;

const MS: u64 = 1_000_000;
const WAIT: u64 = 60_000 * MS;
const LEASE: u64 = 120_000 * MS;

fn requested(checker: &HistoryChecker, key: u32, at_ms: u64) -> Pending {
    checker.requested(key, at_ms * MS, WAIT)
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
fn accepts_handoffs_and_forgets_idle_keys() {
    let checker = HistoryChecker::default();
    let waiting: Vec<Pending> = (0..10).map(|n| requested(&checker, 7, n * 300)).collect();
    for (pending, token) in waiting.iter().zip(100..) {
        grant(&checker, pending, token, 3_000 + token);
        assert_eq!(checker.active_keys(), 1);
        checker.releasing(7, token, MaxHolders::EXCLUSIVE);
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
    checker.releasing(1, 100, MaxHolders::EXCLUSIVE);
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
    checker.releasing(9, 201, MaxHolders::EXCLUSIVE);
    grant(&checker, &fourth, 200, 9);
    assert_eq!(
        violation_kinds(&checker).last().unwrap(),
        "token regression"
    );
}

#[test]
fn detects_regression_without_waiting() {
    let checker = HistoryChecker::default();
    let (first, second) = (checker.requested(1, 0, 0), checker.requested(1, 0, 0));
    grant(&checker, &first, 201, 1);
    checker.releasing(1, 201, MaxHolders::EXCLUSIVE);
    grant(&checker, &second, 200, 3);
    assert_eq!(violation_kinds(&checker), ["token regression"]);
    checker.releasing(1, 200, MaxHolders::EXCLUSIVE);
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
fn detects_late_reply_unless_stalled() {
    let late = |wait_ns: u64, elapsed_ns: u64, disturbance: Option<Disturbance>| {
        let checker = HistoryChecker::default();
        checker.not_granted(&checker.requested(1, 0, wait_ns), elapsed_ns);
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
    checker.release_rejected(1, 100, 10 * MS, 10 * MS);
    assert_eq!(violation_kinds(&checker), [""; 0]);
    checker.release_rejected(1, 100, 10 * MS, 11 * MS);
    assert_eq!(violation_kinds(&checker), ["early expiry"]);
}

#[test]
fn defers_suspects_until_disturbances_are_known() {
    let checker = HistoryChecker::default();
    checker.not_granted(&checker.requested(1, 0, MS), 1_000 * MS);
    checker.settle(1_000 * MS + DETECTION_DELAY_NS - 1);
    assert_eq!(checker.violations().count(), 0);
    checker.settle(1_000 * MS + DETECTION_DELAY_NS);
    assert_eq!(checker.violations().count(), 1);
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

#[test]
fn applies_the_limit_of_every_holder() {
    for (limits, overlaps) in [
        ([0, 3, 0], 0),
        ([2, 0, 0], 1),
        ([0, 0, 2], 1),
        ([0, 0, 0], 0),
    ] {
        let checker = HistoryChecker::default();
        let mode = |limit| MaxHolders::permits(limit).unwrap_or(MaxHolders::SHARED);
        let pending = limits.map(|limit| requested(&checker, 1, 0).with_mode(mode(limit), true));
        for (pending, token) in pending.iter().zip([101, 100, 102]) {
            grant(&checker, pending, token, 1);
        }
        assert_eq!(violation_kinds(&checker), vec!["overlap"; overlaps]);
    }
}

#[test]
fn a_timeout_without_any_holder_is_a_deadlock() {
    let checker = HistoryChecker::default();
    checker.timed_out(&requested(&checker, 1, 0), WAIT - MS, WAIT);
    checker.timed_out(&requested(&checker, 1, 0), MS, WAIT);
    assert_eq!(violation_kinds(&checker), ["deadlock"]);
}
