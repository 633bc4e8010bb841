//! Tests that committed key set commands have the same effect with any number of shards.

use ticketing_core::locks::{
    Applied, Command, HeldLock, KeySet, LockTable, Outputs, Proposer, Shape, Sharding, TableLimits,
    held_locks, key_hash,
};

use crate::key_set;

const SEED: u64 = 9;
const LEASE_MS: u32 = 2_000;
/// `LEASE_MS` plus the drift allowance and grace period.
const LEASE_END_MS: u64 = 2_022;

struct Node {
    tables: Vec<LockTable>,
    out: Outputs,
    next_index: u64,
}

impl Node {
    fn new(shards: usize) -> Self {
        let table = |shard| {
            crate::checked_table(TableLimits::default()).of(Sharding {
                shard,
                shards,
                key_seed: SEED,
            })
        };
        Self {
            tables: (0..shards as u16).map(table).collect(),
            out: Outputs::default(),
            next_index: 100,
        }
    }

    fn serve(&mut self, now_ms: u64) {
        for table in &mut self.tables {
            table.set_ready(now_ms);
        }
    }

    /// Applies the next entry on every shard that owns one of its keys.
    fn apply(
        &mut self,
        now_ms: u64,
        command: Command<'_>,
        proposer: Proposer,
    ) -> (u64, Vec<Applied>) {
        let index = self.next_index;
        self.next_index += 1;
        let hash = key_hash(SEED, command.key());
        let shards = self.tables.len();
        let mut keys: Vec<&[u8]> = vec![command.key()];
        keys.extend(command.keys().iter().flat_map(KeySet::iter));
        let mut involved: Vec<u16> = keys
            .iter()
            .map(|key| ticketing_core::locks::shard_of(key_hash(SEED, key), shards))
            .collect();
        involved.sort_unstable();
        involved.dedup();
        let applied = involved.iter().map(|&shard| {
            self.tables[usize::from(shard)].apply(
                now_ms,
                index,
                hash,
                command,
                proposer,
                &mut self.out,
            )
        });
        (index, applied.collect())
    }

    fn token_of(&self, key: &str) -> Option<u64> {
        let hash = key_hash(SEED, key.as_bytes());
        let of = |table: &LockTable| table.lock(0, hash, key.as_bytes())?.token;
        let held: Vec<u64> = self.tables.iter().filter_map(of).collect();
        assert!(held.len() <= 1, "a key should be held on at most one shard");
        held.first().copied()
    }

    fn sum(&self) -> u128 {
        self.tables
            .iter()
            .fold(0, |sum, table| sum.wrapping_add(table.state_sum()))
    }

    fn proposed(&mut self) -> Vec<Vec<u8>> {
        let payloads = self.out.proposals.payloads().map(<[u8]>::to_vec).collect();
        self.out.proposals.clear();
        payloads
    }

    fn capture(&mut self, now_ms: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        for table in &mut self.tables {
            table.begin_snapshot(now_ms);
            while table.snapshot_chunk(1, &mut bytes).more {}
        }
        bytes
    }

    fn restored(shards: usize, now_ms: u64, snapshot: &[u8], index: u64) -> Self {
        let mut node = Self::new(shards);
        node.next_index = index + 1;
        for held in held_locks(snapshot) {
            let held = held.expect("the snapshot record should decode");
            let hash = key_hash(SEED, held.key);
            let shard = usize::from(ticketing_core::locks::shard_of(hash, shards));
            assert!(node.tables[shard].restore_lock(now_ms, hash, &held));
            assert!(
                !node.tables[shard].restore_lock(now_ms, hash, &held),
                "restoring a lock twice should fail"
            );
        }
        for table in &mut node.tables {
            table.restored_up_to(index);
        }
        node
    }
}

const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];

fn grant_set(keys: KeySet<'_>) -> Command<'_> {
    Command::GrantSet {
        keys,
        lease_ms: LEASE_MS,
        attempt: None,
        modes: Default::default(),
        credential: 0,
    }
}

#[test]
fn grants_and_releases_all_keys() {
    let bytes = key_set(KEYS);
    let keys = KeySet::parse(&bytes).expect("a set");
    let mut sums = Vec::new();
    for shards in [1, 2, 3, 7] {
        let mut node = Node::new(shards);
        let grant = grant_set(keys);
        let (token, applied) = node.apply(5, grant, Proposer::Foreign);
        assert!(applied.iter().all(|a| *a == Applied::Granted { token }));
        assert!(KEYS.iter().all(|key| node.token_of(key) == Some(token)));
        sums.push(node.sum());

        // A release with the wrong fencing token must leave every key held.
        let token_before = token - 1;
        let (_, applied) = node.apply(
            6,
            Command::ReleaseSet {
                keys,
                token: token_before,
            },
            Proposer::Foreign,
        );
        assert!(applied.iter().all(|a| *a == Applied::NotFound));
        assert!(KEYS.iter().all(|key| node.token_of(key) == Some(token)));

        let (_, applied) = node.apply(7, Command::ReleaseSet { keys, token }, Proposer::Foreign);
        assert!(applied.iter().all(|a| *a == Applied::Released));
        assert!(KEYS.iter().all(|key| node.token_of(key).is_none()));
        assert_eq!(node.sum(), 0);
        for table in &node.tables {
            let stats = table.stats();
            assert_eq!((stats.locks, stats.held, stats.timers), (0, 0, 0));
        }
    }
    assert!(sums.iter().all(|sum| *sum == sums[0]), "{sums:?}");
}

#[test]
fn held_key_keeps_its_holder() {
    let bytes = key_set(KEYS);
    let keys = KeySet::parse(&bytes).expect("a set");
    for shards in [1, 3] {
        let mut node = Node::new(shards);
        let single = Command::Grant {
            key: b"c",
            lease_ms: LEASE_MS,
            attempt: None,
            max_holders: Default::default(),
            credential: 0,
        };
        let (holder, _) = node.apply(1, single, Proposer::Foreign);
        let grant = grant_set(keys);
        let (token, applied) = node.apply(2, grant, Proposer::Foreign);
        assert!(applied.contains(&Applied::GrantRejected));
        assert_eq!(node.token_of("c"), Some(holder));
        assert_eq!(node.token_of("a"), Some(token));
        let (_, applied) = node.apply(3, Command::ReleaseSet { keys, token }, Proposer::Foreign);
        assert!(applied.contains(&Applied::Released));
        assert_eq!(node.token_of("c"), Some(holder));
        assert_eq!(node.token_of("a"), None);
    }
}

#[test]
fn home_shard_expires_the_set_once() {
    let bytes = key_set(KEYS);
    let keys = KeySet::parse(&bytes).expect("a set");
    for shards in [1, 4] {
        let mut node = Node::new(shards);
        let grant = grant_set(keys);
        let (token, _) = node.apply(0, grant, Proposer::Foreign);
        let timers: u64 = node.tables.iter().map(|t| t.stats().timers).sum();
        assert_eq!(timers, 1);
        for table in &mut node.tables {
            table.advance(LEASE_END_MS, &mut node.out);
        }
        assert!(node.out.is_empty(), "a follower should not expire leases");
        node.serve(LEASE_END_MS);
        for _ in 0..2 {
            for table in &mut node.tables {
                table.advance(LEASE_END_MS, &mut node.out);
            }
        }
        let proposed = node.proposed();
        let expire = Command::ExpireSet { keys, token };
        assert_eq!(proposed.len(), 1);
        assert_eq!(Command::decode(&proposed[0]), Ok(expire));
        assert!(node.tables.iter().any(|table| !table.is_quiet()));

        // The ExpireSet is dropped at step-down and proposed again after re-election.
        for table in &mut node.tables {
            table.step_down(LEASE_END_MS, &mut node.out);
        }
        let home = usize::from(ticketing_core::locks::shard_of(
            key_hash(SEED, b"a"),
            shards,
        ));
        let hash = key_hash(SEED, b"a");
        let outcome = ticketing_core::locks::ProposalOutcome::Dropped;
        node.tables[home].dropped(LEASE_END_MS, hash, expire, outcome, &mut node.out);
        assert!(node.tables.iter().all(LockTable::is_quiet));
        node.serve(LEASE_END_MS);
        for table in &mut node.tables {
            table.advance(LEASE_END_MS + 1, &mut node.out);
        }
        assert_eq!(node.proposed().len(), 1);

        let (_, applied) = node.apply(LEASE_END_MS + 2, expire, Proposer::Own);
        assert!(
            applied
                .iter()
                .all(|a| *a == Applied::Expired { existed: true })
        );
        assert!(node.tables.iter().all(LockTable::is_quiet));
        assert!(KEYS.iter().all(|key| node.token_of(key).is_none()));
        let unexpected: u64 = node.tables.iter().map(|t| t.stats().unexpected).sum();
        assert_eq!(unexpected, 0);
    }
}

#[test]
fn snapshot_keeps_a_set_released_during_capture() {
    let bytes = key_set(KEYS);
    let keys = KeySet::parse(&bytes).expect("a set");
    for (shards, more_shards) in [(1, 3), (3, 1), (2, 5)] {
        let mut node = Node::new(shards);
        let grant = grant_set(keys);
        let (token, _) = node.apply(0, grant, Proposer::Foreign);
        let sum = node.sum();
        for table in &mut node.tables {
            table.begin_snapshot(500);
        }
        // Release and re-grant the set before the snapshot has copied it. The snapshot must still
        // contain the original grant.
        node.apply(600, Command::ReleaseSet { keys, token }, Proposer::Foreign);
        node.apply(700, grant, Proposer::Foreign);
        let mut written = Vec::new();
        for table in &mut node.tables {
            while table.snapshot_chunk(1, &mut written).more {}
        }
        let held: Vec<HeldLock<'_>> = held_locks(&written).map(|h| h.expect("held")).collect();
        assert_eq!(held.len(), KEYS.len() + 1);
        assert!(held.iter().all(|held| held.token == token));
        let sets: Vec<_> = held
            .iter()
            .filter(|held| matches!(held.shape, Shape::Set(of, _) if of == keys))
            .collect();
        let [set] = sets[..] else {
            panic!("expected one set, got {sets:?}");
        };
        assert_eq!((set.key, set.lease_ms), (&b"a"[..], LEASE_MS));
        assert_eq!(u64::from(set.left_ms), LEASE_END_MS - 500);

        let mut restored = Node::restored(more_shards, 10_000, &written, token);
        assert_eq!(restored.sum(), sum);
        assert!(KEYS.iter().all(|key| restored.token_of(key) == Some(token)));
        assert_eq!(restored.capture(10_000).len(), written.len());
        restored.serve(10_000);
        let due = restored
            .tables
            .iter()
            .filter_map(LockTable::next_deadline_ms);
        let due: Vec<u64> = due.collect();
        // A lease restored from a snapshot is padded for clock drift again, so it may end a bit
        // later.
        let left_ms = LEASE_END_MS - 500;
        assert!(
            matches!(due[..], [at] if (10_000 + left_ms..=10_000 + LEASE_END_MS).contains(&at)),
            "{due:?}"
        );
    }
}
