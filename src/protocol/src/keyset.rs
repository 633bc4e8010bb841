//! Key sets in wire format: a `u8` count, then a `u8` length and the bytes of each key.

use crate::key::{KeyError, validate_key};
use crate::limits::{KEY_MAX_BYTES, SET_KEYS_MAX, SET_KEYS_MIN};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeySetError {
    /// Fewer than [`SET_KEYS_MIN`] or more than [`SET_KEYS_MAX`] keys.
    #[error("a key set must have {SET_KEYS_MIN} to {SET_KEYS_MAX} keys, got {0}")]
    Count(usize),
    /// A key extends past the end of the frame body.
    #[error("key {index} of the set runs past the frame's body")]
    Overrun {
        /// The key's zero-based position.
        index: usize,
    },
    #[error("key {index} of the set: {error}")]
    Key {
        /// The key's zero-based position.
        index: usize,
        error: KeyError,
    },
    /// A key is not greater, bytewise, than the one before it.
    #[error("key {index} of the set is out of order: sort and deduplicate the keys bytewise")]
    Order {
        /// The key's zero-based position.
        index: usize,
    },
    #[error("{bytes} trailing bytes after the last key of the set")]
    Trailing { bytes: usize },
}

/// A validated key set that borrows its wire encoding.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct KeySetRef<'a> {
    /// The count and keys, already validated by `parse`.
    encoded: &'a [u8],
}

impl<'a> KeySetRef<'a> {
    /// Parses a key set that fills `encoded` exactly.
    ///
    /// # Errors
    /// The first error in wire order: the count, then each key's length, content and ordering, then
    /// trailing bytes.
    pub fn parse(encoded: &'a [u8]) -> Result<KeySetRef<'a>, KeySetError> {
        let Some((&count, mut rest)) = encoded.split_first() else {
            return Err(KeySetError::Count(0));
        };
        let count = usize::from(count);
        if !(SET_KEYS_MIN..=SET_KEYS_MAX).contains(&count) {
            return Err(KeySetError::Count(count));
        }
        // Keys are never empty, so the first key always passes the order check.
        let mut previous: &[u8] = &[];
        for index in 0..count {
            let (key, tail) = split_record(rest).ok_or(KeySetError::Overrun { index })?;
            validate_key(key).map_err(|error| KeySetError::Key { index, error })?;
            if key <= previous {
                return Err(KeySetError::Order { index });
            }
            previous = key;
            rest = tail;
        }
        if !rest.is_empty() {
            return Err(KeySetError::Trailing { bytes: rest.len() });
        }
        Ok(KeySetRef { encoded })
    }

    /// The number of keys, from [`SET_KEYS_MIN`] to [`SET_KEYS_MAX`].
    #[expect(clippy::len_without_is_empty, reason = "a set has at least two keys")]
    pub fn len(&self) -> usize {
        usize::from(self.encoded[0])
    }

    /// The keys, strictly ascending bytewise.
    pub fn iter(&self) -> Keys<'a> {
        Keys {
            rest: &self.encoded[1..],
        }
    }

    /// The wire encoding.
    pub fn as_bytes(&self) -> &'a [u8] {
        self.encoded
    }
}

impl std::fmt::Debug for KeySetRef<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set()
            .entries(self.iter().map(String::from_utf8_lossy))
            .finish()
    }
}

impl<'a> IntoIterator for KeySetRef<'a> {
    type Item = &'a [u8];
    type IntoIter = Keys<'a>;

    fn into_iter(self) -> Keys<'a> {
        self.iter()
    }
}

/// The keys of a [`KeySetRef`], in order.
#[derive(Clone, Debug)]
pub struct Keys<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for Keys<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (key, rest) = split_record(self.rest)?;
        self.rest = rest;
        Some(key)
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct KeySetBuf {
    encoded: Box<[u8]>,
}

impl KeySetBuf {
    /// Builds a key set from keys in any order.
    ///
    /// # Errors
    /// If the count or a key is invalid, or a key is repeated ([`KeySetError::Order`]). Positions
    /// refer to the sorted keys.
    pub fn from_unsorted<K: AsRef<[u8]>>(keys: &[K]) -> Result<KeySetBuf, KeySetError> {
        if !(SET_KEYS_MIN..=SET_KEYS_MAX).contains(&keys.len()) {
            return Err(KeySetError::Count(keys.len()));
        }
        let mut sorted: Vec<&[u8]> = keys.iter().map(AsRef::as_ref).collect();
        sorted.sort_unstable();
        let mut encoded = vec![keys.len() as u8];
        for (index, key) in sorted.iter().enumerate() {
            // Check before the length is cast to `u8`.
            if key.len() > KEY_MAX_BYTES {
                let error = KeyError::TooLong { bytes: key.len() };
                return Err(KeySetError::Key { index, error });
            }
            encoded.push(key.len() as u8);
            encoded.extend_from_slice(key);
        }
        KeySetRef::parse(&encoded)?;
        Ok(KeySetBuf {
            encoded: encoded.into(),
        })
    }

    pub fn as_set(&self) -> KeySetRef<'_> {
        KeySetRef {
            encoded: &self.encoded,
        }
    }
}

impl std::fmt::Debug for KeySetBuf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.as_set().fmt(f)
    }
}

/// Splits off the first length-prefixed key; `None` if it is truncated.
fn split_record(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&len, rest) = bytes.split_first()?;
    rest.split_at_checked(usize::from(len))
}
