//! Serves a bounded number of admin connections, so that they cannot use up the file descriptors
//! needed for clients and the log. Idle and slow connections never keep out a health probe.

use std::cell::Cell;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::rc::Rc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::serve::Listener;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, spawn_local, yield_now};
use tokio::time::{Instant, sleep_until};

use crate::limits::{ADMIN_BODY_BYTES, ADMIN_CONNECTIONS, ADMIN_IDLE_TIMEOUT};

struct Connection {
    from: SocketAddr,
    router: TowerToHyperService<Router>,
    /// Whether a handler is running. Receiving a request and sending a response count as idle,
    /// because the client controls how long they take.
    is_busy: Cell<bool>,
    last_active: Cell<Instant>,
}

/// Serves forever. Must run in a `LocalSet`.
pub(super) async fn serve(mut listener: TcpListener, router: Router) {
    let mut open: Vec<(Rc<Connection>, JoinHandle<()>)> = Vec::new();
    loop {
        // axum's `accept` retries errors, with a delay if file descriptors run out.
        let (stream, from) = Listener::accept(&mut listener).await;
        open.retain(|(_, task)| !task.is_finished());
        if open.len() == ADMIN_CONNECTIONS {
            open.sort_by_key(|(it, _)| (it.is_busy.get(), it.last_active.get()));
            open.remove(0).1.abort();
        }
        let connection = Rc::new(Connection {
            from,
            router: TowerToHyperService::new(router.clone()),
            is_busy: Cell::new(false),
            last_active: Cell::new(Instant::now()),
        });
        open.push((Rc::clone(&connection), spawn_local(connection.run(stream))));
        // Read this connection's request before a burst of newer connections can evict it.
        yield_now().await;
    }
}

impl Connection {
    async fn run(self: Rc<Self>, stream: TcpStream) {
        let service = service_fn(|request| self.respond(request));
        let timed_out = async {
            while self.last_active.get().elapsed() < ADMIN_IDLE_TIMEOUT {
                sleep_until(self.last_active.get() + ADMIN_IDLE_TIMEOUT).await;
            }
        };
        tokio::select! {
            _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service) => {}
            () = timed_out => {}
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<Response, Infallible> {
        let (mut head, body) = request.into_parts();
        let Ok(body) = to_bytes(Body::new(body), ADMIN_BODY_BYTES).await else {
            let reason = format!("the body is incomplete or exceeds {ADMIN_BODY_BYTES} bytes\n");
            return Ok((StatusCode::BAD_REQUEST, reason).into_response());
        };
        head.extensions.insert(ConnectInfo(self.from));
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
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn closes_an_idle_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (tasks, began) = (tokio::task::LocalSet::new(), Instant::now());
        tasks.spawn_local(serve(listener, Router::new()));
        assert_eq!(tasks.run_until(client.read(&mut [0])).await.unwrap(), 0);
        assert!(began.elapsed() >= ADMIN_IDLE_TIMEOUT);
    }
}
