//! The commands that change a room's record. `docs/reference/log-format.md` has their layout.

use std::ops::Range;

use bytes::{Buf as _, BufMut as _, TryGetError};
use ticketing_protocol::extension::{SigningKey, is_valid_room_name};
use ticketing_raftlog::limits::MAX_PAYLOAD_BYTES;

use super::limits::{CALL_RANGES_MAX, NUMBERS_MAX, PAGE_NUMBERS, SWEEP_PAGES};
use super::settings::Settings;

/// The first byte of a payload. Those of the lock table's commands differ.
const TAG: u8 = 7;
/// Bounds all but a command's lists.
const FIXED_BYTES_MAX: usize = 1_024;
const _: () =
    assert!(FIXED_BYTES_MAX + 12 * CALL_RANGES_MAX + 8 * SWEEP_PAGES <= MAX_PAYLOAD_BYTES);
const _: () = assert!(FIXED_BYTES_MAX + 6 * PAGE_NUMBERS <= MAX_PAYLOAD_BYTES);

/// The payload of a log entry, or a record of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoomCommand {
    pub name: String,
    /// The room clock when the command was proposed.
    pub clock_ms: u64,
    pub operation: RoomOperation,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoomOperation {
    Create(Header),
    Update(Update),
    Delete,
    /// Only in a snapshot, after its room's `Create`.
    Page {
        /// Page 0 starts with number 1.
        index: u64,
        /// The end of each number's session on the room clock, or 0 if it is not called.
        ends_s: Box<[u32; PAGE_NUMBERS]>,
    },
}

/// All of a record but its pages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    pub id: u64,
    pub key: SigningKey,
    pub settings: Settings,
    /// The count of issued numbers, and so the highest one.
    pub issued: u64,
    /// The count of called numbers.
    pub called: u64,
    pub highest_called: u64,
}

/// The fields take effect in order. An empty update only advances the room clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Update {
    pub settings: Option<Settings>,
    /// How many further numbers are issued.
    pub joins: u32,
    /// The numbers whose sessions start.
    pub calls: Vec<Range<u64>>,
    /// The indexes of pages whose numbers have all expired.
    pub retired: Vec<u64>,
}

/// Names the part of a payload that is not canonical.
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
        }
    }
}

impl Update {
    /// The called numbers, in ascending order.
    pub fn called(&self) -> impl Iterator<Item = u64> {
        self.calls.iter().cloned().flatten()
    }
}

impl RoomCommand {
    /// The name that selects the payload's shard. `None` unless it is a room's command.
    #[inline]
    pub fn name_in(payload: &[u8]) -> Option<&[u8]> {
        match payload {
            [TAG, len, rest @ ..] => rest.get(..usize::from(*len)),
            _ => None,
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
                for count in [header.issued, header.called, header.highest_called] {
                    out.put_u64_le(count);
                }
            }
            RoomOperation::Update(update) => {
                out.put_slice(&[2, update.settings.is_some().into()]);
                if let Some(settings) = &update.settings {
                    put_settings(settings, out);
                }
                out.put_u32_le(update.joins);
                out.put_u16_le(update.calls.len() as u16);
                for range in &update.calls {
                    out.put_u64_le(range.start);
                    out.put_u32_le((range.end - range.start) as u32);
                }
                out.put_u16_le(update.retired.len() as u16);
                update.retired.iter().for_each(|&it| out.put_u64_le(it));
            }
            RoomOperation::Delete => out.put_u8(3),
            RoomOperation::Page { index, ends_s } => {
                out.put_u8(4);
                out.put_u64_le(*index);
                for run in ends_s.chunk_by(|a, b| a == b) {
                    out.put_u16_le(run.len() as u16);
                    out.put_u32_le(run[0]);
                }
            }
        }
    }

    /// Never panics.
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
                RoomOperation::Create(Header {
                    id,
                    key,
                    settings: get_settings(input)?,
                    issued: get_count(input)?,
                    called: get_count(input)?,
                    highest_called: get_count(input)?,
                })
            }
            2 => RoomOperation::Update(Update {
                settings: get_bool(input)?.then(|| get_settings(input)).transpose()?,
                joins: get_length(input)?,
                calls: get_list(input, |input| {
                    let start = get_count(input)?;
                    require(start > 0, "number")?;
                    Ok(start..start + u64::from(get_length(input)?))
                })?,
                retired: get_list(input, get_count)?,
            }),
            3 => RoomOperation::Delete,
            4 => RoomOperation::Page {
                index: get_count(input)?,
                ends_s: get_runs(input)?,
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
    out.put_slice(&[settings.is_paused.into(), settings.is_closed.into()]);
    out.put_u16_le(settings.message.len() as u16);
    out.put_slice(settings.message.as_bytes());
}

fn get_settings(input: &mut &[u8]) -> Decoded<Settings> {
    let settings = Settings {
        rate_per_min: input.try_get_u32_le()?,
        session_s: input.try_get_u32_le()?,
        opens_at_unix_ms: input.try_get_u64_le()?,
        is_paused: get_bool(input)?,
        is_closed: get_bool(input)?,
        message: String::from_utf8(get_list(input, |it| Ok(it.try_get_u8()?))?)
            .map_err(|_| InvalidRoomCommand("message"))?,
    };
    require(settings.check().is_ok(), "setting").map(|()| settings)
}

fn get_runs(input: &mut &[u8]) -> Decoded<Box<[u32; PAGE_NUMBERS]>> {
    let mut ends_s = Vec::with_capacity(PAGE_NUMBERS);
    while ends_s.len() < PAGE_NUMBERS {
        let (len, end_s) = (input.try_get_u16_le()?, input.try_get_u32_le()?);
        require(len > 0 && ends_s.last() != Some(&end_s), "page")?;
        ends_s.extend(std::iter::repeat_n(end_s, len.into()));
    }
    ends_s.try_into().map_err(|_| InvalidRoomCommand("page"))
}

fn get_list<T>(input: &mut &[u8], get: impl Fn(&mut &[u8]) -> Decoded<T>) -> Decoded<Vec<T>> {
    (0..input.try_get_u16_le()?).map(|_| get(input)).collect()
}

/// A value that no room can reach is refused, so that arithmetic on it cannot overflow.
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
