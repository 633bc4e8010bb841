//! HTTP requests to one node's admin server.

use std::time::Duration;

use serde::de::DeserializeOwned;
use ureq::http::{Response, StatusCode};

use crate::admin::{CommandBody, MemberStatus, NodeStatus, Submission};
use crate::channels::admin::AdminResult;
use crate::cli::Failure;
use crate::config::AdminAccess;
use crate::limits::ADMIN_RELAY_TIMEOUT;
use crate::security::token::ADMIN_TOKEN_VARIABLE;

const REQUEST_TIMEOUT: Duration = ADMIN_RELAY_TIMEOUT.saturating_add(Duration::from_millis(500));
/// Larger than the longest possible lock listing.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
/// The Host header. A server on loopback rejects other names, even if they resolve to its address.
const HOST: &str = "localhost";

/// A node's admin server, reached directly or through one of its peers.
#[derive(Clone)]
pub(in crate::cli) struct Endpoint {
    pub(in crate::cli) url: String,
    access: AdminAccess,
    /// The cluster that the node must belong to, if known.
    cluster_id: Option<String>,
    agent: ureq::Agent,
}

impl Endpoint {
    pub(super) fn new(access: AdminAccess, cluster_id: Option<String>) -> Self {
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(REQUEST_TIMEOUT))
            .http_status_as_error(false)
            // A proxy from the environment would see the admin token, and cannot reach loopback.
            .proxy(None);
        Self {
            url: format!("http://{}", access.address),
            access,
            cluster_id,
            agent: config.build().into(),
        }
    }

    /// The endpoint of another member, reached through this admin address.
    pub(in crate::cli) fn peer(&self, member: &MemberStatus) -> Self {
        Self {
            url: format!("http://{}/peers/{}", self.access.address, member.node_id),
            ..self.clone()
        }
    }

    pub(in crate::cli) fn status(&self) -> Result<NodeStatus, Failure> {
        let status: NodeStatus = self.get("/status", &[])?;
        let found = status.cluster.as_ref().map(|it| &it.cluster_id);
        if let Some(expected) = &self.cluster_id
            && found != Some(expected)
        {
            return Err(Failure::failed(format!(
                "{} is not a node of cluster {expected}; run the command on a node's host",
                self.url
            )));
        }
        Ok(status)
    }

    pub(in crate::cli) fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<T, Failure> {
        let url = format!("{}{path}", self.url);
        let request = || {
            self.agent
                .get(&url)
                .header("Host", HOST)
                .query_pairs(query.iter().copied())
        };
        let mut response = read(&url, request().call())?;
        // The token travels unencrypted, so send it only if the node requires it.
        if response.0 == StatusCode::UNAUTHORIZED {
            response = read(
                &url,
                request().header("Authorization", self.bearer()?).call(),
            )?;
        }
        parse(&url, response)
    }

    /// Sends a command once. After an error, it is unknown whether the command ran.
    pub(super) fn send(&self, command: &CommandBody) -> Result<AdminResult, Failure> {
        let url = format!("{}/commands", self.url);
        let submission = Submission {
            command: command.clone(),
            by: operator(),
        };
        let body = serde_json::to_string(&submission).map_err(Failure::failed)?;
        let request = self
            .agent
            .post(&url)
            .header("Host", HOST)
            .header("Authorization", self.bearer()?)
            .header("Content-Type", "application/json");
        match read(&url, request.send(body))? {
            // Retrying cannot fix a 4xx error.
            (status, message) if status.is_client_error() && !message.is_empty() => {
                Ok(AdminResult::Refused { message })
            }
            response => parse(&url, response),
        }
    }

    /// The value of the Authorization header.
    pub(super) fn bearer(&self) -> Result<String, Failure> {
        match str::from_utf8(self.access.token.bytes()) {
            Ok("") => Err(Failure::bad_usage(format!(
                "this command requires the admin token; pass --config FILE or set {ADMIN_TOKEN_VARIABLE}"
            ))),
            Ok(token) => Ok(format!("Bearer {token}")),
            Err(_) => Err(Failure::bad_usage(
                "the admin token must be valid UTF-8 to be sent in an HTTP header",
            )),
        }
    }
}

fn read(
    url: &str,
    response: Result<Response<ureq::Body>, ureq::Error>,
) -> Result<(StatusCode, String), Failure> {
    let failed = |error| {
        Failure::failed(format!(
            "cannot fetch {url}: {error}; check that the node is running, and run the command on \
             its host if its admin address is on loopback"
        ))
    };
    let (head, body) = response.map_err(failed)?.into_parts();
    let text = body
        .into_with_config()
        .limit(RESPONSE_BYTES_MAX)
        .read_to_string();
    Ok((head.status, text.map_err(failed)?.trim().to_owned()))
}

fn parse<T: DeserializeOwned>(
    url: &str,
    (status, text): (StatusCode, String),
) -> Result<T, Failure> {
    if !status.is_success() {
        return Err(Failure::failed(format!("{url}: {status}: {text}")));
    }
    serde_json::from_str(&text).map_err(|error| {
        Failure::failed(format!(
            "unexpected response from {url}: {error}; check the address and the node's version"
        ))
    })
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
