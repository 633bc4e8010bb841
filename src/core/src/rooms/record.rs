//! The replicated state of one room.
//!
//! Invariants: every issued number is in exactly one state until it is retired. A number is called at
//! most once.

use std::ops::Range;

use ticketing_protocol::extension::{HealthCheck, RoomInfo};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use super::command::NumberState::{self, Abandoned, Absent, Called, Present};
use super::command::{Header, RoomCommand, RoomOperation, Update, Voids};
use super::limits::{COOKIE_DOMAIN_LAG_S, PAGE_OVERHEAD_NUMBERS, RENEWED_SESSIONS_MAX};
use super::number_map::NumberMap;
use super::ranges::Ranges;
use super::types::Now;
use crate::bug;

#[derive(Clone, Debug)]
pub(super) struct Record {
    name: String,
    header: Header,
    /// Indexed by [`NumberState`].
    states: [Numbers; 4],
    /// The room clock of the last command.
    committed_clock_ms: u64,
    /// The room clock minus this process's clock. It is not replicated.
    clock_offset_ms: i64,
}

/// The numbers in one state.
#[derive(Clone, Debug, Default)]
struct Numbers {
    times_s: NumberMap,
    /// The sum of the hashes of all entries in `times_s`.
    hash: u64,
}

impl Record {
    pub fn new(now_ms: u64, name: String, clock_ms: u64, header: Header) -> Self {
        Self {
            name,
            header,
            states: Default::default(),
            committed_clock_ms: clock_ms,
            clock_offset_ms: clock_ms.cast_signed() - now_ms.cast_signed(),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    pub fn clock_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_add_signed(self.clock_offset_ms)
    }

    pub fn clock_s(&self, now_ms: u64) -> u32 {
        (self.clock_ms(now_ms) / 1_000) as u32
    }

    /// Sets a follower's room clock from a command, so that it does not drift away from the leader's.
    pub fn set_clock(&mut self, now_ms: u64, clock_ms: u64) {
        self.clock_offset_ms = clock_ms.cast_signed() - now_ms.cast_signed();
    }

    /// How far the room clock has run since the last command. A restart would lose this time, and so lengthen
    /// the sessions. Returns 0 if all passes had already ended at that command.
    pub fn unrecorded_session_ms(&self, now_ms: u64) -> u64 {
        match self.committed_clock_ms / 1_000 < self.passes_end_s().into() {
            true => self
                .clock_ms(now_ms)
                .saturating_sub(self.committed_clock_ms),
            false => 0,
        }
    }

    /// When the last called visitor's pass ends, if it is fully renewed.
    pub fn passes_end_s(&self) -> u32 {
        match self.header.last_session_end_s {
            0 => 0,
            end_s => end_s.saturating_add(RENEWED_SESSIONS_MAX * self.header.settings.session_s),
        }
    }

    pub fn health_check_id(&self) -> u64 {
        let HealthCheck {
            url,
            expect,
            timeout_ms,
        } = &self.header.settings.health_check;
        let parts = [url.as_bytes(), expect.as_bytes(), &timeout_ms.to_le_bytes()];
        parts
            .iter()
            .fold(self.header.id, |seed, it| xxh3_64_with_seed(it, seed))
    }

    pub fn info(&self, now: Now, calling_per_mille: u16) -> Box<RoomInfo> {
        let settings = &self.header.settings;
        Box::new(RoomInfo {
            id: self.header.id,
            key: self.header.key,
            state: settings.state(),
            suspension: settings.suspension,
            rate_per_min: settings.rate_per_min,
            calling_per_mille,
            session_s: settings.session_s,
            opens_in_ms: match settings.is_scheduled {
                true => settings.opens_at_unix_ms.saturating_sub(now.unix_ms).max(1),
                false => 0,
            },
            clock_ms: self.clock_ms(now.ms),
            generation: self.header.generation,
            invited_generation: self.header.invited_generation,
            invitations: self.header.invitations.clone(),
            pass_limit_per_min: settings.pass_limit_per_min,
            former_domain_until_s: self.header.former_domain_until_s,
            health_check_id: self.health_check_id(),
            health_check: settings.health_check.clone(),
            cookie_domain: settings.cookie_domain.clone(),
            title: settings.title.clone(),
            message: settings.message.clone(),
            draw: settings.draw.map(|draw| draw.public()),
        })
    }

    pub fn numbers(&self, state: NumberState) -> &NumberMap {
        &self.states[state as usize].times_s
    }

    pub fn is_uncalled(&self, number: u64) -> bool {
        let mut states = NumberState::UNCALLED.into_iter();
        states.any(|it| self.numbers(it).get(number).is_some())
    }

    pub fn uncalled(&self) -> u64 {
        NumberState::UNCALLED
            .map(|it| self.numbers(it).len())
            .iter()
            .sum()
    }

    /// When the number's session ends, or `None` if it has no running session.
    pub fn session_end_s(&self, now_ms: u64, number: u64) -> Option<u32> {
        let ends_s = self.numbers(Called).get(number)?;
        (ends_s > self.clock_s(now_ms)).then_some(ends_s)
    }

    pub fn ended_sessions(&self, now_ms: u64) -> impl Iterator<Item = u64> {
        self.numbers(Called)
            .with_value_below(self.clock_s(now_ms) + 1)
    }

    /// The numbers that have been absent for longer than `absence_ms`.
    pub fn long_absent(&self, now_ms: u64, absence_ms: u64) -> impl Iterator<Item = u64> {
        let limit_s = (self.clock_ms(now_ms).saturating_sub(absence_ms) / 1_000) as u32;
        let states = [Abandoned, Absent].into_iter();
        states.flat_map(move |it| self.numbers(it).with_value_below(limit_s))
    }

    /// The absent numbers, in the order of eviction: first those that never polled, then the longest absent.
    pub fn eviction_order(&self) -> impl Iterator<Item = u64> {
        let states: &[_] = match () {
            () if bug::EvictsPolledFirst.injected() => &[Absent, Abandoned],
            () if bug::EvictsNothing.injected() => &[],
            () => &[Abandoned, Absent],
        };
        states.iter().flat_map(|&it| self.numbers(it).by_value())
    }

    /// The memory of the numbers and their pages, as a multiple of [`super::limits::NUMBER_BYTES`].
    pub fn memory_numbers(&self) -> u64 {
        let maps = self.states.iter().map(|it| &it.times_s);
        maps.map(|it| it.len() + it.page_count() * PAGE_OVERHEAD_NUMBERS)
            .sum()
    }

    pub fn update(&mut self, clock_ms: u64, update: &Update) {
        self.committed_clock_ms = clock_ms;
        let clock_s = (clock_ms / 1_000) as u32;
        if let Some(settings) = &update.settings {
            if !self.header.settings.cookie_domain.is_empty() {
                self.header.former_domain_until_s = clock_s.saturating_add(COOKIE_DOMAIN_LAG_S);
            }
            // A shorter session does not shorten the passes that gateways have already renewed.
            let end_s = self
                .passes_end_s()
                .saturating_sub(RENEWED_SESSIONS_MAX * settings.session_s);
            self.header.last_session_end_s = self.header.last_session_end_s.max(end_s);
            self.header.settings = settings.clone();
        }
        if let Some(voids) = update.ends_sessions {
            self.end_sessions(voids);
        }
        self.header.invitations.end += u64::from(update.invitations);
        for range in update.retired.as_slice() {
            self.states.iter_mut().for_each(|it| it.remove(range, drop));
        }
        self.transition(&update.returned, Present, 0);
        self.transition(&update.absent, Absent, clock_s);
        self.transition(&update.abandoned, Abandoned, clock_s);
        for _ in 0..update.joins {
            self.header.issued += 1;
            self.states[Present as usize].insert(self.header.issued, 0);
        }
        let ends_s =
            (clock_ms.div_ceil(1_000) as u32).saturating_add(self.header.settings.session_s);
        for number in self.transition(&update.calls, Called, ends_s) {
            self.header.called += 1;
            self.header.last_session_end_s = self.header.last_session_end_s.max(ends_s);
            self.header.highest_called = self.header.highest_called.max(number);
        }
    }

    pub fn restore_page(&mut self, state: NumberState, runs: &[(Range<u64>, u32)]) {
        for (range, time_s) in runs {
            let (state, time_s) = match state {
                Called if bug::SnapshotForgetsCalls.injected() => (Present, 0),
                _ => (state, *time_s),
            };
            for number in range.clone() {
                self.states[state as usize].insert(number, time_s);
            }
        }
    }

    /// The snapshot command that restores everything but the record's numbers.
    pub fn header_command(&self) -> RoomCommand {
        self.command(RoomOperation::Create(self.header.clone().into()))
    }

    /// Removes one page of numbers, and returns the command that restores it. Call this only on a snapshot's
    /// copy of the record.
    pub fn take_page_command(&mut self) -> Option<RoomCommand> {
        let (state, members) = NumberState::ALL
            .into_iter()
            .find_map(|it| Some((it, self.states[it as usize].times_s.pop_page()?)))?;
        let runs = members
            .chunk_by(|a, b| (a.0 + 1, a.1) == *b)
            .map(|run| (run[0].0..run[0].0 + run.len() as u64, run[0].1))
            .collect();
        Some(self.command(RoomOperation::Page { state, runs }))
    }

    pub fn hash(&self) -> u128 {
        let mut bytes = Vec::from_iter(self.states.iter().flat_map(|it| it.hash.to_le_bytes()));
        self.header_command().encode(&mut bytes);
        xxh3_128(&bytes)
    }

    fn command(&self, operation: RoomOperation) -> RoomCommand {
        RoomCommand {
            name: self.name.clone(),
            clock_ms: self.committed_clock_ms,
            operation,
        }
    }

    fn end_sessions(&mut self, voids: Voids) {
        let header = &mut self.header;
        (header.generation, header.last_session_end_s) = (header.generation.saturating_add(1), 0);
        if voids >= Voids::AllPasses {
            header.invited_generation = header.generation;
        }
        if voids == Voids::Invitations {
            header.invitations.start = header.invitations.end;
        }
        if !bug::KeepsEndedSessions.injected() {
            self.states[Called as usize] = Numbers::default();
        }
    }

    /// Changes the state of the uncalled numbers in `list`, and returns them.
    fn transition(&mut self, list: &Ranges, to: NumberState, time_s: u32) -> Vec<u64> {
        let mut moved = Vec::new();
        for range in list.as_slice() {
            for from in NumberState::UNCALLED {
                self.states[from as usize].remove(range, |it| moved.push(it));
            }
        }
        for &number in &moved {
            self.states[to as usize].insert(number, time_s);
        }
        moved
    }
}

impl Numbers {
    fn insert(&mut self, number: u64, time_s: u32) {
        self.times_s.insert(number, time_s);
        self.hash = self.hash.wrapping_add(hash_of(number, time_s));
    }

    fn remove(&mut self, range: &Range<u64>, mut removed: impl FnMut(u64)) {
        self.times_s.remove(range, |number, time_s| {
            self.hash = self.hash.wrapping_sub(hash_of(number, time_s));
            removed(number);
        });
    }
}

fn hash_of(number: u64, time_s: u32) -> u64 {
    xxh3_64_with_seed(&number.to_le_bytes(), time_s.into())
}
