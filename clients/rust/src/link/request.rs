//! Encodes requests and classifies their replies.

use std::time::Duration;

use ticketing_protocol::{Reply, Request, RequestKind};
use tokio::time::Instant;

use super::counters::Counters;
use crate::error::LinkError;
use crate::key::Keys;
use crate::limits::{RELEASE_REPLY_DEADLINE, SEND_GRACE, TRY_REPLY_DEADLINE};
use crate::release::Job;

#[derive(Debug)]
pub(crate) enum Body {
    Acquire {
        keys: Keys,
        /// How many seconds of the caller's wait timeout were left when this attempt started.
        wait_s: u8,
        lease_s: u8,
        /// When this attempt started.
        attempt_started: Instant,
        /// When the caller's wait is over.
        ends: Instant,
    },
    Release(Job),
}

/// The result of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CallResult {
    /// The server replied. The request was sent no earlier than `sent_at`.
    Reply { reply: Reply, sent_at: Instant },
    /// No part of the request was sent.
    NotSent,
    /// The request was not sent, because too many canceled or timed-out requests on this connection
    /// still await replies.
    Full,
    /// The connection closed after at least part of the request was sent.
    Lost(LinkError),
    /// The caller's deadline came first.
    Expired { sent: bool },
}

/// A frame's offset in the output stream, and its reply deadline.
pub(super) struct Due {
    pub(super) position: u64,
    pub(super) at: Instant,
}

impl Body {
    pub(super) fn kind(&self) -> RequestKind {
        match self {
            Self::Acquire { keys, .. } if keys.is_set() => RequestKind::AcquireSet,
            Self::Acquire { .. } => RequestKind::Acquire,
            Self::Release(job) if job.keys.is_set() => RequestKind::ReleaseSet,
            Self::Release(_) => RequestKind::Release,
        }
    }

    /// Appends the request's frame to `out`, which starts at stream offset `position`.
    pub(super) fn encode(
        &self,
        request_id: u64,
        now: Instant,
        out: &mut Vec<u8>,
        counters: &mut Counters,
        position: u64,
    ) -> Due {
        let position = position + out.len() as u64;
        match self {
            Self::Acquire {
                keys,
                wait_s,
                lease_s,
                attempt_started,
                ends,
            } => {
                counters.acquires_sent += 1;
                let wait_s = wait_to_send(*wait_s, *attempt_started, *ends, now);
                encode_acquire(keys, request_id, wait_s, *lease_s, out);
                let reply_within = match wait_s {
                    0 => TRY_REPLY_DEADLINE,
                    wait_s => Duration::from_secs(u64::from(wait_s)),
                };
                Due {
                    position,
                    at: now + reply_within,
                }
            }
            Self::Release(Job { keys, token, .. }) => {
                counters.releases_sent += 1;
                encode_release(keys, request_id, *token, out);
                Due {
                    position,
                    at: now + RELEASE_REPLY_DEADLINE,
                }
            }
        }
    }
}

/// The wait timeout to send to the server, less any time the request was delayed in the client.
pub(super) fn wait_to_send(
    wait_s: u8,
    attempt_started: Instant,
    ends: Instant,
    now: Instant,
) -> u8 {
    if now <= attempt_started + SEND_GRACE {
        return wait_s;
    }
    whole_seconds(ends.saturating_duration_since(now)).min(wait_s)
}

/// Rounds down to seconds, saturating at 255.
pub(crate) fn whole_seconds(duration: Duration) -> u8 {
    u8::try_from(duration.as_secs()).unwrap_or(u8::MAX)
}

fn encode_acquire(keys: &Keys, request_id: u64, wait_s: u8, lease_s: u8, out: &mut Vec<u8>) {
    match keys {
        Keys::One(key) => Request::Acquire {
            request_id,
            wait_s,
            lease_s,
            key: key.as_str().as_bytes(),
        },
        Keys::Set(set) => Request::AcquireSet {
            request_id,
            wait_s,
            lease_s,
            keys: set.as_set(),
        },
    }
    .encode(out);
}

fn encode_release(keys: &Keys, request_id: u64, token: u64, out: &mut Vec<u8>) {
    match keys {
        Keys::One(key) => Request::Release {
            request_id,
            token,
            key: key.as_str().as_bytes(),
        },
        Keys::Set(set) => Request::ReleaseSet {
            request_id,
            token,
            keys: set.as_set(),
        },
    }
    .encode(out);
}

impl CallResult {
    /// Whether a release with this result needs no retry.
    pub(super) fn settles_release(&self) -> bool {
        matches!(self, Self::Reply { reply, .. } if !is_retried(reply))
    }
}

/// Whether a release with this reply is tried again.
pub(crate) fn is_retried(reply: &Reply) -> bool {
    matches!(reply, Reply::Indeterminate { .. }) || is_redirect(reply)
}

/// Whether the reply proves that the request was not executed, so that it can be retried elsewhere.
pub(crate) fn is_redirect(reply: &Reply) -> bool {
    use ticketing_protocol::ErrorCode::{NoLeader, NotActive};
    match reply {
        Reply::Moved { .. } => true,
        Reply::Error { code, .. } => matches!(code, NotActive | NoLeader),
        _ => false,
    }
}

pub(super) fn token_of(reply: &Reply) -> Option<u64> {
    match *reply {
        Reply::Acquired { token, .. } | Reply::SetAcquired { token, .. } => Some(token),
        _ => None,
    }
}

pub(super) const fn id_of(tag: u32, slot: usize) -> u64 {
    ((tag as u64) << 32) | slot as u64
}

pub(super) const fn slot_of(id: u64) -> usize {
    (id & 0xffff_ffff) as usize
}

pub(super) const fn tag_of(id: u64) -> u32 {
    (id >> 32) as u32
}
