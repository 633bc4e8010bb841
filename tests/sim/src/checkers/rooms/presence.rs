//! The leader calls the lowest present numbers, skips the absent ones, and calls none without a gateway.
//!
//! A request takes effect at an unknown time between its arrival and its reply, so a number may be
//! neither certainly present nor certainly absent.

use std::collections::BTreeMap;

use ticketing_core::rooms::Update;
use ticketing_core::rooms::limits::GATEWAY_SILENCE_MS;
use ticketing_protocol::extension::{RoomReply, RoomRequest};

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
    highest_called: u64,
    /// Each connection's latest series of requests that were served without a gap.
    gateways: BTreeMap<SocketId, Served>,
    last_request_us: Us,
    called_without_gateway: bool,
}

#[derive(Debug)]
struct Number {
    issued_us: Us,
    /// The latest time at which it can have been renewed.
    heard_us: Us,
    last_poll: Option<Served>,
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

    pub fn replied(&mut self, arrived: &Arrived, reply: &RoomReply, now_us: Us) {
        let Arrived { node, at_us, .. } = *arrived;
        if *reply == RoomReply::NotFound {
            return;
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
    }

    pub fn committed(&mut self, proposal: Proposal, update: &Update, now_us: Us) -> Check {
        for _ in 0..update.joins {
            self.issued += 1;
            self.uncalled.insert(
                self.issued,
                Number {
                    issued_us: now_us,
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
        for called in update.called() {
            if self
                .uncalled
                .remove(&called)
                .is_some_and(|it| self.is_absent(&it, proposal))
            {
                return Err(format!("number {called} was called although it is absent"));
            }
            if let Some((passed, _)) = self
                .uncalled
                .range(..called)
                .find(|it| self.is_present(*it.0, it.1, proposal))
            {
                return Err(format!(
                    "number {called} was called before {passed}, which is present"
                ));
            }
            self.highest_called = self.highest_called.max(called);
        }
        Ok(())
    }

    fn polled_by(&mut self, arrived: &Arrived) -> Option<&mut Number> {
        match arrived.request {
            RoomRequest::Poll { number, .. } => self.uncalled.get_mut(&number),
            _ => None,
        }
    }

    fn is_present(&self, number: u64, state: &Number, proposal: Proposal) -> bool {
        let Proposal {
            leader,
            ready_us,
            at_us,
            ..
        } = proposal;
        let is_in_grace = number > self.highest_called
            && state.issued_us <= ready_us
            && at_us < ready_us + PRESENT_US;
        is_in_grace
            || state.last_poll.is_some_and(|it| {
                it.node == leader
                    && it.from_us > ready_us
                    && it.until_us < at_us
                    && at_us < it.from_us + PRESENT_US
            })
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
            .max(proposal.stalled_until_us)
            < since_us
            && self.gateways.values().any(was_connected)
    }
}
