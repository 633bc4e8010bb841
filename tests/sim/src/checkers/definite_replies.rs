//! The log never contradicts a definite reply. A refused acquire is never granted, `NotFound` means
//! that the token is not current, and `Released` means that the grant has ended
//! (docs/reference/client-protocol.md, "Lock semantics").

use std::collections::BTreeMap;
use std::rc::Rc;

use ticketing_core::locks::Owner;

use super::Check;
use super::history::{Granted, History};
use crate::messages::{AcquireId, Verdict, display_name, keys_of};
use crate::world::events::Us;

#[derive(Debug, Default)]
pub struct DefiniteReplies {
    refused: BTreeMap<AcquireId, Verdict>,
}

impl DefiniteReplies {
    /// The retry of a refused version 3 acquire may be granted. If the refused request is granted
    /// after all, the retry is then either refused or granted a second time.
    pub fn sent(&mut self, acquire: &AcquireId) {
        self.refused.remove(acquire);
    }

    pub fn refused(&mut self, acquire: &AcquireId, verdict: Verdict, history: &History) -> Check {
        self.refused.insert(acquire.clone(), verdict);
        history
            .granted_to(acquire)
            .map_or(Ok(()), |token| self.granted(acquire, token, history))
    }

    pub fn granted(&self, acquire: &AcquireId, token: u64, history: &History) -> Check {
        let earlier = match self.refused.get(acquire) {
            Some(verdict) => format!("{verdict:?}"),
            None if history.granted_to(acquire) == Some(token) => return Ok(()),
            None => "another grant".to_owned(),
        };
        Err(format!(
            "an acquire of {} got {earlier}, but was granted token {token}",
            display_name(&acquire.0)
        ))
    }
}

/// Checks that `owner` has lost every grant that it had when its Cancel reached the node.
pub fn cancelled(owner: Owner, arrived_us: Us, history: &History) -> Check {
    let remains = |granted: &Granted| granted.at_us <= arrived_us && granted.ended.is_none();
    match history
        .tokens_of(owner)
        .iter()
        .find(|token| remains(&history.grants()[token]))
    {
        Some(token) => Err(format!(
            "owner {owner} got Cancelled, but still holds token {token}"
        )),
        None => Ok(()),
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
