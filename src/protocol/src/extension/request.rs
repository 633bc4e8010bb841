//! Frames that a client sends on an extended connection.
//!
//! An acquire with an invalid lease, key or key set is [`Refused`], as in version 3. Any other
//! invalid field is [`Malformed`].

use super::{
    ClientId, Dismissal, Fields, MaxHolders, Reason, RoomRequest, Sequence, Sharing,
    is_valid_client_name, nonzero, put, room,
};
use crate::frame::{self, BodyBounds, Malformed, Split};
use crate::keyset::KeySetRef;
use crate::limits::{
    CANCEL_FIXED_BYTES, CLIENT_NAME_MAX_BYTES, DISMISS_FIXED_BYTES, DISMISSAL_MS_MAX,
    EXT_ACQUIRE_FIXED_BYTES, EXT_ACQUIRE_SET_FIXED_BYTES, HEADER_BYTES, HELLO_FIXED_BYTES,
    KEY_MAX_BYTES, MODES_ACQUIRE_FIXED_BYTES, MODES_MAX_BYTES, NAME_BYTES,
    NAMED_CANCEL_FIXED_BYTES, REASON_MAX_BYTES, SET_RECORDS_MAX_BYTES, WAIT_MS_MAX,
};
use crate::reply::ErrorCode;
use crate::request::{
    Parsed, Refused, Request, RequestKind, check_key, check_lease, parse_request, parse_set,
};

/// The flags of an `m` frame.
const DISMISSIBLE: u8 = 1;
const WATCHES_POSITION: u8 = 2;
const HAS_NAME: u8 = 4;

/// A request on an extended connection. Keys and names borrow from the input buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtRequest<'a> {
    /// A version 3 request. Releases that dismiss no waiters are sent this way.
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
    /// `a`, `s` or `m`: one attempt to acquire a key or a key set.
    Acquire(ExtAcquire<'a>),
    /// `d`: a release that first dismisses waiters, or reopens keys. It gets the replies of a version 3 release.
    Dismiss {
        /// Identifies the request on its connection; never 0.
        request_id: u64,
        /// The grant to release; never 0.
        token: u64,
        target: Target<'a>,
        dismissal: Dismissal,
    },
    /// `c` or `n`: removes an owner's waiter or releases its grant.
    Cancel {
        /// Identifies the request on its connection; never 0.
        request_id: u64,
        /// The acquire to cancel; never 0.
        acquire_id: u64,
        /// The acquire's key, or the first key of its set.
        key: &'a [u8],
        /// The name of a named acquire, and a nonzero attempt number. Only earlier attempts end.
        named: Option<(ClientId, u32)>,
    },
    /// `w`: an operation on a waiting room.
    Room {
        /// Identifies the request on its connection; never 0.
        request_id: u64,
        /// A valid key.
        name: &'a [u8],
        request: RoomRequest<&'a str>,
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
    /// Anything but the default needs an `m` frame.
    pub sharing: Sharing,
    /// Identifies the owner in place of the client id and the acquire id, so that any client with the
    /// same credential can resume the acquire.
    pub name: Option<ClientId>,
}

/// The key or keys of a request.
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

    /// The keys, in ascending order.
    pub fn keys(self) -> impl Iterator<Item = &'a [u8]> {
        let (key, set) = match self {
            Target::Key(key) => (Some(key), None),
            Target::Set(keys) => (None, Some(keys)),
        };
        key.into_iter().chain(set.into_iter().flatten())
    }

    /// Parses a key list, which is encoded like a key set but may have a single key.
    fn parse_list(list: &'a [u8]) -> Result<Self, ErrorCode> {
        match list {
            [1, len, key @ ..] if usize::from(*len) == key.len() => {
                check_key(key).map(|()| Target::Key(key))
            }
            _ => parse_set(list).map(Target::Set),
        }
    }

    fn put_list(self, out: &mut Vec<u8>) {
        match self {
            Target::Key(key) => out.extend([1, key.len() as u8].iter().chain(key)),
            Target::Set(keys) => out.extend_from_slice(keys.as_bytes()),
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
            | ExtRequest::Dismiss { request_id, .. }
            | ExtRequest::Room { request_id, .. }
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
                let mut tail = Vec::new();
                let (opcode, keys) = match acquire.target {
                    target if acquire.sharing != Sharing::default() || acquire.name.is_some() => {
                        tail.push(
                            (u8::from(acquire.sharing.dismissible) * DISMISSIBLE)
                                | (u8::from(acquire.sharing.watches_position) * WATCHES_POSITION)
                                | (u8::from(acquire.name.is_some()) * HAS_NAME),
                        );
                        tail.extend(acquire.name.iter().flat_map(|it| it.0));
                        target.put_list(&mut tail);
                        let modes = target.keys().zip(acquire.sharing.modes.0);
                        tail.extend(modes.flat_map(|(_, mode)| mode.to_wire()));
                        (b'm', &tail[..])
                    }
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
                named,
            } => {
                let ids = [request_id, acquire_id].map(u64::to_be_bytes);
                match named {
                    None => put(out, b'c', [ids.as_flattened(), key]),
                    Some((name, attempt)) => put(
                        out,
                        b'n',
                        [ids.as_flattened(), &attempt.to_be_bytes(), &name.0, key],
                    ),
                }
            }
            ExtRequest::Dismiss {
                request_id,
                token,
                target,
                dismissal,
            } => {
                let reason = dismissal
                    .reason
                    .as_ref()
                    .map_or("", Reason::as_str)
                    .as_bytes();
                let mut keys = Vec::new();
                target.put_list(&mut keys);
                put(
                    out,
                    b'd',
                    [
                        &request_id.to_be_bytes(),
                        &token.to_be_bytes(),
                        &dismissal.keys.to_be_bytes(),
                        &dismissal.duration_ms.to_be_bytes(),
                        &[reason.len() as u8],
                        reason,
                        &keys,
                    ],
                );
            }
            ExtRequest::Room {
                request_id,
                name,
                request,
            } => request.encode(request_id, name, out),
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
        b'm' => (
            MODES_ACQUIRE_FIXED_BYTES,
            NAME_BYTES + SET_RECORDS_MAX_BYTES + MODES_MAX_BYTES,
        ),
        b'd' => (
            DISMISS_FIXED_BYTES,
            REASON_MAX_BYTES + SET_RECORDS_MAX_BYTES,
        ),
        b'c' => (CANCEL_FIXED_BYTES, KEY_MAX_BYTES),
        b'n' => (NAMED_CANCEL_FIXED_BYTES, KEY_MAX_BYTES),
        b'p' => (0, 0),
        room::OPCODE => return Some(room::REQUEST_BOUNDS),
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
        b'a' | b's' | b'm' => parse_acquire(opcode, fields),
        b'd' => parse_dismiss(fields),
        b'h' => Ok(Ok(ExtRequest::Hello {
            version: fields.version()?,
            client_id: ClientId(fields.bytes()?),
            name: std::str::from_utf8(fields.0)
                .ok()
                .filter(|name| is_valid_client_name(name))
                .ok_or(Malformed::InvalidField("client name"))?,
        })),
        b'c' | b'n' => {
            let (request_id, acquire_id) = (fields.request_id()?, fields.acquire_id()?);
            let mut named = None;
            if opcode == b'n' {
                let attempt = fields.attempt()?;
                named = Some((ClientId(fields.bytes()?), attempt));
            }
            check_key(fields.0).map_err(|_| Malformed::InvalidField("key"))?;
            Ok(Ok(ExtRequest::Cancel {
                request_id,
                acquire_id,
                key: fields.0,
                named,
            }))
        }
        room::OPCODE => {
            let request_id = fields.request_id()?;
            let (name, request) = RoomRequest::parse(fields)?;
            Ok(Ok(ExtRequest::Room {
                request_id,
                name,
                request,
            }))
        }
        b'p' => Ok(Ok(ExtRequest::Ping)),
        _ => Err(Malformed::UnknownOpcode(opcode)),
    }
}

#[inline]
fn parse_acquire(
    opcode: u8,
    mut fields: Fields<'_>,
) -> Result<Result<ExtRequest<'_>, Refused>, Malformed> {
    let request_id = fields.request_id()?;
    let acquire_id = fields.acquire_id()?;
    let attempt = fields.attempt()?;
    let sequence = fields.sequence()?;
    if attempt == 1 && sequence.is_some() {
        return Err(Malformed::InvalidField("sequence number"));
    }
    let wait_ms = fields.u32()?;
    if wait_ms > WAIT_MS_MAX {
        return Err(Malformed::InvalidField("wait"));
    }
    let lease_s = fields.u8()?;
    let (mut sharing, mut name) = (Sharing::default(), None);
    let (is_set, target) = match opcode {
        b'a' => (false, check_key(fields.0).map(|()| Target::Key(fields.0))),
        b's' => (true, parse_set(fields.0).map(Target::Set)),
        _ => {
            let flags = fields.u8()?;
            if flags & !(DISMISSIBLE | WATCHES_POSITION | HAS_NAME) != 0 {
                return Err(Malformed::InvalidField("flags"));
            }
            sharing.dismissible = flags & DISMISSIBLE != 0;
            sharing.watches_position = flags & WATCHES_POSITION != 0;
            if flags & HAS_NAME != 0 {
                name = Some(ClientId(fields.bytes()?));
            }
            let count = usize::from(Fields(fields.0).u8()?);
            let (list, modes) = fields.0.split_at(fields.0.len().saturating_sub(2 * count));
            for (mode, bytes) in sharing.modes.0.iter_mut().zip(modes.as_chunks().0) {
                *mode = MaxHolders::from_wire(*bytes);
            }
            (count != 1, Target::parse_list(list))
        }
    };
    let kind = match is_set {
        true => RequestKind::AcquireSet,
        false => RequestKind::Acquire,
    };
    Ok(match check_lease(lease_s).and(target) {
        Ok(target) => Ok(ExtRequest::Acquire(ExtAcquire {
            request_id,
            acquire_id,
            attempt,
            sequence,
            wait_ms,
            lease_s,
            target,
            sharing,
            name,
        })),
        Err(code) => Err(Refused {
            request_id,
            kind,
            code,
        }),
    })
}

fn parse_dismiss(mut fields: Fields<'_>) -> Result<Result<ExtRequest<'_>, Refused>, Malformed> {
    let request_id = fields.request_id()?;
    let token = nonzero(fields.u64()?, Malformed::InvalidField("token"))?;
    let keys = u16::from_be_bytes(fields.bytes()?);
    let duration_ms = u16::from_be_bytes(fields.bytes()?);
    let (reason_len, invalid) = (fields.u8()?.into(), Malformed::InvalidField("reason"));
    let (reason, list) = fields.0.split_at_checked(reason_len).ok_or(invalid)?;
    let reason = match reason {
        [] => None,
        text => Some(Reason::new(text).ok_or(invalid)?),
    };
    if duration_ms > reason.map_or(0, |_| DISMISSAL_MS_MAX) {
        return Err(Malformed::InvalidField("duration"));
    }
    match Target::parse_list(list) {
        Ok(target) if u32::from(keys) >> target.keys().count() != 0 => {
            Err(Malformed::InvalidField("key mask"))
        }
        Ok(target) => Ok(Ok(ExtRequest::Dismiss {
            request_id,
            token,
            target,
            dismissal: Dismissal {
                keys,
                duration_ms,
                reason,
            },
        })),
        Err(code) => {
            let kind = match list {
                [1, ..] => RequestKind::Release,
                _ => RequestKind::ReleaseSet,
            };
            Ok(Err(Refused {
                request_id,
                kind,
                code,
            }))
        }
    }
}
