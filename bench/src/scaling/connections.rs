//! Multiplexes raw protocol frames over many connections on one thread.

use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use ticketing_protocol::extension::{
    ClientId, ExtAcquire, ExtReply, ExtRequest, ParsedExtReply, Target, VERSION, parse_ext_reply,
};
use ticketing_protocol::handshake::{
    ACCEPTED, HELLO_LEN, ServerHello, client_auth, single_fingerprint,
};
use ticketing_protocol::limits::EXT_REPLY_FRAME_MAX;
use ticketing_protocol::{Reply, Request};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const READ_MAX: usize = 256 * 1024;
const EVENTS_MAX: usize = 1_024;

/// The protocol on the wire. Callers always use version 3 requests and replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wire {
    V3,
    Extended,
}

/// Connections to a single node that requires no client token.
pub struct Connections {
    wire: Wire,
    last_acquire_id: u64,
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
    pub fn connect(addr: SocketAddr, count: usize, wire: Wire) -> io::Result<Self> {
        let poll = Poll::new()?;
        let mut connections = Vec::with_capacity(count);
        for index in 0..count {
            let mut stream = TcpStream::from_std(handshake(addr, wire)?);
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
            wire,
            last_acquire_id: 0,
            poll,
            events: Events::with_capacity(EVENTS_MAX),
            connections,
            dirty: Vec::new(),
            scratch: vec![0; EXT_REPLY_FRAME_MAX + READ_MAX].into(),
        })
    }

    pub fn wire(&self) -> Wire {
        self.wire
    }

    pub fn count(&self) -> usize {
        self.connections.len()
    }

    /// Queues a request on one connection.
    pub fn send(&mut self, index: usize, request: &Request<'_>) {
        let connection = &mut self.connections[index];
        match (self.wire, *request) {
            (
                Wire::Extended,
                Request::Acquire {
                    request_id,
                    wait_s,
                    lease_s,
                    key,
                },
            ) => {
                self.last_acquire_id += 1;
                let acquire = ExtAcquire {
                    request_id,
                    acquire_id: self.last_acquire_id,
                    attempt: 1,
                    sequence: None,
                    wait_ms: u32::from(wait_s) * 1_000,
                    lease_s,
                    target: Target::Key(key),
                };
                ExtRequest::Acquire(acquire).encode(&mut connection.out);
            }
            _ => request.encode(&mut connection.out),
        }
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
                match parse_ext_reply(rest) {
                    ParsedExtReply::Frame { reply, consumed } => {
                        replies.extend(final_reply(reply)?);
                        rest = &rest[consumed..];
                    }
                    ParsedExtReply::Incomplete { .. } => break,
                    ParsedExtReply::Malformed(error) => {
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

fn final_reply(reply: ExtReply) -> io::Result<Option<Reply>> {
    match reply {
        ExtReply::V3(reply) => Ok(Some(reply)),
        ExtReply::Acquired {
            request_id, token, ..
        } => Ok(Some(Reply::Acquired { request_id, token })),
        ExtReply::Hello { .. } | ExtReply::Queued { .. } | ExtReply::Leader { .. } => Ok(None),
        other => Err(io::Error::other(format!("unexpected reply: {other:?}"))),
    }
}

fn handshake(addr: SocketAddr, wire: Wire) -> io::Result<std::net::TcpStream> {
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
    if wire == Wire::Extended {
        let hello = ExtRequest::Hello {
            version: VERSION,
            client_id: ClientId(fastrand::u128(..).to_be_bytes()),
            name: "bench",
        };
        let mut frame = Vec::new();
        hello.encode(&mut frame);
        stream.write_all(&frame)?;
    }
    stream.set_nonblocking(true)?;
    Ok(stream)
}
