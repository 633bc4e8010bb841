//! Splits a line of the inventory into words, and reads the host and the `NAME=VALUE` options among them.

use std::net::Ipv6Addr;

use ticketing_console::redact;
use ticketing_input::file::TYPOGRAPHIC_QUOTES;

use super::Login;
use crate::{Result, bail};

/// The most `#` in the quoted values of a line. Finding the comment splits the line once for each.
const QUOTED_HASHES_MAX: usize = 16;
/// Stands in for a backslash, which `shlex` would take for an escape and drop.
const BACKSLASH: char = '\0';

/// The `NAME=VALUE` words after a line's host.
pub(super) struct Options(Vec<(String, String)>);

/// Splits as a shell does, but expands nothing. Also returns the length of the line without its comment.
pub(super) fn split(line: &str) -> Result<(Vec<String>, usize)> {
    // A comment would swallow the lines that follow.
    if line.trim().contains('\r') {
        bail!("a line ends in a bare CR; save the file with LF or CRLF");
    }
    let hashes = line.match_indices('#').map(|(offset, _)| offset);
    let mut ends = hashes.take(QUOTED_HASHES_MAX).chain([line.len()]);
    let Some((words, end)) = ends.find_map(|end| Some((unquote(&line[..end])?, end))) else {
        bail!("a quote is not closed; put a value that has an apostrophe in \"double quotes\"");
    };
    let (entry, comment) = line.split_at(end);
    let is_visible = |c: char| !is_blank(c);
    let is_in_word = |rest: &str| entry.ends_with(is_visible) && rest.starts_with(is_visible);
    if comment.strip_prefix('#').is_some_and(is_in_word) {
        bail!("a word has a #; put a space before a comment, or the value in \"quotes\"");
    } else if words.iter().any(|word| starts_with_typographic_quote(word)) {
        bail!("it has typographic quotes; use \"straight ones\"");
    } else if loses_apostrophe(entry, &words) {
        bail!("apostrophes would be taken for quotes; put the value in \"double quotes\"");
    } else if entry.contains(BACKSLASH) {
        bail!("it has a zero byte; save the file as UTF-8");
    }
    Ok((words, entry.trim_end().len()))
}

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

impl Options {
    /// `words` start with `HOST` or `USER@HOST`. `names` lists the options other than those of the login.
    pub(super) fn parse(words: &[String], names: &str) -> Result<(Login, Self)> {
        let (destination, words) = words.split_first().ok_or("missing or invalid host")?;
        let mut options = Self(Vec::new());
        let host = match destination.split_once('@') {
            Some((user, host)) => {
                options.0.push(("user".to_owned(), user.to_owned()));
                host
            }
            None => destination,
        };
        let is_known = |name| (names.split(' ').chain(["port", "user"])).any(|own| own == name);
        for word in words {
            let (name, value) = word.split_once('=').unwrap_or((word, ""));
            match value.trim() {
                _ if !is_known(name) => bail!(
                    "unknown setting: {}; the settings are user port {names}",
                    redact::value(name)
                ),
                "" => bail!("empty setting: {word}; write {name}=VALUE, without spaces"),
                value => options.0.push((name.to_owned(), value.to_owned())),
            }
        }
        let (port, user) = (options.one("port")?, options.one("user")?);
        let login = Login::new(
            ssh_host(host)?,
            port.unwrap_or("22"),
            user.unwrap_or("root"),
        )?;
        Ok((login, options))
    }

    pub(super) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        let named = self.0.iter().filter(move |(own, _)| own == name);
        named.map(|(_, value)| value.as_str())
    }

    pub(super) fn one(&self, name: &str) -> Result<Option<&str>> {
        match self.all(name).count() {
            0 | 1 => Ok(self.all(name).next()),
            _ => bail!("{name}= is given twice"),
        }
    }

    /// The options, without quotes.
    pub(super) fn words(&self) -> Vec<String> {
        let word = |(name, value): &(String, String)| format!("{name}={value}");
        self.0.iter().map(word).collect()
    }
}

/// The host as ssh takes it: an IPv6 address without brackets, or any other name without a port.
fn ssh_host(text: &str) -> Result<&str> {
    let bare = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let host = bare.unwrap_or(text);
    if host.contains(':') && host.parse::<Ipv6Addr>().is_err() {
        bail!("the host has a port or a scheme; write HOST port=22 for ssh, or client=HOST:5225");
    }
    Ok(host)
}
