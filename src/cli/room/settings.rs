//! The flags of `room create` and `room set`.

use std::ops::RangeInclusive;

use ipnet::IpNet;
use ticketing_console::args::values::{self, List, SECONDS, items, list};
use ticketing_core::rooms::limits::{
    HEALTH_TIMEOUT_MS, NETWORK_SHARE_PER_MILLE, PASS_LIMIT_PER_MIN, RATE_PER_MIN, SESSION_S,
};
use ticketing_core::rooms::{Change, parse_cidr, parse_url};

use super::opening::opening_unix_ms;

/// One value of `--exempt-network`. The word `none` is parsed as `None`.
type Exemption = Option<IpNet>;

#[derive(Debug, clap::Args)]
pub(super) struct Settings {
    /// How many visitors to let in, such as 600/min or 10/s.
    #[arg(long, value_parser = rate_per_min)]
    rate: Option<u32>,
    /// How long a pass lasts without a request, up to 24h. Requests renew it, up to four times this duration in
    /// total. A new room has 30m.
    #[arg(long, value_name = "DURATION", value_parser = session_s)]
    session: Option<u32>,
    /// When to start calling numbers: a time like 2030-03-01T10:00:00+01:00, or `now`. When a
    /// scheduled room opens, all sessions end, except those of invited visitors.
    #[arg(long, value_name = "TIME", value_parser = opening_unix_ms)]
    opens_at: Option<u64>,
    /// Call the numbers that are issued from now until the opening in a random order, so that coming early gains
    /// nothing. A room has one draw, which cannot be canceled.
    #[arg(long, requires = "opens_at")]
    draw: bool,
    /// A page of the shop that the gateways fetch every 2s. `none` removes the check and --health-expect. After
    /// two failures in a row, the room calls no number until a check succeeds.
    #[arg(long, value_name = "URL", value_parser = health_url)]
    health_url: Option<String>,
    /// Text that the HTML of --health-url must contain. Choose text that appears only while tickets are on
    /// sale. An empty value removes it.
    #[arg(long, value_name = "TEXT")]
    health_expect: Option<String>,
    /// How long the page at --health-url may take, up to 30s. A new room has 2s.
    #[arg(long, value_name = "DURATION", value_parser = health_timeout_ms)]
    health_timeout: Option<u32>,
    /// The name of the sale on the waiting page. An empty one removes it.
    #[arg(long, value_name = "TEXT")]
    title: Option<String>,
    /// Text for the waiting page. An empty one removes it.
    #[arg(long, value_name = "TEXT")]
    message: Option<String>,
    /// How many numbers one IPv4 address or IPv6 /56 earns for each 100 that a busy room issues or calls, or
    /// `off`. It also gets a burst of 5 to 20, which grows with the queue. A new room has 1%.
    #[arg(long, value_name = "PERCENT", value_parser = share_per_mille, allow_hyphen_values = true)]
    network_share: Option<u32>,
    /// Networks that may take any share, such as 192.0.2.0/24, or `none`. Repeat it or use commas to
    /// name all of them, because it replaces the room's list.
    #[arg(long, value_name = "CIDR", value_parser = list(exemption))]
    exempt_network: Vec<List<Exemption>>,
    /// How many requests one pass may make at each gateway, however many browsers share it. A pass also works
    /// from only a few networks at a time. `off` removes both limits. A new room has 1200/min.
    #[arg(long, value_name = "N/min", value_parser = pass_limit_per_min, allow_hyphen_values = true)]
    pass_limit: Option<u32>,
    /// Share numbers and passes among all hosts of this domain, such as example.com, or `none`.
    #[arg(long, value_name = "DOMAIN")]
    cookie_domain: Option<String>,
}

impl TryFrom<Settings> for Change {
    type Error = &'static str;

    fn try_from(settings: Settings) -> Result<Self, Self::Error> {
        let exemptions = items(&settings.exempt_network);
        let exempt_networks = match exemptions[..] {
            [] => None,
            [None] => Some(Vec::new()),
            _ => Some(
                Option::from_iter(exemptions)
                    .ok_or("--exempt-network takes either networks or `none`")?,
            ),
        };
        if settings.draw && settings.opens_at <= Some(ticketing_node::runtime::unix_ms()) {
            return Err("--draw needs an --opens-at time in the future");
        }
        Ok(Self {
            rate_per_min: settings.rate,
            session_s: settings.session,
            opens_at_unix_ms: settings.opens_at,
            draw: settings.draw,
            health_url: settings.health_url,
            health_expect: settings.health_expect,
            health_timeout_ms: settings.health_timeout,
            title: settings.title,
            message: settings.message,
            network_share_per_mille: settings.network_share,
            exempt_networks,
            pass_limit_per_min: settings.pass_limit,
            cookie_domain: settings.cookie_domain.as_deref().map(cookie_domain),
            ..Self::default()
        })
    }
}

fn rate_per_min(text: &str) -> Result<u32, String> {
    match values::rate_per_min(text, &(0..=*RATE_PER_MIN.end()))? {
        0 => Err("to let no visitor in, use `ticketing room pause`".to_owned()),
        rate => Ok(rate),
    }
}

/// Whether a value is the word that removes a setting.
fn is_off(text: &str) -> bool {
    matches!(&*text.trim().to_ascii_lowercase(), "none" | "off")
}

/// Parses `--health-url`. An empty value is refused, so that an unset shell variable cannot remove the check.
fn health_url(text: &str) -> Result<String, &'static str> {
    match text.trim() {
        _ if is_off(text) => Ok(String::new()),
        url => parse_url(url).map(|_| url.to_owned()),
    }
}

fn health_timeout_ms(text: &str) -> Result<u32, String> {
    let [start, end] =
        [HEALTH_TIMEOUT_MS.start(), HEALTH_TIMEOUT_MS.end()].map(|&it| f64::from(it) / 1e3);
    Ok(SECONDS.parse(text, &(start..=end))?.as_millis() as u32)
}

fn session_s(text: &str) -> Result<u32, String> {
    duration_s(text, &SESSION_S)
}

pub(super) fn duration_s(text: &str, range_s: &RangeInclusive<u32>) -> Result<u32, String> {
    let range = (*range_s.start()).into()..=(*range_s.end()).into();
    Ok(SECONDS.parse_with_unit(text, &range)?.as_secs_f64().ceil() as u32)
}

fn share_per_mille(text: &str) -> Result<u32, String> {
    if is_off(text) {
        return Ok(0);
    }
    values::unambiguous(text, |plain| {
        let percent = plain
            .trim_end_matches('%')
            .trim_end()
            .parse()
            .unwrap_or(f64::NAN);
        match (percent * 10.0).round() as u32 {
            whole @ 1..
                if NETWORK_SHARE_PER_MILLE.contains(&whole)
                    && f64::from(whole) / 10.0 == percent =>
            {
                Ok(whole)
            }
            _ => Err("must be 0.1% to 100% in steps of 0.1%, or `off`".to_owned()),
        }
    })
}

fn exemption(text: &str) -> Result<Exemption, String> {
    match is_off(text) {
        true => Ok(None),
        false => parse_cidr(text).map(Some),
    }
}

fn pass_limit_per_min(text: &str) -> Result<u32, String> {
    if is_off(text) {
        return Ok(0);
    }
    let limit = values::rate_per_min(text, &(1..=*PASS_LIMIT_PER_MIN.end()));
    limit.map_err(|error| format!("{error}, or `off`"))
}

/// Parses `--cookie-domain`. Like a browser, it ignores upper case and a leading dot.
fn cookie_domain(text: &str) -> String {
    let text = text.trim();
    match text.strip_prefix('.').filter(|it| !it.is_empty()) {
        _ if is_off(text) => String::new(),
        rest => rest.unwrap_or(text).to_ascii_lowercase(),
    }
}
