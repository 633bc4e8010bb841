//! Client configuration and its validation.

mod error;
mod file;
mod identity;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use ticketing_input::address::{Address, AddressError};
use ticketing_input::{token, trust};
use ticketing_protocol::extension::is_valid_client_name;
use ticketing_protocol::handshake::{FINGERPRINT_LEN, single_fingerprint};
use ticketing_protocol::limits::CLIENT_NAME_MAX_BYTES;
use ticketing_protocol::redact;

pub use self::error::ConfigError;
pub use self::file::ConfigFile;
pub use self::identity::{Domain, Fingerprint};
use crate::client::Client;
use crate::driver::Shared;
use crate::driver::runtime::Runtime;
use crate::events::{Event, Hook};
use crate::fake::Fake;
use crate::limits::{
    MAX_PENDING_DEFAULT, MAX_PENDING_MAX, SEEDS_MAX, SILENCE_TIMEOUT, SILENCE_TIMEOUT_MAX,
    SILENCE_TIMEOUT_MIN, SINGLE_CONNECTIONS,
};
use crate::sans_io::{self, ClientId, Core, Mode, Recovery};

const TOKEN_VARIABLE: &str = "TICKETING_CLIENT_TOKEN";

/// The client token, redacted in `Debug` output.
#[derive(Clone, Default)]
pub(crate) struct Token(pub(crate) Box<[u8]>);

impl Token {
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "none" } else { "set" })
    }
}

/// Settings shared by all connections.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) token: Token,
    pub(crate) fingerprint: [u8; FINGERPRINT_LEN],
    pub(crate) tls: Option<Arc<ClientConfig>>,
    pub(crate) max_pending: usize,
    pub(crate) mode: Mode,
    server_name: Option<String>,
    pub(crate) on_event: Option<Hook>,
    /// Replaces the network.
    pub(crate) fake: Option<Fake>,
}

impl Settings {
    /// Checks a configured or advertised address, and returns the name that TLS must verify.
    pub(crate) fn check_address(&self, address: &str) -> Result<ServerName<'static>, ConfigError> {
        let host = parse_address(address)?.host;
        if self.token.0.is_empty() && !host.is_loopback() {
            return Err(ConfigError::TokenMissing {
                address: address.to_owned(),
            });
        }
        let name = self.server_name.clone().unwrap_or_else(|| host.to_string());
        ServerName::try_from(name.trim_end_matches('.').to_owned())
            .map_err(|_| ConfigError::ServerName(redact::value(&name).to_owned()))
    }

    pub(crate) fn domain(&self, cluster_id: [u8; 16]) -> Domain {
        match self.mode {
            Mode::Single => Domain::Single(u128::from_be_bytes(cluster_id)),
            Mode::Cluster => Domain::Cluster(self.fingerprint.into()),
        }
    }
}

#[derive(Clone)]
enum Trust {
    Off,
    CaFile(PathBuf),
    Config(Arc<ClientConfig>),
}

#[derive(Clone)]
enum TokenFrom {
    Bytes(Token),
    File(PathBuf),
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::CaFile(path) => redact::path(path, "tls_ca").fmt(f),
            Self::Config(_) => f.write_str("custom"),
        }
    }
}

impl fmt::Debug for TokenFrom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bytes(token) => token.fmt(f),
            Self::File(path) => redact::path(path, "token_file").fmt(f),
        }
    }
}

/// Configures a client. Start with [`Client::single`] or [`Client::cluster`], and finish with
/// [`connect`](Builder::connect).
#[derive(Clone, Debug)]
#[must_use = "call connect() to create the client"]
pub struct Builder {
    addresses: Vec<String>,
    /// None in single mode.
    fingerprint: Option<String>,
    token: TokenFrom,
    trust: Trust,
    server_name: Option<String>,
    max_pending: usize,
    connections: usize,
    recovery: Recovery,
    name: Option<String>,
    silence_timeout: Duration,
    on_event: Option<Hook>,
    own_thread: Option<bool>,
    fake: Option<Fake>,
}

impl Builder {
    pub(crate) fn new(addresses: Vec<String>, fingerprint: Option<String>) -> Self {
        Self {
            addresses,
            fingerprint,
            token: TokenFrom::Bytes(Token::default()),
            trust: Trust::Off,
            server_name: None,
            max_pending: MAX_PENDING_DEFAULT,
            connections: SINGLE_CONNECTIONS,
            recovery: Recovery::Cancel,
            name: None,
            silence_timeout: SILENCE_TIMEOUT,
            on_event: None,
            own_thread: None,
            fake: None,
        }
    }

    pub(crate) fn of_fake(fake: Fake) -> Self {
        Self {
            fake: Some(fake),
            own_thread: Some(false),
            connections: 1,
            ..Self::new(vec!["localhost:5225".into()], None)
        }
    }

    /// Whether an acquire keeps its place in the wait queue when its connection or the leader
    /// fails. Off by default, so that such an acquire fails as Indeterminate and is not sent again.
    pub fn resume(self, resume: bool) -> Self {
        let recovery = if resume {
            Recovery::Resume
        } else {
            Recovery::Cancel
        };
        Self { recovery, ..self }
    }

    /// Speaks version 3 without its extension, for benchmarks. There are no resumes, Cancels or
    /// heartbeats, and leases count from the request. A later call of `resume` undoes this.
    #[doc(hidden)]
    pub fn plain_v3(self) -> Self {
        Self {
            recovery: Recovery::PlainV3,
            ..self
        }
    }

    /// Sets the name that operators see for this client's locks: at most 64 bytes of printable
    /// ASCII, by default `host:pid`.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self {
            name: Some(name.into()),
            ..self
        }
    }

    /// Closes a connection with outstanding requests after this much silence: 1 s to 1 h, by
    /// default 3 s.
    pub fn silence_timeout(self, silence_timeout: Duration) -> Self {
        Self {
            silence_timeout,
            ..self
        }
    }

    /// Calls `hook` with each [`Event`], in order and on a separate thread, so it may block or panic.
    /// Beyond [`EVENTS_MAX`](crate::limits::EVENTS_MAX) waiting events, further ones are dropped.
    pub fn on_event(self, hook: impl Fn(Event) + Send + Sync + 'static) -> Self {
        Self {
            on_event: Some(Hook::new(hook)),
            ..self
        }
    }

    /// Whether the client does its I/O on a thread of its own, at the cost of two thread switches per
    /// call. It then keeps its connections while the caller's runtime is blocked, outlives that
    /// runtime, and needs none.
    ///
    /// By default it does so only if tokio's clock is paused during `connect`, because a real server
    /// does not follow that clock.
    pub fn own_thread(self, own_thread: bool) -> Self {
        Self {
            own_thread: Some(own_thread),
            ..self
        }
    }

    /// Sets the client token, a secret of at least 16 bytes. Required for non-loopback addresses.
    /// Blanks and line breaks around a text token do not count.
    pub fn token(self, token: impl AsRef<[u8]>) -> Self {
        Self {
            token: TokenFrom::Bytes(Token(token.as_ref().into())),
            ..self
        }
    }

    /// Reads the client token from a file during `connect`.
    pub fn token_file(self, path: impl Into<PathBuf>) -> Self {
        Self {
            token: TokenFrom::File(path.into()),
            ..self
        }
    }

    /// Takes the client token from `TICKETING_CLIENT_TOKEN`, unless that is unset or empty.
    pub fn token_from_env(self) -> Self {
        match std::env::var_os(TOKEN_VARIABLE) {
            Some(value) if !value.is_empty() => self.token(value.as_encoded_bytes()),
            _ => self,
        }
    }

    /// Enables TLS, trusting only the certificates in this PEM file. It is read during `connect`.
    pub fn tls_ca(self, path: impl Into<PathBuf>) -> Self {
        Self {
            trust: Trust::CaFile(path.into()),
            ..self
        }
    }

    /// Enables TLS with a custom rustls configuration.
    pub fn tls(self, config: Arc<ClientConfig>) -> Self {
        Self {
            trust: Trust::Config(config),
            ..self
        }
    }

    /// The name that the servers' certificates are checked against, if it is not each address's host.
    pub fn tls_server_name(self, name: impl Into<String>) -> Self {
        Self {
            server_name: Some(name.into()),
            ..self
        }
    }

    /// Omits the standby connection to a single server. Has no effect for a cluster.
    pub fn one_connection(self) -> Self {
        Self {
            connections: 1,
            ..self
        }
    }

    /// Limits concurrent acquires: 1 to 16,384, by default 4,096. Further calls queue in the
    /// client, which counts towards their wait.
    pub fn max_pending(self, max_pending: usize) -> Self {
        Self {
            max_pending,
            ..self
        }
    }

    /// Validates the configuration and starts connecting in the background. Use [`Client::ready`]
    /// to wait for a connection.
    ///
    /// # Errors
    /// The first configuration problem found.
    pub fn connect(mut self) -> Result<Client, ConfigError> {
        self.addresses = self.normalized_addresses()?;
        let fingerprint = match &self.fingerprint {
            None => None,
            Some(text) => Some(text.parse::<Fingerprint>()?),
        };
        let token = self.read_token()?;
        if !(1..=MAX_PENDING_MAX).contains(&self.max_pending) {
            return Err(ConfigError::MaxPending(self.max_pending));
        }
        let tls = match &self.trust {
            Trust::Off => None,
            Trust::CaFile(path) => Some(trusting(path)?),
            Trust::Config(config) => Some(Arc::clone(config)),
        };
        let mode = fingerprint.map_or(Mode::Single, |_| Mode::Cluster);
        let core = self.core(mode)?;
        let settings = Settings {
            token,
            fingerprint: fingerprint.map_or_else(single_fingerprint, |it| *it.bytes()),
            tls,
            max_pending: self.max_pending,
            mode,
            server_name: self.server_name,
            on_event: self.on_event,
            fake: self.fake,
        };
        for address in &self.addresses {
            settings.check_address(address)?;
        }
        let runtime = Runtime::new(self.own_thread)?;
        Ok(Client::start(Shared::new(settings, core, runtime)))
    }

    fn core(&self, mode: Mode) -> Result<Core, ConfigError> {
        let name = self
            .name
            .clone()
            .unwrap_or_else(|| default_name(&host_name()));
        if !is_valid_client_name(&name) {
            return Err(ConfigError::Name);
        }
        if !(SILENCE_TIMEOUT_MIN..=SILENCE_TIMEOUT_MAX).contains(&self.silence_timeout) {
            return Err(ConfigError::SilenceTimeout(self.silence_timeout));
        }
        let mut id = [0; 16];
        getrandom::fill(&mut id).map_err(|error| ConfigError::Random(error.to_string()))?;
        Ok(Core::new(sans_io::Config {
            client_id: ClientId(id),
            name,
            mode,
            addresses: match mode {
                Mode::Single => vec![self.addresses[0].as_str().into(); self.connections],
                Mode::Cluster => self.addresses.iter().map(|it| it.as_str().into()).collect(),
            },
            recovery: self.recovery,
            silence_timeout: self.silence_timeout,
            seed: u128::from_be_bytes(id) as u64,
        }))
    }

    fn normalized_addresses(&self) -> Result<Vec<String>, ConfigError> {
        let count = self.addresses.len();
        if self.fingerprint.is_some() && !(1..=SEEDS_MAX).contains(&count) {
            return Err(ConfigError::AddressCount(count));
        }
        let mut normalized = Vec::new();
        for address in &self.addresses {
            let address = parse_address(address)?.to_string();
            if normalized.contains(&address) {
                return Err(ConfigError::SameAddress(address));
            }
            normalized.push(address);
        }
        Ok(normalized)
    }

    fn read_token(&self) -> Result<Token, ConfigError> {
        let bytes = match &self.token {
            TokenFrom::Bytes(token) if token.0.is_empty() => return Ok(Token::default()),
            TokenFrom::Bytes(token) => token.0.to_vec(),
            TokenFrom::File(path) => {
                ticketing_input::file::read(path).map_err(|error| ConfigError::File {
                    path: redact::path(path, "token_file"),
                    error,
                })?
            }
        };
        Ok(Token(token::parse(&bytes)?.into()))
    }
}

/// `host:pid`, with the host shortened to fit.
fn default_name(host: &str) -> String {
    let pid = format!(":{}", std::process::id());
    let host = host.chars().filter(char::is_ascii_graphic);
    host.take(CLIENT_NAME_MAX_BYTES - pid.len())
        .chain(pid.chars())
        .collect()
}

#[cfg(unix)]
fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into()
}

#[cfg(not(unix))]
fn host_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_default()
}

fn parse_address(text: &str) -> Result<Address, AddressError> {
    match text.parse()? {
        Address { port: 0, .. } => Err(AddressError::new(
            text,
            "has port 0; write the port on which the server listens",
        )),
        address => Ok(address),
    }
}

fn trusting(ca_file: &Path) -> Result<Arc<ClientConfig>, ConfigError> {
    let config = trust::client_config(ca_file).map_err(|error| ConfigError::CaFile {
        path: redact::path(ca_file, "tls_ca"),
        reason: error.to_string(),
    });
    config.map(Arc::new)
}

#[cfg(test)]
mod tests;
