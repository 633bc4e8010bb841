//! Serves a bounded number of admin connections, so that they cannot use up the file descriptors
//! needed for clients and the log. Idle and slow connections never keep out a health probe.

use std::cell::Cell;
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::AUTHORIZATION;
use axum::response::{IntoResponse as _, Response};
use futures_lite::future::poll_once;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use rustix::net::{RecvFlags, recv};
use ticketing_core::auth::sources::{BySource, Source};
use ticketing_protocol::handshake::{TLS_PROBE, UNRECOGNIZED_NAME};
use ticketing_security::auth_log::{self, Port};
use ticketing_security::tls::{TLS_HANDSHAKE, TOKEN_WITHOUT_TLS};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, spawn_local, yield_now};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::access::{AdminAuth, Caller, Role};
use crate::limits::{
    ADMIN_ACCEPT_STREAK, ADMIN_BODY_BYTES, ADMIN_CONNECTIONS, ADMIN_CONNECTIONS_PER_TOKEN,
};
use crate::security::token_tls;

/// Idle timeout of an admin connection. It is long enough not to cut off a slow response.
const ADMIN_IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// More than the TLS ClientHello of a command.
const COMMAND_HELLO_BYTES: usize = 512;
const TLS_REQUIRED: &str = "this address requires TLS; use https://, or give a command --config FILE, \
                            TICKETING_READ_TOKEN or TICKETING_ADMIN_TOKEN";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Cleartext,
    Tls,
}

struct Connection {
    from: SocketAddr,
    to: SocketAddr,
    router: TowerToHyperService<Router>,
    access: Arc<AdminAuth>,
    /// The role of the latest request with a valid token. A probe without one does not change it.
    role: Cell<Role>,
    /// Whether the TLS server name was derived from a token. That proves nothing, but on loopback
    /// it is all that distinguishes a command's handshake from a flood.
    has_token_name: Cell<bool>,
    /// Whether a handler is running. Receiving a request and sending a response count as idle,
    /// because the client controls how long they take.
    is_busy: Cell<bool>,
    last_active: Cell<Instant>,
}

type Open = Vec<(Rc<Connection>, JoinHandle<()>)>;

/// Serves forever. Must run in a `LocalSet`.
pub(super) async fn serve(listener: TcpListener, router: Router, access: Arc<AdminAuth>) {
    let mut open = Open::new();
    let canonical = |it: SocketAddr| SocketAddr::new(it.ip().to_canonical(), it.port());
    // The connections accepted since the listen backlog was last empty.
    let mut streak = 0_usize;
    loop {
        let (stream, from) = match poll_once(next_connection(&listener)).await {
            Some(accepted) => accepted,
            None => {
                streak = 0;
                next_connection(&listener).await
            }
        };
        streak += 1;
        if streak > ADMIN_ACCEPT_STREAK && is_flood(&open, &access, &stream, from) {
            if streak.is_multiple_of(ADMIN_CONNECTIONS) {
                yield_now().await;
            }
            continue;
        }
        let Ok(to) = stream.set_nodelay(true).and_then(|()| stream.local_addr()) else {
            continue;
        };
        open.retain(|(_, task)| !task.is_finished());
        evict(&mut open, Role::Anonymous, ADMIN_CONNECTIONS - 1);
        evict(&mut open, Role::Reader, ADMIN_CONNECTIONS_PER_TOKEN);
        evict(&mut open, Role::Admin, ADMIN_CONNECTIONS_PER_TOKEN);
        let connection = Rc::new(Connection {
            from: canonical(from),
            to: canonical(to),
            router: TowerToHyperService::new(router.clone()),
            access: Arc::clone(&access),
            role: Cell::new(Role::Anonymous),
            has_token_name: Cell::new(false),
            is_busy: Cell::new(false),
            last_active: Cell::new(Instant::now()),
        });
        open.push((Rc::clone(&connection), spawn_local(connection.run(stream))));
        // Read this connection's request before a burst of newer connections can evict it.
        yield_now().await;
    }
}

/// Retries after an error, which is usually a lack of file descriptors.
async fn next_connection(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!("cannot accept an admin connection: {error}");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Whether the source already has an anonymous connection, and this one is not from a command.
fn is_flood(open: &Open, access: &AdminAuth, stream: &TcpStream, from: SocketAddr) -> bool {
    let source = Source::from(from.ip());
    let mut anonymous = open
        .iter()
        .filter(|(it, _)| it.role.get() == Role::Anonymous);
    if !anonymous.any(|(it, _)| source == it.from.ip().into()) {
        return false;
    }
    let mut hello = [0; COMMAND_HELLO_BYTES];
    let _ = recv(stream, &mut hello, RecvFlags::PEEK | RecvFlags::DONTWAIT);
    token_tls::find_name(&hello)
        .and_then(|name| access.token_named(name))
        .is_none()
}

/// Closes connections of `role` until at most `limit` remain.
fn evict(open: &mut Open, role: Role, limit: usize) {
    let count = open.iter().filter(|(it, _)| it.role.get() == role).count();
    for _ in limit..count {
        let candidates = open.iter().enumerate().filter_map(|(index, (it, _))| {
            let rank = (
                it.has_token_name.get(),
                it.is_busy.get(),
                it.last_active.get(),
            );
            (it.role.get() == role).then_some((it.from.ip(), (rank, index)))
        });
        let (_, index) = BySource::from_iter(candidates)
            .victim()
            .expect("counted above");
        open.swap_remove(index).1.abort();
    }
}

impl Connection {
    async fn run(self: Rc<Self>, stream: TcpStream) {
        let timed_out = async {
            while self.last_active.get().elapsed() < ADMIN_IDLE_TIMEOUT {
                sleep_until(self.last_active.get() + ADMIN_IDLE_TIMEOUT).await;
            }
        };
        tokio::select! {
            () = self.serve(stream) => {}
            () = timed_out => {}
        }
    }

    async fn serve(&self, mut stream: TcpStream) {
        let mut first = [0; TLS_PROBE.len()];
        if stream.peek(&mut first).await.is_err() || first[0] != TLS_HANDSHAKE {
            return self.serve_http(stream, Transport::Cleartext).await;
        }
        // The usual alert would make a client conclude that this is a client port with TLS.
        if first == TLS_PROBE {
            // Closing a socket with unread bytes would reset the connection.
            let _ = stream.try_read(&mut first);
            let _ = stream.write_all(&UNRECOGNIZED_NAME).await;
            return;
        }
        let error = match self.accept_tls(&mut stream).await {
            Ok(stream) => return self.serve_http(stream, Transport::Tls).await,
            Err(error) => error,
        };
        // A command that queries several nodes hangs up on the rest once the leader has replied.
        if matches!(
            error.kind(),
            ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::NotFound
        ) {
            auth_log::failed(Port::Admin, self.from, &error);
        }
        if error.kind() == ErrorKind::NotFound {
            let _ = stream.write_all(&UNRECOGNIZED_NAME).await;
        }
    }

    /// Fails with `NotFound` if there is no certificate for the requested server name.
    async fn accept_tls<'a>(
        &self,
        stream: &'a mut TcpStream,
    ) -> io::Result<TlsStream<&'a mut TcpStream>> {
        let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
        let config = match (start.client_hello().server_name(), &self.access.listen.tls) {
            (Some(name), _) if name.ends_with(token_tls::NAME_SUFFIX) => {
                let token = self.access.token_named(name);
                self.has_token_name.set(token.is_some());
                token
                    .as_ref()
                    .map(token_tls::server_config)
                    .ok_or("the command has a wrong token")
            }
            (_, Some(tls)) => Ok(tls.get().config()),
            (_, None) => Err("the caller uses HTTPS, but admin_tls is off"),
        };
        let config = config.map_err(|reason| io::Error::new(ErrorKind::NotFound, reason))?;
        if !self.has_token_name.get() {
            self.access.pace(Role::Anonymous).await;
        }
        start.into_stream(config).await
    }

    async fn serve_http(&self, stream: impl AsyncRead + AsyncWrite + Unpin, transport: Transport) {
        let listen = &self.access.listen;
        let skips_tls = transport == Transport::Cleartext && listen.tls.is_some();
        let service = service_fn(|request: Request<Incoming>| async move {
            // Local probes and scrapers must keep working when a single node becomes a cluster with TLS.
            let has_token = request.headers().contains_key(AUTHORIZATION);
            if skips_tls && (has_token || !listen.address.ip().is_loopback()) {
                return Ok(self.require_tls(has_token).await);
            }
            let role = self.access.role(request.headers());
            if role != Role::Anonymous {
                self.role.set(role);
            }
            self.access.pace(role).await;
            self.respond(request).await
        });
        let _ = http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }

    /// Does not check the token, so neither the reply nor its timing shows whether it was right.
    async fn require_tls(&self, has_token: bool) -> Response {
        self.access.pace(Role::Anonymous).await;
        let (logged, reply) = match has_token {
            true => (TOKEN_WITHOUT_TLS, TOKEN_WITHOUT_TLS),
            false => ("the caller does not use TLS", TLS_REQUIRED),
        };
        auth_log::failed(Port::Admin, self.from, logged);
        (StatusCode::UPGRADE_REQUIRED, format!("{reply}\n")).into_response()
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<Response, Infallible> {
        let (mut head, body) = request.into_parts();
        let Ok(body) = to_bytes(Body::new(body), ADMIN_BODY_BYTES).await else {
            let reason = format!("the body is incomplete or exceeds {ADMIN_BODY_BYTES} bytes\n");
            return Ok((StatusCode::BAD_REQUEST, reason).into_response());
        };
        // Check again, because a reload may have revoked the token while the body arrived.
        let (role, from, to) = (self.access.role(&head.headers), self.from, self.to);
        head.extensions.insert(Caller { role, from, to });
        self.set_busy(true);
        let response = self
            .router
            .call(Request::from_parts(head, Body::from(body)))
            .await;
        self.set_busy(false);
        response
    }

    fn set_busy(&self, is_busy: bool) {
        self.is_busy.set(is_busy);
        self.last_active.set(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn pipelined_requests_do_not_delay_a_new_caller() {
        const FLOODERS: usize = 32;
        static SERVED: AtomicUsize = AtomicUsize::new(0);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut clients = Vec::new();
        for _ in 0..=FLOODERS {
            let mut client = TcpStream::connect(listener.local_addr().unwrap())
                .await
                .unwrap();
            client
                .write_all(&b"GET / HTTP/1.1\r\n\r\n".repeat(100))
                .await
                .unwrap();
            clients.push(client);
        }
        let router = Router::new().fallback(async || _ = SERVED.fetch_add(1, Relaxed));
        let (listen, tokens) = crate::admin::tests::settings([127, 0, 0, 1], false);
        let tasks = tokio::task::LocalSet::new();
        tasks.spawn_local(serve(
            listener,
            router,
            AdminAuth::new(listen, tokens).unwrap(),
        ));
        tasks.run_until(clients[FLOODERS].read_u8()).await.unwrap();
        assert!(SERVED.load(Relaxed) < 5 * FLOODERS, "{SERVED:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn closes_an_idle_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (tasks, began) = (tokio::task::LocalSet::new(), Instant::now());
        let (listen, tokens) = crate::admin::tests::settings([127, 0, 0, 1], false);
        tasks.spawn_local(serve(
            listener,
            Router::new(),
            AdminAuth::new(listen, tokens).unwrap(),
        ));
        assert_eq!(tasks.run_until(client.read(&mut [0])).await.unwrap(), 0);
        assert!(began.elapsed() >= ADMIN_IDLE_TIMEOUT);
    }
}
