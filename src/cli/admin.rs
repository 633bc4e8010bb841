//! HTTP client for the nodes' admin servers.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

use super::Failure;
use crate::address::Address;
use crate::admin::{CommandBody, NodeStatus, Submission};
use crate::channels::admin::AdminResult;
use crate::channels::inspect::LockStatus;
use crate::config::Config;
use crate::security::token::{ADMIN_TOKEN_VARIABLE, Token};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Larger than the longest possible lock listing.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Flags that select the nodes to contact.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct Nodes {
    /// A node's config file, from which the admin address and token are read.
    #[arg(long, value_name = "FILE", conflicts_with = "admin")]
    config: Option<PathBuf>,
    /// Comma-separated admin addresses. Commands that change state also need TICKETING_ADMIN_TOKEN.
    #[arg(
        long,
        value_name = "ADDR",
        value_delimiter = ',',
        required_unless_present = "config"
    )]
    admin: Vec<Address>,
}

pub(super) struct AdminClient {
    addresses: Vec<Address>,
    token: Token,
    agent: ureq::Agent,
}

impl Nodes {
    /// Resolves the flags to admin addresses and a token.
    pub(super) fn find(&self) -> Result<AdminClient, Failure> {
        let agent = ureq::Agent::config_builder()
            .timeout_global(Some(REQUEST_TIMEOUT))
            .http_status_as_error(false)
            .build()
            .into();
        let Some(file) = &self.config else {
            let token = match std::env::var_os(ADMIN_TOKEN_VARIABLE) {
                Some(value) if !value.is_empty() => {
                    let value = value.into_encoded_bytes();
                    Token::new(&value, ADMIN_TOKEN_VARIABLE).map_err(Failure::bad_usage)?
                }
                _ => Token::none(),
            };
            return Ok(AdminClient {
                addresses: self.admin.clone(),
                token,
                agent,
            });
        };
        let config = Config::from_file(file).map_err(Failure::bad_usage)?;
        let admin = config.admin.ok_or_else(|| {
            Failure::bad_usage(format!(
                "{} has no admin address: add admin = \"127.0.0.1:7225\"",
                file.display()
            ))
        })?;
        Ok(AdminClient {
            addresses: vec![admin],
            token: config.admin_token,
            agent,
        })
    }
}

impl AdminClient {
    /// The number of admin addresses.
    pub(super) fn len(&self) -> usize {
        self.addresses.len()
    }

    /// Fetches every node's status.
    pub(super) fn statuses(&self) -> Vec<(Address, Result<NodeStatus, Failure>)> {
        let fetch = |address: &Address| (address.clone(), self.status(address));
        self.addresses.iter().map(fetch).collect()
    }

    fn status(&self, admin: &Address) -> Result<NodeStatus, Failure> {
        let unreachable = |error: ureq::Error| {
            Failure::failed(format!(
                "cannot fetch http://{admin}/status: {error}; is the node running with --admin \
                 {admin}?"
            ))
        };
        self.get(admin, "/status", &[]).map_err(unreachable)?
    }

    /// Fetches the locks that match `query`, hottest first.
    pub(super) fn locks(
        &self,
        admin: &Address,
        query: &[(&str, &str)],
    ) -> Result<Vec<LockStatus>, Failure> {
        let unreachable = |error: ureq::Error| {
            Failure::failed(format!("cannot fetch http://{admin}/locks: {error}"))
        };
        self.get(admin, "/locks", query).map_err(unreachable)?
    }

    /// Fetches JSON. The outer error is a transport failure, the inner one a bad response.
    fn get<T: DeserializeOwned>(
        &self,
        admin: &Address,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<Result<T, Failure>, ureq::Error> {
        let url = format!("http://{admin}{path}");
        let mut request = self.agent.get(&url).query_pairs(query.iter().copied());
        // Send the admin token only to remote nodes; GET requests over loopback do not need it.
        if !admin.host.is_loopback()
            && let Ok(token) = std::str::from_utf8(self.token.bytes())
        {
            request = request.header("Authorization", format!("Bearer {token}"));
        }
        let mut response = request.call()?;
        let status = response.status();
        let text = response
            .body_mut()
            .with_config()
            .limit(RESPONSE_BYTES_MAX)
            .read_to_string()?;
        if !status.is_success() {
            return Ok(Err(Failure::failed(format!(
                "{url}: {status}: {}",
                text.trim()
            ))));
        }
        Ok(serde_json::from_str(&text).map_err(|error| {
            Failure::failed(format!(
                "unexpected response from {url}: {error}; check the address and the node's version"
            ))
        }))
    }

    /// Sends a command to each node in turn until one accepts it. Calls `progress` with the reason
    /// for each retry.
    pub(super) fn submit(
        &self,
        command: &CommandBody,
        within: Duration,
        mut progress: impl FnMut(&str),
    ) -> Result<(), Failure> {
        let token = self.token_text()?;
        let deadline = Instant::now() + within;
        let mut last = Failure::failed("no admin address was given");
        // Whether an earlier attempt may have executed the command without confirming it.
        let mut may_be_done = false;
        loop {
            for address in &self.addresses {
                match self.send(address, token, command) {
                    Ok(AdminResult::Accepted) => return Ok(()),
                    Ok(AdminResult::Refused { message }) if may_be_done => {
                        return Err(Failure::failed(format!(
                            "{message}; an earlier attempt may have succeeded"
                        )));
                    }
                    Ok(AdminResult::Refused { message }) => return Err(Failure::failed(message)),
                    Ok(AdminResult::Later { message }) => {
                        may_be_done = true;
                        progress(&message);
                        last = Failure::failed(format!("timed out after {within:?}: {message}"));
                    }
                    Ok(AdminResult::NotLeader { leader_slot }) => {
                        last = Failure::failed(match leader_slot {
                            Some(slot) => format!(
                                "the node at {address} is not the leader; send the command to \
                                 slot {slot} (--admin accepts a comma-separated list)"
                            ),
                            None => format!(
                                "the node at {address} is not the leader and does not know of one"
                            ),
                        });
                    }
                    Err(failure) => {
                        may_be_done = true;
                        last = failure;
                    }
                }
            }
            if Instant::now() + RETRY_INTERVAL > deadline {
                return Err(last);
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    fn token_text(&self) -> Result<&str, Failure> {
        let token = std::str::from_utf8(self.token.bytes()).map_err(|_| {
            Failure::bad_usage("the admin token must be valid UTF-8 to be sent in an HTTP header")
        })?;
        if token.is_empty() {
            return Err(Failure::bad_usage(format!(
                "admin commands require the admin token; pass --config FILE or set \
                 {ADMIN_TOKEN_VARIABLE}"
            )));
        }
        Ok(token)
    }

    fn send(
        &self,
        admin: &Address,
        token: &str,
        command: &CommandBody,
    ) -> Result<AdminResult, Failure> {
        let failed = |error: ureq::Error| {
            Failure::failed(format!("no response from http://{admin}/commands: {error}"))
        };
        let submission = Submission {
            command: command.clone(),
            by: operator(),
        };
        let body = serde_json::to_string(&submission).map_err(Failure::failed)?;
        let mut response = self
            .agent
            .post(format!("http://{admin}/commands"))
            .header("Authorization", format!("Bearer {token}"))
            .header("Content-Type", "application/json")
            .send(body)
            .map_err(failed)?;
        let status = response.status();
        let text = response.body_mut().read_to_string().map_err(failed)?;
        if status.is_client_error() {
            // Retrying cannot fix a 4xx error.
            let message = match text.trim() {
                "" => format!("http://{admin}/commands: {status}: is that a node's admin address?"),
                message => message.to_owned(),
            };
            return Ok(AdminResult::Refused { message });
        }
        if !status.is_success() {
            return Err(Failure::failed(format!(
                "http://{admin}/commands: {status}: {text}"
            )));
        }
        serde_json::from_str(&text)
            .map_err(|error| Failure::failed(format!("http://{admin}/commands: {error}")))
    }
}

/// `user@host`, for the audit log.
fn operator() -> String {
    let account = ["SUDO_USER", "USER", "LOGNAME"]
        .into_iter()
        .find_map(|name| std::env::var(name).ok().filter(|name| !name.is_empty()));
    let machine = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    format!("{}@{machine}", account.as_deref().unwrap_or("unknown"))
}
