//! TCP sockets on glommio. They are created with `socket2` and then adopted, because glommio can
//! neither set the listen backlog nor bind before connecting.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_lite::{AsyncRead as _, AsyncWrite as _};
use glommio::net::{TcpListener, TcpStream};
use rustix::net::{Shutdown, shutdown};
use socket2::{Domain, Protocol, Type};

use crate::limits::{
    KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES, LISTEN_BACKLOG, PEER_UNACKNOWLEDGED,
};

use super::fd;

/// A listening socket of this executor. Several executors may listen on one
/// address; the kernel spreads the connections over them.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
}

impl Listener {
    /// Listens on `address`, sharing it with the other executors (and, as the
    /// kernel sees it, with any process of the same user: check with
    /// [`crate::security::port::claim`] first).
    ///
    /// # Errors
    /// The kernel's reason when the address cannot be used.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let domain = Domain::for_address(address);
        let socket = socket2::Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_port(true)?;
        socket.bind(&address.into())?;
        // Of a burst larger than this the kernel drops some that believe
        // themselves connected.
        socket.listen(LISTEN_BACKLOG)?;
        prepare(socket.as_fd())?;
        Ok(Self {
            socket: fd::adopt(socket),
        })
    }

    /// The address, its port as the kernel gave it.
    ///
    /// # Errors
    /// The kernel's reason.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.socket.local_addr()?)
    }

    /// The next connection, its options set.
    ///
    /// # Errors
    /// The kernel's reason; running out of descriptors is the usual one.
    pub async fn accept(&self) -> io::Result<Socket> {
        Ok(Socket::new(self.socket.accept().await?))
    }
}

/// A listening socket whose connections are accepted on a helper thread. When its process is killed
/// the kernel closes it at once; one that a ring watches is closed with the ring, which takes the kernel
/// some 200 ms, and until then whoever connects believes that somebody is there.
#[derive(Debug)]
pub struct QuietListener {
    socket: Arc<socket2::Socket>,
}

impl QuietListener {
    /// Listens on `address`, which nobody else may have.
    ///
    /// # Errors
    /// The kernel's reason when the address cannot be used.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let domain = Domain::for_address(address);
        let socket = socket2::Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
        prepare(socket.as_fd())?;
        give_up_unacknowledged(socket.as_fd())?;
        socket.bind(&address.into())?;
        socket.listen(LISTEN_BACKLOG)?;
        Ok(Self {
            socket: Arc::new(socket),
        })
    }

    /// The next connection, its options set.
    ///
    /// # Errors
    /// The kernel's reason; running out of descriptors is the usual one.
    pub async fn accept(&self) -> io::Result<Socket> {
        let socket = Arc::clone(&self.socket);
        let (stream, _) = super::blocking(move || socket.accept()).await?;
        Ok(Socket::new(fd::adopt(stream)))
    }
}

/// A connected socket. It may be polled for reading by one task and written to
/// by another of the same executor.
#[derive(Debug)]
pub struct Socket {
    pub(super) stream: RefCell<TcpStream>,
}

impl Socket {
    /// Connects to `address`, from the address of `from` unless that is a wildcard.
    ///
    /// # Errors
    /// The kernel's reason: `ConnectionRefused` when nobody listens there.
    pub async fn connect(from: IpAddr, address: SocketAddr) -> io::Result<Self> {
        let domain = Domain::for_address(address);
        let socket = socket2::Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
        socket.set_nonblocking(true)?;
        prepare(socket.as_fd())?;
        give_up_unacknowledged(socket.as_fd())?;
        if !from.is_unspecified() && from.is_ipv4() == address.is_ipv4() {
            socket.bind(&SocketAddr::new(from, 0).into())?;
        }
        match socket.connect(&address.into()) {
            Err(error)
                if error.raw_os_error() == Some(rustix::io::Errno::INPROGRESS.raw_os_error()) => {}
            done => done?,
        }
        let socket = Self::new(fd::adopt(socket));
        // An empty write is pending while the socket connects, then returns the outcome.
        poll_fn(|cx| socket.poll_write(cx, &[])).await?;
        Ok(socket)
    }

    fn new(stream: TcpStream) -> Self {
        Self {
            stream: RefCell::new(stream),
        }
    }

    /// Reads what has arrived into `buffer`; zero at the end of the stream.
    ///
    /// # Errors
    /// The kernel's reason when the connection is broken.
    pub fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_read(cx, buffer)
    }

    /// Hands bytes to the kernel without waiting; the number it took, or
    /// pending, in which case `cx` is woken once it takes more.
    ///
    /// # Errors
    /// The kernel's reason when the connection is broken.
    pub fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_write(cx, bytes)
    }

    /// The other side's IP address, if the kernel still knows it.
    #[must_use]
    pub fn peer_ip(&self) -> Option<IpAddr> {
        let address = self.stream.borrow().peer_addr().ok()?;
        Some(address.ip().to_canonical())
    }

    /// Ends both directions, so that a pending read sees the end at once.
    pub fn close(&self) {
        // An error means the other side was faster.
        let _ = shutdown(fd::of_stream(&self.stream.borrow()), Shutdown::Both);
    }

    /// Says that nothing more will be sent; what was written still arrives.
    pub fn finish(&self) {
        // An error means the other side was faster.
        let _ = shutdown(fd::of_stream(&self.stream.borrow()), Shutdown::Write);
    }
}

/// The options of a socket; those that a listener accepts inherit them.
fn prepare(fd: BorrowedFd<'_>) -> io::Result<()> {
    use rustix::net::sockopt;
    // So that connections of the last run that are still closing do not keep
    // the next one from claiming the address.
    sockopt::set_socket_reuseaddr(fd, true)?;
    sockopt::set_tcp_nodelay(fd, true)?;
    sockopt::set_socket_keepalive(fd, true)?;
    sockopt::set_tcp_keepidle(fd, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(fd, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(fd, KEEPALIVE_PROBES)?;
    Ok(())
}

/// Between nodes; see [`PEER_UNACKNOWLEDGED`].
fn give_up_unacknowledged(fd: BorrowedFd<'_>) -> io::Result<()> {
    let ms = u32::try_from(PEER_UNACKNOWLEDGED.as_millis()).unwrap_or(u32::MAX);
    rustix::net::sockopt::set_tcp_user_timeout(fd, ms)?;
    Ok(())
}
