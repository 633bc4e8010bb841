//! Parsers for numbers and durations. Every error gives the flag's range.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::TypedValueParser;
use ticketing_protocol::limits::{LEASE_S_MAX, LEASE_S_MIN, WAIT_S_MAX};

/// `humantime` panics on some texts that add up to 2^64 seconds. They are all longer than this.
const DURATION_BYTES_MAX: usize = 24;

/// The unit of a duration flag's range, and of a value without a unit.
#[derive(Clone, Copy, Debug)]
pub struct Unit {
    length: Duration,
    symbol: &'static str,
    name: &'static str,
}

pub const MILLISECONDS: Unit = Unit {
    length: Duration::from_millis(1),
    symbol: "ms",
    name: "milliseconds",
};
pub const SECONDS: Unit = Unit {
    length: Duration::from_secs(1),
    symbol: "s",
    name: "seconds",
};
pub const DAYS: Unit = Unit {
    length: Duration::from_hours(24),
    symbol: "d",
    name: "days",
};

/// Parses a number in `range`.
pub fn number<T>(range: RangeInclusive<T>) -> impl TypedValueParser<Value = T>
where
    T: FromStr + PartialOrd + Display + Clone + Send + Sync + 'static,
{
    move |text: &str| {
        let number = text.parse().ok().filter(|it| range.contains(it));
        number.ok_or_else(|| format!("must be {} to {}", range.start(), range.end()))
    }
}

/// Parses a duration such as `30s`, `5ms` or `1m30s`, or a number of `unit`s.
pub fn duration(range: RangeInclusive<f64>, unit: Unit) -> impl TypedValueParser<Value = Duration> {
    move |text: &str| unit.parse(text, &range)
}

/// Like [`duration`], but only for whole `unit`s, which it counts.
pub fn whole(range: RangeInclusive<u32>, unit: Unit) -> impl TypedValueParser<Value = u64> {
    let (start, end) = range.into_inner();
    move |text: &str| {
        let nanos = unit.parse(text, &(start.into()..=end.into()))?.as_nanos();
        let Unit {
            length,
            symbol,
            name,
        } = unit;
        match nanos.is_multiple_of(length.as_nanos()) {
            true => Ok((nanos / length.as_nanos()) as u64),
            false => Err(format!(
                "must be {start}{symbol} to {end}{symbol}, in whole {name}"
            )),
        }
    }
}

/// Parses `--wait`.
#[must_use]
pub fn wait() -> impl TypedValueParser<Value = Duration> {
    duration(0.0..=WAIT_S_MAX.into(), SECONDS)
}

/// Parses `--lease`, which the protocol carries in whole seconds.
#[must_use]
pub fn lease() -> impl TypedValueParser<Value = Duration> {
    whole(LEASE_S_MIN.into()..=LEASE_S_MAX.into(), SECONDS).map(Duration::from_secs)
}

impl Unit {
    /// Parses one value, as [`duration`] does.
    pub fn parse(self, text: &str, range: &RangeInclusive<f64>) -> Result<Duration, String> {
        let Self {
            length,
            symbol,
            name,
        } = self;
        let (start, end) = (*range.start(), *range.end());
        let out_of_range = format!("must be {start}{symbol} to {end}{symbol}");
        let duration = match text.parse::<f64>() {
            Ok(number) => Duration::try_from_secs_f64(number * length.as_secs_f64()).ok(),
            Err(_) if text.len() > DURATION_BYTES_MAX => None,
            Err(_) => Some(humantime::parse_duration(text).map_err(|_| {
                format!("{out_of_range}; write it like 30s or 5ms, or as a number of {name}")
            })?),
        };
        let range = length.mul_f64(start)..=length.mul_f64(end);
        duration.filter(|it| range.contains(it)).ok_or(out_of_range)
    }
}
