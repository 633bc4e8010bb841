//! The `w` frames, with which a gateway serves a waiting room.
//!
//! Times in seconds are on the *room clock*, which counts from the room's creation and ignores the
//! wall clock. [`RoomInfo::clock_ms`] reports it.

use core::net::IpAddr;

use super::room_info::{HealthFailure, RoomInfo, is_valid_line};
use super::{DRAW_VERSION, Fields, nonzero};
use crate::frame::{self, BodyBounds, Malformed};
use crate::limits::{
    HEALTH_DETAIL_MAX_BYTES, KEY_MAX_BYTES, ROOM_MESSAGE_MAX_BYTES, ROOM_REPLY_BODY_MAX,
};
use crate::request::check_key;

pub(super) const OPCODE: u8 = b'w';
/// The size of a request's body: the request ID, the kind, the room's name with its length, and the kind's
/// fields.
pub(super) const REQUEST_BOUNDS: BodyBounds = BodyBounds {
    min: 8 + 1 + 2,
    max: 8 + 1 + 1 + KEY_MAX_BYTES + ROOM_MESSAGE_MAX_BYTES,
};
/// The size of a reply's body: the request ID, the kind, and at most a [`RoomInfo`].
pub(super) const REPLY_BOUNDS: BodyBounds = BodyBounds {
    min: 8 + 1,
    max: 8 + 1 + RoomInfo::BYTES_MAX,
};
const _: () = assert!(REPLY_BOUNDS.max == ROOM_REPLY_BODY_MAX);

/// An operation on a room. `M` is an owned or a borrowed string.
///
/// Every operation is safe to repeat. If the reply to a join is lost, its number is never polled, and soon
/// becomes absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoomRequest<M = String> {
    /// Gets [`RoomReply::Info`], and tells the leader that a gateway serves the room. A gateway sends
    /// one every [`crate::limits::ROOM_HEARTBEAT_MS`], without waiting for the earlier replies.
    Heartbeat,
    /// Takes a number. Gets `Waiting`, `Undrawn`, `Called`, `Closed`, `Full` or `Limited`. The leader may first hold
    /// it for up to [`crate::limits::ROOM_JOIN_HOLD_MS`].
    Join {
        room_id: u64,
        /// The visitor's address, as the proxy reports it.
        address: IpAddr,
    },
    /// Like `Join`, but gets `Limited` unless the number can be called at once. It is for a request whose response
    /// cannot set a cookie, and never uses the network's share.
    TryJoin { room_id: u64, address: IpAddr },
    /// Keeps a number present. Gets `Waiting`, `Undrawn`, `Called` or `Expired`.
    Poll {
        room_id: u64,
        /// Never 0.
        number: u64,
        /// When the number was issued. The leader uses it only to measure how long visitors wait.
        issued_s: u32,
    },
    /// Closes the room as the shop, and gets `Info` once committed. The message must satisfy
    /// [`super::is_valid_room_message`].
    Close { message: M },
    /// Undoes the shop's close, but not the operator's close or pause. Gets `Info` once committed.
    Reopen,
    /// Reports requests that the gateway refused without asking the leader, for the statistics. Gets `Info`.
    Refused {
        reason: RoomRefusal,
        /// The refused network, or `::` if the count is not for a single network.
        address: IpAddr,
        count: u32,
    },
    /// Lists the rooms that need another gateway for their health check, one per request. The room name in the
    /// frame is ignored. Gets `Discovered`.
    Discover {
        /// 0 in the first request, and then the cursor from the previous reply.
        cursor: u32,
    },
    /// Gets `Info`, and tells the leader that a gateway runs the health check without serving visitors.
    Assist,
    /// Reports the result of a health check. Gets `Info`.
    Checked {
        /// See [`RoomInfo::health_check_id`].
        check_id: u64,
        failure: Option<HealthFailure>,
        duration_ms: u32,
        /// The cause and the remedy of a failure, as one line of up to [`HEALTH_DETAIL_MAX_BYTES`].
        detail: M,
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

/// The leader's reply to a [`RoomRequest`]. Other nodes reply with a redirect (`M`) or an error (`E`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoomReply {
    Info(Box<RoomInfo>),
    Waiting {
        number: u64,
        /// How many present numbers will be called before this one. The count rises when absent visitors return.
        ahead: u32,
    },
    /// The number waits, and gets its place in the draw at the opening.
    Undrawn {
        number: u64,
        /// How many other numbers are present.
        others: u32,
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
    /// No number was issued, because the room or the cluster is at its limit on numbers.
    Full,
    /// No room has this name, or it has another id.
    NotFound,
    /// No number was issued, because the visitor's network has had its share, or a `TryJoin` would have to wait.
    Limited,
    Discovered {
        /// A room's name, or empty if this request found none that the gateway's credential may use.
        name: Box<str>,
        /// The cursor for the next request, or 0 at the end of the list.
        cursor: u32,
    },
}

impl<M: AsRef<str>> RoomRequest<M> {
    /// Whether only a gateway's credential may send it. Any credential that covers a room may close and reopen it.
    pub fn needs_gateway_credential(&self) -> bool {
        !matches!(self, Self::Close { .. } | Self::Reopen)
    }

    /// Converts between the owned and the borrowed form.
    pub fn convert<'a, N: From<&'a str>>(&'a self) -> RoomRequest<N> {
        match *self {
            Self::Heartbeat => RoomRequest::Heartbeat,
            Self::Join { room_id, address } => RoomRequest::Join { room_id, address },
            Self::TryJoin { room_id, address } => RoomRequest::TryJoin { room_id, address },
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
            Self::Discover { cursor } => RoomRequest::Discover { cursor },
            Self::Assist => RoomRequest::Assist,
            Self::Checked {
                check_id,
                failure,
                duration_ms,
                ref detail,
            } => RoomRequest::Checked {
                check_id,
                failure,
                duration_ms,
                detail: detail.as_ref().into(),
            },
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
            Self::TryJoin { room_id, address } => {
                put(10, &[&room_id.to_be_bytes(), &octets(address)])
            }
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
            Self::Discover { cursor } => put(7, &[&cursor.to_be_bytes()]),
            Self::Assist => put(8, &[]),
            Self::Checked {
                check_id,
                failure,
                duration_ms,
                detail,
            } => put(
                9,
                &[
                    &check_id.to_be_bytes(),
                    &[HealthFailure::encode(failure)],
                    &duration_ms.to_be_bytes(),
                    detail.as_bytes(),
                ],
            ),
        }
    }

    /// Parses the fields after the request ID. Returns the room's name and the request.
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
                message: fields.message(ROOM_MESSAGE_MAX_BYTES)?,
            },
            5 => Self::Reopen,
            6 => Self::Refused {
                reason: *RoomRefusal::ALL
                    .get(usize::from(fields.u8()?))
                    .ok_or(Malformed::InvalidField("reason"))?,
                address: fields.ip_address()?,
                count: fields.u32()?,
            },
            7 => Self::Discover {
                cursor: fields.u32()?,
            },
            8 => Self::Assist,
            9 => Self::Checked {
                check_id: fields.u64()?,
                failure: HealthFailure::decode(fields.u8()?)?,
                duration_ms: fields.u32()?,
                detail: fields.message(HEALTH_DETAIL_MAX_BYTES)?,
            },
            10 => Self::TryJoin {
                room_id: fields.u64()?,
                address: fields.ip_address()?,
            },
            _ => return Err(Malformed::InvalidField("kind")),
        };
        fields.end((name, request))
    }
}

impl RoomReply {
    /// Converts the reply to one that a client of this extension version can parse.
    pub fn limit_to_version(&mut self, version: u8) {
        match self {
            _ if version >= DRAW_VERSION => {}
            Self::Info(info) => info.draw = None,
            &mut Self::Undrawn { number, others } => {
                *self = Self::Waiting {
                    number,
                    ahead: others,
                };
            }
            _ => {}
        }
    }

    /// Appends the frame to `out`.
    pub fn encode(&self, request_id: u64, out: &mut Vec<u8>) {
        let mut put =
            |kind, fields: &[&[u8]]| put(out, &[&request_id.to_be_bytes(), &[kind]], fields);
        match self {
            Self::Info(info) => put(1, &[&info.to_bytes()]),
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
            Self::Discovered { name, cursor } => put(9, &[&cursor.to_be_bytes(), name.as_bytes()]),
            Self::Undrawn { number, others } => {
                put(10, &[&number.to_be_bytes(), &others.to_be_bytes()])
            }
        }
    }

    /// Parses a frame's body into its request ID and the reply.
    pub(super) fn parse(mut fields: Fields<'_>) -> Result<(u64, Self), Malformed> {
        let request_id = fields.request_id()?;
        let reply = match fields.u8()? {
            1 => Self::Info(RoomInfo::parse(&mut fields)?.into()),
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
            9 => Self::Discovered {
                cursor: fields.u32()?,
                name: fields.message(KEY_MAX_BYTES)?.into(),
            },
            10 => Self::Undrawn {
                number: fields.number()?,
                others: fields.u32()?,
            },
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

    /// Reads the rest of the frame as one line of text.
    fn message(&mut self, bytes_max: usize) -> Result<&'a str, Malformed> {
        let text = str::from_utf8(std::mem::take(&mut self.0)).ok();
        text.filter(|it| is_valid_line(it, bytes_max))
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
