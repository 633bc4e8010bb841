//! Connection settings for `ticketing lock` and `ticketing gateway`.

use std::path::PathBuf;

use ticketing_client::{Builder, ConfigFile};
use ticketing_core::auth::token::{AuthToken, CLIENT_TOKEN_VARIABLE};
use ticketing_node::security::files;

use crate::cli::Failure;

/// Flags that select the servers.
#[derive(Debug, clap::Args)]
pub(super) struct Servers {
    /// The server's address, or any of the cluster's addresses.
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        required_unless_present = "config",
        conflicts_with = "config"
    )]
    connect: Vec<String>,
    /// The cluster's fingerprint (`ticketing cluster fingerprint`); omit for a single server.
    #[arg(long, value_name = "HEX", conflicts_with = "config")]
    identity: Option<String>,
    /// Use TLS and trust the certificates in this PEM file.
    #[arg(long, value_name = "FILE", conflicts_with = "config")]
    tls_ca: Option<PathBuf>,
    /// File with the client token; TICKETING_CLIENT_TOKEN takes precedence.
    #[arg(long, value_name = "FILE", conflicts_with = "config")]
    token_file: Option<PathBuf>,
    /// A client config file, such as the `client.toml` written by `ticketing cluster init`.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Fail as indeterminate if the connection or the leader fails during the wait.
    #[arg(long)]
    no_resume: bool,
}

impl Servers {
    pub(super) fn builder(&self) -> Result<Builder, Failure> {
        let file = match &self.config {
            Some(path) => ConfigFile::load(path).map_err(Failure::bad_usage)?,
            None => ConfigFile {
                connect: self.connect.clone(),
                identity: self.identity.clone(),
                tls_ca: self.tls_ca.clone(),
                token_file: self.token_file.clone(),
                resume: None,
            },
        };
        let resume = !self.no_resume && file.resume.unwrap_or(true);
        let builder = file.builder().map_err(Failure::bad_usage)?.resume(resume);
        // Unlike the library, the CLI rejects a token file that other users can read.
        let token = match (std::env::var_os(CLIENT_TOKEN_VARIABLE), &file.token_file) {
            (Some(value), _) if !value.is_empty() => {
                AuthToken::new(&value.into_encoded_bytes(), CLIENT_TOKEN_VARIABLE)
            }
            (_, Some(path)) => files::read_token(path),
            (_, None) => Ok(AuthToken::none()),
        };
        let token = token.map_err(Failure::bad_usage)?;
        Ok(builder.token(token.bytes()))
    }
}
