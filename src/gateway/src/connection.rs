//! Serves HTTP/1.1 on one connection.
//!
//! hyper keeps 16 KiB of buffers per connection, which would be most of a waiting caller's memory. So
//! it is dropped once it has read an acquire, and the response to that is written directly.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::Poll;
use std::time::Instant;

use axum::http::{HeaderValue, Method, StatusCode, Version, header};
use axum::response::{IntoResponse as _, Response};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use ticketing_client::Client;
use ticketing_console::time::printable;
use ticketing_core::auth::token::AuthToken;
use ticketing_security::auth_log::{self, Port};
use ticketing_security::tls::{TLS_HANDSHAKE, TOKEN_WITHOUT_TLS};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep_until, timeout};
use tokio_rustls::TlsAcceptor;

use super::access::{Authorization, Transport, is_proxied};
use super::idle::{IdleTimer, Trust};
use super::limits::{
    BODY_BYTES_MAX, DRAIN_LINGER, HEAD_BYTES_MAX, READ_TIMEOUT, UNAUTHORIZED_INTERVAL,
};
use super::problem::{Code, Problem, json};
use super::rooms::api::{RoomStatus, close_room, reopen_room};
use super::socket::Socket;
use super::{Gateway, Phase, api, metrics};

const JSON: &str = "application/json";
const DRAINING: &str = "this gateway is shutting down; use another one";
const WRONG_LISTENER: &str = "a room was requested from the lock API; point the proxy at the gateway's --rooms-listen address";
const REVOKED: &str =
    "the bearer token was revoked during the wait; repeat the acquire with a current one";

type Request = hyper::Request<Incoming>;
/// A call's label in the metrics, and its response.
type Outcome = Result<(&'static str, Response), Problem>;

/// An acquire that has been read.
struct Acquire {
    request: api::AcquireRequest,
    bearer_token: Option<AuthToken>,
    keeps_alive: bool,
    is_proxied: bool,
}

struct Connection<'a> {
    gateway: &'a Gateway,
    from: SocketAddr,
    socket: Socket,
    idle_timer: IdleTimer<'a>,
    next_acquire: Cell<Option<Acquire>>,
    /// Stays authorized after an unauthorized request, because a proxy sends those of all callers on one connection.
    trust: Cell<Trust>,
    /// When the last unauthorized request was served.
    unauthorized_at: Cell<Option<Instant>>,
}

pub(super) async fn serve(gateway: &Gateway, stream: TcpStream, from: SocketAddr) {
    let connection = Connection {
        gateway,
        from,
        socket: Socket::new(stream),
        idle_timer: gateway.idle.track(from.ip()),
        next_acquire: Cell::default(),
        trust: Cell::new(Trust::Anonymous),
        unauthorized_at: Cell::default(),
    };
    tokio::select! {
        // An evicted connection must not start a call.
        biased;
        () = connection.idle_timer.ended() => {}
        _ = connection.run() => {}
    }
    if connection.socket.has_unwritten_grant() {
        gateway.metrics.unwritten_grants.inc();
    }
}

impl Connection<'_> {
    async fn run(&self) -> io::Result<()> {
        let tls = self
            .gateway
            .access
            .borrow()
            .tls
            .as_ref()
            .map(|it| it.config());
        match tls {
            // Boxed, so that a cleartext connection does not reserve the space.
            Some(config) if self.socket.peek().await? == TLS_HANDSHAKE => {
                Box::pin(self.serve_tls(config.into())).await?
            }
            Some(_) => self.serve_http(&self.socket, Transport::LacksTls).await?,
            None => self.serve_http(&self.socket, Transport::Allowed).await?,
        }
        // Closing with unread input would reset the connection, and the caller could miss a response.
        self.idle_timer.set_idle(Trust::Anonymous);
        timeout(
            *READ_TIMEOUT,
            tokio::io::copy(&mut &self.socket, &mut tokio::io::sink()),
        )
        .await?
        .map(drop)
    }

    async fn serve_tls(&self, acceptor: TlsAcceptor) -> io::Result<()> {
        let stream = acceptor
            .accept(&self.socket)
            .await
            .map(Box::new)
            .inspect_err(|error| {
                if error.kind() == ErrorKind::InvalidData {
                    auth_log::failed(Port::Gateway, self.from, error);
                }
            })?;
        self.serve_http(stream, Transport::Allowed).await
    }

    async fn serve_http(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        transport: Transport,
    ) -> io::Result<()> {
        while let Some(mut acquire) = self.serve_until_acquire(&mut stream, transport).await {
            let (began, is_late) = (Instant::now(), self.gateway.phase() >= Phase::Refusing);
            self.gateway.last_acquire_at.set(began);
            self.idle_timer.set_busy();
            let outcome = tokio::select! {
                biased;
                () = self.hung_up(&mut stream, &mut acquire.keeps_alive) => {
                    self.gateway.metrics.record("acquire", "canceled", began.elapsed());
                    return Err(ErrorKind::ConnectionAborted.into());
                }
                outcome = self.acquire(acquire.request, acquire.bearer_token.as_ref()) => outcome,
            };
            self.idle_timer.set_idle(Trust::Authorized);
            // A holder may be unable to open another connection for its release. A proxy would use
            // this one for other callers, and so might the caller of a late acquire.
            let awaits_release =
                matches!(outcome, Ok(("granted", _))) && !acquire.is_proxied && !is_late;
            let keeps_alive =
                acquire.keeps_alive && (self.gateway.phase() == Phase::Serving || awaits_release);
            let bytes = encode(self.finish("acquire", outcome, began), keeps_alive).await?;
            stream.write_all(&bytes).await?;
            stream.flush().await?;
            if !keeps_alive {
                break;
            }
        }
        stream.shutdown().await
    }

    /// Completes when a waiting caller gives up. With TLS, only a read reveals that: a caller may send
    /// `close_notify` and keep its TCP connection open. Pipelined requests are discarded, and the
    /// close after the response makes the caller repeat them.
    async fn hung_up(&self, mut stream: impl AsyncRead + Unpin, keeps_alive: &mut bool) {
        let (mut buffer, mut discarded_bytes) = ([0; 64], 0);
        while discarded_bytes < HEAD_BYTES_MAX {
            let Ok(count @ 1..) = stream.read(&mut buffer).await else {
                return;
            };
            *keeps_alive &= buffer[..count].trim_ascii().is_empty();
            discarded_bytes += count;
        }
        self.socket.hung_up().await;
    }

    /// Returns `None` if the connection ends first.
    async fn serve_until_acquire(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        transport: Transport,
    ) -> Option<Acquire> {
        let service = service_fn(|request| self.respond(request, transport));
        let mut http = http1::Builder::new()
            .max_buf_size(HEAD_BYTES_MAX)
            // A release must proceed after a disconnect.
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        let mut acquire = poll_fn(|cx| match Pin::new(&mut http).poll(cx) {
            Poll::Ready(_) => Poll::Ready(None),
            // Earlier responses are still in hyper's buffer.
            Poll::Pending if self.socket.is_write_blocked() => Poll::Pending,
            Poll::Pending => self
                .next_acquire
                .take()
                .map(Some)
                .map_or(Poll::Pending, Poll::Ready),
        })
        .await?;
        // A close makes the caller repeat the requests that it pipelined (RFC 9112, section 9.3.2).
        acquire.keeps_alive &= http.into_parts().read_buf.trim_ascii().is_empty();
        Some(acquire)
    }

    async fn respond(&self, request: Request, transport: Transport) -> io::Result<Response> {
        let (began, is_post) = (Instant::now(), request.method() == Method::POST);
        let access = self.gateway.access.borrow().authorize(request.headers());
        let is_authorized = access.is_ok() && transport == Transport::Allowed;
        if is_authorized {
            self.trust.set(Trust::Authorized);
        }
        self.idle_timer.set_idle(self.trust.get());
        if !is_authorized {
            if let Some(last) = self.unauthorized_at.get() {
                sleep_until((last + *UNAUTHORIZED_INTERVAL).into()).await;
            }
            self.unauthorized_at.set(Some(Instant::now()));
        }
        let (operation, outcome) = match request.uri().path() {
            _ if transport == Transport::LacksTls => ("other", Err(self.require_tls(&request))),
            "/v1/acquire" if is_post => ("acquire", self.read_acquire(request, access).await),
            "/v1/release" if is_post => ("release", self.release(request, access).await),
            "/v1/cancel" if is_post => ("cancel", self.cancel(request, access).await),
            "/v1/rooms/close" if is_post => (
                "close_room",
                self.change_room(request, access, close_room).await,
            ),
            "/v1/rooms/reopen" if is_post => (
                "reopen_room",
                self.change_room(request, access, reopen_room).await,
            ),
            _ => ("other", self.get(&request, access)),
        };
        self.idle_timer.set_idle(self.trust.get());
        let mut response = self.finish(operation, outcome, began);
        if self.gateway.phase() != Phase::Serving {
            response
                .headers_mut()
                .insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }

    fn require_tls(&self, request: &Request) -> Problem {
        if !request.headers().contains_key(header::AUTHORIZATION) {
            return Code::Invalid.because("this gateway requires TLS; use https://");
        }
        auth_log::failed(Port::Gateway, self.from, TOKEN_WITHOUT_TLS);
        Code::Invalid.because(TOKEN_WITHOUT_TLS)
    }

    fn finish(&self, operation: &'static str, outcome: Outcome, began: Instant) -> Response {
        let (outcome, response) = outcome.unwrap_or_else(|problem| {
            let (name, _, title) = problem.code.describe();
            if problem.code == Code::Unauthorized {
                auth_log::failed(Port::Gateway, self.from, title);
            }
            (name, problem.into_response())
        });
        self.gateway
            .metrics
            .record(operation, outcome, began.elapsed());
        response
    }

    /// Completes only with an error. Otherwise [`Self::serve_until_acquire`] takes over.
    async fn read_acquire(&self, request: Request, access: Authorization) -> Outcome {
        let bearer_token = access?;
        let (keeps_alive, is_proxied) = (keeps_alive(&request), is_proxied(request.headers()));
        let request = read_json(request).await?;
        self.next_acquire.set(Some(Acquire {
            request,
            bearer_token,
            keeps_alive,
            is_proxied,
        }));
        pending().await
    }

    async fn acquire(
        &self,
        request: api::AcquireRequest,
        bearer_token: Option<&AuthToken>,
    ) -> Outcome {
        let gateway = self.gateway;
        gateway.check_outage()?;
        let _permit = gateway.acquires.try_take().ok_or_else(|| {
            Code::Unavailable.because(format_args!(
                "this gateway has {} acquires in progress, which is its limit; use more gateways",
                gateway.acquires.limit
            ))
        })?;
        let (mut phase, mut access) = (gateway.phase.subscribe(), gateway.access.subscribe());
        let canceled = async {
            let earliest = Instant::now() + DRAIN_LINGER;
            let _ = phase.wait_for(|it| *it == Phase::Canceling).await;
            sleep_until(earliest.into()).await;
        };
        let received_at = Instant::now();
        let held = tokio::select! {
            biased;
            // The grant may still commit, and nothing has confirmed the Cancel yet.
            () = canceled => Err(Code::Indeterminate.because(DRAINING)),
            // This caller could not release a grant.
            _ = access.wait_for(|it| !it.accepts(bearer_token)) => Err(Code::Unauthorized.because(REVOKED)),
            result = api::acquire(gateway, request, self.from) => result,
        }?;
        let grant = api::Grant::new(&held, received_at);
        gateway.holders.add(&held);
        self.socket.hold_until_written(held);
        Ok(("granted", json(JSON, &grant)))
    }

    async fn release(&self, request: Request, access: Authorization) -> Outcome {
        access?;
        let request = read_json(request).await?;
        self.idle_timer.set_busy();
        let _permit = self.gateway.releases.take().await;
        let release = api::release(self.gateway, request).await?;
        let outcome = if release.released {
            "released"
        } else {
            "not_current"
        };
        Ok((outcome, json(JSON, &release)))
    }

    async fn cancel(&self, request: Request, access: Authorization) -> Outcome {
        access?;
        let request = read_json(request).await?;
        self.idle_timer.set_busy();
        let _permit = self.gateway.releases.take().await;
        Ok((
            "canceled",
            json(JSON, &api::cancel(self.gateway, request).await?),
        ))
    }

    async fn change_room<T: DeserializeOwned>(
        &self,
        request: Request,
        access: Authorization,
        change: impl AsyncFnOnce(&Client, T) -> Result<RoomStatus, Problem>,
    ) -> Outcome {
        access?;
        let request = read_json(request).await?;
        self.idle_timer.set_busy();
        let _permit = self.gateway.releases.take().await;
        let status = change(&self.gateway.client, request).await?;
        Ok(("ok", json(JSON, &status)))
    }

    fn get(&self, request: &Request, access: Authorization) -> Outcome {
        let (gateway, is_read) = (
            self.gateway,
            matches!(*request.method(), Method::GET | Method::HEAD),
        );
        let response = match request.uri().path() {
            "/v1/acquire" | "/v1/release" | "/v1/cancel" | "/v1/rooms/close"
            | "/v1/rooms/reopen" => return wrong_method("POST"),
            "/healthz" | "/readyz" | "/openapi.json" | "/metrics" if !is_read => {
                return wrong_method("GET, HEAD");
            }
            "/healthz" => "ok\n".into_response(),
            "/readyz" => match gateway.readiness() {
                Ok(()) => "ready\n".into_response(),
                Err((summary, cause)) => {
                    let body =
                        access.map_or(format!("{summary}\n"), |_| format!("{summary}: {cause}\n"));
                    (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
                }
            },
            "/openapi.json" => {
                ([(header::CONTENT_TYPE, JSON)], gateway.openapi.clone()).into_response()
            }
            "/metrics" => {
                access?;
                (
                    [(header::CONTENT_TYPE, metrics::MEDIA_TYPE)],
                    gateway.scrape(),
                )
                    .into_response()
            }
            path if path.starts_with("/rooms/") || path.starts_with("/auth-request/") => {
                // nginx shows no body, so the log must name the remedy too.
                tracing::warn!(from = %self.from, "{WRONG_LISTENER}");
                return Err(Code::Invalid
                    .because(WRONG_LISTENER)
                    .with_status(StatusCode::NOT_FOUND));
            }
            _ => {
                let problem = Code::Invalid.because(
                    "unknown path; use /v1/acquire or /v1/release, as /openapi.json describes. \
                     A proxy asks about waiting rooms at the --rooms-listen address",
                );
                return Err(problem.with_status(StatusCode::NOT_FOUND));
            }
        };
        Ok(("ok", response))
    }
}

/// RFC 9112, section 9.3.
fn keeps_alive(request: &Request) -> bool {
    let has_option = |name: &[u8]| {
        let values = request.headers().get_all(header::CONNECTION).iter();
        let mut options = values.flat_map(|it| it.as_bytes().split(|&byte| byte == b','));
        options.any(|it| it.trim_ascii().eq_ignore_ascii_case(name))
    };
    // A proxy may have framed a chunked request by a Content-Length (section 6.1).
    !request.headers().contains_key(header::TRANSFER_ENCODING)
        && !has_option(b"close")
        && (request.version() == Version::HTTP_11 || has_option(b"keep-alive"))
}

async fn encode(response: Response, keeps_alive: bool) -> io::Result<Vec<u8>> {
    let (head, body) = response.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    let date = httpdate::fmt_http_date(printable(std::time::SystemTime::now()));
    let headers = head
        .headers
        .iter()
        .map(|(name, value)| format!("{name}: {}\r\n", String::from_utf8_lossy(value.as_bytes())));
    let head = format!(
        "HTTP/1.1 {}\r\n{}content-length: {}\r\nconnection: {}\r\ndate: {date}\r\n\r\n",
        head.status,
        String::from_iter(headers),
        body.len(),
        if keeps_alive { "keep-alive" } else { "close" },
    );
    Ok([head.as_bytes(), &body].concat())
}

fn wrong_method(allowed: &'static str) -> Outcome {
    let problem = Code::Invalid.because(format_args!("this path accepts only {allowed}"));
    let response = (
        [(header::ALLOW, allowed)],
        problem.with_status(StatusCode::METHOD_NOT_ALLOWED),
    );
    Ok(("invalid", response.into_response()))
}

async fn read_json<T: DeserializeOwned>(request: Request) -> Result<T, Problem> {
    // A web page can send this media type only after a CORS preflight, which the gateway fails.
    let media_type = request.headers().get(header::CONTENT_TYPE);
    let media_type = media_type.and_then(|it| it.to_str().ok()?.split(';').next());
    if !media_type.is_some_and(|it| it.trim().eq_ignore_ascii_case(JSON)) {
        let problem =
            Code::Invalid.because("send `Content-Type: application/json`; with curl, use --json");
        return Err(problem.with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
    }
    let too_large = || {
        let problem =
            Code::Invalid.because(format_args!("the body exceeds {BODY_BYTES_MAX} bytes"));
        problem.with_status(StatusCode::PAYLOAD_TOO_LARGE)
    };
    if request.size_hint().lower() > BODY_BYTES_MAX as u64 {
        return Err(too_large());
    }
    let (mut body, mut bytes) = (request.into_body(), Vec::new());
    // Copy each chunk, because even one byte would keep its whole read buffer allocated.
    let read = async {
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Code::Invalid.because(error))?;
            bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
            if bytes.len() > BODY_BYTES_MAX {
                return Err(too_large());
            }
        }
        Ok(())
    };
    timeout(*READ_TIMEOUT, read).await.map_err(|_| {
        Code::Invalid.because(format_args!(
            "the body did not arrive within {:?}; check Content-Length",
            *READ_TIMEOUT
        ))
    })??;
    api::parse(&bytes)
}
