//! Numbers with the decimal marks and thousands separators of any country.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

use clap::builder::TypedValueParser;

const DECIMAL_MARKS: [char; 2] = ['.', ','];
/// The separators that never mark decimals.
pub(super) const GROUP_MARKS: [char; 6] = [' ', '\u{a0}', '\u{202f}', '_', '\'', '’'];

/// The meaning of the mark in a number like `1.500` or `1,500`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    Decimals,
    Thousands,
    /// Replaces the number with the smallest one that has such a separator.
    OneThousand,
}

/// Parses a number in `range`.
pub fn number<T>(range: RangeInclusive<T>) -> impl TypedValueParser<Value = T>
where
    T: FromStr + PartialOrd + Display + Clone + Send + Sync + 'static,
{
    move |text: &str| {
        unambiguous(text, |plain| {
            let number = plain.parse().ok().filter(|it| range.contains(it));
            number.ok_or_else(|| format!("must be {} to {}", range.start(), range.end()))
        })
    }
}

/// Calls `parse` with `text` in plain spelling: trimmed, with decimal points, and without thousands separators.
///
/// # Errors
/// That of `parse`, or `text` has a number like `1,500` or `1.500`. The latter is 1.5 where no value reaches a
/// thousand, unless it ends in `.000`: people rarely write a whole number like that.
pub fn unambiguous<T>(text: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<T, String> {
    let text = text.trim();
    let decimals = respell(text, Reading::Decimals)?;
    let thousands = respell(text, Reading::Thousands)?;
    if decimals == thousands {
        return parse(&decimals);
    }
    let refusal = match (parse(&thousands), parse(&decimals)) {
        (Err(error), Err(_)) => return Err(error),
        (Ok(_), Ok(_)) => format!("write {thousands} or {decimals}"),
        (Ok(_), Err(_)) => format!("write {thousands}"),
        (Err(error), Ok(value)) => {
            let takes_thousands = parse(&respell(text, Reading::OneThousand)?).is_ok();
            if !takes_thousands && !text.contains(',') && !text.contains(".000") {
                return Ok(value);
            }
            format!("write {decimals}, because {thousands} is invalid: {error}")
        }
    };
    Err(format!(
        "the point or comma could be a thousands separator; {refusal}"
    ))
}

/// Respells each number in `text`, and keeps the rest.
fn respell(text: &str, reading: Reading) -> Result<String, String> {
    let is_digit = |c: char| c.is_ascii_digit();
    let is_mark = |c: char| DECIMAL_MARKS.contains(&c) || GROUP_MARKS.contains(&c);
    let (mut plain, mut rest) = (String::new(), text);
    while let Some(start) = rest.find(is_digit) {
        let (before, run) = rest.split_at(start);
        let length = run.find(|c| !is_digit(c) && !is_mark(c));
        let number = run[..length.unwrap_or(run.len())].trim_end_matches(is_mark);
        plain += before;
        plain += &respell_number(number, reading)
            .ok_or("a separator is misplaced; write a number like 1500 or 1.5")?;
        rest = &run[number.len()..];
    }
    Ok(plain + rest)
}

/// `number` has only digits and marks, and starts and ends with a digit.
fn respell_number(number: &str, reading: Reading) -> Option<String> {
    let Some(mark) = number.chars().find(|c| !c.is_ascii_digit()) else {
        return Some(number.to_owned());
    };
    let groups = Vec::from_iter(number.split(mark));
    if !groups.concat().bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let is_grouped = groups[0].len() <= 3
        && !number.starts_with('0')
        && groups[1..].iter().all(|group| group.len() == 3);
    let may_have_decimals = groups.len() == 2 && DECIMAL_MARKS.contains(&mark);
    match (is_grouped, may_have_decimals) {
        (false, false) => None,
        (false, true) => Some(groups.join(".")),
        // Without its final zeros, the number is no longer ambiguous.
        (true, true) if reading == Reading::Decimals => {
            let spelled = groups.join(".");
            Some(match spelled.trim_end_matches('0') {
                short if short == spelled => spelled + "0",
                short => short.trim_end_matches('.').to_owned(),
            })
        }
        (true, true) if reading == Reading::OneThousand => Some("1000".to_owned()),
        (true, _) => Some(groups.concat()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, max: f64) -> Result<f64, String> {
        unambiguous(text, |plain| {
            let number = plain.parse().ok().filter(|number| *number <= max);
            number.ok_or("out of range".to_owned())
        })
    }

    #[test]
    fn a_number_with_one_meaning_has_it() {
        for (text, value) in [
            (" 1500\r", 1_500.0),
            ("1 500", 1_500.0),
            ("1_500", 1_500.0),
            ("1'500", 1_500.0),
            ("1,500,000", 1_500_000.0),
            ("1.500.000", 1_500_000.0),
            ("1,5", 1.5),
            ("0.500", 0.5),
            ("0,125", 0.125),
            ("1500.250", 1_500.25),
        ] {
            assert_eq!(parse(text, 2e6), Ok(value), "{text}");
        }
        assert_eq!(parse("1.125", 5.0), Ok(1.125));
    }

    #[test]
    fn any_other_number_gets_the_spellings_that_work() {
        for (text, max, advice) in [
            ("1.500", 2e6, "write 1500 or 1.5"),
            ("10,000", 2e6, "write 10000 or 10"),
            ("1.125", 2e6, "write 1125 or 1.1250"),
            (
                "1.000",
                5.0,
                "write 1, because 1000 is invalid: out of range",
            ),
            (
                "1,500",
                5.0,
                "write 1.5, because 1500 is invalid: out of range",
            ),
            (
                "10.500",
                1e4,
                "write 10.5, because 10500 is invalid: out of range",
            ),
            ("1 5", 2e6, "like 1500 or 1.5"),
            ("1,500.5", 2e6, "like 1500 or 1.5"),
        ] {
            let error = parse(text, max).unwrap_err();
            assert!(error.ends_with(advice), "{text}: {error}");
        }
    }
}
