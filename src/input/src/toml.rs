//! Parses TOML, with errors that are safe to show. The parser's own quote the line, which may have a secret.

use serde::de::DeserializeOwned;
use ticketing_protocol::redact;

use crate::file::line_at;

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
    toml::from_str(text).map_err(|error| SyntaxError {
        line: line_at(text.as_bytes(), error.span().map_or(0, |span| span.start)),
        reason: reword(error.message()),
    })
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
