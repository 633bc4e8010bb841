//! Validates replies and applies them to their calls.

use std::time::Duration;

use ticketing_protocol::extension::{
    ExtReply, ParsedExtReply, TOPOLOGY_VERSION, VERSION, parse_ext_reply,
};
use ticketing_protocol::limits::VOTERS_MAX;
use ticketing_protocol::{ErrorCode, Reply, RequestKind, SLOT_UNKNOWN};

use super::call::{Call, Kind, Stage};
use super::link::{Request, Sent, State};
use super::{CallId, Core, Event, Grant, Keys, Mode, QueuePosition, Time, bug};
use crate::error::{
    AcquireError, Fault, InvalidArgument, LinkError, NotAcquired, ReleaseError, Unknown,
};
use crate::{Released, RoomError};

/// The microseconds credited per millisecond of queueing, since the server's clock may run fast.
const QUEUED_US_PER_MS: u64 = 999;

impl Core {
    /// Handles bytes that arrived on a link after its handshake. Ignored if the link is down.
    pub fn received(&mut self, now: Time, index: usize, bytes: &[u8]) {
        let link = &mut self.links[index];
        if matches!(
            link.state,
            State::Unused | State::Down { .. } | State::Connecting
        ) {
            return;
        }
        self.stats.reads += 1;
        link.silent_since = now;
        link.is_probed = false;
        let mut buffer = std::mem::take(&mut link.partial);
        buffer.extend_from_slice(bytes);
        match self.on_frames(now, index, &buffer) {
            Ok(consumed) => {
                buffer.drain(..consumed);
                self.links[index].partial = buffer;
            }
            Err(fault) => {
                let address = self.address(index);
                self.disconnected(now, index, LinkError::Protocol { address, fault });
            }
        }
    }

    fn on_frames(&mut self, now: Time, index: usize, bytes: &[u8]) -> Result<usize, Fault> {
        let mut at = 0;
        loop {
            match parse_ext_reply(&bytes[at..]) {
                ParsedExtReply::Frame { reply, consumed } => {
                    self.on_frame(now, index, reply)?;
                    at += consumed;
                }
                ParsedExtReply::Topology { topology, consumed } => {
                    if self.config.mode == Mode::Single && !topology.addresses.is_empty() {
                        return Err(Fault::Slot);
                    }
                    self.links[index].topology = *topology;
                    self.discover(now);
                    at += consumed;
                }
                ParsedExtReply::Room {
                    request_id,
                    reply,
                    consumed,
                } => {
                    self.on_room_reply(index, request_id, reply)?;
                    at += consumed;
                }
                ParsedExtReply::Incomplete { .. } => return Ok(at),
                ParsedExtReply::Malformed(malformed) => return Err(malformed.into()),
            }
        }
    }

    fn on_frame(&mut self, now: Time, index: usize, reply: ExtReply) -> Result<(), Fault> {
        self.check_slot(index, reply)?;
        if let Some(request_id) = reply.request_id() {
            return self.on_reply(now, index, request_id, reply);
        }
        match reply {
            ExtReply::Hello {
                version,
                term,
                slot,
            } => {
                if !(TOPOLOGY_VERSION..=VERSION).contains(&version) || self.links[index].is_up() {
                    return Err(Fault::Hello);
                }
                self.link_up(now, index);
                self.on_notice(now, index, term, slot);
            }
            ExtReply::Leader { term, slot } => self.on_notice(now, index, term, slot),
            ExtReply::V3(Reply::Leader { slot }) if !self.is_extended() => {
                self.on_leader_hint(index, slot)
            }
            _ => {}
        }
        Ok(())
    }

    fn check_slot(&self, index: usize, reply: ExtReply) -> Result<(), Fault> {
        let mode = self.config.mode;
        let voters = match self.links[index].topology.addresses.len() {
            0 => VOTERS_MAX,
            count => count as u8,
        };
        let is_valid = match reply {
            ExtReply::V3(reply) => reply.allowed_in(mode, voters),
            ExtReply::Hello { slot, .. } | ExtReply::Leader { slot, .. } => {
                slot == SLOT_UNKNOWN || (mode == Mode::Cluster && slot < voters)
            }
            _ => true,
        };
        is_valid.then_some(()).ok_or(Fault::Slot)
    }

    /// Removes the request that a reply names, and records that the link works.
    pub(super) fn take_request(
        &mut self,
        index: usize,
        request_id: u64,
        fits_reply: impl FnOnce(&Sent) -> bool,
    ) -> Result<Request, Fault> {
        let link = &mut self.links[index];
        let request = link
            .requests
            .swap_remove(&request_id)
            .ok_or(Fault::UnknownRequest(request_id))?;
        if !fits_reply(&request.sent) {
            return Err(Fault::WrongKind(request_id));
        }
        link.backoff.reset();
        self.is_leaderless = false;
        Ok(request)
    }

    fn on_reply(
        &mut self,
        now: Time,
        index: usize,
        request_id: u64,
        reply: ExtReply,
    ) -> Result<(), Fault> {
        let request = self.take_request(index, request_id, |it| is_allowed(reply, it))?;
        self.stats.count(reply);
        let (token, queued_ms) = match reply {
            ExtReply::Acquired {
                token, queued_ms, ..
            } => (token, queued_ms),
            ExtReply::V3(Reply::Acquired { token, .. } | Reply::SetAcquired { token, .. }) => {
                (token, 0)
            }
            ExtReply::Queued {
                sequence, position, ..
            } => {
                self.on_queued(
                    &request,
                    QueuePosition {
                        ahead: position.ahead,
                        estimated_wait: position.wait_ms.map(|it| Duration::from_millis(it.into())),
                        sequence,
                        attempt: request.attempt,
                    },
                );
                self.links[index].requests.insert(request_id, request);
                return Ok(());
            }
            ExtReply::V3(Reply::Released { .. } | Reply::SetReleased { .. })
            | ExtReply::Cancelled { .. } => {
                // The success of any attempt completes a release or Cancel.
                if self.calls.contains_key(&request.call) {
                    self.finish_release(request.call, Ok(Released::Released));
                }
                return Ok(());
            }
            ExtReply::V3(reply) => {
                self.on_failure(now, index, &request, reply);
                return Ok(());
            }
            ExtReply::Dismissed {
                key_index, reason, ..
            } => {
                let key = match &request.sent {
                    Sent::Acquire { keys, .. } => keys.get(key_index),
                    _ => None,
                };
                let why = NotAcquired::Dismissed {
                    key: key.ok_or(Fault::WrongKind(request_id))?,
                    reason: reason.as_str().into(),
                };
                self.refuse(now, &request, why);
                return Ok(());
            }
            ExtReply::Held { .. } => {
                self.refuse(now, &request, NotAcquired::Held);
                return Ok(());
            }
            // Another sender has taken over, and resending cannot change that.
            _ if self
                .calls
                .get(&request.call)
                .is_some_and(|it| it.named.is_some()) =>
            {
                match request.sent {
                    Sent::Cancel => {
                        self.finish_release(request.call, Err(ReleaseError::Superseded))
                    }
                    _ => self.refuse(now, &request, NotAcquired::Superseded),
                }
                return Ok(());
            }
            // Stale does not prove that the owner holds nothing.
            _ => {
                self.on_failure(now, index, &request, Reply::Indeterminate { request_id });
                return Ok(());
            }
        };
        if let Sent::Acquire { keys, valid_until } = request.sent {
            let queued = Duration::from_micros(u64::from(queued_ms) * QUEUED_US_PER_MS);
            let grant = Grant {
                token,
                cluster_id: self.links[index].topology.cluster_id,
                valid_until: valid_until + queued,
                attempt: request.attempt,
                position: None,
            };
            self.on_grant(now, request.call, keys, grant);
        }
        Ok(())
    }

    fn refuse(&mut self, now: Time, request: &Request, why: NotAcquired) {
        if self.end_attempt(now, request).is_some() {
            self.fail_acquire(request.call, AcquireError::NotAcquired(why));
        }
    }

    fn on_queued(&mut self, request: &Request, position: QueuePosition) {
        if let Some(call) = self.calls.get_mut(&request.call)
            && call.attempt == request.attempt
            && let Kind::Acquire(acquire) = &mut call.kind
        {
            call.pauses = 0;
            let sequence = acquire.position.get_or_insert(position).sequence;
            let position = QueuePosition {
                sequence,
                ..position
            };
            self.events.push_back(Event::Queued(request.call, position));
        }
    }

    /// The safety rule: accept a grant only for the latest attempt of an acquire that has not ended.
    fn on_grant(&mut self, now: Time, id: CallId, keys: Keys, mut grant: Grant) {
        match self.calls.get(&id) {
            Some(call) if call.attempt == grant.attempt || bug::AcceptsOlderAttempt.injected() => {
                if let Kind::Acquire(acquire) = self.finish(id).kind {
                    grant.position = acquire.position;
                }
                self.events.push_back(Event::Acquired(id, Ok(grant)));
            }
            None if bug::AcceptsAfterCancel.injected() => {
                self.events.push_back(Event::Acquired(id, Ok(grant)))
            }
            _ if bug::ReturnsGrantByCancel.injected() => {
                self.start_cancel(id, keys, Stage::Ready, None)
            }
            _ => {
                // Release by token, because Cancel would also release a later attempt's grant.
                self.stats.unwanted_grants += 1;
                self.release_in_background(now, keys, grant.token);
            }
        }
    }

    fn on_failure(&mut self, now: Time, index: usize, request: &Request, reply: Reply) {
        let (id, route) = (request.call, self.route());
        let is_redirect = matches!(
            reply,
            Reply::Moved { .. }
                | Reply::Error {
                    code: ErrorCode::NotActive | ErrorCode::NoLeader,
                    ..
                }
        );
        if is_redirect && route == Some(index) && self.config.mode == Mode::Cluster {
            self.fallback = (index + 1) % self.links.len();
        }
        if matches!(
            reply,
            Reply::Error {
                code: ErrorCode::NoLeader,
                ..
            }
        ) && request.notices == self.notices
        {
            self.is_leaderless = true;
            // The presumed leader is not just out of this client's reach.
            self.leader = self.leader.filter(|&slot| self.link_of(slot).is_some());
        }
        if let Reply::Moved { slot, .. } = reply {
            self.on_leader_hint(index, slot);
        }
        let Some(call) = self.end_attempt(now, request) else {
            return;
        };
        let is_acquire = call.is_acquire();
        match reply {
            _ if is_redirect => {
                call.suspend_cancel_deadline();
                self.retry(now, request);
            }
            Reply::Error {
                code: ErrorCode::PermissionDenied,
                ..
            } if call.is_room() => {
                self.finish_room(id, Err(InvalidArgument::PermissionDenied.into()))
            }
            _ if call.is_room() => self.finish_room(id, Err(RoomError::Unavailable)),
            Reply::TimedOut { .. } => {
                self.fail_acquire(id, AcquireError::NotAcquired(NotAcquired::TimedOut))
            }
            Reply::Busy { .. } if is_acquire => {
                // Version 3 has one reply for both causes.
                let tries_once = matches!(call.kind, Kind::Acquire(it) if it.wait_until.is_none());
                let why = if tries_once && !self.is_extended() {
                    NotAcquired::Held
                } else {
                    NotAcquired::Overloaded
                };
                self.fail_acquire(id, AcquireError::NotAcquired(why))
            }
            Reply::Error {
                code: ErrorCode::PermissionDenied,
                ..
            } if is_acquire => self.fail_acquire(id, InvalidArgument::PermissionDenied.into()),
            Reply::Error { code, .. } if is_acquire => {
                self.fail_acquire(id, InvalidArgument::Rejected(code).into())
            }
            Reply::Error { code, .. } => self.finish_release(id, Err(ReleaseError::Rejected(code))),
            Reply::NotFound { .. } if call.doubt.is_some() => {
                self.finish_release(id, Ok(Released::NotCurrentAfterRetry))
            }
            Reply::NotFound { .. } => self.finish_release(id, Ok(Released::NotCurrent)),
            _ => {
                call.doubt = Some(Box::new(Unknown::Server));
                // A single node that lost its state gives this reply to every resume.
                let is_futile = is_acquire && call.attempt > 1 && self.config.mode == Mode::Single;
                if self.may_repeat(id) && !is_futile {
                    self.retry(now, request);
                } else {
                    self.give_up(id, Unknown::Server);
                }
            }
        }
    }

    /// Returns the call of a refused request, if that was its latest attempt.
    fn end_attempt(&mut self, now: Time, request: &Request) -> Option<&mut Call> {
        let call = self.calls.get_mut(&request.call)?;
        if call.attempt != request.attempt || call.sent_on().is_none() {
            return None;
        }
        // The attempt is no longer outstanding, so it needs no Cancel unless it is in doubt.
        call.stage = Stage::Paused { until: now };
        Some(call)
    }

    fn retry(&mut self, now: Time, request: &Request) {
        if request.notices == self.notices {
            self.pause(now, request.call);
        } else {
            // The notice that would end the pause has arrived already.
            self.call(request.call).pauses = 0;
            self.set_stage(request.call, Stage::Ready);
        }
    }

    fn finish_release(&mut self, id: CallId, result: Result<Released, ReleaseError>) {
        if let Kind::Release { .. } | Kind::CancelNamed = self.finish(id).kind {
            self.events.push_back(Event::Released(id, result));
        }
    }
}

fn is_allowed(reply: ExtReply, sent: &Sent) -> bool {
    let ExtReply::V3(reply) = reply else {
        return match reply {
            ExtReply::Cancelled { .. } => matches!(sent, Sent::Cancel),
            ExtReply::Stale { .. } => matches!(sent, Sent::Acquire { .. } | Sent::Cancel),
            _ => matches!(sent, Sent::Acquire { .. }),
        };
    };
    match sent {
        // A named acquire whose terms differ from those of an earlier attempt.
        Sent::Acquire { .. }
            if matches!(
                reply,
                Reply::Error {
                    code: ErrorCode::GroupMismatch,
                    ..
                }
            ) =>
        {
            true
        }
        Sent::Acquire { keys, .. } if keys.is_set() => reply.allowed_for(RequestKind::AcquireSet),
        Sent::Acquire { .. } => reply.allowed_for(RequestKind::Acquire),
        Sent::Release { is_set: true } => reply.allowed_for(RequestKind::ReleaseSet),
        Sent::Release { is_set: false } => reply.allowed_for(RequestKind::Release),
        Sent::Cancel | Sent::Room => matches!(
            reply,
            Reply::Busy { .. }
                | Reply::Moved { .. }
                | Reply::Indeterminate { .. }
                | Reply::Error { .. }
        ),
    }
}
