//! The `client.toml` file.

use std::fmt;
use std::path::{Path, PathBuf};

use ticketing_input::file::read_text;
use ticketing_input::toml;
use ticketing_protocol::redact;

use super::{Builder, ConfigError};

/// The contents of a `client.toml`, as written by `ticketing cluster init`.
///
/// [`Client::from_config_file`](crate::Client::from_config_file) loads it and connects in one call.
#[derive(Clone, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigFile {
    /// The server's address, or any of the cluster's addresses.
    pub connect: Vec<String>,
    /// The cluster's fingerprint; `None` for a single server.
    pub identity: Option<String>,
    /// See [`Builder::tls_ca`].
    pub tls_ca: Option<PathBuf>,
    /// See [`Builder::token_file`].
    pub token_file: Option<PathBuf>,
    /// See [`Builder::resume`].
    pub resume: Option<bool>,
}

impl ConfigFile {
    /// Reads the file. Relative paths in it are resolved against its directory.
    ///
    /// # Errors
    /// The file cannot be read or is not a client config.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        let text = read_text(path).map_err(|error| ConfigError::File {
            path: redact::path(path, "config file"),
            error,
        })?;
        let mut file: Self = toml::parse(&text).map_err(|error| ConfigError::Syntax {
            path: path.to_owned(),
            line: error.line,
            reason: error.reason,
        })?;
        file.check_texts().map_err(|reason| ConfigError::Setting {
            path: path.to_owned(),
            reason,
        })?;
        let base = path.parent().unwrap_or(Path::new(""));
        for path in file.tls_ca.iter_mut().chain(&mut file.token_file) {
            *path = base.join(&path);
        }
        Ok(file)
    }

    fn check_texts(&self) -> Result<(), String> {
        // An empty value is usually an unset variable of a template.
        if self.identity.as_deref() == Some("") {
            return Err("identity is empty; set it or remove it".to_owned());
        }
        for (key, path) in [("tls_ca", &self.tls_ca), ("token_file", &self.token_file)] {
            match path.as_deref().and_then(Path::to_str) {
                Some("") => return Err(format!("{key} is empty; set it or remove it")),
                Some(text) if text.contains(|c: char| c.is_ascii_control()) => {
                    return Err(format!(
                        "{key} has a control character; put a path with backslashes in 'single quotes'"
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns a builder with these settings.
    ///
    /// # Errors
    /// There is no address, or several without an identity.
    pub fn builder(&self) -> Result<Builder, ConfigError> {
        if self.connect.is_empty() {
            return Err(ConfigError::AddressCount(0));
        }
        if self.identity.is_none() && self.connect.len() != 1 {
            return Err(ConfigError::IdentityMissing(self.connect.len()));
        }
        let mut builder = Builder::new(self.connect.clone(), self.identity.clone());
        if let Some(path) = &self.token_file {
            builder = builder.token_file(path);
        }
        if let Some(path) = &self.tls_ca {
            builder = builder.tls_ca(path);
        }
        Ok(builder.resume(self.resume.unwrap_or(false)))
    }
}

impl fmt::Debug for ConfigFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |path: &Option<PathBuf>, name| Some(redact::path(path.as_ref()?, name));
        let connect = Vec::from_iter(self.connect.iter().map(|address| redact::value(address)));
        f.debug_struct("ConfigFile")
            .field("connect", &connect)
            .field("identity", &self.identity)
            .field("tls_ca", &shown(&self.tls_ca, "tls_ca"))
            .field("token_file", &shown(&self.token_file, "token_file"))
            .field("resume", &self.resume)
            .finish()
    }
}
