//! Applies committed commands to the table.

use super::MaxHolders;
use super::collections::wheel::NIL;
use super::entry::lease_end_ms;
use super::holder::{Holder, Removal, Stage};
use super::holders::Counted;
use super::limits::{KEY_BYTES_MAX, LEASE_MS_MAX};
use super::pending::Phase;
use super::queues::FRONT;
use super::table::{LockTable, Role};
use super::types::command::Command;
use super::types::outputs::{Applied, GrantRef, LockReply, Outputs};
use super::types::owner::Attempt;
use super::types::refusal::Refusal;
use crate::bug;

/// The replicated state of one holder.
#[derive(Clone, Copy)]
pub(super) struct Hold {
    pub(super) token: u64,
    pub(super) lease_ms: u32,
    pub(super) attempt: Option<Attempt>,
    pub(super) credential: u32,
    pub(super) max_holders: MaxHolders,
    pub(super) is_set_member: bool,
}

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
                credential,
                max_holders,
            } => {
                let hold = Hold {
                    token: entry_token,
                    // An overlong lease would panic the timer wheel. Decoding rejects those too.
                    lease_ms: lease_ms.min(LEASE_MS_MAX),
                    attempt,
                    credential,
                    max_holders,
                    is_set_member: false,
                };
                self.apply_grant(key_hash, key, hold, own, out)
            }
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

    /// The lock of a committed single-key command.
    fn find_committed(&self, key_hash: u64, key: &[u8], own: bool) -> Option<u32> {
        let has_key = |id: &u32| self.locks.lookup(*id).is_some_and(|it| *it.key == *key);
        let hint = self.proposed.front().copied().filter(|_| own);
        hint.filter(has_key)
            .or_else(|| self.locks.find(key_hash, key))
    }

    fn apply_grant(
        &mut self,
        key_hash: u64,
        key: &[u8],
        hold: Hold,
        own: bool,
        out: &mut Outputs,
    ) -> Applied {
        let lock = self
            .find_committed(key_hash, key, own)
            .unwrap_or_else(|| self.locks.insert(key_hash, key));
        let proposed = own
            .then(|| self.take_grant(lock, hold.attempt, hold.max_holders))
            .flatten();
        let Some(holder) = self.take_lock(lock, proposed, hold) else {
            self.stats.grants_rejected += 1;
            if let Some(holder) = proposed {
                let request = std::mem::replace(&mut self.locks.holder_mut(holder).request, NIL);
                self.locks.remove_holder(holder);
                if request != NIL {
                    self.requeue(lock, request, out);
                }
            }
            self.settle(lock, out);
            return Applied::GrantRejected;
        };
        let lease_end_ms = lease_end_ms(self.now_ms, hold.lease_ms);
        self.leases.arm(&mut self.locks, holder, lease_end_ms);
        self.stats.grants += 1;
        self.count_if_resumed(self.locks.get(lock).key_hash, hold.attempt, hold.lease_ms);
        // A Grant from another leader or from before a restart is kept, because a client may hold it.
        if proposed.is_some() {
            self.deliver_grant(holder, out);
        }
        Applied::Granted { token: hold.token }
    }

    /// Adds a holder to the applied state, unless that breaks the holder rule. `incoming` is the
    /// holder that this table has set aside for it, with the same owner and limit.
    pub(super) fn take_lock(
        &mut self,
        lock: u32,
        incoming: Option<u32>,
        hold: Hold,
    ) -> Option<u32> {
        if !self.locks.admits(lock, hold.max_holders, Counted::APPLIED) {
            return None;
        }
        let id = incoming.unwrap_or_else(|| {
            self.locks
                .add_holder(lock, Stage::Granting, hold.attempt, 0, hold.max_holders)
        });
        let counted = std::mem::replace(&mut self.locks.holder_mut(id).credential, hold.credential);
        if counted != hold.credential {
            self.locks.quotas.add(counted, -1);
            self.locks.quotas.add(hold.credential, 1);
        }
        self.locks.set_token(id, hold.token);
        let holder = self.locks.holder_mut(id);
        (holder.lease_ms, holder.granted_ms) = (hold.lease_ms, self.now_ms.cast_signed());
        (holder.attempt, holder.is_set_member) = (hold.attempt, hold.is_set_member);
        holder.epoch = self.epoch;
        let hash = self.locks.holder(id).hash(self.locks.key_of(id));
        self.state_sum = self.state_sum.wrapping_add(hash);
        self.stats.held += 1;
        self.stats.owned += u64::from(hold.attempt.is_some());
        self.stats.shared += u64::from(!hold.max_holders.is_exclusive());
        Some(id)
    }

    /// Removes a holder from the applied state. `own` says that its removal in flight did so.
    pub(super) fn free_lock(&mut self, id: u32, own: bool, out: &mut Outputs) {
        self.preserve(id);
        self.leases.cancel(&mut self.locks, id);
        self.reply_to_duplicates(id, LockReply::NotFound, out);
        let holder = self.locks.holder(id);
        self.state_sum = self
            .state_sum
            .wrapping_sub(holder.hash(self.locks.key_of(id)));
        self.stats.held -= 1;
        self.stats.owned -= u64::from(holder.attempt.is_some());
        self.stats.shared -= u64::from(!holder.max_holders.is_exclusive());
        // A follower may apply a grant and its release together, as it does after a restart.
        if self.role != Role::Following {
            out.held_ms
                .push(self.now_ms.saturating_add_signed(-holder.granted_ms));
        }
        let lock = holder.lock;
        match holder.stage {
            // A key set tracks its removal in its own record.
            Stage::Removing(kind) if !own && !holder.is_set_member => {
                self.locks.set_stage(id, Stage::Removed(kind))
            }
            _ => self.locks.remove_holder(id),
        }
        self.settle(lock, out);
    }

    /// Sends a new grant to its requester, or releases it if the requester has stopped waiting.
    fn deliver_grant(&mut self, holder: u32, out: &mut Outputs) {
        let Holder { request, token, .. } = *self.locks.holder(holder);
        if request != NIL && self.now_ms < self.requests.get(request).timer.deadline_ms() {
            let reply = LockReply::Acquired {
                token,
                grant: GrantRef {
                    holder: Some(holder),
                    token,
                },
                queued_ms: self.requests.get(request).queued_ms,
            };
            self.reply_for(holder, reply, out);
            return;
        }
        self.reply_for(holder, LockReply::Indeterminate, out);
        if !bug::KeepsAbandonedGrants.injected() {
            self.release_abandoned(holder, out);
        }
    }

    /// Returns a request whose Grant was rejected to the head of the queue, or fails it if it
    /// cannot wait.
    fn requeue(&mut self, lock: u32, request: u32, out: &mut Outputs) {
        self.waits.cancel(&mut self.requests, request);
        let entry = self.requests.get(request);
        let timeout_ms = entry.timer.deadline_ms()
            - self.indeterminate_delay_ms(entry.try_once, entry.attempt, entry.overdue_ms);
        let reply = if entry.try_once {
            LockReply::Busy(Refusal::KeyHeld)
        } else if self.role != Role::Serving {
            LockReply::NotActive
        } else if self.now_ms >= timeout_ms {
            LockReply::TimedOut
        } else {
            let entry = self.requests.get_mut(request);
            (entry.phase, entry.parent) = (Phase::Queued, lock);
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
        let Some(lock) = self.find_committed(key_hash, key, own) else {
            self.stats.unexpected += u64::from(own);
            return false;
        };
        let proposed = own.then(|| self.take_removal(lock, kind, token)).flatten();
        let mut holder = proposed.or_else(|| self.locks.by_token(lock, token));
        if bug::ExpireWithoutToken.injected() && kind == Removal::Expire {
            holder = holder.or(self.locks.held(lock).next());
        }
        let Some(holder) = holder else { return false };
        let is_held = self.locks.holder(holder).is_held();
        if is_held {
            if proposed.is_some() {
                self.reply_for(holder, LockReply::Released, out);
            }
            self.free_lock(holder, proposed.is_some(), out);
        } else if proposed.is_some() {
            self.reply_for(holder, LockReply::NotFound, out);
            self.locks.remove_holder(holder);
            self.settle(lock, out);
        }
        is_held
    }

    /// Returns the holder of a Grant that is no longer in flight. The order of proposals does not
    /// identify it, because a later one can be dropped before an earlier one commits.
    pub(super) fn take_grant(
        &mut self,
        lock: u32,
        attempt: Option<Attempt>,
        max_holders: MaxHolders,
    ) -> Option<u32> {
        let holder = self.locks.by_owner(lock, attempt.map(|it| it.owner), |it| {
            (it.stage, it.attempt, it.max_holders) == (Stage::Granting, attempt, max_holders)
        });
        self.count_outcome(holder)
    }

    /// Returns the holder of a Release or Expire that is no longer in flight.
    pub(super) fn take_removal(&mut self, lock: u32, kind: Removal, token: u64) -> Option<u32> {
        let stages = [Stage::Removing(kind), Stage::Removed(kind)];
        let holder = self.locks.by_token(lock, token);
        self.count_outcome(holder.filter(|&id| stages.contains(&self.locks.holder(id).stage)))
    }

    fn count_outcome(&mut self, holder: Option<u32>) -> Option<u32> {
        match holder {
            Some(_) => {
                self.proposed.pop_front();
                self.stats.in_flight -= 1;
            }
            None => self.stats.unexpected += 1,
        }
        holder
    }
}
