//! A visitor's cookie, which holds a number and becomes a pass when the number is called.
//!
//! The value is unpadded base64url of these big-endian fields, which [`Place`] and [`Pass`] explain. Later
//! releases must keep reading this format.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | the version, 1 |
//! | 8 each | `id`, `home` |
//! | 4 each | `issued_s`, `position`, `position_max`, `ends_s`, `first_ends_s`, `generation` |
//! | 1 | `expired`, or 0 |
//! | 24 | the first bytes of the HMAC-SHA256 of the above, with the room's key |
//!
//! Two of the fields encode the kind of [`Visitor`]. The fields that a kind lacks are 0.
//!
//! | visitor | `id` | `ends_s` |
//! |---|---|---|
//! | waiting | its number | 0 |
//! | called | its number | above 0 |
//! | health check | [`Invitation::VISITOR_BASE`] | above 0 |
//! | invited | that base plus the invitation's serial number | above 0 |

use std::cmp::Reverse;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::{Buf as _, BufMut as _};
use cookie::{Cookie, SameSite, time};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use ticketing_core::rooms::{Invitation, Network};
use ticketing_protocol::extension::SigningKey;

use super::limits::{COOKIE_LIFETIME_DAYS, COOKIES_VERIFIED_MAX, INVITATION_NOTICE_MINUTES};
use super::visitor::{Bearer, Expired, InvalidInvitation, Pass, Place, Visitor};

/// A room's cookie is named `ticketing-ROOM`.
const PREFIX: &str = "ticketing-";
/// The name of the [`probe`] cookie. It is the name of no room's cookie, and unlikely to be one of the shop's.
const PROBE: &str = "ticketing_room_probe";
/// The name of the cookie that takes the reason for refusing a link across the redirect, to the waiting page.
const INVITATION_NOTICE: &str = "ticketing_room_invitation";
/// A browser accepts a name with this prefix only from the host itself, over HTTPS (RFC 6265bis, 4.1.3.2).
const HOST_PREFIX: &str = "__Host-";
/// The first byte of a value.
pub const VERSION: u8 = 1;
const FIELD_BYTES: usize = 42;
const VALUE_BYTES: usize = FIELD_BYTES + 24;
const VALUE_CHARS: usize = VALUE_BYTES / 3 * 4;

/// Where a browser sends a cookie.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scope<'a> {
    pub is_https: bool,
    /// The cookie's `Domain` attribute. Without one, only the host that set the cookie receives it.
    pub domain: Option<&'a str>,
    /// Numbers issued before this time need no `__Host-` prefix, because their cookie may date from a former
    /// cookie domain.
    pub former_domain_until_s: u32,
}

/// Reads and writes the cookies of one room.
pub struct Signer {
    name: String,
    mac: Hmac<Sha256>,
}

/// A [`Visitor`] in the flat layout of the cookie.
#[derive(Default)]
struct Fields {
    id: u64,
    home: Network,
    issued_s: u32,
    position: u32,
    position_max: u32,
    ends_s: u32,
    first_ends_s: u32,
    generation: u32,
    expired: Option<Expired>,
}

impl Scope<'_> {
    pub(super) fn needs_host_prefix(self) -> bool {
        self.is_https && self.domain.is_none()
    }
}

impl Signer {
    /// `room` must be a valid name.
    #[must_use]
    pub fn new(room: &str, key: &SigningKey) -> Self {
        Self {
            name: name(room),
            mac: Hmac::new_from_slice(&key.0).expect("HMAC takes a key of any length"),
        }
    }

    /// Verifies and decodes this room's cookies in the values of `Cookie` headers.
    ///
    /// There can be several, if an attacker has planted some in the browser. The lowest number comes first, so
    /// that a planted cookie cannot move the visitor back in the queue.
    pub fn read<'a>(
        &self,
        headers: impl IntoIterator<Item = &'a [u8]>,
        scope: Scope<'_>,
    ) -> Vec<Visitor> {
        // Distrust a cookie without `__Host-` where possible, because any sibling domain could have set it.
        let plain_until_s = match scope.needs_host_prefix() {
            true => scope.former_domain_until_s,
            false => u32::MAX,
        };
        let mut candidates = Vec::new();
        for (has_prefix, pair) in pairs(headers) {
            let until_s = if has_prefix { u32::MAX } else { plain_until_s };
            if let Some(value) = signed_value(pair, &self.name)
                && until_s > 0
            {
                // Too many cookies: drop one from the middle. A browser sorts cookies by path length and then
                // by age, so a flood of planted ones usually leaves ours first or last.
                if candidates.len() == COOKIES_VERIFIED_MAX {
                    candidates.remove(COOKIES_VERIFIED_MAX / 2);
                }
                candidates.push((value, until_s));
            }
        }
        let verified = |(value, until_s)| self.verify(value).filter(|it| it.issued_s < until_s);
        let mut found = Vec::from_iter(candidates.into_iter().filter_map(verified));
        // Of several cookies with the same ID, keep the latest pass, or else the lowest position.
        found.sort_by_key(|it| (it.id, Reverse((it.generation, it.ends_s)), it.position));
        found.dedup_by_key(|it| it.id);
        found.into_iter().map(Visitor::from).collect()
    }

    /// Returns the value of a `Set-Cookie` header.
    #[must_use]
    pub fn write(&self, visitor: Visitor, scope: Scope<'_>) -> String {
        let fields = Fields::from(visitor);
        let mut bytes = Vec::with_capacity(VALUE_BYTES);
        bytes.put_u8(VERSION);
        bytes.put_u64(fields.id);
        bytes.put_u64(fields.home.0);
        bytes.put_u32(fields.issued_s);
        bytes.put_u32(fields.position);
        bytes.put_u32(fields.position_max);
        bytes.put_u32(fields.ends_s);
        bytes.put_u32(fields.first_ends_s);
        bytes.put_u32(fields.generation);
        bytes.put_u8(fields.expired.map_or(0, |it| it as u8));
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

    fn verify(&self, value: &[u8]) -> Option<Fields> {
        let bytes: [u8; VALUE_BYTES] =
            BASE64_URL_SAFE_NO_PAD.decode(value).ok()?.try_into().ok()?;
        let (mut input, tag) = bytes.split_at(FIELD_BYTES);
        let mac = self.mac.clone().chain_update(input);
        mac.verify_truncated_left(tag).ok()?;
        let version = input.get_u8();
        let fields = Fields {
            id: input.get_u64(),
            home: Network(input.get_u64()),
            issued_s: input.get_u32(),
            position: input.get_u32(),
            position_max: input.get_u32(),
            ends_s: input.get_u32(),
            first_ends_s: input.get_u32(),
            generation: input.get_u32(),
            expired: Expired::ALL.into_iter().find(|&it| input == [it as u8]),
        };
        // Number 0 is invalid in the protocol. Polling it would make the leader close the gateway's connection.
        (version == VERSION && fields.id != 0).then_some(fields)
    }
}

impl From<Fields> for Visitor {
    fn from(fields: Fields) -> Self {
        let (number, home, issued_s) = (fields.id, fields.home, fields.issued_s);
        let bearer = match fields.id.checked_sub(Invitation::VISITOR_BASE) {
            None if fields.ends_s == 0 => {
                return Self::Waiting(Place {
                    number,
                    home,
                    issued_s,
                    position: fields.position,
                    position_max: fields.position_max,
                    expired: fields.expired,
                });
            }
            None => Bearer::Called { number, home },
            Some(0) => Bearer::HealthCheck,
            Some(serial) => Bearer::Invited { serial },
        };
        Self::Admitted(Pass {
            bearer,
            issued_s,
            ends_s: fields.ends_s,
            first_ends_s: fields.first_ends_s,
            generation: fields.generation,
        })
    }
}

impl From<Visitor> for Fields {
    fn from(visitor: Visitor) -> Self {
        match visitor {
            Visitor::Waiting(place) => Self {
                id: place.number,
                home: place.home,
                issued_s: place.issued_s,
                position: place.position,
                position_max: place.position_max,
                expired: place.expired,
                ..Self::default()
            },
            Visitor::Admitted(pass) => Self {
                id: pass.bearer.id(),
                home: match pass.bearer {
                    Bearer::Called { home, .. } => home,
                    Bearer::Invited { .. } | Bearer::HealthCheck => Network::default(),
                },
                issued_s: pass.issued_s,
                ends_s: pass.ends_s,
                first_ends_s: pass.first_ends_s,
                generation: pass.generation,
                ..Self::default()
            },
        }
    }
}

/// The `Set-Cookie` value of a test cookie, for a visitor who gets no number. If the next request has it, the
/// browser keeps cookies.
pub(super) fn probe(scope: Scope<'_>) -> String {
    set_cookie(PROBE, "1", scope)
}

/// The `Set-Cookie` value for a refused link. It only selects a text on the waiting page, so it has no signature.
pub(super) fn invitation_notice(reason: InvalidInvitation, scope: Scope<'_>) -> String {
    let lifetime = time::Duration::minutes(INVITATION_NOTICE_MINUTES);
    set_cookie_for(lifetime, INVITATION_NOTICE, reason.name(), scope)
}

/// The reason in an [`invitation_notice`] among the `Cookie` headers.
pub(super) fn read_invitation_notice<'a>(
    headers: impl IntoIterator<Item = &'a [u8]>,
) -> Option<InvalidInvitation> {
    let name = pairs(headers).find_map(|(_, pair)| {
        pair.strip_prefix(INVITATION_NOTICE.as_bytes())?
            .strip_prefix(b"=")
    })?;
    InvalidInvitation::ALL
        .into_iter()
        .find(|reason| reason.name().as_bytes() == name)
}

/// Whether the `Cookie` headers have the room's cookie or the [`probe`]. No signature is verified.
pub(super) fn has_own<'a>(room: &str, headers: impl IntoIterator<Item = &'a [u8]>) -> bool {
    let name = name(room);
    pairs(headers).any(|(_, pair)| {
        signed_value(pair, &name).is_some() || pair.strip_prefix(PROBE.as_bytes()) == Some(b"=1")
    })
}

/// Whether the `Cookie` headers have the room's cookie without [`HOST_PREFIX`]. No signature is verified.
pub(super) fn has_unprefixed<'a>(room: &str, headers: impl IntoIterator<Item = &'a [u8]>) -> bool {
    let name = name(room);
    pairs(headers).any(|(has_prefix, pair)| !has_prefix && signed_value(pair, &name).is_some())
}

/// `/` and `:` are invalid in a cookie's name. No room's name has `~` or `!`, so the result is unique.
fn name(room: &str) -> String {
    PREFIX.to_owned() + &room.replace('/', "~").replace(':', "!")
}

/// The value of `NAME=VALUE`, if the name is exactly `name` and the value is as long as ours.
fn signed_value<'a>(pair: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let value = pair.strip_prefix(name.as_bytes())?.strip_prefix(b"=")?;
    (value.len() == VALUE_CHARS).then_some(value)
}

/// Yields `(has_host_prefix, "NAME=VALUE")` for each cookie, with that prefix removed. It works on bytes, because
/// the shop's cookies need not be UTF-8.
fn pairs<'a>(
    headers: impl IntoIterator<Item = &'a [u8]>,
) -> impl Iterator<Item = (bool, &'a [u8])> {
    let pairs = headers.into_iter().flat_map(|header| {
        let (ends, mut start) = (memchr::memchr_iter(b';', header).chain([header.len()]), 0);
        ends.map(move |end| header[std::mem::replace(&mut start, end + 1)..end].trim_ascii())
    });
    pairs.map(|pair| match pair.strip_prefix(HOST_PREFIX.as_bytes()) {
        Some(rest) => (true, rest),
        None => (false, pair),
    })
}

fn set_cookie(name: &str, value: &str, scope: Scope<'_>) -> String {
    set_cookie_for(
        time::Duration::days(COOKIE_LIFETIME_DAYS),
        name,
        value,
        scope,
    )
}

fn set_cookie_for(lifetime: time::Duration, name: &str, value: &str, scope: Scope<'_>) -> String {
    let cookie = Cookie::build((name, value))
        .http_only(true)
        .same_site(SameSite::Lax)
        .secure(scope.is_https)
        .path("/")
        .max_age(lifetime);
    match scope.domain {
        Some(domain) => cookie.domain(domain).to_string(),
        None => cookie.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: Network = Network(0xc000_0201_0000_0020);
    /// Every field is set. Like the other expected values, it was computed with Python's `hmac`.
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

    fn admitted(bearer: Bearer) -> Visitor {
        Visitor::Admitted(Pass {
            bearer,
            issued_s: 10,
            ends_s: 100,
            first_ends_s: 90,
            generation: 2,
        })
    }

    fn called(number: u64) -> Visitor {
        admitted(Bearer::Called { number, home: HOME })
    }

    #[test]
    fn the_format_is_stable() {
        assert_eq!(read(RECORDED.as_bytes()), [called(7)]);
        assert_eq!(HOME, std::net::IpAddr::from([192, 0, 2, 1]).into());
        let place = Place {
            position_max: 9,
            expired: Some(Expired::Session),
            ..Place::new(7, HOME, 10, 3)
        };
        for (visitor, value) in [
            (
                Visitor::Waiting(place),
                "AQAAAAAAAAAHwAACAQAAACAAAAAKAAAAAwAAAAkAAAAAAAAAAAAAAAABV18Ki0VCH58KYacuxC4Aa4PVFRgoEZ2K",
            ),
            (
                called(999_999_999_999_999),
                "AQADjX6kxn__wAACAQAAACAAAAAKAAAAAAAAAAAAAABkAAAAWgAAAAIAtGTl2d6hvU10uB37nRReDB1rLhTgjlSl",
            ),
            (
                admitted(Bearer::HealthCheck),
                "AQADjX6kxoAAAAAAAAAAAAAAAAAKAAAAAAAAAAAAAABkAAAAWgAAAAIANC4sUsqOc7CtuRMyAgOK5VgxX4gpaUev",
            ),
            (
                admitted(Bearer::Invited { serial: 1 }),
                "AQADjX6kxoABAAAAAAAAAAAAAAAKAAAAAAAAAAAAAABkAAAAWgAAAAIAfGIXfwHvDw3NvBZnzGu6v_CagXNUvPqI",
            ),
        ] {
            let pair = format!("__Host-ticketing-shop~a!b={value}");
            assert_eq!(read(pair.as_bytes()), [visitor]);
            let expected = pair + "; HttpOnly; SameSite=Lax; Secure; Path=/; Max-Age=604800";
            assert_eq!(signer().write(visitor, HTTPS), expected);
        }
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
        let write = |number| signer().write(called(number), Scope::default()) + ";";
        let planted = String::from_iter((8..100).map(write)).into_bytes();
        let own = [b"a=\xff\"; ;=; ticketing-shop~a!b=x;", RECORDED.as_bytes()].concat();
        for headers in [[&*own, &planted], [&planted, &own]] {
            let visitors = signer().read(headers, Scope::default());
            assert_eq!(
                (visitors[0], visitors.len()),
                (called(7), COOKIES_VERIFIED_MAX)
            );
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
