//! The leader's decisions for one room: which numbers to issue and to call, and what to reply.
//!
//! At most one command is in flight, so the record cannot change between deciding a command and applying it.
//!
//! Calls are triggered by the gateways' requests, and not by a timer. So no call is wasted while all gateways
//! are down.

mod joins;
mod suspension;
mod update;

use core::net::IpAddr;

use ticketing_protocol::extension::RoomReply;
use ticketing_raftlog::CommandFormat;

use super::activity::{Activity, LastMinute};
use super::command::{NumberState, RoomCommand, RoomOperation, Update, Voids};
use super::gateways::Gateways;
use super::health::Health;
use super::held::HeldJoins;
use super::limits::{BURST_MS, CLOCK_ENTRY_INTERVAL_MS, ENTRY_TOLERANCE_MS, RoomLimits};
use super::pacing::Pacing;
use super::presence::Presence;
use super::quota::Reservation;
use super::record::Record;
use super::refusals::RefusalCounters;
use super::settings::Change;
use super::shares::Shares;
use super::types::{Now, Rejection, RoomOutputs};
use crate::bug;

/// Why the leader begins to schedule a room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// The room may call a burst of numbers at once.
    NewRoom,
    /// The room may not call a burst, because the previous leader may have just called one.
    Failover,
}

/// A room's state on the leader. It is not replicated: each new leader builds its own from the record. `R`
/// identifies the sender of a request.
#[derive(Debug)]
pub(super) struct Scheduler<R> {
    /// Says how long a number stays present after a poll, and how long an absent one is kept.
    limits: RoomLimits,
    /// The waiting numbers that have polled recently. Only these can be called.
    presence: Presence,
    /// Detects the periods without a gateway, which must not make any visitor absent.
    gateways: Gateways,
    /// Each gateway's latest health check of the shop. These results start and end a suspension.
    pub health: Health,
    /// The time of the latest join or poll, which shows that the proxy was working then.
    visited_ms: u64,
    /// How many visitors have entered since the last successful health check. If the shop has failed, these
    /// visitors got an error page, and will return when it recovers.
    unchecked_entries: u64,
    /// Limits the calls to the room's rate, and spreads out the first entries.
    pacing: Pacing,
    /// Limits how many numbers each network may take.
    shares: Shares,
    /// The recent calls and entries, for `room status`.
    last_minute: LastMinute,
    /// How many absent numbers this leader has evicted to free memory, for `room status`.
    evicted: u64,
    /// How many visitors have collected their pass from this leader, for `room status`.
    entered: u64,
    /// Counts the refused requests by reason and by network, for `room status`.
    pub refusals: RefusalCounters,
    /// The requests that the next command will cover, in arrival order.
    queued: Vec<(R, Queued)>,
    /// The joins beyond their network's burst that wait for a spare call.
    held: HeldJoins<R>,
    /// The command that is proposed but not yet applied. No other is proposed meanwhile.
    in_flight: Option<InFlight<R>>,
    /// Whether the next proposal should try to call numbers. A gateway's request sets it. It stays set while
    /// calls or joins are left over for another command.
    may_call: bool,
    /// Batches the calls: until this time, only a queued join or poll sets `may_call`. Otherwise a polling
    /// crowd would cause a log entry for every single call.
    next_call_ms: u64,
    /// Whether the next proposal should sweep. It is set by the table's timer and by a health report, and stays
    /// set if the last sweep did not fit into one command.
    is_sweep_due: bool,
}

/// A request whose reply waits for a commit.
#[derive(Debug)]
pub(super) enum Queued {
    Join {
        address: IpAddr,
        /// False if the visitor will not receive the cookie, and so can never poll.
        can_wait: bool,
    },
    /// A poll, or a join that has been given its number.
    Poll(Poll),
    Change(Box<Change>),
    /// The shop's close, with its message.
    Close(Box<str>),
    /// The shop's reopen.
    Reopen,
    EndSessions(Voids),
    /// Issues this many invitations.
    Invite(u32),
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
    /// How many numbers the command calls.
    calls: u64,
    /// The requests that get their replies when the command is applied.
    requests: Vec<(R, Queued)>,
}

impl<R> Scheduler<R> {
    pub fn new(now_ms: u64, record: &Record, limits: RoomLimits, start: Start) -> Self {
        let mut presence = Presence::new(now_ms, record.numbers(NumberState::Present).clone());
        presence.grant_grace(now_ms, now_ms + limits.presence_ms, record.header().issued);
        if let Some(shuffle) = record
            .header()
            .settings
            .draw
            .and_then(|draw| draw.shuffle())
            && !bug::FailoverForgetsDraw.injected()
        {
            presence.draw(shuffle);
        }
        let mut pacing = Pacing::new(now_ms, record.header().settings.rate_per_min);
        if start == Start::NewRoom || bug::FailoverAddsRate.injected() {
            pacing.fill();
        }
        pacing.set_suspended(now_ms, record.header().settings.is_suspended());
        Self {
            limits,
            presence,
            pacing,
            gateways: Gateways::default(),
            health: Health::default(),
            visited_ms: 0,
            unchecked_entries: 0,
            shares: Shares::new(record.uncalled()),
            last_minute: LastMinute::default(),
            evicted: 0,
            entered: 0,
            refusals: RefusalCounters::default(),
            queued: Vec::new(),
            held: HeldJoins::new(),
            in_flight: None,
            may_call: false,
            next_call_ms: 0,
            is_sweep_due: false,
        }
    }

    /// Records that a gateway is alive. Call this before handling each heartbeat, join or poll. `is_visit` is
    /// false for a heartbeat.
    pub fn record_request(
        &mut self,
        now_ms: u64,
        record: &Record,
        connection: u64,
        is_visit: bool,
    ) {
        if is_visit {
            self.visited_ms = now_ms;
        }
        let served_until_ms = self.gateways.served_until_ms();
        if !self.are_visitors_cut_off(now_ms, record)
            && self.gateways.record_request(now_ms, connection)
        {
            self.presence.grant_grace(
                served_until_ms,
                now_ms + self.limits.presence_ms,
                record.header().issued,
            );
        }
        self.may_call |= now_ms >= self.next_call_ms;
    }

    /// Keeps the number present, and returns `(is_next, reply)`.
    ///
    /// If `is_next`, the number is about to be called. The caller should then enqueue the poll instead of
    /// replying, which saves the visitor another poll.
    pub fn poll(&mut self, now: Now, record: &Record, poll: Poll) -> (bool, RoomReply) {
        if self.presence.contains(poll.number)
            || record.is_uncalled(poll.number) && !bug::DropsAbsent.injected()
        {
            self.presence
                .renew(poll.number, now.ms + self.limits.presence_ms);
        } else if record.session_end_s(now.ms, poll.number).is_none() {
            return (false, RoomReply::Expired);
        }
        let mut calls = self.in_flight.as_ref().map_or(0, |it| it.calls);
        if record.header().settings.allows_calls() {
            calls += self.pacing.calls_allowed(now.ms);
        }
        let reply = self.reply_to(now.ms, record, poll, ENTRY_TOLERANCE_MS);
        (
            matches!(reply, RoomReply::Waiting { ahead, .. } if u64::from(ahead) < calls),
            reply,
        )
    }

    pub fn enqueue(&mut self, sender: R, request: Queued) {
        self.may_call |= matches!(request, Queued::Join { .. } | Queued::Poll(_));
        self.queued.push((sender, request));
    }

    /// The total [weight](Queued::weight) of the requests that have no reply yet.
    pub fn backlog(&self) -> usize {
        let in_flight = self.in_flight.iter().flat_map(|it| &it.requests);
        self.queued
            .iter()
            .chain(in_flight)
            .map(|it| it.1.weight())
            .sum::<usize>()
            + self.held.len()
    }

    pub fn request_sweep(&mut self) {
        self.is_sweep_due = true;
        self.may_call |= bug::CallsWithoutGateway.injected();
    }

    /// When [`Self::advance`] has work to do, which may be in the past. `u64::MAX` if it has none.
    pub fn next_deadline_ms(&self, record: &Record) -> u64 {
        match self.presence.is_indexing() {
            true => 0,
            false => self.proposal_due_ms(record),
        }
    }

    /// Continues to index a draw, and proposes a command if one is due.
    ///
    /// `usable` is the newest format that the command may have. `has_space` is false while the log is full or
    /// stalled. No number is issued, called or swept then, but settings can still change.
    pub fn advance(
        &mut self,
        now: Now,
        record: &Record,
        reservation: &mut Reservation,
        usable: CommandFormat,
        has_space: bool,
        out: &mut RoomOutputs<R>,
    ) {
        self.presence.continue_indexing();
        if self.proposal_due_ms(record) <= now.ms {
            self.propose(now, record, reservation, usable, has_space, out);
        }
    }

    pub fn in_flight(&self) -> Option<&RoomCommand> {
        self.in_flight.as_ref().map(|it| &it.command)
    }

    /// Applies the update in flight to the record, and replies to the requests that waited for it.
    pub fn committed(
        &mut self,
        now: Now,
        record: &mut Record,
        clock_ms: u64,
        update: &Update,
        out: &mut RoomOutputs<R>,
    ) {
        let in_flight = self.in_flight.take().expect("an update is in flight");
        let has_new_check = update
            .settings
            .as_ref()
            .is_some_and(|it| it.health_check != record.header().settings.health_check);
        if has_new_check {
            self.health.reset(now.ms);
            self.unchecked_entries = 0;
        }
        let old_draw = record.header().settings.draw;
        record.update(clock_ms, update);
        let until_ms = now.ms + self.limits.first_presence_ms;
        self.presence
            .committed(update, record.header().issued, until_ms);
        let new_draw = record
            .header()
            .settings
            .draw
            .filter(|&draw| Some(draw) != old_draw);
        if let Some(shuffle) = new_draw.and_then(|draw| draw.shuffle())
            && !bug::IgnoresDraw.injected()
        {
            self.presence.draw(shuffle);
        }
        self.last_minute.at(now.ms).called += in_flight.calls;
        self.reply_to_all(now, record, in_flight.requests, out);
    }

    /// Rejects all pending requests, because this node is no longer the leader.
    pub fn abort(&mut self, out: &mut RoomOutputs<R>) {
        let proposed = self.in_flight.take().into_iter().flat_map(|it| it.requests);
        out.replies
            .extend(proposed.map(|it| (it.0, Err(Rejection::Unknown))));
        let queued = self.queued.drain(..).map(|(sender, _)| sender);
        let held = self.held.take_all().into_iter().map(|(sender, _)| sender);
        for sender in queued.chain(held) {
            out.replies.push((sender, Err(Rejection::NotLeader)));
        }
    }

    pub fn deleted(mut self, now: Now, record: &Record, out: &mut RoomOutputs<R>) {
        for (sender, _) in self.held.take_all() {
            out.replies.push((sender, Ok(RoomReply::NotFound)));
        }
        let info = self.info(now, record);
        let proposed = self.in_flight.into_iter().flat_map(|it| it.requests);
        out.replies.extend(
            proposed
                .chain(self.queued)
                .map(|(sender, request)| match request {
                    Queued::Delete => (sender, Ok(info.clone())),
                    _ => (sender, Ok(RoomReply::NotFound)),
                }),
        );
    }

    pub fn activity(&self, now_ms: u64, record: &Record) -> Activity {
        let waiting = self.presence.total();
        Activity {
            waiting,
            absent: record.uncalled() - waiting,
            evicted: self.evicted,
            entered: self.entered,
            gateways: self.health.serving_gateways(now_ms),
            ..self.last_minute.activity(now_ms)
        }
    }

    pub fn info(&self, now: Now, record: &Record) -> RoomReply {
        RoomReply::Info(record.info(now, self.pacing.calling_per_mille()))
    }

    fn proposal_due_ms(&self, record: &Record) -> u64 {
        if self.in_flight.is_some() {
            u64::MAX
        } else if self.may_call || self.is_sweep_due || !self.queued.is_empty() {
            0
        } else {
            self.held_due_ms(&record.header().settings)
        }
    }

    /// Proposes a command for the queued requests, or replies to them at once if nothing needs to be logged.
    fn propose(
        &mut self,
        now: Now,
        record: &Record,
        reservation: &mut Reservation,
        usable: CommandFormat,
        has_space: bool,
        out: &mut RoomOutputs<R>,
    ) {
        let requests = std::mem::take(&mut self.queued);
        if requests.iter().any(|it| matches!(it.1, Queued::Delete)) {
            return self.send(now.ms, record, RoomOperation::Delete, requests, out);
        }
        let mut draft = update::Draft::new(now, record);
        let requests = draft.edit(now.unix_ms, requests, usable, out);
        self.pacing.set_rate(now.ms, draft.settings().rate_per_min);
        if has_space {
            self.follow_health(&mut draft);
        }
        self.pacing
            .set_suspended(now.ms, draft.settings().is_suspended());
        if std::mem::take(&mut self.is_sweep_due) && has_space {
            self.sweep(&mut draft, reservation.excess());
        }
        let requests = self.issue(&mut draft, requests, has_space.then_some(reservation), out);
        let allows_calls = draft.settings().allows_calls() || bug::CallsWhilePaused.injected();
        if std::mem::take(&mut self.may_call) && allows_calls && has_space {
            self.call(&mut draft);
        }
        let (issued, update) = (draft.issued(), draft.update);
        // A poll names a number that is higher than any in the record. This node may have been replaced by a
        // leader that issued it. So before replying Expired, commit a command to prove that this node still
        // leads.
        let needs_proof = requests
            .iter()
            .any(|it| matches!(it.1, Queued::Poll(it) if it.number > issued));
        let is_clock_due =
            has_space && record.unrecorded_session_ms(now.ms) >= CLOCK_ENTRY_INTERVAL_MS;
        if update != Update::default() || needs_proof || is_clock_due {
            self.send(
                now.ms,
                record,
                RoomOperation::Update(update.into()),
                requests,
                out,
            );
        } else {
            self.reply_to_all(now, record, requests, out);
        }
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
            RoomOperation::Update(update) => update.calls.len(),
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
        let mut serials_end = record.header().invitations.end;
        for (sender, request) in requests {
            let reply = match request {
                Queued::Poll(poll) => Ok(self.reply_to(now.ms, record, poll, BURST_MS)),
                Queued::Invite(count) => {
                    let mut info = record.info(now, self.pacing.calling_per_mille());
                    info.invitations = serials_end - u64::from(count)..serials_end;
                    serials_end = info.invitations.start;
                    Ok(RoomReply::Info(info))
                }
                _ => Ok(self.info(now, record)),
            };
            out.replies.push((sender, reply));
        }
    }

    /// The reply to a poll. The first poll after the call also schedules the visitor's first entry.
    fn reply_to(
        &mut self,
        now_ms: u64,
        record: &Record,
        Poll { number, issued_s }: Poll,
        tolerance_ms: u64,
    ) -> RoomReply {
        if self.presence.contains(number) || record.is_uncalled(number) {
            let draw = &record.header().settings.draw;
            if draw.is_some_and(|draw| draw.is_pending_for(number)) {
                let others = self.presence.total().saturating_sub(1) as u32;
                return RoomReply::Undrawn { number, others };
            }
            let ahead = self.presence.ahead(number);
            return RoomReply::Waiting { number, ahead };
        }
        let Some(ends_s) = record.session_end_s(now_ms, number) else {
            return RoomReply::Expired;
        };
        let entry_ms = self.presence.entry_ms(number, || {
            let clock_ms = record.clock_ms(now_ms);
            // Delay by at most half of the remaining session, so that the pass is still valid when it arrives.
            let delay_ms = self
                .pacing
                .schedule_entry(now_ms, tolerance_ms)
                .min((u64::from(ends_s) * 1_000 - clock_ms) / 2);
            let second = self.last_minute.at(now_ms);
            second.entered += 1;
            self.entered += 1;
            self.unchecked_entries += 1;
            second.waited_s += ((clock_ms + delay_ms) / 1_000).saturating_sub(issued_s.into());
            now_ms + delay_ms
        });
        RoomReply::Called {
            number,
            ends_s,
            generation: record.header().generation,
            delay_ms: entry_ms.saturating_sub(now_ms) as u32,
        }
    }
}

impl Queued {
    /// How much the request counts toward [`RoomLimits::queued_requests`]. A change counts more, because its
    /// texts take more memory.
    pub fn weight(&self) -> usize {
        match self {
            Self::Change(_) | Self::Close(_) => 4,
            _ => 1,
        }
    }
}
