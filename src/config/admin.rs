//! The part of a node's config that admin commands need.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::{Problems, parse_file, token};
use crate::address::Address;
use crate::security::token::{ADMIN_TOKEN_VARIABLE, Token};

/// How to reach a node's admin server.
#[derive(Clone, Debug)]
pub struct AdminAccess {
    pub address: Address,
    /// The admin token, which may be empty.
    pub token: Token,
}

#[derive(Deserialize)]
struct FileAdmin {
    admin: Option<Address>,
    admin_token_file: Option<PathBuf>,
}

impl AdminAccess {
    /// Takes the token from the environment, or else from `token_file`.
    ///
    /// # Errors
    /// The token is invalid or unreadable.
    pub fn new(address: Address, token_file: Option<&Path>) -> Result<Self, Problems> {
        let mut problems = Vec::new();
        let token = token(token_file, ADMIN_TOKEN_VARIABLE, &mut problems);
        problems
            .is_empty()
            .then_some(Self { address, token })
            .ok_or(Problems(problems))
    }

    /// Reads a node's config file. Ignores all other settings, so that a problem such as an expired
    /// certificate does not lock the operator out.
    ///
    /// # Errors
    /// The file or the token is unreadable, or there is no fixed admin address.
    pub fn from_file(path: &Path) -> Result<Self, Problems> {
        let parsed: FileAdmin = parse_file(path)?;
        let address = parsed.admin.filter(|it| it.port != 0).ok_or_else(|| {
            Problems::one(format!(
                "{} has no admin address with a fixed port; pass a node's config with a line like \
                 admin = \"127.0.0.1:7225\"",
                path.display()
            ))
        })?;
        let base = path.parent().unwrap_or(Path::new("."));
        Self::new(
            address,
            parsed
                .admin_token_file
                .map(|file| base.join(file))
                .as_deref(),
        )
    }
}
