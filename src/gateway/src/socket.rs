//! A caller's TCP connection, which owns each grant until its response is written.

use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{Shutdown, shutdown};
use ticketing_client::TicketSet;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

/// Dropping it releases a grant of which the caller cannot have seen a byte. It sits below TLS, whose
/// buffer hides whether a response has been sent.
pub(super) struct Socket {
    stream: TcpStream,
    unwritten: RefCell<Option<TicketSet>>,
    is_write_blocked: Cell<bool>,
}

impl Socket {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            unwritten: RefCell::default(),
            is_write_blocked: Cell::new(false),
        }
    }

    /// Call this before writing the grant's response.
    pub(super) fn hold_until_written(&self, held: TicketSet) {
        self.unwritten.replace(Some(held));
    }

    pub(super) fn has_unwritten_grant(&self) -> bool {
        self.unwritten.borrow().is_some()
    }

    pub(super) fn is_write_blocked(&self) -> bool {
        self.is_write_blocked.get()
    }

    /// Completes when the caller closes its side, even if unread data precedes the close.
    pub(super) async fn hung_up(&self) {
        // This interest matches a close and urgent data, and the socket is not registered for the latter.
        let _ = self.stream.ready(Interest::PRIORITY).await;
    }

    /// The next byte, which stays unread.
    pub(super) async fn peek(&self) -> io::Result<u8> {
        let mut byte = [0];
        self.stream.peek(&mut byte).await?;
        Ok(byte[0])
    }

    /// Asks the kernel, because the runtime learns of a close only at its next poll.
    fn has_hung_up(&self) -> bool {
        let polled = PollFd::new(&self.stream, PollFlags::RDHUP);
        poll(&mut [polled], Some(&Timespec::default())) == Ok(1)
    }
}

impl AsyncRead for &Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.stream.poll_read_ready(cx))?;
            match self.stream.try_read_buf(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result.map(drop)),
            }
        }
    }
}

impl AsyncWrite for &Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.is_write_blocked.set(true);
        loop {
            ready!(self.stream.poll_write_ready(cx))?;
            // The first write after a close succeeds, and would block the key for the whole lease.
            if self.has_unwritten_grant() && self.has_hung_up() {
                return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
            }
            match self.stream.try_write(bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
                Ok(written) => {
                    // Even a partial write may include the token, and then a release is unsafe.
                    if let Some(held) = self.unwritten.take() {
                        _ = held.into_token();
                    }
                    self.is_write_blocked.set(false);
                    return Poll::Ready(Ok(written));
                }
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(shutdown(&self.stream, Shutdown::Write)?))
    }
}
