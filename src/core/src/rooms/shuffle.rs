//! The draw's mapping between numbers and places. Sellers audit it with `docs/reference/draw.md`, and the order of
//! stored rooms depends on it, so it must never change.
//!
//! It is a Feistel network over pairs of digits, with cycle walking to stay within the range (Black and Rogaway,
//! "Ciphers with Arbitrary Finite Domains"). So one number is mapped without shuffling the others. The round functions
//! are tabulated: a million numbers need 2,000 hashes and 64 KB.

use std::ops::Range;

use sha2::{Digest as _, Sha256};
use ticketing_protocol::extension::DrawSeed;

const ROUNDS: u8 = 16;
/// With fewer values in a digit, some orders of a small draw would be measurably more likely than others.
const RADIX_MIN: u64 = 16;
/// One hash gives a round function's values for this many digits.
const WORDS_PER_HASH: u64 = 8;

/// A permutation of a range of numbers, which leaves all other numbers as they are.
#[derive(Debug)]
pub struct Shuffle {
    range: Range<u64>,
    /// Two digits of this radix cover the range.
    radix: u64,
    /// For each round, its function's value for each digit.
    rounds: Vec<Vec<u32>>,
}

impl Shuffle {
    /// Takes time and memory in proportion to the square root of `count`.
    pub fn new(seed: &DrawSeed, first: u64, count: u64) -> Self {
        let radix = RADIX_MIN.max(count.saturating_sub(1).isqrt() + 1);
        let prefix = Sha256::new_with_prefix(seed.0)
            .chain_update(first.to_be_bytes())
            .chain_update(count.to_be_bytes());
        let tabulate = |round: u8| {
            let mut values = Vec::with_capacity(radix.next_multiple_of(WORDS_PER_HASH) as usize);
            for block in 0..radix.div_ceil(WORDS_PER_HASH) as u32 {
                let hasher = prefix.clone().chain_update([round]);
                let digest = hasher.chain_update(block.to_be_bytes()).finalize();
                let words = digest.as_chunks().0.iter();
                values.extend(words.map(|word| u32::from_be_bytes(*word) % radix as u32));
            }
            values
        };
        Self {
            range: first..first + count,
            radix,
            rounds: (0..ROUNDS).map(tabulate).collect(),
        }
    }

    /// The numbers in the draw, which are also its places.
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    pub fn place_of(&self, number: u64) -> u64 {
        self.walk(number, |mut left, mut right| {
            for round in &self.rounds {
                let added = u64::from(round[right as usize]);
                (left, right) = (right, self.wrap(left + added));
            }
            (left, right)
        })
    }

    pub fn number_at(&self, place: u64) -> u64 {
        self.walk(place, |mut left, mut right| {
            for round in self.rounds.iter().rev() {
                let added = u64::from(round[left as usize]);
                (left, right) = (self.wrap(right + self.radix - added), left);
            }
            (left, right)
        })
    }

    /// Applies a permutation of two digits until its result is within the range.
    fn walk(&self, from: u64, permute: impl Fn(u64, u64) -> (u64, u64)) -> u64 {
        if !self.range.contains(&from) {
            return from;
        }
        let offset = from - self.range.start;
        let (mut left, mut right) = (offset / self.radix, offset % self.radix);
        loop {
            (left, right) = permute(left, right);
            let to = self.range.start + left * self.radix + right;
            if to < self.range.end {
                return to;
            }
        }
    }

    /// The sum of two digits, modulo the radix.
    fn wrap(&self, sum: u64) -> u64 {
        sum.checked_sub(self.radix).unwrap_or(sum)
    }
}
