//! The settings of the admin address, for its server and for the commands that connect to it.

use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use rustix::io::Errno;
use serde::Deserialize;
use ticketing_core::address::Address;
use ticketing_core::auth::token::{ADMIN_TOKEN_VARIABLE, AuthToken, READ_TOKEN_VARIABLE};

use super::{Config, Problems, Source, token};

/// The secrets of the admin address. Either may be empty.
#[derive(Clone, Debug)]
pub struct AdminTokens {
    /// Allows commands and reads. If empty, admin commands are disabled.
    pub admin: AuthToken,
    /// Allows only reads.
    pub read: AuthToken,
    /// Whether reads need a token even on loopback.
    pub is_required: bool,
}

/// How to reach a node's admin server.
#[derive(Clone, Debug)]
pub struct AdminAccess {
    pub address: Address,
    /// The admin token, or else the read-only token, or else empty.
    pub token: AuthToken,
    /// The slot that the node must have, if known.
    pub slot: Option<u8>,
}

#[derive(Deserialize)]
struct FileAdmin {
    admin: Option<Address>,
    slot: Option<u8>,
    admin_token_file: Option<PathBuf>,
    read_token_file: Option<PathBuf>,
    #[serde(default)]
    require_read_token: bool,
}

impl AdminTokens {
    /// Takes each token from the environment, or else from its file.
    pub(super) fn load(
        [admin, read]: [Option<PathBuf>; 2],
        is_required: bool,
        problems: &mut Vec<String>,
    ) -> Self {
        Self {
            admin: bearer_token(admin.as_deref(), ADMIN_TOKEN_VARIABLE, problems),
            read: bearer_token(read.as_deref(), READ_TOKEN_VARIABLE, problems),
            is_required,
        }
    }
}

impl Config {
    pub(super) fn check_admin(&self, problems: &mut Vec<String>) {
        let (Some(admin), tokens) = (&self.admin, &self.admin_tokens) else {
            return;
        };
        for (applies, setting) in [
            (!admin.host.is_loopback(), "a non-loopback address"),
            (tokens.is_required, "require_read_token"),
        ] {
            let has_token = !tokens.admin.is_none() || !tokens.read.is_none();
            if applies && !has_token && !self.deleted.is_revocation() {
                problems.push(format!(
                    "admin = {admin}: {setting} requires a token; set admin_token_file, \
                     read_token_file, {ADMIN_TOKEN_VARIABLE} or {READ_TOKEN_VARIABLE}"
                ));
            }
        }
        if admin.overlaps(&self.listen) {
            problems.push(format!(
                "admin = {admin}: already used by listen; choose another port"
            ));
        }
    }
}

impl AdminAccess {
    /// Takes the token from the environment.
    ///
    /// # Errors
    /// The token is invalid.
    pub fn new(address: Address) -> Result<Self, Problems> {
        Self::with_files(address, None, [None, None])
    }

    /// Reads a node's config file. Ignores all other settings, so that a problem such as an expired
    /// certificate does not lock the operator out.
    ///
    /// # Errors
    /// The file or the token is unreadable, or there is no fixed admin address.
    pub fn from_file(path: &Path) -> Result<Self, Problems> {
        let parsed: FileAdmin = Source::read(path)?.parse()?;
        let address = parsed.admin.filter(|it| it.port != 0).ok_or_else(|| {
            Problems::one(format!(
                "{} has no admin address with a fixed port; pass a node's config with a line like \
                 admin = \"127.0.0.1:7225\"",
                path.display()
            ))
        })?;
        let base = path.parent().unwrap_or(Path::new("."));
        // A user who may not read the tokens can still read the status of a node that requires none.
        let is_open = address.host.is_loopback() && !parsed.require_read_token;
        let is_usable =
            |file: &PathBuf| !is_open || access(file, Access::READ_OK) != Err(Errno::ACCESS);
        let files = [parsed.admin_token_file, parsed.read_token_file];
        Self::with_files(
            address,
            parsed.slot,
            files.map(|file| Some(base.join(file?)).filter(is_usable)),
        )
    }

    fn with_files(
        address: Address,
        slot: Option<u8>,
        [admin, read]: [Option<PathBuf>; 2],
    ) -> Result<Self, Problems> {
        let mut problems = Vec::new();
        let token = match bearer_token(admin.as_deref(), ADMIN_TOKEN_VARIABLE, &mut problems) {
            admin if !admin.is_none() => admin,
            _ => bearer_token(read.as_deref(), READ_TOKEN_VARIABLE, &mut problems),
        };
        problems
            .is_empty()
            .then_some(Self {
                address,
                token,
                slot,
            })
            .ok_or(Problems(problems))
    }
}

/// Like [`token`], for one that callers send in an HTTP header.
fn bearer_token(file: Option<&Path>, variable: &str, problems: &mut Vec<String>) -> AuthToken {
    let token = token(file, variable, problems);
    let fits = |byte: &u8| matches!(byte, b' '..=b'~' | b'\t');
    if !token.bytes().iter().all(fits) {
        let file = file.map(|path| format!("{} or ", path.display()));
        problems.push(format!(
            "the token in {}{variable} cannot be sent in an HTTP header; use one line of ASCII",
            file.unwrap_or_default()
        ));
    }
    token
}
