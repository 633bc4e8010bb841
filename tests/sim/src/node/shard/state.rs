//! Applies committed commands, and captures and restores snapshots.

use ticketing::channels::owner_of;
use ticketing::locks::{Applied, Command, held_locks, key_hash};
use ticketing_raftlog::LogIndex;
use xxhash_rust::xxh3::xxh3_128;

use super::{Shard, decode};
use crate::node::bugs::NodeBug;
use crate::node::messages::{Effect, Observation, Record, ToReplica};

impl Shard {
    pub(super) fn apply(&mut self, now_ms: u64, record: &Record, effects: &mut Vec<Effect>) {
        let mut command = decode(&record.payload);
        let hash = key_hash(self.setup.key_seed, command.key());
        if self.setup.bug == Some(NodeBug::ExpireWithoutToken)
            && let Command::Expire { key, token } = &mut command
            && !record.own
            && let Some(lock) = self.table.lock(now_ms, hash, key)
        {
            *token = lock.token.unwrap_or(*token);
        }
        let (index, own) = (record.index, record.own);
        let applied = self
            .table
            .apply(now_ms, index.0, hash, command, own, &mut self.out);
        effects.push(Effect::Observation(Observation::Applied(index, applied)));
        debug_assert_ne!(
            applied,
            Applied::Noop,
            "a record must be valid and applied only once"
        );
        self.flush(effects);
    }

    pub(super) fn begin_capture(
        &mut self,
        now_ms: u64,
        index: LogIndex,
        effects: &mut Vec<Effect>,
    ) {
        self.table.begin_snapshot(now_ms);
        let mut locks = Vec::new();
        while self.table.snapshot_chunk(64, &mut locks).more {}
        let captured = ToReplica::Captured(self.setup.id, index, locks);
        effects.push(Effect::ToReplica(captured));
    }

    pub(super) fn restore(
        &mut self,
        now_ms: u64,
        index: LogIndex,
        locks: &[u8],
        effects: &mut Vec<Effect>,
    ) {
        // Clearing the table loses no replies: this shard has already received the outcome of each
        // of its proposals that the snapshot covers.
        self.table.step_down(now_ms, &mut self.out);
        self.table.reset(now_ms, &mut self.out);
        self.flush(effects);
        for held in held_locks(locks) {
            let held = match held {
                Ok(held) => held,
                Err(error) => panic!("cannot decode a snapshot that has a valid checksum: {error}"),
            };
            let hash = key_hash(self.setup.key_seed, held.key);
            if owner_of(hash, self.setup.shards) == self.setup.id {
                assert!(
                    self.table.restore_lock(now_ms, hash, &held),
                    "duplicate key in snapshot"
                );
            }
        }
        self.table.restored_up_to(index.0);
        self.through = index;
        self.finish_reads(now_ms, effects);
    }

    /// Injected bug: resets every lease to its full duration.
    pub(super) fn restart_leases(&mut self, now_ms: u64) {
        if !self.table.is_quiet() || self.table.stats().requests > 0 {
            return;
        }
        self.table.begin_snapshot(now_ms);
        let mut locks = Vec::new();
        while self.table.snapshot_chunk(64, &mut locks).more {}
        let applied = self.table.applied_index();
        self.table.reset(now_ms, &mut self.out);
        for mut held in held_locks(&locks).flatten() {
            held.left_ms = held.lease_ms;
            let hash = key_hash(self.setup.key_seed, held.key);
            self.table.restore_lock(now_ms, hash, &held);
        }
        self.table.restored_up_to(applied);
    }

    /// The state hash: the sum of the hashes of all held locks. A node's total does not depend on
    /// its shard count.
    pub(super) fn sum(&self) -> u128 {
        let hash = |key: &[u8], token: u64, lease_ms: u32| {
            let mut bytes = key.to_vec();
            bytes.extend_from_slice(&token.to_le_bytes());
            bytes.extend_from_slice(&lease_ms.to_le_bytes());
            xxh3_128(&bytes)
        };
        let held = self
            .table
            .locks(0)
            .filter_map(|lock| Some((lock.key, lock.token?, lock.lease_ms)));
        let sum = held.fold(0_u128, |sum, (key, token, lease_ms)| {
            sum.wrapping_add(hash(key, token, lease_ms))
        });
        assert_eq!(
            sum,
            self.table.state_sum(),
            "the table's incremental state hash must match its locks"
        );
        sum
    }
}
