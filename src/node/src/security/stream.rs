//! Runs rustls over the executor's sockets.

use std::cell::RefCell;
use std::io::{self, Read, Write};
use std::task::{Context, Poll, ready};

use rustls::{ClientConnection, Connection, ServerConnection};
use ticketing_core::address::Host;
use ticketing_security::tls::{Acceptor, PeerTls};

use crate::limits::TLS_RECORD_BYTES;
use crate::runtime::Socket;

/// A plaintext or TLS connection.
#[derive(Debug)]
pub enum ClientStream {
    Plain(Socket),
    Tls(Box<TlsSocket>),
}

impl ClientStream {
    /// Wraps an accepted socket. The TLS handshake runs during the first read.
    ///
    /// # Errors
    /// rustls cannot create a session, which should not happen with a valid config.
    pub fn accept(tls: &Acceptor, socket: Socket) -> io::Result<Self> {
        let session = ServerConnection::new(tls.config()).map_err(io::Error::other)?;
        Ok(Self::under_tls(socket, Connection::Server(session)))
    }

    /// Wraps an outbound connection. The peer's certificate must be valid for `host`.
    ///
    /// # Errors
    /// As [`Self::accept`].
    pub fn connect(tls: &PeerTls, socket: Socket, host: &Host) -> io::Result<Self> {
        let session =
            ClientConnection::new(tls.outbound(), host.server_name()?).map_err(io::Error::other)?;
        Ok(Self::under_tls(socket, Connection::Client(session)))
    }

    fn under_tls(socket: Socket, session: Connection) -> Self {
        Self::Tls(Box::new(TlsSocket {
            socket,
            state: RefCell::new(State {
                session,
                outgoing: Vec::new(),
                sent: 0,
                taken: 0,
            }),
        }))
    }

    /// Reads into `buffer`. Returns 0 at the end of the stream.
    ///
    /// # Errors
    /// The connection has failed or carries invalid TLS data.
    pub fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(socket) => socket.poll_read(cx, buffer),
            Self::Tls(tls) => tls.poll_read(cx, buffer),
        }
    }

    /// Writes without blocking and returns the number of plaintext bytes fully passed to the
    /// kernel. After `Pending`, the next call must start with the same bytes.
    ///
    /// # Errors
    /// The connection has failed.
    pub fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(socket) => socket.poll_write(cx, bytes),
            Self::Tls(tls) => tls.poll_write(cx, bytes),
        }
    }

    /// Reads exactly `buffer.len()` bytes.
    ///
    /// # Errors
    /// `UnexpectedEof` when the stream ends first; else as
    /// [`ClientStream::poll_read`].
    pub async fn read_exact(&self, buffer: &mut [u8]) -> io::Result<()> {
        let mut filled = 0;
        while filled < buffer.len() {
            match std::future::poll_fn(|cx| self.poll_read(cx, &mut buffer[filled..])).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => filled += read,
            }
        }
        Ok(())
    }

    /// Writes all of `bytes`.
    ///
    /// # Errors
    /// When the connection is broken.
    pub async fn write_all(&self, bytes: &[u8]) -> io::Result<()> {
        let mut written = 0;
        while written < bytes.len() {
            match std::future::poll_fn(|cx| self.poll_write(cx, &bytes[written..])).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                more => written += more,
            }
        }
        Ok(())
    }

    /// Shuts down both directions, which wakes a pending read.
    pub fn close(&self) {
        self.socket().close();
    }

    /// Shuts down the write side. Data already written is still delivered.
    pub fn finish(&self) {
        self.socket().finish();
    }

    /// See [`Socket::has_hung_up`].
    #[must_use]
    pub fn has_hung_up(&self) -> bool {
        self.socket().has_hung_up()
    }

    pub(crate) fn socket(&self) -> &Socket {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(tls) => &tls.socket,
        }
    }
}

#[derive(Debug)]
pub struct TlsSocket {
    socket: Socket,
    state: RefCell<State>,
}

#[derive(Debug)]
struct State {
    session: Connection,
    /// Buffered ciphertext, of which `sent` bytes are written.
    outgoing: Vec<u8>,
    sent: usize,
    /// How many bytes of the current write have already been encrypted into `outgoing`.
    taken: usize,
}

/// Adapts a socket to the non-blocking reader that rustls expects.
struct Ciphertext<'a, 'b>(&'a Socket, &'a mut Context<'b>);

impl io::Read for Ciphertext<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.poll_read(self.1, buffer) {
            Poll::Ready(result) => result,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

impl TlsSocket {
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let state = &mut *self.state.borrow_mut();
        loop {
            // First send any TLS handshake data that did not fit in the socket's send buffer
            // earlier.
            if let Poll::Ready(Err(error)) = state.flush_control(&self.socket, cx) {
                return Poll::Ready(Err(error));
            }
            match state.session.reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return Poll::Ready(done),
            }
            // Read from the socket only once before consuming plaintext again. rustls rejects input
            // while its plaintext buffer is full, or after `close_notify`.
            match state.session.read_tls(&mut Ciphertext(&self.socket, cx)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Poll::Pending,
                Ok(1..) => {}
                ended => return Poll::Ready(ended),
            }
            if let Err(error) = state.session.process_new_packets() {
                // Try to send the TLS alert.
                let _ = state.flush_control(&self.socket, cx);
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, error)));
            }
        }
    }

    fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let state = &mut *self.state.borrow_mut();
        if state.taken == 0 {
            let some = &bytes[..bytes.len().min(TLS_RECORD_BYTES)];
            state.taken = state.session.writer().write(some)?;
        }
        ready!(state.flush(&self.socket, cx))?;
        Poll::Ready(Ok(std::mem::take(&mut state.taken)))
    }
}

impl State {
    /// Flushes on behalf of a read, unless a write is blocked. Completing that write here would
    /// deliver a grant that the shard still considers unwritten, and may release.
    fn flush_control(&mut self, socket: &Socket, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.taken {
            0 => self.flush(socket, cx),
            _ => Poll::Pending,
        }
    }

    /// Writes buffered ciphertext. Ready once all of it is written.
    fn flush(&mut self, socket: &Socket, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.session.wants_write() {
            self.session.write_tls(&mut self.outgoing)?;
        }
        while self.sent < self.outgoing.len() {
            match ready!(socket.poll_write(cx, &self.outgoing[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.sent += count,
            }
        }
        self.outgoing.clear();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }
}
