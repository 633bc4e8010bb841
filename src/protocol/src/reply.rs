//! Server messages: one reply per request, plus the unsolicited Leader notification.

use crate::frame::{self, BodyBounds, Malformed, Split};
use crate::handshake::Mode;
use crate::limits::{
    HEADER_BYTES, REPLY_FRAME_MAX, REPLY_ID_BODY, REPLY_ID_BYTE_BODY, REPLY_LEADER_BODY,
    REPLY_TOKEN_BODY, SLOT_UNKNOWN, U64_BYTES, VOTERS_MAX,
};
use crate::request::RequestKind;

/// The reason in an error reply (`E`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ErrorCode {
    /// The key is invalid. Applies to any request.
    BadKey = 1,
    /// The lease is outside 1 to 250 s. Applies to acquires.
    BadLease = 2,
    /// The node is not accepting lock requests at the moment. Applies to any request.
    NotActive = 3,
    /// No leader is known. Applies to any request.
    NoLeader = 4,
    /// The set does not have 2 to 16 strictly ascending keys. Applies to key set requests.
    BadKeySet = 5,
    /// The token belongs to a grant for a different set of keys. Applies to releases.
    GroupMismatch = 6,
    /// The token is 0. Applies to releases.
    BadToken = 7,
    /// A key is outside the credential's prefixes. Applies to any request. A connection without
    /// extension version 2 gets [`ErrorCode::BadKey`] instead.
    PermissionDenied = 8,
}

impl ErrorCode {
    /// All error codes, in numeric order.
    pub const ALL: [ErrorCode; 8] = [
        ErrorCode::BadKey,
        ErrorCode::BadLease,
        ErrorCode::NotActive,
        ErrorCode::NoLeader,
        ErrorCode::BadKeySet,
        ErrorCode::GroupMismatch,
        ErrorCode::BadToken,
        ErrorCode::PermissionDenied,
    ];

    /// The wire encoding.
    pub const fn to_byte(self) -> u8 {
        self as u8
    }

    /// Decodes an error code; `None` if unknown.
    pub const fn from_byte(byte: u8) -> Option<ErrorCode> {
        match byte {
            1 => Some(ErrorCode::BadKey),
            2 => Some(ErrorCode::BadLease),
            3 => Some(ErrorCode::NotActive),
            4 => Some(ErrorCode::NoLeader),
            5 => Some(ErrorCode::BadKeySet),
            6 => Some(ErrorCode::GroupMismatch),
            7 => Some(ErrorCode::BadToken),
            8 => Some(ErrorCode::PermissionDenied),
            _ => None,
        }
    }

    /// Whether this code is valid for the given kind of request.
    pub const fn allowed_for(self, kind: RequestKind) -> bool {
        match self {
            ErrorCode::BadKey
            | ErrorCode::NotActive
            | ErrorCode::NoLeader
            | ErrorCode::PermissionDenied => true,
            ErrorCode::BadLease => kind.is_acquire(),
            ErrorCode::BadKeySet => kind.is_set(),
            ErrorCode::GroupMismatch | ErrorCode::BadToken => !kind.is_acquire(),
        }
    }
}

/// One reply. Request ids and tokens are never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// `A`: the key is held under `token`.
    Acquired { request_id: u64, token: u64 },
    /// `S`: all the keys are held under `token`.
    SetAcquired { request_id: u64, token: u64 },
    /// `R`: the key was released.
    Released { request_id: u64 },
    /// `G`: all the keys were released.
    SetReleased { request_id: u64 },
    /// `N`: the lock is not held under this fencing token, so nothing was released.
    NotFound { request_id: u64 },
    /// `T`: the wait time elapsed without a grant.
    TimedOut { request_id: u64 },
    /// `B`: not granted, because the key is held, its wait queue is full, or the server is at
    /// capacity.
    Busy { request_id: u64 },
    /// `M`: not executed. Retry at the leader in `slot`, which is [`SLOT_UNKNOWN`] if none is
    /// known.
    Moved { request_id: u64, slot: u8 },
    /// `I`: the request may or may not have taken effect.
    Indeterminate { request_id: u64 },
    /// `E`: not executed, for the reason in `code`.
    Error { request_id: u64, code: ErrorCode },
    /// `L`, pushed to every client: the leader is at `slot`, [`SLOT_UNKNOWN`] if none is known.
    Leader { slot: u8 },
}

/// The result of [`parse_reply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParsedReply {
    /// More bytes are needed.
    Incomplete {
        /// The buffer length required before parsing again. At most [`REPLY_FRAME_MAX`].
        need: usize,
    },
    Frame {
        reply: Reply,
        /// The frame's length in bytes.
        consumed: usize,
    },
    /// The reply is invalid. The caller must close the connection.
    Malformed(Malformed),
}

/// Parses the reply at the start of `buf`. Never panics.
///
/// The caller should also check [`Reply::allowed_for`] and [`Reply::allowed_in`].
pub fn parse_reply(buf: &[u8]) -> ParsedReply {
    let (opcode, body) = match frame::split(buf, body_bounds) {
        Split::Body { opcode, body } => (opcode, body),
        Split::Incomplete { need } => return ParsedReply::Incomplete { need },
        Split::Malformed(reason) => return ParsedReply::Malformed(reason),
    };
    match parse_body(opcode, body) {
        Ok(reply) => ParsedReply::Frame {
            reply,
            consumed: HEADER_BYTES + body.len(),
        },
        Err(reason) => ParsedReply::Malformed(reason),
    }
}

impl Reply {
    /// The id of the corresponding request; `None` for Leader.
    pub const fn request_id(&self) -> Option<u64> {
        match *self {
            Reply::Acquired { request_id, .. }
            | Reply::SetAcquired { request_id, .. }
            | Reply::Released { request_id }
            | Reply::SetReleased { request_id }
            | Reply::NotFound { request_id }
            | Reply::TimedOut { request_id }
            | Reply::Busy { request_id }
            | Reply::Moved { request_id, .. }
            | Reply::Indeterminate { request_id }
            | Reply::Error { request_id, .. } => Some(request_id),
            Reply::Leader { .. } => None,
        }
    }

    /// Whether this is a valid reply to the given kind of request. If not, the client disconnects.
    pub const fn allowed_for(&self, kind: RequestKind) -> bool {
        match *self {
            Reply::Acquired { .. } => matches!(kind, RequestKind::Acquire),
            Reply::SetAcquired { .. } => matches!(kind, RequestKind::AcquireSet),
            Reply::Released { .. } => matches!(kind, RequestKind::Release),
            Reply::SetReleased { .. } => matches!(kind, RequestKind::ReleaseSet),
            Reply::NotFound { .. } => !kind.is_acquire(),
            Reply::TimedOut { .. } | Reply::Busy { .. } => kind.is_acquire(),
            Reply::Moved { .. } | Reply::Indeterminate { .. } => true,
            Reply::Error { code, .. } => code.allowed_for(kind),
            Reply::Leader { .. } => false,
        }
    }

    /// Whether a server with this mode and voter count may send the reply. In a cluster, a reply
    /// that names the leader must give a position below `voters`, or [`SLOT_UNKNOWN`]. A single
    /// server may give only [`SLOT_UNKNOWN`], and never sends a Leader reply.
    pub const fn allowed_in(&self, mode: Mode, voters: u8) -> bool {
        match (*self, mode) {
            (Reply::Leader { .. }, Mode::Single) => false,
            (Reply::Moved { slot, .. }, Mode::Single) => slot == SLOT_UNKNOWN,
            (Reply::Moved { slot, .. } | Reply::Leader { slot }, Mode::Cluster) => {
                slot == SLOT_UNKNOWN || (slot < voters && slot < VOTERS_MAX)
            }
            _ => true,
        }
    }

    /// Appends the frame to `out`. Allocates only if `out` must grow.
    ///
    /// # Panics
    /// If the request id or token is 0.
    #[inline]
    pub fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Reply::Acquired { request_id, token } => put_token(out, b'A', request_id, token),
            Reply::SetAcquired { request_id, token } => put_token(out, b'S', request_id, token),
            Reply::Released { request_id } => put_id(out, b'R', request_id),
            Reply::SetReleased { request_id } => put_id(out, b'G', request_id),
            Reply::NotFound { request_id } => put_id(out, b'N', request_id),
            Reply::TimedOut { request_id } => put_id(out, b'T', request_id),
            Reply::Busy { request_id } => put_id(out, b'B', request_id),
            Reply::Indeterminate { request_id } => put_id(out, b'I', request_id),
            Reply::Moved { request_id, slot } => put_id_byte(out, b'M', request_id, slot),
            Reply::Error { request_id, code } => {
                put_id_byte(out, b'E', request_id, code.to_byte());
            }
            Reply::Leader { slot } => {
                frame::put_header(out, b'L', REPLY_LEADER_BODY);
                out.push(slot);
            }
        }
    }
}

fn body_bounds(opcode: u8) -> Option<BodyBounds> {
    let exact = match opcode {
        b'A' | b'S' => REPLY_TOKEN_BODY,
        b'R' | b'G' | b'N' | b'T' | b'B' | b'I' => REPLY_ID_BODY,
        b'M' | b'E' => REPLY_ID_BYTE_BODY,
        b'L' => REPLY_LEADER_BODY,
        _ => return None,
    };
    Some(BodyBounds {
        min: exact,
        max: exact,
    })
}

/// `body` must have the length that `body_bounds` returns for `opcode`.
fn parse_body(opcode: u8, body: &[u8]) -> Result<Reply, Malformed> {
    if let (b'L', &[slot]) = (opcode, body) {
        return Ok(Reply::Leader { slot });
    }
    // The `else` is unreachable: all bodies except Leader's start with a request id.
    let Some((id, tail)) = body.split_first_chunk::<U64_BYTES>() else {
        return Err(Malformed::UnknownOpcode(opcode));
    };
    let request_id = u64::from_be_bytes(*id);
    if request_id == 0 {
        return Err(Malformed::ZeroRequestId);
    }
    match (opcode, tail) {
        (b'R', []) => Ok(Reply::Released { request_id }),
        (b'G', []) => Ok(Reply::SetReleased { request_id }),
        (b'N', []) => Ok(Reply::NotFound { request_id }),
        (b'T', []) => Ok(Reply::TimedOut { request_id }),
        (b'B', []) => Ok(Reply::Busy { request_id }),
        (b'I', []) => Ok(Reply::Indeterminate { request_id }),
        (b'M', &[slot]) => Ok(Reply::Moved { request_id, slot }),
        (b'E', &[byte]) => match ErrorCode::from_byte(byte) {
            Some(code) => Ok(Reply::Error { request_id, code }),
            None => Err(Malformed::UnknownErrorCode(byte)),
        },
        (_, tail) => {
            // The remaining opcodes, 'A' (Acquired) and 'S' (SetAcquired), carry a fencing token.
            let token = tail
                .first_chunk()
                .map_or(0, |bytes| u64::from_be_bytes(*bytes));
            match (opcode, token) {
                (_, 0) => Err(Malformed::ZeroToken),
                (b'A', token) => Ok(Reply::Acquired { request_id, token }),
                (b'S', token) => Ok(Reply::SetAcquired { request_id, token }),
                _ => Err(Malformed::UnknownOpcode(opcode)),
            }
        }
    }
}

// The functions below build each frame on the stack, then append it with a single copy.

#[inline]
fn put_token(out: &mut Vec<u8>, opcode: u8, request_id: u64, token: u64) {
    assert_ne!(token, 0, "token 0 in a reply");
    let mut frame: [u8; REPLY_FRAME_MAX] = start(opcode, REPLY_TOKEN_BODY, request_id);
    frame[HEADER_BYTES + U64_BYTES..].copy_from_slice(&token.to_be_bytes());
    out.extend_from_slice(&frame);
}

#[inline]
fn put_id(out: &mut Vec<u8>, opcode: u8, request_id: u64) {
    let frame: [u8; HEADER_BYTES + REPLY_ID_BODY] = start(opcode, REPLY_ID_BODY, request_id);
    out.extend_from_slice(&frame);
}

#[inline]
fn put_id_byte(out: &mut Vec<u8>, opcode: u8, request_id: u64, byte: u8) {
    let mut frame: [u8; HEADER_BYTES + REPLY_ID_BYTE_BODY] =
        start(opcode, REPLY_ID_BYTE_BODY, request_id);
    frame[HEADER_BYTES + U64_BYTES] = byte;
    out.extend_from_slice(&frame);
}

#[inline]
fn start<const N: usize>(opcode: u8, body_len: usize, request_id: u64) -> [u8; N] {
    assert_ne!(
        request_id, 0,
        "cannot encode request id 0 in a reply: ids must be nonzero"
    );
    let mut frame = [0; N];
    frame[0] = opcode;
    frame[1..HEADER_BYTES].copy_from_slice(&(body_len as u16).to_be_bytes());
    frame[HEADER_BYTES..HEADER_BYTES + U64_BYTES].copy_from_slice(&request_id.to_be_bytes());
    frame
}
