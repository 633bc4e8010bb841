//! Limits the number and idle time of admin connections, so that they cannot use up the file
//! descriptors needed for clients and the log.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::serve::Listener;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};

use crate::limits::{ADMIN_CONNECTIONS, ADMIN_IDLE_TIMEOUT};

/// Keeps at most [`ADMIN_CONNECTIONS`] open. Further connections wait in the listen backlog.
pub(super) struct Bounded {
    listener: TcpListener,
    permits: Arc<Semaphore>,
}

impl Bounded {
    pub(super) fn new(listener: TcpListener) -> Self {
        Self {
            listener,
            permits: Arc::new(Semaphore::new(ADMIN_CONNECTIONS)),
        }
    }
}

impl Listener for Bounded {
    type Io = TimedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TimedStream, SocketAddr) {
        let permit = loop {
            // Cannot fail: the semaphore is never closed.
            if let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await {
                break permit;
            }
        };
        // No error handling is needed: axum's `accept` retries, with a delay if file descriptors
        // run out.
        let (stream, address) = Listener::accept(&mut self.listener).await;
        let timed = TimedStream {
            stream,
            idle_timer: Box::pin(sleep(ADMIN_IDLE_TIMEOUT)),
            _permit: permit,
        };
        (timed, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection that times out after [`ADMIN_IDLE_TIMEOUT`] without I/O.
pub(super) struct TimedStream {
    stream: TcpStream,
    idle_timer: Pin<Box<Sleep>>,
    _permit: OwnedSemaphorePermit,
}

impl TimedStream {
    /// If the I/O has completed, restarts the idle timer and returns the result. If it is still
    /// pending when the timer expires, fails with `TimedOut`.
    fn check_idle<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.idle_timer
                .as_mut()
                .reset(Instant::now() + ADMIN_IDLE_TIMEOUT);
            return result;
        }
        self.idle_timer
            .as_mut()
            .poll(cx)
            .map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for TimedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.check_idle(cx, read)
    }
}

impl AsyncWrite for TimedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.check_idle(cx, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn excess_connection_waits_for_an_idle_one_to_close() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let mut bounded = Bounded::new(listener);
            let address = Listener::local_addr(&bounded).expect("bound");
            let mut clients = Vec::new();
            let mut accepted = Vec::new();
            for _ in 0..ADMIN_CONNECTIONS {
                clients.push(std::net::TcpStream::connect(address).expect("connected"));
                accepted.push(bounded.accept().await.0);
            }
            let mut next = std::net::TcpStream::connect(address)
                .expect("the extra connection should be queued in the listen backlog");
            let soon = std::time::Duration::from_millis(50);
            let refused = tokio::time::timeout(soon, bounded.accept()).await;
            assert!(
                refused.is_err(),
                "a connection beyond the limit should not be accepted"
            );

            // Reading from an idle connection times out. Closing it then frees capacity for the
            // waiting connection.
            let mut silent = accepted.swap_remove(0);
            silent.idle_timer.as_mut().reset(Instant::now());
            let mut byte = [0];
            let mut buffer = ReadBuf::new(&mut byte);
            let read = std::future::poll_fn(|cx| Pin::new(&mut silent).poll_read(cx, &mut buffer));
            let ended = read.await.expect_err("the idle connection should time out");
            assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
            drop(silent);
            let waited = tokio::time::timeout(ADMIN_IDLE_TIMEOUT, bounded.accept()).await;
            drop(waited.expect("the waiting connection should now be accepted"));
            assert_eq!(next.read(&mut [0]).expect("closed"), 0);
        });
    }
}
