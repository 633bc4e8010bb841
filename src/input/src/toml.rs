//! Parses TOML, with errors that are safe to show. The parser's own quote the line, which may have a secret.

use serde::de::DeserializeOwned;
use ticketing_protocol::redact;

use crate::file::{BYTE_ORDER_MARK, TYPOGRAPHIC_QUOTES, line_at};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct SyntaxError {
    /// From 1.
    pub line: usize,
    pub reason: String,
}

/// # Errors
/// The text is not TOML, or does not have the keys and types of `T`.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, SyntaxError> {
    // The parser would skip this one too, and those of the other libraries would not.
    if text.starts_with(BYTE_ORDER_MARK) {
        let reason = "the file has a second byte order mark; remove it".to_owned();
        return Err(SyntaxError { line: 1, reason });
    }
    toml::from_str(text).map_err(|error| {
        let line = line_at(text.as_bytes(), error.span().map_or(0, |span| span.start));
        let source = text.lines().nth(line - 1).unwrap_or_default();
        let reason = match unit_of_unparsable_number(source) {
            Some(unit) => {
                format!("the value must be a whole number of {unit}, without separators or a unit")
            }
            None => reword(error.message()) + hint(source),
        };
        SyntaxError { line, reason }
    })
}

/// For a line like `timeout_ms = 700ms`, the parser would advise quotes.
fn unit_of_unparsable_number(line: &str) -> Option<&'static str> {
    let (key, value) = line.split_once('=')?;
    let is_numeric = value.trim_start().starts_with(|c: char| c.is_ascii_digit());
    if !is_numeric || line.parse::<toml::Table>().is_ok() {
        return None;
    }
    match key.trim_end().rsplit('_').next()? {
        "ms" => Some("milliseconds"),
        "bytes" => Some("bytes"),
        _ => None,
    }
}

/// Names the characters that a copy from a web page or a document brings, and that look right.
fn hint(line: &str) -> &'static str {
    if line.contains('\u{a0}') {
        "; replace the line's no-break space with an ordinary one"
    } else if line.contains(TYPOGRAPHIC_QUOTES) {
        "; replace the line's typographic quotes with \"straight ones\""
    } else {
        ""
    }
}

/// Replaces the value and the Rust type in a type error.
fn reword(message: &str) -> String {
    let expected = match message.rsplit_once(", expected ") {
        Some((found, expected)) if found.starts_with("invalid type") => expected,
        _ => return redact::serde_message(message),
    };
    let expected = match expected {
        "i64" | "u8" => "a whole number, without quotes, separators or a unit",
        "a boolean" => "true or false, without quotes",
        "a sequence" => "a list in [brackets]",
        "a string" | "path string" => "a text in \"quotes\"",
        other if other == "a map" || other.starts_with("struct ") => "a [table]",
        other => other,
    };
    format!("the value must be {expected}")
}
