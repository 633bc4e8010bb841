//! The consensus thread's TCP sockets. They are read and written with ordinary system calls, and
//! the [`Ring`] only waits for their readiness.

use std::cell::Cell;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd as _;
use std::rc::Rc;
use std::time::Duration;

use super::net::set_user_timeout;
use super::{Ring, fd};
use crate::limits::PEER_READ_BYTES_PER_WAIT;

/// A connection's `TCP_USER_TIMEOUT` is at least this many round trips, as measured when connecting, so that
/// it does not break a slow link.
const USER_TIMEOUT_ROUND_TRIPS: u32 = 8;

/// A non-blocking socket.
#[derive(Debug)]
pub struct PeerSocket(pub(super) Rc<SocketState>);

/// The part of a socket that its pending polls share.
#[derive(Debug)]
pub(super) struct SocketState {
    pub(super) stream: TcpStream,
    pub(super) token: u64,
    /// By [`Direction`].
    is_polling: [Cell<bool>; 2],
    /// The bytes that may be read before the next poll.
    read_budget: Cell<usize>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Direction {
    Read,
    Write,
}

/// Reads and writes a socket. After `WouldBlock`, the ring reports when to try again.
struct Polled<'a>(&'a Rc<SocketState>, &'a mut Ring);

impl PeerSocket {
    /// The ring reports this socket as `token`. The connection fails once the remote host has accepted no
    /// data for `send_timeout`, or for several round trips if that is longer.
    ///
    /// # Errors
    /// A socket option cannot be read or set.
    pub fn new(stream: TcpStream, token: u64, send_timeout: Duration) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        let round_trip = Duration::from_micros(fd::tcp_info(stream.as_fd())?.tcpi_rtt.into());
        let timeout = send_timeout.max(round_trip * USER_TIMEOUT_ROUND_TRIPS);
        set_user_timeout(stream.as_fd(), timeout)?;
        Ok(Self(Rc::new(SocketState {
            stream,
            token,
            is_polling: Default::default(),
            read_budget: Cell::new(0),
        })))
    }

    /// A call that returns `WouldBlock` has queued a poll on `ring`. Reads also return it after
    /// [`PEER_READ_BYTES_PER_WAIT`], so a loop of reads always ends.
    pub fn on<'a>(&'a self, ring: &'a mut Ring) -> impl Read + Write {
        Polled(&self.0, ring)
    }

    /// Shuts down the write side. Data already written is still delivered.
    pub fn finish(&self) {
        // Fails only if the connection is already closed.
        let _ = self.0.stream.shutdown(Shutdown::Write);
    }
}

impl Drop for PeerSocket {
    fn drop(&mut self) {
        // This completes the pending polls, and the last of them closes the descriptor.
        let _ = self.0.stream.shutdown(Shutdown::Both);
    }
}

impl SocketState {
    pub(super) fn end_poll(&self, direction: Direction) {
        self.is_polling[direction as usize].set(false);
        if let Direction::Read = direction {
            self.read_budget.set(PEER_READ_BYTES_PER_WAIT);
        }
    }
}

impl Polled<'_> {
    fn attempt(
        &mut self,
        direction: Direction,
        call: impl FnOnce(&TcpStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let Self(socket, ring) = self;
        let is_polling = &socket.is_polling[direction as usize];
        if is_polling.get() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        call(&socket.stream).inspect_err(|error| {
            if error.kind() == io::ErrorKind::WouldBlock {
                is_polling.set(true);
                ring.poll(socket, direction);
            }
        })
    }
}

impl Read for Polled<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let budget = &self.0.read_budget;
        let count = self.attempt(Direction::Read, |mut stream| match budget.get() {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            _ => stream.read(buffer),
        })?;
        // A short read has most likely emptied the socket. If not, the poll completes at once.
        budget.set(match (1..buffer.len()).contains(&count) {
            true => 0,
            false => budget.get().saturating_sub(count),
        });
        Ok(count)
    }
}

impl Write for Polled<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.attempt(Direction::Write, |mut stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
