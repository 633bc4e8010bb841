//! Mutual exclusion: no client acquires a key while another client still considers its own lease on
//! that key valid.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::Check;
use crate::world::events::Us;

#[derive(Debug, Default)]
pub struct OneHolder {
    holders: BTreeMap<Rc<[u8]>, BTreeMap<u64, Us>>,
    /// Tokens that any client has tried to release. Their holders are exempt from the mutual
    /// exclusion check, because a release by another client ends a grant without its holder
    /// knowing.
    release_requested: BTreeSet<u64>,
}

impl OneHolder {
    /// Called when a client starts to hold `key` with a lease that ends at `until_us`.
    pub fn holds(&mut self, key: &Rc<[u8]>, token: u64, until_us: Us, now_us: Us) -> Check {
        let holders = self.holders.entry(key.clone()).or_default();
        holders.retain(|_, until_us| *until_us > now_us);
        let other = holders
            .keys()
            .find(|other| !self.release_requested.contains(other))
            .copied();
        holders.insert(token, until_us);
        match other.filter(|_| !self.release_requested.contains(&token)) {
            Some(other) => Err(format!(
                "{} is held with tokens {other} and {token} at the same time",
                String::from_utf8_lossy(key)
            )),
            None => Ok(()),
        }
    }

    pub fn releases(&mut self, key: &Rc<[u8]>, token: u64) {
        if let Some(holders) = self.holders.get_mut(key) {
            holders.remove(&token);
        }
    }

    pub fn release_sent(&mut self, token: u64) {
        self.release_requested.insert(token);
    }
}
