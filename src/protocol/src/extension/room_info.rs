//! The state of a waiting room that the leader sends to its gateways.

use std::fmt;
use std::ops::Range;

use super::{Draw, Fields, nonzero};
use crate::frame::Malformed;
use crate::limits::{
    COOKIE_DOMAIN_MAX_BYTES, HEALTH_EXPECT_MAX_BYTES, HEALTH_URL_MAX_BYTES, KEY_MAX_BYTES,
    ROOM_MESSAGE_MAX_BYTES, ROOM_TITLE_MAX_BYTES,
};

/// A room's settings and secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoomInfo {
    /// Random, so that it differs after a room is deleted and created again.
    pub id: u64,
    pub key: SigningKey,
    pub state: RoomState,
    /// Why the health check has suspended the calls, if it has.
    pub suspension: Option<HealthFailure>,
    /// Calls per minute; never 0.
    pub rate_per_min: u32,
    /// The part of the last two minutes in which calls were not suspended. Gateways scale the rate by it to
    /// estimate waits.
    pub calling_per_mille: u16,
    /// The length of new and renewed sessions.
    pub session_s: u32,
    /// The time until a scheduled opening, or 0 if none is pending. It stays above 0 until the opening commits.
    pub opens_in_ms: u64,
    /// The room clock when the leader replied.
    pub clock_ms: u64,
    /// Passes of earlier generations are void. The opening starts a new one.
    pub generation: u32,
    /// Replaces `generation` for invited visitors, whose passes outlast the opening.
    pub invited_generation: u32,
    /// The serial numbers of the invitations that are not void. The reply to `room invite` has only the new
    /// ones.
    pub invitations: Range<u64>,
    /// The most requests a minute that one pass may make at each gateway; 0 for no limit.
    pub pass_limit_per_min: u32,
    /// Over HTTPS, a room without a `cookie_domain` accepts only `__Host-` cookies, so removing the domain
    /// would void the existing cookies. To prevent that, numbers issued before this time on the room clock need
    /// no such prefix.
    pub former_domain_until_s: u32,
    /// Changes with `health_check`, so that a late result does not count for another check.
    pub health_check_id: u64,
    pub health_check: HealthCheck,
    /// See [`is_valid_cookie_domain`].
    pub cookie_domain: String,
    /// The name of the sale on the waiting page. May be empty.
    pub title: String,
    /// The operator's text for visitors. May be empty.
    pub message: String,
    pub draw: Option<Draw>,
}

/// A page of the shop that gateways fetch, to learn whether it can take more visitors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// Empty for no check.
    pub url: String,
    /// Bytes that the body must contain. May be empty.
    pub expect: String,
    /// The time limit for the whole check, from the DNS lookup to the end of the body.
    pub timeout_ms: u32,
}

/// Why a health check failed. The variants are ordered by how far the check got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthFailure {
    /// No connection was established.
    Unreachable,
    /// The response was invalid, too long, or not 2xx.
    Error,
    /// The response did not end in time.
    Timeout,
    /// The page lacks [`HealthCheck::expect`].
    TextMissing,
}

/// Whether a room issues and calls numbers. Running sessions continue in every state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoomState {
    /// Issues numbers, and calls them unless the room is scheduled or suspended.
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
    is_valid_line(message, ROOM_MESSAGE_MAX_BYTES)
}

/// Whether `text` has at most `bytes_max` bytes and no control character.
pub fn is_valid_line(text: &str, bytes_max: usize) -> bool {
    text.len() <= bytes_max && !text.contains(char::is_control)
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

impl HealthFailure {
    /// In the order of the declaration.
    pub const ALL: [Self; 4] = [
        Self::Unreachable,
        Self::Error,
        Self::Timeout,
        Self::TextMissing,
    ];

    /// The failure's name in JSON and in templates.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Error => "error",
            Self::Timeout => "timeout",
            Self::TextMissing => "text_missing",
        }
    }

    /// Encodes a check's result as one byte, for frames and the log. 0 is a success.
    pub fn encode(failure: Option<Self>) -> u8 {
        failure.map_or(0, |it| it as u8 + 1)
    }

    /// # Errors
    /// The byte is neither 0 nor the code of a failure.
    pub fn decode(byte: u8) -> Result<Option<Self>, Malformed> {
        let get = |at: u8| {
            Self::ALL
                .get(usize::from(at))
                .copied()
                .ok_or(Malformed::InvalidField("health failure"))
        };
        byte.checked_sub(1).map(get).transpose()
    }
}

impl RoomInfo {
    /// The largest encoding: the fixed-size fields, five texts with their lengths, and the draw.
    pub(super) const BYTES_MAX: usize = 112
        + 5 * 2
        + COOKIE_DOMAIN_MAX_BYTES
        + ROOM_TITLE_MAX_BYTES
        + ROOM_MESSAGE_MAX_BYTES
        + HEALTH_URL_MAX_BYTES
        + HEALTH_EXPECT_MAX_BYTES
        + Draw::BYTES_MAX;

    /// Removes all that only gateways may know: the signing key, and the health check, whose URL may have a secret.
    pub fn redact(&mut self) {
        self.key = SigningKey([0; 32]);
        self.health_check.url.clear();
        self.health_check.expect.clear();
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let check = &self.health_check;
        let mut bytes = [
            &self.id.to_be_bytes()[..],
            &self.key.0,
            &[self.state as u8, HealthFailure::encode(self.suspension)],
            &self.rate_per_min.to_be_bytes(),
            &self.calling_per_mille.to_be_bytes(),
            &self.session_s.to_be_bytes(),
            &self.opens_in_ms.to_be_bytes(),
            &self.clock_ms.to_be_bytes(),
            &self.generation.to_be_bytes(),
            &self.invited_generation.to_be_bytes(),
            &self.invitations.start.to_be_bytes(),
            &self.invitations.end.to_be_bytes(),
            &self.pass_limit_per_min.to_be_bytes(),
            &self.former_domain_until_s.to_be_bytes(),
            &self.health_check_id.to_be_bytes(),
            &check.timeout_ms.to_be_bytes(),
        ]
        .concat();
        for text in [
            &check.url,
            &check.expect,
            &self.cookie_domain,
            &self.title,
            &self.message,
        ] {
            bytes.extend((text.len() as u16).to_be_bytes());
            bytes.extend(text.as_bytes());
        }
        if let Some(draw) = &self.draw {
            draw.encode(&mut bytes);
        }
        bytes
    }

    pub(super) fn parse(fields: &mut Fields<'_>) -> Result<Self, Malformed> {
        Ok(Self {
            id: fields.u64()?,
            key: SigningKey(fields.bytes()?),
            state: *[RoomState::Open, RoomState::Paused, RoomState::Closed]
                .get(usize::from(fields.u8()?))
                .ok_or(Malformed::InvalidField("room state"))?,
            suspension: HealthFailure::decode(fields.u8()?)?,
            rate_per_min: nonzero(fields.u32()?, Malformed::InvalidField("rate"))?,
            calling_per_mille: u16::from_be_bytes(fields.bytes()?),
            session_s: fields.u32()?,
            opens_in_ms: fields.u64()?,
            clock_ms: fields.u64()?,
            generation: fields.u32()?,
            invited_generation: fields.u32()?,
            invitations: fields.u64()?..fields.u64()?,
            pass_limit_per_min: fields.u32()?,
            former_domain_until_s: fields.u32()?,
            health_check_id: fields.u64()?,
            health_check: HealthCheck {
                timeout_ms: fields.u32()?,
                url: fields.text(|it| is_valid_line(it, HEALTH_URL_MAX_BYTES))?,
                expect: fields.text(|it| is_valid_line(it, HEALTH_EXPECT_MAX_BYTES))?,
            },
            cookie_domain: fields.text(is_valid_cookie_domain)?,
            title: fields.text(|it| is_valid_line(it, ROOM_TITLE_MAX_BYTES))?,
            message: fields.text(is_valid_room_message)?,
            draw: Draw::parse(fields)?,
        })
    }
}

impl Fields<'_> {
    fn text(&mut self, is_valid: fn(&str) -> bool) -> Result<String, Malformed> {
        let len = u16::from_be_bytes(self.bytes()?).into();
        match self.0.split_off(..len).map(str::from_utf8) {
            Some(Ok(text)) if is_valid(text) => Ok(text.to_owned()),
            _ => Err(Malformed::InvalidField("text")),
        }
    }
}
