//! Warns when a shop's visitors use more than one scheme or host name.
//!
//! A cookie is valid only on the host that set it, unless the room has a cookie domain. One from HTTP is not trusted
//! over HTTPS. So a visitor who changes the host or the scheme becomes a newcomer.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;

use super::cookie::{self, Scope};
use super::request::Visit;

#[derive(Default)]
pub(super) struct OriginCheck {
    /// The room's ID and the host of the latest newcomer.
    latest: RefCell<Option<(u64, String)>>,
    has_warned_of_http: Cell<bool>,
}

impl OriginCheck {
    /// Call this for a request without a valid cookie.
    pub fn observe_newcomer(&self, visit: &Visit<'_>, room_id: u64, scope: Scope<'_>) {
        let room = visit.room;
        if scope.needs_host_prefix() && cookie::has_unprefixed(room, visit.cookies()) {
            tracing::warn!(
                "a visitor of the room {room} must queue again, because its number or pass was issued over HTTP and \
                 is void over HTTPS; redirect to HTTPS before the room, and do not change the scheme during a sale"
            );
        }
        let Some(host) = visit.host().filter(|host| !is_loopback(host)) else {
            return;
        };
        if !scope.is_https && !self.has_warned_of_http.replace(true) {
            tracing::warn!(
                "the room {room} serves {host:.253} over HTTP, and a later change to HTTPS can void all numbers and \
                 passes; before the sale, redirect to HTTPS, or make the proxy pass on X-Forwarded-Proto from the \
                 load balancer that terminates TLS"
            );
        }
        if scope.domain.is_none()
            && let Some((previous_id, previous)) =
                self.latest.replace(Some((room_id, host.to_owned())))
            && previous_id == room_id
            && !previous.eq_ignore_ascii_case(host)
        {
            tracing::warn!(
                "the room {room} serves both {previous:.253} and {host:.253}, and the numbers and passes of one are \
                 void on the other; if both hosts are yours, redirect one before the room, or run \
                 `ticketing room set {room} --cookie-domain DOMAIN`"
            );
        }
    }
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}
