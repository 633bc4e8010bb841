//! Shows the commands of waiting rooms, without their signing keys and the seeds of pending draws.

use std::ops::Range;

use serde_json::{Value, json};
use ticketing_core::rooms::{DrawStatus, RoomCommand, RoomOperation, Settings, redact_url};

use super::Line;

pub(super) fn line(index: u64, term: u64, command: RoomCommand) -> Line<'static> {
    let mut details = vec![("clock_ms", json!(command.clock_ms))];
    let name = match command.operation {
        RoomOperation::Create(header) => {
            details.extend(settings(&header.settings));
            details.extend([
                ("issued", json!(header.issued)),
                ("called", json!(header.called)),
            ]);
            "room-create"
        }
        RoomOperation::Update(update) => {
            details.extend(update.settings.iter().flat_map(settings));
            details.extend(
                update
                    .ends_sessions
                    .map(|it| ("ends_sessions", json!(format!("{it:?}")))),
            );
            details.extend(
                (update.invitations > 0).then(|| ("invitations", json!(update.invitations))),
            );
            details.push(("joins", json!(update.joins)));
            for (name, list) in update.lists().into_iter().filter(|it| !it.1.is_empty()) {
                details.push((name, list.as_slice().iter().map(range).collect()));
            }
            "room-update"
        }
        RoomOperation::Delete => "room-delete",
        RoomOperation::Page { state, runs } => {
            details.extend([
                ("state", json!(format!("{state:?}").to_lowercase())),
                ("numbers", runs.iter().map(|it| range(&it.0)).collect()),
            ]);
            "room-page"
        }
    };
    Line {
        keys: vec![command.name.into()],
        details,
        ..Line::new(index, term, name)
    }
}

fn range(numbers: &Range<u64>) -> String {
    format!("{}-{}", numbers.start, numbers.end - 1)
}

fn settings(settings: &Settings) -> [(&'static str, Value); 21] {
    let draw = settings.draw.map(|draw| DrawStatus::from(draw.public()));
    let draw = draw.as_ref();
    [
        ("rate_per_min", json!(settings.rate_per_min)),
        ("session_s", json!(settings.session_s)),
        ("opens_at_unix_ms", json!(settings.opens_at_unix_ms)),
        ("scheduled", json!(settings.is_scheduled)),
        ("paused", json!(settings.is_paused)),
        ("closed", json!(settings.closed_by.is_some())),
        ("closed_by", json!(settings.closed_by)),
        (
            "draw_seed_sha256",
            json!(draw.map(|draw| &draw.seed_sha256)),
        ),
        ("draw_first", json!(draw.map(|draw| draw.first_number))),
        ("draw_seed", json!(draw.and_then(|draw| draw.seed.as_ref()))),
        ("draw_count", json!(draw.and_then(|draw| draw.count))),
        (
            "network_share_per_mille",
            json!(settings.network_share_per_mille),
        ),
        ("exempt_networks", json!(settings.exempt_networks)),
        ("pass_limit_per_min", json!(settings.pass_limit_per_min)),
        ("cookie_domain", json!(settings.cookie_domain)),
        ("health_url", json!(redact_url(&settings.health_check.url))),
        ("health_expect", json!(settings.health_check.expect)),
        ("health_timeout_ms", json!(settings.health_check.timeout_ms)),
        ("suspension", json!(settings.suspension.map(|it| it.name()))),
        ("title", json!(settings.title)),
        ("message", json!(settings.message)),
    ]
}
