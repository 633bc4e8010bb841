//! Calls never exceed the rate. Unused rate accumulates for 2 s and one visitor, and a new leader
//! starts without any. A suspension keeps at most one call.

use ticketing_core::rooms::Update;

use super::Proposal;
use crate::checkers::Check;
use crate::world::events::Us;

/// The leader's clock may run this much faster than real time.
const DRIFT: f64 = 1.001;
/// The calls that rounding to milliseconds can add.
const ROUNDING: f64 = 0.1;

#[derive(Debug)]
pub struct Rate {
    per_second: f64,
    allowed: f64,
    is_suspended: bool,
    at_us: Us,
    ready_us: Us,
}

impl Rate {
    pub fn new(rate_per_min: u32, ready_us: Us) -> Self {
        Self {
            per_second: f64::from(rate_per_min) / 60.0,
            allowed: f64::MAX,
            is_suspended: false,
            at_us: 0,
            ready_us,
        }
    }

    pub fn committed(&mut self, proposal: Proposal, update: &Update) -> Check {
        if proposal.ready_us != self.ready_us {
            (self.allowed, self.at_us, self.ready_us) = (0.0, proposal.ready_us, proposal.ready_us);
        }
        self.allowed +=
            proposal.at_us.saturating_sub(self.at_us) as f64 / 1e6 * self.per_second * DRIFT;
        self.at_us = self.at_us.max(proposal.at_us);
        if self.is_suspended {
            self.allowed = self.allowed.min(1.0);
        }
        if let Some(settings) = &update.settings {
            self.is_suspended = settings.is_suspended();
            self.per_second = f64::from(settings.rate_per_min) / 60.0;
        }
        self.allowed = self.allowed.min(2.0 * self.per_second + 1.0) - update.calls.len() as f64;
        match self.allowed < -ROUNDING {
            true => Err(format!(
                "{:?} exceeds the rate by {:.1} calls",
                update.calls, -self.allowed
            )),
            false => Ok(()),
        }
    }
}
