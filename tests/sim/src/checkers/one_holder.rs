//! No more clients believe that they hold a key than its holders allow. The committed log obeys that
//! rule, so it is enough to check that a grant outlasts its client's belief in it.

use std::collections::{BTreeMap, BTreeSet};

use super::Check;
use crate::plan::MS;
use crate::world::events::Us;

#[derive(Debug, Default)]
pub struct OneHolder {
    /// For each token that a client has accepted, when its lease ends by that client's clock.
    accepted: BTreeMap<u64, Us>,
    /// The tokens that an application or the operator has asked to release. Releases and Cancels
    /// that the client library or the server start by themselves do not count.
    release_requested: BTreeSet<u64>,
}

impl OneHolder {
    pub fn holds(&mut self, token: u64, until_us: Us) {
        self.accepted.insert(token, until_us);
    }

    /// When the token's lease ends, if a client has accepted it.
    pub fn until_us(&self, token: u64) -> Option<Us> {
        self.accepted.get(&token).copied()
    }

    pub fn was_accepted(&self, token: u64) -> bool {
        self.accepted.contains_key(&token)
    }

    pub fn release_requested(&mut self, token: u64) {
        self.release_requested.insert(token);
    }

    /// Checks a grant that has ended, so that its keys can go to another client.
    pub fn ended(&self, token: u64, now_us: Us) -> Check {
        match self.accepted.get(&token) {
            Some(&until_us) if now_us < until_us && !self.release_requested.contains(&token) => {
                Err(format!(
                    "the grant with token {token} has ended, but its client believes that it holds the \
                 lock until {} ms",
                    until_us / MS
                ))
            }
            _ => Ok(()),
        }
    }
}
