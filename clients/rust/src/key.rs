//! Keys and key sets.

use std::fmt;
use std::sync::Arc;

use ticketing_protocol::extension::{Dismissal, MaxHolders, Modes, Reason, Target};
use ticketing_protocol::{KeySetBuf, KeySetError, validate_key};

use crate::Dismiss;
use crate::error::InvalidArgument;
use crate::limits::DISMISSAL_MAX;

/// The name of a lock: 1 to 128 bytes of UTF-8 without space, LF or CR.
///
/// It is validated on use. Cloning is cheap, so create a frequently used key once.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key(Arc<str>);

impl Key {
    /// The key as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<&str> for Key {
    fn from(key: &str) -> Self {
        Self(key.into())
    }
}

impl From<&String> for Key {
    fn from(key: &String) -> Self {
        Self(key.as_str().into())
    }
}

impl From<String> for Key {
    fn from(key: String) -> Self {
        Self(key.into())
    }
}

impl From<Arc<str>> for Key {
    fn from(key: Arc<str>) -> Self {
        Self(key)
    }
}

impl From<&Key> for Key {
    fn from(key: &Key) -> Self {
        key.clone()
    }
}

/// The validated key or key set of a request.
#[derive(Clone, Debug)]
pub struct Keys(Repr);

#[derive(Clone, Debug)]
enum Repr {
    One(Key),
    /// With the modes, if each key has its own.
    Set(Arc<(KeySetBuf, Option<Modes>)>),
}

impl Keys {
    /// One key.
    ///
    /// # Errors
    /// The key is invalid.
    pub fn one(key: Key) -> Result<Self, InvalidArgument> {
        validate_key(key.as_str().as_bytes()).map_err(InvalidArgument::Key)?;
        Ok(Self(Repr::One(key)))
    }

    /// A key set, in any order.
    ///
    /// # Errors
    /// The keys are not 2 to 16 distinct valid keys.
    pub fn set<K: AsRef<str>>(keys: &[K]) -> Result<Self, InvalidArgument> {
        Self::with_modes(keys, None)
    }

    /// A key set, in any order, whose modes override that of the acquire's options.
    ///
    /// # Errors
    /// As for [`Keys::set`].
    pub fn mixed<K: AsRef<str>>(keys: &[(K, MaxHolders)]) -> Result<Self, InvalidArgument> {
        let mut sorted = Vec::from_iter(keys.iter().map(|(key, mode)| (key.as_ref(), *mode)));
        sorted.sort_unstable();
        let (keys, modes): (Vec<_>, Vec<_>) = sorted.into_iter().unzip();
        Self::with_modes(&keys, Some(modes))
    }

    /// One key or a key set.
    pub(crate) fn one_or_set<K: AsRef<str>>(keys: &[K]) -> Result<Self, InvalidArgument> {
        match keys {
            [key] => Self::one(key.as_ref().into()),
            _ => Self::set(keys),
        }
    }

    fn with_modes<K: AsRef<str>>(
        keys: &[K],
        modes: Option<Vec<MaxHolders>>,
    ) -> Result<Self, InvalidArgument> {
        let bytes: Vec<&[u8]> = keys.iter().map(|key| key.as_ref().as_bytes()).collect();
        let set = KeySetBuf::from_unsorted(&bytes).map_err(|error| match error {
            KeySetError::Key { error, .. } => InvalidArgument::Key(error),
            other => InvalidArgument::KeySet(other),
        })?;
        Ok(Self(Repr::Set(Arc::new((
            set,
            modes.map(Modes::from_iter),
        )))))
    }

    pub(crate) fn is_set(&self) -> bool {
        matches!(self.0, Repr::Set(_))
    }

    pub(crate) fn get(&self, index: u8) -> Option<Key> {
        match &self.0 {
            Repr::One(key) => (index == 0).then(|| key.clone()),
            Repr::Set(_) => str::from_utf8(self.target().keys().nth(index.into())?)
                .ok()
                .map(Key::from),
        }
    }

    pub(crate) fn to_vec(&self) -> Vec<Key> {
        (0..).map_while(|index| self.get(index)).collect()
    }

    pub(crate) fn modes(&self, default: MaxHolders) -> Modes {
        match &self.0 {
            Repr::One(_) => Modes::from_iter([default]),
            Repr::Set(set) => set
                .1
                .unwrap_or_else(|| self.target().keys().map(|_| default).collect()),
        }
    }

    /// Validates a dismissal of the `named` keys, by a holder that acquired with `default`.
    pub(crate) fn dismissal<K: AsRef<str>>(
        &self,
        default: MaxHolders,
        named: &[K],
        dismiss: Dismiss<'_>,
    ) -> Result<Dismissal, InvalidArgument> {
        let reason = dismiss
            .reason
            .map(|it| Reason::new(it).ok_or(InvalidArgument::Reason))
            .transpose()?;
        if dismiss.duration > DISMISSAL_MAX {
            return Err(InvalidArgument::DismissalDuration(dismiss.duration));
        }
        let duration_ms = dismiss.duration.as_micros().div_ceil(1_000) as u16;
        let mut dismissal = Dismissal {
            keys: 0,
            duration_ms,
            reason,
        };
        for name in named.iter().map(AsRef::as_ref) {
            let index = self.target().keys().position(|key| key == name.as_bytes());
            dismissal.keys |= 1 << index.ok_or_else(|| InvalidArgument::NotHeld(name.into()))?;
        }
        let modes = &self.modes(default).0[..self.target().keys().count()];
        (0..modes.len())
            .any(|it| dismissal.selects(it, modes))
            .then_some(dismissal)
            .ok_or(InvalidArgument::NoDismissedKey)
    }

    pub(crate) fn target(&self) -> Target<'_> {
        match &self.0 {
            Repr::One(key) => Target::Key(key.as_str().as_bytes()),
            Repr::Set(set) => Target::Set(set.0.as_set()),
        }
    }
}

impl fmt::Display for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            // Keys often contain user input, and this text goes to logs.
            Repr::One(key) => key.as_str().escape_debug().fmt(f),
            Repr::Set(set) => fmt::Debug::fmt(&set.0, f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_keys() {
        assert!(Keys::one("k".into()).is_ok());
        assert!(Keys::one("k".repeat(128).into()).is_ok());
        for bad in ["", "a b", "a\n", "a\r", &"k".repeat(129)] {
            assert!(
                matches!(Keys::one(bad.into()), Err(InvalidArgument::Key(_))),
                "{bad:?}"
            );
        }
    }

    #[test]
    fn display_escapes_control_characters() {
        for keys in [Keys::one("a\x1b".into()), Keys::set(&["a\x1b", "b"])] {
            assert!(keys.unwrap().to_string().contains(r"a\u{1b}"));
        }
    }

    #[test]
    fn sorts_and_validates_sets() {
        let Ok(Keys(Repr::Set(set))) = Keys::set(&["b", "a"]) else {
            panic!("expected a valid set");
        };
        assert_eq!(set.0.as_set().iter().collect::<Vec<_>>(), [b"a", b"b"]);
        let many: Vec<String> = (0..17).map(|n| format!("k{n}")).collect();
        assert!(Keys::set(&many[..16]).is_ok());
        for bad in [&many[..], &many[..1], &["a".to_owned(), "a".to_owned()]] {
            assert!(
                matches!(Keys::set(bad), Err(InvalidArgument::KeySet(_))),
                "{bad:?}"
            );
        }
        assert!(matches!(
            Keys::set(&["a", "b c"]),
            Err(InvalidArgument::Key(_))
        ));
    }
}
