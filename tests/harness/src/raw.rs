//! A blocking client that sends raw protocol frames, well-formed or not.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use ticketing_protocol::extension::{
    ClientId, Dismissal, ExtAcquire, ExtReply, ExtRequest, ParsedExtReply, Reason, RoomReply,
    RoomRequest, Target, VERSION, parse_ext_reply,
};
use ticketing_protocol::handshake::{
    ACCEPTED, HELLO_LEN, Mode, ServerHello, client_auth, single_fingerprint,
};
use ticketing_protocol::{KeySetBuf, Reply, Request};

use crate::TIMEOUT;

/// An authenticated connection. Methods without a `try_` prefix panic on I/O errors and after
/// [`TIMEOUT`].
#[derive(Debug)]
pub struct RawClient {
    stream: TcpStream,
    received: Vec<u8>,
    next_id: u64,
    is_cluster: bool,
}

impl RawClient {
    /// Connects without a client token.
    pub fn connect(address: SocketAddr) -> Self {
        Self::connect_with(address, b"")
    }

    pub fn connect_with(address: SocketAddr, token: &[u8]) -> Self {
        Self::try_connect(address, token).expect("connect and authenticate")
    }

    /// Connects to a single-mode server. Fails with `PermissionDenied` if the token is rejected.
    pub fn try_connect(address: SocketAddr, token: &[u8]) -> io::Result<Self> {
        Self::try_connect_to(address, token, &single_fingerprint())
    }

    /// Like [`RawClient::try_connect`], for a node of the cluster with this fingerprint.
    pub fn try_connect_to(
        address: SocketAddr,
        token: &[u8],
        fingerprint: &[u8; 32],
    ) -> io::Result<Self> {
        let mut stream = open(address)?;
        let hello = read_hello(&mut stream)?;
        stream.write_all(&client_auth(token, fingerprint, &hello))?;
        let mut verdict = [0];
        stream.read_exact(&mut verdict)?;
        if verdict != [ACCEPTED] {
            return Err(ErrorKind::PermissionDenied.into());
        }
        Ok(Self {
            stream,
            received: Vec::new(),
            next_id: 1,
            is_cluster: hello.mode == Mode::Cluster,
        })
    }

    /// The authenticated socket. Replies that were already read from it are lost.
    pub fn into_stream(self) -> TcpStream {
        self.stream
    }

    /// Allocates the next request ID.
    pub fn new_id(&mut self) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        id
    }

    pub fn send_bytes(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("send");
    }

    /// Sends arbitrary bytes, returning any socket error.
    pub fn try_send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Sends an acquire and returns its request ID.
    pub fn send_acquire(&mut self, key: &str, wait_s: u8, lease_s: u8) -> u64 {
        let request_id = self.new_id();
        self.send_bytes(&acquire(request_id, key, wait_s, lease_s));
        request_id
    }

    /// Sends an acquire and returns its request ID, or `None` if the connection is closed.
    pub fn send_acquire_unless_closed(
        &mut self,
        key: &str,
        wait_s: u8,
        lease_s: u8,
    ) -> Option<u64> {
        let request_id = self.new_id();
        let bytes = acquire(request_id, key, wait_s, lease_s);
        self.try_send_bytes(&bytes).ok().map(|()| request_id)
    }

    /// Sends a release and returns its request ID.
    pub fn send_release(&mut self, key: &str, token: u64) -> u64 {
        let request_id = self.new_id();
        self.send_bytes(&release(request_id, key, token));
        request_id
    }

    /// Waits for the next reply.
    pub fn reply(&mut self) -> Reply {
        self.try_reply(TIMEOUT).expect("reply")
    }

    /// Waits for the next reply, skipping a cluster's leader notifications. Fails with `TimedOut`
    /// after `timeout`, or with an [`is_closed`] error.
    pub fn try_reply(&mut self, timeout: Duration) -> io::Result<Reply> {
        match self.try_ext_reply(timeout)? {
            ExtReply::V3(reply) => Ok(reply),
            other => panic!("not a version 3 reply: {other:?}"),
        }
    }

    /// Opts in to the resume extension and returns the server's term.
    pub fn hello(&mut self, client_id: ClientId, name: &str) -> u64 {
        self.send_ext([ExtRequest::Hello {
            version: VERSION,
            client_id,
            name,
        }]);
        match self.ext_reply() {
            ExtReply::Hello { term, .. } => term,
            other => panic!("expected Hello, got {other:?}"),
        }
    }

    /// Sends extension frames in one write.
    pub fn send_ext<'a>(&mut self, requests: impl IntoIterator<Item = ExtRequest<'a>>) {
        let mut bytes = Vec::new();
        requests
            .into_iter()
            .for_each(|request| request.encode(&mut bytes));
        self.send_bytes(&bytes);
    }

    /// Waits for the next reply on an extended connection.
    pub fn ext_reply(&mut self) -> ExtReply {
        self.try_ext_reply(TIMEOUT).expect("reply")
    }

    /// Sends `count` copies of a gateway's request, after Hello. An error is the frame that refused one.
    pub fn room_requests(
        &mut self,
        name: &str,
        request: RoomRequest<&str>,
        count: usize,
    ) -> Vec<Result<RoomReply, ExtReply>> {
        let (name, ids) = (
            name.as_bytes(),
            Vec::from_iter((0..count).map(|_| self.new_id())),
        );
        self.send_ext(ids.into_iter().map(|request_id| ExtRequest::Room {
            request_id,
            name,
            request,
        }));
        let frames = std::iter::repeat_with(|| self.try_frame(TIMEOUT).expect("reply"));
        frames
            .filter(|it| !matches!(it, Err(ExtReply::Leader { .. })))
            .take(count)
            .collect()
    }

    /// Sends a gateway's request to the leader, after Hello.
    pub fn room(&mut self, name: &str, request: RoomRequest<&str>) -> RoomReply {
        self.room_requests(name, request, 1)
            .remove(0)
            .expect("a room's reply")
    }

    /// The ID that joins and polls need.
    pub fn room_id(&mut self, name: &str) -> u64 {
        match self.room(name, RoomRequest::Heartbeat) {
            RoomReply::Info(info) => info.id,
            other => panic!("expected room {name}, got {other:?}"),
        }
    }

    fn try_ext_reply(&mut self, timeout: Duration) -> io::Result<ExtReply> {
        Ok(self.try_frame(timeout)?.expect_err("no room was asked"))
    }

    fn try_frame(&mut self, timeout: Duration) -> io::Result<Result<RoomReply, ExtReply>> {
        let deadline = Instant::now() + timeout;
        loop {
            match parse_ext_reply(&self.received) {
                ParsedExtReply::Frame { reply, consumed } => {
                    self.received.drain(..consumed);
                    if self.is_cluster && matches!(reply, ExtReply::V3(Reply::Leader { .. })) {
                        continue;
                    }
                    return Ok(Err(reply));
                }
                ParsedExtReply::Room {
                    reply, consumed, ..
                } => {
                    self.received.drain(..consumed);
                    return Ok(Ok(reply));
                }
                ParsedExtReply::Topology { consumed, .. } => {
                    self.received.drain(..consumed);
                    continue;
                }
                ParsedExtReply::Malformed(error) => panic!("malformed reply: {error}"),
                ParsedExtReply::Incomplete { .. } => {}
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(ErrorKind::TimedOut.into());
            }
            self.stream.set_read_timeout(Some(remaining))?;
            let mut bytes = [0; 4096];
            match self.stream.read(&mut bytes) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(read) => self.received.extend_from_slice(&bytes[..read]),
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends an acquire and waits for its reply.
    pub fn acquire(&mut self, key: &str, wait_s: u8, lease_s: u8) -> Reply {
        let request_id = self.send_acquire(key, wait_s, lease_s);
        self.reply_to(request_id)
    }

    /// Acquires a key that must be free and returns the fencing token.
    pub fn hold(&mut self, key: &str, lease_s: u8) -> u64 {
        match self.acquire(key, 0, lease_s) {
            Reply::Acquired { token, .. } => token,
            other => panic!("{key} is not free: {other:?}"),
        }
    }

    /// Sends a release and waits for its reply.
    pub fn release(&mut self, key: &str, token: u64) -> Reply {
        let request_id = self.send_release(key, token);
        self.reply_to(request_id)
    }

    /// Sends an acquire for a key set and waits for its reply.
    pub fn acquire_set(&mut self, keys: &[&str], wait_s: u8, lease_s: u8) -> Reply {
        let request_id = self.new_id();
        self.send_bytes(&acquire_set(request_id, keys, wait_s, lease_s));
        self.reply_to(request_id)
    }

    /// Sends a release for a key set and waits for its reply.
    pub fn release_set(&mut self, keys: &[&str], token: u64) -> Reply {
        let request_id = self.new_id();
        self.send_bytes(&release_set(request_id, keys, token));
        self.reply_to(request_id)
    }

    /// Releases `key` with `token`, and panics unless the release succeeds.
    pub fn release_held(&mut self, key: &str, token: u64) {
        let reply = self.release(key, token);
        assert!(matches!(reply, Reply::Released { .. }), "{key}: {reply:?}");
    }

    /// Sends an acquire for each key in one write. Returns the first of their consecutive IDs.
    pub fn send_acquires(&mut self, keys: &[String], wait_s: u8, lease_s: u8) -> u64 {
        let first = self.next_id;
        let frames = keys
            .iter()
            .map(|key| acquire(self.new_id(), key, wait_s, lease_s));
        let bytes = frames.collect::<Vec<_>>().concat();
        self.send_bytes(&bytes);
        first
    }

    /// A pipelined [`RawClient::hold`]. Returns the tokens in the order of `keys`.
    pub fn hold_all(&mut self, keys: &[String], lease_s: u8) -> Vec<u64> {
        let first = self.send_acquires(keys, 0, lease_s);
        let mut tokens = vec![0; keys.len()];
        for _ in keys {
            match self.reply() {
                Reply::Acquired { request_id, token } => {
                    tokens[(request_id - first) as usize] = token
                }
                other => panic!("a free key was not granted: {other:?}"),
            }
        }
        tokens
    }

    /// A pipelined [`RawClient::release_held`].
    pub fn release_all(&mut self, keys: &[String], tokens: &[u64]) {
        let frames = keys
            .iter()
            .zip(tokens)
            .map(|(key, &token)| release(self.new_id(), key, token));
        let bytes = frames.collect::<Vec<_>>().concat();
        self.send_bytes(&bytes);
        for _ in keys {
            let reply = self.reply();
            assert!(matches!(reply, Reply::Released { .. }), "{reply:?}");
        }
    }

    /// Queues a dismissible waiter for `key`, and dismisses it with the holder's `token`. The
    /// connection must be new.
    pub fn sell_out(mut self, key: &str, token: u64) {
        self.hello(ClientId([1; 16]), "buyer");
        let target = Target::Key(key.as_bytes());
        let mut acquire = ExtAcquire {
            request_id: 8,
            acquire_id: 8,
            attempt: 1,
            sequence: None,
            wait_ms: 100_000,
            lease_s: 1,
            target,
            sharing: Default::default(),
            name: None,
        };
        acquire.sharing.dismissible = true;
        self.send_ext([ExtRequest::Acquire(acquire)]);
        assert!(matches!(self.ext_reply(), ExtReply::Queued { .. }));
        let reason = Reason::new("sold-out");
        self.send_ext([ExtRequest::Dismiss {
            request_id: 9,
            token,
            target,
            dismissal: Dismissal {
                keys: 1,
                duration_ms: 0,
                reason,
            },
        }]);
        while !matches!(self.ext_reply(), ExtReply::Dismissed { .. }) {}
    }

    fn reply_to(&mut self, request_id: u64) -> Reply {
        let reply = self.reply();
        assert_eq!(reply.request_id(), Some(request_id), "{reply:?}");
        reply
    }

    /// Asserts that the server still replies on this connection.
    pub fn assert_usable(&mut self) {
        let reply = self.release("never-locked", 1);
        assert!(matches!(reply, Reply::NotFound { .. }), "{reply:?}");
    }

    /// Asserts that the server closes the connection without another reply.
    pub fn assert_closed(&mut self, context: &str) {
        match self.try_reply(TIMEOUT) {
            Ok(reply) => panic!("{context}: expected the connection to close, got {reply:?}"),
            Err(error) => assert!(is_closed(&error), "{context}: not closed: {error}"),
        }
    }

    /// Asserts that no reply arrives within `timeout`.
    pub fn assert_silent(&mut self, timeout: Duration) {
        match self.try_reply(timeout) {
            Err(error) if error.kind() == ErrorKind::TimedOut => {}
            other => panic!("expected silence, got {other:?}"),
        }
    }

    /// Shuts down the write side of the connection.
    pub fn half_close(&mut self) {
        self.stream
            .shutdown(Shutdown::Write)
            .expect("shut down the write side");
    }

    /// Closes the connection with a TCP reset.
    pub fn reset(self) {
        // Closing would have no effect while another test's forked child still shares the socket.
        rustix::net::connect_unspec(&self.stream).expect("disconnect");
    }
}

/// Whether `error` means that the peer closed or reset the connection.
pub fn is_closed(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
    )
}

/// Opens a TCP connection with read and write timeouts, without doing the handshake.
pub fn open(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Like [`open`], but from a chosen address in 127.0.0.0/8.
pub fn open_from(source: [u8; 4], address: SocketAddr) -> io::Result<TcpStream> {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)?;
    socket.bind(&SocketAddr::from((source, 0)).into())?;
    socket.connect_timeout(&address.into(), TIMEOUT)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(socket.into())
}

/// Makes connections to `address` hang until the result is dropped, by filling the backlog of a listener.
pub fn black_hole(address: SocketAddr) -> impl Sized {
    let listener = std::net::TcpListener::bind(address).expect("bind");
    socket2::SockRef::from(&listener).listen(0).expect("listen");
    (listener, open(address).expect("fill the backlog"))
}

pub fn read_hello(stream: &mut impl Read) -> io::Result<ServerHello> {
    let mut bytes = [0; HELLO_LEN];
    stream.read_exact(&mut bytes)?;
    Ok(ServerHello::parse(&bytes).expect("server hello"))
}

/// Reads until the peer closes the connection. Panics if it stays open for [`TIMEOUT`].
pub fn read_until_closed(mut stream: impl Read) -> Vec<u8> {
    // Use an overall deadline: heartbeats would keep resetting the socket's read timeout.
    let deadline = Instant::now() + TIMEOUT;
    let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
    while Instant::now() < deadline {
        match stream.read(&mut buffer) {
            Ok(0) => return received,
            Ok(count) => received.extend_from_slice(&buffer[..count]),
            Err(error) if is_closed(&error) => return received,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => panic!("the connection was not closed: {error}"),
        }
    }
    panic!(
        "the connection is still open after {} bytes",
        received.len()
    );
}

/// Encodes an acquire.
pub fn acquire(request_id: u64, key: &str, wait_s: u8, lease_s: u8) -> Vec<u8> {
    encoded(&Request::Acquire {
        request_id,
        wait_s,
        lease_s,
        key: key.as_bytes(),
    })
}

/// Encodes a release.
pub fn release(request_id: u64, key: &str, token: u64) -> Vec<u8> {
    encoded(&Request::Release {
        request_id,
        token,
        key: key.as_bytes(),
    })
}

/// Encodes an acquire for a key set.
pub fn acquire_set(request_id: u64, keys: &[&str], wait_s: u8, lease_s: u8) -> Vec<u8> {
    let set = set_of(keys);
    encoded(&Request::AcquireSet {
        request_id,
        wait_s,
        lease_s,
        keys: set.as_set(),
    })
}

/// Encodes a release for a key set.
pub fn release_set(request_id: u64, keys: &[&str], token: u64) -> Vec<u8> {
    let set = set_of(keys);
    encoded(&Request::ReleaseSet {
        request_id,
        token,
        keys: set.as_set(),
    })
}

fn set_of(keys: &[&str]) -> KeySetBuf {
    KeySetBuf::from_unsorted(keys).expect("set")
}

/// Encodes a frame with an arbitrary opcode and body.
pub fn frame(opcode: u8, body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(body.len()).expect("the frame body should be shorter than 64 KiB");
    let mut frame = vec![opcode];
    frame.extend(length.to_be_bytes());
    frame.extend(body);
    frame
}

/// Concatenates fields into a frame body.
pub fn body(parts: &[&[u8]]) -> Vec<u8> {
    parts.concat()
}

fn encoded(request: &Request<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    request.encode(&mut bytes);
    bytes
}
