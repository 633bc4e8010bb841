//! The rooms of one shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use ticketing_protocol::extension::{RoomReply, RoomRequest};
use ticketing_raftlog::CommandFormat;

use super::command::{Header, RoomCommand, RoomOperation, Voids};
use super::health::{GatewayRole, Outcome};
use super::limits::{RoomLimits, SWEEP_INTERVAL_MS};
use super::quota::{Quota, Reservation};
use super::record::Record;
use super::scheduler::{Poll, Queued, Scheduler, Start};
use super::settings::Change;
use super::snapshot::RoomCapture;
use super::status::RoomStatus;
use super::types::{Now, Rejection, RoomOutputs, RoomResult};
use crate::bug;

/// How far operators' commands may exceed [`RoomLimits::queued_requests`], so that no crowd locks them out.
const OPERATOR_RESERVE: usize = 64;

/// A shard's rooms. After each batch of requests and commits, the shard must call [`Self::advance`] if
/// [`Self::next_deadline_ms`] has come. `R` identifies the sender of a request.
#[derive(Debug)]
pub struct RoomTable<R> {
    limits: RoomLimits,
    quota: Arc<Quota>,
    rooms: BTreeMap<Box<[u8]>, Room<R>>,
    /// The rooms whose Create is proposed but not yet applied, by name.
    creating: BTreeMap<String, (R, Reservation)>,
    is_leader: bool,
    /// The total [weight](Queued::weight) of the requests that wait for a commit, in all rooms.
    backlog: usize,
    /// The newest format in which commands may be proposed.
    usable_format: CommandFormat,
    /// No scheduler has work before this time, other than its sweep.
    work_at_ms: u64,
    sweep_at_ms: u64,
}

#[derive(Debug)]
struct Room<R> {
    record: Record,
    reservation: Reservation,
    /// `Some` while this node is the leader.
    scheduler: Option<Box<Scheduler<R>>>,
}

impl<R> RoomTable<R> {
    /// Creates a follower's empty table.
    pub fn new(limits: RoomLimits, quota: Arc<Quota>) -> Self {
        Self {
            limits,
            quota,
            rooms: BTreeMap::new(),
            creating: BTreeMap::new(),
            is_leader: false,
            backlog: 0,
            usable_format: CommandFormat::V1,
            work_at_ms: u64::MAX,
            sweep_at_ms: 0,
        }
    }

    /// Sets the newest format of commands that every member can read. A new table uses only the oldest.
    pub fn set_usable_format(&mut self, format: CommandFormat) {
        self.usable_format = format;
    }

    /// Starts to serve as the leader. All commands of earlier terms must have been applied.
    pub fn lead(&mut self, now_ms: u64) {
        assert!(!self.is_leader, "the previous term has not ended");
        self.is_leader = true;
        self.work_at_ms = 0;
        for room in self.rooms.values_mut() {
            room.scheduler =
                Some(Scheduler::new(now_ms, &room.record, self.limits, Start::Failover).into());
        }
    }

    /// Rejects all pending requests. Does nothing on a follower.
    pub fn step_down(&mut self, out: &mut RoomOutputs<R>) {
        (self.is_leader, self.backlog) = (false, 0);
        out.commands.clear();
        for (sender, _) in std::mem::take(&mut self.creating).into_values() {
            out.replies.push((sender, Err(Rejection::Unknown)));
        }
        for room in self.rooms.values_mut() {
            if let Some(mut scheduler) = room.scheduler.take() {
                scheduler.abort(out);
                room.reservation.set_numbers(room.record.memory_numbers());
            }
        }
    }

    /// Handles a gateway's request, other than `Discover`. `connection` is a unique ID of the gateway's
    /// connection.
    pub fn request(
        &mut self,
        now: Now,
        name: &[u8],
        connection: u64,
        request: RoomRequest<&str>,
        sender: R,
        out: &mut RoomOutputs<R>,
    ) {
        let Some(Room {
            record,
            scheduler: Some(scheduler),
            ..
        }) = self.rooms.get_mut(name)
        else {
            return out.replies.push((sender, self.not_served()));
        };
        // Only joins, polls and heartbeats show that this gateway serves the room's visitors.
        let is_visit = matches!(
            request,
            RoomRequest::Join { .. } | RoomRequest::TryJoin { .. } | RoomRequest::Poll { .. }
        );
        if is_visit || request == RoomRequest::Heartbeat {
            scheduler.record_request(now.ms, record, connection, is_visit);
            self.work_at_ms = self.work_at_ms.min(scheduler.next_deadline_ms(record));
        }
        let (header, backlog_max) = (record.header(), self.limits.queued_requests);
        let queued = match request {
            RoomRequest::Heartbeat | RoomRequest::Assist => {
                let role = match request {
                    RoomRequest::Heartbeat => GatewayRole::Serving,
                    _ => GatewayRole::Assisting,
                };
                scheduler.health.register(now.ms, connection, role);
                return out.replies.push((sender, Ok(scheduler.info(now, record))));
            }
            RoomRequest::Checked {
                check_id,
                failure,
                duration_ms,
                detail,
            } => {
                if check_id == record.health_check_id() {
                    let outcome = Outcome {
                        failure,
                        duration_ms,
                    };
                    scheduler.record_check(now.ms, record, connection, outcome, detail);
                    self.work_at_ms = self.work_at_ms.min(scheduler.next_deadline_ms(record));
                }
                return out.replies.push((sender, Ok(scheduler.info(now, record))));
            }
            RoomRequest::Discover { .. } => unreachable!("it concerns no single room"),
            RoomRequest::Join { room_id, .. }
            | RoomRequest::TryJoin { room_id, .. }
            | RoomRequest::Poll { room_id, .. }
                if room_id != header.id && !bug::IgnoresRoomId.injected() =>
            {
                return out.replies.push((sender, Ok(RoomReply::NotFound)));
            }
            RoomRequest::Join { address, .. } => {
                scheduler.refusals.sample_join(address);
                Queued::Join {
                    address,
                    can_wait: true,
                }
            }
            RoomRequest::TryJoin { address, .. } => Queued::Join {
                address,
                can_wait: false,
            },
            RoomRequest::Refused {
                reason,
                address,
                count,
            } => {
                scheduler.refusals.add(reason, address, count);
                return out.replies.push((sender, Ok(scheduler.info(now, record))));
            }
            RoomRequest::Poll {
                number, issued_s, ..
            } => {
                let poll = Poll { number, issued_s };
                let (is_next, reply) = scheduler.poll(now, record, poll);
                let is_unknown =
                    number > header.issued && !bug::StaleLeaderExpiresNumber.injected();
                if !(is_unknown || is_next && self.backlog < backlog_max) {
                    return out.replies.push((sender, Ok(reply)));
                }
                Queued::Poll(poll)
            }
            RoomRequest::Close { message } => Queued::Close(message.into()),
            RoomRequest::Reopen => Queued::Reopen,
        };
        self.enqueue(name, queued, backlog_max, sender, out);
    }

    /// Proposes a new room. The caller must have validated the name and the settings.
    pub fn create(&mut self, name: &str, header: Header, sender: R, out: &mut RoomOutputs<R>) {
        let rejection = if !self.is_leader {
            Rejection::NotLeader
        } else if self.rooms.contains_key(name.as_bytes()) {
            Rejection::Exists
        } else if self.creating.contains_key(name) {
            Rejection::Busy
        } else if header.settings.draw.is_some() && !header.settings.is_scheduled {
            Rejection::NoOpening
        } else if header.settings.format() > self.usable_format {
            Rejection::NeedsUpgrade
        } else if let Some(reservation) = Reservation::try_new(&self.quota, self.limits.numbers) {
            self.creating.insert(name.to_owned(), (sender, reservation));
            let (name, operation) = (name.to_owned(), RoomOperation::Create(header.into()));
            return out.commands.push(RoomCommand {
                name,
                clock_ms: 0,
                operation,
            });
        } else {
            Rejection::NoCapacity
        };
        out.replies.push((sender, Err(rejection)));
    }

    /// Changes a room's settings. The caller must have run [`Change::check`].
    pub fn change(&mut self, name: &str, change: Change, sender: R, out: &mut RoomOutputs<R>) {
        self.operate(name, Queued::Change(change.into()), sender, out);
    }

    /// Ends all sessions, including those of called visitors who have not collected their pass yet.
    pub fn end_sessions(&mut self, name: &str, voids: Voids, sender: R, out: &mut RoomOutputs<R>) {
        self.operate(name, Queued::EndSessions(voids), sender, out);
    }

    /// Issues `count` invitations, which must be within [`super::limits::INVITATION_COUNT`]. The reply has
    /// their serial numbers in `invitations`.
    pub fn invite(&mut self, name: &str, count: u32, sender: R, out: &mut RoomOutputs<R>) {
        self.operate(name, Queued::Invite(count), sender, out);
    }

    pub fn delete(&mut self, name: &str, sender: R, out: &mut RoomOutputs<R>) {
        self.operate(name, Queued::Delete, sender, out);
    }

    /// Returns the name of the `index`th room that needs another gateway for its health check, if there is one.
    ///
    /// # Errors
    /// This node is not the leader.
    pub fn discover(&self, now_ms: u64, index: usize) -> Result<Option<&str>, Rejection> {
        let mut rooms = self.rooms.values().filter(|room| {
            !room.record.header().settings.health_check.url.is_empty()
                && room
                    .scheduler
                    .as_ref()
                    .is_some_and(|it| it.health.needs_assistance(now_ms))
        });
        self.not_served()
            .map(|_| rooms.nth(index).map(|it| it.record.name()))
    }

    /// When [`Self::advance`] should next run. The time may be in the past.
    #[inline]
    pub fn next_deadline_ms(&self) -> Option<u64> {
        (self.is_leader && !self.rooms.is_empty()).then_some(self.work_at_ms.min(self.sweep_at_ms))
    }

    /// Proposes the commands that are due. If the log has no space, no number is issued or called.
    pub fn advance(&mut self, now: Now, has_space: bool, out: &mut RoomOutputs<R>) {
        let is_sweep_due = now.ms >= self.sweep_at_ms;
        if is_sweep_due {
            self.sweep_at_ms = now.ms + SWEEP_INTERVAL_MS;
        }
        self.work_at_ms = u64::MAX;
        for Room {
            record,
            reservation,
            scheduler,
        } in self.rooms.values_mut()
        {
            let Some(scheduler) = scheduler else { return };
            if is_sweep_due {
                scheduler.request_sweep();
            }
            if scheduler.next_deadline_ms(record) <= now.ms {
                self.backlog -= scheduler.backlog();
                scheduler.advance(now, record, reservation, self.usable_format, has_space, out);
                self.backlog += scheduler.backlog();
            }
            self.work_at_ms = self.work_at_ms.min(scheduler.next_deadline_ms(record));
        }
    }

    /// Applies a committed command, or one from a snapshot.
    pub fn apply(&mut self, now: Now, command: &RoomCommand, out: &mut RoomOutputs<R>) {
        let name = command.name.as_bytes();
        let Some(room) = self.rooms.get_mut(name) else {
            if let RoomOperation::Create(header) = &command.operation {
                let record = Record::new(
                    now.ms,
                    command.name.clone(),
                    command.clock_ms,
                    Header::clone(header),
                );
                self.insert(now, record, out);
            }
            return;
        };
        if let Some(scheduler) = &room.scheduler {
            assert!(
                scheduler.in_flight() == Some(command),
                "a leader applies only its own commands"
            );
            self.backlog -= scheduler.backlog();
        }
        match &command.operation {
            RoomOperation::Create(_) => {}
            RoomOperation::Page { state, runs } => room.record.restore_page(*state, runs),
            RoomOperation::Update(update) => {
                if let Some(scheduler) = &mut room.scheduler {
                    scheduler.committed(now, &mut room.record, command.clock_ms, update, out);
                    self.backlog += scheduler.backlog();
                    self.work_at_ms = self
                        .work_at_ms
                        .min(scheduler.next_deadline_ms(&room.record));
                } else {
                    room.record.update(command.clock_ms, update);
                    room.record.set_clock(now.ms, command.clock_ms);
                }
            }
            RoomOperation::Delete => {
                if let Some(scheduler) = room.scheduler.take() {
                    scheduler.deleted(now, &room.record, out);
                }
                return drop(self.rooms.remove(name));
            }
        }
        room.reservation.set_numbers(room.record.memory_numbers());
    }

    /// Removes all rooms, because a snapshot from the leader follows.
    pub fn reset(&mut self, out: &mut RoomOutputs<R>) {
        self.step_down(out);
        self.rooms.clear();
    }

    /// The current records, for a snapshot.
    pub fn capture(&self) -> RoomCapture {
        RoomCapture::new(self.rooms.values().map(|it| it.record.clone()).collect())
    }

    /// The sum of the records' hashes, for the state hash that nodes compare. A sum does not depend on how the
    /// rooms are sharded.
    pub fn state_sum(&self) -> u128 {
        self.rooms
            .values()
            .map(|it| it.record.hash())
            .fold(0, u128::wrapping_add)
    }

    /// The updates and deletions that are proposed and not yet applied.
    pub fn in_flight(&self) -> impl Iterator<Item = &RoomCommand> {
        self.rooms
            .values()
            .filter_map(|it| it.scheduler.as_ref()?.in_flight())
    }

    /// The status of each room, sorted by name.
    pub fn status(&self, now: Now) -> Vec<RoomStatus> {
        self.rooms
            .values()
            .map(|it| RoomStatus::new(now.ms, &it.record, it.scheduler.as_deref()))
            .collect()
    }

    fn insert(&mut self, now: Now, record: Record, out: &mut RoomOutputs<R>) {
        let mut reservation = match self.creating.remove(record.name()) {
            Some((sender, reservation)) => {
                out.replies
                    .push((sender, Ok(RoomReply::Info(record.info(now, 1_000)))));
                reservation
            }
            None => Reservation::new(&self.quota, self.limits.numbers),
        };
        reservation.set_numbers(0);
        let scheduler = self
            .is_leader
            .then(|| Scheduler::new(now.ms, &record, self.limits, Start::NewRoom).into());
        self.rooms.insert(
            record.name().as_bytes().into(),
            Room {
                record,
                reservation,
                scheduler,
            },
        );
    }

    fn operate(&mut self, name: &str, command: Queued, sender: R, out: &mut RoomOutputs<R>) {
        let backlog_max = self.limits.queued_requests + OPERATOR_RESERVE;
        self.enqueue(name.as_bytes(), command, backlog_max, sender, out);
    }

    fn enqueue(
        &mut self,
        name: &[u8],
        request: Queued,
        backlog_max: usize,
        sender: R,
        out: &mut RoomOutputs<R>,
    ) {
        match self
            .rooms
            .get_mut(name)
            .and_then(|room| Some((room.scheduler.as_mut()?, &room.record)))
        {
            None => out.replies.push((sender, self.not_served())),
            Some(_) if self.backlog >= backlog_max => {
                out.replies.push((sender, Err(Rejection::Busy)))
            }
            Some((scheduler, record)) => {
                self.backlog += request.weight();
                scheduler.enqueue(sender, request);
                self.work_at_ms = self.work_at_ms.min(scheduler.next_deadline_ms(record));
            }
        }
    }

    fn not_served(&self) -> RoomResult {
        match self.is_leader {
            true => Ok(RoomReply::NotFound),
            false => Err(Rejection::NotLeader),
        }
    }
}
