//! Reads tokens from files and the environment. Deleting a token's file revokes the token.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use ticketing_core::auth::token::{AuthToken, AuthTokens};
use ticketing_security::files;

use super::Config;

/// Collects the configured token files that do not exist.
#[derive(Clone, Debug, Default)]
pub(super) struct Deleted {
    paths: Vec<PathBuf>,
    is_reload: bool,
}

impl Deleted {
    pub(super) fn for_reload() -> Self {
        Self {
            paths: Vec::new(),
            is_reload: true,
        }
    }

    /// Whether a reload has revoked a token. That must succeed even if it leaves no token.
    pub(super) fn is_revocation(&self) -> bool {
        self.is_reload && !self.paths.is_empty()
    }

    /// Filters the path of a token that the node can do without.
    pub(super) fn existing(&mut self, path: PathBuf) -> Option<PathBuf> {
        if files::is_deleted(&path) {
            self.paths.push(path);
            return None;
        }
        Some(path)
    }

    /// Filters the path of a file that must exist at startup, where its absence is probably a mistake.
    pub(super) fn required(&mut self, path: PathBuf) -> Option<PathBuf> {
        match self.is_reload {
            true => self.existing(path),
            false => Some(path),
        }
    }
}

impl Config {
    /// One message for each configured token file that does not exist.
    #[must_use]
    pub fn deleted_token_warnings(&self) -> Vec<String> {
        const EFFECT: &str = "does not exist, so any token in it is revoked; restore the file, or \
                              remove its setting (see `ticketing credential remove`)";
        let paths = self.deleted.paths.iter();
        Vec::from_iter(paths.map(|it| format!("{} {EFFECT}", it.display())))
    }
}

/// Paths of the current token and, during rotation, the previous one.
pub(super) struct TokenFiles {
    pub(super) current: Option<PathBuf>,
    pub(super) previous: Option<PathBuf>,
    /// Whether a running node can do without the current token.
    pub(super) is_revocable: bool,
}

impl TokenFiles {
    pub(super) fn read(
        self,
        variable: &str,
        deleted: &mut Deleted,
        problems: &mut Vec<String>,
    ) -> AuthTokens {
        let has_file = self.current.is_some();
        let file = match self.is_revocable {
            true => self.current.and_then(|it| deleted.required(it)),
            false => self.current,
        };
        let current = token(file.as_deref(), variable, problems);
        let previous = self.previous.and_then(|it| deleted.existing(it));
        let previous = previous.as_deref().map(files::read_token);
        let previous =
            previous.and_then(|read| read.map_err(|problem| problems.push(problem)).ok());
        match previous {
            // A rotation has renamed the current file, and has not written the new one yet.
            Some(previous) if current.is_none() && has_file => return AuthTokens::one(previous),
            Some(_) if current.is_none() => problems.push(
                "a previous token without a current one would disable authentication; set the \
                 current token file"
                    .to_owned(),
            ),
            _ => {}
        }
        AuthTokens { current, previous }
    }
}

/// Takes a token from the environment `variable`, or else from `file`. With neither, it is empty.
///
/// # Errors
/// The token is too short, or the file is unreadable or readable by others.
pub fn read_token(file: Option<&Path>, variable: &str) -> Result<AuthToken, String> {
    // Read as bytes, so that a non-UTF-8 token is not treated as unset.
    match std::env::var_os(variable) {
        Some(value) if !value.is_empty() => AuthToken::new(value.as_bytes(), variable),
        _ => file.map_or(Ok(AuthToken::none()), files::read_token),
    }
}

/// Like [`read_token`], but adds an error to `problems`, which rejects the config. It then returns a stand-in,
/// so that later checks do not also report the token as unset, or as equal to another.
pub(super) fn token(file: Option<&Path>, variable: &str, problems: &mut Vec<String>) -> AuthToken {
    read_token(file, variable).unwrap_or_else(|problem| {
        problems.push(problem);
        let stand_in = format!("stand-in for {variable}");
        AuthToken::new(stand_in.as_bytes(), variable).expect("the stand-in is long enough")
    })
}
