//! The description of a room for `room status`, the metrics and the dashboard.

use std::time::{Duration, UNIX_EPOCH};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::activity::Activity;
use super::command::{Header, NumberState};
use super::draw::DrawStatus;
use super::health::HealthStatus;
use super::record::Record;
use super::refusals::Refusals;
use super::scheduler::Scheduler;
use super::settings::Closer;

/// A room as operators see it, which excludes its signing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoomStatus {
    pub name: String,
    /// `open`, `suspended`, `scheduled`, `paused` or `closed`.
    pub state: String,
    pub rate_per_min: u32,
    pub session_s: u32,
    /// In the format of RFC 3339.
    pub opens_at: Option<String>,
    /// Whether the opening is still to come, also in a paused or closed room.
    #[serde(default)]
    pub is_scheduled: bool,
    pub draw: Option<DrawStatus>,
    pub closed_by: Option<Closer>,
    /// 0 if the limit is off.
    pub network_share_per_mille: u32,
    pub exempt_networks: Vec<IpNet>,
    pub pass_limit_per_min: u32,
    pub cookie_domain: Option<String>,
    pub health_url: Option<String>,
    pub health_expect: Option<String>,
    pub health_timeout_ms: u32,
    /// Why the health check prevents calls: `unreachable`, `error`, `timeout` or `text_missing`. It can be set
    /// in a paused room too.
    pub suspension: Option<String>,
    pub title: String,
    pub message: String,
    /// Numbers issued since the room was created.
    pub issued: u64,
    /// Numbers called since the room was created.
    pub called: u64,
    pub highest_called: u64,
    /// Running sessions, not counting those that continue only through renewals.
    pub sessions: u64,
    /// For how much longer a called visitor may still have a valid pass. It assumes all possible renewals,
    /// which the leader does not see.
    pub renewable_for_s: u32,
    /// How many invitations have not been voided, including expired ones.
    pub invitations: u64,
    /// Only the leader knows this and the following fields.
    pub health: Option<HealthStatus>,
    /// The cause and the remedy, if no gateway can serve the room.
    pub unserved: Option<String>,
    pub refused: Option<Refusals>,
    #[serde(flatten)]
    pub activity: Option<Activity>,
}

impl RoomStatus {
    pub(super) fn new<R>(now_ms: u64, record: &Record, scheduler: Option<&Scheduler<R>>) -> Self {
        let header @ Header { settings, .. } = record.header();
        let opens_at = UNIX_EPOCH + Duration::from_millis(settings.opens_at_unix_ms);
        let if_set = |text: &String| (!text.is_empty()).then(|| text.clone());
        Self {
            name: record.name().to_owned(),
            state: settings.state_name().to_owned(),
            rate_per_min: settings.rate_per_min,
            session_s: settings.session_s,
            opens_at: (opens_at > UNIX_EPOCH)
                .then(|| humantime::format_rfc3339_seconds(opens_at).to_string()),
            is_scheduled: settings.is_scheduled,
            draw: settings.draw.map(|draw| draw.public().into()),
            closed_by: settings.closed_by,
            network_share_per_mille: settings.network_share_per_mille,
            exempt_networks: settings.exempt_networks.clone(),
            pass_limit_per_min: settings.pass_limit_per_min,
            cookie_domain: if_set(&settings.cookie_domain),
            health_url: if_set(&super::redact_url(&settings.health_check.url)),
            health_expect: if_set(&settings.health_check.expect),
            health_timeout_ms: settings.health_check.timeout_ms,
            suspension: settings.suspension.map(|it| it.name().to_owned()),
            title: settings.title.clone(),
            message: settings.message.clone(),
            issued: header.issued,
            called: header.called,
            highest_called: header.highest_called,
            sessions: record.numbers(NumberState::Called).len(),
            renewable_for_s: record.passes_end_s().saturating_sub(record.clock_s(now_ms)),
            invitations: header
                .invitations
                .end
                .saturating_sub(header.invitations.start),
            health: scheduler.and_then(|it| it.health.status(now_ms)),
            // The shard sets this, because it knows the credentials.
            unserved: None,
            refused: scheduler.map(|it| it.refusals.summary(settings)),
            activity: scheduler.map(|it| it.activity(now_ms, record)),
        }
    }
}
