//! The holder rule: a key never has more holders than any of them allows.

use std::collections::BTreeMap;

use ticketing_client::MaxHolders;

/// The end of each hold of one key, by limit and token.
#[derive(Default)]
pub(super) struct Holders(BTreeMap<(MaxHolders, u64), u64>);

impl Holders {
    /// Adds a holder. If that breaks the rule, returns the token of the strictest other holder.
    pub fn add(
        &mut self,
        mode: MaxHolders,
        token: u64,
        from_ns: u64,
        until_ns: u64,
    ) -> Option<u64> {
        if self.conflict(mode).is_some() {
            self.0.retain(|_, until_ns| from_ns < *until_ns);
        }
        let conflict = self.conflict(mode);
        self.0.insert((mode, token), until_ns);
        conflict
    }

    pub fn remove(&mut self, mode: MaxHolders, token: u64) {
        self.0.remove(&(mode, token));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn tokens(&self) -> impl Iterator<Item = u64> {
        self.0.keys().map(|it| it.1)
    }

    fn conflict(&self, mode: MaxHolders) -> Option<u64> {
        let (&(strictest, token), _) = self.0.first_key_value()?;
        (!strictest.min(mode).allows(self.0.len() + 1)).then_some(token)
    }
}
