//! A visitor's cookie, which holds a number and becomes a pass when the number is called.
//!
//! The value is unpadded base64url of these big-endian fields. Later releases must keep reading it.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | the version, 1 |
//! | 8 each | `number`, `home` |
//! | 4 each | `issued_s`, `position`, `position_max`, `ends_s`, `first_ends_s`, `generation` |
//! | 1 | `expired`, or 0 |
//! | 24 | the first bytes of the HMAC-SHA256 of the above, with the room's key |

use std::cmp::Reverse;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::{Buf as _, BufMut as _};
use cookie::{Cookie, SameSite, time};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use ticketing_core::rooms::Network;
use ticketing_protocol::extension::SigningKey;

use super::limits::{COOKIE_LIFETIME_DAYS, COOKIES_VERIFIED_MAX};

/// The start of a cookie's plain name, and the whole name of the [`probe`].
const PREFIX: &str = "ticketing";
/// A browser accepts a name with this prefix only from the host itself, over HTTPS (RFC 6265bis, 4.1.3.2).
const HOST_PREFIX: &str = "__Host-";
const VERSION: u8 = 1;
const FIELD_BYTES: usize = 42;
const VALUE_BYTES: usize = FIELD_BYTES + 24;
const VALUE_CHARS: usize = VALUE_BYTES / 3 * 4;

/// Times are on the room clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Visitor {
    pub number: u64,
    /// The network that took the number. An invitation has none.
    pub home: Network,
    pub issued_s: u32,
    /// The position that the visitor was last shown.
    pub position: u32,
    /// The start of the progress bar.
    pub position_max: u32,
    /// The end of the session, or 0 before the call.
    pub ends_s: u32,
    /// `ends_s` before any renewal.
    pub first_ends_s: u32,
    /// The room's generation of passes at the call.
    pub generation: u32,
    /// Why a waiting visitor needed this number.
    pub expired: Option<Expired>,
}

/// The end of a visitor's previous cookie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Expired {
    Session = 1,
    /// The call was not collected, or the room gave up the absent number.
    Number,
    InvitedSession,
}

impl Expired {
    pub(super) const ALL: [Self; 3] = [Self::Session, Self::Number, Self::InvitedSession];
}

/// Where a browser sends a cookie.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scope<'a> {
    pub is_https: bool,
    /// `None` for only the host that sets it.
    pub domain: Option<&'a str>,
    /// Numbers issued before this time may be in a cookie for a former domain.
    pub former_domain_until_s: u32,
}

/// Reads and writes the cookies of one room.
pub struct Signer {
    name: String,
    mac: Hmac<Sha256>,
}

impl Scope<'_> {
    fn needs_host_prefix(self) -> bool {
        self.is_https && self.domain.is_none()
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

    /// Finds this room's cookies in the values of `Cookie` headers. The lowest number comes first, so that
    /// a planted cookie cannot replace a better one.
    pub fn read<'a>(
        &self,
        headers: impl IntoIterator<Item = &'a [u8]>,
        scope: Scope<'_>,
    ) -> Vec<Visitor> {
        // A sibling domain can set a cookie that lacks the prefix.
        let plain_until_s = match scope.needs_host_prefix() {
            true => scope.former_domain_until_s,
            false => u32::MAX,
        };
        let mut candidates = Vec::new();
        for (has_prefix, pair) in own_cookies(headers) {
            let until_s = if has_prefix { u32::MAX } else { plain_until_s };
            if let Some([b'=', value @ ..]) = pair.strip_prefix(self.name.as_bytes())
                && value.len() == VALUE_CHARS
                && until_s > 0
            {
                // Keep both ends: a browser sends cookies with longer paths before ours, and newer ones after it.
                if candidates.len() == COOKIES_VERIFIED_MAX {
                    candidates.remove(COOKIES_VERIFIED_MAX / 2);
                }
                candidates.push((value, until_s));
            }
        }
        let verified = |(value, until_s)| self.verify(value).filter(|it| it.issued_s < until_s);
        let mut visitors = Vec::from_iter(candidates.into_iter().filter_map(verified));
        visitors.sort_by_key(|it| (it.number, Reverse((it.generation, it.ends_s)), it.position));
        visitors.dedup_by_key(|it| it.number);
        visitors
    }

    /// Returns the value of a `Set-Cookie` header.
    #[must_use]
    pub fn write(&self, visitor: Visitor, scope: Scope<'_>) -> String {
        let mut bytes = Vec::with_capacity(VALUE_BYTES);
        bytes.put_u8(VERSION);
        bytes.put_u64(visitor.number);
        bytes.put_u64(visitor.home.0);
        bytes.put_u32(visitor.issued_s);
        bytes.put_u32(visitor.position);
        bytes.put_u32(visitor.position_max);
        bytes.put_u32(visitor.ends_s);
        bytes.put_u32(visitor.first_ends_s);
        bytes.put_u32(visitor.generation);
        bytes.put_u8(visitor.expired.map_or(0, |it| it as u8));
        let tag = self.mac.clone().chain_update(&bytes).finalize();
        bytes.put_slice(&tag.into_bytes()[..VALUE_BYTES - FIELD_BYTES]);
        let prefix = if scope.needs_host_prefix() {
            HOST_PREFIX
        } else {
            ""
        };
        set_cookie(
            &[prefix, &self.name].concat(),
            &BASE64_URL_SAFE_NO_PAD.encode(bytes),
            scope,
        )
    }

    fn verify(&self, value: &[u8]) -> Option<Visitor> {
        let bytes: [u8; VALUE_BYTES] =
            BASE64_URL_SAFE_NO_PAD.decode(value).ok()?.try_into().ok()?;
        let (mut fields, tag) = bytes.split_at(FIELD_BYTES);
        let mac = self.mac.clone().chain_update(fields);
        mac.verify_truncated_left(tag).ok()?;
        let version = fields.get_u8();
        let visitor = Visitor {
            number: fields.get_u64(),
            home: Network(fields.get_u64()),
            issued_s: fields.get_u32(),
            position: fields.get_u32(),
            position_max: fields.get_u32(),
            ends_s: fields.get_u32(),
            first_ends_s: fields.get_u32(),
            generation: fields.get_u32(),
            expired: Expired::ALL.into_iter().find(|&it| fields == [it as u8]),
        };
        // The leader would close the connection that polls number 0.
        (version == VERSION && visitor.number != 0).then_some(visitor)
    }
}

/// A `Set-Cookie` value for a page without a number. Its return shows that the browser keeps cookies.
pub(super) fn probe(is_https: bool) -> String {
    set_cookie(
        PREFIX,
        "1",
        Scope {
            is_https,
            ..Scope::default()
        },
    )
}

/// Whether each cookie has the [`HOST_PREFIX`], and its `NAME=VALUE` without that. The shop's own cookies
/// need not be UTF-8.
pub(super) fn own_cookies<'a>(
    headers: impl IntoIterator<Item = &'a [u8]>,
) -> impl Iterator<Item = (bool, &'a [u8])> {
    let pairs = headers.into_iter().flat_map(|header| {
        let (ends, mut start) = (memchr::memchr_iter(b';', header).chain([header.len()]), 0);
        ends.map(move |end| header[std::mem::replace(&mut start, end + 1)..end].trim_ascii())
    });
    pairs
        .map(|pair| match pair.strip_prefix(HOST_PREFIX.as_bytes()) {
            Some(rest) => (true, rest),
            None => (false, pair),
        })
        .filter(|it| it.1.starts_with(PREFIX.as_bytes()))
}

fn set_cookie(name: &str, value: &str, scope: Scope<'_>) -> String {
    let cookie = Cookie::build((name, value))
        .http_only(true)
        .same_site(SameSite::Lax)
        .secure(scope.is_https)
        .path("/")
        .max_age(time::Duration::days(COOKIE_LIFETIME_DAYS));
    match scope.domain {
        Some(domain) => cookie.domain(domain).to_string(),
        None => cookie.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASS: Visitor = Visitor {
        number: 7,
        home: Network(0xc000_0201_0000_0020),
        issued_s: 10,
        position: 3,
        position_max: 9,
        ends_s: 100,
        first_ends_s: 90,
        generation: 2,
        expired: Some(Expired::Session),
    };
    /// Computed from the table above with Python's `hmac`.
    const RECORDED: &str = "ticketing-shop~a!b=AQAAAAAAAAAHwAACAQAAACAAAAAKAAAAAwAAAAkAAABkAAAAWgAAAAIBAeZW7DNZzmgfOfVPfTJTmD4sqLh_YKhh";
    const HTTPS: Scope<'_> = Scope {
        is_https: true,
        domain: None,
        former_domain_until_s: 0,
    };

    fn signer() -> Signer {
        Signer::new("shop/a:b", &SigningKey([1; 32]))
    }

    fn read(header: &[u8]) -> Vec<Visitor> {
        signer().read([header], Scope::default())
    }

    #[test]
    fn the_format_is_stable() {
        assert_eq!(read(RECORDED.as_bytes()), [PASS]);
        assert_eq!(PASS.home, std::net::IpAddr::from([192, 0, 2, 1]).into());
        let expected =
            format!("__Host-{RECORDED}; HttpOnly; SameSite=Lax; Secure; Path=/; Max-Age=604800");
        assert_eq!(signer().write(PASS, HTTPS), expected);
    }

    #[test]
    fn any_change_or_another_key_voids_a_cookie() {
        for at in 0..RECORDED.len() {
            assert_eq!(read(&RECORDED.as_bytes()[..at]), []);
            for bit in 0..8 {
                let mut bytes = RECORDED.as_bytes().to_vec();
                bytes[at] ^= 1 << bit;
                assert_eq!(read(&bytes), []);
            }
        }
        let other = Signer::new("shop/a:b", &SigningKey([2; 32]));
        assert_eq!(other.read([RECORDED.as_bytes()], Scope::default()), []);
    }

    #[test]
    fn few_cookies_are_verified_and_planted_ones_hide_none() {
        let write = |number| signer().write(Visitor { number, ..PASS }, Scope::default()) + ";";
        let planted = String::from_iter((8..100).map(write)).into_bytes();
        let own = [b"a=\xff\"; ;=; ticketing-shop~a!b=x;", RECORDED.as_bytes()].concat();
        for headers in [[&*own, &planted], [&planted, &own]] {
            let visitors = signer().read(headers, Scope::default());
            assert_eq!((visitors[0], visitors.len()), (PASS, COOKIES_VERIFIED_MAX));
        }
    }

    #[test]
    fn https_trusts_other_hosts_only_for_numbers_from_the_time_of_a_cookie_domain() {
        for (prefix, domain, former_domain_until_s, found) in [
            ("", None, 0, 0),
            ("__host-", None, 0, 0),
            ("=__Host-", None, 0, 0),
            ("\u{2000}__Host-", None, 0, 0),
            ("", None, 10, 0),
            ("", None, 11, 1),
            ("", Some("shop.test"), 0, 1),
            ("__Host-", Some("shop.test"), 0, 1),
        ] {
            let scope = Scope {
                domain,
                former_domain_until_s,
                ..HTTPS
            };
            let visitors = signer().read([[prefix, RECORDED].concat().as_bytes()], scope);
            assert_eq!(visitors.len(), found, "{prefix:?} in {scope:?}");
        }
    }
}
