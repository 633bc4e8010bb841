//! Gives newcomers their numbers, within their networks' shares and the room's memory.

use core::net::IpAddr;

use ticketing_protocol::extension::{RoomRefusal, RoomReply};
use ticketing_protocol::limits::{ROOM_HEARTBEAT_MS, ROOM_JOIN_HOLD_MS};

use super::update::{Draft, still_absent};
use super::{Poll, Queued, Scheduler};
use crate::bug;
use crate::rooms::limits::{BURST_MS, HELD_JOINS_MAX, QUIET_WAIT_MS};
use crate::rooms::quota::Reservation;
use crate::rooms::settings::Settings;
use crate::rooms::shares::Load;
use crate::rooms::types::{Rejection, RoomOutputs, RoomResult};

/// The grounds on which a join asks for a number.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Claim {
    /// Its network's burst or share. Beyond the burst, a quiet room holds the join.
    New,
    /// Its network's burst or a spare call, but only if the number is called at once. It uses none of the share.
    Immediate,
    /// It was held, and the room has a spare call.
    Spare,
    /// Its hold has ended without a spare call, so only its network's share is left.
    Overdue,
}

enum Outcome {
    Issued,
    Held,
    /// The room is full, but this update frees memory. The join is tried again in the next update.
    Deferred,
    Refused(RoomResult),
}

/// The state of the joins in one update.
struct Batch<'a, R, E> {
    /// `None` while the log has no space. Joins then get Busy.
    reservation: Option<&'a mut Reservation>,
    /// The numbers that a full room gives up, in their order.
    evictable: E,
    /// The requests whose replies must wait for the update to commit.
    waiting: Vec<(R, Queued)>,
    out: &'a mut RoomOutputs<R>,
}

impl<R> Scheduler<R> {
    /// Gives each join a number, holds it or refuses it, and then serves the held joins that are due. Returns the
    /// requests whose replies must wait for this update to commit.
    pub(super) fn issue(
        &mut self,
        draft: &mut Draft<'_>,
        requests: Vec<(R, Queued)>,
        reservation: Option<&mut Reservation>,
        out: &mut RoomOutputs<R>,
    ) -> Vec<(R, Queued)> {
        let (now_ms, record) = (draft.now_ms, draft.record);
        let mut batch = Batch {
            reservation,
            evictable: record.ended_sessions(now_ms).chain(record.eviction_order()),
            waiting: Vec::new(),
            out,
        };
        for (sender, request) in requests {
            let Queued::Join { address, can_wait } = request else {
                batch.waiting.push((sender, request));
                continue;
            };
            let claim = if can_wait {
                Claim::New
            } else {
                Claim::Immediate
            };
            self.join(draft, &mut batch, sender, address, claim);
        }
        while self.has_spare_call(draft)
            && let Some((sender, address)) = self.held.pop()
        {
            self.join(draft, &mut batch, sender, address, Claim::Spare);
        }
        // A room that has stopped calling will have no spare call.
        let overdue = match draft.settings().allows_calls() {
            true => self.held.take_overdue(now_ms),
            false => self.held.take_all(),
        };
        for (sender, address) in overdue {
            self.join(draft, &mut batch, sender, address, Claim::Overdue);
        }
        batch.waiting
    }

    /// When a held join next needs a decision, or `u64::MAX` if there is none.
    pub(super) fn held_due_ms(&self, settings: &Settings) -> u64 {
        let Some(deadline_ms) = self.held.deadline_ms() else {
            return u64::MAX;
        };
        let spare_ms = self.pacing.next_spare_ms();
        match self.may_give_spare_calls(spare_ms, settings) {
            true => deadline_ms.min(spare_ms),
            false => deadline_ms,
        }
    }

    /// Whether a call would be lost unless a held join gets it.
    fn has_spare_call(&self, draft: &Draft<'_>) -> bool {
        self.may_give_spare_calls(draft.now_ms, draft.settings())
            && self.pacing.spare_calls(draft.now_ms) > draft.update.joins.into()
    }

    /// Whether no visitor is waiting, and a gateway is still there to receive the call.
    fn may_give_spare_calls(&self, at_ms: u64, settings: &Settings) -> bool {
        settings.allows_calls() && self.presence.total() == 0 && self.has_gateway(at_ms)
    }

    /// A held join is decided by a timer, when its gateway may be gone.
    fn has_gateway(&self, at_ms: u64) -> bool {
        at_ms < self.gateways.served_until_ms() + 2 * ROOM_HEARTBEAT_MS
    }

    fn join(
        &mut self,
        draft: &mut Draft<'_>,
        batch: &mut Batch<'_, R, impl Iterator<Item = u64>>,
        sender: R,
        address: IpAddr,
        claim: Claim,
    ) {
        let outcome = match &mut batch.reservation {
            _ if draft.settings().closed_by.is_some() => Outcome::Refused(Ok(RoomReply::Closed)),
            None => Outcome::Refused(Err(Rejection::Busy)),
            Some(reservation) => {
                self.decide(draft, address, claim, reservation, &mut batch.evictable)
            }
        };
        match outcome {
            Outcome::Issued => {
                let poll = Poll {
                    number: draft.issued(),
                    issued_s: draft.record.clock_s(draft.now_ms),
                };
                batch.waiting.push((sender, Queued::Poll(poll)));
                self.may_call |= self.has_gateway(draft.now_ms);
            }
            Outcome::Held => self.held.push(draft.now_ms, sender, address),
            Outcome::Deferred => {
                let can_wait = claim != Claim::Immediate;
                self.queued
                    .push((sender, Queued::Join { address, can_wait }));
            }
            Outcome::Refused(reply) => batch.out.replies.push((sender, reply)),
        }
    }

    /// Issues one number, if the claim and the room's memory allow it.
    fn decide(
        &mut self,
        draft: &mut Draft<'_>,
        address: IpAddr,
        claim: Claim,
        reservation: &mut Reservation,
        evictable: impl Iterator<Item = u64>,
    ) -> Outcome {
        let (now_ms, settings, network) = (draft.now_ms, draft.settings(), address.into());
        let share_per_mille = settings.network_share_per_mille;
        let is_exempt = settings.exempts(address) && !bug::IgnoresExemption.injected();
        let load = self.load(draft);
        let is_called_at_once =
            load.is_quiet && load.present_numbers < self.pacing.calls_allowed(now_ms);
        if claim == Claim::Immediate && !is_called_at_once {
            return Outcome::Refused(Ok(RoomReply::Limited));
        }
        self.shares.observe(now_ms, load);
        if !is_exempt {
            let is_flooding = self.shares.is_flooding(now_ms, network);
            let is_allowed = match claim {
                Claim::New => self.shares.allows(now_ms, network, load, 0),
                Claim::Overdue => self.shares.allows(now_ms, network, load, share_per_mille),
                Claim::Immediate => {
                    self.shares.allows_immediate(network)
                        || self.held.len() == 0 && self.has_spare_call(draft)
                }
                Claim::Spare => true,
            };
            if !is_allowed && claim == Claim::New && load.is_quiet && self.can_hold(address) {
                return Outcome::Held;
            }
            if !is_allowed || is_flooding {
                self.refusals.add(RoomRefusal::NetworkShare, address, 1);
                return Outcome::Refused(Ok(RoomReply::Limited));
            }
        }
        if let Err(outcome) = self.reserve_memory(draft, address, reservation, evictable) {
            return outcome;
        }
        if !is_exempt {
            self.shares.charge(now_ms, network);
        }
        if !load.is_quiet {
            self.shares.issued(share_per_mille);
        } else if !is_exempt && claim == Claim::Immediate {
            self.shares.record_immediate_join(now_ms, network);
        } else if !is_exempt {
            self.shares.record_quiet_join(now_ms, network);
        }
        draft.update.joins += 1;
        Outcome::Issued
    }

    fn load(&self, draft: &Draft<'_>) -> Load {
        let present_numbers = self.presence.total() + u64::from(draft.update.joins);
        let is_quiet = draft.settings().allows_calls()
            && self
                .pacing
                .allows_within(draft.now_ms, present_numbers + 1, QUIET_WAIT_MS);
        Load {
            is_quiet,
            present_numbers,
        }
    }

    /// Whether the room has memory for another held join, and its rate could reach this one in time.
    fn can_hold(&self, address: IpAddr) -> bool {
        let reachable = self.pacing.calls_in(ROOM_JOIN_HOLD_MS + BURST_MS);
        self.held.len() < HELD_JOINS_MAX.min(self.limits.queued_requests / 4)
            && (self.held.len_of(address) as u64) < reachable
    }

    /// Makes space for one number. A full room retires the next number in `evictable`.
    fn reserve_memory(
        &mut self,
        draft: &mut Draft<'_>,
        address: IpAddr,
        reservation: &mut Reservation,
        evictable: impl Iterator<Item = u64>,
    ) -> Result<(), Outcome> {
        if reservation.try_add_number() {
            return Ok(());
        }
        let retired = &mut draft.update.retired;
        let may_evict = !draft.frees_memory && !retired.is_full();
        if may_evict && let Some(number) = still_absent(&self.presence, evictable).next() {
            retired.fill([number]);
            self.evicted += u64::from(draft.record.is_uncalled(number));
            return Ok(());
        }
        if !retired.is_empty() {
            return Err(Outcome::Deferred);
        }
        self.refusals.add(RoomRefusal::Full, address, 1);
        Err(Outcome::Refused(Ok(RoomReply::Full)))
    }
}
