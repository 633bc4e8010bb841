//! Multiplexes raw protocol frames over many connections on one thread.

use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use ticketing_protocol::handshake::{
    ACCEPTED, HELLO_LEN, ServerHello, client_auth, single_fingerprint,
};
use ticketing_protocol::limits::REPLY_FRAME_MAX;
use ticketing_protocol::{ParsedReply, Reply, Request, parse_reply};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const READ_MAX: usize = 256 * 1024;
const EVENTS_MAX: usize = 1_024;

/// Connections to a single node that requires no client token.
pub struct Connections {
    poll: Poll,
    events: Events,
    connections: Vec<Connection>,
    /// Connections with pending output, without duplicates.
    dirty: Vec<usize>,
    scratch: Box<[u8]>,
}

struct Connection {
    stream: TcpStream,
    /// An incomplete frame left over from the previous read.
    partial: Vec<u8>,
    out: Vec<u8>,
    is_dirty: bool,
}

impl Connections {
    /// Opens and authenticates `count` connections.
    pub fn connect(addr: SocketAddr, count: usize) -> io::Result<Self> {
        let poll = Poll::new()?;
        let mut connections = Vec::with_capacity(count);
        for index in 0..count {
            let mut stream = TcpStream::from_std(handshake(addr)?);
            let interest = Interest::READABLE | Interest::WRITABLE;
            poll.registry()
                .register(&mut stream, Token(index), interest)?;
            connections.push(Connection {
                stream,
                partial: Vec::new(),
                out: Vec::new(),
                is_dirty: false,
            });
        }
        Ok(Self {
            poll,
            events: Events::with_capacity(EVENTS_MAX),
            connections,
            dirty: Vec::new(),
            scratch: vec![0; REPLY_FRAME_MAX + READ_MAX].into(),
        })
    }

    pub fn count(&self) -> usize {
        self.connections.len()
    }

    /// Queues a request on one connection.
    pub fn send(&mut self, index: usize, request: &Request<'_>) {
        let connection = &mut self.connections[index];
        request.encode(&mut connection.out);
        if !connection.is_dirty {
            connection.is_dirty = true;
            self.dirty.push(index);
        }
    }

    /// Flushes queued requests, waits up to `limit` for input, and appends it to `replies`.
    pub fn poll(&mut self, limit: Duration, replies: &mut Vec<Reply>) -> io::Result<()> {
        for index in std::mem::take(&mut self.dirty) {
            self.write(index)?;
        }
        match self.poll.poll(&mut self.events, Some(limit)) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            other => other?,
        }
        let ready: Vec<(usize, bool, bool)> = self
            .events
            .iter()
            .map(|event| (event.token().0, event.is_readable(), event.is_writable()))
            .collect();
        for (index, readable, writable) in ready {
            if readable {
                self.read(index, replies)?;
            }
            if writable {
                self.write(index)?;
            }
        }
        Ok(())
    }

    /// Writes until the socket is full. The rest is sent when it becomes writable again.
    fn write(&mut self, index: usize) -> io::Result<()> {
        let connection = &mut self.connections[index];
        connection.is_dirty = false;
        let mut written = 0;
        while written < connection.out.len() {
            match connection.stream.write(&connection.out[written..]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(sent) => written += sent,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        connection.out.drain(..written);
        Ok(())
    }

    fn read(&mut self, index: usize, replies: &mut Vec<Reply>) -> io::Result<()> {
        let connection = &mut self.connections[index];
        loop {
            let kept = connection.partial.len();
            self.scratch[..kept].copy_from_slice(&connection.partial);
            let received = match connection.stream.read(&mut self.scratch[kept..]) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(received) => received,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            let filled = kept + received;
            let mut rest = &self.scratch[..filled];
            loop {
                match parse_reply(rest) {
                    ParsedReply::Frame { reply, consumed } => {
                        replies.push(reply);
                        rest = &rest[consumed..];
                    }
                    ParsedReply::Incomplete { .. } => break,
                    ParsedReply::Malformed(error) => {
                        return Err(io::Error::new(ErrorKind::InvalidData, error));
                    }
                }
            }
            connection.partial.clear();
            connection.partial.extend_from_slice(rest);
            // A short read means that the socket is drained, so it is safe to wait for the next
            // epoll edge.
            if filled < self.scratch.len() {
                return Ok(());
            }
        }
    }
}

fn handshake(addr: SocketAddr) -> io::Result<std::net::TcpStream> {
    let mut stream = std::net::TcpStream::connect_timeout(&addr, CONNECT_TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    let mut hello = [0; HELLO_LEN];
    stream.read_exact(&mut hello)?;
    let hello = ServerHello::parse(&hello)
        .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
    stream.write_all(&client_auth(b"", &single_fingerprint(), &hello))?;
    let mut verdict = [0];
    stream.read_exact(&mut verdict)?;
    if verdict != [ACCEPTED] {
        return Err(ErrorKind::PermissionDenied.into());
    }
    stream.set_nonblocking(true)?;
    Ok(stream)
}
