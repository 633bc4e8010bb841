//! The commands that change a room's record. `docs/reference/log-format.md` has their layout.

use std::ops::Range;

use bytes::{Buf as _, BufMut as _, TryGetError};
use ticketing_protocol::extension::{SigningKey, is_valid_room_name};
use ticketing_raftlog::CommandFormat;
use ticketing_raftlog::limits::MAX_PAYLOAD_BYTES;

use super::fields::{
    Decoded, get_bool, get_count, get_length, get_ranges, get_runs, get_settings, put_list,
    put_range, put_settings, require,
};
use super::limits::{EXEMPT_NETWORKS_MAX, LIST_NUMBERS_MAX, LIST_RANGES_MAX, PAGE_NUMBERS};
use super::ranges::Ranges;
use super::settings::Settings;

/// The first byte of a room command in each [`CommandFormat`]. It distinguishes the command from the lock table's.
const TAG_V1: u8 = 7;
const TAG_V2: u8 = 8;
/// An upper bound on the size of a command without its lists.
const FIXED_BYTES_MAX: usize = 2_048;
const _: () = assert!(
    FIXED_BYTES_MAX + 18 * EXEMPT_NETWORKS_MAX + 5 * 10 * LIST_RANGES_MAX <= MAX_PAYLOAD_BYTES
);
const _: () = assert!(FIXED_BYTES_MAX + 14 * PAGE_NUMBERS as usize <= MAX_PAYLOAD_BYTES);
const _: () = assert!(LIST_NUMBERS_MAX <= u16::MAX as u64);

/// One change to a room, as stored in the log or in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoomCommand {
    pub name: String,
    /// The room clock when the command was proposed.
    pub clock_ms: u64,
    pub operation: RoomOperation,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoomOperation {
    Create(Box<Header>),
    Update(Box<Update>),
    Delete,
    /// Restores one page of numbers. It occurs only in a snapshot, after its room's `Create`.
    Page {
        state: NumberState,
        /// Runs of consecutive numbers that have the same stored time, which [`NumberState`] explains.
        runs: Vec<(Range<u64>, u32)>,
    },
}

/// The state of a number. The record also stores a time for each number, in seconds on the room clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NumberState {
    /// The visitor is waiting. This state needs no time, so the record stores 0.
    Present,
    /// The visitor has stopped polling. The stored time is when the number became absent.
    Absent,
    /// Like `Absent`, but the visitor never polled. A full room evicts these numbers first.
    Abandoned,
    /// The stored time is the end of the number's session.
    Called,
}

/// A room's replicated state, apart from the states of its numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    pub id: u64,
    pub key: SigningKey,
    pub settings: Settings,
    /// How many numbers were issued. They start at 1, so this is also the highest number.
    pub issued: u64,
    /// The count of called numbers.
    pub called: u64,
    pub highest_called: u64,
    /// Raised by a scheduled opening and by `room end-sessions`. Passes of earlier generations are void.
    pub generation: u32,
    /// The lowest generation that is valid for an invited visitor's pass. `room end-sessions` raises this
    /// value, but the opening does not.
    pub invited_generation: u32,
    /// The serial numbers of the invitations that are not void.
    pub invitations: Range<u64>,
    /// When the last session of this generation ends, without renewals. It is 0 before the generation's first
    /// call. Reducing the session length can raise it, to cover the passes that were renewed before.
    pub last_session_end_s: u32,
    /// Keeps the existing cookies valid when the cookie domain is removed; see
    /// [`ticketing_protocol::extension::RoomInfo::former_domain_until_s`].
    pub former_domain_until_s: u32,
}

/// A batch of changes to a room, which are applied in the order of the fields. An empty update only advances
/// the room clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Update {
    pub settings: Option<Settings>,
    /// Retires all called numbers, and starts the next generation of passes.
    pub ends_sessions: Option<Voids>,
    /// How many further invitations are issued.
    pub invitations: u32,
    /// The numbers to remove, because they have expired or are evicted.
    pub retired: Ranges,
    /// The numbers that become [`NumberState::Present`] again.
    pub returned: Ranges,
    /// The numbers that become [`NumberState::Absent`].
    pub absent: Ranges,
    /// The numbers that become [`NumberState::Abandoned`].
    pub abandoned: Ranges,
    /// How many further numbers are issued.
    pub joins: u32,
    /// The numbers whose sessions start, in the order of their places.
    pub calls: Ranges,
}

/// The passes and links that a room voids when it ends its sessions. Each variant includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Voids {
    /// The passes of visitors who came through the queue. A scheduled opening voids these.
    CalledPasses = 1,
    /// Also the passes of invited visitors, who can open their link again for a new pass.
    AllPasses,
    /// Also the invitations' links.
    Invitations,
}

/// A payload cannot be decoded. The text names the invalid part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("room command has an invalid {0}")]
pub struct InvalidRoomCommand(pub(super) &'static str);

impl From<TryGetError> for InvalidRoomCommand {
    fn from(_: TryGetError) -> Self {
        Self("length")
    }
}

impl Header {
    /// A room without numbers. `id` and `key` must be random.
    pub fn new(id: u64, key: SigningKey, settings: Settings) -> Self {
        Self {
            id,
            key,
            settings,
            issued: 0,
            called: 0,
            highest_called: 0,
            generation: 0,
            invited_generation: 0,
            invitations: 1..1,
            last_session_end_s: 0,
            former_domain_until_s: 0,
        }
    }
}

impl NumberState {
    /// In the order of the declaration.
    pub const ALL: [Self; 4] = [Self::Present, Self::Absent, Self::Abandoned, Self::Called];
    pub const UNCALLED: [Self; 3] = [Self::Present, Self::Absent, Self::Abandoned];
}

impl Update {
    /// Each list of numbers with its name, in the order of the declaration.
    pub fn lists(&self) -> [(&'static str, &Ranges); 5] {
        [
            ("retired", &self.retired),
            ("returned", &self.returned),
            ("absent", &self.absent),
            ("abandoned", &self.abandoned),
            ("calls", &self.calls),
        ]
    }
}

impl RoomCommand {
    /// Reads only the room's name, by which a payload is routed to its shard. Returns `None` if the payload is
    /// not a room command.
    #[inline]
    pub fn name_in(payload: &[u8]) -> Option<&[u8]> {
        match payload {
            [TAG_V1 | TAG_V2, len, rest @ ..] => rest.get(..usize::from(*len)),
            _ => None,
        }
    }

    /// The format of any command, including the lock table's.
    #[inline]
    pub fn format_of(payload: &[u8]) -> CommandFormat {
        match payload {
            [TAG_V2, ..] => CommandFormat::V2,
            _ => CommandFormat::V1,
        }
    }

    /// The oldest format that can express the command, in which it is encoded.
    pub fn format(&self) -> CommandFormat {
        let settings = match &self.operation {
            RoomOperation::Create(header) => Some(&header.settings),
            RoomOperation::Update(update) => update.settings.as_ref(),
            RoomOperation::Delete | RoomOperation::Page { .. } => None,
        };
        settings.map(Settings::format).unwrap_or_default()
    }

    /// Whether the command changes more than the room's numbers and its clock.
    pub fn is_edit(&self) -> bool {
        match &self.operation {
            RoomOperation::Update(update) => {
                update.settings.is_some()
                    || update.ends_sessions.is_some()
                    || update.invitations > 0
            }
            RoomOperation::Create(_) | RoomOperation::Delete | RoomOperation::Page { .. } => true,
        }
    }

    /// Appends the payload to `out`.
    ///
    /// # Panics
    /// If the name or a setting is invalid. An undecodable entry must never reach the log.
    pub fn encode(&self, out: &mut Vec<u8>) {
        assert!(is_valid_room_name(&self.name), "invalid room name");
        let tag = match self.format() {
            CommandFormat::V1 => TAG_V1,
            CommandFormat::V2 => TAG_V2,
        };
        out.put_slice(&[tag, self.name.len() as u8]);
        out.put_slice(self.name.as_bytes());
        out.put_u64_le(self.clock_ms);
        match &self.operation {
            RoomOperation::Create(header) => {
                out.put_u8(1);
                out.put_u64_le(header.id);
                out.put_slice(&header.key.0);
                put_settings(&header.settings, out);
                for count in [
                    header.issued,
                    header.called,
                    header.highest_called,
                    header.invitations.start,
                    header.invitations.end,
                ] {
                    out.put_u64_le(count);
                }
                out.put_u32_le(header.generation);
                out.put_u32_le(header.invited_generation);
                out.put_u32_le(header.last_session_end_s);
                out.put_u32_le(header.former_domain_until_s);
            }
            RoomOperation::Update(update) => {
                out.put_slice(&[2, update.settings.is_some().into()]);
                if let Some(settings) = &update.settings {
                    put_settings(settings, out);
                }
                out.put_u8(update.ends_sessions.map_or(0, |it| it as u8));
                out.put_u32_le(update.invitations);
                out.put_u32_le(update.joins);
                for (_, list) in update.lists() {
                    put_list(list.as_slice(), out, put_range);
                }
            }
            RoomOperation::Delete => out.put_u8(3),
            RoomOperation::Page { state, runs } => {
                out.put_slice(&[4, *state as u8]);
                put_list(runs, out, |(range, time_s), out| {
                    put_range(range, out);
                    out.put_u32_le(*time_s);
                });
            }
        }
    }

    /// Decodes a payload. No input makes it panic.
    ///
    /// # Errors
    /// The payload is not the encoding of a command.
    pub fn decode(payload: &[u8]) -> Decoded<Self> {
        let name = Self::name_in(payload).and_then(|it| str::from_utf8(it).ok());
        let name = name
            .filter(|it| is_valid_room_name(it))
            .ok_or(InvalidRoomCommand("name"))?;
        let input = &mut &payload[2 + name.len()..];
        let format = Self::format_of(payload);
        let clock_ms = get_count(input)?;
        let operation = match input.try_get_u8()? {
            1 => {
                let (id, mut key) = (input.try_get_u64_le()?, SigningKey([0; 32]));
                input.try_copy_to_slice(&mut key.0)?;
                RoomOperation::Create(Box::new(Header {
                    id,
                    key,
                    settings: get_settings(input, format)?,
                    issued: get_count(input)?,
                    called: get_count(input)?,
                    highest_called: get_count(input)?,
                    invitations: get_count(input)?..get_count(input)?,
                    generation: input.try_get_u32_le()?,
                    invited_generation: input.try_get_u32_le()?,
                    last_session_end_s: input.try_get_u32_le()?,
                    former_domain_until_s: input.try_get_u32_le()?,
                }))
            }
            2 => RoomOperation::Update(Box::new(Update {
                settings: get_bool(input)?
                    .then(|| get_settings(input, format))
                    .transpose()?,
                ends_sessions: match input.try_get_u8()? {
                    0 => None,
                    1 => Some(Voids::CalledPasses),
                    2 => Some(Voids::AllPasses),
                    3 => Some(Voids::Invitations),
                    _ => return Err(InvalidRoomCommand("flag")),
                },
                invitations: input.try_get_u32_le()?,
                joins: get_length(input)?,
                retired: get_ranges(input)?,
                returned: get_ranges(input)?,
                absent: get_ranges(input)?,
                abandoned: get_ranges(input)?,
                calls: get_ranges(input)?,
            })),
            3 => RoomOperation::Delete,
            4 => RoomOperation::Page {
                state: *NumberState::ALL
                    .get(usize::from(input.try_get_u8()?))
                    .ok_or(InvalidRoomCommand("state"))?,
                runs: get_runs(input)?,
            },
            _ => return Err(InvalidRoomCommand("kind")),
        };
        require(input.is_empty(), "length")?;
        let command = Self {
            name: name.to_owned(),
            clock_ms,
            operation,
        };
        require(command.format() == format, "format").map(|()| command)
    }
}
