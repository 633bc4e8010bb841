//! `ticketing room`

mod settings;
mod status;

use serde_json::json;
use ticketing_console::report;
use ticketing_core::rooms::{Change, RoomLimits, RoomStatus};
use ticketing_node::admin::{CommandBody, room_name};

use self::settings::Settings;
use self::status::show;
use super::Failure;
use super::admin::{Nodes, execute};
use super::output::Format;

/// A real browser can exceed a lower pass limit with one page and its assets.
const PASS_LIMIT_SAFE_PER_MIN: u32 = 120;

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
    /// Stop calling numbers. Newcomers take one, also if the room was closed.
    Pause(WithMessage),
    /// Open a paused or closed room again, and clear its message.
    Resume(Room),
    /// Stop issuing and calling numbers. Waiting visitors keep theirs.
    Close(WithMessage),
    /// Void all passes, and keep the queue. Visitors in the shop must take a new number.
    EndSessions(Room),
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
        Command::EndSessions(room) => {
            let name = room.name.clone();
            return submit(&room, &CommandBody::EndRoomSessions { name }).map(drop);
        }
        Command::Delete(room) => return delete(&room),
        Command::Create(it) | Command::Set(it) => {
            (it.room, it.settings.try_into().map_err(Failure::bad_usage)?)
        }
        Command::Pause(it) => (it.room, state(Some(true), false, it.message)),
        Command::Resume(room) => (room, state(Some(false), false, None)),
        Command::Close(it) => (it.room, state(None, true, it.message)),
    };
    settings.check().map_err(Failure::bad_usage)?;
    let (name, change) = (room.name.clone(), settings.clone());
    let command = match is_new {
        true => CommandBody::CreateRoom { name, settings },
        false => CommandBody::ChangeRoom { name, settings },
    };
    if let Some(status) = submit(&room, &command)? {
        for warning in warnings(&change, &status) {
            report(format_args!("ticketing: warning: {warning}"));
        }
    }
    Ok(())
}

/// Runs the command, and shows the room afterwards.
fn submit(room: &Room, command: &CommandBody) -> Result<Option<RoomStatus>, Failure> {
    let output = room.format.open()?;
    execute(&room.nodes, command, |_| true)?;
    let shown = show(&room.nodes, Some(&room.name), &output).inspect_err(|failure| {
        report(format_args!(
            "ticketing: the command succeeded, but the room's status is unavailable: {failure}"
        ));
    });
    Ok(shown.unwrap_or_default().pop())
}

/// The effects of a valid change that the operator may not expect.
fn warnings(change: &Change, room: &RoomStatus) -> Vec<String> {
    let (
        RoomStatus {
            name,
            state,
            sessions,
            ..
        },
        mut warnings,
    ) = (room, Vec::new());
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
    let Some(opens_at_unix_ms) = change.opens_at_unix_ms else {
        return warnings;
    };
    if matches!(state.as_str(), "paused" | "closed") {
        warnings.push(format!(
            "the room is {state}, so it will not open by itself; run `ticketing room resume {name}`, which \
             keeps the opening time"
        ));
    }
    let absent = room.activity.map_or(0, |it| it.absent);
    if absent > 0 && room.called > 0 {
        warnings.push(format!(
            "absent numbers ({absent}) can return ahead of later visitors; if they are from an earlier sale, \
             delete the room and create it with --opens-at"
        ));
    }
    if *sessions > 0 {
        let effect = match opens_at_unix_ms > ticketing_node::runtime::unix_ms() {
            true => "their visitors lose their passes at the opening, even if you move it",
            false => "they continue, since the opening has passed",
        };
        warnings.push(format!(
            "sessions are running ({sessions}), and {effect}; to end them now, run \
             `ticketing room end-sessions {name}`"
        ));
    }
    warnings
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
