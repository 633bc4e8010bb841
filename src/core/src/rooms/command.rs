//! The commands that change a room's record. `docs/reference/log-format.md` has their layout.

use core::net::IpAddr;
use std::ops::Range;

use bytes::{Buf as _, BufMut as _, TryGetError};
use ipnet::IpNet;
use ticketing_protocol::extension::{HealthCheck, HealthFailure, SigningKey, is_valid_room_name};
use ticketing_raftlog::limits::MAX_PAYLOAD_BYTES;

use super::limits::{
    EXEMPT_NETWORKS_MAX, LIST_NUMBERS_MAX, LIST_RANGES_MAX, NUMBERS_MAX, PAGE_NUMBERS,
};
use super::ranges::Ranges;
use super::settings::Settings;

/// The first byte of every room command, which distinguishes it from the lock table's commands.
const TAG: u8 = 7;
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
    /// The numbers whose sessions start, in ascending order.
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

type Decoded<T> = Result<T, InvalidRoomCommand>;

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
            [TAG, len, rest @ ..] => rest.get(..usize::from(*len)),
            _ => None,
        }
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
        out.put_slice(&[TAG, self.name.len() as u8]);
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
        let clock_ms = get_count(input)?;
        let operation = match input.try_get_u8()? {
            1 => {
                let (id, mut key) = (input.try_get_u64_le()?, SigningKey([0; 32]));
                input.try_copy_to_slice(&mut key.0)?;
                RoomOperation::Create(Box::new(Header {
                    id,
                    key,
                    settings: get_settings(input)?,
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
                settings: get_bool(input)?.then(|| get_settings(input)).transpose()?,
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
        Ok(Self {
            name: name.to_owned(),
            clock_ms,
            operation,
        })
    }
}

fn put_settings(settings: &Settings, out: &mut Vec<u8>) {
    assert_eq!(settings.check(), Ok(()));
    out.put_u32_le(settings.rate_per_min);
    out.put_u32_le(settings.session_s);
    out.put_u64_le(settings.opens_at_unix_ms);
    out.put_slice(
        &[
            settings.is_scheduled,
            settings.is_paused,
            settings.is_closed,
        ]
        .map(u8::from),
    );
    out.put_u32_le(settings.network_share_per_mille);
    out.put_u32_le(settings.pass_limit_per_min);
    put_list(&settings.exempt_networks, out, |network, out| {
        out.put_slice(&[network.addr().is_ipv6().into(), network.prefix_len()]);
        match network.addr() {
            IpAddr::V4(it) => out.put_slice(&it.octets()),
            IpAddr::V6(it) => out.put_slice(&it.octets()),
        }
    });
    let check = &settings.health_check;
    out.put_u8(HealthFailure::encode(settings.suspension));
    out.put_u32_le(check.timeout_ms);
    for text in [
        &check.url,
        &check.expect,
        &settings.cookie_domain,
        &settings.title,
        &settings.message,
    ] {
        put_list(text.as_bytes(), out, |&byte, out| out.put_u8(byte));
    }
}

fn put_range(range: &Range<u64>, out: &mut Vec<u8>) {
    out.put_u64_le(range.start);
    out.put_u16_le((range.end - range.start) as u16);
}

fn put_list<T>(items: &[T], out: &mut Vec<u8>, put: impl Fn(&T, &mut Vec<u8>)) {
    out.put_u16_le(items.len() as u16);
    items.iter().for_each(|it| put(it, out));
}

fn get_settings(input: &mut &[u8]) -> Decoded<Settings> {
    let settings = Settings {
        rate_per_min: input.try_get_u32_le()?,
        session_s: input.try_get_u32_le()?,
        opens_at_unix_ms: input.try_get_u64_le()?,
        is_scheduled: get_bool(input)?,
        is_paused: get_bool(input)?,
        is_closed: get_bool(input)?,
        network_share_per_mille: input.try_get_u32_le()?,
        pass_limit_per_min: input.try_get_u32_le()?,
        exempt_networks: get_list(input, get_network)?,
        suspension: HealthFailure::decode(input.try_get_u8()?)
            .map_err(|_| InvalidRoomCommand("suspension"))?,
        health_check: HealthCheck {
            timeout_ms: input.try_get_u32_le()?,
            url: get_text(input)?,
            expect: get_text(input)?,
        },
        cookie_domain: get_text(input)?,
        title: get_text(input)?,
        message: get_text(input)?,
    };
    require(settings.check().is_ok(), "setting").map(|()| settings)
}

fn get_network(input: &mut &[u8]) -> Decoded<IpNet> {
    let (is_ipv6, prefix_len) = (get_bool(input)?, input.try_get_u8()?);
    let address = match is_ipv6 {
        true => IpAddr::V6(input.try_get_u128()?.into()),
        false => IpAddr::V4(input.try_get_u32()?.into()),
    };
    IpNet::new(address, prefix_len).map_err(|_| InvalidRoomCommand("network"))
}

fn get_text(input: &mut &[u8]) -> Decoded<String> {
    String::from_utf8(get_list(input, |it| Ok(it.try_get_u8()?))?)
        .map_err(|_| InvalidRoomCommand("text"))
}

fn get_runs(input: &mut &[u8]) -> Decoded<Vec<(Range<u64>, u32)>> {
    let runs = get_list(input, |it| Ok((get_range(it)?, it.try_get_u32_le()?)))?;
    let numbers: u64 = runs.iter().map(|it| it.0.end - it.0.start).sum();
    require(numbers <= PAGE_NUMBERS, "page").map(|()| runs)
}

fn get_ranges(input: &mut &[u8]) -> Decoded<Ranges> {
    Ranges::new(get_list(input, get_range)?).ok_or(InvalidRoomCommand("count"))
}

fn get_range(input: &mut &[u8]) -> Decoded<Range<u64>> {
    let (start, len) = (get_count(input)?, input.try_get_u16_le()?);
    require(start > 0 && len > 0, "number").map(|()| start..start + u64::from(len))
}

fn get_list<T>(input: &mut &[u8], get: impl Fn(&mut &[u8]) -> Decoded<T>) -> Decoded<Vec<T>> {
    (0..input.try_get_u16_le()?).map(|_| get(input)).collect()
}

/// Reads a count, and refuses an impossibly large one, so that later arithmetic cannot overflow.
fn get_count(input: &mut &[u8]) -> Decoded<u64> {
    let count = input.try_get_u64_le()?;
    require(count < 1 << 52, "count").map(|()| count)
}

fn get_length(input: &mut &[u8]) -> Decoded<u32> {
    let length = input.try_get_u32_le()?;
    require(u64::from(length) <= NUMBERS_MAX, "count").map(|()| length)
}

fn get_bool(input: &mut &[u8]) -> Decoded<bool> {
    let byte = input.try_get_u8()?;
    require(byte <= 1, "flag").map(|()| byte == 1)
}

fn require(holds: bool, part: &'static str) -> Decoded<()> {
    holds.then_some(()).ok_or(InvalidRoomCommand(part))
}
