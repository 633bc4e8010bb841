//! Keeps a secret that was given instead of a file name out of all output.
//!
//! Many messages name a file, in several crates. So the parsers of the flags and the config pass each path to
//! [`watch_path`], and the writers of the log and the terminal replace the suspicious ones.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};

use ticketing_protocol::limits::CLIENT_TOKEN_MIN_BYTES;
pub use ticketing_protocol::redact::{REDACTED, path, serde_message, value};
use ticketing_protocol::redact::{looks_random, secret_part};

/// By the text to hide. Only an operator's mistakes add to it, each once.
static SUSPECTS: RwLock<BTreeMap<String, Suspect>> = RwLock::new(BTreeMap::new());

struct Suspect {
    path: PathBuf,
    setting: String,
}

/// If `path` does not exist and could be a secret, all later output shows the name of its `setting` instead.
pub fn watch_path(path: &Path, setting: &str) {
    if let Some(secret) = secret_part(&path.to_string_lossy()) {
        let suspect = Suspect {
            path: path.to_owned(),
            setting: setting.to_owned(),
        };
        let mut suspects = SUSPECTS.write().unwrap_or_else(PoisonError::into_inner);
        suspects.insert(secret.to_owned(), suspect);
    }
}

/// Calls [`watch_path`] for each setting of a config that names a file or a directory, relative to `base`.
pub fn watch_settings(config: &toml::Table, base: &Path) {
    watch_table(config, base, "");
}

fn watch_table(table: &toml::Table, base: &Path, prefix: &str) {
    for (key, setting) in table {
        match setting {
            toml::Value::Table(inner) => {
                watch_table(inner, base, &format!("{prefix}{}.", value(key)))
            }
            toml::Value::String(path) if key.ends_with("_file") || key.ends_with("_dir") => {
                watch_path(&base.join(path), &format!("{prefix}{key}"));
            }
            _ => {}
        }
    }
}

/// Replaces the secrets that [`watch_path`] has found.
#[must_use]
pub fn scrub(text: &str) -> Cow<'_, str> {
    let mut text = Cow::Borrowed(text);
    let suspects = SUSPECTS.read().unwrap_or_else(PoisonError::into_inner);
    // In reverse order, a secret precedes any other that is its prefix.
    for (secret, Suspect { path, setting }) in suspects.iter().rev() {
        for form in forms(secret) {
            // An ordinary name is no secret once the command has created the file.
            if text.contains(&form) && (looks_random(secret) || !path.exists()) {
                text = text.replace(&form, &format!("<redacted {setting}>")).into();
            }
        }
    }
    text
}

/// The ways in which a message can contain `secret`, longest first: quoted, whole, or as a parent directory.
pub(crate) fn forms(secret: &str) -> Vec<String> {
    let mut forms = vec![secret.escape_debug().to_string(), secret.to_owned()];
    let parents = secret.rmatch_indices('/').map(|(end, _)| &secret[..end]);
    let parents = parents.filter(|parent| parent.len() >= CLIENT_TOKEN_MIN_BYTES);
    forms.extend(parents.map(str::to_owned));
    forms
}
