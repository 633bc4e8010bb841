//! Lock modes and dismissal.

use std::fmt;

use crate::limits::{PERMITS_MAX, REASON_MAX_BYTES, SET_KEYS_MAX};

/// A holder's limit on the number of holders of its key, itself included. Stricter limits sort
/// first, and the default is exclusive.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MaxHolders {
    others: u16,
}

impl MaxHolders {
    /// No other holder.
    pub const EXCLUSIVE: Self = Self::from_others(0);
    /// Any number of holders.
    pub const SHARED: Self = Self::from_others(u16::MAX);

    /// One of `count` permits. `None` unless `count` is 1 to [`PERMITS_MAX`].
    pub const fn permits(count: u32) -> Option<Self> {
        match count {
            1..=PERMITS_MAX => Some(Self::from_others(count as u16 - 1)),
            _ => None,
        }
    }

    /// The inverse of [`MaxHolders::others`].
    pub const fn from_others(others: u16) -> Self {
        Self { others }
    }

    /// How many other holders are allowed, or `u16::MAX` for any number. Logs and snapshots store this.
    pub const fn others(self) -> u16 {
        self.others
    }

    /// The limit; `None` for a shared lock.
    pub const fn limit(self) -> Option<u16> {
        self.others.checked_add(1)
    }

    /// Whether the limit is 1.
    pub const fn is_exclusive(self) -> bool {
        self.others == 0
    }

    /// Whether a key may have this many holders in total.
    #[inline]
    pub fn allows(self, holders: usize) -> bool {
        self.limit().is_none_or(|limit| holders <= limit.into())
    }

    pub(super) fn to_wire(self) -> [u8; 2] {
        self.limit().unwrap_or(0).to_be_bytes()
    }

    pub(super) fn from_wire(bytes: [u8; 2]) -> Self {
        Self::from_others(u16::from_be_bytes(bytes).wrapping_sub(1))
    }
}

impl fmt::Display for MaxHolders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.limit() {
            None => f.write_str("shared"),
            Some(1) => f.write_str("exclusive"),
            Some(count) => write!(f, "permits:{count}"),
        }
    }
}

impl fmt::Debug for MaxHolders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The limit for each key of an acquire, in ascending key order. Unused positions are exclusive.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Modes(pub [MaxHolders; SET_KEYS_MAX]);

impl Modes {
    /// Every key is exclusive.
    pub const EXCLUSIVE: Self = Self([MaxHolders::EXCLUSIVE; SET_KEYS_MAX]);
}

/// Panics on more than [`SET_KEYS_MAX`] items.
impl FromIterator<MaxHolders> for Modes {
    fn from_iter<I: IntoIterator<Item = MaxHolders>>(limits: I) -> Self {
        let mut modes = Self::EXCLUSIVE;
        for (index, limit) in limits.into_iter().enumerate() {
            modes.0[index] = limit;
        }
        modes
    }
}

impl fmt::Debug for Modes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shared = self.0.iter().enumerate().filter(|it| !it.1.is_exclusive());
        f.debug_map().entries(shared).finish()
    }
}

/// How an acquire relates to others of the same keys. The default is that of version 3.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sharing {
    pub modes: Modes,
    /// Whether a [`Dismissal`] ends the wait.
    pub dismissible: bool,
    /// Whether Queued is repeated as the position changes.
    pub watches_position: bool,
}

/// The part of a release that removes dismissible waiters, or reopens their keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dismissal {
    /// Bit `i` selects the queue of the release's key `i`, in ascending key order. 0 selects a single
    /// key in any mode, or the exclusive keys of a set.
    pub keys: u16,
    /// For how long new acquires are dismissed too, up to [`crate::limits::DISMISSAL_MS_MAX`].
    pub duration_ms: u16,
    /// `None` reopens the keys: it ends a lasting dismissal. The duration is then 0.
    pub reason: Option<Reason>,
}

impl Dismissal {
    /// Whether the key at `index` is selected, given the modes of the grant's keys.
    pub fn selects(&self, index: usize, modes: &[MaxHolders]) -> bool {
        match self.keys {
            0 => modes.len() == 1 || modes[index].is_exclusive(),
            mask => mask >> index & 1 == 1,
        }
    }
}

const _: () = assert!(SET_KEYS_MAX <= u16::BITS as usize);

/// Why waiters were dismissed: 1 to [`REASON_MAX_BYTES`] bytes of UTF-8 without control characters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Reason {
    len: u8,
    bytes: [u8; REASON_MAX_BYTES],
}

impl Reason {
    /// `None` if `text` is not a valid reason.
    pub fn new(text: impl AsRef<[u8]>) -> Option<Self> {
        let text = std::str::from_utf8(text.as_ref()).ok()?;
        let (len, mut bytes) = (text.len() as u8, [0; REASON_MAX_BYTES]);
        bytes
            .get_mut(..text.len())?
            .copy_from_slice(text.as_bytes());
        (len > 0 && !text.contains(char::is_control)).then_some(Self { len, bytes })
    }

    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.bytes[..self.len.into()]).unwrap_or_default()
    }
}

impl fmt::Debug for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}
