//! No number is lost, issued twice or called twice. A visitor learns only what has committed, and
//! gets the same pass throughout its session.

use std::collections::{BTreeMap, BTreeSet};

use ticketing_core::rooms::{Settings, Update};
use ticketing_protocol::extension::{RoomReply, RoomRequest};

use super::Proposal;
use crate::checkers::Check;
use crate::plan::MS;
use crate::world::events::Us;

#[derive(Debug)]
pub struct Numbers {
    settings: Settings,
    clock_ms: u64,
    issued: u64,
    handed_out: BTreeSet<u64>,
    /// The end of each session on the room clock, and the earliest that this can be in real time.
    sessions: BTreeMap<u64, (u32, Us)>,
}

impl Numbers {
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            clock_ms: 0,
            issued: 0,
            handed_out: BTreeSet::new(),
            sessions: BTreeMap::new(),
        }
    }

    pub fn has_running_sessions(&self) -> bool {
        self.sessions
            .values()
            .any(|it| u64::from(it.0) * 1_000 > self.clock_ms)
    }

    pub fn committed(&mut self, proposal: Proposal, clock_ms: u64, update: &Update) -> Check {
        if std::mem::replace(&mut self.clock_ms, clock_ms) > clock_ms {
            return Err(format!("the clock went back to {clock_ms} ms"));
        }
        self.settings = update.settings.clone().unwrap_or(self.settings.clone());
        let Settings {
            is_closed,
            is_paused,
            session_s,
            ..
        } = self.settings;
        if (is_closed && update.joins > 0) || ((is_closed || is_paused) && !update.calls.is_empty())
        {
            return Err(format!(
                "{update:?} is not allowed with {:?}",
                self.settings
            ));
        }
        self.issued += u64::from(update.joins);
        // 1% covers drift and rounding.
        let session = (
            clock_ms.div_ceil(1_000) as u32 + session_s,
            proposal.at_us + u64::from(session_s) * 990 * MS,
        );
        for number in update.called() {
            if number > self.issued || self.sessions.insert(number, session).is_some() {
                return Err(format!("number {number} was called, but was not waiting"));
            }
        }
        Ok(())
    }

    pub fn replied(&mut self, request: &RoomRequest, reply: &RoomReply, now_us: Us) -> Check {
        let is_valid = match (request, reply) {
            (_, RoomReply::Called { number, ends_s, .. })
                if self.sessions.get(number).is_none_or(|it| it.0 != *ends_s) =>
            {
                false
            }
            (
                RoomRequest::Join { .. },
                RoomReply::Waiting { number, .. } | RoomReply::Called { number, .. },
            ) => *number <= self.issued && self.handed_out.insert(*number),
            // No run lasts long enough for an absent number to expire.
            (RoomRequest::Poll { number, .. }, RoomReply::Expired) => {
                self.sessions.get(number).is_some_and(|it| it.1 <= now_us)
            }
            _ => true,
        };
        is_valid
            .then_some(())
            .ok_or_else(|| format!("{request:?} got {reply:?}, which the log contradicts"))
    }
}
