//! The extension of version 3: owners, cancellation, resumption, heartbeats, modes, dismissal,
//! positions and waiting rooms.
//!
//! A client opts in by sending [`ExtRequest::Hello`] as its first frame. Extension opcodes are
//! lower-case letters. [`parse_ext_request`] and [`parse_ext_reply`] also accept every version 3
//! frame, so they replace the version 3 parsers on an extended connection.
//!
//! The parsers are stateless. The server must itself close a connection that sends Hello after its
//! first frame, or another extension frame without Hello.

mod draw;
mod reply;
mod request;
mod room;
mod room_info;
mod sharing;
mod topology;

use std::fmt;

pub use draw::{Draw, DrawSeed, Drawn};
pub use reply::{ExtReply, ParsedExtReply, parse_ext_reply};
pub use request::{ExtAcquire, ExtRequest, ParsedExt, Target, parse_ext_request};
pub use room::{RoomRefusal, RoomReply, RoomRequest};
pub use room_info::{
    HealthCheck, HealthFailure, RoomInfo, RoomState, SigningKey, is_valid_cookie_domain,
    is_valid_line, is_valid_room_message, is_valid_room_name,
};
pub use sharing::{Dismissal, MaxHolders, Modes, Reason, Sharing};
pub use topology::Topology;

use crate::frame::{self, Malformed};
use crate::limits::CLIENT_NAME_MAX_BYTES;

/// The highest extension version that this crate implements. A connection uses the lower of the
/// client's and the server's.
pub const VERSION: u8 = 3;
/// The first extension version in which the server sends [`Topology`].
pub const TOPOLOGY_VERSION: u8 = 2;
/// The first extension version whose replies describe a room's [`Draw`].
pub const DRAW_VERSION: u8 = 3;

/// Identifies one client object: 128 random bits, never stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub [u8; 16]);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Orders the waiters of one key across leaders. Lower numbers are served first.
///
/// The fields are never both 0, because that encodes the absence of a sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sequence {
    /// The term of the leader that first queued the waiter.
    pub term: u64,
    /// The arrival order at the key's shard within that term.
    pub arrival: u64,
}

impl Sequence {
    const ABSENT: Sequence = Sequence {
        term: 0,
        arrival: 0,
    };

    fn to_bytes(self) -> [u8; 16] {
        ((u128::from(self.term) << 64) | u128::from(self.arrival)).to_be_bytes()
    }
}

/// Where a waiter stands in a key's wait queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The number of waiters ahead of it.
    pub ahead: u32,
    /// The estimated wait, below `u32::MAX`. `None` until the leader has granted the key to a waiter.
    pub wait_ms: Option<u32>,
}

/// Whether `name` is at most [`CLIENT_NAME_MAX_BYTES`] bytes of printable ASCII.
pub fn is_valid_client_name(name: &str) -> bool {
    name.len() <= CLIENT_NAME_MAX_BYTES && name.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

/// The unread part of a frame's body.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    #[inline]
    fn bytes<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (head, rest) = self
            .0
            .split_first_chunk()
            .ok_or(Malformed::InvalidField("length"))?;
        self.0 = rest;
        Ok(*head)
    }

    #[inline]
    fn u8(&mut self) -> Result<u8, Malformed> {
        self.bytes().map(u8::from_be_bytes)
    }

    #[inline]
    fn u32(&mut self) -> Result<u32, Malformed> {
        self.bytes().map(u32::from_be_bytes)
    }

    #[inline]
    fn u64(&mut self) -> Result<u64, Malformed> {
        self.bytes().map(u64::from_be_bytes)
    }

    #[inline]
    fn request_id(&mut self) -> Result<u64, Malformed> {
        nonzero(self.u64()?, Malformed::ZeroRequestId)
    }

    #[inline]
    fn acquire_id(&mut self) -> Result<u64, Malformed> {
        nonzero(self.u64()?, Malformed::InvalidField("acquire id"))
    }

    #[inline]
    fn attempt(&mut self) -> Result<u32, Malformed> {
        nonzero(self.u32()?, Malformed::InvalidField("attempt"))
    }

    fn version(&mut self) -> Result<u8, Malformed> {
        nonzero(self.u8()?, Malformed::InvalidField("version"))
    }

    #[inline]
    fn sequence(&mut self) -> Result<Option<Sequence>, Malformed> {
        let sequence = Sequence {
            term: self.u64()?,
            arrival: self.u64()?,
        };
        Ok((sequence != Sequence::ABSENT).then_some(sequence))
    }
}

#[inline]
fn nonzero<T: Copy + Into<u64>>(value: T, error: Malformed) -> Result<T, Malformed> {
    if value.into() == 0 {
        Err(error)
    } else {
        Ok(value)
    }
}

#[inline]
fn put<const N: usize>(out: &mut Vec<u8>, opcode: u8, fields: [&[u8]; N]) {
    frame::put_header(out, opcode, fields.iter().map(|field| field.len()).sum());
    for field in fields {
        out.extend_from_slice(field);
    }
}
