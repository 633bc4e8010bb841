//! The log never contradicts a definite reply. A refused acquire is never granted, `NotFound` means
//! that the token is not current, and `Released` means that the grant has ended
//! (docs/reference/client-protocol.md, "Lock semantics").

use std::collections::BTreeMap;
use std::rc::Rc;

use super::Check;
use super::history::History;
use crate::messages::{Verdict, display_name, keys_of};
use crate::world::events::Us;

/// Tracks refused acquires by lock name and lease, which together identify an attempt.
#[derive(Debug, Default)]
pub struct DefiniteReplies {
    refused: BTreeMap<(Rc<[u8]>, u64), Verdict>,
}

impl DefiniteReplies {
    /// Checks the reply to an acquire against the grants committed so far.
    pub fn acquire(
        &mut self,
        key: &Rc<[u8]>,
        lease_s: u64,
        verdict: Verdict,
        history: &History,
    ) -> Check {
        if !verdict.is_refusal() {
            return Ok(());
        }
        self.refused.insert((key.clone(), lease_s), verdict);
        match history.granted_to(key, lease_s) {
            Some(token) => Err(contradiction(key, lease_s, verdict, token)),
            None => Ok(()),
        }
    }

    /// Fails if this committed grant is for an acquire that was reported to the client as failed.
    pub fn granted(&self, key: &Rc<[u8]>, lease_s: u64, token: u64) -> Check {
        match self.refused.get(&(key.clone(), lease_s)) {
            Some(verdict) => Err(contradiction(key, lease_s, *verdict, token)),
            None => Ok(()),
        }
    }
}

/// Checks the reply to a release that reached the node at `arrived_us`.
pub fn release(
    name: &Rc<[u8]>,
    token: u64,
    arrived_us: Us,
    verdict: Verdict,
    history: &History,
) -> Check {
    let of_token = history.grants().get(&token);
    let granted = of_token.filter(|granted| granted.name == *name);
    // The token's grant, if the release names some of its keys but not exactly the same set.
    let requested = keys_of(name);
    let other = of_token.filter(|granted| {
        granted.name != *name && granted.keys.iter().any(|key| requested.contains(key))
    });
    let key = display_name(name);
    match verdict {
        Verdict::NotFound if other.is_some_and(|g| g.ended.is_none() && g.at_us <= arrived_us) => {
            Err(format!(
                "release of {key} got NotFound; expected GroupMismatch, because token {token} \
                 holds an overlapping set of keys"
            ))
        }
        // A deposed leader may not know that the grant has ended, but the request is wrong anyway.
        Verdict::GroupMismatch if other.is_none() => Err(format!(
            "release of {key} got GroupMismatch, which requires token {token} to hold a \
                 different but overlapping set of keys, and it does not"
        )),
        Verdict::NotFound
            if granted.is_some_and(|g| g.ended.is_none() && g.at_us <= arrived_us) =>
        {
            Err(format!(
                "release of {key} got NotFound, although token {token} still holds the lock"
            ))
        }
        Verdict::Released if granted.is_none_or(|g| g.ended.is_none()) => Err(format!(
            "release of {key} got Released, but no Release or Expire of token {token} is committed"
        )),
        _ => Ok(()),
    }
}

fn contradiction(key: &[u8], lease_s: u64, verdict: Verdict, token: u64) -> String {
    format!(
        "acquire of {} with a {lease_s} s lease got {verdict:?}, but was granted token {token}",
        display_name(key)
    )
}
