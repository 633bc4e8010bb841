//! TCP sockets on glommio. They are created with `socket2` and then handed to glommio, whose own
//! API can neither set the listen backlog nor bind before connecting.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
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

/// A peer connection's `TCP_USER_TIMEOUT` is at least this many round trips, as measured when connecting, so that
/// it does not break a slow link.
const PEER_TCP_USER_TIMEOUT_ROUND_TRIPS: u32 = 8;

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
        let domain = Domain::for_address(address);
        let socket = socket2::Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_port(true)?;
        if let Some(bytes) = buffer_bytes {
            socket.set_recv_buffer_size(bytes)?;
            socket.set_send_buffer_size(bytes)?;
        }
        prepare(socket.as_fd())?;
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

/// A listener that accepts on a blocking thread, so that its socket closes as soon as the process
/// dies. io_uring would keep it open for about 200 ms, which delays the peers' failure detection.
#[derive(Debug)]
pub struct ThreadedListener {
    socket: Arc<socket2::Socket>,
}

impl ThreadedListener {
    /// Listens exclusively on `address`.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let domain = Domain::for_address(address);
        let socket = socket2::Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
        prepare(socket.as_fd())?;
        socket.bind(&address.into())?;
        socket.listen(LISTEN_BACKLOG)?;
        Ok(Self {
            socket: Arc::new(socket),
        })
    }

    /// Accepts a connection.
    ///
    /// # Errors
    /// Usually a lack of file descriptors.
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
    /// Connects to `address`, using `from` as the source IP if that address can reach it.
    ///
    /// # Errors
    /// The OS error, such as `ConnectionRefused`.
    pub async fn connect(from: IpAddr, address: SocketAddr) -> io::Result<Self> {
        let domain = Domain::for_address(address);
        let socket = socket2::Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
        socket.set_nonblocking(true)?;
        prepare(socket.as_fd())?;
        let can_reach = from.is_ipv4() == address.is_ipv4()
            && (address.ip().is_loopback() || !from.is_loopback());
        if can_reach && !from.is_unspecified() {
            socket.bind(&SocketAddr::new(from, 0).into())?;
        }
        match socket.connect(&address.into()) {
            Err(error)
                if error.raw_os_error() == Some(rustix::io::Errno::INPROGRESS.raw_os_error()) => {}
            done => done?,
        }
        let socket = Self::new(fd::adopt(socket));
        // Wait for the connection with an empty write, which completes once connecting succeeds or
        // fails.
        poll_fn(|cx| socket.poll_write(cx, &[])).await?;
        Ok(socket)
    }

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

    /// Makes the connection fail once the remote host has accepted no data for `timeout`, or for
    /// several round trips if that is longer.
    ///
    /// # Errors
    /// `getsockopt` or `setsockopt` failed.
    pub fn fail_if_stalled(&self, timeout: Duration) -> io::Result<()> {
        let stream = self.stream.borrow();
        let fd = fd::of_stream(&stream);
        let round_trip = Duration::from_micros(fd::tcp_info(fd)?.tcpi_rtt.into());
        set_user_timeout(
            fd,
            timeout.max(round_trip * PEER_TCP_USER_TIMEOUT_ROUND_TRIPS),
        )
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

/// Sets the socket options. Accepted sockets inherit them from their listener.
fn prepare(fd: BorrowedFd<'_>) -> io::Result<()> {
    use rustix::net::sockopt;
    // Lets a restarted server bind while old connections are in TIME_WAIT.
    sockopt::set_socket_reuseaddr(fd, true)?;
    sockopt::set_tcp_nodelay(fd, true)?;
    sockopt::set_socket_keepalive(fd, true)?;
    sockopt::set_tcp_keepidle(fd, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(fd, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(fd, KEEPALIVE_PROBES)?;
    Ok(())
}

fn set_user_timeout(fd: BorrowedFd<'_>, timeout: Duration) -> io::Result<()> {
    let ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    rustix::net::sockopt::set_tcp_user_timeout(fd, ms)?;
    Ok(())
}
