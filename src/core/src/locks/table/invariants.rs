//! The invariants across parts. They hold between calls, like those of each part.
//!
//! - A pending request and its [`Parent`] refer to each other. [`LockTable::unlink`] removes both references.
//! - A queue is deleted with its lock.
//! - Every lock is *settled* or in the backlog: it has a holder, and its first waiter is blocked.
//! - A single key's holder has a command in flight exactly in the stages `Granting`, `Removing` and `Removed`.
//! - So does a key set, until this shard has applied the command. It then waits for the other shards' reports.
//! - A resume never waits ahead of the sequence number with which its owner last joined the tail, except for a
//!   regrant.
//! - A call that takes [`Outputs`] and changes the table leaves the mailbox empty.

use super::LockTable;
use crate::bug;
use crate::locks::limits::REGRANT_WINDOWS_MIN;
use crate::locks::parts::holders::{Stage, Target};
use crate::locks::parts::in_flight::Completion;
use crate::locks::parts::requests::Parent;
use crate::locks::parts::sets::SetStage;
use crate::locks::rules::deadlines::Phase;
use crate::locks::types::{FRONT, LockId, Outputs, PendingId};

/// These injected bugs must get as far as the simulator's checkers, to prove that those can fail.
const BUGS_FOR_CHECKERS: [bug::Bug; 4] = [
    bug::KeepsWatchers,
    bug::ReleasesPartOfSet,
    bug::ReservesOutOfOrder,
    bug::StallsAfterHeadLeaves,
];

impl LockTable {
    /// Ends each public method that changes a record.
    #[inline(always)]
    pub(super) fn end_call(&self) {
        if self.checks_invariants() {
            self.check_invariants();
        }
    }

    /// Like [`LockTable::end_call`], for a method that could move the mailbox to its outputs.
    #[inline(always)]
    pub(super) fn end_call_with(&self, _: &Outputs) {
        if self.checks_invariants() {
            assert!(self.mailbox.is_empty());
            self.check_invariants();
        }
    }

    /// Cargo gives the simulator and the debug server the same features, so a feature cannot tell them apart.
    #[inline(always)]
    fn checks_invariants(&self) -> bool {
        cfg!(debug_assertions)
            && self.limits.checks_invariants
            && !BUGS_FOR_CHECKERS.into_iter().any(bug::Bug::injected)
    }

    fn check_invariants(&self) {
        self.holders.check_invariants();
        self.requests.check_invariants();
        self.queues.check_invariants();
        self.in_flight.check_invariants();
        self.sets.check_invariants();
        self.mailbox.check_invariants();
        let holders_max = self.holders.totals().holder_bound as usize;
        self.regrants
            .check_invariants(REGRANT_WINDOWS_MIN + holders_max);
        self.dismissals.check_invariants(self.limits.dismissals);

        assert!(self.requests_and_parents_refer_to_each_other());
        assert!(self.queues_belong_to_locks());
        assert!(self.locks_are_settled_or_in_the_backlog());
        assert!(self.key_commands_match_the_stages());
        assert!(self.set_commands_match_the_stages());
        assert!(self.resumes_keep_to_their_turn());
    }

    /// A request has only one parent, so if the references are right and as many as the requests, each has one.
    fn requests_and_parents_refer_to_each_other(&self) -> bool {
        let mut references = 0;
        let mut refers = |parent, id: PendingId, is_phase: fn(Phase) -> bool| {
            references += 1;
            self.requests
                .lookup(id)
                .is_some_and(|request| request.parent == parent && is_phase(request.phase))
        };
        let is_waiting = |phase| phase == Phase::Waiting;
        let is_granting = |phase| matches!(phase, Phase::Granting { .. });
        let stage = |holder| self.holders.lookup(holder).map(|holder| holder.stage);
        self.all_waiters()
            .all(|(lock, id)| refers(Parent::Queue(lock), id, is_waiting))
            && self
                .in_flight
                .requesters()
                .all(|(holder, id)| match stage(holder) {
                    Some(Stage::Granting) => refers(Parent::Holder(holder), id, is_granting),
                    Some(Stage::Removing(_) | Stage::Removed(_)) => {
                        refers(Parent::Holder(holder), id, |phase| {
                            phase == Phase::Releasing
                        })
                    }
                    _ => false,
                })
            && self.in_flight.duplicates().all(|(holder, id)| {
                matches!(stage(holder), Some(Stage::Removing(_) | Stage::Removed(_)))
                    && refers(Parent::Holder(holder), id, |phase| {
                        phase == Phase::Duplicate
                    })
            })
            && self
                .sets
                .acquires()
                .all(|(set, acquire)| match (acquire.request, acquire.stage) {
                    (None, _) => true,
                    (Some(id), SetStage::Reserving) => refers(Parent::Set(set), id, is_waiting),
                    (Some(id), _) => refers(Parent::Set(set), id, is_granting),
                })
            && self.sets.checks().all(|(set, check)| {
                refers(Parent::Set(set), check.request, |phase| {
                    phase == Phase::Checking
                })
            })
            && references == self.requests.len()
    }

    fn queues_belong_to_locks(&self) -> bool {
        self.queues.locks().all(|lock| self.holders.has_lock(lock))
    }

    fn locks_are_settled_or_in_the_backlog(&self) -> bool {
        let grantable = self
            .queues
            .locks()
            .filter(|&lock| self.next_waiter(lock).is_some());
        let mut unsettled = self.holders.unused_locks().chain(grantable);
        unsettled.all(|lock| self.queues.is_in_backlog(lock))
    }

    fn key_commands_match_the_stages(&self) -> bool {
        let holders = self.holders.all().map(|(_, holder)| holder);
        let proposed = holders.filter(|holder| {
            matches!(holder.target, Target::Key(_)) && holder.stage != Stage::Held
        });
        proposed.count() == self.in_flight.commands() - self.in_flight.set_commands()
    }

    fn set_commands_match_the_stages(&self) -> bool {
        let holders = self.holders.all().map(|(_, holder)| holder);
        let removals =
            holders.filter(|holder| matches!(holder.target, Target::Set(_)) && !holder.is_active());
        let grants = self
            .sets
            .acquires()
            .filter(|(_, set)| set.stage != SetStage::Reserving);
        let is_applied_here = |completion| match completion {
            Completion::Grant(set) => self
                .sets
                .get(set)
                .is_some_and(|set| set.stage == SetStage::Applying),
            Completion::Removal { holder, .. } => self
                .holders
                .lookup(holder)
                .is_some_and(|holder| matches!(holder.stage, Stage::Removed(_))),
        };
        self.in_flight.completions().all(is_applied_here)
            && removals.count() + grants.count()
                == self.in_flight.set_commands() + self.in_flight.completions().count()
    }

    fn resumes_keep_to_their_turn(&self) -> bool {
        self.all_waiters().all(|(lock, waiter)| {
            let requester = &self.requests.get(waiter).requester;
            // A key set keeps its turn only at its first key.
            let attempt = requester
                .claim
                .attempt
                .filter(|_| requester.origin.key_index() == 0);
            let resume = attempt.filter(|attempt| attempt.is_resume() || attempt.is_named());
            let joined = resume.and_then(|resume| {
                self.regrants
                    .joined(self.holders.key_hash(lock), resume.owner)
            });
            let sequence = self.queues.sequence(waiter);
            sequence == FRONT || joined.is_none_or(|joined| joined <= sequence)
        })
    }

    fn all_waiters(&self) -> impl Iterator<Item = (LockId, PendingId)> {
        let locks = self.queues.locks();
        locks.flat_map(|lock| self.queues.iter(lock).map(move |waiter| (lock, waiter)))
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;
    use crate::locks::parts::holders::Removal;
    use crate::locks::rules::resume::Turn;
    use crate::locks::*;

    const LOCK: LockId = LockId(0);
    const HOLDER: HolderId = HolderId(0);
    const WAITER: PendingId = PendingId(0);
    const RESUME: Attempt = Attempt {
        owner: Owner {
            client: ClientId([1; 16]),
            acquire_id: 1,
        },
        number: NonZeroU32::new(2).unwrap(),
        sender: 0,
    };

    /// One key with a holder and a waiter.
    fn table() -> LockTable {
        let limits = TableLimits {
            locks_total: 8,
            waiters_total: 8,
            checks_invariants: true,
            ..TableLimits::default()
        };
        let (mut table, mut out) = (LockTable::new(limits, 0), Outputs::default());
        table.set_ready(0);
        let grant = Command::Grant {
            key: b"a",
            lease_ms: 9_000,
            attempt: None,
            credential: 0,
            max_holders: MaxHolders::EXCLUSIVE,
        };
        table.apply(0, 1, 0, grant, Proposer::Foreign, &mut out);
        let waiter = Waiter::Owned {
            attempt: RESUME,
            wait_ms: 9_000,
            sequence: None,
        };
        let acquire = Operation::Acquire { waiter, lease_s: 9 };
        let origin = ConnectionId::default().origin(0, 1);
        table.execute(0, &Request::new(origin, 0, 0, b"a", acquire), &mut out);
        table
    }

    #[track_caller]
    fn violates(invariant: &str, corrupt: fn(&mut LockTable)) {
        assert_violates(
            table(),
            |table| table.end_call_with(&Outputs::default()),
            invariant,
            corrupt,
        );
    }

    #[test]
    fn each_invariant_can_fail() {
        let references = "requests_and_parents_refer_to_each_other";
        violates(references, |table| table.queues.remove(LOCK, WAITER));
        violates(references, |table| _ = table.requests.remove(WAITER));
        violates(references, |table| {
            table.in_flight.set_requester(HOLDER, WAITER)
        });
        violates("queues_belong_to_locks", |table| {
            table.unlink(WAITER);
            table.holders.revoke(HOLDER, None);
            table.holders.remove_lock_if_unused(LOCK);
        });
        let settled = "locks_are_settled_or_in_the_backlog";
        violates(settled, |table| _ = table.holders.insert_lock(1, b"b"));
        violates(settled, |table| {
            table.holders.begin_removal(HOLDER, Removal::Release)
        });
        violates("key_commands_match_the_stages", |table| {
            table.in_flight.begin(Some(LOCK))
        });
        violates("set_commands_match_the_stages", |table| {
            table.in_flight.begin(None)
        });
        violates("resumes_keep_to_their_turn", |table| {
            table.regrants.count_grant(0, RESUME, 0);
            let tail = || table.queues.issue(None);
            table
                .regrants
                .allowed_sequence(0, 0, RESUME, Turn::default(), true, tail);
        });
        violates("is_empty", |table| {
            table
                .mailbox
                .send(1, SetMessage::Locate(table.reservation(SetId(1), 1)))
        });
    }

    #[test]
    #[should_panic(expected = "timers_match_the_leases")]
    fn a_call_checks_the_parts() {
        let mut table = table();
        table.holders.advance_to(10_000);
        table.holders.pop_expired();
        table.advance(0, &mut Outputs::default());
    }

    #[test]
    fn a_server_does_not_pay_for_the_checks() {
        assert!(!LockTable::new(TableLimits::default(), 0).checks_invariants());
    }
}
