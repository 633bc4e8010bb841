//! Shows the commands of waiting rooms, without their signing keys.

use serde_json::{Value, json};
use ticketing_core::rooms::{RoomCommand, RoomOperation, Settings};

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
            let calls = update
                .calls
                .iter()
                .map(|it| format!("{}-{}", it.start, it.end - 1));
            details.extend(update.settings.iter().flat_map(settings));
            details.extend([
                ("joins", json!(update.joins)),
                ("calls", calls.collect()),
                ("retired_pages", json!(update.retired)),
            ]);
            "room-update"
        }
        RoomOperation::Delete => "room-delete",
        RoomOperation::Page { index, ends_s } => {
            let called = ends_s.iter().filter(|&&it| it > 0).count();
            details.extend([("page", json!(index)), ("called", json!(called))]);
            "room-page"
        }
    };
    Line {
        keys: vec![command.name.into()],
        details,
        ..Line::new(index, term, name)
    }
}

fn settings(settings: &Settings) -> [(&'static str, Value); 6] {
    [
        ("rate_per_min", json!(settings.rate_per_min)),
        ("session_s", json!(settings.session_s)),
        ("opens_at_unix_ms", json!(settings.opens_at_unix_ms)),
        ("paused", json!(settings.is_paused)),
        ("closed", json!(settings.is_closed)),
        ("message", json!(settings.message)),
    ]
}
