//! The leader calls the present numbers with the lowest places, skips the absent ones, and calls none without a gateway.
//! The log soon has each change of presence. A full room gives up only absent numbers, in their order.
//!
//! A request takes effect at an unknown time between its arrival and its reply, so a number may be
//! neither certainly present nor certainly absent.

use std::collections::BTreeMap;

use ticketing_core::rooms::NumberState::{self, Abandoned, Absent, Present};
use ticketing_core::rooms::Update;
use ticketing_core::rooms::limits::GATEWAY_SILENCE_MS;
use ticketing_protocol::extension::{RoomReply, RoomRequest};

use super::draw::Draw;
use super::{Arrived, Proposal};
use crate::checkers::Check;
use crate::host::SocketId;
use crate::plan::{MS, ROOM_PRESENCE_MS, SECOND};
use crate::world::events::Us;

/// Less 1% for drift and rounding.
const PRESENT_US: Us = ROOM_PRESENCE_MS * 990;
/// The longest gap between the requests of a gateway that is certainly connected.
const GAP_US: Us = SECOND;
/// Includes the time to notice an outage that had just ended, and the grace after it.
const ABSENT_US: Us = (GATEWAY_SILENCE_MS + ROOM_PRESENCE_MS) * MS + 3 * GAP_US;

#[derive(Debug, Default)]
pub struct Presence {
    uncalled: BTreeMap<u64, Number>,
    issued: u64,
    /// Each connection's latest series of requests that were served without a gap.
    gateways: BTreeMap<SocketId, Served>,
    last_request_us: Us,
    called_without_gateway: bool,
    /// The end of the last suspension, which may count as an outage.
    suspended_until_us: Us,
}

#[derive(Debug)]
struct Number {
    logged: Logged,
    /// Since when the leader has certainly known that `logged` is out of date.
    outdated_us: Option<Us>,
    /// The latest time at which it can have been renewed.
    heard_us: Us,
    last_poll: Option<Served>,
}

#[derive(Clone, Copy, Debug)]
struct Logged {
    state: NumberState,
    proposal: Proposal,
    committed_us: Us,
}

#[derive(Clone, Copy, Debug)]
struct Served {
    node: usize,
    from_us: Us,
    until_us: Us,
}

impl Presence {
    pub fn new(now_us: Us) -> Self {
        Self {
            last_request_us: now_us,
            ..Self::default()
        }
    }

    pub fn arrived(&mut self, arrived: &Arrived) {
        (self.last_request_us, self.called_without_gateway) = (arrived.at_us, false);
        if let Some(number) = self.polled_by(arrived) {
            number.heard_us = arrived.at_us;
        }
    }

    pub fn replied(&mut self, arrived: &Arrived, reply: &RoomReply, now_us: Us) -> Check {
        let Arrived { node, at_us, .. } = *arrived;
        if *reply == RoomReply::NotFound {
            return Ok(());
        }
        let was_evictable = |it: &Number| {
            it.stays_absent() && it.logged.proposal.leader == node && it.logged.committed_us < at_us
        };
        if *reply == RoomReply::Full && self.uncalled.values().any(was_evictable) {
            return Err("an absent number kept a newcomer out".to_owned());
        }
        if let Some(number) = self.polled_by(arrived) {
            number.last_poll = Some(Served {
                node,
                from_us: at_us,
                until_us: now_us,
            });
        }
        let series = self
            .gateways
            .get(&arrived.socket)
            .filter(|it| now_us <= it.until_us + GAP_US);
        let from_us = series.map_or(now_us, |it| it.from_us);
        self.gateways.insert(
            arrived.socket,
            Served {
                node,
                from_us,
                until_us: at_us,
            },
        );
        Ok(())
    }

    pub fn committed(
        &mut self,
        proposal: Proposal,
        update: &Update,
        draw: &Draw,
        now_us: Us,
    ) -> Check {
        let logged = |state| Logged {
            state,
            proposal,
            committed_us: now_us,
        };
        if let Some(settings) = &update.settings {
            self.suspended_until_us = match settings.suspension {
                Some(_) => Us::MAX,
                None => self.suspended_until_us.min(now_us),
            };
        }
        self.check_departures(proposal, update)?;
        for (list, state) in [
            (&update.returned, Present),
            (&update.absent, Absent),
            (&update.abandoned, Abandoned),
        ] {
            for number in list.numbers() {
                let it = self.uncalled.get_mut(&number);
                let it = it.ok_or_else(|| {
                    format!("number {number} became {state:?}, but was not waiting")
                })?;
                (it.logged, it.outdated_us) = (logged(state), None);
            }
        }
        for _ in 0..update.joins {
            self.issued += 1;
            self.uncalled.insert(
                self.issued,
                Number {
                    logged: logged(Present),
                    outdated_us: None,
                    heard_us: now_us,
                    last_poll: None,
                },
            );
        }
        // One request may cause calls after the command that was in flight when it arrived.
        let is_unprompted =
            proposal.at_us > self.last_request_us.max(proposal.stalled_until_us) + GAP_US;
        if !update.calls.is_empty()
            && is_unprompted
            && std::mem::replace(&mut self.called_without_gateway, true)
        {
            return Err(format!(
                "{:?} were called while no gateway was connected",
                update.calls
            ));
        }
        for called in update.calls.numbers() {
            if self
                .uncalled
                .remove(&called)
                .is_some_and(|it| it.stays_absent() || self.is_absent(&it, proposal))
            {
                return Err(format!("number {called} was called although it is absent"));
            }
            if let Some((skipped, _)) = self
                .uncalled
                .iter()
                .filter(|(_, state)| state.is_present(proposal))
                .find(|(number, _)| draw.place_of(**number) < draw.place_of(called))
            {
                return Err(format!(
                    "number {called} was called before {skipped}, which is present"
                ));
            }
        }
        // Only these show that the log has space.
        match update.joins > 0 || !update.calls.is_empty() {
            true => self.check_lag(proposal),
            false => Ok(()),
        }
    }

    /// Checks the numbers that become absent or are retired, and removes the latter.
    fn check_departures(&mut self, proposal: Proposal, update: &Update) -> Check {
        let lists = [&update.absent, &update.abandoned, &update.retired];
        for number in lists.iter().flat_map(|it| it.numbers()) {
            if self
                .uncalled
                .get(&number)
                .is_some_and(|it| it.is_present(proposal))
            {
                return Err(format!(
                    "number {number} is present, which {update:?} contradicts"
                ));
            }
        }
        for number in update.retired.numbers() {
            let is_abandoned = |it: &Number| it.logged.state == Abandoned && it.stays_absent();
            match self.uncalled.remove(&number).map(|it| it.logged.state) {
                None | Some(Abandoned) => {}
                Some(Absent) if !self.uncalled.values().any(is_abandoned) => {}
                Some(state) => {
                    return Err(format!(
                        "number {number} was given up too early, as {state:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn check_lag(&mut self, proposal: Proposal) -> Check {
        let is_outdated = |it: &Number| match it.logged.state {
            Present => self.is_absent(it, proposal),
            _ => it.is_present(proposal),
        };
        let outdated = Vec::from_iter(self.uncalled.values().map(is_outdated));
        for ((number, it), is_outdated) in self.uncalled.iter_mut().zip(outdated) {
            let since_us = it
                .outdated_us
                .filter(|&it| it > proposal.ready_us)
                .unwrap_or(proposal.at_us);
            it.outdated_us = is_outdated.then_some(since_us);
            if is_outdated && since_us + GAP_US < proposal.at_us {
                return Err(format!(
                    "the log still has number {number} as {:?}",
                    it.logged.state
                ));
            }
        }
        Ok(())
    }

    fn polled_by(&mut self, arrived: &Arrived) -> Option<&mut Number> {
        match arrived.request {
            RoomRequest::Poll { number, .. } => self.uncalled.get_mut(&number),
            _ => None,
        }
    }

    fn is_absent(&self, state: &Number, proposal: Proposal) -> bool {
        let since_us = proposal.at_us.saturating_sub(ABSENT_US);
        let was_connected = |it: &Served| {
            it.node == proposal.leader
                && it.from_us < since_us
                && proposal.at_us < it.until_us + GAP_US
        };
        state
            .heard_us
            .max(proposal.ready_us)
            .max(self.suspended_until_us)
            .max(proposal.stalled_until_us)
            < since_us
            && self.gateways.values().any(was_connected)
    }
}

impl Number {
    /// Whether it is absent in the log, and has certainly not polled since.
    fn stays_absent(&self) -> bool {
        let Logged {
            state, proposal, ..
        } = self.logged;
        state != Present
            && self.heard_us.max(proposal.stalled_until_us) + GAP_US / 4 < proposal.at_us
    }

    fn is_present(&self, proposal: Proposal) -> bool {
        let Proposal {
            leader,
            ready_us,
            at_us,
            ..
        } = proposal;
        let is_in_grace = self.logged.state == Present
            && self.logged.proposal.ready_us < ready_us
            && at_us < ready_us + PRESENT_US;
        is_in_grace
            || self.last_poll.is_some_and(|it| {
                it.node == leader
                    && it.from_us > ready_us
                    && it.until_us < at_us
                    && at_us < it.from_us + PRESENT_US
            })
    }
}
