//! One check for each invariant of [`PendingRequests`].

use super::{Pending, PendingRequests};
use crate::locks::rules::deadlines::Phase;
use crate::locks::types::PendingId;

impl PendingRequests {
    pub fn check_invariants(&self) {
        assert!(self.timers_match_the_phases());
        assert!(self.waiters_are_indexed_by_origin());
        assert!(self.only_waiters_are_watched());
        assert!(self.owners_have_one_waiter_per_lock());
    }

    fn timers_match_the_phases(&self) -> bool {
        let mut armed = 0;
        let is_match = self.all().all(
            |(
                _,
                Pending {
                    requester,
                    phase,
                    timer,
                    ..
                },
            )| {
                armed += usize::from(timer.is_armed());
                match requester.origin.reservation() {
                    Some(_) => !timer.is_armed(),
                    None => {
                        timer.is_armed()
                            && timer.deadline_ms() == requester.deadlines.timeout_ms(*phase)
                    }
                }
            },
        );
        is_match && armed == self.timers.armed()
    }

    fn waiters_are_indexed_by_origin(&self) -> bool {
        let waiters = || {
            self.all()
                .filter(|(_, request)| request.phase == Phase::Waiting)
        };
        waiters().count() == self.by_origin.len()
            && waiters()
                .all(|(id, waiter)| self.waiter_by_origin(waiter.requester.origin) == Some(id))
    }

    fn only_waiters_are_watched(&self) -> bool {
        self.watchers
            .origins()
            .all(|origin| self.waiter_by_origin(origin).is_some())
    }

    fn owners_have_one_waiter_per_lock(&self) -> bool {
        let owned = || {
            self.all()
                .filter_map(|(id, request)| Some((id, request.lock_and_owner()?)))
        };
        owned().count() == self.by_owner.len()
            && owned().all(|(id, (lock, owner))| self.waiter_by_owner(lock, owner) == Some(id))
    }

    fn all(&self) -> impl Iterator<Item = (PendingId, &Pending)> {
        // `take` skips the vacant entries at the end of the slab.
        let requests = self.requests.iter().take(self.requests.len());
        requests.map(|(id, request)| (PendingId(id as u32), request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::parts::requests::{Parent, Requester};
    use crate::locks::types::{Attempt, Claim, ClientId, ConnectionId, LockId, Owner};

    fn wait(requests: &mut PendingRequests, request_id: u64) {
        let owner = Owner {
            client: ClientId([1; 16]),
            acquire_id: 1,
        };
        let attempt = Some(Attempt::new(owner, std::num::NonZeroU32::MIN, None));
        let requester = Requester {
            origin: ConnectionId::default().origin(0, request_id),
            claim: Claim {
                attempt,
                ..Claim::default()
            },
            deadlines: Default::default(),
        };
        requests.insert(&requester, Phase::Waiting, Parent::Queue(LockId(0)));
    }

    #[test]
    fn each_invariant_can_fail() {
        let violates = |invariant, corrupt: fn(&mut PendingRequests)| {
            let mut requests = PendingRequests::new(2, 0, 0);
            wait(&mut requests, 1);
            requests.watch(0, PendingId(0));
            crate::locks::assert_violates(
                requests,
                PendingRequests::check_invariants,
                invariant,
                corrupt,
            );
        };
        violates("timers_match_the_phases", |requests| {
            _ = requests.pop_overdue()
        });
        violates("waiters_are_indexed_by_origin", |requests| {
            requests.requests[0].phase = Phase::Releasing
        });
        violates("only_waiters_are_watched", |requests| {
            requests
                .watchers
                .insert(0, ConnectionId::default().origin(0, 2));
        });
        violates("owners_have_one_waiter_per_lock", |requests| {
            wait(requests, 2)
        });
    }
}
