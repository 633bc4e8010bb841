//! Client requests: acquire and release, for one key or a key set.
//!
//! # Error handling
//!
//! The header gives each frame's length, so an invalid body does not break framing.
//!
//! * [`Parsed::Malformed`] closes the connection: an unknown opcode, a body length out of range, or
//!   request id 0. Reusing an in-flight id does too; the caller must check that before it replies
//!   to a [`Refused`].
//! * [`Refused`] gets an error reply: anything else, including an empty key or a key set with
//!   inconsistent lengths.
//!
//! The first invalid value in wire order determines the error code. An invalid key inside a set is
//! BadKey; any other problem with a set is BadKeySet.

use crate::frame::{self, BodyBounds, Malformed, Split};
use crate::key::is_valid_key;
use crate::keyset::{KeySetError, KeySetRef};
use crate::limits::{
    ACQUIRE_BODY_MAX, ACQUIRE_FIXED_BYTES, ACQUIRE_SET_BODY_MAX, ACQUIRE_SET_FIXED_BYTES,
    HEADER_BYTES, LEASE_S_MAX, LEASE_S_MIN, RELEASE_BODY_MAX, RELEASE_FIXED_BYTES,
    RELEASE_SET_BODY_MAX, RELEASE_SET_FIXED_BYTES,
};
use crate::reply::ErrorCode;

/// A validated request. Keys borrow from the input buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// `A`: acquire a key, waiting if necessary.
    Acquire {
        /// Identifies the request on its connection; never 0.
        request_id: u64,
        /// The maximum wait in seconds; 0 tries once without waiting.
        wait_s: u8,
        lease_s: u8,
        /// A valid key.
        key: &'a [u8],
    },
    /// `R`: release a key.
    Release {
        /// Identifies the request on its connection; never 0.
        request_id: u64,
        /// The grant's fencing token; never 0.
        token: u64,
        /// A valid key.
        key: &'a [u8],
    },
    /// `S`: acquire all the keys atomically.
    AcquireSet {
        /// Identifies the request on its connection; never 0.
        request_id: u64,
        /// The maximum wait in seconds; 0 tries once without waiting.
        wait_s: u8,
        /// The lease over all the keys, in seconds.
        lease_s: u8,
        keys: KeySetRef<'a>,
    },
    /// `G`: release a key set.
    ReleaseSet {
        /// Identifies the request on its connection; never 0.
        request_id: u64,
        /// The grant's fencing token; never 0.
        token: u64,
        keys: KeySetRef<'a>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RequestKind {
    /// Opcode `A`.
    Acquire,
    Release,
    /// Opcode `S`.
    AcquireSet,
    ReleaseSet,
}

impl RequestKind {
    pub const ALL: [RequestKind; 4] = [
        RequestKind::Acquire,
        RequestKind::Release,
        RequestKind::AcquireSet,
        RequestKind::ReleaseSet,
    ];

    pub const fn opcode(self) -> u8 {
        match self {
            RequestKind::Acquire => b'A',
            RequestKind::Release => b'R',
            RequestKind::AcquireSet => b'S',
            RequestKind::ReleaseSet => b'G',
        }
    }

    /// Decodes an opcode; `None` if unknown.
    pub const fn from_opcode(opcode: u8) -> Option<RequestKind> {
        match opcode {
            b'A' => Some(RequestKind::Acquire),
            b'R' => Some(RequestKind::Release),
            b'S' => Some(RequestKind::AcquireSet),
            b'G' => Some(RequestKind::ReleaseSet),
            _ => None,
        }
    }

    /// Whether this is an acquire, as opposed to a release.
    pub const fn is_acquire(self) -> bool {
        matches!(self, RequestKind::Acquire | RequestKind::AcquireSet)
    }

    pub const fn is_set(self) -> bool {
        matches!(self, RequestKind::AcquireSet | RequestKind::ReleaseSet)
    }
}

/// A well-formed request with an invalid value. It gets an error reply, and the connection stays
/// open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The request's id; never 0.
    pub request_id: u64,
    pub kind: RequestKind,
    pub code: ErrorCode,
}

/// The result of [`parse_request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parsed<'a> {
    /// More bytes are needed.
    Incomplete {
        /// The buffer length required before parsing again. More than the current length, and at
        /// most [`crate::limits::REQUEST_FRAME_MAX`].
        need: usize,
    },
    Frame {
        /// The request, or the reason it is invalid.
        request: Result<Request<'a>, Refused>,
        /// The frame's length in bytes.
        consumed: usize,
    },
    /// The frame is malformed, so the caller must close the connection.
    Malformed(Malformed),
}

/// Parses the request at the start of `buf`. Never panics.
#[inline]
pub fn parse_request(buf: &[u8]) -> Parsed<'_> {
    let (opcode, body) = match frame::split(buf, body_bounds) {
        Split::Body { opcode, body } => (opcode, body),
        Split::Incomplete { need } => return Parsed::Incomplete { need },
        Split::Malformed(reason) => return Parsed::Malformed(reason),
    };
    // The `else` is unreachable: `body_bounds` already checked the opcode and minimum length.
    let (Some(kind), Some((id, rest))) = (RequestKind::from_opcode(opcode), split_u64(body)) else {
        return Parsed::Malformed(Malformed::UnknownOpcode(opcode));
    };
    if id == 0 {
        return Parsed::Malformed(Malformed::ZeroRequestId);
    }
    let request = parse_values(kind, id, rest).map_err(|code| Refused {
        request_id: id,
        kind,
        code,
    });
    Parsed::Frame {
        request,
        consumed: HEADER_BYTES + body.len(),
    }
}

impl<'a> Request<'a> {
    pub const fn kind(&self) -> RequestKind {
        match self {
            Request::Acquire { .. } => RequestKind::Acquire,
            Request::Release { .. } => RequestKind::Release,
            Request::AcquireSet { .. } => RequestKind::AcquireSet,
            Request::ReleaseSet { .. } => RequestKind::ReleaseSet,
        }
    }

    pub const fn request_id(&self) -> u64 {
        match *self {
            Request::Acquire { request_id, .. }
            | Request::Release { request_id, .. }
            | Request::AcquireSet { request_id, .. }
            | Request::ReleaseSet { request_id, .. } => request_id,
        }
    }

    /// Validates every field except the request id.
    ///
    /// # Errors
    /// The error code that a server would reply with.
    pub fn check(&self) -> Result<(), ErrorCode> {
        match *self {
            Request::Acquire { lease_s, key, .. } => {
                check_lease(lease_s)?;
                check_key(key)
            }
            Request::Release { token, key, .. } => {
                check_token(token)?;
                check_key(key)
            }
            Request::AcquireSet { lease_s, .. } => check_lease(lease_s),
            Request::ReleaseSet { token, .. } => check_token(token),
        }
    }

    /// Appends the frame to `out`.
    ///
    /// # Panics
    /// If the request id is 0 or [`check`](Request::check) fails.
    pub fn encode(&self, out: &mut Vec<u8>) {
        assert_ne!(self.request_id(), 0, "request id must not be 0");
        assert_eq!(
            self.check(),
            Ok(()),
            "cannot encode {self:?}: a field is out of bounds"
        );
        let opcode = self.kind().opcode();
        let id = self.request_id().to_be_bytes();
        match *self {
            Request::Acquire {
                wait_s,
                lease_s,
                key,
                ..
            } => {
                put_parts(out, opcode, [&id, &[wait_s, lease_s], key]);
            }
            Request::Release { token, key, .. } => {
                put_parts(out, opcode, [&id, &token.to_be_bytes(), key]);
            }
            Request::AcquireSet {
                wait_s,
                lease_s,
                keys,
                ..
            } => {
                put_parts(out, opcode, [&id, &[wait_s, lease_s], keys.as_bytes()]);
            }
            Request::ReleaseSet { token, keys, .. } => {
                put_parts(out, opcode, [&id, &token.to_be_bytes(), keys.as_bytes()]);
            }
        }
    }
}

#[inline]
fn body_bounds(opcode: u8) -> Option<BodyBounds> {
    let (min, max) = match RequestKind::from_opcode(opcode)? {
        RequestKind::Acquire => (ACQUIRE_FIXED_BYTES, ACQUIRE_BODY_MAX),
        RequestKind::Release => (RELEASE_FIXED_BYTES, RELEASE_BODY_MAX),
        RequestKind::AcquireSet => (ACQUIRE_SET_FIXED_BYTES, ACQUIRE_SET_BODY_MAX),
        RequestKind::ReleaseSet => (RELEASE_SET_FIXED_BYTES, RELEASE_SET_BODY_MAX),
    };
    Some(BodyBounds { min, max })
}

/// Parses the fields after the request id. The minimum length was already checked, so the `else`
/// branches are unreachable.
#[inline]
fn parse_values(kind: RequestKind, request_id: u64, rest: &[u8]) -> Result<Request<'_>, ErrorCode> {
    if kind.is_acquire() {
        let Some((&[wait_s, lease_s], rest)) = rest.split_first_chunk::<2>() else {
            return Err(ErrorCode::BadLease);
        };
        check_lease(lease_s)?;
        if kind.is_set() {
            let keys = parse_set(rest)?;
            return Ok(Request::AcquireSet {
                request_id,
                wait_s,
                lease_s,
                keys,
            });
        }
        check_key(rest)?;
        return Ok(Request::Acquire {
            request_id,
            wait_s,
            lease_s,
            key: rest,
        });
    }
    let Some((token, rest)) = split_u64(rest) else {
        return Err(ErrorCode::BadToken);
    };
    check_token(token)?;
    if kind.is_set() {
        let keys = parse_set(rest)?;
        return Ok(Request::ReleaseSet {
            request_id,
            token,
            keys,
        });
    }
    check_key(rest)?;
    Ok(Request::Release {
        request_id,
        token,
        key: rest,
    })
}

#[inline]
pub(crate) fn check_lease(lease_s: u8) -> Result<(), ErrorCode> {
    if (LEASE_S_MIN..=LEASE_S_MAX).contains(&lease_s) {
        Ok(())
    } else {
        Err(ErrorCode::BadLease)
    }
}

#[inline]
fn check_token(token: u64) -> Result<(), ErrorCode> {
    if token == 0 {
        Err(ErrorCode::BadToken)
    } else {
        Ok(())
    }
}

#[inline]
pub(crate) fn check_key(key: &[u8]) -> Result<(), ErrorCode> {
    if is_valid_key(key) {
        Ok(())
    } else {
        Err(ErrorCode::BadKey)
    }
}

pub(crate) fn parse_set(encoded: &[u8]) -> Result<KeySetRef<'_>, ErrorCode> {
    KeySetRef::parse(encoded).map_err(|error| match error {
        KeySetError::Key { .. } => ErrorCode::BadKey,
        KeySetError::Count(_)
        | KeySetError::Overrun { .. }
        | KeySetError::Order { .. }
        | KeySetError::Trailing { .. } => ErrorCode::BadKeySet,
    })
}

#[inline]
fn split_u64(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (head, rest) = bytes.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*head), rest))
}

fn put_parts(out: &mut Vec<u8>, opcode: u8, parts: [&[u8]; 3]) {
    let body_len = parts.iter().map(|part| part.len()).sum();
    out.reserve(HEADER_BYTES + body_len);
    frame::put_header(out, opcode, body_len);
    for part in parts {
        out.extend_from_slice(part);
    }
}
