//! A hash index over the IDs of a slab.

use hashbrown::HashTable;

/// The number of locks or requests whose index is kept small enough for the CPU's cache (80 KiB).
const INDEX_SMALL_IDS: usize = 4_096;

/// Maps hashes to IDs, in two tiers.
///
/// Growing a large table would stall the shard, so its full capacity is allocated up front. But a
/// few entries scattered over that much memory cost a cache miss or a page fault on every access.
/// A slab reuses freed IDs, so a table that stays small has only low IDs. Those get their own tier,
/// which fits in the CPU's cache.
pub struct HashIndex {
    small: HashTable<u32>,
    large: HashTable<u32>,
}

impl HashIndex {
    pub fn with_capacity(capacity: usize) -> Self {
        Self {
            // A table that is at most half full drops its tombstones without reallocating.
            small: HashTable::with_capacity(2 * capacity.min(INDEX_SMALL_IDS)),
            large: HashTable::with_capacity(capacity.saturating_sub(INDEX_SMALL_IDS)),
        }
    }

    pub fn len(&self) -> usize {
        self.small.len() + self.large.len()
    }

    /// The ID with this `hash` that `is_match` accepts.
    pub fn find(&self, hash: u64, is_match: impl Fn(u32) -> bool) -> Option<u32> {
        let find_in = |tier: &HashTable<u32>| tier.find(hash, |&id| is_match(id)).copied();
        match find_in(&self.small) {
            None if !self.large.is_empty() => find_in(&self.large),
            found => found,
        }
    }

    /// Adds an ID that is not in the index. `hash_of` gives the hash of any other ID.
    pub fn insert(&mut self, hash: u64, id: u32, hash_of: impl Fn(u32) -> u64) {
        self.tier(id)
            .insert_unique(hash, id, |&other| hash_of(other));
    }

    /// Removes an ID, which must have been inserted with this `hash`.
    pub fn remove(&mut self, hash: u64, id: u32) {
        match self.tier(id).find_entry(hash, |&other| other == id) {
            Ok(entry) => drop(entry.remove()),
            Err(_) => unreachable!("ID {id} is missing from the hash index"),
        }
    }

    fn tier(&mut self, id: u32) -> &mut HashTable<u32> {
        match (id as usize) < INDEX_SMALL_IDS {
            true => &mut self.small,
            false => &mut self.large,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_high_ids_use_the_large_tier() {
        let hash = |id: u32| u64::from(id / 2).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let (small, all) = (INDEX_SMALL_IDS as u32, 3 * INDEX_SMALL_IDS as u32);
        let mut index = HashIndex::with_capacity(all as usize);
        (0..small).for_each(|id| index.insert(hash(id), id, hash));
        assert!(index.large.is_empty());
        (small..all).for_each(|id| index.insert(hash(id), id, hash));
        assert_eq!(index.small.len(), INDEX_SMALL_IDS);
        (0..all)
            .step_by(3)
            .for_each(|id| index.remove(hash(id), id));
        for id in 0..all {
            let found = index.find(hash(id), |other| other == id);
            assert_eq!(found, (id % 3 != 0).then_some(id));
        }
    }
}
