//! No number is lost, issued twice or called twice. A visitor learns only what has committed, and
//! gets the same pass throughout its session. An opening ends all sessions, and is never undone. Only an
//! operator ends its close or pause.

use std::collections::{BTreeMap, BTreeSet};

use ticketing_core::rooms::{Closer, Settings, Update};
use ticketing_protocol::extension::{RoomReply, RoomRequest};

use super::Proposal;
use crate::checkers::Check;
use crate::plan::MS;
use crate::world::events::Us;

#[derive(Debug)]
pub struct Numbers {
    pub settings: Settings,
    clock_ms: u64,
    issued: u64,
    handed_out: BTreeSet<u64>,
    generation: u32,
    last_end_s: Option<u32>,
    sessions: BTreeMap<u64, Session>,
    /// The numbers that have not been retired.
    live: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Session {
    generation: u32,
    /// On the room clock.
    ends_s: u32,
    /// The earliest that this can be in real time.
    ends_us: Us,
}

impl Numbers {
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            clock_ms: 0,
            issued: 0,
            handed_out: BTreeSet::new(),
            generation: 0,
            last_end_s: None,
            sessions: BTreeMap::new(),
            live: BTreeSet::new(),
        }
    }

    pub fn has_commands_due(&self) -> bool {
        // The leader writes the clock until no renewed pass can be left.
        let is_renewable =
            |end_s| self.clock_ms / 1_000 < u64::from(end_s + 3 * self.settings.session_s);
        self.settings.is_scheduled
            || self.last_end_s.is_some_and(is_renewable)
            || self.live.iter().any(|it| self.sessions.contains_key(it))
    }

    pub fn committed(&mut self, proposal: Proposal, clock_ms: u64, update: &Update) -> Check {
        if std::mem::replace(&mut self.clock_ms, clock_ms) > clock_ms {
            return Err(format!("the clock went back to {clock_ms} ms"));
        }
        if let Some(new) = &update.settings {
            let old = std::mem::replace(&mut self.settings, new.clone());
            let is_operators = old.title != new.title;
            let stops = |settings: &Settings| {
                [
                    settings.is_paused,
                    settings.closed_by == Some(Closer::Operator),
                ]
            };
            if !is_operators
                && stops(&old)
                    .into_iter()
                    .zip(stops(new))
                    .any(|(was, is)| was && !is)
            {
                return Err("the operator's close or pause was undone".to_owned());
            }
            match (old.is_scheduled, new.is_scheduled) {
                (true, false) if update.ends_sessions.is_none() => {
                    return Err("sessions outlast the opening".to_owned());
                }
                (false, true) if old.opens_at_unix_ms == new.opens_at_unix_ms => {
                    return Err("the opening was undone".to_owned());
                }
                _ => {}
            }
        }
        let Settings {
            closed_by,
            is_paused,
            is_scheduled,
            session_s,
            ..
        } = self.settings;
        let is_closed = closed_by.is_some();
        let is_stopped =
            is_closed || is_paused || is_scheduled || self.settings.suspension.is_some();
        if (is_closed && update.joins > 0) || (is_stopped && !update.calls.is_empty()) {
            return Err(format!(
                "{update:?} is not allowed with {:?}",
                self.settings
            ));
        }
        if update.ends_sessions.is_some() {
            self.last_end_s = None;
            self.generation += 1;
            self.live.retain(|it| !self.sessions.contains_key(it));
        }
        for number in update.retired.numbers() {
            self.live.remove(&number);
            if self
                .sessions
                .get(&number)
                .is_some_and(|it| it.ends_us > proposal.at_us)
            {
                return Err(format!("number {number} was retired during its session"));
            }
        }
        self.live
            .extend((self.issued + 1..).take(update.joins as usize));
        self.issued += u64::from(update.joins);
        let session = Session {
            generation: self.generation,
            ends_s: clock_ms.div_ceil(1_000) as u32 + session_s,
            // 1% covers drift and rounding.
            ends_us: proposal.at_us + u64::from(session_s) * 990 * MS,
        };
        for number in update.calls.numbers() {
            self.last_end_s = self.last_end_s.max(Some(session.ends_s));
            if !self.live.contains(&number) || self.sessions.insert(number, session).is_some() {
                return Err(format!("number {number} was called, but was not waiting"));
            }
        }
        Ok(())
    }

    pub fn replied(&mut self, request: &RoomRequest, reply: &RoomReply, now_us: Us) -> Check {
        let is_valid = match (request, reply) {
            (
                _,
                RoomReply::Called {
                    number,
                    ends_s,
                    generation,
                    ..
                },
            ) if self
                .sessions
                .get(number)
                .is_none_or(|it| (it.ends_s, it.generation) != (*ends_s, *generation)) =>
            {
                false
            }
            (
                RoomRequest::Join { .. },
                RoomReply::Waiting { number, .. }
                | RoomReply::Undrawn { number, .. }
                | RoomReply::Called { number, .. },
            ) => *number <= self.issued && self.handed_out.insert(*number),
            (RoomRequest::Poll { number, .. }, RoomReply::Expired) => {
                !self.live.contains(number)
                    || self
                        .sessions
                        .get(number)
                        .is_some_and(|it| it.ends_us <= now_us)
            }
            _ => true,
        };
        is_valid
            .then_some(())
            .ok_or_else(|| format!("{request:?} got {reply:?}, which the log contradicts"))
    }
}
