//! Frames that a client sends on an extended connection.
//!
//! An acquire with an invalid lease, key or key set is [`Refused`], as in version 3. Any other
//! invalid field is [`Malformed`].

use super::{ClientId, Fields, Sequence, is_valid_client_name, nonzero, put};
use crate::frame::{self, BodyBounds, Malformed, Split};
use crate::keyset::KeySetRef;
use crate::limits::{
    CANCEL_FIXED_BYTES, CLIENT_NAME_MAX_BYTES, EXT_ACQUIRE_FIXED_BYTES,
    EXT_ACQUIRE_SET_FIXED_BYTES, HEADER_BYTES, HELLO_FIXED_BYTES, KEY_MAX_BYTES,
    SET_RECORDS_MAX_BYTES, WAIT_MS_MAX,
};
use crate::request::{
    Parsed, Refused, Request, RequestKind, check_key, check_lease, parse_request, parse_set,
};

/// A request on an extended connection. Keys and names borrow from the input buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtRequest<'a> {
    /// A version 3 request. Releases are always sent this way.
    V3(Request<'a>),
    /// `h`: opts in to the extension. Valid only as the first frame.
    Hello {
        /// The highest extension version that the client implements; never 0.
        version: u8,
        /// The first half of every owner named on this connection.
        client_id: ClientId,
        /// The name shown to operators; see [`is_valid_client_name`].
        name: &'a str,
    },
    /// `a` or `s`: one attempt to acquire a key or a key set.
    Acquire(ExtAcquire<'a>),
    /// `c`: removes an owner's waiter or releases its grant.
    Cancel {
        /// Identifies the request on its connection; never 0.
        request_id: u64,
        /// The acquire to cancel; never 0.
        acquire_id: u64,
        /// The acquire's key, or the first key of its set.
        key: &'a [u8],
    },
    /// `p`: requests a Pong.
    Ping,
}

/// One attempt of an acquire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtAcquire<'a> {
    /// Identifies this attempt on its connection; never 0.
    pub request_id: u64,
    /// Forms the owner together with the connection's client id; never 0 and never reused.
    pub acquire_id: u64,
    /// Starts at 1 and rises with every send. An attempt above 1 is a resume.
    pub attempt: u32,
    /// The sequence number from the acquire's first Queued reply, so `None` in attempt 1.
    pub sequence: Option<Sequence>,
    /// The maximum time in the wait queue, up to [`WAIT_MS_MAX`]; 0 tries once without waiting.
    pub wait_ms: u32,
    pub lease_s: u8,
    pub target: Target<'a>,
}

/// The key or keys of an acquire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    /// One valid key.
    Key(&'a [u8]),
    Set(KeySetRef<'a>),
}

impl<'a> Target<'a> {
    /// The key that a Cancel names.
    pub fn first_key(self) -> &'a [u8] {
        match self {
            Target::Key(key) => key,
            Target::Set(keys) => keys.iter().next().unwrap_or_default(),
        }
    }
}

impl ExtAcquire<'_> {
    /// The kind of the equivalent version 3 request.
    pub const fn kind(&self) -> RequestKind {
        match self.target {
            Target::Key(_) => RequestKind::Acquire,
            Target::Set(_) => RequestKind::AcquireSet,
        }
    }
}

/// The result of [`parse_ext_request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParsedExt<'a> {
    /// More bytes are needed.
    Incomplete {
        /// The buffer length required before parsing again. More than the current length, and at
        /// most [`crate::limits::EXT_REQUEST_FRAME_MAX`].
        need: usize,
    },
    Frame {
        /// The request, or the reason it is invalid.
        request: Result<ExtRequest<'a>, Refused>,
        /// The frame's length in bytes.
        consumed: usize,
    },
    /// The frame is malformed, so the caller must close the connection.
    Malformed(Malformed),
}

impl<'a> From<Parsed<'a>> for ParsedExt<'a> {
    #[inline]
    fn from(parsed: Parsed<'a>) -> Self {
        match parsed {
            Parsed::Incomplete { need } => ParsedExt::Incomplete { need },
            Parsed::Frame { request, consumed } => ParsedExt::Frame {
                request: request.map(ExtRequest::V3),
                consumed,
            },
            Parsed::Malformed(reason) => ParsedExt::Malformed(reason),
        }
    }
}

/// Parses the extension or version 3 request at the start of `buf`. Never panics.
#[inline]
pub fn parse_ext_request(buf: &[u8]) -> ParsedExt<'_> {
    if !buf.first().is_some_and(u8::is_ascii_lowercase) {
        return parse_request(buf).into();
    }
    match frame::split(buf, body_bounds) {
        Split::Body { opcode, body } => match parse_body(opcode, Fields(body)) {
            Ok(request) => ParsedExt::Frame {
                request,
                consumed: HEADER_BYTES + body.len(),
            },
            Err(reason) => ParsedExt::Malformed(reason),
        },
        Split::Incomplete { need } => ParsedExt::Incomplete { need },
        Split::Malformed(reason) => ParsedExt::Malformed(reason),
    }
}

impl ExtRequest<'_> {
    /// The opcode of Hello, by which a server recognizes an extended connection.
    pub const HELLO_OPCODE: u8 = b'h';

    /// The request's id; `None` for Hello and Ping.
    pub const fn request_id(&self) -> Option<u64> {
        match *self {
            ExtRequest::V3(request) => Some(request.request_id()),
            ExtRequest::Acquire(ExtAcquire { request_id, .. })
            | ExtRequest::Cancel { request_id, .. } => Some(request_id),
            ExtRequest::Hello { .. } | ExtRequest::Ping => None,
        }
    }

    /// Appends the frame to `out`. The fields of extension frames are not validated.
    ///
    /// # Panics
    /// As [`Request::encode`] does, for a version 3 request.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            ExtRequest::V3(request) => request.encode(out),
            ExtRequest::Hello {
                version,
                client_id,
                name,
            } => {
                put(out, b'h', [&[version], &client_id.0, name.as_bytes()]);
            }
            ExtRequest::Acquire(acquire) => {
                let (opcode, keys) = match acquire.target {
                    Target::Key(key) => (b'a', key),
                    Target::Set(keys) => (b's', keys.as_bytes()),
                };
                put(
                    out,
                    opcode,
                    [
                        &acquire.request_id.to_be_bytes(),
                        &acquire.acquire_id.to_be_bytes(),
                        &acquire.attempt.to_be_bytes(),
                        &acquire.sequence.unwrap_or(Sequence::ABSENT).to_bytes(),
                        &acquire.wait_ms.to_be_bytes(),
                        &[acquire.lease_s],
                        keys,
                    ],
                );
            }
            ExtRequest::Cancel {
                request_id,
                acquire_id,
                key,
            } => {
                put(
                    out,
                    b'c',
                    [&request_id.to_be_bytes(), &acquire_id.to_be_bytes(), key],
                );
            }
            ExtRequest::Ping => put(out, b'p', []),
        }
    }
}

#[inline]
fn body_bounds(opcode: u8) -> Option<BodyBounds> {
    let (min, variable) = match opcode {
        b'h' => (HELLO_FIXED_BYTES, CLIENT_NAME_MAX_BYTES),
        b'a' => (EXT_ACQUIRE_FIXED_BYTES, KEY_MAX_BYTES),
        b's' => (EXT_ACQUIRE_SET_FIXED_BYTES, SET_RECORDS_MAX_BYTES),
        b'c' => (CANCEL_FIXED_BYTES, KEY_MAX_BYTES),
        b'p' => (0, 0),
        _ => return None,
    };
    Some(BodyBounds {
        min,
        max: min + variable,
    })
}

#[inline]
fn parse_body(
    opcode: u8,
    mut fields: Fields<'_>,
) -> Result<Result<ExtRequest<'_>, Refused>, Malformed> {
    match opcode {
        b'a' => parse_acquire(RequestKind::Acquire, fields),
        b's' => parse_acquire(RequestKind::AcquireSet, fields),
        b'h' => Ok(Ok(ExtRequest::Hello {
            version: fields.version()?,
            client_id: ClientId(fields.bytes()?),
            name: std::str::from_utf8(fields.0)
                .ok()
                .filter(|name| is_valid_client_name(name))
                .ok_or(Malformed::InvalidField("client name"))?,
        })),
        b'c' => {
            let (request_id, acquire_id) = (fields.request_id()?, fields.acquire_id()?);
            check_key(fields.0).map_err(|_| Malformed::InvalidField("key"))?;
            Ok(Ok(ExtRequest::Cancel {
                request_id,
                acquire_id,
                key: fields.0,
            }))
        }
        b'p' => Ok(Ok(ExtRequest::Ping)),
        _ => Err(Malformed::UnknownOpcode(opcode)),
    }
}

#[inline]
fn parse_acquire(
    kind: RequestKind,
    mut fields: Fields<'_>,
) -> Result<Result<ExtRequest<'_>, Refused>, Malformed> {
    let request_id = fields.request_id()?;
    let acquire_id = fields.acquire_id()?;
    let attempt = nonzero(fields.u32()?, Malformed::InvalidField("attempt"))?;
    let sequence = fields.sequence()?;
    if attempt == 1 && sequence.is_some() {
        return Err(Malformed::InvalidField("sequence number"));
    }
    let wait_ms = fields.u32()?;
    if wait_ms > WAIT_MS_MAX {
        return Err(Malformed::InvalidField("wait"));
    }
    let lease_s = fields.u8()?;
    let target = check_lease(lease_s).and_then(|()| {
        if kind.is_set() {
            parse_set(fields.0).map(Target::Set)
        } else {
            check_key(fields.0).map(|()| Target::Key(fields.0))
        }
    });
    Ok(match target {
        Ok(target) => Ok(ExtRequest::Acquire(ExtAcquire {
            request_id,
            acquire_id,
            attempt,
            sequence,
            wait_ms,
            lease_s,
            target,
        })),
        Err(code) => Err(Refused {
            request_id,
            kind,
            code,
        }),
    })
}
