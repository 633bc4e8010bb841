//! Client requests and replies, with keys and key sets treated alike.

use std::fmt;
use std::rc::Rc;

use ticketing::locks::KeySet;
use ticketing_protocol::{self as wire, ErrorCode, KeySetRef, SLOT_UNKNOWN};

#[derive(Clone, Debug)]
pub struct Request {
    /// Unique among all requests of a run.
    pub id: u64,
    /// A key or an encoded [`KeySet`]. No simulated key parses as a set.
    pub name: Rc<[u8]>,
    pub operation: Operation,
}

#[derive(Clone, Copy, Debug)]
pub enum Operation {
    Acquire { wait_s: u8, lease_s: u8 },
    Release { token: u64 },
}

impl Request {
    /// The wait time and lease in seconds, if this is an acquire.
    pub fn acquires(&self) -> Option<(u8, u8)> {
        match self.operation {
            Operation::Acquire { wait_s, lease_s } => Some((wait_s, lease_s)),
            Operation::Release { .. } => None,
        }
    }

    /// The token, if this is a release.
    pub fn releases(&self) -> Option<u64> {
        match self.operation {
            Operation::Release { token } => Some(token),
            Operation::Acquire { .. } => None,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let (request_id, key, mut bytes) = (self.id, &*self.name, Vec::new());
        let frame = match (self.operation, KeySetRef::parse(key).ok()) {
            (Operation::Acquire { wait_s, lease_s }, None) => wire::Request::Acquire {
                request_id,
                wait_s,
                lease_s,
                key,
            },
            (Operation::Acquire { wait_s, lease_s }, Some(keys)) => wire::Request::AcquireSet {
                request_id,
                wait_s,
                lease_s,
                keys,
            },
            (Operation::Release { token }, None) => wire::Request::Release {
                request_id,
                token,
                key,
            },
            (Operation::Release { token }, Some(keys)) => wire::Request::ReleaseSet {
                request_id,
                token,
                keys,
            },
        };
        frame.encode(&mut bytes);
        bytes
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
        match (self.acquires(), self.releases()) {
            (Some((wait_s, lease_s)), _) => write!(
                f,
                "acquire {name} wait {wait_s} s lease {lease_s} s (request {id})"
            ),
            (None, token) => {
                let token = token.unwrap_or_default();
                write!(f, "release {name} token {token} (request {id})")
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The result of the request with this ID.
    LockReply(u64, Verdict),
    /// Informs the client which node (by position in its address list) is now serving as leader.
    Leader(u8),
}

/// The result of a client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Acquired {
        token: u64,
    },
    Released,
    NotFound,
    TimedOut,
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
            Self::Released => "replies: Released",
            Self::NotFound => "replies: NotFound",
            Self::TimedOut => "replies: TimedOut",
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
            Self::TimedOut | Self::Busy | Self::Moved(_) | Self::NoLeader
        )
    }
}

impl From<wire::Reply> for Reply {
    fn from(reply: wire::Reply) -> Self {
        use wire::Reply as Wire;
        let verdict = match reply {
            Wire::Leader { slot } => return Self::Leader(slot),
            Wire::Acquired { token, .. } | Wire::SetAcquired { token, .. } => {
                Verdict::Acquired { token }
            }
            Wire::Released { .. } | Wire::SetReleased { .. } => Verdict::Released,
            Wire::NotFound { .. } => Verdict::NotFound,
            Wire::TimedOut { .. } => Verdict::TimedOut,
            Wire::Busy { .. } => Verdict::Busy,
            Wire::Indeterminate { .. } => Verdict::Indeterminate,
            Wire::Moved { slot, .. } => Verdict::Moved((slot != SLOT_UNKNOWN).then_some(slot)),
            Wire::Error { code, .. } => match code {
                ErrorCode::NoLeader | ErrorCode::NotActive => Verdict::NoLeader,
                ErrorCode::GroupMismatch => Verdict::GroupMismatch,
                _ => panic!("a valid request got {reply:?}"),
            },
        };
        Self::LockReply(reply.request_id().unwrap_or_default(), verdict)
    }
}
