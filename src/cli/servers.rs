//! The client of `ticketing lock` and `ticketing gateway`.

use ticketing_client::{Builder, ConfigFile};
use ticketing_console::args::Servers;
use ticketing_core::auth::token::{AuthToken, CLIENT_TOKEN_VARIABLE};
use ticketing_node::config::read_token;

use crate::Failure;

pub(super) fn builder(servers: &Servers) -> Result<Builder, Failure> {
    let settings = servers.settings().map_err(Failure::bad_usage)?;
    let builder = settings.builder().map_err(Failure::bad_usage)?;
    Ok(builder.token(token(&settings).map_err(Failure::bad_usage)?.bytes()))
}

/// Unlike the library, the command line rejects a token file that other users can read.
pub(super) fn token(settings: &ConfigFile) -> Result<AuthToken, String> {
    read_token(settings.token_file.as_deref(), CLIENT_TOKEN_VARIABLE)
}
