//! HTTP requests to one node's admin server.

use std::io::ErrorKind::{BrokenPipe, ConnectionReset, InvalidData, UnexpectedEof};

use serde::de::DeserializeOwned;
use ticketing_core::auth::token::ADMIN_TOKEN_VARIABLE;
use ticketing_core::channels::admin::AdminResult;
use ticketing_node::admin::{CommandBody, MemberStatus, NODE_HEADER, NodeStatus, Submission};
use ticketing_node::config::AdminAccess;
use ureq::RequestBuilder;
use ureq::http::{Response, StatusCode};

use super::agent;
use crate::Failure;

/// How often a read is tried if its connection is closed. A flood from the same source address, as
/// on loopback, can evict a connection before its first byte.
const READ_ATTEMPTS: u32 = 5;
/// Larger than the longest possible lock listing.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
/// The Host header. A server on loopback rejects other names, even if they resolve to its address.
const HOST: &str = "localhost";

/// A node's admin server, reached directly or through one of its peers.
#[derive(Clone)]
pub(crate) struct Endpoint {
    access: AdminAccess,
    /// The cluster that the node must belong to, if known.
    cluster_id: Option<String>,
    agent: ureq::Agent,
    origin: String,
    /// The start of every path; empty unless the node relays to a peer.
    prefix: String,
}

impl Endpoint {
    pub(super) fn new(access: AdminAccess, cluster_id: Option<String>) -> Self {
        let (agent, origin) = agent::connect(&access);
        Self {
            access,
            cluster_id,
            agent,
            origin,
            prefix: String::new(),
        }
    }

    /// The endpoint of another member, reached through this admin address.
    pub(crate) fn peer(&self, member: &MemberStatus) -> Self {
        Self {
            prefix: format!("/peers/{}", member.node_id),
            ..self.clone()
        }
    }

    pub(crate) fn name(&self) -> String {
        format!("{}{}", self.access.address, self.prefix)
    }

    pub(crate) fn status(&self) -> Result<NodeStatus, Failure> {
        let status: NodeStatus = self.get("/status", &[])?;
        let found = status.cluster.as_ref().map(|it| &it.cluster_id);
        if let Some(expected) = &self.cluster_id
            && found != Some(expected)
        {
            return Err(Failure::failed(format!(
                "{} is not a node of cluster {expected}; run the command on a node's host",
                self.name()
            )));
        }
        Ok(status)
    }

    pub(crate) fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<T, Failure> {
        let (name, mut attempts) = (self.name() + path, 1);
        loop {
            let request = self.with_headers(self.agent.get(self.url(path)))?;
            match request.query_pairs(query.iter().copied()).call() {
                Err(ureq::Error::Io(error))
                    if attempts < READ_ATTEMPTS
                        && matches!(error.kind(), ConnectionReset | BrokenPipe | UnexpectedEof) =>
                {
                    attempts += 1
                }
                response => return parse(&name, read(&name, response)?),
            }
        }
    }

    /// Sends a command once. After an error, it is unknown whether the command ran.
    pub(super) fn send(&self, command: &CommandBody) -> Result<AdminResult, Failure> {
        let url = self.name() + "/commands";
        let submission = Submission {
            command: command.clone(),
            by: ticketing_console::operator(),
        };
        let body = serde_json::to_string(&submission).map_err(Failure::failed)?;
        let request = self.agent.post(self.url("/commands"));
        let mut request = self.with_headers(request.content_type("application/json"))?;
        // Other commands have the same effect through any node, so they may use any tunnel.
        if command.is_local() && self.access.slot.is_none() {
            let addresses = self.access.address.resolve().map_err(Failure::failed)?;
            let addresses = Vec::from_iter(addresses.iter().map(ToString::to_string));
            request = request.header(NODE_HEADER, addresses.join(","));
        }
        match read(&url, request.send(body))? {
            // Retrying cannot fix a 4xx error.
            (status, message) if status.is_client_error() && !message.is_empty() => {
                Ok(AdminResult::Refused { message })
            }
            response => parse(&url, response),
        }
    }

    fn url(&self, path: &str) -> String {
        format!("{}{}{path}", self.origin, self.prefix)
    }

    fn with_headers<B>(
        &self,
        mut request: RequestBuilder<B>,
    ) -> Result<RequestBuilder<B>, Failure> {
        if !self.access.token.is_none() {
            request = request.header("Authorization", self.bearer()?);
        }
        if let Some(slot) = self.access.slot {
            request = request.header(NODE_HEADER, format!("slot {slot}"));
        }
        Ok(request.header("Host", HOST))
    }

    /// The value of the Authorization header.
    pub(super) fn bearer(&self) -> Result<String, Failure> {
        if self.access.token.is_none() {
            return Err(Failure::bad_usage(format!(
                "this command requires the admin token; use sudo, pass --config FILE or --dir DIR, or set {ADMIN_TOKEN_VARIABLE}"
            )));
        }
        Ok(format!(
            "Bearer {}",
            String::from_utf8_lossy(self.access.token.bytes())
        ))
    }
}

fn read(
    url: &str,
    response: Result<Response<ureq::Body>, ureq::Error>,
) -> Result<(StatusCode, String), Failure> {
    let failed = |error: ureq::Error| {
        let remedy = match &error {
            ureq::Error::Io(error) if error.kind() == InvalidData => {
                // The TLS error is only a symptom.
                return Failure::failed(format!(
                    "cannot fetch {url}: the admin token or read-only token is missing or wrong on \
                     one side, or another program listens on the address; check --config, --dir or \
                     {ADMIN_TOKEN_VARIABLE}. The server did not prove that it knows the token, so \
                     the token was not sent ({error})"
                ));
            }
            ureq::Error::Protocol(_) => {
                "the reply is not HTTP; check that this is the node's admin port, not its client or \
                 peer port"
            }
            _ => {
                "check that the node is running with this admin address (`journalctl -u ticketing` says why \
                 a service is not), and run the command on its host if that is on loopback; \
                 select another node with --admin, --config or --dir"
            }
        };
        Failure::failed(format!("cannot fetch {url}: {error}; {remedy}"))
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
