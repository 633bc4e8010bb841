//! How a new attempt of an acquire replaces the earlier ones (`docs/adr/0017-resuming.md`).

use crate::locks::types::{
    Attempt, Claim, FRONT, KeySet, LockReply, MaxHolders, Modes, PendingId, Refusal, Sequence,
};

/// The parameters that a resume must repeat. Otherwise it could, for example, use its owner's turn to make
/// a shared grant exclusive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Terms<'a> {
    pub first_key: &'a [u8],
    /// `None` for a single key.
    keys: Option<KeySet<'a>>,
    /// One per key.
    modes: &'a [MaxHolders],
    lease_ms: u32,
}

impl<'a> Terms<'a> {
    pub fn of_key(key: &'a [u8], mode: &'a MaxHolders, lease_ms: u32) -> Self {
        Self {
            first_key: key,
            keys: None,
            modes: std::slice::from_ref(mode),
            lease_ms,
        }
    }

    pub fn of_set(keys: KeySet<'a>, modes: &'a Modes, lease_ms: u32) -> Self {
        Self {
            first_key: keys.first(),
            keys: Some(keys),
            modes: &modes.0[..keys.len()],
            lease_ms,
        }
    }
}

/// How far an attempt has come. The stronger claims on the lock sort last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    #[default]
    None,
    /// The Release or Expire of this token is in flight.
    Removing(u64),
    Waiting(Sequence),
    /// Its grant is in flight.
    Granting,
    /// It holds the lock with this token.
    Holding(u64),
}

/// An attempt that the table has a record of.
pub struct KnownAttempt<'a> {
    pub attempt: Attempt,
    /// `None` if the record is that of a key set's later key.
    pub terms: Option<Terms<'a>>,
    pub progress: Progress,
    /// The attempt's request, until it has its final reply. An owner has at most one per first key.
    pub request: Option<PendingId>,
}

/// The position at which an acquire may wait for a key. The default is a newcomer's: the tail.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turn {
    /// The result of [`supersede`].
    pub prior: Progress,
    pub sequence: Option<Sequence>,
}

/// Returns the progress that `attempt` inherits from its owner's `known` attempts, or the reply that rejects
/// it. In the first case, the earlier request gets Stale and an earlier grant is released.
pub fn supersede(
    known: &[KnownAttempt<'_>],
    attempt: Attempt,
    terms: Terms<'_>,
) -> Result<Progress, LockReply> {
    let is_mismatch = known.iter().any(|it| it.terms != Some(terms));
    if is_mismatch && attempt.is_named() {
        // Its caller chose the name, and needs to know of the mistake.
        return Err(LockReply::GroupMismatch);
    }
    if is_mismatch || !is_latest(known, attempt) {
        return Err(LockReply::Stale);
    }
    Ok(match known.iter().map(|it| it.progress).max() {
        None | Some(Progress::Removing(_)) => Progress::None,
        Some(progress) => progress,
    })
}

/// Whether `attempt` is higher than all `known` attempts of its owner.
pub fn is_latest(known: &[KnownAttempt<'_>], attempt: Attempt) -> bool {
    known.iter().all(|it| attempt.supersedes(it.attempt))
}

impl Turn {
    /// The turn that an attempt claims. `presented` is the sequence number in its request.
    pub fn new(attempt: Attempt, prior: Progress, presented: Option<Sequence>) -> Self {
        let sequence = match (prior, presented) {
            (Progress::None | Progress::Removing(_), _) => presented,
            // A delayed copy of its first request may have queued a named acquire again, at the tail.
            (Progress::Waiting(known), Some(own)) if attempt.is_named() => Some(known.min(own)),
            (Progress::Waiting(known), _) => Some(known),
            (Progress::Granting | Progress::Holding(_), _) => Some(FRONT),
        };
        Self { prior, sequence }
    }

    /// Whether the attempt replaces its owner's grant, ahead of all waiters.
    pub fn is_regrant(self) -> bool {
        self.sequence == Some(FRONT)
    }

    /// Whether a lasting dismissal ends the acquire. A regrant has had its turn, and keeps it.
    pub fn is_dismissible(self, claim: &Claim) -> bool {
        claim.dismissible && !self.is_regrant()
    }

    /// Why the acquire may not wait for a key that is taken. `limit` is the refusal for a newcomer. A set
    /// `follows_itself` on a later key if its owner holds that key and no other acquire waits for it.
    pub fn refusal(
        self,
        claim: &Claim,
        follows_itself: bool,
        limit: Option<Refusal>,
    ) -> Option<Refusal> {
        match self.prior {
            // These two wait only for the release of their owner's grant.
            Progress::Granting | Progress::Holding(_) if self.is_regrant() => None,
            _ if follows_itself => None,
            _ if claim.try_once => Some(Refusal::KeyHeld),
            Progress::Waiting(_) => None,
            _ => limit,
        }
    }

    /// Whether a key set takes over the reservations that its `earlier` attempt has made. The keys' shards
    /// keep the earlier claim, so it must not differ in how it waits.
    pub fn keeps_reservations(self, claim: &Claim, earlier: &Claim) -> bool {
        matches!(self.prior, Progress::Waiting(known) if self.sequence <= Some(known))
            && (claim.try_once, claim.dismissible) == (earlier.try_once, earlier.dismissible)
    }
}

impl Progress {
    /// Whether the attempt waits for its turn, rather than for the release of its owner's grant.
    pub fn is_queued(self) -> bool {
        matches!(self, Self::Waiting(sequence) if sequence != FRONT)
    }
}
