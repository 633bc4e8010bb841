//! Tests for snapshot encoding, incremental capture and restored leases.

use proptest::prelude::*;
use ticketing_core::locks::limits::{KEY_BYTES_MAX, LEASE_MS_MAX};
use ticketing_core::locks::{
    CaptureChunk, Command, HELD_LOCK_BYTES_MAX, HeldLock, HeldLockError, LockTable, Outputs,
    Proposer, Shape, TableLimits, held_locks, key_hash,
};

/// The most time a lease can have left: 250 s, plus 250 ms for clock drift and 20 ms of grace.
const LONGEST_LEFT_MS: u32 = 250_250 + 20;

fn encode(lock: &HeldLock<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    lock.encode(&mut bytes);
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn locks_round_trip(
        locks in prop::collection::vec(
            (prop::collection::vec(any::<u8>(), 1..=KEY_BYTES_MAX), 1..=u64::MAX, 0..=LEASE_MS_MAX, 0..=1_000_u32),
            0..20,
        ),
    ) {
        let locks: Vec<HeldLock<'_>> = locks
            .iter()
            .map(|(key, token, lease_ms, share)| HeldLock {
                key,
                shape: Shape::Lock,
                token: *token,
                lease_ms: *lease_ms,
                left_ms: (u64::from(*lease_ms) * u64::from(*share) / 1_000) as u32,
                attempt: (share % 2 == 1).then(|| crate::attempt(*token, *share)), max_holders: Default::default(), credential: 0 })
            .collect();
        let bytes: Vec<u8> = locks.iter().flat_map(encode).collect();
        let read: Result<Vec<_>, _> = held_locks(&bytes).collect();
        prop_assert_eq!(read, Ok(locks));
    }

    #[test]
    fn decoding_is_total_and_canonical(
        bytes in prop::collection::vec(any::<u8>(), 0..100),
    ) {
        let mut again = Vec::new();
        for lock in held_locks(&bytes) {
            match lock {
                Ok(lock) => lock.encode(&mut again),
                Err(_) => {
                    prop_assert!(again.len() < bytes.len());
                    prop_assert_eq!(&bytes[..again.len()], &again[..]);
                    return Ok(());
                }
            }
        }
        prop_assert_eq!(bytes, again);
    }
}

#[test]
fn validates_field_ranges() {
    let (longest, longer) = ([b'k'; KEY_BYTES_MAX], [b'k'; KEY_BYTES_MAX + 1]);
    let lock = HeldLock {
        key: &longest,
        shape: Shape::Lock,
        token: u64::MAX,
        lease_ms: LEASE_MS_MAX,
        left_ms: LONGEST_LEFT_MS,
        attempt: None,
        max_holders: Default::default(),
        credential: 0,
    };
    let bytes = encode(&lock);
    // Acquire ID 0 makes it a named acquire, which has a sender.
    let attempt = Some(crate::attempt(0, 1));
    assert_eq!(
        encode(&HeldLock {
            attempt,
            credential: 1,
            max_holders: ticketing_core::locks::MaxHolders::SHARED,
            ..lock
        })
        .len(),
        HELD_LOCK_BYTES_MAX
    );
    assert_eq!(HeldLock::decode(&bytes), Ok((lock, &[][..])));
    for size in 0..bytes.len() {
        assert_eq!(
            HeldLock::decode(&bytes[..size]),
            Err(HeldLockError::Truncated)
        );
    }
    let change = |at: usize, with: &[u8]| {
        let mut bytes = bytes.clone();
        bytes[at..at + with.len()].copy_from_slice(with);
        HeldLock::decode(&bytes)
            .map(|_| ())
            .expect_err("an out-of-range field should be rejected")
    };
    assert_eq!(change(0, &[0; 8]), HeldLockError::ZeroToken);
    assert_eq!(
        change(8, &(LEASE_MS_MAX + 1).to_le_bytes()),
        HeldLockError::Lease(250_001)
    );
    let left_ms = LONGEST_LEFT_MS + 1;
    assert_eq!(
        change(12, &left_ms.to_le_bytes()),
        HeldLockError::Left {
            lease_ms: LEASE_MS_MAX,
            left_ms
        }
    );
    assert_eq!(change(11, &[3]), HeldLockError::Shape(3));
    assert_eq!(
        change(11, &[2]),
        HeldLockError::KeySet,
        "a key set with an invalid key count should be rejected"
    );
    assert_eq!(change(16, &[0]), HeldLockError::KeyLength(0));
    let mut too_long = bytes.clone();
    too_long[16] = longer.len() as u8;
    too_long.push(b'k');
    assert_eq!(
        HeldLock::decode(&too_long),
        Err(HeldLockError::KeyLength(129))
    );
    let refused = std::panic::catch_unwind(|| {
        encode(&HeldLock {
            key: &longer,
            ..lock
        })
    });
    assert!(refused.is_err());
}

fn name(key: u32) -> (Vec<u8>, u64) {
    let name = format!("seat-{key}").into_bytes();
    let hash = key_hash(0, &name);
    (name, hash)
}

/// A table that holds the keys `0..count`; key `n` has token `n + 1`.
fn table_of(count: u32) -> LockTable {
    let mut table = LockTable::new(TableLimits::default(), 0);
    let mut out = Outputs::default();
    for key in 0..count {
        let (name, hash) = name(key);
        let grant = Command::Grant {
            key: &name,
            lease_ms: 30_000,
            attempt: None,
            max_holders: Default::default(),
            credential: 0,
        };
        table.apply(
            7,
            u64::from(key) + 1,
            hash,
            grant,
            Proposer::Foreign,
            &mut out,
        );
    }
    table
}

#[test]
fn chunks_respect_their_size() {
    let mut table = table_of(10);
    table.begin_snapshot(7);
    let mut out = Vec::new();
    let mut chunks = Vec::new();
    loop {
        let chunk = table.snapshot_chunk(4, &mut out);
        chunks.push((chunk.locks, chunk.more));
        if !chunk.more {
            break;
        }
    }
    assert_eq!(chunks, [(4, true), (4, true), (2, false)]);
    assert_eq!(held_locks(&out).count(), 10);
    let none = CaptureChunk {
        locks: 0,
        more: false,
    };
    assert_eq!(
        table.snapshot_chunk(4, &mut out),
        none,
        "a finished snapshot should produce no more chunks"
    );
    assert!(
        std::panic::catch_unwind(move || {
            table.begin_snapshot(8);
            table.begin_snapshot(8);
        })
        .is_err()
    );
}

#[test]
fn capture_ignores_concurrent_changes() {
    const KEYS: u32 = 1_000;
    let mut table = table_of(KEYS);
    table.begin_snapshot(7);
    let (mut out, mut written, mut index) = (Outputs::default(), Vec::new(), 10_000);
    let mut locks = 0;
    for key in (0..KEYS).rev() {
        let (name, hash) = name(key);
        let token = u64::from(key) + 1;
        for command in [
            Command::Release { key: &name, token },
            Command::Grant {
                key: &name,
                lease_ms: 1_000,
                attempt: None,
                max_holders: Default::default(),
                credential: 0,
            },
        ] {
            index += 1;
            table.apply(8, index, hash, command, Proposer::Foreign, &mut out);
        }
        locks += table.snapshot_chunk(1, &mut written).locks;
    }
    loop {
        let chunk = table.snapshot_chunk(64, &mut written);
        locks += chunk.locks;
        if !chunk.more {
            break;
        }
    }
    assert_eq!(locks, KEYS);
    let mut tokens: Vec<u64> = held_locks(&written)
        .map(|lock| {
            let lock = lock.expect("the captured lock should decode");
            assert_eq!((lock.lease_ms, lock.left_ms), (30_000, 30_050));
            lock.token
        })
        .collect();
    tokens.sort_unstable();
    assert_eq!(tokens, (1..=u64::from(KEYS)).collect::<Vec<_>>());
}

#[test]
fn restored_lease_resumes_its_remaining_time() {
    let expire_at = |lease_ms, left_ms| {
        let mut table = LockTable::new(TableLimits::default(), 0);
        let (name, hash) = name(1);
        let lock = HeldLock {
            key: &name,
            shape: Shape::Lock,
            token: 9,
            lease_ms,
            left_ms,
            attempt: None,
            max_holders: Default::default(),
            credential: 0,
        };
        assert!(table.restore_lock(1_000, hash, &lock));
        table.restored_up_to(12);
        assert_eq!(table.applied_token(), 12);
        table.set_ready(1_000);
        let due_ms = table
            .next_deadline_ms()
            .expect("the restored lease should have a timer");
        let mut out = Outputs::default();
        table.advance(due_ms - 1, &mut out);
        assert!(out.proposals.is_empty());
        table.advance(due_ms, &mut out);
        let payload = out
            .proposals
            .payloads()
            .next()
            .expect("an Expire should be proposed")
            .to_vec();
        assert_eq!(
            Command::decode(&payload),
            Ok(Command::Expire {
                key: &name,
                token: 9
            })
        );
        // An entry that the snapshot covers is ignored.
        let release = Command::Release {
            key: &name,
            token: 9,
        };
        table.apply(due_ms, 12, hash, release, Proposer::Foreign, &mut out);
        assert_eq!(table.stats().held, 1);
        due_ms - 1_000
    };
    // A lease restored from a snapshot gets its remaining time plus 0.1% for clock drift and 20 ms
    // of grace, but never more than a fresh lease would get.
    assert_eq!(expire_at(30_000, 10_000), 10_010 + 20);
    assert_eq!(expire_at(30_000, 0), 20);
    assert_eq!(expire_at(30_000, 30_050), 30_030 + 20);
    assert_eq!(
        expire_at(LEASE_MS_MAX, LONGEST_LEFT_MS),
        u64::from(LONGEST_LEFT_MS)
    );
}

#[test]
fn snapshot_and_state_hash_include_the_attempt() {
    let (key, hash, lease_ms) = (b"k", key_hash(0, b"k"), 9);
    let attempts = [(1, 1), (1, 2), (2, 1)].map(|(id, number)| Some(crate::attempt(id, number)));
    let mut sums = std::collections::BTreeSet::new();
    for attempt in attempts.into_iter().chain([None]) {
        let [mut table, mut restored] = [(); 2].map(|()| LockTable::new(TableLimits::default(), 0));
        table.apply(
            0,
            1,
            hash,
            Command::Grant {
                key,
                lease_ms,
                attempt,
                max_holders: Default::default(),
                credential: 0,
            },
            Proposer::Foreign,
            &mut Outputs::default(),
        );
        let mut bytes = Vec::new();
        table.begin_snapshot(0);
        table.snapshot_chunk(100, &mut bytes);
        assert!(restored.restore_lock(0, hash, &HeldLock::decode(&bytes).expect("a lock").0));
        assert_eq!(restored.lock(0, hash, key).expect("held").attempt, attempt);
        assert_eq!(restored.state_sum(), table.state_sum());
        assert!(sums.insert(table.state_sum()));
    }
    assert!(sums.contains(&xxhash_rust::xxh3::xxh3_128(
        b"k\x01\0\0\0\0\0\0\0\x09\0\0\0"
    )));
}
