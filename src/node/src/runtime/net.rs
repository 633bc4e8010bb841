//! The shards' TCP sockets on glommio, and the blocking calls that establish the peers' connections.
//! All are created with `socket2`, because glommio's own API cannot set the listen backlog.

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_lite::{AsyncRead as _, AsyncWrite as _};
use glommio::net::{TcpListener, TcpStream};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{Shutdown, shutdown};
use socket2::{Domain, Protocol, Type};

use super::fd;
use crate::limits::{
    CLIENT_PROBE_INTERVAL, KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES, LISTEN_BACKLOG,
};

/// A listening socket of this executor. Several executors may listen on one
/// address; the kernel spreads the connections over them.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
}

impl Listener {
    /// Listens on `address` with SO_REUSEPORT. That option would silently share the port with
    /// another process of the same user, so call [`crate::security::port::claim`] first.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        Self::with_buffers(address, None)
    }

    /// Like [`Self::bind`], but fixes the size of each connection's kernel buffers.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn with_buffers(address: SocketAddr, buffer_bytes: Option<usize>) -> io::Result<Self> {
        let socket = new_socket(address)?;
        socket.set_reuse_port(true)?;
        if let Some(bytes) = buffer_bytes {
            socket.set_recv_buffer_size(bytes)?;
            socket.set_send_buffer_size(bytes)?;
        }
        socket.bind(&address.into())?;
        // Use a large backlog. On overflow the kernel drops connections that the client considers
        // established.
        socket.listen(LISTEN_BACKLOG)?;
        Ok(Self {
            socket: fd::adopt(socket),
        })
    }

    /// The bound address.
    ///
    /// # Errors
    /// `getsockname` failed.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.socket.local_addr()?)
    }

    /// Accepts a connection.
    ///
    /// # Errors
    /// Usually a lack of file descriptors.
    pub async fn accept(&self) -> io::Result<Socket> {
        Ok(Socket::new(self.socket.accept().await?))
    }
}

/// A connected socket. It may be polled for reading by one task and written to
/// by another of the same executor.
#[derive(Debug)]
pub struct Socket {
    pub(super) stream: RefCell<TcpStream>,
}

impl Socket {
    fn new(stream: TcpStream) -> Self {
        Self {
            stream: RefCell::new(stream),
        }
    }

    /// Reads into `buffer`. Returns 0 at the end of the stream.
    ///
    /// # Errors
    /// The connection has failed.
    pub fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_read(cx, buffer)
    }

    /// Writes without blocking and returns the number of bytes accepted.
    ///
    /// # Errors
    /// The connection has failed.
    pub fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_write(cx, bytes)
    }

    /// Whether the remote end has closed or reset the connection, even if unread data precedes that.
    /// Costs a system call.
    #[must_use]
    pub fn has_hung_up(&self) -> bool {
        let stream = self.stream.borrow();
        let polled = PollFd::from_borrowed_fd(fd::of_stream(&stream), PollFlags::RDHUP);
        poll(&mut [polled], Some(&Timespec::default())) == Ok(1)
    }

    /// The remote address, if still connected.
    #[must_use]
    pub fn peer_addr(&self) -> Option<SocketAddr> {
        let address = self.stream.borrow().peer_addr().ok()?;
        Some(SocketAddr::new(address.ip().to_canonical(), address.port()))
    }

    /// How long ago the connection was established, provided that nothing has been written to it.
    /// Right after `accept`, this is the time spent in the listen backlog.
    ///
    /// # Errors
    /// `getsockopt` failed.
    pub fn age(&self) -> io::Result<Duration> {
        let info = fd::tcp_info(fd::of_stream(&self.stream.borrow()))?;
        Ok(Duration::from_millis(info.tcpi_last_data_sent.into()))
    }

    /// Makes the connection fail once the remote host has been unreachable for `timeout`, which must be
    /// at least two seconds. A waiting client is sent no data, so this needs keepalive probes too.
    ///
    /// # Errors
    /// `setsockopt` failed.
    pub fn fail_if_unreachable(&self, timeout: Duration) -> io::Result<()> {
        use rustix::net::sockopt;
        let stream = self.stream.borrow();
        let fd = fd::of_stream(&stream);
        sockopt::set_tcp_keepidle(fd, timeout / 2)?;
        sockopt::set_tcp_keepintvl(fd, CLIENT_PROBE_INTERVAL)?;
        set_user_timeout(fd, timeout)
    }

    /// Shuts down both directions, which wakes a pending read.
    pub fn close(&self) {
        // Fails only if the connection is already closed.
        let _ = shutdown(fd::of_stream(&self.stream.borrow()), Shutdown::Both);
    }

    /// Makes dropping the socket reset the connection, if the remote host is not taking its data. The
    /// kernel would otherwise keep that data, and charge it to this process's cgroup.
    pub fn discard_unsent(&self) {
        let stream = self.stream.borrow();
        let fd = fd::of_stream(&stream);
        if fd::tcp_info(fd).is_ok_and(|it| it.tcpi_notsent_bytes > 0) {
            let _ = rustix::net::sockopt::set_socket_linger(fd, Some(Duration::ZERO));
        }
    }

    /// Shuts down the write side. Data already written is still delivered.
    pub fn finish(&self) {
        // Fails only if the connection is already closed.
        let _ = shutdown(fd::of_stream(&self.stream.borrow()), Shutdown::Write);
    }
}

/// Listens exclusively on `address`, for blocking accepts.
///
/// # Errors
/// The address cannot be bound.
pub fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = new_socket(address)?;
    socket.bind(&address.into())?;
    socket.listen(LISTEN_BACKLOG)?;
    Ok(socket.into())
}

/// Connects to `to`, using `from` as the source IP if that address can reach it. Blocks.
///
/// # Errors
/// `TimedOut`, or the OS error, such as `ConnectionRefused`.
pub fn connect(from: IpAddr, to: SocketAddr, timeout: Duration) -> io::Result<std::net::TcpStream> {
    let socket = new_socket(to)?;
    let can_reach =
        from.is_ipv4() == to.is_ipv4() && (to.ip().is_loopback() || !from.is_loopback());
    if can_reach && !from.is_unspecified() {
        socket.bind(&SocketAddr::new(from, 0).into())?;
    }
    socket.connect_timeout(&to.into(), timeout)?;
    Ok(socket.into())
}

/// Creates a TCP socket in the family of `address`. Accepted sockets inherit their listener's options.
fn new_socket(address: SocketAddr) -> io::Result<socket2::Socket> {
    use rustix::net::sockopt;
    let domain = Domain::for_address(address);
    let socket = socket2::Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    let fd = socket.as_fd();
    // Lets a restarted server bind while old connections are in TIME_WAIT.
    sockopt::set_socket_reuseaddr(fd, true)?;
    sockopt::set_tcp_nodelay(fd, true)?;
    sockopt::set_socket_keepalive(fd, true)?;
    sockopt::set_tcp_keepidle(fd, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(fd, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(fd, KEEPALIVE_PROBES)?;
    Ok(socket)
}

pub(super) fn set_user_timeout(fd: BorrowedFd<'_>, timeout: Duration) -> io::Result<()> {
    let ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    rustix::net::sockopt::set_tcp_user_timeout(fd, ms)?;
    Ok(())
}
