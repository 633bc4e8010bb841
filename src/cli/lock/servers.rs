//! Connection settings for `ticketing lock`.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use ticketing_client::Client;

use crate::cli::Failure;
use crate::config;
use crate::security::files;
use crate::security::token::{CLIENT_TOKEN_VARIABLE, Token};

/// Flags that select the servers.
#[derive(Debug, clap::Args)]
pub(super) struct Servers {
    /// The server's address, or the cluster's addresses in slot order.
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
}

/// A client config file. Relative paths are resolved against its directory.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientFile {
    connect: Vec<String>,
    identity: Option<String>,
    tls_ca: Option<PathBuf>,
    token_file: Option<PathBuf>,
}

impl Servers {
    /// Creates the client. Must be called inside a tokio runtime.
    pub(super) fn connect(&self) -> Result<Client, Failure> {
        let file = match &self.config {
            Some(path) => read(path)?,
            None => ClientFile {
                connect: self.connect.clone(),
                identity: self.identity.clone(),
                tls_ca: self.tls_ca.clone(),
                token_file: self.token_file.clone(),
            },
        };
        let builder = match (&file.connect[..], file.identity) {
            (addresses, Some(identity)) => Client::cluster(addresses.iter().cloned(), identity),
            ([address], None) => Client::single(address),
            (addresses, None) => {
                return Err(Failure::bad_usage(format!(
                    "{} addresses but no identity; set --identity (or `identity` in the config file) \
                     to the output of `ticketing cluster \
                     fingerprint`, or give one address for a single server",
                    addresses.len()
                )));
            }
        };
        let token = match (std::env::var_os(CLIENT_TOKEN_VARIABLE), &file.token_file) {
            (Some(value), _) if !value.is_empty() => {
                Token::new(&value.into_encoded_bytes(), CLIENT_TOKEN_VARIABLE)
            }
            (_, Some(path)) => Token::from_file(path),
            (_, None) => Ok(Token::none()),
        };
        let token = token.map_err(Failure::bad_usage)?;
        let builder = match token.is_none() {
            true => builder,
            false => builder.token(token.bytes()),
        };
        let builder = match file.tls_ca {
            Some(path) => builder.tls_ca_file(path),
            None => builder,
        };
        builder.connect().map_err(Failure::bad_usage)
    }
}

fn read(path: &Path) -> Result<ClientFile, Failure> {
    let bytes = files::read("configuration file", path).map_err(Failure::bad_usage)?;
    let shown = path.display();
    let text = String::from_utf8(bytes).map_err(|_| {
        Failure::bad_usage(format!("configuration file {shown} is not valid UTF-8"))
    })?;
    let mut file: ClientFile = toml::from_str(&text).map_err(|error| {
        Failure::bad_usage(format!(
            "{shown}, {}; expected a client config with connect, identity, tls_ca and \
             token_file, not a node config",
            config::describe_toml_error(&text, &error)
        ))
    })?;
    let base = path.parent().unwrap_or(Path::new(""));
    for path in [&mut file.tls_ca, &mut file.token_file]
        .into_iter()
        .flatten()
    {
        *path = base.join(&path);
    }
    Ok(file)
}
