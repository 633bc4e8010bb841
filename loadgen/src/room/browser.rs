//! Loads a page as a browser does, with cookies and redirects, and tells the room from the shop.

use std::net::Ipv4Addr;

use cookie::Cookie;
use cookie::time::OffsetDateTime;
use hyper::Response;
use hyper::header::{ACCEPT, CONTENT_TYPE, COOKIE, HeaderValue, LOCATION, SET_COOKIE};
use serde::Deserialize;
use ticketing_core::rooms::DrawStatus;

use super::origin::{Origin, path_of};

/// As in Chromium and Firefox.
const REDIRECTS_MAX: usize = 20;
/// The least that RFC 6265 requires for a domain. Beyond it, the cookie that was set first is evicted.
const COOKIES_MAX: usize = 50;
const ROOM_COOKIE_PREFIX: &str = "ticketing-";
const ERROR_TEXT_MAX_CHARS: usize = 300;

/// One visitor's cookies.
#[derive(Default)]
pub struct Browser {
    cookies: Vec<Stored>,
    has_pass: bool,
    claimed_address: Option<Ipv4Addr>,
}

/// Smaller than a [`Cookie`], because there can be millions.
struct Stored {
    /// `NAME=VALUE`.
    pair: Box<str>,
    path: Box<str>,
    expires_unix_s: i64,
}

/// The preferred type of a response.
#[derive(Clone, Copy)]
pub enum Accept {
    Json,
    Html,
}

#[derive(Debug)]
pub enum Page {
    /// The waiting page, with its status if it is JSON.
    Room(Option<Status>),
    Shop,
    /// A redirect to another origin, which must not get the load.
    Elsewhere(String),
}

#[derive(Clone, Debug, Deserialize)]
pub struct Status {
    pub state: State,
    number: Option<u64>,
    pub estimated_wait_s: Option<f64>,
    pub draw: Option<Box<DrawStatus>>,
    pub retry_after_ms: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Waiting,
    Suspended,
    Scheduled,
    Paused,
    Closed,
    Full,
    Limited,
    PassLimited,
    Unavailable,
}

impl Status {
    /// The visitor's number, if the leader has confirmed that it still waits.
    #[must_use]
    pub fn uncalled(&self) -> Option<u64> {
        self.number.filter(|_| self.state != State::Unavailable)
    }
}

impl Browser {
    /// Sends `address` in `X-Forwarded-For`, which has an effect only if the proxy trusts this host.
    #[must_use]
    pub fn claiming(address: Ipv4Addr) -> Self {
        Self {
            claimed_address: Some(address),
            ..Self::default()
        }
    }

    /// Whether the room has set a cookie on a response other than the waiting page.
    #[must_use]
    pub fn has_pass(&self) -> bool {
        self.has_pass
    }

    /// Gets `target`, a path with its query.
    ///
    /// # Errors
    /// Describes a failed request or an error page.
    pub async fn load(
        &mut self,
        origin: &Origin,
        target: &str,
        accept: Accept,
    ) -> Result<Page, String> {
        let mut target = target.to_owned();
        for _ in 0..=REDIRECTS_MAX {
            let response = self.get(origin, &target, accept).await?;
            if is_waiting_page(&response) {
                return Ok(Page::Room(serde_json::from_slice(response.body()).ok()));
            }
            let link = match response.headers().get(LOCATION) {
                Some(link) if response.status().is_redirection() => {
                    String::from_utf8_lossy(link.as_bytes())
                }
                _ if response.status().is_success() => return Ok(Page::Shop),
                _ => return Err(describe(&response)),
            };
            match origin.resolve(&target, &link) {
                Some(next) => target = next,
                None => return Ok(Page::Elsewhere(link.into_owned())),
            }
        }
        Err(format!("more than {REDIRECTS_MAX} redirects"))
    }

    async fn get(
        &mut self,
        origin: &Origin,
        target: &str,
        accept: Accept,
    ) -> Result<Response<Vec<u8>>, String> {
        let (mut request, path) = (origin.request(target)?, path_of(target));
        let headers = request.headers_mut();
        let accept = match accept {
            Accept::Json => "application/json, */*;q=0.8",
            Accept::Html => "text/html, */*;q=0.8",
        };
        headers.insert(ACCEPT, HeaderValue::from_static(accept));
        if let Some(address) = self.claimed_address {
            let value = address.to_string().try_into().expect("an address is ASCII");
            headers.insert("x-forwarded-for", value);
        }
        let given = headers.get_all(COOKIE).iter().flat_map(HeaderValue::to_str);
        let cookies = Vec::from_iter(self.cookies_for(path, unix_s()).chain(given)).join("; ");
        if !cookies.is_empty() {
            headers.insert(COOKIE, cookies.try_into().expect("made of header values"));
        }
        let response = origin.send(request).await?;
        let lines = response.headers().get_all(SET_COOKIE).iter();
        for cookie in lines.flat_map(|it| Cookie::parse(String::from_utf8_lossy(it.as_bytes()))) {
            if origin.is_secure() || cookie.secure() != Some(true) {
                let name = cookie.name().trim_start_matches("__Host-");
                self.has_pass |=
                    name.starts_with(ROOM_COOKIE_PREFIX) && !is_waiting_page(&response);
                self.store(&cookie, path, unix_s());
            }
        }
        Ok(response)
    }

    fn cookies_for(&self, path: &str, unix_s: i64) -> impl Iterator<Item = &str> {
        let applies = move |it: &&Stored| {
            let is_below =
                |rest: &str| rest.is_empty() || rest.starts_with('/') || it.path.ends_with('/');
            unix_s < it.expires_unix_s && path.strip_prefix(&*it.path).is_some_and(is_below)
        };
        self.cookies.iter().filter(applies).map(|it| &*it.pair)
    }

    fn store(&mut self, cookie: &Cookie<'_>, page: &str, unix_s: i64) {
        let directory = &page[..page.rfind('/').unwrap_or(0).max(1)];
        let path = cookie
            .path()
            .filter(|it| it.starts_with('/'))
            .unwrap_or(directory);
        self.cookies.retain(|it| {
            let is_replaced = *it.path == *path && it.pair.split('=').next() == Some(cookie.name());
            unix_s < it.expires_unix_s && !is_replaced
        });
        if self.cookies.len() == COOKIES_MAX {
            self.cookies.remove(0);
        }
        let by_age = cookie
            .max_age()
            .map(|it| unix_s.saturating_add(it.whole_seconds()));
        let by_date = cookie
            .expires_datetime()
            .map(OffsetDateTime::unix_timestamp);
        self.cookies.reserve_exact(1);
        self.cookies.push(Stored {
            pair: [cookie.name(), cookie.value()].join("=").into(),
            path: path.into(),
            expires_unix_s: by_age.or(by_date).unwrap_or(i64::MAX),
        });
    }
}

fn unix_s() -> i64 {
    OffsetDateTime::now_utc().unix_timestamp()
}

fn is_waiting_page(response: &Response<Vec<u8>>) -> bool {
    response
        .headers()
        .get("ticketing-room")
        .is_some_and(|it| it == "waiting")
}

/// Includes a body other than HTML, which may name the cause.
fn describe(response: &Response<Vec<u8>>) -> String {
    let kind = response.headers().get(CONTENT_TYPE);
    let is_text = kind.is_some_and(|it| !it.as_bytes().starts_with(b"text/html"));
    let mut text = format!("HTTP {}", response.status());
    if response
        .headers()
        .get("ticketing-room")
        .is_some_and(|it| it == "error")
    {
        text += ": the waiting room is misconfigured; the gateway's log has the cause";
    } else if is_text && !response.body().is_empty() {
        text += ": ";
        text.extend(
            String::from_utf8_lossy(response.body())
                .trim()
                .chars()
                .take(ERROR_TEXT_MAX_CHARS),
        );
    }
    text
}

#[test]
fn cookies_are_scoped_replaced_expired_and_bounded() {
    let mut browser = Browser::default();
    for line in [
        "a=1; Path=/",
        "a=2; Path=/",
        "b=1",
        "c=1; Path=/; Max-Age=5",
        "d=1",
        "d=; Expires=Thu, 01 Jan 1970 00:00:00 GMT",
    ] {
        browser.store(&line.parse().unwrap(), "/cart/add", 10);
    }
    let sent = |path, unix_s| Vec::from_iter(browser.cookies_for(path, unix_s));
    assert_eq!(sent("/cart/pay", 14), ["a=2", "b=1", "c=1"]);
    assert_eq!(sent("/carts", 15), ["a=2"]);
    for name in 0..2 * COOKIES_MAX {
        browser.store(&Cookie::new(name.to_string(), ""), "/", 10);
    }
    assert_eq!(browser.cookies.len(), COOKIES_MAX);
}
