//! Turns ready calls into frames.

use std::time::Duration;

use ticketing_protocol::Request as V3;
use ticketing_protocol::extension::{ExtAcquire, ExtRequest, Sharing, Target, VERSION};
use ticketing_protocol::limits::WAIT_MS_MAX;

use super::call::{Kind, Stage};
use super::link::{Request, Sent};
use super::{CallId, Core, NEVER, Time};
use crate::error::Unknown;
use crate::limits::{
    IN_FLIGHT_MAX, IN_FLIGHT_RELEASE_RESERVE, NAMED_SENDS_MAX, RELEASE_TIMEOUT, REPLY_GRACE,
    WRITE_CHUNK,
};

impl Core {
    /// Whether [`transmit`](Self::transmit) has work to do for this link.
    pub fn wants_transmit(&self, index: usize) -> bool {
        let link = &self.links[index];
        let (takes_releases, takes_acquires) = self.capacity(index);
        let has_routed = (takes_releases && !self.ready_releases.is_empty())
            || (takes_acquires && !self.ready_acquires.is_empty());
        link.is_control_due
            || (takes_releases && !link.ready_cancels.is_empty())
            || (has_routed && self.route() == Some(index))
    }

    /// Appends up to about [`WRITE_CHUNK`] bytes for this link to `out`. They count as sent at
    /// `now`, so call this only after the socket has taken the previous output.
    pub fn transmit(&mut self, now: Time, index: usize, out: &mut Vec<u8>) {
        let start = out.len();
        let link = &mut self.links[index];
        if link.is_up() && !link.awaits_reply() {
            link.silent_since = now;
        }
        if std::mem::take(&mut link.is_control_due) {
            let hello = ExtRequest::Hello {
                version: VERSION,
                client_id: self.config.client_id,
                name: &self.config.name,
            };
            let frame = if link.is_up() {
                ExtRequest::Ping
            } else {
                hello
            };
            frame.encode(out);
        }
        let is_route = self.route() == Some(index);
        while out.len() - start < WRITE_CHUNK
            && let Some(id) = self.pop_ready(index, is_route)
        {
            self.send(now, index, id, out);
        }
        if out.len() > start {
            self.links[index].sent_at = now;
            self.stats.writes += 1;
        }
    }

    /// Whether the link can take another release, and another acquire.
    fn capacity(&self, index: usize) -> (bool, bool) {
        let in_flight = self.links[index].requests.len();
        (
            in_flight < IN_FLIGHT_MAX + IN_FLIGHT_RELEASE_RESERVE,
            in_flight < IN_FLIGHT_MAX,
        )
    }

    /// Cancels and releases go first, because other clients are waiting for them.
    fn pop_ready(&mut self, index: usize, is_route: bool) -> Option<CallId> {
        let (takes_releases, takes_acquires) = self.capacity(index);
        let queues = [
            (takes_releases, &mut self.links[index].ready_cancels),
            (takes_releases && is_route, &mut self.ready_releases),
            (takes_acquires && is_route, &mut self.ready_acquires),
        ];
        let (_, queue) = queues
            .into_iter()
            .find(|(is_open, queue)| *is_open && !queue.is_empty())?;
        queue.pop_first().map(|(_, id)| id)
    }

    fn send(&mut self, now: Time, index: usize, id: CallId, out: &mut Vec<u8>) {
        let is_extended = self.is_extended();
        let call = self.calls.get_mut(&id).expect("a ready call is pending");
        let named = call.named.as_deref().copied();
        if call.attempt == 0 {
            // The client may have been too busy to send it earlier.
            call.reply_by = call.reply_by.max(now + REPLY_GRACE);
        } else if now >= call.send_by || (named.is_some() && call.attempt == NAMED_SENDS_MAX) {
            return self.give_up(id, Unknown::NoReply);
        }
        let link = &mut self.links[index];
        // From here on, grants of earlier attempts are no longer accepted.
        call.attempt += 1;
        call.stage = Stage::Sent {
            link: index,
            term: link.term,
            lost_at: NEVER,
        };
        self.last_id += 1;
        let (request_id, target) = (self.last_id, call.keys.target());
        let sent = match call.kind {
            Kind::Acquire(acquire) => {
                self.stats.acquires_sent += 1;
                self.stats.resumed += u64::from(call.doubt.is_some());
                let frame = ExtAcquire {
                    request_id,
                    acquire_id: id,
                    attempt: named.map_or(call.attempt, |it| it.wire_number(call.attempt)),
                    sequence: call.sequence(),
                    name: named.map(|it| it.name),
                    wait_ms: acquire.wait_until.map_or(0, |until| wait_ms(now, until)),
                    lease_s: acquire.lease_s,
                    target,
                    sharing: Sharing {
                        modes: call.keys.modes(acquire.max_holders),
                        dismissible: acquire.dismissible,
                        watches_position: acquire.watches_position,
                    },
                };
                if is_extended {
                    ExtRequest::Acquire(frame).encode(out);
                } else {
                    plain_acquire(&frame).encode(out);
                }
                Sent::Acquire {
                    keys: call.keys.clone(),
                    valid_until: now + Duration::from_secs(acquire.lease_s.into()),
                }
            }
            Kind::Release {
                token,
                ref dismissal,
            } => {
                self.stats.releases_sent += 1;
                let frame = match dismissal.as_deref() {
                    Some(&dismissal) => ExtRequest::Dismiss {
                        request_id,
                        token,
                        target,
                        dismissal,
                    },
                    None => ExtRequest::V3(release(request_id, token, target)),
                };
                frame.encode(out);
                Sent::Release {
                    is_set: call.keys.is_set(),
                }
            }
            Kind::Room(ref request) => {
                let (name, request) = (target.first_key(), request.convert());
                ExtRequest::Room {
                    request_id,
                    name,
                    request,
                }
                .encode(out);
                Sent::Room
            }
            Kind::Cancel { .. } | Kind::CancelNamed => {
                let acquire_id = match call.kind {
                    Kind::Cancel { acquire_id } => acquire_id,
                    _ => id,
                };
                self.stats.cancels_sent += 1;
                call.send_by = call.send_by.min(now + RELEASE_TIMEOUT);
                call.reply_by = call.send_by;
                self.sweep_at = self.sweep_at.min(call.timeout());
                let key = target.first_key();
                ExtRequest::Cancel {
                    request_id,
                    acquire_id,
                    key,
                    // It supersedes every send of the same call.
                    named: named.map(|it| (it.name, it.wire_number(NAMED_SENDS_MAX + 1))),
                }
                .encode(out);
                Sent::Cancel
            }
        };
        let request = Request {
            call: id,
            attempt: call.attempt,
            notices: self.notices,
            sent,
        };
        link.requests.insert(request_id, request);
    }
}

/// The remaining wait, rounded up. It is never 0, which would turn TimedOut into Busy.
fn wait_ms(now: Time, until: Time) -> u32 {
    let micros = until.saturating_sub(now).as_micros() as u64;
    micros.div_ceil(1_000).clamp(1, WAIT_MS_MAX.into()) as u32
}

fn release(request_id: u64, token: u64, target: Target<'_>) -> V3<'_> {
    match target {
        Target::Key(key) => V3::Release {
            request_id,
            token,
            key,
        },
        Target::Set(keys) => V3::ReleaseSet {
            request_id,
            token,
            keys,
        },
    }
}

fn plain_acquire<'a>(frame: &ExtAcquire<'a>) -> V3<'a> {
    let (request_id, lease_s) = (frame.request_id, frame.lease_s);
    let wait_s = frame.wait_ms.div_ceil(1_000) as u8;
    match frame.target {
        Target::Key(key) => V3::Acquire {
            request_id,
            wait_s,
            lease_s,
            key,
        },
        Target::Set(keys) => V3::AcquireSet {
            request_id,
            wait_s,
            lease_s,
            keys,
        },
    }
}
