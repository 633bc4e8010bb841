//! Decides what a caller may do, and keeps each role from using up the capacity of the others.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq as _;
use ticketing_core::auth::shared::Shared;
use ticketing_core::auth::token::AuthToken;
use ticketing_security::auth_log::{self, Port};
use ticketing_security::rebinding;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

use super::commands::DISABLED;
use super::{Listen, TOO_MANY_REQUESTS, node_id};
use crate::config::AdminTokens;
use crate::limits::{ADMIN_QUERIES, ADMIN_REQUESTS};
use crate::security::token_tls;

/// The least time between the starts of two requests of the anonymous role, or of the read-only one.
const ADMIN_REQUEST_INTERVAL: Duration = Duration::from_millis(1);

/// Names the node that a request is for: `slot K`, or comma-separated socket addresses. All nodes
/// know the same tokens, so a process on a stopped node's port could forward to any of them.
pub const NODE_HEADER: &str = "ticketing-node";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Role {
    Anonymous,
    Reader,
    Admin,
}

/// The sender of a request. The listener adds it to the request's extensions.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    pub(super) role: Role,
    pub(super) from: SocketAddr,
    /// The local address of the connection.
    pub(super) to: SocketAddr,
}

pub(super) struct AdminAuth {
    pub(super) listen: Listen,
    tokens: Shared<AdminTokens>,
    /// Makes sessions worthless once this process has exited.
    session_salt: [u8; 32],
    /// The requests in progress, by role and [`target`].
    requests: std::sync::Mutex<HashMap<(Role, String), Arc<Semaphore>>>,
    // These are indexed by role.
    turns: [Mutex<Instant>; 2],
    queries: [Semaphore; 3],
}

impl AdminAuth {
    pub(super) fn new(listen: Listen, tokens: Shared<AdminTokens>) -> io::Result<Arc<Self>> {
        let mut session_salt = [0; 32];
        getrandom::fill(&mut session_salt).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Arc::new(Self {
            listen,
            tokens,
            session_salt,
            turns: [Instant::now(); 2].map(Mutex::new),
            requests: Default::default(),
            queries: [ADMIN_QUERIES; 3].map(Semaphore::new),
        }))
    }

    pub(super) fn role(&self, headers: &HeaderMap) -> Role {
        let value = headers.get(header::AUTHORIZATION);
        let Some(shown) = value.and_then(|it| it.as_bytes().strip_prefix(b"Bearer ")) else {
            return Role::Anonymous;
        };
        let tokens = self.tokens.get();
        if tokens.admin.is(shown) {
            Role::Admin
        } else if tokens.read.is(shown) || self.session().as_bytes().ct_eq(shown).into() {
            Role::Reader
        } else {
            Role::Anonymous
        }
    }

    /// The token from which a TLS server name was derived.
    pub(super) fn token_named(&self, name: &str) -> Option<AuthToken> {
        let tokens = self.tokens.get();
        let has_name = |token| {
            token_tls::server_name(token)
                .as_bytes()
                .ct_eq(name.as_bytes())
        };
        [&tokens.admin, &tokens.read]
            .into_iter()
            .find(|&token| !token.is_none() && has_name(token).into())
            .cloned()
    }

    /// Waits for the role's turn to start a request or a TLS handshake. A flood would otherwise take
    /// all of this thread's time, and keep new callers in the listen backlog.
    pub(super) async fn pace(&self, role: Role) {
        if role == Role::Admin {
            return;
        }
        let mut next = self.turns[role as usize].lock().await;
        if *next > Instant::now() {
            sleep_until(*next).await;
        }
        *next = Instant::now() + ADMIN_REQUEST_INTERVAL;
    }

    /// Returns `None` if the role has too many requests in progress for the target of `path`.
    pub(super) fn admit(&self, role: Role, path: &str) -> Option<OwnedSemaphorePermit> {
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        requests.retain(|_, it| it.available_permits() < ADMIN_REQUESTS);
        let semaphore = requests
            .entry((role, target(path)))
            .or_insert_with(|| Semaphore::new(ADMIN_REQUESTS).into());
        Arc::clone(semaphore).try_acquire_owned().ok()
    }

    /// Runs a blocking query to the shards, within the role's share of the helper threads.
    pub(super) async fn query<T: Send + 'static>(
        &self,
        role: Role,
        query: impl FnOnce() -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let _permit = self.queries[role as usize].acquire().await.ok()?;
        tokio::task::spawn_blocking(query).await.ok()?
    }

    fn allows_anonymous_reads(&self) -> bool {
        self.listen.address.ip().is_loopback() && !self.tokens.get().is_required
    }

    /// A read-only credential that lasts until this process exits or either token changes.
    fn session(&self) -> String {
        let tokens = self.tokens.get();
        hex::encode(tokens.read.derive(&tokens.admin.derive(&self.session_salt)))
    }

    fn authorize(&self, role: Role, request: &Request) -> Result<(), (StatusCode, &'static str)> {
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let has_token = request.headers().contains_key(header::AUTHORIZATION);
        let reason = match (role, is_read) {
            (Role::Admin, _) | (Role::Reader, true) => return Ok(()),
            (_, true) if !has_token && self.allows_anonymous_reads() => return Ok(()),
            (_, true) => {
                "the token is missing or wrong; send the read-only token as `Authorization: Bearer \
                 TOKEN`, or give a command --config FILE or TICKETING_READ_TOKEN"
            }
            _ if self.tokens.get().admin.is_none() => DISABLED,
            (Role::Reader, _) => {
                let reason = "the token is read-only; commands require the admin token";
                return Err((StatusCode::FORBIDDEN, reason));
            }
            _ => "the admin token is missing or wrong; send it as `Authorization: Bearer TOKEN`",
        };
        Err((StatusCode::UNAUTHORIZED, reason))
    }

    fn check_node(&self, caller: Caller, headers: &HeaderMap) -> Result<(), String> {
        let Some(wanted) = headers.get(NODE_HEADER) else {
            return Ok(());
        };
        let wanted = wanted.to_str().unwrap_or_default();
        let name = self
            .listen
            .slot
            .map_or("a single node".to_owned(), |slot| format!("slot {slot}"));
        if wanted == name || wanted.split(',').any(|it| it.parse() == Ok(caller.to)) {
            return Ok(());
        }
        Err(format!(
            "the request is for {wanted}, but reached {name} at {}; check what listens on the \
             address, and pass that node's own --config FILE\n",
            caller.to
        ))
    }
}

/// The peer to which a request is relayed, or else its path. Each has its own limit, so that a slow
/// one blocks no other.
fn target(path: &str) -> String {
    let node = path
        .strip_prefix("/peers/")
        .and_then(|it| it.split('/').next());
    match node.map(node_id) {
        // An ID has many spellings.
        Some(id) => id.map(|id| id.to_string()).unwrap_or_default(),
        None => path.to_owned(),
    }
}

/// Guards every route except the probes and the static page.
pub(super) async fn guard(
    State(access): State<Arc<AdminAuth>>,
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Response {
    if let Err((status, reason)) = access.authorize(caller.role, &request) {
        auth_log::failed(Port::Admin, caller.from, reason);
        return (
            status,
            [(header::WWW_AUTHENTICATE, "Bearer")],
            format!("{reason}\n"),
        )
            .into_response();
    }
    if let Err(reason) = access.check_node(caller, request.headers()) {
        return (StatusCode::MISDIRECTED_REQUEST, reason).into_response();
    }
    let Some(permit) = access.admit(caller.role, request.uri().path()) else {
        return TOO_MANY_REQUESTS.into_response();
    };
    // Work on helper threads and peers continues if the caller hangs up, so it must stay counted.
    let task = tokio::spawn(async move { (next.run(request).await, permit) });
    task.await.expect("a panic ends the process").0
}

/// Rejects unexpected Host headers while reads need no token. Otherwise a remote web page could read
/// through DNS rebinding.
pub(super) async fn check_host(
    State(access): State<Arc<AdminAuth>>,
    request: Request,
    next: Next,
) -> Response {
    if !access.allows_anonymous_reads() || rebinding::is_local_name(request.headers()) {
        return next.run(request).await;
    }
    let reason = "the Host header must be an IP address or localhost; behind a proxy, set \
                  require_read_token = true\n";
    (StatusCode::FORBIDDEN, reason).into_response()
}

/// Exchanges a token for a session. An open dashboard keeps polling after its node has stopped, and
/// would otherwise send the token to the next process on the port.
pub(super) async fn session(
    Extension(access): Extension<Arc<AdminAuth>>,
    Extension(caller): Extension<Caller>,
) -> Response {
    match caller.role {
        Role::Anonymous => {
            (StatusCode::UNAUTHORIZED, "a session requires a token\n").into_response()
        }
        _ => (
            [(header::CACHE_CONTROL, "no-store")],
            Json(access.session()),
        )
            .into_response(),
    }
}
