//! Applies committed commands to the table.

use super::command::Command;
use super::entry::{PendingGrant, Removal, lease_end_ms, lock_hash};
use super::limits::{KEY_BYTES_MAX, LEASE_MS_MAX};
use super::owner::Attempt;
use super::pending::Phase;
use super::queues::FRONT;
use super::refusal::Refusal;
use super::table::{LockTable, Role};
use super::types::{Applied, GrantRef, LockReply, Orphan, Outputs};
use super::wheel::NIL;
use crate::bug;

impl LockTable {
    /// Applies a committed entry. Never fails. The table identifies every entry by its token, which
    /// rises with the log index, and a grant gets the token of its entry.
    ///
    /// Set `own` if this table proposed the command, so that it completes the key's in-flight
    /// proposal of the same kind. Entries must arrive in log order. Those at or below
    /// [`LockTable::applied_token`] are ignored.
    pub fn apply(
        &mut self,
        now_ms: u64,
        entry_token: u64,
        key_hash: u64,
        command: Command<'_>,
        own: bool,
        out: &mut Outputs,
    ) -> Applied {
        self.observe(now_ms);
        if entry_token <= self.applied_token {
            return Applied::Noop;
        }
        self.applied_token = entry_token;
        if !(1..=KEY_BYTES_MAX).contains(&command.key().len()) {
            return Applied::Noop;
        }
        let applied = match command {
            Command::GrantSet { .. } | Command::ReleaseSet { .. } | Command::ExpireSet { .. } => {
                self.apply_set(entry_token, command, own, out)
            }
            Command::Grant {
                key,
                lease_ms,
                attempt,
            } => self.apply_grant(entry_token, key_hash, key, (lease_ms, attempt), own, out),
            Command::Release { key, token } => {
                let removed = self.apply_removal(key_hash, key, token, Removal::Release, own, out);
                if removed {
                    self.stats.releases += 1;
                    Applied::Released
                } else {
                    self.stats.releases_missed += 1;
                    Applied::NotFound
                }
            }
            Command::Expire { key, token } => {
                let existed = self.apply_removal(key_hash, key, token, Removal::Expire, own, out);
                if existed {
                    self.stats.expires += 1;
                } else {
                    self.stats.expires_missed += 1;
                }
                Applied::Expired { existed }
            }
        };
        self.flush_set_messages(out);
        applied
    }

    fn apply_grant(
        &mut self,
        entry_token: u64,
        key_hash: u64,
        key: &[u8],
        (lease_ms, attempt): (u32, Option<Attempt>),
        own: bool,
        out: &mut Outputs,
    ) -> Applied {
        let found = self.locks.find(key_hash, key);
        let pending = match found {
            Some(lock) if own => self.take_grant(lock),
            _ => PendingGrant::None,
        };
        if own && pending == PendingGrant::None {
            self.stats.unexpected += 1;
        }
        if let Some(lock) = found.filter(|&lock| self.locks.get(lock).is_held()) {
            self.stats.grants_rejected += 1;
            if let PendingGrant::For(request) = pending {
                self.requeue(request, out);
            }
            self.settle(lock, out);
            return Applied::GrantRejected;
        }

        let lock = found.unwrap_or_else(|| self.locks.insert(key_hash, key, self.epoch));
        // An overlong lease would panic the timer wheel. Decoding rejects those, but clamp anyway.
        let lease_ms = lease_ms.min(LEASE_MS_MAX);
        self.take_lock(lock, entry_token, lease_ms, attempt, false);
        let lease_end_ms = lease_end_ms(self.now_ms, lease_ms);
        self.leases.arm(&mut self.locks, lock, lease_end_ms);
        self.stats.grants += 1;
        self.deliver_grant(lock, pending, out);
        self.settle(lock, out);
        Applied::Granted { token: entry_token }
    }

    /// Marks the free `lock` as held with `token`.
    pub(super) fn take_lock(
        &mut self,
        lock: u32,
        token: u64,
        lease_ms: u32,
        attempt: Option<Attempt>,
        is_set_member: bool,
    ) {
        self.preserve(lock);
        let granted_ms = self.now_ms.cast_signed();
        let entry = self.locks.get_mut(lock);
        entry.token = token;
        entry.lease_ms = lease_ms;
        entry.granted_ms = granted_ms;
        entry.is_set_member = is_set_member;
        entry.attempt = attempt;
        self.stats.owned += u64::from(attempt.is_some());
        let hash = lock_hash(entry);
        self.state_sum = self.state_sum.wrapping_add(hash);
        self.stats.held += 1;
    }

    /// Marks the held `lock` as free.
    pub(super) fn free_lock(&mut self, lock: u32) {
        self.preserve(lock);
        let entry = self.locks.get_mut(lock);
        let hash = lock_hash(entry);
        self.stats.owned -= u64::from(entry.attempt.take().is_some());
        entry.token = 0;
        entry.is_set_member = false;
        self.state_sum = self.state_sum.wrapping_sub(hash);
        self.leases.cancel(&mut self.locks, lock);
        self.stats.held -= 1;
    }

    /// Sends a new grant to its requester, or releases it if the requester has stopped waiting.
    fn deliver_grant(&mut self, lock: u32, pending: PendingGrant, out: &mut Outputs) {
        match pending {
            // The Grant was proposed by another leader or before a restart. A client may hold it,
            // so do not release it.
            PendingGrant::None | PendingGrant::Reserved(_) => return,
            PendingGrant::For(request) => {
                self.waits.cancel(&mut self.requests, request);
                if self.now_ms < self.requests.get(request).timer.deadline_ms() {
                    let token = self.locks.get(lock).token;
                    let grant = GrantRef {
                        slot: Some(lock),
                        token,
                    };
                    let queued_ms = self.requests.get(request).queued_ms;
                    return self.reply_and_remove(
                        request,
                        LockReply::Acquired {
                            token,
                            grant,
                            queued_ms,
                        },
                        out,
                    );
                }
                // The grant came after the request's deadline, so fail the request instead of
                // delivering it.
                self.reply_and_remove(request, LockReply::Indeterminate, out);
            }
            PendingGrant::Abandoned => {}
        }
        self.stats.grants_abandoned += 1;
        if bug::KeepsAbandonedGrants.injected() {
            return;
        }
        if self.role == Role::Following {
            // This node is no longer the leader, so request the new leader to release the
            // undelivered grant.
            return self.orphan(lock, out);
        }
        // Only one Release or Expire may be in flight per lock. If there already is one, leave this
        // grant to expire.
        if self.locks.get(lock).removal == Removal::None {
            self.propose_removal(lock, Removal::Release, NIL, out);
        }
    }

    /// Queues the undelivered grant of `lock` as an [`Orphan`], so that the new leader is requested
    /// to release it.
    pub(super) fn orphan(&mut self, lock: u32, out: &mut Outputs) {
        let entry = self.locks.get(lock);
        out.orphans.push(Orphan {
            key: entry.key.clone(),
            token: entry.token,
        });
    }

    /// Returns a request whose Grant was rejected to the head of the queue, or fails it if it
    /// cannot wait.
    fn requeue(&mut self, request: u32, out: &mut Outputs) {
        self.waits.cancel(&mut self.requests, request);
        let entry = self.requests.get(request);
        let timeout_ms =
            entry.timer.deadline_ms() - self.indeterminate_delay_ms(entry.try_once, entry.attempt);
        let reply = if entry.try_once {
            LockReply::Busy(Refusal::KeyHeld)
        } else if self.role != Role::Serving {
            LockReply::NotActive
        } else if self.now_ms >= timeout_ms {
            LockReply::TimedOut
        } else {
            self.requests.get_mut(request).phase = Phase::Queued;
            self.enqueue(request, FRONT);
            return self.waits.arm(&mut self.requests, request, timeout_ms);
        };
        self.reply_and_remove(request, reply, out);
    }

    /// Applies a Release or Expire. Returns whether it removed a grant.
    fn apply_removal(
        &mut self,
        key_hash: u64,
        key: &[u8],
        token: u64,
        kind: Removal,
        own: bool,
        out: &mut Outputs,
    ) -> bool {
        let Some(lock) = self.locks.find(key_hash, key) else {
            self.stats.unexpected += u64::from(own);
            return false;
        };
        let releaser = if own {
            self.take_removal(lock, kind, token)
        } else {
            NIL
        };
        let entry = self.locks.get(lock);
        let any_token = bug::ExpireWithoutToken.injected() && kind == Removal::Expire;
        let removed = entry.is_held() && (entry.token == token || any_token);
        if removed {
            self.free_lock(lock);
        }
        if releaser != NIL {
            self.waits.cancel(&mut self.requests, releaser);
            let reply = if removed {
                LockReply::Released
            } else {
                LockReply::NotFound
            };
            self.reply_and_remove(releaser, reply, out);
        }
        if removed {
            self.reply_to_duplicates(lock, out);
        }
        self.settle(lock, out);
        removed
    }

    /// Replies NotFound to the duplicate releases of a grant that was just removed.
    pub(super) fn reply_to_duplicates(&mut self, lock: u32, out: &mut Outputs) {
        while let Some(request) = self.locks.get(lock).duplicates.head() {
            self.detach(request);
            self.reply_and_remove(request, LockReply::NotFound, out);
        }
    }

    /// Clears and returns the lock's in-flight Grant.
    pub(super) fn take_grant(&mut self, lock: u32) -> PendingGrant {
        if self.reserved_for(lock).is_some() {
            return PendingGrant::None;
        }
        let grant = std::mem::replace(&mut self.locks.get_mut(lock).grant, PendingGrant::None);
        if grant == PendingGrant::Abandoned {
            self.abandoned.remove(&lock);
        }
        if grant != PendingGrant::None {
            self.stats.in_flight -= 1;
        }
        grant
    }

    /// Clears the lock's in-flight Release or Expire. Returns the request waiting for it, or `NIL`.
    pub(super) fn take_removal(&mut self, lock: u32, kind: Removal, token: u64) -> u32 {
        let entry = self.locks.get_mut(lock);
        if entry.removal != kind || entry.removal_token != token {
            self.stats.unexpected += 1;
            return NIL;
        }
        entry.removal = Removal::None;
        self.stats.in_flight -= 1;
        std::mem::replace(&mut entry.releaser, NIL)
    }

    /// Call after every change to a lock: proposes its next command, or deletes it if it is unused.
    pub(super) fn settle(&mut self, lock: u32, out: &mut Outputs) {
        let entry = self.locks.get(lock);
        if entry.is_held() && entry.removal == Removal::None {
            self.settle_held(lock, out);
        } else if entry.awaits_grant()
            && let Some(lease_s) = self.choose_next(lock, out)
        {
            out.proposals.push(self.grant_command(lock, lease_s));
        }
        if self.locks.get(lock).is_idle() {
            self.locks.remove(lock);
        }
    }

    /// After a leader change, a lock's pending Release or Expire may have had no effect, leaving it
    /// held. Proposes the next queued release of the lock or, if none, re-arms its lease timer.
    fn settle_held(&mut self, lock: u32, out: &mut Outputs) {
        let entry = self.locks.get_mut(lock);
        if let Some(request) = entry.duplicates.head() {
            entry.duplicates.remove(&mut self.requests, request);
            self.stats.duplicate_releases -= 1;
            self.requests.get_mut(request).phase = Phase::Releasing;
            self.propose_removal(lock, Removal::Release, request, out);
        } else if !entry.is_set_member && !entry.lease_timer.is_armed() {
            let lease_end_ms = entry.lease_timer.deadline_ms();
            self.leases.arm(&mut self.locks, lock, lease_end_ms);
        }
    }
}
