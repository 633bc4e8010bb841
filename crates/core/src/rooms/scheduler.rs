//! The leader's decisions for one room: which numbers to issue and to call, and what to reply.
//!
//! At most one command is in flight, so each is decided on the record that it will be applied to.
//! Only a gateway's request starts calls, so none are made while no gateway is connected.

use std::ops::Range;

use ticketing_protocol::extension::RoomReply;

use super::activity::{Activity, LastMinute};
use super::command::{RoomCommand, RoomOperation, Update};
use super::gateways::Gateways;
use super::limits::{
    BURST_MS, CALL_INTERVAL_MS, CALL_RANGES_MAX, CLOCK_ENTRY_INTERVAL_MS, ENTRY_TOLERANCE_MS,
    RoomLimits,
};
use super::pacing::Pacing;
use super::page::locate;
use super::presence::Presence;
use super::quota::Share;
use super::record::{NumberState, Record};
use super::settings::Change;
use super::types::{Now, Rejection, RoomOutputs};
use crate::bug;

#[derive(Debug)]
pub(super) struct Scheduler<R> {
    limits: RoomLimits,
    presence: Presence,
    gateways: Gateways,
    pacing: Pacing,
    last_minute: LastMinute,
    /// For the next command.
    queued: Vec<(R, Queued)>,
    in_flight: Option<InFlight<R>>,
    /// Whether a gateway's request has arrived since calls were last considered.
    may_call: bool,
    next_call_ms: u64,
    is_sweep_due: bool,
}

/// A request whose reply waits for a commit.
#[derive(Debug)]
pub(super) enum Queued {
    Join,
    /// A poll, or a join that has been given its number.
    Poll(Poll),
    Change(Box<Change>),
    Delete,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Poll {
    pub number: u64,
    pub issued_s: u32,
}

#[derive(Debug)]
struct InFlight<R> {
    command: RoomCommand,
    calls: u64,
    requests: Vec<(R, Queued)>,
}

impl<R> Scheduler<R> {
    /// Only a room that `is_new` starts with unused rate.
    pub fn new(now_ms: u64, record: &Record, limits: RoomLimits, is_new: bool) -> Self {
        let mut presence = Presence::new(now_ms, record);
        presence.grant_grace(now_ms + limits.presence_ms, record);
        let mut pacing = Pacing::new(now_ms, record.header().settings.rate_per_min);
        if is_new || bug::FailoverAddsRate.injected() {
            pacing.fill();
        }
        Self {
            limits,
            presence,
            pacing,
            gateways: Gateways::default(),
            last_minute: LastMinute::default(),
            queued: Vec::new(),
            in_flight: None,
            may_call: false,
            next_call_ms: 0,
            is_sweep_due: false,
        }
    }

    /// Must precede each heartbeat, join and poll.
    pub fn heard(&mut self, now_ms: u64, record: &Record, connection: u64) {
        if self.gateways.heard(now_ms, connection) {
            self.presence
                .grant_grace(now_ms + self.limits.presence_ms, record);
        }
        self.may_call |= now_ms >= self.next_call_ms;
    }

    /// Keeps the number present. Returns whether it is about to be called, so that the reply is worth
    /// delaying, and the reply as of now.
    pub fn poll(&mut self, now: Now, record: &Record, poll: Poll) -> (bool, RoomReply) {
        if record.state_of(now.ms, poll.number) == NumberState::Uncalled {
            let absent_since_ms = self.presence.absent_since_ms(poll.number);
            if absent_since_ms.is_some_and(|it| {
                it + self.limits.absence_ms <= now.ms || bug::DropsAbsent.injected()
            }) {
                return (false, RoomReply::Expired);
            }
            self.presence
                .renew(poll.number, now.ms + self.limits.presence_ms);
        }
        let mut calls = self.in_flight.as_ref().map_or(0, |it| it.calls);
        if record.header().settings.allows_calls(now.unix_ms) {
            calls += self.pacing.calls_allowed(now.ms);
        }
        let reply = self.reply_to(now.ms, record, poll, ENTRY_TOLERANCE_MS);
        (
            matches!(reply, RoomReply::Waiting { ahead, .. } if u64::from(ahead) < calls),
            reply,
        )
    }

    pub fn enqueue(&mut self, sender: R, request: Queued) {
        self.may_call |= matches!(request, Queued::Join | Queued::Poll(_));
        self.queued.push((sender, request));
    }

    /// The total [weight](Queued::weight) of the requests that have no reply yet.
    pub fn backlog(&self) -> usize {
        let in_flight = self.in_flight.iter().flat_map(|it| &it.requests);
        self.queued
            .iter()
            .chain(in_flight)
            .map(|it| it.1.weight())
            .sum()
    }

    pub fn request_sweep(&mut self) {
        self.is_sweep_due = true;
        self.may_call |= bug::CallsWithoutGateway.injected();
    }

    pub fn is_ready_to_propose(&self) -> bool {
        self.in_flight.is_none() && (self.may_call || self.is_sweep_due || !self.queued.is_empty())
    }

    /// Decides the next command, if one is needed. Unless the log `has_space`, only settings change.
    pub fn propose(
        &mut self,
        now: Now,
        record: &Record,
        share: &mut Share,
        has_space: bool,
        out: &mut RoomOutputs<R>,
    ) {
        let mut requests = std::mem::take(&mut self.queued);
        if requests.iter().any(|it| matches!(it.1, Queued::Delete)) {
            return self.send(now.ms, record, RoomOperation::Delete, requests, out);
        }
        let (header, mut update) = (record.header(), Update::default());
        for (_, request) in &requests {
            if let Queued::Change(change) = request {
                let settings = update
                    .settings
                    .as_ref()
                    .unwrap_or(&header.settings)
                    .with(change);
                update.settings = Some(settings);
            }
        }
        let settings = update.settings.as_ref().unwrap_or(&header.settings);
        self.pacing.set_rate(now.ms, settings.rate_per_min);

        let (mut issued, issued_s) = (header.issued, (record.clock_ms(now.ms) / 1_000) as u32);
        for (sender, request) in std::mem::take(&mut requests) {
            let needs_page = locate(issued + 1).1 == 0;
            match request {
                Queued::Join if settings.is_closed => {
                    out.replies.push((sender, Ok(RoomReply::Closed)))
                }
                Queued::Join if !has_space => out.replies.push((sender, Err(Rejection::Busy))),
                Queued::Join if needs_page && !share.try_add_page(self.limits.numbers) => {
                    out.replies.push((sender, Ok(RoomReply::Full)));
                }
                Queued::Join => {
                    issued += 1;
                    requests.push((
                        sender,
                        Queued::Poll(Poll {
                            number: issued,
                            issued_s,
                        }),
                    ));
                }
                other => requests.push((sender, other)),
            }
        }
        update.joins = (issued - header.issued) as u32;

        let allows_calls = settings.allows_calls(now.unix_ms) || bug::CallsWhilePaused.injected();
        if std::mem::take(&mut self.may_call) && allows_calls && has_space {
            update.calls = self.choose_calls(now.ms, header.issued + 1..issued + 1);
        }
        if std::mem::take(&mut self.is_sweep_due) {
            update.retired = self.sweep(now.ms, record);
        }
        // A later leader may have issued the number. A commit proves that there is none.
        let needs_proof = requests
            .iter()
            .any(|it| matches!(it.1, Queued::Poll(it) if it.number > issued));
        let is_clock_due =
            has_space && record.unrecorded_session_ms(now.ms) >= CLOCK_ENTRY_INTERVAL_MS;
        if update != Update::default() || needs_proof || is_clock_due {
            self.send(now.ms, record, RoomOperation::Update(update), requests, out);
        } else {
            self.reply_to_all(now, record, requests, out);
        }
    }

    pub fn in_flight(&self) -> Option<&RoomCommand> {
        self.in_flight.as_ref().map(|it| &it.command)
    }

    /// Completes the update in flight, which `record` includes.
    pub fn committed(
        &mut self,
        now: Now,
        record: &Record,
        update: &Update,
        out: &mut RoomOutputs<R>,
    ) {
        let in_flight = self.in_flight.take().expect("an update is in flight");
        let issued = record.header().issued;
        for number in issued + 1 - u64::from(update.joins)..=issued {
            self.presence
                .issue(number, now.ms + self.limits.first_presence_ms);
        }
        update.called().for_each(|it| self.presence.called(it));
        update
            .retired
            .iter()
            .for_each(|&it| self.presence.retire(it));
        self.last_minute.at(now.ms).called += in_flight.calls;
        self.reply_to_all(now, record, in_flight.requests, out);
    }

    /// Gives up the command in flight, and replies to all requests.
    pub fn abort(&mut self, out: &mut RoomOutputs<R>) {
        let proposed = self.in_flight.take().into_iter().flat_map(|it| it.requests);
        out.replies
            .extend(proposed.map(|it| (it.0, Err(Rejection::Unknown))));
        out.replies.extend(
            self.queued
                .drain(..)
                .map(|it| (it.0, Err(Rejection::NotLeader))),
        );
    }

    pub fn deleted(self, now: Now, record: &Record, out: &mut RoomOutputs<R>) {
        let proposed = self.in_flight.into_iter().flat_map(|it| it.requests);
        out.replies.extend(
            proposed
                .chain(self.queued)
                .map(|(sender, request)| match request {
                    Queued::Delete => (sender, Ok(record.info(now))),
                    _ => (sender, Ok(RoomReply::NotFound)),
                }),
        );
    }

    pub fn activity(&self, now_ms: u64, record: &Record) -> Activity {
        let waiting = self.presence.total();
        self.last_minute
            .activity(now_ms, waiting, record.uncalled() - waiting)
    }

    /// The lowest present numbers that the rate allows. Those that are `joining` come last.
    fn choose_calls(&mut self, now_ms: u64, joining: Range<u64>) -> Vec<Range<u64>> {
        let allowed = self.pacing.calls_allowed(now_ms) as usize;
        let mut numbers = self
            .presence
            .lowest(self.gateways.served_until_ms(), allowed);
        if bug::CallsNewcomersFirst.injected() && !joining.is_empty() {
            numbers.clear();
        }
        numbers.extend(joining.take(allowed - numbers.len()));
        let runs = numbers.chunk_by(|a, b| a + 1 == *b).take(CALL_RANGES_MAX);
        let calls = Vec::from_iter(runs.map(|it| it[0]..it[0] + it.len() as u64));
        self.pacing
            .spend(now_ms, calls.iter().map(|it| it.end - it.start).sum());
        self.may_call = calls.len() == CALL_RANGES_MAX;
        self.next_call_ms = now_ms + CALL_INTERVAL_MS;
        calls
    }

    /// Returns the pages to retire.
    fn sweep(&mut self, now_ms: u64, record: &Record) -> Vec<u64> {
        let mut retired = Vec::new();
        self.presence
            .sweep(self.gateways.served_until_ms(), |index, since_ms| {
                if record.may_retire(now_ms, index, since_ms + self.limits.absence_ms <= now_ms) {
                    retired.push(index);
                }
            });
        retired
    }

    fn send(
        &mut self,
        now_ms: u64,
        record: &Record,
        operation: RoomOperation,
        requests: Vec<(R, Queued)>,
        out: &mut RoomOutputs<R>,
    ) {
        let calls = match &operation {
            RoomOperation::Update(update) => update.called().count() as u64,
            _ => 0,
        };
        let command = RoomCommand {
            name: record.name().to_owned(),
            clock_ms: record.clock_ms(now_ms),
            operation,
        };
        out.commands.push(command.clone());
        self.in_flight = Some(InFlight {
            command,
            calls,
            requests,
        });
    }

    fn reply_to_all(
        &mut self,
        now: Now,
        record: &Record,
        requests: Vec<(R, Queued)>,
        out: &mut RoomOutputs<R>,
    ) {
        for (sender, request) in requests {
            let reply = match request {
                Queued::Poll(poll) => Ok(self.reply_to(now.ms, record, poll, BURST_MS)),
                _ => Ok(record.info(now)),
            };
            out.replies.push((sender, reply));
        }
    }

    fn reply_to(
        &mut self,
        now_ms: u64,
        record: &Record,
        Poll { number, issued_s }: Poll,
        tolerance_ms: u64,
    ) -> RoomReply {
        let ends_s = match record.state_of(now_ms, number) {
            NumberState::Uncalled => {
                return RoomReply::Waiting {
                    number,
                    ahead: self.presence.ahead(number),
                };
            }
            NumberState::InSession { ends_s } => ends_s,
            NumberState::Expired => return RoomReply::Expired,
        };
        let entry_ms = self.presence.entry_ms(number, || {
            let clock_ms = record.clock_ms(now_ms);
            // The pass must outlast its delay.
            let delay_ms = self
                .pacing
                .schedule_entry(now_ms, tolerance_ms)
                .min((u64::from(ends_s) * 1_000 - clock_ms) / 2);
            let second = self.last_minute.at(now_ms);
            second.entered += 1;
            second.waited_s += ((clock_ms + delay_ms) / 1_000).saturating_sub(issued_s.into());
            now_ms + delay_ms
        });
        RoomReply::Called {
            number,
            ends_s,
            delay_ms: entry_ms.saturating_sub(now_ms) as u32,
        }
    }
}

impl Queued {
    /// How much the request counts toward [`RoomLimits::queued_requests`]. A change may have a message.
    pub fn weight(&self) -> usize {
        match self {
            Self::Change(_) => 4,
            _ => 1,
        }
    }
}
