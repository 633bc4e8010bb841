//! A client's connection, with or without TLS.

use std::cell::RefCell;
use std::io;
use std::task::{Context, Poll};

use ticketing_security::tls::Acceptor;

use super::tls_session::TlsSession;
use crate::runtime::Socket;

/// A plaintext or TLS connection.
#[derive(Debug)]
pub enum ClientStream {
    Plain(Socket),
    Tls(Socket, Box<RefCell<TlsSession>>),
}

impl ClientStream {
    /// Wraps an accepted socket. The TLS handshake runs during the first read.
    ///
    /// # Errors
    /// As [`TlsSession::accept`].
    pub fn accept(tls: &Acceptor, socket: Socket) -> io::Result<Self> {
        Ok(Self::Tls(
            socket,
            RefCell::new(TlsSession::accept(tls)?).into(),
        ))
    }

    /// Reads into `buffer`. Returns 0 at the end of the stream.
    ///
    /// # Errors
    /// The connection has failed or carries invalid TLS data.
    pub fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(socket) => socket.poll_read(cx, buffer),
            Self::Tls(socket, tls) => {
                to_poll(tls.borrow_mut().read(&mut Polled(socket, cx), buffer))
            }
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
            Self::Tls(socket, tls) => {
                to_poll(tls.borrow_mut().write(&mut Polled(socket, cx), bytes))
            }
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
        let (Self::Plain(socket) | Self::Tls(socket, _)) = self;
        socket
    }
}

/// Adapts a socket to [`TlsSession`], which expects `WouldBlock` in place of `Pending`.
struct Polled<'a, 'b>(&'a Socket, &'a mut Context<'b>);

impl io::Read for Polled<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        from_poll(self.0.poll_read(self.1, buffer))
    }
}

impl io::Write for Polled<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        from_poll(self.0.poll_write(self.1, bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn from_poll(poll: Poll<io::Result<usize>>) -> io::Result<usize> {
    match poll {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}

fn to_poll(result: io::Result<usize>) -> Poll<io::Result<usize>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        result => Poll::Ready(result),
    }
}
