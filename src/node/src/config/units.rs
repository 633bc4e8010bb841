//! Advice for a numeric setting that was written with a unit, quotes or separators.

use bytesize::ByteSize;
use ticketing_console::args::values::{MILLISECONDS, unambiguous};
use toml::Value;

use super::sections::Setting;

/// The rest of a sentence that starts with the setting's name. `written` is not an integer.
pub(super) fn advice(setting: &Setting, written: &Value) -> String {
    let unit = match setting.name.rsplit('_').next() {
        Some("ms") => " of milliseconds",
        Some("bytes") => " of bytes",
        _ => "",
    };
    let number = written.as_str().and_then(|text| convert(setting, text));
    let remedy = match number.filter(|number| setting.range.contains(number)) {
        Some(number) => format!("write {number}"),
        None => format!(
            "write one from {} to {}",
            setting.range.start(),
            setting.range.end()
        ),
    };
    format!("must be a whole number{unit}, without quotes or a unit; {remedy}")
}

fn convert(setting: &Setting, text: &str) -> Option<i64> {
    if setting.name.ends_with("_ms") {
        let duration = MILLISECONDS.parse(text, &(0.0..=*setting.range.end() as f64));
        return duration.ok()?.as_millis().try_into().ok();
    }
    let count = unambiguous(text, |plain| match setting.name.ends_with("_bytes") {
        true => plain.parse().map(|size: ByteSize| size.as_u64()),
        false => plain.parse::<u64>().map_err(|error| error.to_string()),
    });
    count.ok()?.try_into().ok()
}
