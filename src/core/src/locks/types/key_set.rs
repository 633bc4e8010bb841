//! The encoding of a key set in commands and snapshots: a `u8` count, then each key prefixed by its
//! `u8` length.

use std::sync::Arc;

use crate::locks::limits::{KEY_BYTES_MAX, SET_KEYS_MAX};

/// Fewest keys in a set.
const SET_KEYS_MIN: usize = 2;

/// Longest encoding of a set's keys, in bytes.
pub const KEY_SET_BYTES_MAX: usize = 1 + SET_KEYS_MAX * (1 + KEY_BYTES_MAX);

/// A borrowed encoding of 2 to 16 keys in strictly ascending byte order. UTF-8 is validated
/// earlier, when the request is parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeySet<'a> {
    // Invariant: these bytes are a valid key set encoding, as checked by `split`.
    encoded: &'a [u8],
}

impl<'a> KeySet<'a> {
    /// Parses a key set that fills `encoded` exactly, or returns `None`.
    pub fn parse(encoded: &'a [u8]) -> Option<Self> {
        match Self::split(encoded) {
            Some((keys, [])) => Some(keys),
            _ => None,
        }
    }

    /// Wraps a copy of a previously validated encoding without checking it again.
    pub(crate) fn known(encoded: &'a [u8]) -> Self {
        debug_assert!(Self::parse(encoded).is_some(), "invalid key set");
        Self { encoded }
    }

    /// Parses the key set at the start of `bytes` and returns it with the remaining bytes. Returns
    /// `None` if it is truncated or has an invalid count, key length or order.
    pub fn split(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (&count, mut rest) = bytes.split_first()?;
        if !(SET_KEYS_MIN..=SET_KEYS_MAX).contains(&usize::from(count)) {
            return None;
        }
        // `previous` starts out empty, so `key <= previous` below also rejects an empty first key.
        let mut previous: &[u8] = &[];
        for _ in 0..count {
            let (&length, after) = rest.split_first()?;
            let (key, after) = after.split_at_checked(usize::from(length))?;
            if key.len() > KEY_BYTES_MAX || key <= previous {
                return None;
            }
            (previous, rest) = (key, after);
        }
        let encoded = &bytes[..bytes.len() - rest.len()];
        Some((Self { encoded }, rest))
    }

    /// The number of keys.
    #[expect(clippy::len_without_is_empty, reason = "a set has at least two keys")]
    pub fn len(&self) -> usize {
        usize::from(self.encoded[0])
    }

    /// The first key. The shard that owns it coordinates the set.
    pub fn first(&self) -> &'a [u8] {
        let length = usize::from(self.encoded[1]);
        &self.encoded[2..2 + length]
    }

    /// The keys, strictly ascending bytewise.
    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut rest = &self.encoded[1..];
        std::iter::from_fn(move || {
            let (&length, after) = rest.split_first()?;
            let (key, after) = after.split_at(usize::from(length));
            rest = after;
            Some(key)
        })
    }

    /// The encoded form.
    pub fn as_bytes(&self) -> &'a [u8] {
        self.encoded
    }
}

/// A [`KeySet`] that is cheap to clone.
#[derive(Clone)]
pub struct OwnedKeySet(Arc<[u8]>);

impl OwnedKeySet {
    pub fn as_set(&self) -> KeySet<'_> {
        KeySet { encoded: &self.0 }
    }
}

impl From<KeySet<'_>> for OwnedKeySet {
    fn from(keys: KeySet<'_>) -> Self {
        Self(keys.encoded.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(keys: &[&[u8]]) -> Vec<u8> {
        let mut bytes = vec![keys.len() as u8];
        for key in keys {
            bytes.push(key.len() as u8);
            bytes.extend_from_slice(key);
        }
        bytes
    }

    fn numbered(count: usize, length: usize) -> Vec<Vec<u8>> {
        (0..count)
            .map(|number| format!("{number:0length$}").into_bytes())
            .collect()
    }

    #[test]
    fn round_trips_and_returns_trailing_bytes() {
        let mut bytes = encode(&[b"a", b"ab", b"b"]);
        let set = KeySet::parse(&bytes).expect("a set");
        assert_eq!((set.len(), set.first()), (3, &b"a"[..]));
        assert!(set.iter().eq([&b"a"[..], b"ab", b"b"]));
        assert_eq!(set.as_bytes(), bytes);
        bytes.extend_from_slice(b"more");
        assert_eq!(KeySet::parse(&bytes), None);
        let (set, rest) = KeySet::split(&bytes).expect("a set");
        assert_eq!((set.len(), rest), (3, &b"more"[..]));
    }

    #[test]
    fn counts_and_lengths_are_checked_at_their_bounds() {
        for (count, length, is_set) in [
            (SET_KEYS_MIN - 1, 4, false),
            (SET_KEYS_MIN, KEY_BYTES_MAX, true),
            (SET_KEYS_MAX, KEY_BYTES_MAX, true),
            (SET_KEYS_MAX + 1, 4, false),
            (SET_KEYS_MIN, KEY_BYTES_MAX + 1, false),
        ] {
            let keys = numbered(count, length);
            let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            let bytes = encode(&keys);
            assert_eq!(
                KeySet::parse(&bytes).is_some(),
                is_set,
                "{count} x {length}"
            );
            assert!(!is_set || bytes.len() <= KEY_SET_BYTES_MAX);
        }
        assert_eq!(KEY_SET_BYTES_MAX, 1 + 16 * 129);
    }

    #[test]
    fn rejects_malformed_sets() {
        for keys in [
            &[&b"b"[..], b"a"][..],
            &[b"a", b"a"],
            &[b"", b"a"],
            &[b"a", b""],
        ] {
            assert_eq!(KeySet::parse(&encode(keys)), None, "{keys:?}");
        }
        let bytes = encode(&[b"a", b"b"]);
        for end in 0..bytes.len() {
            assert_eq!(KeySet::split(&bytes[..end]), None, "truncated at {end}");
        }
    }
}
