//! The consensus thread's TCP sockets. They are read and written with ordinary system calls, and
//! the [`super::Ring`] only waits for their readiness.

use std::cell::Cell;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::rc::Rc;
use std::time::Duration;

use super::fd;
use super::net::{new_socket, set_user_timeout};
use crate::limits::{LISTEN_BACKLOG, PEER_READ_BYTES_PER_WAIT};

/// A connection's `TCP_USER_TIMEOUT` is at least this many round trips, as measured when connecting, so that
/// it does not break a slow link.
const USER_TIMEOUT_ROUND_TRIPS: u32 = 8;

/// A non-blocking socket. After `WouldBlock`, pass it to [`super::Ring::watch`].
#[derive(Debug)]
pub struct PeerSocket(Rc<SocketState>);

/// The part of a socket that its pending polls share.
#[derive(Debug)]
pub(super) struct SocketState {
    pub(super) stream: TcpStream,
    /// By [`Direction`].
    readiness: [Cell<Readiness>; 2],
    /// The bytes that may be read before the next poll.
    read_budget: Cell<usize>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Direction {
    Read,
    Write,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Readiness {
    #[default]
    Ready,
    /// A call has returned `WouldBlock`, and the ring has yet to poll.
    Blocked,
    Polling,
}

impl PeerSocket {
    /// Listens exclusively on `address`. Accept on a helper thread: a ring would keep the port open after
    /// the process has died, and a refused connection is how the peers detect that death.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
        let socket = new_socket(address)?;
        socket.bind(&address.into())?;
        socket.listen(LISTEN_BACKLOG)?;
        Ok(socket.into())
    }

    /// Takes over an accepted connection.
    ///
    /// # Errors
    /// The socket cannot be made non-blocking.
    pub fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self(Rc::new(SocketState {
            stream,
            readiness: Default::default(),
            read_budget: Cell::new(0),
        })))
    }

    /// Starts connecting to `address`, using `from` as the source IP if that address can reach it.
    ///
    /// # Errors
    /// The OS error. [`Self::check_connected`] reports the later ones.
    pub fn connect(from: IpAddr, address: SocketAddr) -> io::Result<Self> {
        let socket = Self::new(new_socket(address)?.into())?;
        let can_reach = from.is_ipv4() == address.is_ipv4()
            && (address.ip().is_loopback() || !from.is_loopback());
        if can_reach && !from.is_unspecified() {
            rustix::net::bind(&socket.0.stream, &SocketAddr::new(from, 0))?;
        }
        match rustix::net::connect(&socket.0.stream, &address) {
            Ok(()) | Err(rustix::io::Errno::INPROGRESS) => Ok(socket),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Succeeds once [`Self::connect`] has established the connection.
    ///
    /// # Errors
    /// `WouldBlock` until then, or the OS error, such as `ConnectionRefused`.
    pub fn check_connected(&mut self) -> io::Result<()> {
        self.write(&[]).map(drop)
    }

    /// Makes the connection fail once the remote host has accepted no data for `timeout`, or for
    /// several round trips if that is longer.
    ///
    /// # Errors
    /// `getsockopt` or `setsockopt` failed.
    pub fn fail_if_stalled(&self, timeout: Duration) -> io::Result<()> {
        let fd = self.0.stream.as_fd();
        let round_trip = Duration::from_micros(fd::tcp_info(fd)?.tcpi_rtt.into());
        set_user_timeout(fd, timeout.max(round_trip * USER_TIMEOUT_ROUND_TRIPS))
    }

    /// Shuts down the write side. Data already written is still delivered.
    pub fn finish(&self) {
        // Fails only if the connection is already closed.
        let _ = self.0.stream.shutdown(Shutdown::Write);
    }

    pub(super) fn state(&self) -> &Rc<SocketState> {
        &self.0
    }
}

/// Also returns `WouldBlock` after [`PEER_READ_BYTES_PER_WAIT`], so a loop of reads always ends.
impl Read for PeerSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (mut stream, budget) = (&self.0.stream, &self.0.read_budget);
        self.0.attempt(Direction::Read, || {
            if budget.get() == 0 {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            let count = stream.read(buffer)?;
            // A short read has most likely emptied the socket. If not, the poll completes at once.
            let is_short = (1..buffer.len()).contains(&count);
            budget.update(|bytes| {
                if is_short {
                    0
                } else {
                    bytes.saturating_sub(count)
                }
            });
            Ok(count)
        })
    }
}

impl Write for PeerSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut stream = &self.0.stream;
        self.0.attempt(Direction::Write, || stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for PeerSocket {
    fn drop(&mut self) {
        // This completes the pending polls, and the last of them closes the descriptor.
        let _ = self.0.stream.shutdown(Shutdown::Both);
    }
}

impl SocketState {
    /// Returns `false` if this direction needs no new poll.
    pub(super) fn begin_poll(&self, direction: Direction) -> bool {
        let readiness = &self.readiness[direction as usize];
        let is_blocked = readiness.get() == Readiness::Blocked;
        if is_blocked {
            readiness.set(Readiness::Polling);
        }
        is_blocked
    }

    pub(super) fn end_poll(&self, direction: Direction) {
        self.readiness[direction as usize].set(Readiness::Ready);
        if let Direction::Read = direction {
            self.read_budget.set(PEER_READ_BYTES_PER_WAIT);
        }
    }

    fn attempt(
        &self,
        direction: Direction,
        call: impl FnOnce() -> io::Result<usize>,
    ) -> io::Result<usize> {
        let readiness = &self.readiness[direction as usize];
        if readiness.get() != Readiness::Ready {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        call().inspect_err(|error| {
            if error.kind() == io::ErrorKind::WouldBlock {
                readiness.set(Readiness::Blocked);
            }
        })
    }
}
