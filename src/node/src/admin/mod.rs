//! The admin HTTP server: metrics, health probes, status, lock listings and admin commands.
//!
//! It runs on its own thread and reads published counters. Shards process its queries
//! incrementally, so that monitoring does not delay clients.

mod access;
mod audit;
mod commands;
mod credential_metrics;
mod dashboard;
pub mod health;
mod history;
mod listener;
mod metrics;
mod relay;
mod rooms;
mod shards;
mod view;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

pub use access::NODE_HEADER;
use access::{AdminAuth, Caller, Role};
pub use audit::AuditLog;
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::middleware;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
pub use commands::{CommandBody, CommandHandler, Submission, node_id};
use history::History;
use relay::Relay;
pub use rooms::{Rooms, room_name, unknown_room};
use serde::{Deserialize, Serialize};
pub use shards::Shards;
use ticketing_core::auth::shared::Shared;
use ticketing_core::channels::admin::RelayChannel;
use ticketing_core::channels::inspect::{Expiry, LockFilter, LockStatus};
use ticketing_core::metrics::cluster_view::LeaderChange;
use ticketing_security::tls::Acceptor;
use tokio::task::LocalSet;
pub use view::{
    Channels, ClusterStatus, MemberStatus, NodeStatus, NodeView, ProblemStatus, SecretsStatus,
};

use crate::limits::{ADMIN_HELPERS, LISTEN_BACKLOG, LOCKS_LISTED_MAX};

/// How long a scrape waits for the rooms.
const SCRAPE_ROOMS_TIMEOUT: Duration = Duration::from_millis(500);
/// Effectively forever, so that the admin server's blocking pool is never empty. tokio panics if
/// the pool is empty and spawning a thread fails.
const ADMIN_HELPER_KEEP_ALIVE: Duration = Duration::from_secs(365 * 24 * 3_600);
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

/// Where and how the admin server listens.
#[derive(Debug)]
pub struct Listen {
    pub address: SocketAddr,
    /// If set, plain HTTP is refused.
    pub tls: Option<Shared<Acceptor>>,
    /// `None` in single mode.
    pub slot: Option<u8>,
}

/// Starts the admin server and returns its bound address.
///
/// # Errors
/// The address cannot be bound or the thread cannot be started.
pub fn start(
    listen: Listen,
    view: Arc<NodeView>,
    command_handler: CommandHandler,
    to_peers: RelayChannel,
) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind(listen.address)?;
    let bound = listener.local_addr()?;
    // With the default backlog, a burst of connections would make the kernel drop a health probe.
    rustix::net::listen(&listener, LISTEN_BACKLOG)?;
    listener.set_nonblocking(true)?;
    let access = AdminAuth::new(listen, command_handler.tokens.clone())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(ADMIN_HELPERS)
        .thread_keep_alive(ADMIN_HELPER_KEEP_ALIVE)
        .build()?;
    // Start a blocking thread early. tokio panics if its pool is empty and spawning a thread fails.
    drop(runtime.spawn_blocking(|| ()));
    let listener = {
        let _context = runtime.enter();
        tokio::net::TcpListener::from_std(listener)?
    };
    let command_handler = Arc::new(command_handler);
    let history = Arc::<History>::default();
    let relay = Relay::new(to_peers, &view, &command_handler, &history, &access);
    let shards = command_handler.shards.clone();
    runtime.spawn(history::run(
        Arc::clone(&view),
        shards,
        Arc::clone(&history),
        {
            let relay = Arc::clone(&relay);
            move |peer, sample| relay.send_sample(peer, sample)
        },
    ));
    let router = router(view, command_handler, history, relay.routes(), &access);
    runtime.spawn(relay.run());
    std::thread::Builder::new()
        .name("admin".into())
        .spawn(move || {
            LocalSet::new().block_on(&runtime, listener::serve(listener, router, access))
        })?;
    Ok(bound)
}

fn router(
    view: Arc<NodeView>,
    command_handler: Arc<CommandHandler>,
    history: Arc<History>,
    relay_routes: Router,
    access: &Arc<AdminAuth>,
) -> Router {
    let shards = command_handler.shards.clone();
    let command_routes = Router::new()
        .route("/commands", post(commands::handle))
        .with_state(command_handler);
    let guarded = Router::new()
        .route("/metrics", get(exposition).layer(Extension(shards.clone())))
        .route("/status", get(status))
        .with_state(Arc::clone(&view))
        .merge(
            Router::new()
                .route("/locks", get(locks))
                .route("/rooms", get(rooms))
                .route("/events", get(events))
                .with_state(shards),
        )
        .route("/history", get(history::handle).with_state(history))
        .route("/session", get(access::session))
        .merge(command_routes)
        .merge(relay_routes)
        .layer(middleware::map_response(escape_body))
        .layer(middleware::from_fn_with_state(
            Arc::clone(access),
            access::guard,
        ));
    Router::new()
        .route("/", get(dashboard::page))
        .route("/healthz", get(health))
        .route("/readyz", get(ready))
        .with_state(view)
        .merge(guarded)
        .layer(middleware::from_fn_with_state(
            Arc::clone(access),
            access::check_host,
        ))
        .layer(Extension(Arc::clone(access)))
}

/// Responses reach terminals through `curl`, and JSON itself escapes only some control characters.
async fn escape_body(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX)
        .await
        .expect("the body is in memory");
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(
        head,
        ticketing_console::escape(String::from_utf8_lossy(&body)).into(),
    )
}

#[derive(Debug, Serialize, Deserialize)]
struct LocksQuery {
    key: Option<String>,
    #[serde(default)]
    prefix: String,
    top: Option<usize>,
}

impl LocksQuery {
    /// Returns `None` if the shards do not reply in time.
    async fn run(self, shards: Shards, access: &AdminAuth, role: Role) -> Option<Vec<LockStatus>> {
        let wanted = match self.key {
            Some(key) => LockFilter::Key(key.into_bytes().into()),
            None => LockFilter::Hottest {
                limit: self.top.unwrap_or(LOCKS_LISTED_MAX).min(LOCKS_LISTED_MAX),
                prefix: self.prefix.into_bytes().into(),
            },
        };
        access
            .query(role, move || shards.locks(&wanted, LISTING_TIMEOUT))
            .await
    }
}

async fn locks(
    State(shards): State<Shards>,
    Extension(access): Extension<Arc<AdminAuth>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<LocksQuery>,
) -> impl IntoResponse {
    query
        .run(shards, &access, caller.role)
        .await
        .map(Json)
        .ok_or(SHARDS_TIMED_OUT)
}

async fn rooms(
    State(shards): State<Shards>,
    Extension(access): Extension<Arc<AdminAuth>>,
    Extension(caller): Extension<Caller>,
) -> impl IntoResponse {
    let rooms = access.query(caller.role, move || shards.rooms(LISTING_TIMEOUT));
    rooms.await.map(Json).ok_or(SHARDS_TIMED_OUT)
}

/// The response of `/events`.
#[derive(Debug, Serialize)]
struct Events {
    leader_changes: Vec<LeaderChange>,
    expiries: Vec<Expiry>,
}

async fn events(
    State(shards): State<Shards>,
    Extension(access): Extension<Arc<AdminAuth>>,
    Extension(caller): Extension<Caller>,
) -> Response {
    let cluster = shards.cluster.clone();
    let leader_changes = cluster.map_or_else(Vec::new, |cluster| cluster.leader_changes());
    let found = access
        .query(caller.role, move || shards.expiries(LISTING_TIMEOUT))
        .await;
    match found {
        Some(expiries) => Json(Events {
            leader_changes,
            expiries,
        })
        .into_response(),
        _ => SHARDS_TIMED_OUT.into_response(),
    }
}

const SHARDS_TIMED_OUT: (StatusCode, &str) = (
    StatusCode::SERVICE_UNAVAILABLE,
    "the shards did not reply in time; try again\n",
);
const TOO_MANY_REQUESTS: (StatusCode, &str) = (
    StatusCode::SERVICE_UNAVAILABLE,
    "too many admin requests are in progress; try again\n",
);
const STALLED: (StatusCode, &str) = (StatusCode::SERVICE_UNAVAILABLE, "an executor is stalled\n");

async fn health(State(view): State<Arc<NodeView>>) -> impl IntoResponse {
    if view.stalls.current.get() > 0 {
        STALLED
    } else {
        (StatusCode::OK, "alive\n")
    }
}

/// Fails only if this node cannot serve now: taking working nodes out of service would turn a loss of
/// redundancy into an outage. The body lists the problems of all members.
async fn ready(State(view): State<Arc<NodeView>>) -> impl IntoResponse {
    let can_serve = view.health().allows_serving();
    let problems = view.status().problems;
    let (code, summary) = match view.is_serving() {
        _ if view.stalls.current.get() > 0 => STALLED,
        false => (StatusCode::SERVICE_UNAVAILABLE, "not serving\n"),
        true if !can_serve => (StatusCode::SERVICE_UNAVAILABLE, "unhealthy\n"),
        true if !problems.is_empty() => (StatusCode::OK, "degraded\n"),
        true => (StatusCode::OK, "serving\n"),
    };
    let lines = problems.into_iter().map(|problem| problem.message + "\n");
    (code, summary.to_owned() + &lines.collect::<String>())
}

async fn exposition(
    State(view): State<Arc<NodeView>>,
    Extension(shards): Extension<Shards>,
    Extension(access): Extension<Arc<AdminAuth>>,
    Extension(caller): Extension<Caller>,
) -> impl IntoResponse {
    const TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    // A stalled shard costs only the rooms' metrics.
    let rooms = access.query(caller.role, move || shards.rooms(SCRAPE_ROOMS_TIMEOUT));
    let rooms = tokio::time::timeout(SCRAPE_ROOMS_TIMEOUT, rooms).await;
    let reason = match metrics::encode(&view, rooms.ok().flatten().unwrap_or_default()) {
        Ok(text) => return (StatusCode::OK, [(header::CONTENT_TYPE, TYPE)], text),
        Err(error) => error.to_string(),
    };
    (
        StatusCode::INTERNAL_SERVER_ERROR,
        [(header::CONTENT_TYPE, "text/plain")],
        reason,
    )
}

async fn status(State(view): State<Arc<NodeView>>) -> Json<NodeStatus> {
    Json(view.report())
}

#[cfg(test)]
mod tests {
    use ticketing_core::auth::token::AuthToken;
    use ticketing_core::channels::{Doorbell, channel};
    use ticketing_core::metrics::counters::ReplicaCounters;
    use ticketing_raftlog::{Durability, NodeId};

    use super::*;
    use crate::config::AdminTokens;

    const TOKEN: &str = "0123456789abcdef";

    pub(super) fn settings(address: [u8; 4], has_token: bool) -> (Listen, Shared<AdminTokens>) {
        let admin = match has_token {
            true => AuthToken::new(TOKEN.as_bytes(), "a test").expect("long enough"),
            false => AuthToken::none(),
        };
        let listen = Listen {
            address: (address, 0).into(),
            tls: None,
            slot: None,
        };
        let tokens = AdminTokens {
            admin,
            read: AuthToken::none(),
            is_required: false,
        };
        (listen, Shared::new(tokens))
    }

    fn serve(address: [u8; 4], has_token: bool) -> SocketAddr {
        let counters = Arc::new(ReplicaCounters::new(0));
        let id = NodeId([1; 16]);
        let view = NodeView::new(id, Durability::Sync, Vec::new(), counters, None);
        let shards = Shards {
            to_shards: Vec::new(),
            key_seed: 0,
            cluster: None,
        };
        let (listen, tokens) = settings(address, has_token);
        let command_handler = CommandHandler {
            to_replica: channel(1, &Doorbell::new()).0,
            shards,
            tokens,
            audit: AuditLog::start("/nonexistent".as_ref(), 0, Default::default())
                .expect("started"),
        };
        let bound = start(
            listen,
            Arc::new(view),
            command_handler,
            RelayChannel::pair(&Arc::default(), &Arc::default()).0,
        )
        .expect("served");
        ([127, 0, 0, 1], bound.port()).into()
    }

    fn fetch(
        address: SocketAddr,
        path: &str,
        headers: &[(&str, &str)],
    ) -> ureq::http::Response<ureq::Body> {
        let agent: ureq::Agent = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .build()
            .into();
        let mut request = agent.get(format!("http://{address}{path}"));
        for &(name, value) in headers {
            request = request.header(name, value);
        }
        request.call().expect("a reply")
    }

    fn code(address: SocketAddr, path: &str, token: Option<&str>) -> u16 {
        let bearer = token.map(|token| format!("Bearer {token}"));
        let bearer = bearer.as_deref().map(|bearer| ("Authorization", bearer));
        let response = fetch(address, path, &bearer.into_iter().collect::<Vec<_>>());
        response.status().as_u16()
    }

    #[test]
    fn dashboard_is_public_and_has_a_strict_policy() {
        for address in [[127, 0, 0, 1], [0, 0, 0, 0]] {
            let response = fetch(serve(address, true), "/", &[]);
            assert_eq!(response.status().as_u16(), 200);
            let policy = response.headers()["content-security-policy"].to_str();
            let policy = policy.expect("text");
            assert!(policy.starts_with("default-src 'none'; script-src 'nonce-"));
            assert!(policy.contains("connect-src 'self'"), "{policy}");
        }
    }

    #[test]
    fn loopback_rejects_other_host_names() {
        let loopback = serve([127, 0, 0, 1], true);
        for path in [
            "/",
            "/status",
            "/metrics",
            "/locks",
            "/events",
            "/history",
            "/commands",
            "/readyz",
        ] {
            let response = fetch(loopback, path, &[("Host", "evil.example:7225")]);
            assert_eq!(response.status().as_u16(), 403, "{path}");
        }
        let response = fetch(loopback, "/status", &[("Host", "localhost:7225")]);
        assert_eq!(response.status().as_u16(), 200);
        // A public address accepts any Host header, because the admin token protects the data.
        let everywhere = serve([0, 0, 0, 0], true);
        let response = fetch(everywhere, "/", &[("Host", "node-1.example")]);
        assert_eq!(response.status().as_u16(), 200);
    }

    #[test]
    fn public_address_requires_token_except_for_probes() {
        let loopback = serve([127, 0, 0, 1], true);
        for path in [
            "/status", "/metrics", "/locks", "/rooms", "/events", "/history",
        ] {
            assert_eq!(code(loopback, path, None), 200, "{path} on loopback");
        }
        for (has_token, right) in [(true, 200), (false, 401)] {
            let everywhere = serve([0, 0, 0, 0], has_token);
            assert_eq!(code(everywhere, "/peers/any/status", None), 401);
            assert_eq!(code(everywhere, "/healthz", None), 200);
            assert_eq!(
                code(everywhere, "/readyz", None),
                503,
                "/readyz should fail while the node is starting"
            );
            for path in [
                "/status", "/metrics", "/locks", "/rooms", "/events", "/history",
            ] {
                assert_eq!(code(everywhere, path, None), 401, "{path}");
                assert_eq!(code(everywhere, path, Some("0123456789abcdeF")), 401);
                assert_eq!(code(everywhere, path, Some(TOKEN)), right, "{path}");
            }
        }
    }
}
