//! `ticketing room`

mod invite;
mod opening;
mod settings;
mod status;

pub(crate) use status::first_served;

use std::time::{Duration, Instant};

use serde_json::json;
use ticketing_console::report;
use ticketing_core::rooms::{Change, RoomLimits, RoomStatus};
use ticketing_node::admin::{CommandBody, room_name};

use self::settings::Settings;
use self::status::{fetch, show};
use super::Failure;
use super::admin::{Nodes, execute};
use super::output::Format;

/// A lower pass limit causes a warning, because one page with its assets can exceed it.
const PASS_LIMIT_SAFE_PER_MIN: u32 = 120;
/// A gateway learns of a new health check within this time.
const HEALTH_START_MAX: Duration = Duration::from_secs(3);
const HEALTH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Manage the waiting rooms that gateways put in front of a shop.
///
/// Every setting can change during a sale. No change takes away a waiting visitor's number.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Create a room.
    #[command(mut_arg("rate", |it| it.required(true)))]
    Create(WithSettings),
    /// Change some of a room's settings.
    #[command(mut_group("Settings", |it| it.required(true)))]
    Set(WithSettings),
    /// Stop calling numbers. Newcomers still get a number. A closed room becomes paused.
    Pause(WithMessage),
    /// Open a paused or closed room again, and clear its message.
    Resume(Room),
    /// Stop issuing and calling numbers. Waiting visitors keep theirs. The shop cannot undo this.
    Close(WithMessage),
    /// Print links that enter the shop at once, also before the opening and during a pause.
    Invite(invite::Invite),
    /// Void all passes, and keep the queue. Visitors in the shop must take a new number, including buyers who
    /// are paying.
    EndSessions {
        /// Also void the links of all invitations. Otherwise a link gives its visitor a new pass.
        #[arg(long)]
        invitations: bool,
        #[command(flatten)]
        room: Room,
    },
    /// Remove a room and its settings, which voids its numbers, passes and invitations. Its pages fail until it is
    /// created again, or removed from the proxy.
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
    /// The room's name. It must start with one of the key prefixes that the gateways' credential allows.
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

pub(super) fn run(command: Command) -> Result<(), Failure> {
    let is_new = matches!(command, Command::Create(_));
    let earlier_sessions = match &command {
        Command::Resume(room) => resume_warning(room),
        _ => None,
    };
    let (room, settings) = match command {
        Command::Status {
            name,
            nodes,
            format,
        } => return show(&nodes, name.as_deref(), &format.open()?).map(drop),
        Command::Invite(args) => return invite::run(args),
        Command::EndSessions { room, invitations } => return end_sessions(&room, invitations),
        Command::Delete(room) => return delete(&room),
        Command::Create(it) | Command::Set(it) => {
            (it.room, it.settings.try_into().map_err(Failure::bad_usage)?)
        }
        Command::Pause(it) => (
            it.room,
            Change {
                is_paused: Some(true),
                is_closed: Some(false),
                message: it.message,
                ..Change::default()
            },
        ),
        Command::Resume(room) => (
            room,
            Change {
                is_paused: Some(false),
                is_closed: Some(false),
                ..Change::default()
            },
        ),
        Command::Close(it) => (
            it.room,
            Change {
                is_closed: Some(true),
                message: it.message,
                ..Change::default()
            },
        ),
    };
    settings.check().map_err(Failure::bad_usage)?;
    require_health_url(&room, &settings, is_new)?;
    let (name, change, settings) = (room.name.clone(), settings.clone(), settings.into());
    let command = match is_new {
        true => CommandBody::CreateRoom { name, settings },
        false => CommandBody::ChangeRoom { name, settings },
    };
    if let Some(status) = submit(&room, &command)? {
        for warning in warnings(&change, &status)
            .into_iter()
            .chain(earlier_sessions)
        {
            report(format_args!("ticketing: warning: {warning}"));
        }
    }
    Ok(())
}

/// Runs the command, and shows the room afterwards.
fn submit(room: &Room, command: &CommandBody) -> Result<Option<RoomStatus>, Failure> {
    let output = room.format.open()?;
    execute(&room.nodes, command, |_| true)?;
    if let CommandBody::CreateRoom { settings, .. } | CommandBody::ChangeRoom { settings, .. } =
        command
        && changes_health_check(settings)
    {
        wait_for_health_check(room);
    }
    let shown = show(&room.nodes, Some(&room.name), &output).inspect_err(|failure| {
        report(format_args!(
            "ticketing: the command succeeded, but the room's status is unavailable: {failure}"
        ));
    });
    Ok(shown.unwrap_or_default().pop())
}

fn changes_health_check(change: &Change) -> bool {
    change.health_url.is_some()
        || change.health_expect.is_some()
        || change.health_timeout_ms.is_some()
}

/// Refuses health check settings for a room without a health URL, where they would have no effect.
fn require_health_url(room: &Room, change: &Change, is_new: bool) -> Result<(), Failure> {
    if change.health_timeout_ms.is_none()
        && change.health_expect.as_ref().is_none_or(String::is_empty)
    {
        return Ok(());
    }
    let has_url = match &change.health_url {
        Some(url) => !url.is_empty(),
        None => {
            !is_new
                && fetch(&room.nodes, Some(&room.name))?.rooms[0]
                    .health_url
                    .is_some()
        }
    };
    has_url.then_some(()).ok_or_else(|| {
        Failure::bad_usage(
            "--health-expect and --health-timeout need a page to check; add --health-url URL",
        )
    })
}

/// Waits until one gateway's check has succeeded, all have failed, or the results are overdue.
fn wait_for_health_check(room: &Room) {
    let began = Instant::now();
    let is_pending = |it: &RoomStatus| {
        let gateways = it.activity.map_or(0, |it| it.gateways);
        it.health_url.is_some()
            && it
                .health
                .as_ref()
                .is_none_or(|health| match health.succeeding {
                    0 => health.failing < gateways,
                    _ => it.suspension.is_some(),
                })
            && began.elapsed()
                < HEALTH_START_MAX + Duration::from_millis(it.health_timeout_ms.into())
    };
    while fetch(&room.nodes, Some(&room.name)).is_ok_and(|it| is_pending(&it.rooms[0])) {
        std::thread::sleep(HEALTH_POLL_INTERVAL);
    }
}

/// The effects of a valid change that the operator may not expect.
fn warnings(change: &Change, room: &RoomStatus) -> Vec<String> {
    let (RoomStatus { name, state, .. }, mut warnings) = (room, Vec::new());
    let presence_ms = RoomLimits::DEFAULT.presence_ms;
    if change
        .session_s
        .is_some_and(|it| u64::from(it) * 1_000 <= presence_ms)
    {
        warnings.push(
            "a session this short can end between two polls, and its visitor then loses the turn; use \
             several minutes for a real sale".to_owned(),
        );
    }
    if let Some(1..PASS_LIMIT_SAFE_PER_MIN) = change.pass_limit_per_min {
        warnings.push(format!(
            "a real buyer can reach this pass limit, because every protected image and script counts; use \
             at least {PASS_LIMIT_SAFE_PER_MIN}/min for a real sale"
        ));
    }
    if changes_health_check(change) && room.health.as_ref().is_some_and(|it| it.succeeding == 0) {
        warnings.push(format!(
            "the room calls no number while its health check fails; correct the check, or remove it with \
             `ticketing room set {name} --health-url none`"
        ));
    }
    let Some(opens_at_unix_ms) = change.opens_at_unix_ms else {
        return warnings;
    };
    if matches!(state.as_str(), "paused" | "closed") {
        warnings.push(format!(
            "the room is {state}, so it will not open by itself; run `ticketing room resume {name}`, which \
             keeps the opening time"
        ));
    }
    if let Some(draw) = &room.draw
        && change.draw
        && let Some(activity) = room.activity
        && draw.first_number > 1
        && activity.waiting + activity.absent > room.issued + 1 - draw.first_number
    {
        warnings.push(format!(
            "numbers below {} were issued before the draw, and stay ahead of it; to include every visitor, create \
             the room with --draw",
            draw.first_number
        ));
    }
    let absent = room.activity.map_or(0, |it| it.absent);
    if absent > 0 && room.called > 0 {
        warnings.push(format!(
            "absent numbers ({absent}) can return ahead of later visitors; if they are from an earlier sale, \
             delete the room and create it with --opens-at, which erases its settings and voids every number, pass \
             and invitation"
        ));
    }
    let effect = match opens_at_unix_ms > ticketing_node::runtime::unix_ms() {
        true => "they are no longer renewed, and end at the opening at the latest",
        false => "they continue, since the room has already opened",
    };
    warnings.extend(sessions_warning(room, effect));
    warnings
}

/// Says that sessions are running and how to end them, or returns `None` if no called visitor can have a pass.
fn sessions_warning(room: &RoomStatus, effect: &str) -> Option<String> {
    let running = match room.sessions {
        _ if room.renewable_for_s == 0 => return None,
        0 => "renewed sessions may be running".to_owned(),
        count => format!("sessions are running ({count})"),
    };
    Some(format!(
        "{running}, and {effect}; `ticketing room end-sessions {}` would end them all, but sends every visitor in \
         the shop to the back of the queue, including buyers who are paying",
        room.name
    ))
}

/// Warns of the sessions from before a `resume`, since a script may have collected them while the room was quiet.
fn resume_warning(room: &Room) -> Option<String> {
    let before = fetch(&room.nodes, Some(&room.name)).ok()?.rooms.pop()?;
    sessions_warning(&before, "their visitors are ahead of the queue")
}

fn end_sessions(room: &Room, invitations: bool) -> Result<(), Failure> {
    let name = room.name.clone();
    let status = submit(room, &CommandBody::EndRoomSessions { name, invitations })?;
    if let Some(count @ 1..) = status.map(|it| it.invitations) {
        report(format_args!(
            "ticketing: warning: the links of invitations ({count}) work until they expire; adding \
             --invitations voids them, and ends all sessions again"
        ));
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
