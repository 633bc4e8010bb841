//! Which request and which grant a Cancel ends (`docs/adr/0017-resuming.md`).

use super::resume::{KnownAttempt, Progress, is_latest};
use crate::bug;
use crate::locks::types::{Attempt, Operation, Owner, PendingId, Request};

/// The grant that remains to be released after [`crate::locks::LockTable::cancel`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GrantToRelease {
    /// The owner has no grant.
    None,
    /// The owner holds the key or key set with this token.
    Held(u64),
    /// The owner's grant is in flight. The table releases it once it is applied. This sorts last, because
    /// the grant is later than any that the owner holds.
    InFlight,
}

/// Whether the Cancel of a named acquire gets Stale. It is an `attempt` itself, and cannot end a later one.
pub fn is_superseded(known: &[KnownAttempt<'_>], attempt: Attempt) -> bool {
    !is_latest(known, attempt) && !bug::CancelIgnoresAttempts.injected()
}

/// The request that gets Stale and the grant to release, among the `known` attempts that start with `key`.
pub fn targets(known: &[KnownAttempt<'_>], key: &[u8]) -> (Option<PendingId>, GrantToRelease) {
    let (mut request, mut grant) = (None, GrantToRelease::None);
    for attempt in known {
        if attempt.terms.is_some_and(|it| it.first_key == key) {
            request = request.or(attempt.request);
            grant = grant.max(match attempt.progress {
                Progress::None | Progress::Waiting(_) => GrantToRelease::None,
                Progress::Granting => GrantToRelease::InFlight,
                Progress::Holding(token) | Progress::Removing(token) => GrantToRelease::Held(token),
            });
        }
    }
    (request, grant)
}

/// The owner and the first key's hash of the acquires parked outside the table that a Cancel ends.
/// A parked attempt of a named acquire may be a later one, so only its own sender gives it up.
pub fn parked_targets(cancel: &Request<'_>) -> Option<(Owner, u64)> {
    match cancel.operation {
        Operation::Cancel { owner, attempt } if attempt.is_none() => Some((owner, cancel.key_hash)),
        _ => None,
    }
}
