//! Peer frames: a 24-byte header and a body. The layout is in `docs/reference/peer-protocol.md`.
//!
//! Frames carry a CRC32C because the receiver computes its own log checksums. Without it, data
//! corrupted in transit would be stored as valid.

use ticketing_raftlog::Term;

use super::body::Body;
use super::fields::put_u64;
use crate::limits::PEER_BODY_MAX;

pub const HEADER_BYTES: usize = 24;

const KIND_AT: usize = 4;
const CRC_AT: usize = 16;

/// A message from one node to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The sender's term, or the proposed term of a pre-vote.
    pub term: Term,
    pub body: Body<'a>,
}

/// A framing error. The connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The declared body length exceeds the maximum.
    #[error("frame declares a body of {0} bytes; the maximum is {PEER_BODY_MAX}")]
    TooLong(u32),
    #[error("reserved header bytes are not zero")]
    Reserved,
    /// The checksum does not match.
    #[error("frame corrupted in transit: checksum is {found:08x}, computed {computed:08x}")]
    Checksum {
        /// The checksum in the header.
        found: u32,
        /// The checksum of the received bytes.
        computed: u32,
    },
    #[error("unknown message kind {0}")]
    Kind(u8),
    #[error("invalid body for message kind {kind} ({bytes} bytes)")]
    Body { kind: u8, bytes: usize },
}

/// The result of [`parse`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "almost every value is the large variant"
)]
pub enum Parsed<'a> {
    /// More bytes are needed.
    Incomplete {
        /// The buffer length required before parsing again.
        need: usize,
    },
    Frame {
        frame: Frame<'a>,
        /// The frame's length in bytes.
        consumed: usize,
    },
    /// The frame is invalid. The caller must close the connection.
    Malformed(Malformed),
}

impl Frame<'_> {
    /// Appends the encoded frame to `out`.
    ///
    /// # Panics
    /// If the body exceeds its limits.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&[0; 8]);
        put_u64(out, self.term.0);
        out.extend_from_slice(&[0; 8]);
        assert_eq!(out.len() - start, HEADER_BYTES);
        let kind = self.body.encode(out);
        out[start + KIND_AT] = kind;
        let length = out.len() - start - HEADER_BYTES;
        assert!(
            length <= PEER_BODY_MAX,
            "body of {length} bytes is too long"
        );
        out[start..start + 4].copy_from_slice(&(length as u32).to_le_bytes());
        let crc = crc32c::crc32c(&out[start..]);
        out[start + CRC_AT..start + CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
    }
}

/// Parses the first frame in `buffer`. Never panics. The length is validated before the body
/// arrives.
#[must_use]
pub fn parse(buffer: &[u8]) -> Parsed<'_> {
    let Some((header, rest)) = buffer.split_first_chunk::<HEADER_BYTES>() else {
        return Parsed::Incomplete { need: HEADER_BYTES };
    };
    let field = |at: usize| {
        let mut bytes = [0; 4];
        bytes.copy_from_slice(&header[at..at + 4]);
        u32::from_le_bytes(bytes)
    };
    let announced = field(0);
    if announced as usize > PEER_BODY_MAX {
        return Parsed::Malformed(Malformed::TooLong(announced));
    }
    if header[5..8] != [0; 3] || header[20..] != [0; 4] {
        return Parsed::Malformed(Malformed::Reserved);
    }
    let consumed = HEADER_BYTES + announced as usize;
    let Some(body) = rest.get(..announced as usize) else {
        return Parsed::Incomplete { need: consumed };
    };
    let found = field(CRC_AT);
    let mut unsealed = *header;
    unsealed[CRC_AT..CRC_AT + 4].fill(0);
    let computed = crc32c::crc32c_append(crc32c::crc32c(&unsealed), body);
    if found != computed {
        return Parsed::Malformed(Malformed::Checksum { found, computed });
    }
    let mut term = [0; 8];
    term.copy_from_slice(&header[8..16]);
    match Body::parse(header[KIND_AT], body) {
        Ok(body) => Parsed::Frame {
            frame: Frame {
                term: Term(u64::from_le_bytes(term)),
                body,
            },
            consumed,
        },
        Err(reason) => Parsed::Malformed(reason),
    }
}
