//! The waiting rooms' admin commands, listing and metrics.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType::{self, Counter, Gauge};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use serde::{Deserialize, Serialize};
use ticketing_core::channels::admin::AdminResult;
use ticketing_core::channels::inspect::RoomEdit;
use ticketing_core::metrics::cluster_view::ClusterState;
use ticketing_core::rooms::limits::{INVITATION_COUNT, INVITATION_VALIDITY_S, ROOMS_MAX};
use ticketing_core::rooms::{
    Change, Header, Invitation, Rejection, RoomResult, RoomStatus, Settings,
};
use ticketing_protocol::extension::{
    DrawSeed, RoomInfo, RoomReply, SigningKey, is_valid_room_name,
};
use ticketing_protocol::limits::KEY_MAX_BYTES;
use ticketing_raftlog::CommandFormat;

use super::view::member_name;

/// The response of `/rooms`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Rooms {
    /// Sorted by name.
    pub rooms: Vec<RoomStatus>,
}

/// Validates a room's name.
///
/// # Errors
/// A message that describes the expected format.
pub fn room_name(name: &str) -> Result<String, String> {
    match is_valid_room_name(name) {
        true => Ok(name.to_owned()),
        false => Err(format!(
            "a room's name is part of a URL, so it must be 1 to {KEY_MAX_BYTES} ASCII letters, \
             digits and -_.: with single slashes between them, such as shop/summer-tour"
        )),
    }
}

/// The error for a name that no room has.
#[must_use]
pub fn unknown_room(name: &str) -> String {
    format!(
        "there is no room \"{name}\"; `ticketing room status` lists the rooms, and \
         `ticketing room create` adds one"
    )
}

pub(super) fn creation(change: &Change) -> Result<RoomEdit, String> {
    let rate_per_min = change.rate_per_min.ok_or("a new room needs rate_per_min")?;
    let change = seeded(change)?;
    let mut key = SigningKey([0; 32]);
    let id = getrandom::fill(&mut key.0)
        .and_then(|()| getrandom::u64())
        .map_err(no_random_bytes)?;
    Ok(RoomEdit::Create(Header::new(
        id,
        key,
        Settings::new(rate_per_min).with(&change, crate::runtime::unix_ms(), 0),
    )))
}

/// Checks a change, and chooses the seed if it starts a draw.
pub(super) fn seeded(change: &Change) -> Result<Change, String> {
    change.check()?;
    let mut seeded = change.clone();
    if change.draw {
        let seed = seeded.draw_seed.insert(DrawSeed([0; 32]));
        getrandom::fill(&mut seed.0).map_err(no_random_bytes)?;
    }
    Ok(seeded)
}

fn no_random_bytes(error: getrandom::Error) -> String {
    format!("cannot get random bytes from the kernel: {error}")
}

pub(super) fn check_invitations(count: u32, valid_for_s: u32) -> Result<(), String> {
    for (name, value, range) in [
        ("count", count, INVITATION_COUNT),
        ("valid_for_s", valid_for_s, INVITATION_VALIDITY_S),
    ] {
        if !range.contains(&value) {
            return Err(format!(
                "{name} = {value}: must be {} to {}",
                range.start(),
                range.end()
            ));
        }
    }
    Ok(())
}

/// Signs the invitations in the reply to a [`RoomEdit::Invite`].
pub(super) fn invitations(info: &RoomInfo, valid_for_s: u32) -> AdminResult {
    let expires_unix_s =
        (crate::runtime::unix_ms().div_ceil(1_000) as u32).saturating_add(valid_for_s);
    let invitation = |serial| Invitation {
        serial,
        expires_unix_s,
    };
    AdminResult::Invited {
        first_visitor: Invitation::visitor_id(info.invitations.start),
        tokens: info
            .invitations
            .clone()
            .map(|it| invitation(it).sign(&info.key))
            .collect(),
    }
}

pub(super) fn admin_result(
    name: &str,
    result: &RoomResult,
    cluster: Option<&ClusterState>,
) -> AdminResult {
    let refused = |message| AdminResult::Refused { message };
    let later = |message: &str| AdminResult::Later {
        message: message.to_owned(),
    };
    match result {
        Ok(RoomReply::NotFound) => refused(unknown_room(name)),
        Ok(_) => AdminResult::Accepted,
        Err(Rejection::NotLeader) => AdminResult::NotLeader { leader_slot: cluster.and_then(|state| state.leader_slot) },
        Err(Rejection::Unknown) => {
            later("the leader changed before the command was known to have committed")
        }
        Err(Rejection::Busy) => later("earlier commands for rooms have not committed yet"),
        Err(Rejection::Exists) => refused(format!(
            "the room \"{name}\" exists already; change it with `ticketing room set`"
        )),
        Err(Rejection::NoCapacity) => refused(format!(
            "the cluster has {ROOMS_MAX} rooms, or its memory for rooms is used up; remove an unused room \
             with `ticketing room delete`, which voids its numbers, passes and invitations"
        )),
        Err(Rejection::NeedsUpgrade) => match cluster.and_then(why_format_is_unusable) {
            Some(cause) => refused(format!(
                "a draw needs a format that every member must be able to read, but {cause}"
            )),
            None => later("the leader is checking which formats the members can read"),
        },
        Err(Rejection::AlreadyDrawn) => refused(format!(
            "the room \"{name}\" has had its draw; a second wave needs a new room"
        )),
        Err(Rejection::NoOpening) => refused(
            "a draw needs an opening time in the future, by the leader's clock; give a later --opens-at"
                .to_owned(),
        ),
    }
}

/// Names the members that are not known to read the newest format, with the remedy.
fn why_format_is_unusable(cluster: &ClusterState) -> Option<String> {
    let causes = Vec::from_iter(cluster.members.iter().filter_map(|member| {
        let name = member_name(member.slot, &member.node_id);
        match member.command_format {
            Some(CommandFormat::NEWEST) => None,
            Some(_) => Some(format!("{name} runs an older release (upgrade it)")),
            None => Some(format!(
                "{name} has not connected since the leader started (start or replace it)"
            )),
        }
    }));
    (!causes.is_empty()).then(|| causes.join(", and "))
}

type OfRoom = fn(&RoomStatus) -> Option<u64>;

const METRICS: [(&str, &str, MetricType, OfRoom); 13] = [
    (
        "room_open",
        "1 if the room is neither suspended, scheduled, paused nor closed",
        Gauge,
        |it| Some((it.state == "open").into()),
    ),
    (
        "room_suspended",
        "1 if only the health check keeps the room from calling numbers",
        Gauge,
        |it| Some((it.state == "suspended").into()),
    ),
    (
        "room_failing_gateways",
        "Gateways whose latest health check has failed",
        Gauge,
        |it| Some(it.health.as_ref()?.failing as u64),
    ),
    ("room_rate_per_minute", "The configured rate", Gauge, |it| {
        Some(it.rate_per_min.into())
    }),
    ("room_issued", "Numbers issued", Counter, |it| {
        Some(it.issued)
    }),
    ("room_called", "Numbers called", Counter, |it| {
        Some(it.called)
    }),
    (
        "room_sessions",
        "Called numbers whose first session has not ended",
        Gauge,
        |it| Some(it.sessions),
    ),
    (
        "room_waiting",
        "Uncalled numbers that are present",
        Gauge,
        |it| Some(it.activity?.waiting),
    ),
    (
        "room_absent",
        "Uncalled numbers that have stopped polling",
        Gauge,
        |it| Some(it.activity?.absent),
    ),
    (
        "room_evicted",
        "Absent numbers that a full room gave up under this leader",
        Counter,
        |it| Some(it.activity?.evicted),
    ),
    (
        "room_called_per_minute",
        "Numbers called in the last minute",
        Gauge,
        |it| Some(it.activity?.called_per_min),
    ),
    (
        "room_entered_per_minute",
        "Visitors that entered in the last minute",
        Gauge,
        |it| Some(it.activity?.entered_per_min),
    ),
    (
        "room_wait_seconds",
        "The mean wait of the visitors that entered in the last minute",
        Gauge,
        |it| it.activity?.wait_s,
    ),
];

impl Collector for Rooms {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        for (name, help, kind, of) in METRICS {
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for (room, value) in self.rooms.iter().filter_map(|it| Some((it, of(it)?))) {
                let labels = [("room", room.name.as_str())];
                let metric = family.encode_family(&labels)?;
                match kind {
                    Counter => ConstCounter::new(value).encode(metric)?,
                    _ => ConstGauge::new(value.cast_signed()).encode(metric)?,
                }
            }
        }
        let help = "The duration of the latest health check";
        let mut family =
            encoder.encode_descriptor("room_health_check_seconds", help, None, Gauge)?;
        for room in &self.rooms {
            if let Some(health) = &room.health {
                ConstGauge::new(f64::from(health.duration_ms) / 1e3)
                    .encode(family.encode_family(&[("room", room.name.as_str())])?)?;
            }
        }
        let help = "Requests refused under this leader";
        let mut family = encoder.encode_descriptor("room_refusals", help, None, Counter)?;
        for room in &self.rooms {
            let Some(refused) = &room.refused else {
                continue;
            };
            for (reason, count) in [
                ("network_share", refused.network_share),
                ("full", refused.full),
                ("pass_limit", refused.pass_limit),
            ] {
                let labels = [("room", room.name.as_str()), ("reason", reason)];
                ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}
