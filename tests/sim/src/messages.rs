//! Client requests and replies, with keys and key sets treated alike.

use std::fmt;
use std::rc::Rc;

use ticketing_core::locks::{Attempt, Dismissal, KeySet, Owner, Sequence, Sharing, Waiter};
use ticketing_protocol::extension::{ExtReply, ExtRequest, ParsedExt, Target, parse_ext_request};
use ticketing_protocol::{ErrorCode, Reply, Request as V3, SLOT_UNKNOWN};

use crate::clients::client_id;

#[derive(Clone, Debug)]
pub struct Request {
    /// See [`unique_id`].
    pub id: u64,
    /// A key or an encoded [`KeySet`]. No simulated key parses as a set.
    pub name: Rc<[u8]>,
    pub operation: Operation,
    pub sharing: Sharing,
    pub dismissal: Option<Dismissal>,
}

#[derive(Clone, Copy, Debug)]
pub enum Operation {
    Acquire {
        waiter: Waiter,
        lease_s: u8,
    },
    Release {
        token: u64,
    },
    /// The Cancel of a named acquire is itself an attempt.
    Cancel(Owner, Option<Attempt>),
}

/// The fields that an acquire shares with its Grant: lock name, lease in seconds and attempt. Only
/// the retries of a version 3 acquire have equal values.
pub type AcquireId = (Rc<[u8]>, u64, Option<Attempt>);

/// Makes a request ID unique among all clients.
pub fn unique_id(client: usize, request_id: u64) -> u64 {
    request_id * 100 + client as u64
}

impl Request {
    /// Parses a client's frame, and returns its length. Hello and Ping are not requests.
    pub fn parse(client: usize, bytes: &[u8]) -> Option<(Option<Self>, usize)> {
        let ParsedExt::Frame {
            request: Ok(frame),
            consumed,
        } = parse_ext_request(bytes)
        else {
            return None;
        };
        let owner = |acquire_id| Owner {
            client: client_id(client),
            acquire_id,
        };
        let acquire = |waiter, lease_s| Operation::Acquire { waiter, lease_s };
        let name_of = |target| match target {
            Target::Key(key) => key,
            Target::Set(keys) => keys.as_bytes(),
        };
        let (mut sharing, mut dismisses) = (Sharing::default(), None);
        let (name, operation) = match frame {
            ExtRequest::Dismiss {
                target,
                token,
                dismissal,
                ..
            } => {
                dismisses = Some(dismissal);
                (name_of(target), Operation::Release { token })
            }
            ExtRequest::Hello { .. } | ExtRequest::Ping | ExtRequest::Room { .. } => {
                return Some((None, consumed));
            }
            ExtRequest::V3(V3::Acquire {
                key,
                wait_s,
                lease_s,
                ..
            }) => (key, acquire(wait_s.into(), lease_s)),
            ExtRequest::V3(V3::AcquireSet {
                keys,
                wait_s,
                lease_s,
                ..
            }) => (keys.as_bytes(), acquire(wait_s.into(), lease_s)),
            ExtRequest::V3(V3::Release { key, token, .. }) => (key, Operation::Release { token }),
            ExtRequest::V3(V3::ReleaseSet { keys, token, .. }) => {
                (keys.as_bytes(), Operation::Release { token })
            }
            ExtRequest::Cancel {
                acquire_id,
                key,
                named,
                ..
            } => {
                let attempt = named.and_then(|(name, number)| {
                    Some(Attempt::new(
                        owner(acquire_id),
                        number.try_into().ok()?,
                        Some(name),
                    ))
                });
                let owner = attempt.map_or(owner(acquire_id), |it| it.owner);
                (key, Operation::Cancel(owner, attempt))
            }
            ExtRequest::Acquire(frame) => {
                let (owner, number) = (owner(frame.acquire_id), frame.attempt.try_into().ok()?);
                let waiter = Waiter::Owned {
                    attempt: Attempt::new(owner, number, frame.name),
                    sequence: frame.sequence,
                    wait_ms: frame.wait_ms,
                };
                sharing = frame.sharing;
                (name_of(frame.target), acquire(waiter, frame.lease_s))
            }
        };
        let (id, name) = (unique_id(client, frame.request_id()?), name.into());
        Some((
            Some(Self {
                id,
                name,
                operation,
                sharing,
                dismissal: dismisses,
            }),
            consumed,
        ))
    }

    pub fn wire_id(&self) -> u64 {
        self.id / 100
    }

    /// The attempt of a named acquire or of its Cancel.
    pub fn named(&self) -> Option<Attempt> {
        match self.operation {
            Operation::Acquire { waiter, .. } => waiter.attempt().filter(|it| it.is_named()),
            Operation::Cancel(_, attempt) => attempt,
            Operation::Release { .. } => None,
        }
    }

    pub fn acquires(&self) -> Option<(AcquireId, Waiter)> {
        let Operation::Acquire { waiter, lease_s } = self.operation else {
            return None;
        };
        Some((
            (self.name.clone(), lease_s.into(), waiter.attempt()),
            waiter,
        ))
    }
}

/// Splits a lock name into its keys.
pub fn keys_of(name: &[u8]) -> Vec<Rc<[u8]>> {
    match KeySet::parse(name) {
        Some(keys) => keys.iter().map(Rc::from).collect(),
        None => vec![Rc::from(name)],
    }
}

/// Formats a lock name as `key` or `key1+key2`.
pub fn display_name(name: &[u8]) -> String {
    let keys = keys_of(name);
    let keys = keys.iter().map(|key| String::from_utf8_lossy(key));
    keys.collect::<Vec<_>>().join("+")
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (id, name) = (self.id, display_name(&self.name));
        let Self {
            operation,
            sharing,
            dismissal,
            ..
        } = self;
        write!(
            f,
            "request {id} for {name}: {operation:?} {sharing:?} {dismissal:?}"
        )
    }
}

/// The result of a client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Queued {
        sequence: Sequence,
        ahead: u32,
    },
    Stale,
    Cancelled,
    /// A simulated client gives its release's token as the reason.
    Dismissed {
        key_index: u8,
        token: u64,
    },
    Acquired {
        token: u64,
        queued_ms: u32,
    },
    Released,
    NotFound,
    TimedOut,
    Held,
    Busy,
    Indeterminate,
    /// A redirect, with the leader's slot if it is known.
    Moved(Option<u8>),
    NoLeader,
    GroupMismatch,
}

impl Verdict {
    pub fn description(self) -> &'static str {
        match self {
            Self::Acquired { .. } => "replies: Acquired",
            Self::Queued { .. } => "replies: Queued",
            Self::Dismissed { .. } => "replies: Dismissed",
            Self::Stale => "replies: Stale",
            Self::Cancelled => "replies: Cancelled",
            Self::Released => "replies: Released",
            Self::NotFound => "replies: NotFound",
            Self::TimedOut => "replies: TimedOut",
            Self::Held => "replies: Held",
            Self::Busy => "replies: Busy",
            Self::Indeterminate => "replies: Indeterminate",
            Self::Moved(_) => "replies: Moved",
            Self::NoLeader => "replies: NoLeader",
            Self::GroupMismatch => "replies: GroupMismatch",
        }
    }

    /// Whether this reply guarantees that an acquire was not granted.
    pub fn is_refusal(self) -> bool {
        matches!(
            self,
            Self::TimedOut
                | Self::Held
                | Self::Busy
                | Self::Dismissed { .. }
                | Self::Moved(_)
                | Self::NoLeader
        )
    }

    /// The request ID and result in a reply; `None` for a notice.
    pub fn of(reply: ExtReply) -> Option<(u64, Self)> {
        let verdict = match reply {
            ExtReply::Hello { .. } | ExtReply::Pong | ExtReply::Leader { .. } => return None,
            ExtReply::Held { .. } => Self::Held,
            ExtReply::Queued {
                sequence, position, ..
            } => Self::Queued {
                sequence,
                ahead: position.ahead,
            },
            ExtReply::Acquired {
                token, queued_ms, ..
            } => Self::Acquired { token, queued_ms },
            ExtReply::Dismissed {
                key_index, reason, ..
            } => Self::Dismissed {
                key_index,
                token: reason.as_str().parse().expect("a token"),
            },
            ExtReply::Stale { .. } => Self::Stale,
            ExtReply::Cancelled { .. } => Self::Cancelled,
            ExtReply::V3(reply) => match reply {
                Reply::Leader { .. } => return None,
                Reply::Acquired { token, .. } | Reply::SetAcquired { token, .. } => {
                    Self::Acquired {
                        token,
                        queued_ms: 0,
                    }
                }
                Reply::Released { .. } | Reply::SetReleased { .. } => Self::Released,
                Reply::NotFound { .. } => Self::NotFound,
                Reply::TimedOut { .. } => Self::TimedOut,
                Reply::Busy { .. } => Self::Busy,
                Reply::Indeterminate { .. } => Self::Indeterminate,
                Reply::Moved { slot, .. } => Self::Moved((slot != SLOT_UNKNOWN).then_some(slot)),
                Reply::Error { code, .. } => match code {
                    ErrorCode::NoLeader | ErrorCode::NotActive => Self::NoLeader,
                    ErrorCode::GroupMismatch => Self::GroupMismatch,
                    _ => panic!("a valid request got {reply:?}"),
                },
            },
        };
        Some((reply.request_id()?, verdict))
    }
}
