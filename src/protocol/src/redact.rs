//! Decides which parts of an operator's input a message may quote. The server and the client share these rules.
//!
//! A token is any text of at least [`CLIENT_TOKEN_MIN_BYTES`] bytes, and may be pasted into the wrong place. So a longer
//! text is quoted only if it has the shape of an address or a file name.

use std::path::{Path, PathBuf};

use crate::limits::CLIENT_TOKEN_MIN_BYTES;

/// Stands for a text that could be a secret.
pub const REDACTED: &str = "<redacted>";

/// Returns `text`, or [`REDACTED`] if it could be a token, a key, or a URL with a password or a query.
#[must_use]
pub fn value(text: &str) -> &str {
    if may_be_secret(text) { REDACTED } else { text }
}

/// Returns `path`, with the name of its `setting` in place of its [`secret_part`].
#[must_use]
pub fn path(path: &Path, setting: &str) -> PathBuf {
    let text = path.to_string_lossy();
    match secret_part(&text).and_then(|secret| text.strip_suffix(secret)) {
        Some(dir) => format!("{dir}<redacted {setting}>").into(),
        None => path.to_owned(),
    }
}

/// The end of `path` that does not exist, if it could be a secret that was given instead of a file name.
#[must_use]
pub fn secret_part(path: &str) -> Option<&str> {
    let mut ancestors = Path::new(path).ancestors();
    let existing = ancestors.find(|ancestor| ancestor.symlink_metadata().is_ok());
    let rest = &path[existing.map_or(0, |dir| dir.as_os_str().len())..];
    // The slash after the root may be the first character of a token in Base64.
    let missing = match existing.and_then(Path::parent) {
        Some(_) => rest.strip_prefix('/').unwrap_or(rest),
        None => path,
    };
    (!rest.is_empty() && may_be_secret(missing)).then_some(missing)
}

/// Removes a possible secret from an error of serde, which quotes an unknown key or a wrong value.
#[must_use]
pub fn serde_message(message: &str) -> String {
    const QUOTES: [char; 2] = ['`', '"'];
    let quotes_input = ["unknown ", "invalid type", "invalid value"]
        .iter()
        .any(|start| message.starts_with(start));
    let (found, expected) = message.split_at(message.rfind(", expected ").unwrap_or(message.len()));
    match (found.find(QUOTES), found.rfind(QUOTES)) {
        (Some(open), Some(close)) if quotes_input && open < close => {
            let quoted = &found[open + 1..close];
            match is_misspelling(quoted, expected) {
                true => message.to_owned(),
                false => [&found[..=open], value(quoted), &message[close..]].concat(),
            }
        }
        _ => message.to_owned(),
    }
}

/// Whether `text` has a run of letters and digits that is as long as a token.
#[must_use]
pub fn looks_random(text: &str) -> bool {
    let mut runs = text.split(|c: char| !c.is_ascii_alphanumeric());
    runs.any(|run| run.len() >= CLIENT_TOKEN_MIN_BYTES)
}

fn may_be_secret(text: &str) -> bool {
    if text.contains(['@', '?']) {
        return true;
    }
    let has_extension = text.rsplit_once('.').is_some_and(|(_, extension)| {
        (2..=9).contains(&extension.len())
            && extension.bytes().all(|byte| byte.is_ascii_lowercase())
    });
    let is_lower_case = !text.contains(|c: char| c.is_ascii_uppercase());
    let is_name = has_extension || (is_lower_case && text.contains(['.', ':', '/']));
    text.len() >= CLIENT_TOKEN_MIN_BYTES && (!is_name || looks_random(text))
}

/// Whether all words of the key `name`, except one short one, occur in the list of `expected` keys.
fn is_misspelling(name: &str, expected: &str) -> bool {
    let is_known = |word: &&str| expected.split(['_', '`']).any(|known| known == *word);
    match Vec::from_iter(name.split('_').filter(|word| !is_known(word)))[..] {
        [] => true,
        [word] => !may_be_secret(word),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRETS: [&str; 9] = [
        "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
        "n4bQgYhMfW/aL+qgxVrQ/FaO/TxsrC4Is0V1sFbDwCgg=",
        "/4bQgYhMfW/aL+qgxVrQ/FaO/TxsrC4Is0V1sFbDwCgg=",
        "3f2504e0-4f89-11d3-9a0c-0305e82c3301",
        "correct horse battery staple",
        "correct_horse_battery_token",
        "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.dozjg",
        "-----BEGIN PRIVATE KEY-----\nMIGHAgEAMBMGByqGSM49\n-----END PRIVATE KEY-----\n",
        "a:pw@shop.test",
    ];

    #[test]
    fn no_form_of_a_secret_is_quoted() {
        let dir = std::env::temp_dir();
        for secret in SECRETS {
            assert_eq!(value(secret), REDACTED);
            assert_eq!(secret_part(secret), Some(secret));
            let joined = path(&dir.join(secret), "key_file");
            assert!(joined.ends_with("<redacted key_file>"), "{joined:?}");
            assert_eq!(
                serde_message(&format!("unknown field `{secret}`, expected `token_file`")),
                "unknown field `<redacted>`, expected `token_file`"
            );
            assert_eq!(
                serde_message(&format!("invalid type: string {secret:?}, expected u8")),
                "invalid type: string \"<redacted>\", expected u8"
            );
        }
    }

    #[test]
    fn ordinary_mistakes_are_quoted() {
        for text in [
            "yes",
            "node-1.example.com",
            "http://10.0.0.1:5225/",
            "/no/such/directory/data",
            "Certificates/Production-2027.pem",
            "credential-billing-previous.token",
        ] {
            assert_eq!(value(text), text);
            assert_eq!(secret_part(text), None);
        }
        let typo = "unknown field `client_tokn_file`, expected `mode` or `client_token_file`";
        assert_eq!(serde_message(typo), typo);
    }
}
