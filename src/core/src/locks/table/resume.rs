//! A resume or a Cancel ends its owner's earlier attempts. This file finds those attempts and carries out the
//! decisions of `rules/resume.rs` and `rules/cancel.rs`.

use super::{LockTable, Vacated};
use crate::locks::limits::{LOCKS_PER_REGRANT_WINDOW, REGRANT_WINDOWS_MIN};
use crate::locks::parts::holders::{Grant, Holder, Removal, Stage};
use crate::locks::parts::requests::Parent;
use crate::locks::parts::sets::SetStage;
use crate::locks::rules::cancel::{self, GrantToRelease};
use crate::locks::rules::resume::{self, KnownAttempt, Progress, Terms, Turn};
use crate::locks::types::{
    Claim, HolderId, LockId, LockReply, Operation, Outputs, Owner, PendingId, Request, Scope,
    Sequence, SetId,
};

impl LockTable {
    /// Whether the acquire's owner is waiting for its turn, so that a resume adds nothing.
    pub fn is_waiting(&self, request: &Request<'_>) -> bool {
        self.attempts_before(request)
            .iter()
            .any(|it| it.progress.is_queued())
    }

    /// Whether the acquire's owner is waiting or has a grant, applied or not.
    pub fn knows_owner(&self, request: &Request<'_>) -> bool {
        !self.attempts_before(request).is_empty()
    }

    /// Whether the request is an acquire that must yield to other waiters, whatever its sequence number.
    pub fn has_used_its_regrants(&self, request: &Request<'_>) -> bool {
        let attempt = request.waiter().and_then(|it| it.attempt());
        attempt.is_some_and(|it| {
            self.regrants
                .is_closed(self.now_ms, request.key_hash, it.owner)
        })
    }

    /// Returns an acquire's turn on `lock`, its first key, and the request of the attempt that it replaces.
    pub(super) fn find_turn(
        &mut self,
        request: &Request<'_>,
        lock: Option<LockId>,
        claim: &Claim,
        presented: Option<Sequence>,
    ) -> Result<(Turn, Option<PendingId>), LockReply> {
        let Some(attempt) = claim.attempt else {
            return Ok((Turn::default(), None));
        };
        let terms = match request.key_set() {
            Some(keys) => Terms::of_set(keys, &request.sharing.modes, claim.lease_ms),
            None => Terms::of_key(&request.key, &claim.max_holders, claim.lease_ms),
        };
        let known = self.known_attempts(lock, attempt.owner);
        let mut turn = Turn::new(
            attempt,
            resume::supersede(&known, attempt, terms)?,
            presented,
        );
        let earlier = known.iter().find_map(|it| it.request);
        if attempt.is_resume() || attempt.is_named() {
            // Most first attempts are never resumed, so their grants are counted only now.
            if let (Progress::Holding(token), Some(lock)) = (turn.prior, lock)
                && let Some(holder) = self.holders.by_token(lock, token)
            {
                let Holder {
                    grant, granted_ms, ..
                } = *self.holders.get(holder);
                self.count_for_regrants(request.key_hash, &grant, granted_ms);
            }
            let is_other =
                |waiter| self.requests.get(waiter).requester.claim.owner() != claim.owner();
            let others_wait = lock.is_some_and(|it| self.queues.iter(it).any(is_other));
            let tail = || self.queues.issue(None);
            turn.sequence = self.regrants.allowed_sequence(
                self.now_ms,
                request.key_hash,
                attempt,
                turn,
                others_wait,
                tail,
            );
            self.trim_regrants();
        }
        Ok((turn, earlier))
    }

    /// Replies Stale to the request of an earlier attempt. Returns its key set, if the new attempt takes over
    /// the set's reservations. A set that still waits for its first key has none, and resumes like a single key.
    pub(super) fn end_earlier_attempt(
        &mut self,
        earlier: PendingId,
        claim: &Claim,
        turn: Turn,
        out: &mut Outputs,
    ) -> (Option<SetId>, Vacated) {
        if let Parent::Set(id) = self.requests.get(earlier).parent
            && let Some((set, _)) = self.sets.reserving(id)
            && set.requested > 1
            && turn.keeps_reservations(claim, &set.claim)
        {
            let origin = self.requests.remove(earlier);
            self.reply(origin, LockReply::Stale, out);
            return (Some(id), Vacated::new());
        }
        let (origin, vacated) = self.unlink(earlier);
        self.reply(origin, LockReply::Stale, out);
        (None, vacated)
    }

    /// Releases the grant that a resume has given up. One that is in flight is released when it is applied.
    pub(super) fn release_superseded(
        &mut self,
        key_hash: u64,
        first_key: &[u8],
        token: u64,
        out: &mut Outputs,
    ) {
        let holder = self.holders.current(key_hash, first_key, token);
        if let Some(holder) = holder.and_then(|it| self.holders.whole(it)) {
            self.propose_removal(holder, Removal::Release, out);
        }
    }

    pub(super) fn count_for_regrants(&mut self, key_hash: u64, grant: &Grant, granted_ms: i64) {
        if let Some(attempt) = grant.attempt {
            let lease_end_ms = granted_ms + i64::from(grant.lease_ms);
            self.regrants.count_grant(key_hash, attempt, lease_end_ms);
            self.trim_regrants();
        }
    }

    fn trim_regrants(&mut self) {
        // The capacity follows the holders, so that those which all repeat do not evict each other.
        let holders = self.holders.totals().owned as usize;
        let holders_max = self.limits.locks_total / LOCKS_PER_REGRANT_WINDOW;
        self.regrants
            .trim(REGRANT_WINDOWS_MIN + holders.min(holders_max));
    }
}

/// Cancel.
impl LockTable {
    /// Whether the request is the Cancel of a named acquire that has the same or a later attempt.
    pub fn is_superseded(&self, request: &Request<'_>) -> bool {
        matches!(request.operation, Operation::Cancel { attempt: Some(attempt), .. }
            if cancel::is_superseded(&self.attempts_before(request), attempt))
    }

    /// Replies Stale to the pending acquire of `owner`, if any. `key` is its key, or the first key
    /// of its set.
    pub fn cancel(
        &mut self,
        now_ms: u64,
        owner: Owner,
        key_hash: u64,
        key: &[u8],
        out: &mut Outputs,
    ) -> GrantToRelease {
        self.observe(now_ms);
        let lock = self.holders.find_lock(key_hash, key);
        let (request, grant) = cancel::targets(&self.known_attempts(lock, owner), key);
        if let Some(request) = request {
            self.finish(request, LockReply::Stale, out);
        }
        self.flush_mailbox(out);
        self.end_call_with(out);
        grant
    }

    pub(super) fn execute_cancel(
        &mut self,
        request: &Request<'_>,
        owner: Owner,
        out: &mut Outputs,
    ) -> Result<(), LockReply> {
        if self.is_superseded(request) {
            return Err(LockReply::Stale);
        }
        match self.cancel(self.now_ms, owner, request.key_hash, &request.key, out) {
            GrantToRelease::None => Err(LockReply::NotFound),
            GrantToRelease::InFlight => Err(LockReply::Indeterminate),
            GrantToRelease::Held(token) => self.release(request, Scope::FirstKey, token, out),
        }
    }
}

/// Looking up an owner.
impl LockTable {
    fn attempts_before(&self, request: &Request<'_>) -> Vec<KnownAttempt<'_>> {
        let owner = match request.operation {
            Operation::Acquire { waiter, .. } => waiter.attempt().map(|it| it.owner),
            Operation::Cancel { owner, .. } => Some(owner),
            Operation::Release { .. } => None,
        };
        let lock = self
            .holders
            .find_lock(request.key_hash, request.first_key());
        owner.map_or(Vec::new(), |it| self.known_attempts(lock, it))
    }

    /// The owner's attempts on `lock`, and its pending key sets on this shard.
    fn known_attempts(&self, lock: Option<LockId>, owner: Owner) -> Vec<KnownAttempt<'_>> {
        let mut known = Vec::new();
        let mut add = |attempt, terms, progress, request| {
            if let Some(attempt) = attempt {
                known.push(KnownAttempt {
                    attempt,
                    terms,
                    progress,
                    request,
                });
            }
        };
        for set in self.sets.of_owner(owner) {
            let terms = Terms::of_set(set.keys.as_set(), &set.modes, set.claim.lease_ms);
            let progress = match set.stage {
                SetStage::Reserving => Progress::Waiting(set.sequence),
                SetStage::Granting => Progress::Granting,
                // Its holder, which is added below, has the progress.
                SetStage::Applying => Progress::None,
            };
            add(set.claim.attempt, Some(terms), progress, set.request);
        }
        let Some(lock) = lock else { return known };
        if let Some(waiter) = self.requests.waiter_by_owner(lock, owner) {
            let claim = &self.requests.get(waiter).requester.claim;
            let terms = Terms::of_key(self.holders.key(lock), &claim.max_holders, claim.lease_ms);
            let progress = Progress::Waiting(self.queues.sequence(waiter));
            add(claim.attempt, Some(terms), progress, Some(waiter));
        }
        let granting = self
            .holders
            .by_owner(lock, Some(owner), |it| it.stage == Stage::Granting);
        let held = self.holders.by_owner(lock, Some(owner), Holder::is_held);
        for id in granting.into_iter().chain(held) {
            let Holder { stage, grant, .. } = self.holders.get(id);
            let (progress, request) = match stage {
                Stage::Granting => (Progress::Granting, self.in_flight.requester(id)),
                Stage::Held => (Progress::Holding(grant.token), None),
                _ => (Progress::Removing(grant.token), None),
            };
            let terms = self.holders.whole(id).map(|it| self.terms_of(it));
            add(grant.attempt, terms, progress, request);
        }
        known
    }

    fn terms_of(&self, holder: HolderId) -> Terms<'_> {
        let grant = &self.holders.get(holder).grant;
        match self.holders.key_set(holder) {
            Some((keys, modes)) => Terms::of_set(keys.as_set(), modes, grant.lease_ms),
            None => Terms::of_key(
                self.holders.first_key(holder),
                &grant.max_holders,
                grant.lease_ms,
            ),
        }
    }
}
