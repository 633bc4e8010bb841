//! A room's settings, and the changes that operators and shops make to them.

use core::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use ticketing_protocol::extension::{
    DrawSeed, HealthCheck, HealthFailure, RoomState, is_valid_cookie_domain, is_valid_line,
};
use ticketing_protocol::limits::{
    HEALTH_EXPECT_MAX_BYTES, HEALTH_URL_MAX_BYTES, ROOM_MESSAGE_MAX_BYTES, ROOM_TITLE_MAX_BYTES,
};
use ticketing_raftlog::CommandFormat;

use super::draw::DrawSetting;
use super::limits::{
    EXEMPT_NETWORKS_MAX, HEALTH_TIMEOUT_MS, HEALTH_TIMEOUT_MS_DEFAULT, NETWORK_SHARE_PER_MILLE,
    NETWORK_SHARE_PER_MILLE_DEFAULT, PASS_LIMIT_PER_MIN, PASS_LIMIT_PER_MIN_DEFAULT, RATE_PER_MIN,
    SESSION_S, SESSION_S_DEFAULT,
};
use super::network::Network;
use super::url::parse_url;
use crate::bug;
use crate::fencing::PLAUSIBLE_UNIX_MS;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub rate_per_min: u32,
    /// The length of a session. A change affects only later calls and renewals.
    pub session_s: u32,
    /// The opening time, by the leader's wall clock, or 0 if there is none.
    pub opens_at_unix_ms: u64,
    /// Whether the scheduled opening is still to come. If this were computed from the time, a new leader with a
    /// slow clock could undo the opening.
    pub is_scheduled: bool,
    pub draw: Option<DrawSetting>,
    /// Separate from `closed_by`, so that a shop cannot end a pause by closing and reopening. The operator's close
    /// includes a pause.
    pub is_paused: bool,
    pub closed_by: Option<Closer>,
    /// Why the health check has suspended the calls, if it has. The leader sets this; operators cannot.
    pub suspension: Option<HealthFailure>,
    pub health_check: HealthCheck,
    /// The numbers that a network earns for each 1,000 that the room issues or calls; 0 for no limit.
    pub network_share_per_mille: u32,
    /// The addresses to which the share does not apply.
    pub exempt_networks: Vec<IpNet>,
    /// The most requests a minute that one pass may make at each gateway. 0 turns off this limit, and also the
    /// limit on the networks that a pass is used from.
    pub pass_limit_per_min: u32,
    /// The cookie's `Domain` attribute. If it is empty, only the host that set the cookie receives it.
    pub cookie_domain: String,
    pub title: String,
    pub message: String,
}

/// The operator can undo every close, and the shop only its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Closer {
    Shop = 1,
    Operator,
}

/// An operator's new values for some of the [`Settings`]. Applying a change twice has no further effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Change {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_per_min: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_s: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub opens_at_unix_ms: Option<u64>,
    /// Whether to start a draw, which needs an opening time in the future.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub draw: bool,
    /// The leader's admin server chooses this for `draw`. It is never in a request or in the audit log.
    #[serde(skip)]
    pub draw_seed: Option<DrawSeed>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_paused: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_closed: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_share_per_mille: Option<u32>,
    /// Replaces the whole list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exempt_networks: Option<Vec<IpNet>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pass_limit_per_min: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cookie_domain: Option<String>,
    /// An empty URL removes the health check and its expected text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_expect: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_timeout_ms: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// If this is `None`, then pausing, closing or resuming the room clears the old message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

impl Settings {
    /// An open room with the default settings.
    pub fn new(rate_per_min: u32) -> Self {
        Self {
            rate_per_min,
            session_s: SESSION_S_DEFAULT,
            opens_at_unix_ms: 0,
            is_scheduled: false,
            draw: None,
            is_paused: false,
            closed_by: None,
            suspension: None,
            health_check: HealthCheck {
                url: String::new(),
                expect: String::new(),
                timeout_ms: HEALTH_TIMEOUT_MS_DEFAULT,
            },
            network_share_per_mille: NETWORK_SHARE_PER_MILLE_DEFAULT,
            exempt_networks: Vec::new(),
            pass_limit_per_min: PASS_LIMIT_PER_MIN_DEFAULT,
            cookie_domain: String::new(),
            title: String::new(),
            message: String::new(),
        }
    }

    pub fn state(&self) -> RoomState {
        match (self.closed_by.is_some(), self.is_paused) {
            (true, _) => RoomState::Closed,
            (_, true) => RoomState::Paused,
            _ => RoomState::Open,
        }
    }

    /// `open`, `suspended`, `scheduled`, `paused` or `closed`.
    pub fn state_name(&self) -> &'static str {
        match self.state() {
            RoomState::Open if self.allows_calls() => "open",
            RoomState::Open if self.is_suspended() => "suspended",
            RoomState::Open => "scheduled",
            RoomState::Paused => "paused",
            RoomState::Closed => "closed",
        }
    }

    pub fn allows_calls(&self) -> bool {
        self.state() == RoomState::Open && !self.is_scheduled && self.suspension.is_none()
    }

    /// Whether only the health check prevents calls.
    pub fn is_suspended(&self) -> bool {
        self.state() == RoomState::Open && !self.is_scheduled && self.suspension.is_some()
    }

    /// Whether `address` is exempt from the network share. Exempting a part of a [`Network`] exempts all of it,
    /// because gateways cache refusals by network.
    pub fn exempts(&self, address: IpAddr) -> bool {
        let network = Network::from(address);
        let covers = |it: &IpNet| it.contains(&network.address()) || network == it.addr().into();
        self.network_share_per_mille == 0 || self.exempt_networks.iter().any(covers)
    }

    /// The oldest format of commands that can express these settings. Format 1 has no draw, and its only close of a
    /// paused room is the operator's.
    pub fn format(&self) -> CommandFormat {
        match self.draw.is_some() || self.is_paused && self.closed_by == Some(Closer::Shop) {
            true => CommandFormat::V2,
            false => CommandFormat::V1,
        }
    }

    /// Makes settings without a draw fit `usable`. A close cannot wait for an upgrade, so the operator's close stands
    /// in for the shop's close of a paused room.
    #[must_use]
    pub(super) fn within(mut self, usable: CommandFormat) -> Self {
        if self.format() > usable {
            self.closed_by = Some(Closer::Operator);
        }
        self
    }

    /// Returns the settings after the shop's close, which changes nothing in a room that the operator has closed.
    #[must_use]
    pub(super) fn closed_by_shop(&self, message: &str, usable: CommandFormat) -> Self {
        let mut new = self.clone();
        if self.closed_by != Some(Closer::Operator) {
            new.closed_by = Some(Closer::Shop);
            message.clone_into(&mut new.message);
        }
        new.within(usable.max(self.format()))
    }

    #[must_use]
    pub(super) fn reopened_by_shop(&self) -> Self {
        let mut new = self.clone();
        if self.closed_by == Some(Closer::Shop) || bug::ShopReopensAnyClose.injected() {
            new.closed_by = None;
            new.message.clear();
        }
        new
    }

    /// Returns the settings after `change`, in a room that has `issued` numbers. `unix_ms` is the current time. The
    /// room becomes scheduled if the change has a different opening time that is in the future.
    #[must_use]
    pub fn with(&self, change: &Change, unix_ms: u64, issued: u64) -> Self {
        let closed_by = match change.is_closed {
            Some(is_closed) => is_closed.then_some(Closer::Operator),
            None => self.closed_by,
        };
        let new_draw = change.draw_seed.map(|seed| DrawSetting {
            seed,
            first: issued + 1,
            count: None,
        });
        let schedules = |it| it > unix_ms && it != self.opens_at_unix_ms;
        let text = |new: &Option<String>, old: &String| new.as_ref().unwrap_or(old).clone();
        let mut new = Self {
            rate_per_min: change.rate_per_min.unwrap_or(self.rate_per_min),
            session_s: change.session_s.unwrap_or(self.session_s),
            opens_at_unix_ms: change.opens_at_unix_ms.unwrap_or(self.opens_at_unix_ms),
            is_scheduled: self.is_scheduled || change.opens_at_unix_ms.is_some_and(schedules),
            draw: match bug::ReplacesSeed.injected() {
                true => new_draw.or(self.draw),
                false => self.draw.or(new_draw),
            },
            is_paused: change.is_paused.unwrap_or(self.is_paused)
                || closed_by == Some(Closer::Operator),
            closed_by,
            suspension: self.suspension,
            health_check: HealthCheck {
                url: text(&change.health_url, &self.health_check.url),
                expect: text(&change.health_expect, &self.health_check.expect),
                timeout_ms: change
                    .health_timeout_ms
                    .unwrap_or(self.health_check.timeout_ms),
            },
            network_share_per_mille: change
                .network_share_per_mille
                .unwrap_or(self.network_share_per_mille),
            exempt_networks: change
                .exempt_networks
                .as_ref()
                .unwrap_or(&self.exempt_networks)
                .clone(),
            pass_limit_per_min: change.pass_limit_per_min.unwrap_or(self.pass_limit_per_min),
            cookie_domain: text(&change.cookie_domain, &self.cookie_domain),
            title: text(&change.title, &self.title),
            message: change.message.clone().unwrap_or_default(),
        };
        if change.health_url.as_deref() == Some("") {
            new.suspension = None;
            new.health_check.expect.clear();
        }
        if change.message.is_none() && new.state() == self.state() {
            new.message.clone_from(&self.message);
        }
        new
    }

    /// # Errors
    /// Names the first invalid value, and the remedy.
    pub fn check(&self) -> Result<(), String> {
        for (name, value, range) in [
            ("rate_per_min", self.rate_per_min, RATE_PER_MIN),
            ("session_s", self.session_s, SESSION_S),
            (
                "health_timeout_ms",
                self.health_check.timeout_ms,
                HEALTH_TIMEOUT_MS,
            ),
            (
                "network_share_per_mille",
                self.network_share_per_mille,
                NETWORK_SHARE_PER_MILLE,
            ),
            (
                "pass_limit_per_min",
                self.pass_limit_per_min,
                PASS_LIMIT_PER_MIN,
            ),
        ] {
            if !range.contains(&value) {
                return Err(format!(
                    "{name} = {value}: must be {} to {}",
                    range.start(),
                    range.end()
                ));
            }
        }
        if self.closed_by == Some(Closer::Operator) && !self.is_paused {
            return Err("the operator's close must include a pause".to_owned());
        }
        if self.opens_at_unix_ms >= PLAUSIBLE_UNIX_MS.end {
            return Err("the opening time must be before the year 2100".to_owned());
        }
        let HealthCheck { url, expect, .. } = &self.health_check;
        for (name, text, bytes_max) in [
            ("title", &self.title, ROOM_TITLE_MAX_BYTES),
            ("message", &self.message, ROOM_MESSAGE_MAX_BYTES),
            ("health URL", url, HEALTH_URL_MAX_BYTES),
            ("expected text", expect, HEALTH_EXPECT_MAX_BYTES),
        ] {
            if !is_valid_line(text, bytes_max) {
                return Err(format!(
                    "the {name} must be one line of at most {bytes_max} bytes, without control characters"
                ));
            }
        }
        if !is_valid_cookie_domain(&self.cookie_domain) || is_common_suffix(&self.cookie_domain) {
            return Err(
                "the cookie domain must be a registered domain such as example.com, in lower-case \
                ASCII and without a scheme, a port or a wildcard"
                    .to_owned(),
            );
        }
        if self.exempt_networks.len() > EXEMPT_NETWORKS_MAX {
            return Err(format!(
                "a room can exempt {EXEMPT_NETWORKS_MAX} networks; combine them into shorter prefixes"
            ));
        }
        self.exempt_networks.iter().try_for_each(check_network)
    }
}

impl Change {
    /// # Errors
    /// As for [`Settings::check`].
    pub fn check(&self) -> Result<(), String> {
        // The URL is checked here and not in `Settings::check`, which also runs when the log is read. Otherwise
        // a stricter URL parser in a later release could make an old log unreadable.
        if let Some(url) = self.health_url.as_ref().filter(|it| !it.is_empty()) {
            parse_url(url).map_err(|error| format!("the health URL {error}"))?;
        }
        if self.draw && self.opens_at_unix_ms.is_none_or(|unix_ms| unix_ms == 0) {
            return Err("a draw needs an opening time in the future".to_owned());
        }
        Settings::new(*RATE_PER_MIN.start())
            .with(self, 0, 0)
            .check()
    }
}

/// Whether `domain` looks like a public suffix such as `co.uk`, for which browsers refuse cookies.
fn is_common_suffix(domain: &str) -> bool {
    let (first, rest) = domain.split_once('.').unwrap_or_default();
    rest.len() == 2 && ["ac", "co", "com", "edu", "gov", "ne", "net", "or", "org"].contains(&first)
}

/// Parses a network in CIDR notation, or a single address.
///
/// # Errors
/// The text is invalid or misleading. The message says what to write instead.
pub fn parse_cidr(text: &str) -> Result<IpNet, String> {
    let text = text.trim();
    let network = match text.split_once('/') {
        // `IpNet` alone would accept leading zeros, which other tools read as octal.
        Some((address, _)) => address.parse::<IpAddr>().ok().and(text.parse().ok()),
        None => text.parse::<IpAddr>().ok().map(IpNet::from),
    };
    let network =
        network.ok_or("write an address, or a network like 192.0.2.0/24 or 2001:db8::/48")?;
    if let IpAddr::V4(address) = network.addr()
        && !text.contains('/')
        && matches!(address.octets()[0], 0 | 255)
    {
        return Err(
            "that is a netmask, not an address; write a network like 192.0.2.0/24".to_owned(),
        );
    }
    check_network(&network).map(|()| network)
}

/// Refuses a network in a misleading notation: IPv4 mapped to IPv6, or with host bits set.
fn check_network(network: &IpNet) -> Result<(), String> {
    let (address, whole) = (network.addr(), network.trunc());
    if address.to_canonical() != address {
        return Err(format!(
            "{network} is an IPv4 network; write it like 192.0.2.0/24"
        ));
    }
    if whole != *network {
        return Err(format!(
            "{network} has host bits set; write {whole} for the network, or {address} for one address"
        ));
    }
    Ok(())
}
