//! The `w` frames, with which a gateway serves a waiting room.
//!
//! Times in seconds are on the *room clock*, which counts from the room's creation and ignores the
//! wall clock. [`RoomInfo::clock_ms`] reports it.

use core::net::IpAddr;
use std::fmt;

use super::{Fields, nonzero};
use crate::frame::{self, BodyBounds, Malformed};
use crate::limits::{COOKIE_DOMAIN_MAX_BYTES, KEY_MAX_BYTES, ROOM_MESSAGE_MAX_BYTES};
use crate::request::check_key;

pub(super) const OPCODE: u8 = b'w';
/// The request id, the kind, the name with its length, and the longest fields.
pub(super) const REQUEST_BOUNDS: BodyBounds = BodyBounds {
    min: 8 + 1 + 2,
    max: 8 + 1 + 1 + KEY_MAX_BYTES + ROOM_MESSAGE_MAX_BYTES,
};
/// The request id, the kind, and the longest [`RoomInfo`].
pub(super) const REPLY_BOUNDS: BodyBounds = BodyBounds {
    min: 8 + 1,
    max: 8 + 1 + 78 + COOKIE_DOMAIN_MAX_BYTES + ROOM_MESSAGE_MAX_BYTES,
};

/// An operation on a room. `M` is an owned or a borrowed string.
///
/// All are safe to repeat: the number of a lost reply is absent after 10 s, and is then skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoomRequest<M = String> {
    /// Gets [`RoomReply::Info`], and tells the leader that a gateway serves the room. A gateway sends
    /// one every [`crate::limits::ROOM_HEARTBEAT_MS`], without waiting for the earlier replies.
    Heartbeat,
    /// Takes a number. Gets `Waiting`, `Called`, `Closed`, `Full` or `Limited`.
    Join {
        room_id: u64,
        /// The visitor's, as the proxy reports it.
        address: IpAddr,
    },
    /// Keeps a number present. Gets `Waiting`, `Called` or `Expired`.
    Poll {
        room_id: u64,
        /// Never 0.
        number: u64,
        /// When the number was issued, for the statistics of the real wait.
        issued_s: u32,
    },
    /// Gets `Info` once committed. See [`is_valid_room_message`].
    Close { message: M },
    /// Undoes a close, but not a pause. Gets `Info` once committed.
    Reopen,
    /// Adds requests that a gateway has refused by itself to the statistics. Gets `Info`.
    Refused {
        reason: RoomRefusal,
        /// Unspecified if the count is not that of one network.
        address: IpAddr,
        count: u32,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoomRefusal {
    /// See [`RoomReply::Limited`].
    NetworkShare,
    /// See [`RoomReply::Full`].
    Full,
    /// A pass was used too often, or from too many networks.
    PassLimit,
}

impl RoomRefusal {
    /// In the order of the declaration.
    pub const ALL: [Self; 3] = [Self::NetworkShare, Self::Full, Self::PassLimit];
}

/// The leader's reply to a [`RoomRequest`]. Other nodes reply with `M` or `E`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoomReply {
    Info(Box<RoomInfo>),
    Waiting {
        number: u64,
        /// The present numbers below this one. It rises when absent visitors return.
        ahead: u32,
    },
    Called {
        number: u64,
        /// The end of the session, which is the same in every reply for this number.
        ends_s: u32,
        /// See [`RoomInfo::generation`].
        generation: u32,
        /// How long the gateway delays its response to spread first entries; at most 20,000.
        delay_ms: u32,
    },
    /// The session has ended, or the room has given up the absent number. The visitor needs a new number.
    Expired,
    /// No number was issued, because the room is closed.
    Closed,
    /// No number was issued, because the cluster is at its limit on numbers.
    Full,
    /// No room has this name, or it has another id.
    NotFound,
    /// No number was issued, because the visitor's network has had its share.
    Limited,
}

/// A room's settings and secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoomInfo {
    /// Random, so that it differs after a room is deleted and created again.
    pub id: u64,
    pub key: SigningKey,
    pub state: RoomState,
    /// Calls per minute; never 0.
    pub rate_per_min: u32,
    /// The length of new sessions.
    pub session_s: u32,
    /// The time until the opening, or 0 once it has committed.
    pub opens_in_ms: u64,
    /// The room clock when the leader replied.
    pub clock_ms: u64,
    /// Passes of earlier generations are void. The opening starts a new one.
    pub generation: u32,
    /// The requests of one pass at each gateway; 0 for no limit.
    pub pass_limit_per_min: u32,
    /// Numbers issued before this time may be in a cookie for a former `cookie_domain`.
    pub former_domain_until_s: u32,
    /// See [`is_valid_cookie_domain`].
    pub cookie_domain: String,
    /// The operator's text for visitors. May be empty.
    pub message: String,
}

/// Running sessions continue in every state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoomState {
    /// Issues numbers, and calls them from the opening time on.
    Open,
    /// Issues numbers, and calls none.
    Paused,
    /// Neither issues nor calls numbers.
    Closed,
}

/// The secret with which gateways sign a room's cookies. `Debug` hides it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SigningKey(pub [u8; 32]);

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<redacted>")
    }
}

/// Whether `name` is at most [`KEY_MAX_BYTES`] long and needs no escaping in a URL's path: segments of
/// ASCII letters, digits and `-_.:`, separated by single slashes, of which none is `.` or `..`.
pub fn is_valid_room_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
    let is_segment = |it: &str| !matches!(it, "" | "." | "..") && it.bytes().all(is_plain);
    name.len() <= KEY_MAX_BYTES && name.split('/').all(is_segment)
}

/// Whether `message` has at most [`ROOM_MESSAGE_MAX_BYTES`] bytes and no control character.
pub fn is_valid_room_message(message: &str) -> bool {
    message.len() <= ROOM_MESSAGE_MAX_BYTES && !message.contains(char::is_control)
}

/// Whether `domain` is empty, or a lower-case DNS name with several labels that is no IP address.
pub fn is_valid_cookie_domain(domain: &str) -> bool {
    let is_plain = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    let is_label = |it: &str| (1..=63).contains(&it.len()) && it.bytes().all(is_plain);
    let top_level = domain.rsplit_once('.').unwrap_or_default().1;
    domain.is_empty()
        || domain.len() <= COOKIE_DOMAIN_MAX_BYTES
            && domain.split('.').all(is_label)
            && top_level.starts_with(char::is_alphabetic)
}

impl<M: AsRef<str>> RoomRequest<M> {
    /// Converts between the owned and the borrowed form.
    pub fn convert<'a, N: From<&'a str>>(&'a self) -> RoomRequest<N> {
        match *self {
            Self::Heartbeat => RoomRequest::Heartbeat,
            Self::Join { room_id, address } => RoomRequest::Join { room_id, address },
            Self::Poll {
                room_id,
                number,
                issued_s,
            } => RoomRequest::Poll {
                room_id,
                number,
                issued_s,
            },
            Self::Close { ref message } => RoomRequest::Close {
                message: message.as_ref().into(),
            },
            Self::Reopen => RoomRequest::Reopen,
            Self::Refused {
                reason,
                address,
                count,
            } => RoomRequest::Refused {
                reason,
                address,
                count,
            },
        }
    }
}

impl<'a> RoomRequest<&'a str> {
    pub(super) fn encode(self, request_id: u64, name: &[u8], out: &mut Vec<u8>) {
        let mut put = |kind, fields: &[&[u8]]| {
            put(
                out,
                &[&request_id.to_be_bytes(), &[kind, name.len() as u8], name],
                fields,
            );
        };
        match self {
            Self::Heartbeat => put(1, &[]),
            Self::Join { room_id, address } => put(2, &[&room_id.to_be_bytes(), &octets(address)]),
            Self::Poll {
                room_id,
                number,
                issued_s,
            } => {
                put(
                    3,
                    &[
                        &room_id.to_be_bytes(),
                        &number.to_be_bytes(),
                        &issued_s.to_be_bytes(),
                    ],
                );
            }
            Self::Close { message } => put(4, &[message.as_bytes()]),
            Self::Reopen => put(5, &[]),
            Self::Refused {
                reason,
                address,
                count,
            } => put(
                6,
                &[&[reason as u8], &octets(address), &count.to_be_bytes()],
            ),
        }
    }

    /// Parses what follows the request id. Returns the room's name too.
    pub(super) fn parse(mut fields: Fields<'a>) -> Result<(&'a [u8], Self), Malformed> {
        let [kind, name_len] = fields.bytes()?;
        let split = fields.0.split_at_checked(name_len.into());
        let (name, rest) = split
            .filter(|it| check_key(it.0).is_ok())
            .ok_or(Malformed::InvalidField("room name"))?;
        fields.0 = rest;
        let request = match kind {
            1 => Self::Heartbeat,
            2 => Self::Join {
                room_id: fields.u64()?,
                address: fields.ip_address()?,
            },
            3 => Self::Poll {
                room_id: fields.u64()?,
                number: fields.number()?,
                issued_s: fields.u32()?,
            },
            4 => Self::Close {
                message: fields.message()?,
            },
            5 => Self::Reopen,
            6 => Self::Refused {
                reason: *RoomRefusal::ALL
                    .get(usize::from(fields.u8()?))
                    .ok_or(Malformed::InvalidField("reason"))?,
                address: fields.ip_address()?,
                count: fields.u32()?,
            },
            _ => return Err(Malformed::InvalidField("kind")),
        };
        fields.end((name, request))
    }
}

impl RoomReply {
    /// Appends the frame to `out`.
    pub fn encode(&self, request_id: u64, out: &mut Vec<u8>) {
        let mut put =
            |kind, fields: &[&[u8]]| put(out, &[&request_id.to_be_bytes(), &[kind]], fields);
        match self {
            Self::Info(info) => put(
                1,
                &[
                    &info.id.to_be_bytes(),
                    &info.key.0,
                    &[info.state as u8],
                    &info.rate_per_min.to_be_bytes(),
                    &info.session_s.to_be_bytes(),
                    &info.opens_in_ms.to_be_bytes(),
                    &info.clock_ms.to_be_bytes(),
                    &info.generation.to_be_bytes(),
                    &info.pass_limit_per_min.to_be_bytes(),
                    &info.former_domain_until_s.to_be_bytes(),
                    &[info.cookie_domain.len() as u8],
                    info.cookie_domain.as_bytes(),
                    info.message.as_bytes(),
                ],
            ),
            Self::Waiting { number, ahead } => {
                put(2, &[&number.to_be_bytes(), &ahead.to_be_bytes()])
            }
            Self::Called {
                number,
                ends_s,
                generation,
                delay_ms,
            } => {
                put(
                    3,
                    &[
                        &number.to_be_bytes(),
                        &ends_s.to_be_bytes(),
                        &generation.to_be_bytes(),
                        &delay_ms.to_be_bytes(),
                    ],
                );
            }
            Self::Expired => put(4, &[]),
            Self::Closed => put(5, &[]),
            Self::Full => put(6, &[]),
            Self::NotFound => put(7, &[]),
            Self::Limited => put(8, &[]),
        }
    }

    /// Returns the request id too.
    pub(super) fn parse(mut fields: Fields<'_>) -> Result<(u64, Self), Malformed> {
        let request_id = fields.request_id()?;
        let reply = match fields.u8()? {
            1 => Self::Info(Box::new(RoomInfo {
                id: fields.u64()?,
                key: SigningKey(fields.bytes()?),
                state: *[RoomState::Open, RoomState::Paused, RoomState::Closed]
                    .get(usize::from(fields.u8()?))
                    .ok_or(Malformed::InvalidField("room state"))?,
                rate_per_min: nonzero(fields.u32()?, Malformed::InvalidField("rate"))?,
                session_s: fields.u32()?,
                opens_in_ms: fields.u64()?,
                clock_ms: fields.u64()?,
                generation: fields.u32()?,
                pass_limit_per_min: fields.u32()?,
                former_domain_until_s: fields.u32()?,
                cookie_domain: fields.cookie_domain()?.into(),
                message: fields.message()?.into(),
            })),
            2 => Self::Waiting {
                number: fields.number()?,
                ahead: fields.u32()?,
            },
            3 => Self::Called {
                number: fields.number()?,
                ends_s: fields.u32()?,
                generation: fields.u32()?,
                delay_ms: fields.u32()?,
            },
            4 => Self::Expired,
            5 => Self::Closed,
            6 => Self::Full,
            7 => Self::NotFound,
            8 => Self::Limited,
            _ => return Err(Malformed::InvalidField("kind")),
        };
        fields.end((request_id, reply))
    }
}

impl<'a> Fields<'a> {
    fn number(&mut self) -> Result<u64, Malformed> {
        nonzero(self.u64()?, Malformed::InvalidField("number"))
    }

    fn ip_address(&mut self) -> Result<IpAddr, Malformed> {
        Ok(IpAddr::from(self.bytes::<16>()?).to_canonical())
    }

    fn cookie_domain(&mut self) -> Result<&'a str, Malformed> {
        let len = self.u8()?.into();
        let text = self
            .0
            .split_off(..len)
            .and_then(|it| str::from_utf8(it).ok());
        text.filter(|it| is_valid_cookie_domain(it))
            .ok_or(Malformed::InvalidField("cookie domain"))
    }

    fn message(&mut self) -> Result<&'a str, Malformed> {
        let text = std::str::from_utf8(std::mem::take(&mut self.0)).ok();
        text.filter(|it| is_valid_room_message(it))
            .ok_or(Malformed::InvalidField("message"))
    }

    fn end<T>(self, parsed: T) -> Result<T, Malformed> {
        match self.0 {
            [] => Ok(parsed),
            _ => Err(Malformed::InvalidField("length")),
        }
    }
}

fn octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(it) => it.to_ipv6_mapped().octets(),
        IpAddr::V6(it) => it.octets(),
    }
}

fn put(out: &mut Vec<u8>, head: &[&[u8]], tail: &[&[u8]]) {
    let fields = head.iter().chain(tail);
    frame::put_header(out, OPCODE, fields.clone().map(|it| it.len()).sum());
    fields.for_each(|it| out.extend_from_slice(it));
}
