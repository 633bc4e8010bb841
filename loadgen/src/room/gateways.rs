//! Calls gateways in round-robin order, over a bounded pool of keep-alive connections.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use serde::Deserialize;
use tokio::sync::{Semaphore, SemaphorePermit};
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};

use super::Options;
use crate::checker::STALE_POSITION_NS;
use crate::clock::now_ns;

const TOKEN_VARIABLE: &str = "TICKETING_GATEWAY_TOKEN";
/// For each phase of a call. A gateway responds to a release within 5 s, and to a poll sooner.
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(10));

pub(super) struct Gateways {
    agent: ureq::Agent,
    urls: Vec<String>,
    authorization: Option<String>,
    next: AtomicUsize,
    connections: Semaphore,
    /// When a call last got the leader's reply, and when one last did not.
    pub served_ns: AtomicU64,
    pub failed_ns: AtomicU64,
}

/// The fields of all responses. A call without a response has the `code` of [`NO_RESPONSE`].
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Response {
    pub token: Option<String>,
    pub valid_for_ms: u64,
    pub place: Option<String>,
    pub ahead: Option<u32>,
    pub retry_after_ms: Option<u64>,
    pub released: Option<bool>,
    pub retried: bool,
    pub code: String,
    pub detail: String,
}

const NO_RESPONSE: &str = "no response";

impl Gateways {
    pub fn new(options: &Options) -> Result<Self, String> {
        let read = |path: &Path| {
            std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
        };
        let token = options.bearer_token_file.as_deref().map(read).transpose()?;
        let token = std::env::var(TOKEN_VARIABLE).ok().or(token);
        let pem = options.tls_ca.as_deref().map(read).transpose()?;
        let roots = Vec::from_iter(parse_pem(pem.unwrap_or_default().as_bytes()).filter_map(
            |item| match item {
                Ok(PemItem::Certificate(certificate)) => Some(certificate),
                _ => None,
            },
        ));
        if roots.is_empty() && options.gateway.iter().any(|it| it.starts_with("https:")) {
            return Err("an https URL needs --tls-ca with a PEM certificate".to_owned());
        }
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(rustls::crypto::ring::default_provider().into())
            .root_certs(RootCerts::new_with_certs(&roots));
        let connections = options.connections.into();
        // A global timeout would cost a resolver thread per call.
        let config = ureq::Agent::config_builder()
            .proxy(None)
            .http_status_as_error(false)
            .max_idle_connections(connections * options.gateway.len())
            .max_idle_connections_per_host(connections)
            .timeout_connect(TIMEOUT)
            .timeout_recv_response(TIMEOUT)
            .timeout_recv_body(TIMEOUT)
            .tls_config(tls.build());
        Ok(Self {
            agent: config.build().new_agent(),
            urls: options.gateway.clone(),
            authorization: token.map(|it| format!("Bearer {}", it.trim())),
            next: AtomicUsize::new(0),
            connections: Semaphore::new(connections),
            served_ns: now_ns().into(),
            failed_ns: 0.into(),
        })
    }

    /// Waits, in FIFO order, until `count` calls may start.
    pub async fn reserve(&self, count: u32) -> SemaphorePermit<'_> {
        let permit = self.connections.acquire_many(count).await;
        permit.expect("the semaphore is never closed")
    }

    pub async fn call(self: &Arc<Self>, operation: &'static str, body: String) -> Response {
        let _connection = self.reserve(1).await;
        self.call_reserved(operation, body).await
    }

    pub async fn call_reserved(
        self: &Arc<Self>,
        operation: &'static str,
        body: String,
    ) -> Response {
        let (gateways, sent_ns) = (Arc::clone(self), now_ns());
        let calling = tokio::task::spawn_blocking(move || gateways.post(operation, &body));
        let result = calling.await.unwrap_or_else(|it| Err(it.to_string()));
        let response = result.unwrap_or_else(|detail| Response {
            code: NO_RESPONSE.to_owned(),
            detail,
            ..Response::default()
        });
        // Without a leader, a poll blocks and then gets its last known position.
        let is_served = !matches!(
            &*response.code,
            NO_RESPONSE | "unavailable" | "indeterminate"
        ) && (response.retry_after_ms.is_none()
            || now_ns() - sent_ns < STALE_POSITION_NS);
        let last_ns = if is_served {
            &self.served_ns
        } else {
            &self.failed_ns
        };
        last_ns.store(now_ns(), Relaxed);
        response
    }

    /// Like a proxy, tries the next gateway only if the connection is refused.
    fn post(&self, operation: &str, body: &str) -> Result<Response, String> {
        let (first, count) = (self.next.fetch_add(1, Relaxed), self.urls.len());
        for offset in 0..count {
            let url = &self.urls[(first + offset) % count];
            let mut request = self.agent.post(format!("{url}/v1/{operation}"));
            if let Some(value) = &self.authorization {
                request = request.header("authorization", value);
            }
            let response = match request.content_type("application/json").send(body) {
                Err(ureq::Error::Io(it)) if it.kind() == std::io::ErrorKind::ConnectionRefused => {
                    continue;
                }
                result => result.map_err(|error| format!("{url}: {error}"))?,
            };
            let status = response.status();
            let bytes = response.into_body().read_to_vec();
            return serde_json::from_slice(&bytes.map_err(|error| format!("{url}: {error}"))?)
                .map_err(|_| format!("{url}: {status}, which is not a gateway's response"));
        }
        Err(format!("{}: connection refused", self.urls.join(", ")))
    }
}
