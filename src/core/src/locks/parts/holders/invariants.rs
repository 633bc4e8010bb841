//! One check for each invariant of [`Holders`], and the views that those of the table need.

use super::{Holder, Holders, Lock, Stage, Target};
use crate::locks::types::{HolderId, LockId};

impl Holders {
    pub fn check_invariants(&self) {
        assert!(self.keys_obey_the_holder_rule());
        assert!(self.totals_match_the_applied_holders());
        assert!(self.totals_match_the_active_holders());
        assert!(self.timers_match_the_leases());
        assert!(self.quotas_count_the_active_holders());
    }

    /// The holders in all stages.
    pub fn all(&self) -> impl Iterator<Item = (HolderId, &Holder)> {
        // `take` skips the vacant entries at the end of the slab.
        let holders = self.holders.iter().take(self.holders.len());
        holders.map(|(id, holder)| (HolderId(id as u32), holder))
    }

    /// The locks without a holder in any stage.
    pub fn unused_locks(&self) -> impl Iterator<Item = LockId> {
        self.all_locks()
            .filter_map(|(id, lock)| lock.holders.is_empty().then_some(id))
    }

    fn keys_obey_the_holder_rule(&self) -> bool {
        self.all_locks().all(|(lock, _)| {
            let count = self.held(lock).count();
            count < 2
                || self
                    .held(lock)
                    .all(|id| self.get(id).grant.max_holders.allows(count))
        })
    }

    fn totals_match_the_applied_holders(&self) -> bool {
        let (mut held, mut owned, mut shared, mut state_sum) = (0, 0, 0, 0_u128);
        for (lock, Holder { grant, .. }) in self.of_keys().filter(|(_, holder)| holder.is_held()) {
            held += 1;
            owned += u64::from(grant.attempt.is_some());
            shared += u64::from(!grant.max_holders.is_exclusive());
            state_sum = state_sum.wrapping_add(grant.hash(self.key(lock)));
        }
        let totals = &self.totals;
        (held, owned, shared, state_sum)
            == (totals.held, totals.owned, totals.shared, totals.state_sum)
    }

    fn totals_match_the_active_holders(&self) -> bool {
        let counts = || {
            self.all_locks()
                .map(|(_, lock)| lock.active_holders as usize)
        };
        counts().sum::<usize>() == self.active().count()
            && counts().map(|count| count.saturating_sub(1)).sum::<usize>()
                == self.totals.co_holders
    }

    fn timers_match_the_leases(&self) -> bool {
        let mut armed = 0;
        let is_match = self.all().all(|(_, holder)| {
            let timer = &holder.lease_timer;
            armed += usize::from(timer.is_armed());
            match (holder.stage, holder.target) {
                (Stage::Held, Target::Key(_) | Target::Set(_)) => {
                    timer.is_armed() && timer.deadline_ms() == holder.lease_end_ms()
                }
                _ => !timer.is_armed(),
            }
        });
        is_match && armed == self.leases.armed()
    }

    fn quotas_count_the_active_holders(&self) -> bool {
        let named = || {
            self.active()
                .map(|holder| holder.grant.credential)
                .filter(|&id| id != 0)
        };
        let holders_of = |credential| named().filter(|&id| id == credential).count() as u64;
        self.quotas.counts().map(|(_, count)| count).sum::<u64>() == named().count() as u64
            && self
                .quotas
                .counts()
                .all(|(credential, count)| holders_of(credential) == count)
    }

    fn all_locks(&self) -> impl Iterator<Item = (LockId, &Lock)> {
        let locks = self.locks.iter().take(self.locks.len());
        locks.map(|(id, lock)| (LockId(id as u32), lock))
    }

    /// Omits the holders of whole key sets.
    fn of_keys(&self) -> impl Iterator<Item = (LockId, &Holder)> {
        self.all()
            .filter_map(|(_, holder)| Some((holder.target.lock()?, holder)))
    }

    fn active(&self) -> impl Iterator<Item = &Holder> {
        self.of_keys()
            .map(|(_, holder)| holder)
            .filter(|holder| holder.is_active())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::parts::holders::Grant;
    use crate::locks::types::MaxHolders;

    #[test]
    fn each_invariant_can_fail() {
        let violates = |invariant, corrupt: fn(&mut Holders)| {
            let mut holders = Holders::new(2, 0);
            let target = Target::Key(holders.insert_lock(0, b"a"));
            for token in 1..=2 {
                let grant = Grant {
                    token,
                    credential: 7,
                    max_holders: MaxHolders::SHARED,
                    ..Grant::default()
                };
                holders.grant(0, target, None, &grant);
            }
            crate::locks::assert_violates(holders, Holders::check_invariants, invariant, corrupt);
        };
        violates("keys_obey_the_holder_rule", |all| {
            all.holders[1].grant.max_holders = MaxHolders::EXCLUSIVE
        });
        violates("totals_match_the_applied_holders", |all| {
            all.holders[1].grant.token = 3
        });
        violates("totals_match_the_active_holders", |all| {
            all.totals.co_holders = 0
        });
        violates("timers_match_the_leases", |all| {
            all.leases.cancel(&mut all.holders, 1)
        });
        violates("timers_match_the_leases", |all| {
            all.holders[1].granted_ms = 1
        });
        violates("quotas_count_the_active_holders", |all| {
            all.quotas.add(7, -1)
        });
    }
}
