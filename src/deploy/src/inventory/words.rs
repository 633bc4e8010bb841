//! Splits a line of the inventory into words.

use ticketing_input::file::TYPOGRAPHIC_QUOTES;

use super::EntryError;

/// The most `#` in the quoted values of a line. Finding the comment splits the line once for each.
const QUOTED_HASHES_MAX: usize = 16;
/// Stands in for a backslash, which `shlex` would take for an escape and drop.
const BACKSLASH: char = '\0';

/// A line without its comment.
pub(super) struct Entry {
    pub words: Vec<String>,
    /// How many bytes of the line the words take.
    pub length: usize,
}

/// Splits as a shell does, but expands nothing.
pub(super) fn split(line: &str) -> Result<Entry, EntryError> {
    // A comment would swallow the lines that follow.
    if line.trim().contains('\r') {
        return Err(EntryError::BareCarriageReturn);
    }
    let (words, comment_start) = split_before_comment(line).ok_or(EntryError::OpenQuote)?;
    let (text, comment) = line.split_at(comment_start);
    let is_visible = |c: char| !is_blank(c);
    let after_hash = comment.strip_prefix('#').unwrap_or_default();
    if text.ends_with(is_visible) && after_hash.starts_with(is_visible) {
        Err(EntryError::HashInWord)
    } else if words.iter().any(|word| starts_with_typographic_quote(word)) {
        Err(EntryError::TypographicQuotes)
    } else if loses_apostrophe(text, &words) {
        Err(EntryError::Apostrophes)
    } else if text.contains(BACKSLASH) {
        Err(EntryError::ZeroByte)
    } else {
        let length = text.trim_end().len();
        Ok(Entry { words, length })
    }
}

/// Returns the words before the first `#` that is outside quotes, and its offset or else the line's length.
fn split_before_comment(line: &str) -> Option<(Vec<String>, usize)> {
    let hashes = line.match_indices('#').map(|(offset, _)| offset);
    for end in hashes.take(QUOTED_HASHES_MAX).chain([line.len()]) {
        if let Some(words) = unquote(&line[..end]) {
            return Some((words, end));
        }
    }
    None
}

/// Checks both the name and the value of a `NAME=VALUE` word.
fn starts_with_typographic_quote(word: &str) -> bool {
    let mut name_and_value = word.splitn(2, '=');
    name_and_value.any(|part| part.starts_with(TYPOGRAPHIC_QUOTES))
}

/// Whether two apostrophes, as in `o'neil/d'arcy`, have become a pair of quotes.
fn loses_apostrophe(entry: &str, words: &[String]) -> bool {
    let follows_letter = |offset: usize| entry[..offset].ends_with(char::is_alphanumeric);
    let precedes_letter = |offset: usize| entry[offset + 1..].starts_with(char::is_alphanumeric);
    let offsets = entry.match_indices('\'').map(|(offset, _)| offset);
    let apostrophes = offsets.filter(|&offset| follows_letter(offset) && precedes_letter(offset));
    apostrophes.count() > words.concat().matches('\'').count()
}

/// Splits `text` into words, and removes their quotes. Returns `None` if a quote is not closed.
fn unquote(text: &str) -> Option<Vec<String>> {
    let text = text.replace(is_blank, " ");
    let words = shlex::split(&text.replace('\\', &BACKSLASH.to_string()))?;
    Some(Vec::from_iter(
        words.iter().map(|word| word.replace(BACKSLASH, "\\")),
    ))
}

/// A byte order mark is inside a file that was joined from several.
fn is_blank(c: char) -> bool {
    c.is_whitespace() || c == '\u{feff}'
}
