//! `ticketing room`

use std::time::Duration;

use serde_json::json;
use ticketing_console::args::values::SECONDS;
use ticketing_console::report;
use ticketing_core::rooms::limits::{RATE_PER_MIN, SESSION_S};
use ticketing_core::rooms::{Activity, Change, RoomLimits, RoomStatus};
use ticketing_node::admin::{CommandBody, Rooms, room_name, unknown_room};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::Failure;
use super::admin::{Nodes, execute, leader_or_any};
use super::output::{Format, Output};

/// An opening time that is further in the past is probably a wrong date or time zone.
const OPENING_AGE_MAX: Duration = Duration::from_secs(60);

/// Manage the waiting rooms that gateways put in front of a shop.
///
/// Every setting can change during a sale. Only `delete` takes away a visitor's number or session.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Create a room.
    #[command(mut_arg("rate", |it| it.required(true)))]
    Create(WithSettings),
    /// Change some of a room's settings.
    #[command(mut_group("Settings", |it| it.required(true)))]
    Set(WithSettings),
    /// Stop calling numbers. Newcomers take one, also if the room was closed.
    Pause(WithMessage),
    /// Open a paused or closed room again, and clear its message.
    Resume(Room),
    /// Stop issuing and calling numbers. Waiting visitors keep theirs.
    Close(WithMessage),
    /// Remove a room, which voids its numbers and passes.
    Delete(Room),
    /// Show one room, or all.
    Status {
        /// The room's name [default: all rooms].
        #[arg(value_parser = room_name)]
        name: Option<String>,
        #[command(flatten)]
        nodes: Nodes,
        #[command(flatten)]
        format: Format,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct Room {
    /// The room's name. Like a key, it must start with a prefix of the gateways' credential.
    #[arg(value_parser = room_name)]
    name: String,
    #[command(flatten)]
    nodes: Nodes,
    #[command(flatten)]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(super) struct WithMessage {
    /// Text for the waiting page, such as "Sold out".
    #[arg(long, value_name = "TEXT")]
    message: Option<String>,
    #[command(flatten)]
    room: Room,
}

#[derive(Debug, clap::Args)]
pub(super) struct WithSettings {
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    room: Room,
}

#[derive(Debug, clap::Args)]
struct Settings {
    /// How many visitors to let in, such as 600/min or 10/s.
    #[arg(long, value_parser = rate_per_min)]
    rate: Option<u32>,
    /// How long a called visitor may use the shop, up to 24h. A new room has 30m.
    #[arg(long, value_name = "DURATION", value_parser = session_s)]
    session: Option<u32>,
    /// When to start calling numbers: a time like 2030-03-01T10:00:00+01:00, or `now`.
    #[arg(long, value_name = "TIME", value_parser = opening_unix_ms)]
    opens_at: Option<u64>,
    /// Text for the waiting page. An empty one removes it.
    #[arg(long, value_name = "TEXT")]
    message: Option<String>,
}

pub(super) fn run(command: Command) -> Result<(), Failure> {
    let is_new = matches!(command, Command::Create(_));
    let state = |is_paused, is_closed, message| Change {
        is_paused,
        is_closed: Some(is_closed),
        message,
        ..Change::default()
    };
    let (room, settings) = match command {
        Command::Status {
            name,
            nodes,
            format,
        } => return show(&nodes, name.as_deref(), &format.open()?).map(drop),
        Command::Delete(room) => return delete(&room),
        Command::Create(it) | Command::Set(it) => (it.room, it.settings.into()),
        Command::Pause(it) => (it.room, state(Some(true), false, it.message)),
        Command::Resume(room) => (room, state(Some(false), false, None)),
        Command::Close(it) => (it.room, state(None, true, it.message)),
    };
    settings.check().map_err(Failure::bad_usage)?;
    if settings
        .session_s
        .is_some_and(|it| u64::from(it) * 1_000 <= RoomLimits::DEFAULT.presence_ms)
    {
        report(format_args!(
            "ticketing: warning: a session this short can end between two polls, and its visitor \
             then loses the turn; use several minutes for a real sale"
        ));
    }
    let (name, output) = (room.name.clone(), room.format.open()?);
    let sets_opening = settings.opens_at_unix_ms.is_some();
    let command = match is_new {
        true => CommandBody::CreateRoom { name, settings },
        false => CommandBody::ChangeRoom { name, settings },
    };
    execute(&room.nodes, &command, |_| true)?;
    match show(&room.nodes, Some(&room.name), &output).as_deref() {
        Ok([RoomStatus { name, state, .. }])
            if sets_opening && matches!(state.as_str(), "paused" | "closed") =>
        {
            report(format_args!(
                "ticketing: warning: the room is {state}, so it will not open by itself; run \
                 `ticketing room resume {name}`, which keeps the opening time"
            ));
        }
        Ok(_) => {}
        Err(failure) => report(format_args!(
            "ticketing: the command succeeded, but the room's status is unavailable: {failure}"
        )),
    }
    Ok(())
}

fn delete(room: &Room) -> Result<(), Failure> {
    let (name, output) = (&room.name, room.format.open()?);
    execute(
        &room.nodes,
        &CommandBody::DeleteRoom { name: name.clone() },
        |_| true,
    )?;
    output.json(&json!({"name": name, "state": "deleted"}));
    output.text(|| outln!("deleted room {name}"));
    Ok(())
}

fn show(nodes: &Nodes, name: Option<&str>, output: &Output) -> Result<Vec<RoomStatus>, Failure> {
    let (node, status) = leader_or_any(&nodes.endpoints()?)?;
    let mut found: Rooms = node.get("/rooms", &[])?;
    found
        .rooms
        .retain(|it| name.is_none_or(|name| it.name == name));
    if !status.is_leader() {
        // A restarted node applies its log only once a leader has told it what has committed.
        if found.rooms.is_empty() {
            return Err(Failure::failed(
                "the cluster has no leader; check that a majority is running",
            ));
        }
        report(format_args!(
            "ticketing: no leader was found; a follower may be behind, and does not know which \
             visitors are waiting"
        ));
    }
    match (name, found.rooms.first()) {
        (None, _) => output.json(&found),
        (Some(_), Some(room)) => output.json(room),
        (Some(name), None) => return Err(Failure::failed(unknown_room(name))),
    }
    output.text(|| super::write_stdout(table(&found.rooms)));
    Ok(found.rooms)
}

fn table(rooms: &[RoomStatus]) -> String {
    if rooms.is_empty() {
        return "there are no rooms; add one with `ticketing room create NAME --rate 600/min`\n"
            .to_owned();
    }
    let head = [
        "room",
        "state",
        "rate",
        "session",
        "waiting",
        "absent",
        "called/min",
        "entered/min",
        "wait",
    ];
    let rows = Vec::from_iter(
        [head.map(str::to_owned)]
            .into_iter()
            .chain(rooms.iter().map(row)),
    );
    let mut text = String::new();
    for row in &rows {
        let cells = row.iter().enumerate().map(|(column, cell)| {
            let width = rows.iter().map(|it| it[column].len()).max().unwrap_or(0);
            match column {
                ..2 => format!("{cell:<width$}"),
                _ => format!("{cell:>width$}"),
            }
        });
        text += &(Vec::from_iter(cells).join("  ") + "\n");
    }
    for room in rooms {
        if let Some(time) = room.opens_at.as_ref().filter(|_| room.state != "open") {
            text += &match room.state.as_str() {
                "scheduled" => format!("{}: opening time {time}\n", room.name),
                _ => format!(
                    "{}: opening time {time}, but only after `resume`\n",
                    room.name
                ),
            };
        }
        if !room.message.is_empty() {
            text += &format!("{}: message \"{}\"\n", room.name, room.message);
        }
    }
    text
}

fn row(room: &RoomStatus) -> [String; 9] {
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
        room.state.clone(),
        format!("{}/min", room.rate_per_min),
        duration(room.session_s.into()),
        count(|it| it.waiting),
        count(|it| it.absent),
        count(|it| it.called_per_min),
        count(|it| it.entered_per_min),
        room.activity
            .and_then(|it| it.wait_s)
            .map_or("-".to_owned(), duration),
    ]
}

impl From<Settings> for Change {
    fn from(settings: Settings) -> Self {
        Self {
            rate_per_min: settings.rate,
            session_s: settings.session,
            opens_at_unix_ms: settings.opens_at,
            message: settings.message,
            ..Self::default()
        }
    }
}

/// The unit is required, because a guess could be 60 times too high.
fn rate_per_min(text: &str) -> Result<u32, String> {
    let rate = match text
        .split_once('/')
        .map(|(count, unit)| (count.parse::<f64>(), unit))
    {
        Some((Ok(count), "s" | "sec")) => count * 60.0,
        Some((Ok(count), "m" | "min")) => count,
        Some((Ok(count), "h")) => count / 60.0,
        _ => return Err("write it like 600/min, 10/s or 36000/h".to_owned()),
    };
    match rate.round() as u32 {
        _ if rate == 0.0 => Err("to let no visitor in, use `ticketing room pause`".to_owned()),
        whole if RATE_PER_MIN.contains(&whole) && (rate - f64::from(whole)).abs() < 1e-6 => {
            Ok(whole)
        }
        _ => Err(format!(
            "must be {}/min to {}/min, in whole visitors per minute",
            RATE_PER_MIN.start(),
            RATE_PER_MIN.end()
        )),
    }
}

/// The unit is required, because 30 probably means minutes here.
fn session_s(text: &str) -> Result<u32, String> {
    if text.parse::<f64>().is_ok() {
        return Err("write it with a unit, like 30m".to_owned());
    }
    let range = (*SESSION_S.start()).into()..=(*SESSION_S.end()).into();
    Ok(SECONDS.parse(text, &range)?.as_secs_f64().ceil() as u32)
}

fn opening_unix_ms(text: &str) -> Result<u64, &'static str> {
    if text == "now" {
        return Ok(0);
    }
    let time = OffsetDateTime::parse(text, &Rfc3339).map_err(|_| {
        "write it with seconds and a time zone, like 2030-03-01T10:00:00+01:00 or 2030-03-01T09:00:00Z"
    })?;
    let unix_ms = u64::try_from(time.unix_timestamp_nanos() / 1_000_000).unwrap_or(0);
    match unix_ms + (OPENING_AGE_MAX.as_millis() as u64) < ticketing_node::runtime::unix_ms() {
        true => Err("that time has passed; check the date and the time zone, or write `now`"),
        false => Ok(unix_ms),
    }
}
