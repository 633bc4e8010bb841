//! A fast, deterministic hash map for ids that the client itself generates.

use std::hash::{BuildHasherDefault, Hasher};

/// It stores the values densely. A plain hash table under churn can have four slots for each.
pub(crate) type IdMap<T> = indexmap::IndexMap<u64, T, BuildHasherDefault<IdHasher>>;

/// Fibonacci hashing.
#[derive(Default)]
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|&byte| self.write_u64(byte.into()));
    }

    fn write_u64(&mut self, id: u64) {
        self.0 = (self.0 ^ id).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
