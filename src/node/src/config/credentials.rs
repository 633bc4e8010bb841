//! The credentials file: one TOML table per named client credential.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ticketing_core::auth::credentials::{Credential, Credentials, GATEWAY_NAME};
use ticketing_core::auth::token::{AuthToken, AuthTokens, GATEWAY_CLIENT_TOKEN_VARIABLE};
use ticketing_protocol::{redact, validate_key};
use ticketing_security::files;

use super::memory::lowered;
use super::{Deleted, MemoryBudget, Problems, Source, in_range, token};
use crate::limits::{
    CONNECTIONS, CREDENTIAL_ACQUIRES, CREDENTIAL_ACQUIRES_DEFAULT, CREDENTIAL_CONNECTIONS_DEFAULT,
    CREDENTIAL_LOCKS, CREDENTIAL_LOCKS_DEFAULT, CREDENTIAL_NAME_BYTES, CREDENTIAL_PREFIXES_MAX,
    CREDENTIALS_MAX,
};

/// The tables of a credentials file, by name.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct CredentialsFile(pub BTreeMap<String, CredentialEntry>);

/// Paths are relative to the file's directory. An absent limit has its default.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct CredentialEntry {
    pub token_file: PathBuf,
    pub previous_token_file: Option<PathBuf>,
    pub prefixes: Vec<String>,
    pub connections: Option<i64>,
    pub acquires: Option<i64>,
    pub locks: Option<i64>,
}

impl CredentialsFile {
    /// Parses the file without validating it.
    ///
    /// # Errors
    /// It is unreadable, or has a syntax error.
    pub fn load(path: &Path) -> Result<Self, Problems> {
        Source::read(path)?.parse()
    }

    /// Validates everything except the token files.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let (mut problems, mut ids) = (Vec::new(), BTreeMap::new());
        if self.0.len() > CREDENTIALS_MAX {
            problems.push(format!(
                "{} credentials: at most {CREDENTIALS_MAX} are allowed",
                self.0.len()
            ));
        }
        for (name, entry) in &self.0 {
            let shown = shown_name(name);
            let mut report = |problem| problems.push(format!("credential {shown:?}: {problem}"));
            let is_plain = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '-' | '_');
            if !(1..=CREDENTIAL_NAME_BYTES).contains(&name.len()) || !name.chars().all(is_plain) {
                report(format!(
                    "a name must be 1 to {CREDENTIAL_NAME_BYTES} of a-z, 0-9, - and _"
                ));
            }
            if let Some(other) = ids.insert(Credential::id_of(name), name) {
                report(format!(
                    "the name has the same hash as {other:?}; choose another"
                ));
            }
            entry.check(report);
        }
        problems
    }
}

impl CredentialEntry {
    /// An entry that allows every key, with the default limits. The caller must set its token file.
    #[must_use]
    pub fn for_all_keys() -> Self {
        Self {
            token_file: PathBuf::new(),
            previous_token_file: None,
            prefixes: vec![String::new()],
            connections: None,
            acquires: None,
            locks: None,
        }
    }

    /// The current token's file, then the previous one's.
    pub fn token_files(&self) -> impl Iterator<Item = &PathBuf> {
        std::iter::once(&self.token_file).chain(&self.previous_token_file)
    }

    fn check(&self, mut report: impl FnMut(String)) {
        if !(1..=CREDENTIAL_PREFIXES_MAX).contains(&self.prefixes.len()) {
            report(format!(
                "give 1 to {CREDENTIAL_PREFIXES_MAX} prefixes; \"\" allows every key"
            ));
        }
        for prefix in self.prefixes.iter().filter(|it| !it.is_empty()) {
            if let Err(error) = validate_key(prefix.as_bytes()) {
                report(format!(
                    "no key can start with {:?}: {error}",
                    redact::value(prefix)
                ));
            } else if prefix.ends_with('*') {
                report(format!("prefix {prefix:?} is not a pattern; remove the *"));
            }
        }
        for (name, value, range) in [
            ("connections", self.connections, CONNECTIONS),
            ("acquires", self.acquires, CREDENTIAL_ACQUIRES),
            ("locks", self.locks, CREDENTIAL_LOCKS),
        ] {
            if let Some(Err(problem)) = value.map(|value| in_range(name, value, &range)) {
                report(problem);
            }
        }
    }

    /// `from_environment` replaces the current token. Returns `None` if it has no token, because its files are deleted.
    fn read(
        self,
        name: &str,
        from_environment: Option<AuthToken>,
        base: &Path,
        memory: &MemoryBudget,
        deleted: &mut Deleted,
    ) -> Result<Option<Credential>, String> {
        let paths = self
            .token_files()
            .filter_map(|it| deleted.existing(base.join(it)));
        let mut tokens = paths.map(|it| files::read_token(&it));
        let Some(current) = from_environment.or(tokens.next().transpose()?) else {
            return Ok(None);
        };
        let previous = tokens.next().transpose()?;
        drop(tokens);
        let tokens = AuthTokens { current, previous };
        let limits = [
            (self.connections, CREDENTIAL_CONNECTIONS_DEFAULT),
            (self.acquires, CREDENTIAL_ACQUIRES_DEFAULT),
            (self.locks, CREDENTIAL_LOCKS_DEFAULT),
        ]
        .map(|(written, default)| (written.map(|it| it as u32), default));
        let [connections_max, acquires_max, locks_max] = std::array::from_fn(|at| {
            lowered(limits[at].0, limits[at].1, memory.credential_shares()[at])
        });
        Ok(Some(Credential {
            prefixes: self.prefixes,
            connections_max,
            acquires_max,
            locks_max,
            has_default_locks: self.locks.is_none(),
            nominal_limits: limits.map(|(written, default)| written.unwrap_or(default)),
            ..Credential::new(name, tokens)
        }))
    }
}

/// Combines the `plain` client token with the credentials in the file at `path`, and with the gateways' token in the
/// environment.
pub(super) fn read(
    plain: Option<AuthTokens>,
    path: Option<PathBuf>,
    memory: &MemoryBudget,
    deleted: &mut Deleted,
    problems: &mut Vec<String>,
) -> Credentials {
    let mut gateway_token =
        Some(token(None, GATEWAY_CLIENT_TOKEN_VARIABLE, problems)).filter(|it| !it.is_none());
    // A client without a token would get the signing keys too.
    let plain = plain.filter(|it| !it.current.is_none() || gateway_token.is_none());
    let mut all = Vec::from_iter(plain.map(|it| Arc::new(Credential::new("", it))));
    if let Some(path) = path {
        let file = CredentialsFile::load(&path)
            .map_err(|it| problems.extend(it.0))
            .unwrap_or_default();
        problems.extend(
            file.problems()
                .iter()
                .map(|it| format!("{}: {it}", path.display())),
        );
        for (name, entry) in file.0 {
            match entry.read(
                &name,
                gateway_token.take_if(|_| name == GATEWAY_NAME),
                path.parent().unwrap_or(Path::new(".")),
                memory,
                deleted,
            ) {
                Ok(credential) => all.extend(credential.map(Arc::new)),
                Err(problem) => {
                    problems.push(format!("credential {:?}: {problem}", shown_name(&name)))
                }
            }
        }
    }
    if let Some(unlisted) = gateway_token {
        let tokens = AuthTokens::one(unlisted);
        all.push(Arc::new(Credential::new(GATEWAY_NAME, tokens)));
    }
    Credentials(all)
}

/// A name that is too long may be a token.
fn shown_name(name: &str) -> &str {
    match name.len() > CREDENTIAL_NAME_BYTES {
        true => redact::value(name),
        false => name,
    }
}

/// Checks that no token of a named credential is also another credential's, or one of `others`.
pub(super) fn check_distinct(all: &Credentials, others: &[&AuthToken], problems: &mut Vec<String>) {
    for own in all.named() {
        let foreign = all
            .tokens()
            .filter(|(it, _)| it.id != own.id)
            .map(|(_, token)| token);
        if foreign
            .chain(others.iter().copied())
            .any(|token| own.tokens.iter().any(|it| it == token))
        {
            problems.push(format!(
                "credential {:?} shares a token with other clients, peers or operators; give it its own",
                own.name
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(name: &str, lines: &str) -> String {
        format!("[{name:?}]\ntoken_file = 't'\n{lines}\n")
    }

    fn problems(text: &str) -> String {
        toml::from_str::<CredentialsFile>(text)
            .unwrap()
            .problems()
            .concat()
    }

    #[test]
    fn enforces_each_bound() {
        type Case = (usize, fn(usize) -> String);
        let cases: [Case; 7] = [
            (CREDENTIALS_MAX, |n| {
                (0..n)
                    .map(|n| table(&n.to_string(), "prefixes = ['']"))
                    .collect()
            }),
            (CREDENTIAL_NAME_BYTES, |n| {
                table(&"a".repeat(n), "prefixes = ['']")
            }),
            (CREDENTIAL_PREFIXES_MAX, |n| {
                table("a", &format!("prefixes = {:?}", vec!["p"; n]))
            }),
            (128, |n| {
                table("a", &format!("prefixes = ['{}']", "p".repeat(n)))
            }),
            (*CONNECTIONS.end() as usize, |n| {
                table("a", &format!("prefixes = ['']\nconnections = {n}"))
            }),
            (*CREDENTIAL_ACQUIRES.end() as usize, |n| {
                table("a", &format!("prefixes = ['']\nacquires = {n}"))
            }),
            (*CREDENTIAL_LOCKS.end() as usize, |n| {
                table("a", &format!("prefixes = ['']\nlocks = {n}"))
            }),
        ];
        for (max, text) in cases {
            assert_eq!(problems(&text(max)), "");
            assert!(problems(&text(max + 1)).contains(&max.to_string()), "{max}");
        }
    }

    #[test]
    fn rejects_likely_mistakes() {
        for (name, prefixes, expected) in [
            ("", "'p'", "a name"),
            ("../a", "'p'", "a name"),
            ("a", "", "give 1 to"),
            ("a", "'p/*'", "not a pattern"),
            ("a", "'p q'", "no key can"),
        ] {
            let found = problems(&table(name, &format!("prefixes = [{prefixes}]")));
            assert!(found.contains(expected), "{found}");
        }
    }
}
