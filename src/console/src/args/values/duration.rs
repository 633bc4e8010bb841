//! Durations such as `30s` or `1h 30m`.

use std::ops::RangeInclusive;
use std::time::Duration;

use clap::builder::TypedValueParser;
use ticketing_protocol::limits::{LEASE_S_MAX, LEASE_S_MIN, WAIT_S_MAX};

use super::number::{GROUP_MARKS, unambiguous};

/// `humantime` panics on some texts that add up to 2^64 seconds. They exceed one of these limits.
const DURATION_BYTES_MAX: usize = 64;
const DIGITS_MAX: usize = 11;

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
        unambiguous(text, |plain| match plain.parse::<f64>() {
            Ok(count) => {
                let duration = Duration::try_from_secs_f64(count * self.length.as_secs_f64());
                self.check(duration.ok(), range)
            }
            Err(_) => {
                let bare_form = format!(", or as a number of {}", self.name);
                self.parse_units(plain, range, &bare_form)
            }
        })
    }

    /// Like [`Self::parse`], for a flag whose bare 30 could mean seconds or minutes.
    pub fn parse_with_unit(
        self,
        text: &str,
        range: &RangeInclusive<f64>,
    ) -> Result<Duration, String> {
        unambiguous(text, |plain| match plain.parse::<f64>() {
            Ok(_) => Err("write it with a unit, like 30m".to_owned()),
            Err(_) => self.parse_units(plain, range, ""),
        })
    }

    /// `other_forms` ends the advice for a malformed text.
    fn parse_units(
        self,
        text: &str,
        range: &RangeInclusive<f64>,
        other_forms: &str,
    ) -> Result<Duration, String> {
        if text
            .split(|c: char| !c.is_alphabetic())
            .any(|unit| unit == "M")
        {
            return Err(
                "M could mean minutes or months; write minutes like 10m, or days like 30d"
                    .to_owned(),
            );
        }
        let mut numbers = text.split(|c: char| !c.is_ascii_digit());
        if text.len() > DURATION_BYTES_MAX || numbers.any(|digits| digits.len() > DIGITS_MAX) {
            return self.check(None, range);
        }
        // `humantime` would ignore a tab or a wide space between two digits.
        let has_odd_space = text.contains(|c: char| c.is_whitespace() && !GROUP_MARKS.contains(&c));
        let duration = humantime::parse_duration(&text.to_ascii_lowercase()).ok();
        match duration.filter(|_| !has_odd_space) {
            Some(duration) => self.check(Some(duration), range),
            None => Err(format!(
                "{}; write it like 30s, 5ms or 1h30m{other_forms}",
                self.requirement(range)
            )),
        }
    }

    fn check(
        self,
        duration: Option<Duration>,
        range: &RangeInclusive<f64>,
    ) -> Result<Duration, String> {
        let allowed = self.length.mul_f64(*range.start())..=self.length.mul_f64(*range.end());
        let duration = duration.filter(|duration| allowed.contains(duration));
        duration.ok_or_else(|| self.requirement(range))
    }

    fn requirement(self, range: &RangeInclusive<f64>) -> String {
        let symbol = self.symbol;
        format!(
            "must be {}{symbol} to {}{symbol}",
            range.start(),
            range.end()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_S: RangeInclusive<f64> = 0.0..=366.0 * 86_400.0;

    #[test]
    fn ordinary_spellings_agree() {
        for text in [
            "5400",
            "90m",
            "90 MIN",
            "1.5H",
            "1,5 h",
            " 1h 30m\r",
            "5 400 Seconds",
            "1 hour 29 minutes 60 seconds",
        ] {
            let parsed = SECONDS.parse(text, &YEAR_S);
            assert_eq!(parsed, Ok(Duration::from_mins(90)), "{text}");
        }
        let short = SECONDS.parse("1.250s", &(0.0..=255.0));
        assert_eq!(short, Ok(Duration::from_millis(1_250)));
    }

    #[test]
    fn ambiguous_spellings_get_one_that_works() {
        for (text, advice) in [
            ("10M", "10m"),
            ("1h30M", "minutes or months"),
            ("1.800s", "1800s or 1.8s"),
            ("1 5m", "misplaced"),
            ("1\t5m", "1h30m"),
            ("1h30", "1h30m"),
            ("1:30", "1h30m"),
            ("30", "with a unit"),
        ] {
            let error = SECONDS.parse_with_unit(text, &YEAR_S).unwrap_err();
            assert!(error.contains(advice), "{text}: {error}");
            assert!(!error.contains("as a number"), "{text}: {error}");
        }
    }

    #[test]
    fn printed_durations_parse_back_and_no_text_panics() {
        let pieces = [
            "0",
            "1",
            "000",
            "99999999999",
            "18446744073709551615",
            "1000000000",
            ".",
            ",",
            " ",
            "’",
            "-",
            "ns",
            "µs",
            "s",
            "M",
            "h",
            "y",
            "e308",
            "nan",
        ];
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..10_000 {
            let duration = Duration::from_millis(random.u64(..366 * 86_400_000) >> random.u8(..30));
            let printed = humantime::format_duration(duration).to_string();
            for text in [printed.replace(' ', ""), printed] {
                assert_eq!(SECONDS.parse(&text, &YEAR_S), Ok(duration), "{text}");
            }
            let chosen = (0..random.u8(..9)).map(|_| pieces[random.usize(..pieces.len())]);
            if let Ok(duration) = SECONDS.parse(&String::from_iter(chosen), &YEAR_S) {
                assert!(YEAR_S.contains(&duration.as_secs_f64()));
            }
        }
        assert!(
            SECONDS
                .parse("18446744073709551615s1000000000ns", &YEAR_S)
                .is_err()
        );
    }
}
