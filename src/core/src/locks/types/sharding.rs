//! The assignment of keys to shards.

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Hashes a key. Computed once per request and passed along with the key.
///
/// `seed` should be secret, so that clients cannot choose colliding keys.
#[inline]
pub fn key_hash(seed: u64, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, seed)
}

/// Maps a key hash to a shard in `0..shards`.
pub fn shard_of(key_hash: u64, shards: usize) -> u16 {
    // Scale the hash's upper 32 bits into `0..shards`, which avoids a division.
    let owner = ((key_hash >> 32) * shards as u64) >> 32;
    u16::try_from(owner).unwrap_or(0)
}

/// The assignment of keys to a node's shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sharding {
    /// The table's shard.
    pub shard: u16,
    /// How many shards the node has.
    pub shards: usize,
    /// Seed of the hash that assigns keys to shards (see [`key_hash`]).
    pub key_seed: u64,
}

impl Sharding {
    /// A table that owns every key, and hashes them with seed 0.
    pub const ALONE: Self = Self {
        shard: 0,
        shards: 1,
        key_seed: 0,
    };

    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        key_hash(self.key_seed, key)
    }

    /// The shard that owns the key.
    pub fn shard_of(&self, key: &[u8]) -> u16 {
        if self.shards == 1 {
            return self.shard;
        }
        shard_of(self.hash(key), self.shards)
    }

    /// The key's hash, if the table owns the key.
    pub fn hash_if_owned(&self, key: &[u8]) -> Option<u64> {
        let hash = self.hash(key);
        (shard_of(hash, self.shards) == self.shard).then_some(hash)
    }
}
