//! Encodes and decodes the fields of room commands.

use core::net::IpAddr;
use std::ops::Range;

use bytes::{Buf as _, BufMut as _};
use ipnet::IpNet;
use ticketing_protocol::extension::{DrawSeed, HealthCheck, HealthFailure};
use ticketing_raftlog::CommandFormat;

use super::command::InvalidRoomCommand;
use super::draw::DrawSetting;
use super::limits::{NUMBERS_MAX, PAGE_NUMBERS};
use super::ranges::Ranges;
use super::settings::{Closer, Settings};

pub(super) type Decoded<T> = Result<T, InvalidRoomCommand>;

pub(super) fn put_settings(settings: &Settings, out: &mut Vec<u8>) {
    assert_eq!(settings.check(), Ok(()));
    out.put_u32_le(settings.rate_per_min);
    out.put_u32_le(settings.session_s);
    out.put_u64_le(settings.opens_at_unix_ms);
    out.put_slice(
        &[
            settings.is_scheduled,
            settings.is_paused,
            settings.closed_by.is_some(),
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
    if settings.format() == CommandFormat::V2 {
        out.put_u8((settings.closed_by == Some(Closer::Operator)).into());
        put_draw(settings.draw.as_ref(), out);
    }
}

fn put_draw(draw: Option<&DrawSetting>, out: &mut Vec<u8>) {
    out.put_u8(draw.is_some().into());
    if let Some(draw) = draw {
        out.put_slice(&draw.seed.0);
        out.put_u64_le(draw.first);
        out.put_u8(draw.count.is_some().into());
        if let Some(count) = draw.count {
            out.put_u64_le(count);
        }
    }
}

pub(super) fn put_range(range: &Range<u64>, out: &mut Vec<u8>) {
    out.put_u64_le(range.start);
    out.put_u16_le((range.end - range.start) as u16);
}

pub(super) fn put_list<T>(items: &[T], out: &mut Vec<u8>, put: impl Fn(&T, &mut Vec<u8>)) {
    out.put_u16_le(items.len() as u16);
    items.iter().for_each(|it| put(it, out));
}

pub(super) fn get_settings(input: &mut &[u8], format: CommandFormat) -> Decoded<Settings> {
    let mut settings = Settings {
        rate_per_min: input.try_get_u32_le()?,
        session_s: input.try_get_u32_le()?,
        opens_at_unix_ms: input.try_get_u64_le()?,
        is_scheduled: get_bool(input)?,
        is_paused: get_bool(input)?,
        closed_by: get_bool(input)?.then_some(Closer::Shop),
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
        draw: None,
    };
    let is_closed_by_operator = match format {
        CommandFormat::V1 => settings.is_paused && settings.closed_by.is_some(),
        CommandFormat::V2 => get_bool(input)?,
    };
    if is_closed_by_operator {
        require(settings.closed_by.is_some(), "flag")?;
        settings.closed_by = Some(Closer::Operator);
    }
    if format == CommandFormat::V2 && get_bool(input)? {
        settings.draw = Some(get_draw(input)?);
    }
    require(settings.check().is_ok(), "setting").map(|()| settings)
}

fn get_draw(input: &mut &[u8]) -> Decoded<DrawSetting> {
    let mut seed = DrawSeed([0; 32]);
    input.try_copy_to_slice(&mut seed.0)?;
    let draw = DrawSetting {
        seed,
        first: get_count(input)?,
        count: get_bool(input)?.then(|| get_count(input)).transpose()?,
    };
    require(draw.first > 0, "number").map(|()| draw)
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

pub(super) fn get_runs(input: &mut &[u8]) -> Decoded<Vec<(Range<u64>, u32)>> {
    let runs = get_list(input, |it| Ok((get_range(it)?, it.try_get_u32_le()?)))?;
    let numbers: u64 = runs.iter().map(|it| it.0.end - it.0.start).sum();
    require(numbers <= PAGE_NUMBERS, "page").map(|()| runs)
}

pub(super) fn get_ranges(input: &mut &[u8]) -> Decoded<Ranges> {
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
pub(super) fn get_count(input: &mut &[u8]) -> Decoded<u64> {
    let count = input.try_get_u64_le()?;
    require(count < 1 << 52, "count").map(|()| count)
}

pub(super) fn get_length(input: &mut &[u8]) -> Decoded<u32> {
    let length = input.try_get_u32_le()?;
    require(u64::from(length) <= NUMBERS_MAX, "count").map(|()| length)
}

pub(super) fn get_bool(input: &mut &[u8]) -> Decoded<bool> {
    let byte = input.try_get_u8()?;
    require(byte <= 1, "flag").map(|()| byte == 1)
}

pub(super) fn require(holds: bool, part: &'static str) -> Decoded<()> {
    holds.then_some(()).ok_or(InvalidRoomCommand(part))
}
