//! Serves the proxies' connections, and turns decisions into responses.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use axum::http::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_TYPE, LOCATION, REFERRER_POLICY, RETRY_AFTER, SET_COOKIE,
};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use socket2::SockRef;
use ticketing_security::auth_log::{self, Port};
use ticketing_security::tls::TLS_HANDSHAKE;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;

use super::admission::{Admission, Decision};
use super::api::application_token;
use super::cookie::Scope;
use super::limits::{DECISION_TIMEOUT, HEAD_BYTES_MAX};
use super::notice::{Notice, State};
use super::page::PageRequest;
use super::request::Visit;
use super::{Rooms, WaitingPage, cookie};
use crate::access::Transport;
use crate::drain::{refuse_connections, wait_until};
use crate::idle::{IdleSet, IdleTimer, Trust};
use crate::limits::{ELECTION_MAX, OUTAGE_CHECK_INTERVAL, STARTUP_WAIT, sockets_max};
use crate::metrics::RoomMetrics;
use crate::{Capacity, GatewayAuth, Phase, accept};

const ROOM: HeaderName = HeaderName::from_static("ticketing-room");
const VISITOR: HeaderName = HeaderName::from_static("ticketing-visitor");
const BODY: HeaderName = HeaderName::from_static("ticketing-body");
const ACCEL_REDIRECT: HeaderName = HeaderName::from_static("x-accel-redirect");
const TEXT: &str = "text/plain; charset=utf-8";
const HTML: &str = "text/html; charset=utf-8";
const UNKNOWN_PATH: &str = "unknown path; the proxy must ask for /rooms/NAME, or nginx for \
    /auth-request/NAME. Locks and metrics are at the gateway's --listen address";
const NEEDS_TLS: &str = "the gateway requires TLS; make the proxy use https://, or start the gateway \
    with --allow-cleartext on a trusted network";
const FORGED_VISITOR: &str = "Only the waiting room may set Ticketing-Visitor.\n";
const NEEDS_PASS: &str = "This resource is behind a waiting room. Open a page of the shop first.\n";

type Response = hyper::Response<String>;

struct Listener {
    admission: Admission,
    page: RefCell<WaitingPage>,
    trusted_proxies: Vec<IpNet>,
    /// How a connection without TLS counts.
    cleartext: Transport,
    access: watch::Receiver<GatewayAuth>,
    phase: watch::Receiver<Phase>,
    leader_seen_at: Cell<Option<Instant>>,
    connections: Capacity,
    idle: IdleSet,
    metrics: RoomMetrics,
}

/// Serves the proxies until the gateway has shut down.
pub(super) async fn serve(
    rooms: Rooms,
    access: watch::Receiver<GatewayAuth>,
    mut phase: watch::Receiver<Phase>,
    metrics: RoomMetrics,
) -> io::Result<()> {
    let hangup = signal(SignalKind::hangup())?;
    let port = SockRef::from(&rooms.listener).try_clone()?;
    let client = rooms.client.connect().map_err(io::Error::other)?;
    // Connect to the leader before accepting. Early visitors then wait in the listen backlog, instead of
    // getting an error page. `Client::ready` would already return with a connection to a follower.
    let has_leader = || client.leader_problem().is_none();
    wait_until(Instant::now() + STARTUP_WAIT, has_leader).await;
    let leader_seen_at = has_leader().then(Instant::now).into();
    let listener = Rc::new(Listener {
        admission: Admission::new(client, rooms.connections_max, phase.clone()),
        page: rooms.page.into(),
        trusted_proxies: rooms.trusted_proxies,
        cleartext: match rooms.allows_cleartext {
            true => Transport::Allowed,
            false => Transport::LacksTls,
        },
        access,
        phase: phase.clone(),
        leader_seen_at,
        connections: Capacity::new(sockets_max(rooms.connections_max)),
        idle: IdleSet::new(rooms.connections_max, metrics.evictions.clone()),
        metrics,
    });
    spawn_local(Rc::clone(&listener.admission.directory.health_checks).discover());
    spawn_local(Rc::clone(&listener).maintain(hangup));
    spawn_local(Rc::clone(&listener).accept(TcpListener::from_std(rooms.listener)?));

    let _ = phase.wait_for(|it| *it >= Phase::Refusing).await;
    refuse_connections(&port);
    let _ = phase.wait_for(|it| *it == Phase::Canceling).await;
    let Admission {
        pending, delays, ..
    } = &listener.admission;
    wait_until(Instant::now() + DECISION_TIMEOUT, || {
        pending.used() + delays.count() == 0
    })
    .await;
    Ok(())
}

impl Listener {
    async fn maintain(self: Rc<Self>, mut hangup: Signal) {
        loop {
            tokio::select! {
                _ = hangup.recv() => self.page.borrow_mut().reload(),
                () = sleep(OUTAGE_CHECK_INTERVAL) => {}
            }
            let Admission { client, delays, .. } = &self.admission;
            if client.leader_problem().is_none() {
                self.leader_seen_at.set(Some(Instant::now()));
            }
            self.metrics.connections.set(self.connections.used() as i64);
            self.metrics.delayed.set(delays.count() as i64);
        }
    }

    async fn accept(self: Rc<Self>, socket: TcpListener) {
        let serve = |stream, from: SocketAddr| {
            let listener = Rc::clone(&self);
            async move {
                let idle_timer = listener.idle.track(from.ip());
                tokio::select! {
                    biased;
                    () = idle_timer.ended() => {}
                    _ = listener.serve_connection(stream, from, &idle_timer) => {}
                }
            }
        };
        accept(socket, &self.connections, &self.idle, serve).await;
    }

    async fn serve_connection(
        &self,
        stream: TcpStream,
        from: SocketAddr,
        idle_timer: &IdleTimer<'_>,
    ) -> io::Result<()> {
        let tls = self.access.borrow().tls.as_ref().map(|it| it.config());
        let mut first = [0];
        match tls {
            Some(config) if stream.peek(&mut first).await? == 1 && first == [TLS_HANDSHAKE] => {
                let stream = Box::pin(TlsAcceptor::from(config).accept(stream)).await;
                let stream = stream.map(Box::new).inspect_err(|error| {
                    if error.kind() == ErrorKind::InvalidData {
                        auth_log::failed(Port::Gateway, from, error);
                    }
                })?;
                self.serve_http(stream, idle_timer, Transport::Allowed)
                    .await
            }
            _ => self.serve_http(stream, idle_timer, self.cleartext).await,
        }
    }

    async fn serve_http(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        idle_timer: &IdleTimer<'_>,
        transport: Transport,
    ) -> io::Result<()> {
        let service = service_fn(|request| async move {
            idle_timer.set_busy();
            let mut response = self.route(&request, transport).await;
            idle_timer.set_idle(Trust::Authorized);
            if *self.phase.borrow() >= Phase::Refusing {
                response
                    .headers_mut()
                    .insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        });
        http1::Builder::new()
            .max_buf_size(HEAD_BYTES_MAX)
            // nginx forwards cookies with control characters. Ignore such a header instead of failing the
            // request.
            .ignore_invalid_headers(true)
            .serve_connection(TokioIo::new(stream), service)
            .await
            .map_err(io::Error::other)
    }

    /// Routes by the path alone, because some proxies forward the visitor's method and query.
    async fn route(&self, request: &hyper::Request<Incoming>, transport: Transport) -> Response {
        let path = request.uri().path();
        let for_nginx = path.strip_prefix("/auth-request/");
        let room = for_nginx.or(path.strip_prefix("/rooms/"));
        let visit = room.map(|it| Visit::new(it, request.headers(), &self.trusted_proxies));
        let mut response = match visit {
            _ if transport == Transport::LacksTls => {
                self.error(StatusCode::INTERNAL_SERVER_ERROR, NEEDS_TLS)
            }
            Some(Ok(visit)) if visit.forges_visitor() => refusal(
                StatusCode::BAD_REQUEST,
                "invalid",
                TEXT,
                FORGED_VISITOR.to_owned(),
            ),
            Some(Ok(visit)) => match self.admission.decide(&visit).await {
                Decision::NoKey if for_nginx.is_some() => {
                    self.metrics.states[State::Unavailable as usize].inc();
                    // A 503 makes nginx try the next gateway.
                    return plain(StatusCode::SERVICE_UNAVAILABLE, "");
                }
                decision => self.respond(&visit, decision),
            },
            Some(Err(cause)) => self.error(StatusCode::INTERNAL_SERVER_ERROR, &cause),
            // Do not serve `/readyz` for a visitor's request. If a visitor could steer the proxy to this path,
            // the proxy would take the 200 as permission to enter.
            None if path == "/readyz" && !request.headers().contains_key("x-forwarded-uri") => {
                self.readiness()
            }
            // The request did not come through a proxy, so it is safe to show a message for the operator.
            None if !request.headers().contains_key("x-forwarded-for") => {
                plain(StatusCode::NOT_FOUND, format!("{UNKNOWN_PATH}\n"))
            }
            None => self.error(StatusCode::NOT_FOUND, UNKNOWN_PATH),
        };
        match for_nginx {
            Some(_) if response.status() != StatusCode::OK => for_auth_request(response),
            // nginx can bound a visitor's open requests only in a location that runs after this response.
            Some(_) if request.uri().query() == Some("accel-redirect") => {
                let location = HeaderValue::from_static("@ticketing_admitted");
                response.headers_mut().insert(ACCEL_REDIRECT, location);
                response
            }
            _ => response,
        }
    }

    /// The response to `/readyz`. Without a leader, the listener is still ready if it has a room's signing key,
    /// because it can then admit visitors with a pass.
    fn readiness(&self) -> Response {
        let has_leader = self
            .leader_seen_at
            .get()
            .is_some_and(|it| it.elapsed() <= OUTAGE_CHECK_INTERVAL + *ELECTION_MAX);
        let directory = &self.admission.directory;
        match *self.phase.borrow() {
            Phase::Serving if directory.health_checks.is_denied() => {
                plain(StatusCode::SERVICE_UNAVAILABLE, application_token() + "\n")
            }
            Phase::Serving if has_leader || directory.has_a_key() => {
                plain(StatusCode::OK, "ready\n")
            }
            Phase::Serving => plain(StatusCode::SERVICE_UNAVAILABLE, "no leader is reachable\n"),
            _ => plain(StatusCode::SERVICE_UNAVAILABLE, "draining\n"),
        }
    }

    fn respond(&self, visit: &Visit<'_>, decision: Decision) -> Response {
        match decision {
            Decision::Enter {
                bearer,
                set_cookie,
                is_first,
            } => {
                match is_first {
                    true => self.metrics.entered.inc(),
                    false => self.metrics.had_pass.inc(),
                };
                let response = if visit.is_from_script() {
                    refusal(
                        StatusCode::TOO_MANY_REQUESTS,
                        "called",
                        TEXT,
                        "Reload to enter.".to_owned(),
                    )
                } else {
                    let mut response = Response::default();
                    response.headers_mut().insert(VISITOR, bearer.id().into());
                    if set_cookie.is_some() {
                        response
                            .headers_mut()
                            .insert(ROOM, HeaderValue::from_static("entering"));
                    }
                    response
                };
                with_cookie(response, set_cookie)
            }
            Decision::Redirect {
                location,
                is_valid,
                set_cookie,
            } => {
                match is_valid {
                    true => self.metrics.invited.inc(),
                    false => self.metrics.invalid_invitations.inc(),
                };
                let mut response =
                    refusal(StatusCode::SEE_OTHER, "invitation", TEXT, String::new());
                let headers = response.headers_mut();
                headers.insert(
                    LOCATION,
                    location.try_into().expect("it is part of a header"),
                );
                headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
                with_cookie(response, set_cookie)
            }
            Decision::Wait { notice, set_cookie } => self.notify(visit, notice, set_cookie),
            Decision::Subresource => {
                self.metrics.subresources.inc();
                refusal(
                    StatusCode::TOO_MANY_REQUESTS,
                    "waiting",
                    TEXT,
                    NEEDS_PASS.to_owned(),
                )
            }
            Decision::NoKey => self.notify(visit, Notice::new(State::Unavailable, None), None),
            Decision::Misconfigured(cause) => self.error(StatusCode::INTERNAL_SERVER_ERROR, &cause),
        }
    }

    fn notify(
        &self,
        visit: &Visit<'_>,
        mut notice: Notice,
        mut set_cookie: Option<String>,
    ) -> Response {
        let (media_type, body) = if visit.wants_json() {
            let json = serde_json::to_string(&notice).expect("a notice has only string keys");
            ("application/json", json + "\n")
        } else {
            if !visit.keeps_cookies() {
                set_cookie.get_or_insert_with(|| {
                    cookie::probe(Scope {
                        is_https: visit.is_https(),
                        ..Scope::default()
                    })
                });
                // This browser refreshed without a cookie, so every refresh would take a new number. Show a
                // page that does not refresh.
                if (notice.number.is_some() || notice.state == State::Joining) && visit.is_refresh()
                {
                    notice = Notice {
                        retry_after_ms: notice.retry_after_ms,
                        title: notice.title,
                        ..Notice::new(State::NoCookies, None)
                    };
                }
            }
            let request = PageRequest {
                room: visit.room,
                uri: visit.uri(),
                language: &visit.language(),
            };
            (HTML, self.page.borrow().render(request, &notice))
        };
        self.metrics.states[notice.state as usize].inc();
        let mut response = refusal(StatusCode::TOO_MANY_REQUESTS, "waiting", media_type, body);
        response
            .headers_mut()
            .insert(RETRY_AFTER, notice.retry_after_ms.div_ceil(1_000).into());
        with_cookie(response, set_cookie)
    }

    /// Logs a misconfiguration. The visitor sees only the `unavailable` page, which keeps polling until the
    /// mistake is corrected.
    fn error(&self, status: StatusCode, cause: &str) -> Response {
        self.metrics.errors.inc();
        tracing::warn!("cannot serve a visitor: {cause}");
        let notice = Notice::new(State::Unavailable, None);
        let page = self.page.borrow().render(PageRequest::default(), &notice);
        with_cookie(
            refusal(status, "error", HTML, page),
            Some(cookie::probe(Scope::default())),
        )
    }
}

fn plain(status: StatusCode, body: impl Into<String>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response
}

fn refusal(
    status: StatusCode,
    kind: &'static str,
    media_type: &'static str,
    body: String,
) -> Response {
    let mut response = plain(status, body);
    for (name, value) in [
        (ROOM, kind),
        (CONTENT_TYPE, media_type),
        (CACHE_CONTROL, "no-store"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

fn with_cookie(mut response: Response, set_cookie: Option<String>) -> Response {
    if let Some(cookie) = set_cookie {
        let value = cookie.try_into().expect("a cookie is printable ASCII");
        response.headers_mut().insert(SET_COOKIE, value);
        // The proxy copies this header to the shop's response. Without it, a shared cache could give the cookie
        // to other visitors.
        response
            .headers_mut()
            .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    response
}

/// Converts a refusal for nginx's `auth_request`, which accepts only 401 and 403.
///
/// The body moves into a header, from which nginx's configuration serves it. nginx would discard a real body,
/// and close the connection.
fn for_auth_request(mut response: Response) -> Response {
    let mut body = std::mem::take(response.body_mut()).into_bytes();
    for byte in &mut body {
        *byte = if byte.is_ascii_control() { b' ' } else { *byte };
    }
    let value = body.try_into().expect("no control character is left");
    response.headers_mut().insert(BODY, value);
    *response.status_mut() = StatusCode::UNAUTHORIZED;
    response
}
