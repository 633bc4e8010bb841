//! Rates such as `600/min`.

use std::ops::RangeInclusive;

use super::number::unambiguous;

/// Parses a rate. The unit is required, because mistaking /min for /s would be wrong by a factor of 60.
///
/// # Errors
/// The text is malformed or ambiguous, or is not a whole number per minute in `range`.
pub fn rate_per_min(text: &str, range: &RangeInclusive<u32>) -> Result<u32, String> {
    let (start, end) = (range.start().max(&1), range.end());
    unambiguous(text, |plain| {
        let Some(rate) = parse(&plain.to_ascii_lowercase()) else {
            return Err(format!(
                "must be {start}/min to {end}/min; write it like 600/min, 10/s or 36000/h"
            ));
        };
        let whole = rate.round() as u32;
        if range.contains(&whole) && (rate - f64::from(whole)).abs() < 1e-6 {
            return Ok(whole);
        }
        Err(format!(
            "must be {start}/min to {end}/min, and a whole number per minute"
        ))
    })
}

fn parse(text: &str) -> Option<f64> {
    let (count, unit) = text.split_once('/').or(text.split_once(" per "))?;
    let count: f64 = count.trim().parse().ok()?;
    match unit.trim() {
        "s" | "sec" | "secs" | "second" | "seconds" => Some(count * 60.0),
        "m" | "min" | "mins" | "minute" | "minutes" => Some(count),
        "h" | "hr" | "hour" | "hours" => Some(count / 60.0),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: RangeInclusive<u32> = 1..=600_000;

    #[test]
    fn ordinary_spellings_agree() {
        for text in [
            "600/min",
            " 600 / min\r",
            "600/minute",
            "600 per Minute",
            "10/second",
            "10/S",
            "10,0/s",
            "36 000/hour",
        ] {
            assert_eq!(rate_per_min(text, &RANGE), Ok(600), "{text}");
        }
        assert_eq!(rate_per_min("0.5/s", &RANGE), Ok(30));
    }

    #[test]
    fn a_possible_thousands_separator_is_refused() {
        for (text, advice) in [
            ("1.000/min", "1000/min or 1/min"),
            ("60.000/h", "60000/h or 60/h"),
            ("1,200/min", "1200/min"),
            ("1.500/s", "1500/s or 1.5/s"),
        ] {
            let error = rate_per_min(text, &RANGE).unwrap_err();
            assert!(
                error.contains("thousands") && error.ends_with(advice),
                "{error}"
            );
        }
    }

    #[test]
    fn printed_rates_parse_back_and_no_text_panics() {
        let pieces = [
            "0", "1", "600", "000", ".", ",", " ", "’", "/", "min", "s", "h", "-", "e9", "inf",
            "nan",
        ];
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let rate = random.u32(RANGE);
            assert_eq!(rate_per_min(&format!("{rate}/min"), &RANGE), Ok(rate));
            let chosen = (0..random.u8(..7)).map(|_| pieces[random.usize(..pieces.len())]);
            let text = String::from_iter(chosen);
            match rate_per_min(&text, &RANGE) {
                Ok(rate) => assert!(RANGE.contains(&rate), "{text}"),
                Err(error) => {
                    let advice = error
                        .split_once("separator; write ")
                        .and_then(|(_, advice)| advice.split(", because").next());
                    for spelling in advice.into_iter().flat_map(|advice| advice.split(" or ")) {
                        assert!(rate_per_min(spelling, &RANGE).is_ok(), "{text}: {error}");
                    }
                }
            }
        }
    }
}
