//! Acquiring key sets.

use crate::locks::command::Command;
use crate::locks::keyset::KeySet;
use crate::locks::limits::{LEASE_S_MAX, LEASE_S_MIN};
use crate::locks::parts::{Asked, Part};
use crate::locks::table::{LockTable, Role};
use crate::locks::types::{Answer, GrantRef, Origin, Outputs};

use super::{SetRequest, State, What};

impl LockTable {
    /// Handles an acquire of all of `keys`. This table must own the first key.
    ///
    /// # Panics
    /// If the lease is out of range. The caller validates requests.
    #[expect(
        clippy::too_many_arguments,
        reason = "avoids copying the request into a struct"
    )]
    pub fn acquire_set(
        &mut self,
        now_ms: u64,
        origin: Origin,
        arrived_ms: u64,
        keys: KeySet<'_>,
        wait_s: u8,
        lease_s: u8,
        out: &mut Outputs,
    ) {
        assert!(
            (LEASE_S_MIN..=LEASE_S_MAX).contains(&lease_s),
            "acquire_set: lease out of bounds"
        );
        let now_ms = self.observe(now_ms);
        if self.role != Role::Serving {
            return self.answer(origin, Answer::NotActive, out);
        }
        let once = wait_s == 0;
        let deadlines = self.acquire_deadlines(arrived_ms.min(now_ms), wait_s);
        if now_ms >= deadlines.give_up_ms {
            let answer = if once { Answer::Busy } else { Answer::TimedOut };
            return self.answer(origin, answer, out);
        }
        let bytes = self.set_requests.key_bytes() + keys.as_bytes().len();
        if self.set_requests.len() >= self.limits.waiters_total
            || bytes > self.limits.set_bytes_total
        {
            return self.answer(origin, Answer::Busy, out);
        }
        let number = self.set_requests.insert(SetRequest {
            origin: Some(origin),
            state: State::Reserving { asked: 0 },
            deadline_ms: deadlines.give_up_ms,
            unknown_ms: deadlines.unknown_ms,
            once,
            lease_s,
            keys: keys.as_bytes().into(),
        });
        self.ask_for_rest(number, out);
        self.run_parts(out);
    }

    pub(in crate::locks) fn part_reserved(&mut self, number: u32, out: &mut Outputs) {
        self.ask_for_rest(number, out);
    }

    /// Reserves the remaining keys one at a time, then proposes the GrantSet. Reserving in
    /// ascending key order prevents deadlock between sets.
    fn ask_for_rest(&mut self, number: u32, out: &mut Outputs) {
        let Some(request) = self.set_requests.requests.get_mut(&number) else {
            return;
        };
        let State::Reserving { mut asked } = request.state else {
            return;
        };
        let once = request.once;
        // Move the keys out temporarily, so that `self` can be borrowed mutably.
        let encoded = std::mem::take(&mut request.keys);
        let keys = KeySet::known(&encoded);
        let mut last = Asked::Kept;
        let mut rest = self.in_order(number, keys).skip(asked);
        while last == Asked::Kept
            && let Some((part, key)) = rest.next()
        {
            asked += 1;
            let (place, owner) = (self.place(number, part), self.owners.owner(key));
            last = if owner == self.owners.shard {
                self.ask_for(place, key, once)
            } else {
                let key = key.into();
                self.send_part(owner, Part::Reserve { place, key, once });
                Asked::InLine
            };
        }
        drop(rest);
        if let Some(request) = self.set_requests.requests.get_mut(&number) {
            request.keys = encoded;
            request.state = State::Reserving { asked };
        }
        match last {
            Asked::Kept => self.propose_set(number, out),
            Asked::InLine => {}
            Asked::Refused => self.end_set_request(number, Answer::Busy, out),
        }
    }

    /// The keys with their indexes, in reservation order.
    #[cfg(not(feature = "bugs"))]
    fn in_order<'a>(
        &self,
        _: u32,
        keys: KeySet<'a>,
    ) -> impl Iterator<Item = (usize, &'a [u8])> + use<'a> {
        keys.iter().enumerate()
    }

    #[cfg(feature = "bugs")]
    fn in_order<'a>(
        &self,
        number: u32,
        keys: KeySet<'a>,
    ) -> impl Iterator<Item = (usize, &'a [u8])> + use<'a> {
        let mut order: Vec<(usize, &'a [u8])> = keys.iter().enumerate().collect();
        let bug = crate::locks::TableBug::ReservesOutOfOrder;
        if self.bug == Some(bug) && !number.is_multiple_of(2) {
            order.reverse();
        }
        order.into_iter()
    }

    /// Proposes the GrantSet once all keys are reserved.
    fn propose_set(&mut self, number: u32, out: &mut Outputs) {
        let now_ms = self.now_ms;
        let Some(request) = self.set_requests.requests.get_mut(&number) else {
            return;
        };
        if now_ms >= request.deadline_ms {
            // The deadline has passed; the timer will fail the request.
            return;
        }
        request.state = State::Granting;
        let times = &mut self.set_requests.times;
        times.remove(&(request.deadline_ms, number));
        request.deadline_ms = request.unknown_ms;
        times.insert((request.deadline_ms, number));
        self.stats.in_flight += 1;
        let (keys, lease_ms) = (request.keys(), u32::from(request.lease_s) * 1_000);
        out.proposals.push(Command::GrantSet { keys, lease_ms });
    }

    pub(in crate::locks) fn part_refused(
        &mut self,
        number: u32,
        answer: Answer,
        out: &mut Outputs,
    ) {
        let request = self.set_requests.requests.get(&number);
        if request.is_some_and(|r| matches!(r.state, State::Reserving { .. })) {
            self.end_set_request(number, answer, out);
        }
    }

    /// Records that this table has applied its own GrantSet. `all` is whether every local key was
    /// granted.
    pub(in crate::locks) fn set_granted(
        &mut self,
        index: u64,
        keys: KeySet<'_>,
        all: bool,
        out: &mut Outputs,
    ) {
        let Some(number) = self.granting(keys) else {
            self.stats.unexpected += 1;
            return;
        };
        self.stats.in_flight -= 1;
        if let Some(request) = self.set_requests.requests.get_mut(&number) {
            request.state = State::Applying;
        }
        self.applied_here(index, keys, What::Granted(number), all, out);
    }

    /// Finds the request whose GrantSet for `keys` is in flight, through its reservation of the
    /// first key.
    fn granting(&self, keys: KeySet<'_>) -> Option<u32> {
        let hash = self.owners.hash_if_owned(keys.first())?;
        let place = self.kept_for(self.locks.find(hash, keys.first())?)?;
        let request = self.set_requests.requests.get(&place.set)?;
        let is_its = place.home == self.owners.shard
            && request.state == State::Granting
            && *request.keys == *keys.as_bytes();
        is_its.then_some(place.set)
    }

    /// Replies once every shard has applied the GrantSet. Releases the set if the requester is gone
    /// or a key was not granted.
    pub(super) fn hand_out_set(&mut self, number: u32, token: u64, all: bool, out: &mut Outputs) {
        let Some(request) = self.set_requests.requests.get(&number) else {
            return;
        };
        let in_time = self.now_ms < request.deadline_ms;
        let is_wanted = request.origin.is_some() && in_time && all;
        let answer = if is_wanted {
            let grant = GrantRef::of_set(token);
            Answer::Acquired { token, grant }
        } else if all {
            Answer::Indeterminate
        } else if request.once {
            Answer::Busy
        } else {
            // A key was already held, which should not happen. NotActive lets the client retry.
            Answer::NotActive
        };
        self.end_set_request(number, answer, out);
        if !is_wanted {
            self.give_back(token, out);
        }
    }

    /// Releases a key set that no client received.
    fn give_back(&mut self, token: u64, out: &mut Outputs) {
        self.stats.ghosts += 1;
        #[cfg(feature = "bugs")]
        if self.bug == Some(crate::locks::TableBug::KeepsGhosts) {
            return;
        }
        if self.role == Role::Following {
            return self.orphan_set(token, out);
        }
        self.propose_set_release(token, None, out);
    }

    /// Releases a key set whose reply could not be written to the socket.
    pub(in crate::locks) fn undelivered_set(&mut self, token: u64, out: &mut Outputs) {
        if self.sets.is_untouched(token) {
            self.give_back(token, out);
            self.run_parts(out);
        }
    }

    /// Fails the request whose GrantSet was dropped, with the given reply.
    pub(in crate::locks) fn dropped_grant_set(
        &mut self,
        keys: KeySet<'_>,
        answer: Answer,
        out: &mut Outputs,
    ) {
        let Some(number) = self.granting(keys) else {
            self.stats.unexpected += 1;
            return;
        };
        self.stats.in_flight -= 1;
        self.end_set_request(number, answer, out);
    }
}
