//! Routes the lock table's replies to their requesters.

use ticketing_protocol::extension::ExtReply;
use ticketing_protocol::reply::{ErrorCode, Reply};

use super::connection::ReplyFormat;
use super::{ConnectionId, Shard};
use crate::bug;
use crate::channels::messages::{LeaderState, Routed, ToReplica};
use crate::locks::{LockReply, Origin, Position, Refusal, Sequence};
use crate::metrics::counters::between_us;

/// The order of a turn's replies. The sooner a client has a lock, the sooner it can release it, and
/// that matters most for a key with a wait queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Urgency {
    Handoff,
    Grant,
    Other,
}

impl Urgency {
    fn of(reply: LockReply) -> Self {
        match reply {
            LockReply::Acquired { queued_ms: 1.., .. } => Self::Handoff,
            LockReply::Acquired { .. } => Self::Grant,
            _ => Self::Other,
        }
    }
}

impl Shard {
    pub(super) fn route_replies(&mut self) {
        // Releasing an undeliverable grant can produce further replies.
        while !self.outputs.replies.is_empty() {
            let count = self.outputs.replies.len();
            for urgency in [Urgency::Handoff, Urgency::Grant, Urgency::Other] {
                for position in 0..count {
                    let (origin, reply) = self.outputs.replies[position];
                    if Urgency::of(reply) == urgency {
                        self.route_reply(origin, reply);
                    }
                }
            }
            self.outputs.replies.drain(..count);
        }
    }

    fn route_reply(&mut self, origin: Origin, reply: LockReply) {
        use LockReply::{GroupMismatch, Moved, NotActive, NotFound, Released};
        let has_ended = matches!(reply, Released | NotFound | GroupMismatch);
        match origin {
            Origin::Client {
                shard,
                connection,
                request_id,
            } => match shard == self.setup.id {
                true => self.deliver(shard, connection, request_id, reply),
                false => {
                    // The other shard may not have heard of the new leader yet.
                    let reply = match (reply, self.leadership.state()) {
                        (NotActive, LeaderState::Follower(Some(slot))) => Moved(slot),
                        _ => reply,
                    };
                    self.to_shards[usize::from(shard)].reply(connection, request_id, reply);
                }
            },
            Origin::Peer { number, token, .. } if has_ended => {
                self.to_replica.push(ToReplica::PeerReleased {
                    peer: self.orphans.peer(number),
                    number: token,
                });
            }
            Origin::Orphan { token, .. } if has_ended => self.orphans.done(token),
            // The release will be retried.
            Origin::Peer { .. } | Origin::Orphan { .. } => {}
            Origin::Operator { number, .. } => self.on_forced_release(number, reply),
            Origin::Reservation(_) => unreachable!("a reservation gets no reply"),
        }
    }

    /// Passes a reply from `shard` to a client of this shard.
    pub(super) fn deliver(
        &mut self,
        shard: u16,
        id: ConnectionId,
        request_id: u64,
        reply: LockReply,
    ) {
        if let LockReply::Queued { sequence, position } = reply {
            return self.deliver_queued(id, request_id, sequence, position);
        }
        if let Some(request) = self.connections.end_request(id, request_id) {
            let elapsed_us = between_us(request.arrived_us, self.now_us as u32);
            let shedder = &mut self.shedders[usize::from(shard)];
            if request.is_in_service() {
                shedder.leave_service();
            }
            match reply {
                LockReply::Acquired { queued_ms, .. } => {
                    self.setup.counters.acquire_us.record(elapsed_us);
                    let queued_us = u64::from(queued_ms) * 1_000;
                    shedder.replied(self.now_us, elapsed_us.saturating_sub(queued_us));
                }
                LockReply::Released if request.format != ReplyFormat::Cancel => {
                    self.setup.counters.release_us.record(elapsed_us);
                    shedder.replied(self.now_us, elapsed_us);
                }
                LockReply::Busy(Refusal::CredentialLocks) => {
                    let credential = self.connections.get(id).and_then(|it| it.login.named());
                    credential.inspect(|it| it.usage.limited.add(1));
                }
                _ => {}
            }
            self.reply_as(request.format, id, request_id, reply);
        }
        if let LockReply::Acquired { grant, .. } = reply {
            match self.connections.get_mut(id) {
                Some(connection) => connection.track_grant(shard, grant),
                None => self.route(shard, Routed::Undelivered(grant)),
            }
        }
    }

    /// Sends a waiter's first Queued at once, because a resume needs its sequence number.
    fn deliver_queued(
        &mut self,
        id: ConnectionId,
        request_id: u64,
        sequence: Sequence,
        position: Position,
    ) {
        let Some(connection) = self.connections.get_mut(id) else {
            return;
        };
        let request = connection.queue_request(request_id);
        if request.is_queued {
            let now_ms = self.now_ms();
            self.connections
                .update_position(now_ms, id, request_id, sequence, position);
            return;
        }
        self.shedders[usize::from(request.shard)].leave_service();
        if request.format == ReplyFormat::ExtendedAcquire {
            let reply = LockReply::Queued { sequence, position };
            self.reply_as(request.format, id, request_id, reply);
        }
    }

    pub(super) fn reply_as(
        &mut self,
        format: ReplyFormat,
        id: ConnectionId,
        request_id: u64,
        reply: LockReply,
    ) {
        if let LockReply::Busy(refusal) = reply {
            self.setup.counters.refusals(refusal).add(1);
            // Version 3 sends Busy for a held key too, but that is no failure.
            if refusal != Refusal::KeyHeld && format != ReplyFormat::Room {
                self.setup.counters.replies_busy.increment();
            }
        }
        self.reply(id, self.frame(request_id, format, reply));
    }

    /// Counts and buffers the reply to a request.
    pub(super) fn reply(&mut self, id: ConnectionId, reply: impl Into<ExtReply>) {
        use ExtReply::V3;
        let (counters, reply) = (&self.setup.counters, reply.into());
        match reply {
            V3(Reply::Acquired { .. } | Reply::SetAcquired { .. }) | ExtReply::Acquired { .. } => {
                counters.replies_acquired.increment()
            }
            V3(Reply::Released { .. } | Reply::SetReleased { .. }) => {
                counters.replies_released.increment()
            }
            V3(Reply::NotFound { .. }) => counters.replies_not_found.increment(),
            V3(Reply::TimedOut { .. }) => counters.replies_timed_out.increment(),
            V3(Reply::Indeterminate { .. }) => counters.replies_indeterminate.increment(),
            V3(Reply::Moved { .. }) => counters.replies_moved.increment(),
            V3(Reply::Error { .. }) => counters.replies_error.increment(),
            ExtReply::Dismissed { .. } => counters.replies_dismissed.increment(),
            ExtReply::Stale { .. } => counters.stale_attempts.increment(),
            _ => {}
        }
        self.connections.reply(id, |out| reply.encode(out));
    }

    fn frame(&self, request_id: u64, format: ReplyFormat, reply: LockReply) -> ExtReply {
        match reply {
            LockReply::Acquired {
                token, queued_ms, ..
            } => match format {
                ReplyFormat::ExtendedAcquire => ExtReply::Acquired {
                    request_id,
                    token,
                    queued_ms,
                },
                ReplyFormat::AcquireSet => Reply::SetAcquired { request_id, token }.into(),
                _ => Reply::Acquired { request_id, token }.into(),
            },
            LockReply::Queued { sequence, position } => ExtReply::Queued {
                request_id,
                sequence,
                position,
            },
            LockReply::Dismissed { key_index, reason } => ExtReply::Dismissed {
                request_id,
                key_index,
                reason,
            },
            LockReply::Stale => ExtReply::Stale { request_id },
            LockReply::Released | LockReply::NotFound if format == ReplyFormat::Cancel => {
                ExtReply::Cancelled { request_id }
            }
            LockReply::Released if format == ReplyFormat::ReleaseSet => {
                Reply::SetReleased { request_id }.into()
            }
            LockReply::Released => Reply::Released { request_id }.into(),
            LockReply::NotFound => Reply::NotFound { request_id }.into(),
            LockReply::TimedOut => Reply::TimedOut { request_id }.into(),
            LockReply::Busy(refusal)
                if format == ReplyFormat::ExtendedAcquire && is_held(refusal) =>
            {
                ExtReply::Held { request_id }
            }
            LockReply::Busy(_) => Reply::Busy { request_id }.into(),
            LockReply::Indeterminate => Reply::Indeterminate { request_id }.into(),
            LockReply::NotActive => self.refusal(request_id).into(),
            LockReply::Moved(slot) => Reply::Moved { request_id, slot }.into(),
            LockReply::GroupMismatch => {
                let code = ErrorCode::GroupMismatch;
                Reply::Error { request_id, code }.into()
            }
        }
    }
}

/// Whether an extended acquire gets Held. Every other refusal means overload.
fn is_held(refusal: Refusal) -> bool {
    (refusal == Refusal::KeyHeld && !bug::OverloadedWhenHeld.injected())
        || bug::HeldWhenOverloaded.injected()
}
