//! A visitor's cookie, which holds a number and becomes a pass when the number is called.
//!
//! The value is unpadded base64url of these big-endian fields. Later releases must keep reading it.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | the version, 1 |
//! | 8 | `number` |
//! | 4 each | `issued_s`, `position`, `ends_s` |
//! | 24 | the first bytes of the HMAC-SHA256 of the above, with the room's key |

use std::cmp::Reverse;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::{Buf as _, BufMut as _};
use cookie::{Cookie, SameSite, time};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use ticketing_protocol::extension::SigningKey;

use super::limits::COOKIE_LIFETIME_DAYS;

/// The start of every cookie's name, and the whole name of the [`probe`].
const PREFIX: &str = "ticketing";
const VERSION: u8 = 1;
const FIELD_BYTES: usize = 21;
const VALUE_BYTES: usize = FIELD_BYTES + 24;

/// Times are on the room clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Visitor {
    pub number: u64,
    pub issued_s: u32,
    /// The lowest position that the visitor has been shown.
    pub position: u32,
    /// The end of the session, or 0 before the call.
    pub ends_s: u32,
}

/// Reads and writes the cookies of one room.
pub struct Signer {
    name: String,
    mac: Hmac<Sha256>,
}

impl Visitor {
    #[must_use]
    pub fn has_pass(&self, clock_s: u32) -> bool {
        clock_s < self.ends_s
    }
}

impl Signer {
    /// `room` must be a valid name.
    #[must_use]
    pub fn new(room: &str, key: &SigningKey) -> Self {
        Self {
            // A cookie's name cannot contain these two, and a room's name cannot contain their substitutes.
            name: format!("{PREFIX}-{}", room.replace('/', "~").replace(':', "!")),
            mac: Hmac::new_from_slice(&key.0).expect("HMAC takes a key of any length"),
        }
    }

    /// Finds this room's cookie in the values of `Cookie` headers. Of several, it prefers a pass and then
    /// the newest number, so that an expired duplicate cannot hide the cookie that replaces it.
    pub fn read<'a>(
        &self,
        headers: impl IntoIterator<Item = &'a [u8]>,
        clock_s: u32,
    ) -> Option<Visitor> {
        own_cookies(headers)
            .filter(|it| it.name() == self.name)
            .filter_map(|it| self.verify(it.value_trimmed()))
            .max_by_key(|it| (it.has_pass(clock_s), it.number, Reverse(it.position)))
    }

    /// Returns the value of a `Set-Cookie` header.
    #[must_use]
    pub fn write(&self, visitor: Visitor, is_https: bool) -> String {
        let mut bytes = Vec::with_capacity(VALUE_BYTES);
        bytes.put_u8(VERSION);
        bytes.put_u64(visitor.number);
        bytes.put_u32(visitor.issued_s);
        bytes.put_u32(visitor.position);
        bytes.put_u32(visitor.ends_s);
        let tag = self.mac.clone().chain_update(&bytes).finalize();
        bytes.put_slice(&tag.into_bytes()[..VALUE_BYTES - FIELD_BYTES]);
        set_cookie(&self.name, &BASE64_URL_SAFE_NO_PAD.encode(bytes), is_https)
    }

    fn verify(&self, value: &str) -> Option<Visitor> {
        let bytes: [u8; VALUE_BYTES] =
            BASE64_URL_SAFE_NO_PAD.decode(value).ok()?.try_into().ok()?;
        let (mut fields, tag) = bytes.split_at(FIELD_BYTES);
        let mac = self.mac.clone().chain_update(fields);
        mac.verify_truncated_left(tag).ok()?;
        let version = fields.get_u8();
        let visitor = Visitor {
            number: fields.get_u64(),
            issued_s: fields.get_u32(),
            position: fields.get_u32(),
            ends_s: fields.get_u32(),
        };
        // The leader would close the connection that polls number 0.
        (version == VERSION && visitor.number != 0).then_some(visitor)
    }
}

/// A `Set-Cookie` value for a page without a number. Its return shows that the browser keeps cookies.
pub(super) fn probe(is_https: bool) -> String {
    set_cookie(PREFIX, "1", is_https)
}

/// Splits before decoding, because the shop's own cookies need not be UTF-8.
pub(super) fn own_cookies<'a>(
    headers: impl IntoIterator<Item = &'a [u8]>,
) -> impl Iterator<Item = Cookie<'a>> {
    headers
        .into_iter()
        .flat_map(|header| header.split(|&byte| byte == b';'))
        .filter(|pair| pair.trim_ascii_start().starts_with(PREFIX.as_bytes()))
        .filter_map(|pair| Cookie::parse(str::from_utf8(pair).ok()?).ok())
}

fn set_cookie(name: &str, value: &str, is_https: bool) -> String {
    Cookie::build((name, value))
        .http_only(true)
        .same_site(SameSite::Lax)
        .secure(is_https)
        .path("/")
        .max_age(time::Duration::days(COOKIE_LIFETIME_DAYS))
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASS: Visitor = Visitor {
        number: 7,
        issued_s: 10,
        position: 3,
        ends_s: 100,
    };
    /// Computed from the table above with Python's `hmac`.
    const RECORDED: &str =
        "ticketing-shop~a!b=AQAAAAAAAAAHAAAACgAAAAMAAABkQRPTjLe7dDJuabgwvrvOpVbv03mF4wsB";

    fn signer() -> Signer {
        Signer::new("shop/a:b", &SigningKey([1; 32]))
    }

    #[test]
    fn the_format_is_stable() {
        assert_eq!(signer().read([RECORDED.as_bytes()], 0), Some(PASS));
        let expected =
            format!("{RECORDED}; HttpOnly; SameSite=Lax; Secure; Path=/; Max-Age=604800");
        assert_eq!(signer().write(PASS, true), expected);
    }

    #[test]
    fn any_change_or_another_key_voids_a_cookie() {
        for at in 0..RECORDED.len() {
            assert_eq!(signer().read([&RECORDED.as_bytes()[..at]], 0), None);
            for bit in 0..8 {
                let mut bytes = RECORDED.as_bytes().to_vec();
                bytes[at] ^= 1 << bit;
                assert_eq!(signer().read([&*bytes], 0), None);
            }
        }
        let other = Signer::new("shop/a:b", &SigningKey([2; 32]));
        assert_eq!(other.read([RECORDED.as_bytes()], 0), None);
    }

    #[test]
    fn duplicates_and_garbage_hide_nothing() {
        let newer = Visitor {
            number: 8,
            ends_s: 0,
            ..PASS
        };
        let first = [b"a=\xff\"; ;=; ticketing-shop~a!b=x;", RECORDED.as_bytes()].concat();
        let second = signer().write(newer, false).into_bytes();
        for headers in [[&*first, &second], [&second, &first]] {
            assert_eq!(signer().read(headers, 99), Some(PASS));
            assert_eq!(signer().read(headers, 100), Some(newer));
        }
    }
}
