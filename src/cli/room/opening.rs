//! Parses `--opens-at`.

use std::time::Duration;

use time::{OffsetDateTime, format_description};

/// An opening time more than this far in the past is refused, because its date or time zone is probably wrong.
const OPENING_AGE_MAX: Duration = Duration::from_secs(60);

/// RFC 3339, and the forms of ISO 8601 and of `date` that omit the seconds or part of the offset.
const FORMAT: &str = "[year]-[month]-[day][first [T] [ ]][hour padding:none]:[minute]\
    [optional [:[second][optional [[first [.] [,]][subsecond]]]]]\
    [optional [ ]][offset_hour sign:mandatory][optional [[optional [:]][offset_minute]]]";

/// Returns 0 for `now`.
pub(super) fn opening_unix_ms(text: &str) -> Result<u64, &'static str> {
    let text = text.trim().to_ascii_uppercase();
    if text == "NOW" {
        return Ok(0);
    }
    let text = match text.strip_suffix('Z').or(text.strip_suffix("UTC")) {
        Some(local) => format!("{local}+00"),
        None => text,
    };
    let format = format_description::parse_owned::<2>(FORMAT).expect("a valid format");
    let time = OffsetDateTime::parse(&text, &format).map_err(|_| {
        "write a date that exists, with the year first, and a time zone: like 2030-03-01T10:00+01:00 or \
         2030-03-01T09:00:00Z"
    })?;
    if time.offset().whole_hours().abs() >= 24 {
        return Err("a time zone's offset is under 24 hours; write it like +01:00");
    }
    let unix_ms = u64::try_from(time.unix_timestamp_nanos() / 1_000_000).unwrap_or(0);
    match unix_ms + (OPENING_AGE_MAX.as_millis() as u64) < ticketing_node::runtime::unix_ms() {
        true => Err("that time is in the past; check the date and the time zone, or write `now`"),
        false => Ok(unix_ms),
    }
}

#[test]
fn every_spelling_needs_a_zone() {
    const UNIX_MS: u64 = 7_263_248_400_000;
    for text in [
        "2200-03-01T10:00:00+01:00",
        "2200-03-01T10:00+01:00",
        "2200-03-01T10:00+0100",
        "2200-03-01T10:00:00+01",
        "2200-03-01T10:00:00,000000000+01:00",
        "2200-03-01 10:00:00 +0100",
        "2200-03-01T08:30-00:30",
        "2200-03-01T14:45+0545",
        "2200-03-01 9:00Z",
        "2200-03-01t09:00:00.000z",
        " 2200-03-01 09:00 UTC\r",
    ] {
        assert_eq!(opening_unix_ms(text), Ok(UNIX_MS), "{text}");
    }
    for text in [
        "2200-03-01T10:00",
        "2200-03-01",
        "2200-03-01T10:00+25:00",
        "2200-03-01T10:00Z01",
        "2200-03-01 10:00 CST",
        "2200-03-01 10:00 UTC+1",
        "01.03.2200 10:00+01:00",
        "2200-02-30T10:00Z",
    ] {
        assert!(opening_unix_ms(text).is_err(), "{text}");
    }
}
