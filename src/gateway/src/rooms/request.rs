//! Reads the proxy's description of a visitor's request.
//!
//! Only the end of `X-Forwarded-For` is trusted. A visitor can forge any other header, so those must affect only
//! that visitor's own response.

use axum::http::header::{
    ACCEPT, ACCEPT_LANGUAGE, ACCESS_CONTROL_REQUEST_METHOD, AsHeaderName, COOKIE, ORIGIN, REFERER,
};
use axum::http::{HeaderMap, HeaderValue};
use ipnet::IpNet;
use ticketing_core::rooms::Invitation;
use ticketing_protocol::extension::{RoomInfo, is_valid_room_name};

use super::api::INVALID_NAME;
use super::cookie::{self, Scope};
use super::forwarded::Source;
use super::visitor::InvalidInvitation;

/// Marks the requests of a [`super::fetch::Fetcher`], which take no number.
pub(super) const CHECK_HEADER: &str = "ticketing-check";
const NO_ADDRESS: &str = "the proxy sent no client address; make it end X-Forwarded-For with the \
    visitor's IP address (nginx: proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for)";

pub(super) struct Visit<'a> {
    pub room: &'a str,
    pub source: Source,
    headers: &'a HeaderMap,
}

impl<'a> Visit<'a> {
    /// Fails if the proxy is misconfigured. The error has the cause and the remedy.
    pub fn new(
        room: &'a str,
        headers: &'a HeaderMap,
        trusted_proxies: &[IpNet],
    ) -> Result<Self, String> {
        if !is_valid_room_name(room) {
            return Err(format!(
                "{INVALID_NAME}; correct it in the proxy's configuration"
            ));
        }
        Ok(Self {
            room,
            source: Source::find(headers, trusted_proxies).ok_or(NO_ADDRESS)?,
            headers,
        })
    }

    pub fn cookies(&self) -> impl Iterator<Item = &'a [u8]> {
        self.headers
            .get_all(COOKIE)
            .iter()
            .map(HeaderValue::as_bytes)
    }

    /// A cookie that the gateway has already set for this request, but that has not reached the browser yet.
    /// nginx asks the gateway a second time after an internal redirect, such as that of `try_files`.
    pub fn unsent_cookie(&self) -> Option<&'a [u8]> {
        self.headers
            .get("ticketing-set-cookie")
            .map(HeaderValue::as_bytes)
    }

    pub fn is_https(&self) -> bool {
        let scheme = last_entry(self.headers, "x-forwarded-proto").unwrap_or_default();
        scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("wss")
    }

    /// The scope of this visitor's cookie. The room's cookie domain is used only if it covers the requested
    /// host, because a browser would refuse the cookie otherwise.
    pub fn cookie_scope<'r>(&self, info: &'r RoomInfo) -> Scope<'r> {
        let covers_host = |domain: &&str| {
            let own = self.host().unwrap_or(domain);
            let covers = is_in_domain(own, domain);
            if !covers {
                tracing::warn!(
                    "the cookie domain {domain} does not cover the host {own:.253}; if that host is yours, \
                     run `ticketing room set {} --cookie-domain DOMAIN`",
                    self.room
                );
            }
            covers
        };
        Scope {
            is_https: self.is_https(),
            domain: Some(&*info.cookie_domain).filter(|it| !it.is_empty() && covers_host(it)),
            former_domain_until_s: info.former_domain_until_s,
        }
    }

    /// Whether the request is a CORS preflight, a health check or a prefetch, or loads a part of a page. None of
    /// these can wait in the queue.
    pub fn is_subresource(&self) -> bool {
        if self.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
            || self.headers.contains_key(CHECK_HEADER)
            || self.headers.contains_key("sec-purpose")
        {
            return true;
        }
        match self.text("sec-fetch-dest") {
            Some("document" | "iframe" | "frame") => false,
            // A script's `fetch()` can wait in the queue. A `no-cors` request cannot, because the script never
            // sees the response.
            Some("empty") => self.text("sec-fetch-mode") == Some("no-cors"),
            Some(_) => true,
            // Browsers send `Sec-Fetch-Dest` only over HTTPS, so fall back on `Accept`.
            None => {
                let accept = self.text(ACCEPT).unwrap_or_default();
                let types = [
                    "image/",
                    "text/css",
                    "font/",
                    "application/font",
                    "audio/",
                    "video/",
                ];
                types.iter().any(|it| accept.starts_with(it)) && !accept.contains("text/html")
            }
        }
    }

    /// Whether the request has a header such as `Ticketing_Visitor`. The proxy would not overwrite it, but some
    /// frameworks would read it as `Ticketing-Visitor`.
    pub fn forges_visitor(&self) -> bool {
        self.headers.keys().any(|name| {
            let rest = name.as_str().strip_prefix("ticketing");
            let separator = rest.and_then(|it| it.strip_suffix("visitor"));
            separator.is_some_and(|it| it != "-" && !it.contains(char::is_alphanumeric))
        })
    }

    /// Whether this is a poll by the waiting page's script. Such a poll never enters the shop: the script
    /// reloads the page instead, so that the shop serves the URL only once.
    pub fn is_from_script(&self) -> bool {
        self.headers.contains_key("ticketing-poll")
    }

    pub fn wants_json(&self) -> bool {
        self.quality("application/json") > self.quality("text/html")
    }

    /// The path and the query that the visitor requested.
    pub fn uri(&self) -> Option<&'a str> {
        self.text("x-forwarded-uri")
            .filter(|it| it.starts_with('/'))
    }

    /// If the URL is an invitation's link, returns its token, and the relative URL of the same page without the
    /// token.
    pub fn invitation(&self) -> Option<(&'a str, String)> {
        // A mail client may have changed the separators around the parameter, or appended punctuation.
        let has_token = |text: &str| text.contains(Invitation::PARAMETER);
        let (segment, query) = last_segment(self.uri()?)
            .split_once('?')
            .filter(|it| has_token(it.1))?;
        let (own, others): (Vec<_>, Vec<_>) = query.split('&').partition(|it| has_token(it));
        let (_, value) = own.last()?.rsplit_once(Invitation::PARAMETER)?;
        let value = value.strip_prefix('=').unwrap_or_default();
        let token = value.split(|it: char| !it.is_alphanumeric()).next()?;
        let separator = if others.is_empty() { "" } else { "?" };
        Some((token, format!("./{segment}{separator}{}", others.join("&"))))
    }

    /// Why the visitor's link gave no pass, if it has recently opened such a link.
    pub fn invalid_invitation(&self) -> Option<InvalidInvitation> {
        // `invitation` finds no token in a link that a mail client has percent-encoded.
        let spellings = [
            Invitation::PARAMETER,
            "ticketing%5Finvite",
            "ticketing%5finvite",
        ];
        match self
            .uri()
            .is_some_and(|uri| spellings.iter().any(|name| uri.contains(name)))
        {
            true => Some(InvalidInvitation::Damaged),
            false => cookie::read_invitation_notice(self.cookies()),
        }
    }

    /// The primary subtag of the preferred language, such as `de`. May be empty.
    pub fn language(&self) -> String {
        let mut best = ("", 0.0);
        for (tag, weight) in weights(self.text(ACCEPT_LANGUAGE).unwrap_or_default()) {
            let primary = tag.split('-').next().unwrap_or_default();
            if weight > best.1 && is_language(primary) {
                best = (primary, weight);
            }
        }
        best.0.to_ascii_lowercase()
    }

    /// Warns if, say, a page on `www.example.com` calls `api.example.com` and the room has no cookie domain.
    /// The second host then receives no pass. That goes unnoticed in an empty room, but fails in a sale.
    pub fn warn_of_missing_cookie_domain(&self, scope: Scope<'_>) {
        if scope.domain.is_none()
            && self.text("sec-fetch-site") == Some("same-site")
            && let Some((page, own)) = self.text(ORIGIN).map(host).zip(self.host())
            && page != own
        {
            tracing::warn!(
                "a page on {page:.253} calls {own:.253}, where its pass is not valid; if both hosts are yours, \
                 run `ticketing room set {} --cookie-domain DOMAIN`",
                self.room
            );
        }
    }

    pub fn keeps_cookies(&self) -> bool {
        cookie::has_own(self.room, self.cookies())
    }

    /// Whether the page at this URL requested itself without a click, as a refresh does.
    pub fn is_refresh(&self) -> bool {
        let referer = self.text(REFERER).and_then(|it| it.splitn(4, '/').nth(3));
        self.uri().is_some_and(|uri| referer == Some(&uri[1..]))
            && self
                .text("sec-fetch-site")
                .is_none_or(|it| it == "same-origin")
            && !self.headers.contains_key("sec-fetch-user")
            && !self.headers.contains_key(ORIGIN)
    }

    /// Whether the response can give the browser a cookie. Another site's page can make any number of requests
    /// whose responses cannot, so these must not use up the visitor's share.
    pub fn can_receive_cookie(&self, scope: Scope<'_>) -> bool {
        // A browser accepts a `SameSite=Lax` cookie from another site only when the whole tab navigates there.
        let is_top_level = match self.text("sec-fetch-dest") {
            Some(destination) => destination == "document",
            // Without HTTPS, a frame looks like a top-level page.
            None => self.headers.contains_key("sec-fetch-site") || self.quality("text/html") > 0.0,
        };
        // A refresh claims to be same-origin, even in another site's frame.
        let is_framed_refresh =
            self.text("sec-fetch-mode") == Some("navigate") && self.is_refresh();
        let is_embedded = !is_top_level && (self.is_cross_site(scope) || is_framed_refresh);
        // A browser omits our cookie from a cross-site POST, but would still let the response overwrite it.
        let may_hide_cookie = self.headers.contains_key(ORIGIN) && self.is_cross_site(scope);
        !(is_embedded || may_hide_cookie) || self.keeps_cookies()
    }

    fn is_cross_site(&self, scope: Scope<'_>) -> bool {
        if let Some(site) = self.text("sec-fetch-site") {
            return site == "cross-site";
        }
        // Browsers send `Sec-Fetch-Site` only over HTTPS, so fall back on comparing the hosts.
        let page = self.text(ORIGIN).or(self.text(REFERER)).map(host);
        page.zip(self.host()).is_some_and(|(page, own)| {
            page != own && scope.domain.is_none_or(|it| !is_in_domain(page, it))
        })
    }

    pub fn host(&self) -> Option<&'a str> {
        last_entry(self.headers, "x-forwarded-host").map(host)
    }

    /// The weight that `Accept` gives to exactly this media type.
    fn quality(&self, media_type: &str) -> f32 {
        weights(self.text(ACCEPT).unwrap_or_default())
            .find(|it| it.0.eq_ignore_ascii_case(media_type))
            .map_or(0.0, |it| it.1)
    }

    fn text(&self, name: impl AsHeaderName) -> Option<&'a str> {
        self.headers.get(name)?.to_str().ok()
    }
}

/// The last segment of the path, with the query. Prefixed with `./`, it is a relative URL that cannot lead to
/// another site.
pub(super) fn last_segment(uri: &str) -> &str {
    let path = uri.split('?').next().unwrap_or_default();
    &uri[path.rfind('/').map_or(0, |at| at + 1)..]
}

pub(super) fn is_language(text: &str) -> bool {
    matches!(text.len(), 2 | 3) && text.bytes().all(|it| it.is_ascii_alphabetic())
}

/// The entries of a header such as `Accept`, each with its `q` weight (RFC 9110, 12.4.2).
fn weights(list: &str) -> impl Iterator<Item = (&str, f32)> {
    list.split(',').filter_map(|entry| {
        let mut parts = entry.split(';').map(str::trim);
        Some((
            parts.next()?,
            parts
                .find_map(|it| it.strip_prefix("q=")?.parse().ok())
                .unwrap_or(1.0),
        ))
    })
}

fn is_in_domain(host: &str, domain: &str) -> bool {
    let mut labels = host.rsplit('.');
    domain.rsplit('.').all(|it| {
        labels
            .next()
            .is_some_and(|own| own.eq_ignore_ascii_case(it))
    })
}

/// The last entry of a comma-separated header. The proxy appended that one, whereas the client may have forged
/// the others.
fn last_entry<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let list = headers.get_all(name).iter().next_back()?.as_bytes();
    str::from_utf8(list.rsplit(|&byte| byte == b',').next()?.trim_ascii()).ok()
}

/// Removes the scheme, the port and the path.
fn host(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |it| it.1);
    let authority = rest.split('/').next().unwrap_or_default();
    let with_port = authority.rsplit_once(':').filter(|it| !it.1.ends_with(']'));
    with_port.map_or(authority, |it| it.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: &'static str, value: &'static str) -> HeaderMap {
        let pairs = [("x-forwarded-for", "::1"), (name, value)];
        HeaderMap::from_iter(pairs.map(|it| (it.0.parse().unwrap(), it.1.parse().unwrap())))
    }

    #[test]
    fn the_redirect_of_a_link_has_no_token_and_stays_on_the_site() {
        for (uri, token, location) in [
            ("/?ticketing_invite=a", "a", "./"),
            ("/?ticketing_invite=a).?utm=1", "a", "./"),
            ("/b/c?d=/e&ticketing_invite=a&utm=1", "a", "./c?d=/e&utm=1"),
            ("/b?c&amp;ticketing_invite=a", "a", "./b?c"),
            ("/b?ticketing_invite%3Da", "", "./b"),
            (
                "//example.com?ticketing_invite=b&ticketing_invite=a",
                "a",
                "./example.com",
            ),
        ] {
            let headers = headers("x-forwarded-uri", uri);
            assert_eq!(
                Visit::new("a", &headers, &[]).unwrap().invitation(),
                Some((token, location.to_owned()))
            );
        }
    }

    #[test]
    fn the_language_is_the_preferred_one_and_is_harmless() {
        for (list, language) in [
            ("DE-ch,en", "de"),
            ("en;q=0.5, *, fil;q=0.7", "fil"),
            ("<b>, de;q=0, fr;q=NaN", ""),
        ] {
            assert_eq!(
                Visit::new("a", &headers("accept-language", list), &[])
                    .unwrap()
                    .language(),
                language
            );
        }
    }
}
