use ticketing_core::locks::KeySet;

use super::*;

const KEY: &[u8] = b"seat";

fn grant(key: &[u8]) -> Command<'_> {
    Command::Grant {
        key,
        lease_ms: 9,
        attempt: None,
        max_holders: Default::default(),
    }
}

fn release(key: &[u8], token: u64) -> Command<'_> {
    Command::Release { key, token }
}

fn seen(holds: &[Hold]) -> Vec<(u64, Since, End)> {
    let seen = |hold: &Hold| (hold.token, hold.since, hold.end);
    holds.iter().map(seen).collect()
}

#[test]
fn hold_spans_grant_to_matching_release() {
    let mut ledger = Ledger::new(false);
    ledger.at(Some(1_000));
    assert_eq!(ledger.apply(7, grant(KEY)), []);
    ledger.at(Some(4_000));
    // A grant of a held key and releases with wrong tokens have no effect.
    assert_eq!(ledger.apply(8, grant(KEY)), []);
    assert_eq!(ledger.apply(9, release(KEY, 8)), []);
    assert_eq!(ledger.apply(10, release(b"other", 7)), []);
    let hold = Hold {
        keys: vec![KEY.into()],
        modes: vec![MaxHolders::EXCLUSIVE],
        token: 7,
        lease_ms: Some(9),
        since: Since::Granted(Some(1_000)),
        end: End::Released(Some(4_000)),
        set_back_ms: 0,
    };
    assert_eq!(ledger.apply(11, release(KEY, 7)), [hold]);
    assert_eq!(ledger.apply(12, release(KEY, 7)), []);
    ledger.apply(13, grant(KEY));
    let finished = ledger.apply(
        14,
        Command::Expire {
            key: KEY,
            token: 13,
        },
    );
    let (since, end) = (Since::Granted(Some(4_000)), End::Expired(Some(4_000)));
    assert_eq!(seen(&finished), [(13, since, end)]);
    ledger.apply(15, grant(KEY));
    assert_eq!(seen(&ledger.finish()), [(15, since, End::Held)]);
}

#[test]
fn key_set_is_one_hold() {
    let mut ledger = Ledger::new(false);
    let keys = KeySet::parse(b"\x02\x01a\x01b").expect("a set");
    ledger.apply(
        1,
        Command::GrantSet {
            keys,
            lease_ms: 9,
            attempt: None,
            modes: Default::default(),
        },
    );
    assert_eq!(ledger.apply(2, grant(b"b")), []);
    let finished = ledger.apply(3, Command::ReleaseSet { keys, token: 1 });
    assert_eq!(finished.len(), 1);
    assert_eq!(finished[0].keys, [Box::from(*b"a"), Box::from(*b"b")]);
    ledger.apply(
        4,
        Command::GrantSet {
            keys,
            lease_ms: 9,
            attempt: None,
            modes: Default::default(),
        },
    );
    assert_eq!(ledger.finish()[0].keys.len(), 2);
}

#[test]
fn tracks_each_holder_of_a_key() {
    let mut ledger = Ledger::new(true);
    let max_holders = MaxHolders::permits(2).expect("in range");
    for token in [50, 51] {
        assert_eq!(ledger.apply(token + 50, release(KEY, token)).len(), 1);
    }
    for token in [102, 103, 104] {
        ledger.apply(
            token,
            Command::Grant {
                key: KEY,
                lease_ms: 9,
                attempt: None,
                max_holders,
            },
        );
    }
    assert_eq!(ledger.apply(105, release(KEY, 104)), [], "no third permit");
    assert_eq!(ledger.apply(106, release(KEY, 102))[0].modes, [max_holders]);
    assert_eq!(
        seen(&ledger.finish()),
        [(103, Since::Granted(None), End::Held)]
    );
}

#[test]
fn infers_compacted_grants_from_release_or_snapshot() {
    let mut ledger = Ledger::new(true);
    let finished = ledger.apply(100, release(KEY, 50));
    assert_eq!(
        seen(&finished),
        [(50, Since::BeforeLog, End::Released(None))]
    );
    // Only a key's first log entry can release a grant that was compacted away. Later releases
    // with unknown tokens are ignored.
    assert_eq!(ledger.apply(101, release(KEY, 50)), []);
    ledger.apply(102, grant(b"other"));
    assert_eq!(ledger.apply(103, release(b"other", 51)), []);
    ledger.snapshot(b"other", 102, 9, Some(MaxHolders::EXCLUSIVE));
    ledger.snapshot(b"long", 52, 9, Some(MaxHolders::EXCLUSIVE));
    assert_eq!(ledger.snapshot_ends(), []);
    // The snapshot listed every held lock, so from here on a release of an unknown grant is
    // ignored.
    assert_eq!(ledger.apply(104, release(b"never", 53)), []);
    let finished = ledger.apply(105, release(b"long", 52));
    assert_eq!(
        seen(&finished),
        [(52, Since::BeforeLog, End::Released(None))]
    );
    assert_eq!(
        seen(&ledger.finish()),
        [(102, Since::Granted(None), End::Held)]
    );
}

#[test]
fn holds_skipped_by_a_reset_end_at_an_unknown_time() {
    let mut ledger = Ledger::new(true);
    for (index, key) in [(1, b"a"), (2, b"b"), (3, b"c"), (4, b"d")] {
        ledger.apply(index, grant(key));
    }
    assert_eq!(ledger.reset(), []);
    let begun = Since::Granted(None);
    // The earlier holder must have lost the lock if the log shows a new grant of the key, or a
    // release with a newer token.
    assert_eq!(
        seen(&ledger.apply(100, grant(b"a"))),
        [(1, begun, End::NotInLog)]
    );
    let ended = (50, Since::BeforeLog, End::Released(None));
    assert_eq!(
        seen(&ledger.apply(101, release(b"b", 50))),
        [(2, begun, End::NotInLog), ended]
    );
    ledger.snapshot(b"a", 100, 9, Some(MaxHolders::EXCLUSIVE));
    ledger.snapshot(b"c", 3, 9, Some(MaxHolders::EXCLUSIVE));
    assert_eq!(seen(&ledger.snapshot_ends()), [(4, begun, End::NotInLog)]);
    let held = [(3, begun, End::Held), (100, begun, End::Held)];
    assert_eq!(seen(&ledger.finish()), held);
}

#[test]
fn rejects_grant_of_held_key_after_reset() {
    let mut ledger = Ledger::new(true);
    // A new log also starts with a reset record.
    assert_eq!(ledger.reset(), []);
    assert_eq!(ledger.apply(1, grant(KEY)), []);
    assert_eq!(ledger.apply(2, grant(KEY)), []);
    // A later reset means that entries were skipped for a snapshot. Locks granted before it may
    // have been released, unless the snapshot lists them as held.
    assert_eq!(ledger.reset(), []);
    let begun = Since::Granted(None);
    let finished = ledger.apply(10, grant(KEY));
    assert_eq!(seen(&finished), [(1, begun, End::NotInLog)]);
    assert_eq!(ledger.apply(11, grant(KEY)), []);
    assert_eq!(ledger.reset(), []);
    ledger.snapshot(KEY, 10, 9, Some(MaxHolders::EXCLUSIVE));
    assert_eq!(ledger.snapshot_ends(), []);
    assert_eq!(ledger.apply(20, grant(KEY)), []);
    assert_eq!(seen(&ledger.finish()), [(10, begun, End::Held)]);
}

#[test]
fn reports_backward_clock_jumps() {
    let mut ledger = Ledger::new(false);
    ledger.at(Some(10_000));
    ledger.apply(1, grant(KEY));
    ledger.at(Some(4_000));
    ledger.at(None);
    ledger.at(Some(12_000));
    let finished = ledger.apply(2, release(KEY, 1));
    assert_eq!(finished[0].end, End::Released(Some(12_000)));
    assert_eq!(finished[0].set_back_ms, 6_000);
    ledger.apply(3, grant(KEY));
    assert_eq!(ledger.apply(4, release(KEY, 3))[0].set_back_ms, 0);
}
