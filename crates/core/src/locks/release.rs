//! Releases of single keys.

use super::collections::wheel::NIL;
use super::holder::{Removal, Stage};
use super::limits::RELEASE_REPLY_MS;
use super::pending::{Pending, Phase, RequestQueue};
use super::table::{LockTable, Role};
use super::types::outputs::{GrantRef, LockReply, Orphan, Outputs};
use super::types::owner::Attempt;
use super::types::request::Request;
use crate::bug;

impl LockTable {
    /// Releases a lock whose Acquired reply could not be sent, unless that grant has already ended.
    pub fn undelivered(&mut self, now_ms: u64, grant: GrantRef, out: &mut Outputs) {
        self.observe(now_ms);
        let Some(id) = grant.holder else {
            return self.undelivered_set(grant.token, out);
        };
        let holder = self.locks.lookup_holder(id);
        if holder.is_some_and(|it| it.token == grant.token && it.stage == Stage::Held) {
            self.release_abandoned(id, out);
            self.flush_set_messages(out);
        }
    }

    pub(super) fn release(&mut self, request: &Request<'_>, token: u64, out: &mut Outputs) {
        let origin = request.origin;
        if self.role == Role::Following {
            return self.reply(origin, LockReply::NotActive, out);
        }
        let mut current = self.locks.current(request.key_hash, &request.key, token);
        let oldest = |table: &Self| {
            table
                .locks
                .held(table.locks.find(request.key_hash, &request.key)?)
                .next()
        };
        if bug::ReleasesByOwner.injected() {
            let is_resume = |id: &u32| {
                self.locks
                    .holder(*id)
                    .attempt
                    .is_some_and(Attempt::is_resume)
            };
            current = current.or(oldest(self).filter(is_resume));
        }
        if bug::DismissesWithStaleToken.injected()
            && let (None, Some(other), Some(dismissal)) =
                (current, oldest(self), &request.dismissal)
        {
            self.dismiss(other, dismissal, out);
        }
        // NotFound is safe even for a token above `applied_token`, since no acknowledged grant can
        // still be unapplied: a single node applies before replying, and a cluster leader has done
        // a ReadIndex before this call.
        let Some(holder) = current else {
            return self.reply(origin, LockReply::NotFound, out);
        };
        if self.locks.holder(holder).is_set_member && !bug::ReleasesPartOfSet.injected() {
            return self.reply(origin, LockReply::GroupMismatch, out);
        }
        let phase = match self.locks.holder(holder).stage {
            Stage::Held => Phase::Releasing,
            _ if self.stats.duplicate_releases < self.limits.duplicate_releases as u64 => {
                Phase::Duplicate
            }
            _ => {
                // Indeterminate is safe, because retrying a release is harmless.
                self.stats.duplicate_releases_refused += 1;
                return self.reply(origin, LockReply::Indeterminate, out);
            }
        };
        let deadline_ms = request
            .arrived_ms
            .min(self.now_ms)
            .saturating_add(RELEASE_REPLY_MS);
        let id = self.requests.insert(Pending::new(origin, holder, phase));
        self.waits.arm(&mut self.requests, id, deadline_ms);
        if phase == Phase::Duplicate {
            self.stats.duplicate_releases += 1;
            let duplicates = self.duplicates.entry(holder).or_insert(RequestQueue::new());
            return duplicates.push_back(&mut self.requests, id);
        }
        if let Some(dismissal) = &request.dismissal {
            self.dismiss(holder, dismissal, out);
        }
        self.propose_removal(holder, Removal::Release, id, out);
        self.flush_set_messages(out);
    }

    /// Releases a grant that no client will use.
    pub(super) fn release_abandoned(&mut self, holder: u32, out: &mut Outputs) {
        self.stats.grants_abandoned += 1;
        match self.role {
            Role::Following => self.orphan(holder, out),
            Role::Serving | Role::Stopping => {
                self.propose_removal(holder, Removal::Release, NIL, out)
            }
        }
    }

    /// Requests the new leader to release the holder's grant.
    pub(super) fn orphan(&mut self, holder: u32, out: &mut Outputs) {
        out.orphans.push(Orphan {
            key: self.locks.key_of(holder).into(),
            token: self.locks.holder(holder).token,
        });
    }

    /// Replies to the request that waits for the holder's command. Returns whether there was one.
    pub(super) fn reply_for(&mut self, holder: u32, reply: LockReply, out: &mut Outputs) -> bool {
        let request = self.locks.holder(holder).request;
        if request != NIL {
            self.detach(request);
            self.reply_and_remove(request, reply, out);
        }
        request != NIL
    }

    pub(super) fn reply_to_duplicates(&mut self, holder: u32, reply: LockReply, out: &mut Outputs) {
        while let Some(request) = self.duplicates.get(&holder).and_then(RequestQueue::head) {
            self.detach(request);
            self.reply_and_remove(request, reply, out);
        }
    }
}
