//! Frames that a server sends on an extended connection.

use super::{Fields, Position, Reason, RoomReply, Sequence, Topology, nonzero, put, room};
use crate::frame::{self, BodyBounds, Malformed, Split};
use crate::limits::{DISMISSED_FIXED_BYTES, HEADER_BYTES, QUEUED_BODY, REASON_MAX_BYTES};
use crate::reply::{ParsedReply, Reply, parse_reply};

/// A reply on an extended connection. Request ids and tokens are never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtReply {
    /// A version 3 reply. An extended acquire may get `T`, `B`, `M`, `I` or `E`, and a Cancel may
    /// get `B`, `M`, `I` or `E`. An `L` may precede the reply to Hello; clients ignore it.
    V3(Reply),
    /// `h`: the connection now uses extension `version`. `term` and `slot` are as in Leader, except
    /// that a single node sends [`crate::SLOT_UNKNOWN`].
    Hello { version: u8, term: u64, slot: u8 },
    /// `q`, interim: the attempt is waiting. Repeated if it watches its position.
    Queued {
        request_id: u64,
        sequence: Sequence,
        position: Position,
    },
    /// `b`: not granted, because the wait is 0 and a key is held or has waiters.
    Held { request_id: u64 },
    /// `a`: the key or key set is held under `token`. At least `queued_ms` passed between the
    /// arrival of this attempt and the proposal of its grant.
    Acquired {
        request_id: u64,
        token: u64,
        queued_ms: u32,
    },
    /// `d`: not granted, because the holder of the acquire's key at `key_index` dismissed its waiters.
    Dismissed {
        request_id: u64,
        key_index: u8,
        reason: Reason,
    },
    /// `x`: the server knows the same or a later attempt, or the acquire was cancelled.
    Stale { request_id: u64 },
    /// `c`: the reply to Cancel. The owner neither waits for the key nor holds it.
    Cancelled { request_id: u64 },
    /// `p`: the reply to Ping.
    Pong,
    /// `l`, replaces `L`: the leader of `term` is at `slot`, [`crate::SLOT_UNKNOWN`] if none is
    /// known.
    Leader { term: u64, slot: u8 },
}

impl From<Reply> for ExtReply {
    fn from(reply: Reply) -> Self {
        ExtReply::V3(reply)
    }
}

/// The result of [`parse_ext_reply`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParsedExtReply {
    /// More bytes are needed.
    Incomplete {
        /// The buffer length required before parsing again. At most
        /// [`crate::limits::EXT_REPLY_FRAME_MAX`].
        need: usize,
    },
    Frame {
        reply: ExtReply,
        /// The frame's length in bytes.
        consumed: usize,
    },
    /// Kept out of [`ExtReply`], which must stay small and `Copy`.
    Topology {
        topology: Box<Topology>,
        /// The frame's length in bytes.
        consumed: usize,
    },
    /// Kept out of [`ExtReply`] too.
    Room {
        request_id: u64,
        reply: RoomReply,
        /// The frame's length in bytes.
        consumed: usize,
    },
    /// The reply is invalid. The caller must close the connection.
    Malformed(Malformed),
}

/// Parses the extension or version 3 reply at the start of `buf`. Never panics.
pub fn parse_ext_reply(buf: &[u8]) -> ParsedExtReply {
    if !buf.first().is_some_and(u8::is_ascii_lowercase) {
        return match parse_reply(buf) {
            ParsedReply::Incomplete { need } => ParsedExtReply::Incomplete { need },
            ParsedReply::Frame { reply, consumed } => ParsedExtReply::Frame {
                reply: reply.into(),
                consumed,
            },
            ParsedReply::Malformed(reason) => ParsedExtReply::Malformed(reason),
        };
    }
    match frame::split(buf, body_bounds) {
        Split::Body {
            opcode: Topology::OPCODE,
            body,
        } => match Topology::parse(Fields(body)) {
            Ok(topology) => ParsedExtReply::Topology {
                topology: topology.into(),
                consumed: HEADER_BYTES + body.len(),
            },
            Err(reason) => ParsedExtReply::Malformed(reason),
        },
        Split::Body {
            opcode: room::OPCODE,
            body,
        } => match RoomReply::parse(Fields(body)) {
            Ok((request_id, reply)) => ParsedExtReply::Room {
                request_id,
                reply,
                consumed: HEADER_BYTES + body.len(),
            },
            Err(reason) => ParsedExtReply::Malformed(reason),
        },
        Split::Body { opcode, body } => match parse_body(opcode, Fields(body)) {
            Ok(reply) => ParsedExtReply::Frame {
                reply,
                consumed: HEADER_BYTES + body.len(),
            },
            Err(reason) => ParsedExtReply::Malformed(reason),
        },
        Split::Incomplete { need } => ParsedExtReply::Incomplete { need },
        Split::Malformed(reason) => ParsedExtReply::Malformed(reason),
    }
}

impl ExtReply {
    /// The id of the corresponding request; `None` for Hello, Pong and Leader.
    pub const fn request_id(&self) -> Option<u64> {
        match *self {
            ExtReply::V3(reply) => reply.request_id(),
            ExtReply::Queued { request_id, .. }
            | ExtReply::Acquired { request_id, .. }
            | ExtReply::Dismissed { request_id, .. }
            | ExtReply::Held { request_id }
            | ExtReply::Stale { request_id }
            | ExtReply::Cancelled { request_id } => Some(request_id),
            ExtReply::Hello { .. } | ExtReply::Pong | ExtReply::Leader { .. } => None,
        }
    }

    /// Appends the frame to `out`.
    ///
    /// # Panics
    /// If the request id, token or sequence number is 0.
    #[inline]
    pub fn encode(&self, out: &mut Vec<u8>) {
        assert_ne!(self.request_id(), Some(0), "request id 0 in a reply");
        match *self {
            ExtReply::V3(reply) => reply.encode(out),
            ExtReply::Hello {
                version,
                term,
                slot,
            } => put(out, b'h', [&[version], &term.to_be_bytes(), &[slot]]),
            ExtReply::Queued {
                request_id,
                sequence,
                position,
            } => {
                assert_ne!(sequence, Sequence::ABSENT, "sequence number 0 in a reply");
                let id = request_id.to_be_bytes();
                let (ahead, wait_ms) = (position.ahead, position.wait_ms.unwrap_or(u32::MAX));
                put(
                    out,
                    b'q',
                    [
                        &id,
                        &sequence.to_bytes(),
                        &ahead.to_be_bytes(),
                        &wait_ms.to_be_bytes(),
                    ],
                );
            }
            ExtReply::Held { request_id } => put(out, b'b', [&request_id.to_be_bytes()]),
            ExtReply::Acquired {
                request_id,
                token,
                queued_ms,
            } => {
                assert_ne!(token, 0, "token 0 in a reply");
                let id = request_id.to_be_bytes();
                put(
                    out,
                    b'a',
                    [&id, &token.to_be_bytes(), &queued_ms.to_be_bytes()],
                );
            }
            ExtReply::Dismissed {
                request_id,
                key_index,
                reason,
            } => {
                let reason = reason.as_str().as_bytes();
                put(out, b'd', [&request_id.to_be_bytes(), &[key_index], reason]);
            }
            ExtReply::Stale { request_id } => put(out, b'x', [&request_id.to_be_bytes()]),
            ExtReply::Cancelled { request_id } => put(out, b'c', [&request_id.to_be_bytes()]),
            ExtReply::Pong => put(out, b'p', []),
            ExtReply::Leader { term, slot } => put(out, b'l', [&term.to_be_bytes(), &[slot]]),
        }
    }
}

fn body_bounds(opcode: u8) -> Option<BodyBounds> {
    let exact = match opcode {
        b'h' => 1 + 8 + 1,
        b'q' => QUEUED_BODY,
        b'a' => 8 + 8 + 4,
        b'b' | b'x' | b'c' => 8,
        b'p' => 0,
        b'd' => {
            return Some(BodyBounds {
                min: DISMISSED_FIXED_BYTES + 1,
                max: DISMISSED_FIXED_BYTES + REASON_MAX_BYTES,
            });
        }
        b'l' => 8 + 1,
        room::OPCODE => return Some(room::REPLY_BOUNDS),
        Topology::OPCODE => return Some(Topology::BOUNDS),
        _ => return None,
    };
    Some(BodyBounds {
        min: exact,
        max: exact,
    })
}

fn parse_body(opcode: u8, mut fields: Fields<'_>) -> Result<ExtReply, Malformed> {
    Ok(match opcode {
        b'h' => ExtReply::Hello {
            version: fields.version()?,
            term: fields.u64()?,
            slot: fields.u8()?,
        },
        b'q' => ExtReply::Queued {
            request_id: fields.request_id()?,
            sequence: fields
                .sequence()?
                .ok_or(Malformed::InvalidField("sequence number"))?,
            position: Position {
                ahead: fields.u32()?,
                wait_ms: Some(fields.u32()?).filter(|&it| it != u32::MAX),
            },
        },
        b'b' => ExtReply::Held {
            request_id: fields.request_id()?,
        },
        b'a' => ExtReply::Acquired {
            request_id: fields.request_id()?,
            token: nonzero(fields.u64()?, Malformed::ZeroToken)?,
            queued_ms: fields.u32()?,
        },
        b'd' => ExtReply::Dismissed {
            request_id: fields.request_id()?,
            key_index: fields.u8()?,
            reason: Reason::new(fields.0).ok_or(Malformed::InvalidField("reason"))?,
        },
        b'x' => ExtReply::Stale {
            request_id: fields.request_id()?,
        },
        b'c' => ExtReply::Cancelled {
            request_id: fields.request_id()?,
        },
        b'p' => ExtReply::Pong,
        b'l' => ExtReply::Leader {
            term: fields.u64()?,
            slot: fields.u8()?,
        },
        _ => return Err(Malformed::UnknownOpcode(opcode)),
    })
}
