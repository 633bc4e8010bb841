//! The frame header and framing errors, shared by requests and replies.

use crate::limits::HEADER_BYTES;

/// A framing error. The connection must be closed.
///
/// An invalid value in a well-formed request is reported as [`crate::Refused`] instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The opcode is not valid in this direction.
    #[error("unknown opcode 0x{0:02x}")]
    UnknownOpcode(u8),
    /// The body is shorter than the frame's fixed part.
    #[error("frame '{}' declares a body of {body} bytes; the minimum is {min}", char::from(*.opcode))]
    BodyTooShort {
        opcode: u8,
        /// The declared body length in bytes.
        body: usize,
        /// The minimum body length.
        min: usize,
    },
    #[error("frame '{}' declares a body of {body} bytes; the maximum is {max}", char::from(*.opcode))]
    BodyTooLong {
        opcode: u8,
        /// The declared body length in bytes.
        body: usize,
        /// The maximum body length.
        max: usize,
    },
    /// Request id 0 is never used.
    #[error("request id must not be 0")]
    ZeroRequestId,
    /// A reply granted token 0, which is never issued.
    #[error("reply with token 0")]
    ZeroToken,
    /// A reply carries an error code that does not exist.
    #[error("unknown error code {0}")]
    UnknownErrorCode(u8),
    /// The named field of an extension frame is out of range.
    #[error("invalid {0} in an extension frame")]
    InvalidField(&'static str),
}

/// The shortest and longest body of one kind of frame, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct BodyBounds {
    pub(crate) min: usize,
    pub(crate) max: usize,
}

/// The first frame in a buffer, with its body unparsed.
pub(crate) enum Split<'a> {
    Incomplete { need: usize },
    Body { opcode: u8, body: &'a [u8] },
    Malformed(Malformed),
}

/// Splits the first frame off `buf`. `bounds` returns an opcode's body limits, or `None` if it is
/// unknown. The length is validated before the body arrives.
#[inline]
pub(crate) fn split(buf: &[u8], bounds: impl Fn(u8) -> Option<BodyBounds>) -> Split<'_> {
    let Some(&opcode) = buf.first() else {
        return Split::Incomplete { need: HEADER_BYTES };
    };
    let Some(BodyBounds { min, max }) = bounds(opcode) else {
        return Split::Malformed(Malformed::UnknownOpcode(opcode));
    };
    let Some((&[_, high, low], rest)) = buf.split_first_chunk::<HEADER_BYTES>() else {
        return Split::Incomplete { need: HEADER_BYTES };
    };
    let body_len = usize::from(u16::from_be_bytes([high, low]));
    if body_len < min {
        return Split::Malformed(Malformed::BodyTooShort {
            opcode,
            body: body_len,
            min,
        });
    }
    if body_len > max {
        return Split::Malformed(Malformed::BodyTooLong {
            opcode,
            body: body_len,
            max,
        });
    }
    match rest.get(..body_len) {
        Some(body) => Split::Body { opcode, body },
        None => Split::Incomplete {
            need: HEADER_BYTES + body_len,
        },
    }
}

/// Appends a frame header.
///
/// # Panics
/// If the body length does not fit in a `u16`.
#[inline]
pub(crate) fn put_header(out: &mut Vec<u8>, opcode: u8, body_len: usize) {
    assert!(
        body_len <= usize::from(u16::MAX),
        "body of {body_len} bytes is too long"
    );
    let [high, low] = (body_len as u16).to_be_bytes();
    out.extend_from_slice(&[opcode, high, low]);
}
