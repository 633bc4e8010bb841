//! The output of `room status`, which the other commands print too.

use std::time::Duration;

use ticketing_console::report;
use ticketing_core::rooms::limits::{NETWORK_SHARE_PER_MILLE_DEFAULT, PASS_LIMIT_PER_MIN_DEFAULT};
use ticketing_core::rooms::{Activity, Closer, DrawStatus, HealthStatus, Refusals, RoomStatus};
use ticketing_gateway::rooms::WHOM_TO_TRUST;
use ticketing_node::admin::{Rooms, unknown_room};

use crate::admin::{Nodes, leader_or_any};
use crate::output::Output;
use crate::table;
use crate::table::Column::{Left, Right};
use crate::{Failure, write_stdout};

pub(super) fn show(
    nodes: &Nodes,
    name: Option<&str>,
    output: &Output,
) -> Result<Vec<RoomStatus>, Failure> {
    let found = fetch(nodes, name)?;
    if found.rooms.iter().any(|it| it.activity.is_none()) {
        report(format_args!(
            "ticketing: no leader was found; a follower may be behind, and does not know which \
             visitors are waiting"
        ));
    }
    match name.and(found.rooms.first()) {
        None => output.json(&found),
        Some(room) => output.json(room),
    }
    output.text(|| write_stdout(table(&found.rooms)));
    Ok(found.rooms)
}

/// Fetches the status of all rooms, or only of the room `name`.
pub(super) fn fetch(nodes: &Nodes, name: Option<&str>) -> Result<Rooms, Failure> {
    let (node, status) = leader_or_any(&nodes.endpoints()?)?;
    let mut found: Rooms = node.get("/rooms", &[])?;
    found
        .rooms
        .retain(|it| name.is_none_or(|name| it.name == name));
    match name {
        _ if !found.rooms.is_empty() => Ok(found),
        // A restarted node applies its log only once a leader has told it what has committed.
        _ if !status.is_leader() => Err(Failure::failed(
            "the cluster has no leader; check that a majority is running",
        )),
        Some(name) => Err(Failure::failed(unknown_room(name))),
        None => Ok(found),
    }
}

/// The name of a room that a gateway serves. Returns `None` if the nodes cannot tell.
pub(crate) fn first_served(nodes: &Nodes) -> Option<String> {
    let mut rooms = fetch(nodes, None).ok()?.rooms.into_iter();
    Some(rooms.find(|room| room.unserved.is_none())?.name)
}

fn table(rooms: &[RoomStatus]) -> String {
    if rooms.is_empty() {
        return "there are no rooms; add one with `ticketing room create NAME --rate 600/min`\n"
            .to_owned();
    }
    let columns = [
        Left("room"),
        Left("state"),
        Right("rate"),
        Right("session"),
        Right("waiting"),
        Right("absent"),
        Right("sessions"),
        Right("called/min"),
        Right("entered/min"),
        Right("wait"),
    ];
    let mut text = table::render(columns, &Vec::from_iter(rooms.iter().map(row)));
    for room in rooms {
        let refusals = room.refused.iter().flat_map(refusal_notes);
        for note in gateway_note(room)
            .into_iter()
            .chain(setting_notes(room))
            .chain(health_notes(room))
            .chain(capacity_note(room))
            .chain(refusals)
        {
            text += &format!("{}: {note}\n", room.name);
        }
    }
    text
}

/// Describes the settings that differ from the defaults and have no column in the table.
fn setting_notes(room: &RoomStatus) -> Vec<String> {
    let mut notes = Vec::new();
    match (&room.opens_at, room.state.as_str()) {
        (Some(time), "scheduled") => notes.push(format!("opening time {time}")),
        (Some(time), _) if room.is_scheduled => {
            notes.push(format!("opening time {time}, but only after `resume`"));
        }
        _ => {}
    }
    match room.closed_by {
        Some(Closer::Shop) => notes.push("closed by the shop, which can undo that".to_owned()),
        Some(Closer::Operator) => {
            notes.push("closed by an operator; the shop cannot reopen it".to_owned())
        }
        None => {}
    }
    notes.extend(room.draw.iter().flat_map(draw_notes));
    if !room.title.is_empty() {
        notes.push(format!("title \"{}\"", room.title));
    }
    if !room.message.is_empty() {
        notes.push(format!("message \"{}\"", room.message));
    }
    match room.network_share_per_mille {
        NETWORK_SHARE_PER_MILLE_DEFAULT => {}
        0 => notes.push("network share off".to_owned()),
        share => notes.push(format!("network share {}%", f64::from(share) / 10.0)),
    }
    if !room.exempt_networks.is_empty() {
        let networks = Vec::from_iter(room.exempt_networks.iter().map(ToString::to_string));
        notes.push(format!("exempt networks {}", networks.join(",")));
    }
    match room.pass_limit_per_min {
        PASS_LIMIT_PER_MIN_DEFAULT => {}
        0 => notes.push("pass limit off".to_owned()),
        limit => notes.push(format!("pass limit {limit}/min")),
    }
    notes.extend(
        room.cookie_domain
            .iter()
            .map(|it| format!("cookie domain {it}")),
    );
    notes
}

fn draw_notes(draw: &DrawStatus) -> Vec<String> {
    let first = draw.first_number;
    let mut notes = vec![
        match draw.count {
            None => format!("draw at the opening, among the numbers from {first}"),
            Some(1) => format!("drawn: only the number {first}"),
            Some(count) => format!("drawn: {count} numbers from {first}"),
        },
        format!("SHA-256 of the seed {}", draw.seed_sha256),
    ];
    notes.extend(draw.seed.iter().map(|seed| format!("seed {seed}")));
    notes
}

fn gateway_note(room: &RoomStatus) -> Option<String> {
    let activity = room.activity?;
    let is_stalled = activity.gateways == 0 && activity.waiting + activity.absent > 0;
    let stalled = "no gateway gets requests for the room, so no number is called; check the proxy";
    room.unserved
        .clone()
        .or(is_stalled.then(|| stalled.to_owned()))
}

fn health_notes(room: &RoomStatus) -> Vec<String> {
    let Some(url) = &room.health_url else {
        return Vec::new();
    };
    let timeout = Duration::from_millis(room.health_timeout_ms.into());
    let expect = room
        .health_expect
        .as_ref()
        .map(|it| format!(", expects '{it}'"));
    let setting = format!(
        "health check {url}, timeout {timeout:?}{}",
        expect.unwrap_or_default()
    );
    let result = match &room.health {
        None if room.activity.is_none() || room.unserved.is_some() => return vec![setting],
        None => "no gateway has reported a result yet".to_owned(),
        Some(HealthStatus {
            error: None,
            duration_ms,
            ..
        }) => format!("the check succeeds in {duration_ms} ms"),
        Some(HealthStatus {
            error: Some(error),
            succeeding: 0,
            ..
        }) => format!("the check fails: {error}"),
        Some(HealthStatus {
            error: Some(error),
            succeeding,
            failing,
            ..
        }) => format!(
            "the check succeeds, except at {failing} of {} gateways: {error}",
            succeeding + failing
        ),
    };
    vec![setting, result]
}

fn capacity_note(room: &RoomStatus) -> Option<String> {
    let (evicted, sessions) = (room.activity?.evicted, room.sessions);
    (evicted > 0 || room.refused.as_ref()?.full > 0).then(|| {
        format!("the room was full, and gave up {evicted} absent numbers; running sessions hold {sessions}")
    })
}

fn refusal_notes(refused: &Refusals) -> Vec<String> {
    let counts = [
        (refused.network_share, "over a network's share"),
        (refused.full, "while the room was full"),
        (refused.pass_limit, "over a pass's limit"),
    ];
    let counts = counts.iter().filter(|it| it.0 > 0);
    let counts = Vec::from_iter(counts.map(|(count, reason)| format!("{count} {reason}")));
    let networks = refused.networks.iter();
    let networks = Vec::from_iter(networks.map(|it| format!("{} ({})", it.network, it.refused)));
    let mut notes = Vec::new();
    for (name, list) in [
        ("refused requests", counts),
        ("most refused networks", networks),
    ] {
        notes.extend((!list.is_empty()).then(|| format!("{name}: {}", list.join(", "))));
    }
    if let Some(network) = &refused.dominant_network {
        notes.push(format!(
            "most joins come from {network}. Unless that is a script, the proxy may be reporting the address \
             of a CDN or load balancer. For a campus or a rehearsal, use --exempt-network"
        ));
        notes.push(WHOM_TO_TRUST.to_owned());
    }
    notes
}

fn row(room: &RoomStatus) -> [String; 10] {
    let count = |of: fn(Activity) -> u64| {
        room.activity
            .map_or("-".to_owned(), |it| of(it).to_string())
    };
    let duration = |seconds| {
        humantime::format_duration(Duration::from_secs(seconds))
            .to_string()
            .replace(' ', "")
    };
    [
        room.name.clone(),
        match room.state.as_str() {
            "open" if room.unserved.is_some() => "unserved".to_owned(),
            state => state.to_owned(),
        },
        format!("{}/min", room.rate_per_min),
        duration(room.session_s.into()),
        count(|it| it.waiting),
        count(|it| it.absent),
        room.sessions.to_string(),
        count(|it| it.called_per_min),
        count(|it| it.entered_per_min),
        room.activity
            .and_then(|it| it.wait_s)
            .map_or("-".to_owned(), duration),
    ]
}
