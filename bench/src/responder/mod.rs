//! An in-memory lock server that shows the most that a client and the kernel can achieve.
//!
//! It has wait queues, but no disk, replication, leases, timeouts or key sets. One epoll loop reads
//! all input, applies it to the lock table, and then writes once per connection. The *fair limit* is the
//! same server, except that it replies only once the requests are synced to two of three files.

mod disks;
mod table;

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr};

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token, Waker};
use slab::Slab;
use ticketing_protocol::handshake::{
    self, ACCEPTED, AUTH_LEN, FINGERPRINT_LEN, NONCE_LEN, REFUSED, ServerHello,
};
use ticketing_protocol::limits::REQUEST_FRAME_MAX;
use ticketing_protocol::{Parsed, Refused, Reply, Request, parse_request};

use disks::Disks;
use table::{ConnId, Table};

const CONNECTIONS_MAX: usize = 4_096;
const EVENTS_MAX: usize = 256;
const READ_MAX: usize = 256 * 1024;
/// A client with more unread output than this is disconnected.
const UNSENT_MAX: usize = 4 * 1024 * 1024;
/// An output buffer that grew beyond this size is freed once it is empty.
const KEPT_OUT_MAX: usize = 256 * 1024;

/// Size of the read buffer: a partial frame plus one full read.
const SCRATCH: usize = REQUEST_FRAME_MAX + READ_MAX;
const _: () = assert!(AUTH_LEN <= REQUEST_FRAME_MAX);

const LISTENER: Token = Token(usize::MAX);
const SYNCED: Token = Token(usize::MAX - 1);

/// Starts a responder on loopback, in a thread that lasts as long as this process.
pub fn spawn(is_durable: bool) -> io::Result<SocketAddr> {
    let mut responder = Responder::bind(([127, 0, 0, 1], 0).into())?;
    if is_durable {
        responder.disks = Some(Disks::start(Waker::new(
            responder.poll.registry(),
            SYNCED,
        )?)?);
    }
    let address = responder.listener.local_addr()?;
    std::thread::spawn(move || responder.run().expect("poll the responder's sockets"));
    Ok(address)
}

struct Responder {
    poll: Poll,
    listener: TcpListener,
    conns: Slab<Conn>,
    table: Table,
    fingerprint: [u8; FINGERPRINT_LEN],
    last_generation: u64,
    scratch: Box<[u8]>,
    /// Connections with pending output, without duplicates.
    dirty: Vec<usize>,
    disks: Option<Disks>,
    /// With disks, the frames of this turn and their replies.
    batch: (Vec<u8>, Vec<(ConnId, Reply)>),
    /// The replies of earlier turns, each with the number of bytes that must be synced first.
    unsynced: VecDeque<(u64, Vec<(ConnId, Reply)>)>,
}

struct Conn {
    stream: TcpStream,
    generation: u64,
    /// `None` once the handshake is complete.
    hello: Option<ServerHello>,
    /// An incomplete frame left over from the previous read.
    partial: Vec<u8>,
    out: Vec<u8>,
    is_dirty: bool,
    /// Close after flushing `out`.
    closing: bool,
}

struct Closed;

impl Responder {
    fn bind(addr: SocketAddr) -> io::Result<Responder> {
        let poll = Poll::new()?;
        let mut listener = TcpListener::bind(addr)?;
        poll.registry()
            .register(&mut listener, LISTENER, Interest::READABLE)?;
        Ok(Responder {
            poll,
            listener,
            conns: Slab::new(),
            table: Table::default(),
            fingerprint: handshake::single_fingerprint(),
            last_generation: 0,
            scratch: vec![0; SCRATCH].into(),
            dirty: Vec::new(),
            disks: None,
            batch: Default::default(),
            unsynced: VecDeque::new(),
        })
    }

    fn run(mut self) -> io::Result<()> {
        let mut events = Events::with_capacity(EVENTS_MAX);
        loop {
            match self.poll.poll(&mut events, None) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            }
            for event in events.iter().filter(|it| it.token() != SYNCED) {
                if event.token() == LISTENER {
                    self.accept_all()?;
                    continue;
                }
                let index = event.token().0;
                if event.is_writable() {
                    mark_dirty(&mut self.conns, &mut self.dirty, index);
                }
                let closing = event.is_read_closed() || event.is_error();
                if event.is_readable() && self.read(index, closing).is_err() {
                    self.close(index);
                }
            }
            self.commit()?;
            self.write_all();
        }
    }

    fn commit(&mut self) -> io::Result<()> {
        let Some(disks) = &mut self.disks else {
            return Ok(());
        };
        if !self.batch.0.is_empty() {
            let end = disks.send(&self.batch.0)?;
            self.batch.0.clear();
            self.unsynced
                .push_back((end, std::mem::take(&mut self.batch.1)));
        }
        let committed = disks.committed_bytes();
        while let Some((_, replies)) = self.unsynced.pop_front_if(|it| it.0 <= committed) {
            for (to, reply) in replies {
                send(&mut self.conns, &mut self.dirty, to, reply);
            }
        }
        Ok(())
    }

    fn accept_all(&mut self) -> io::Result<()> {
        loop {
            let mut stream = match self.listener.accept() {
                Ok((stream, _)) => stream,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                // Aborted connections and descriptor exhaustion are not fatal.
                Err(_) => return Ok(()),
            };
            if self.conns.len() >= CONNECTIONS_MAX || stream.set_nodelay(true).is_err() {
                continue;
            }
            let slot = self.conns.vacant_entry();
            let interest = Interest::READABLE | Interest::WRITABLE;
            if self
                .poll
                .registry()
                .register(&mut stream, Token(slot.key()), interest)
                .is_err()
            {
                continue;
            }
            let mut nonce = [0; NONCE_LEN];
            nonce.fill_with(|| fastrand::u8(..));
            let hello = ServerHello::single(nonce);
            self.last_generation += 1;
            self.dirty.push(slot.key());
            slot.insert(Conn {
                stream,
                generation: self.last_generation,
                hello: Some(hello),
                partial: Vec::new(),
                out: hello.encode().to_vec(),
                is_dirty: true,
                closing: false,
            });
        }
    }

    /// Handles all available input. `until_eof` means that the peer has closed, so read until EOF.
    fn read(&mut self, index: usize, until_eof: bool) -> Result<(), Closed> {
        loop {
            let conn = self.conns.get_mut(index).ok_or(Closed)?;
            let kept = conn.partial.len();
            self.scratch[..kept].copy_from_slice(&conn.partial);
            let spare = &mut self.scratch[kept..];
            let (spare_len, received) = match conn.stream.read(spare) {
                Ok(0) => return Err(Closed),
                Ok(received) => (spare.len(), received),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(_) => return Err(Closed),
            };
            let filled = kept + received;
            let used = self.handle_input(index, filled)?;
            let conn = self.conns.get_mut(index).ok_or(Closed)?;
            conn.partial.clear();
            conn.partial.extend_from_slice(&self.scratch[used..filled]);
            // A short read means that the socket is drained, so it is safe to wait for the next
            // epoll edge.
            if received < spare_len && !until_eof {
                return Ok(());
            }
        }
    }

    /// Handles the complete frames in `scratch[..filled]` and returns the bytes consumed.
    fn handle_input(&mut self, index: usize, filled: usize) -> Result<usize, Closed> {
        let mut used = 0;
        let conn = self.conns.get_mut(index).ok_or(Closed)?;
        if let Some(hello) = conn.hello {
            let Some(auth) = self.scratch[..filled].first_chunk::<AUTH_LEN>() else {
                return Ok(0);
            };
            used = AUTH_LEN;
            let authenticated = handshake::verify_client_auth(b"", &self.fingerprint, &hello, auth);
            conn.hello = None;
            conn.closing = !authenticated;
            conn.out
                .push(if authenticated { ACCEPTED } else { REFUSED });
            mark_dirty(&mut self.conns, &mut self.dirty, index);
        }
        let conn = self.conns.get(index).ok_or(Closed)?;
        if conn.closing {
            return Ok(filled);
        }
        let id = ConnId {
            index,
            generation: conn.generation,
        };
        loop {
            match parse_request(&self.scratch[used..filled]) {
                Parsed::Incomplete { .. } => return Ok(used),
                Parsed::Malformed(_) => return Err(Closed),
                Parsed::Frame { request, consumed } => {
                    let replies = apply(&mut self.table, &self.conns, id, request);
                    for (to, reply) in replies.into_iter().flatten() {
                        match self.disks {
                            Some(_) => self.batch.1.push((to, reply)),
                            None => send(&mut self.conns, &mut self.dirty, to, reply),
                        }
                    }
                    if self.disks.is_some() {
                        self.batch
                            .0
                            .extend_from_slice(&self.scratch[used..used + consumed]);
                    }
                    used += consumed;
                }
            }
        }
    }

    fn write_all(&mut self) {
        for at in 0..self.dirty.len() {
            let index = self.dirty[at];
            let Some(conn) = self.conns.get_mut(index) else {
                continue;
            };
            conn.is_dirty = false;
            if conn.flush().is_err() {
                self.close(index);
            }
        }
        self.dirty.clear();
    }

    fn close(&mut self, index: usize) {
        if let Some(mut conn) = self.conns.try_remove(index) {
            // Errors are irrelevant, since the socket is about to be closed.
            let _ = self.poll.registry().deregister(&mut conn.stream);
            let _ = conn.stream.shutdown(Shutdown::Both);
        }
    }
}

impl Conn {
    fn flush(&mut self) -> Result<(), Closed> {
        let mut sent = 0;
        while sent < self.out.len() {
            match self.stream.write(&self.out[sent..]) {
                Ok(0) => return Err(Closed),
                Ok(wrote) => sent += wrote,
                // The rest is sent when the socket becomes writable.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return Err(Closed),
            }
        }
        self.out.drain(..sent);
        if self.out.is_empty() && self.out.capacity() > KEPT_OUT_MAX {
            self.out = Vec::new();
        }
        if self.out.len() > UNSENT_MAX || (self.closing && self.out.is_empty()) {
            return Err(Closed);
        }
        Ok(())
    }
}

/// Returns the request's reply, and the next waiter's grant after a release.
#[inline]
fn apply(
    table: &mut Table,
    conns: &Slab<Conn>,
    from: ConnId,
    request: Result<Request<'_>, Refused>,
) -> [Option<(ConnId, Reply)>; 2] {
    let (reply, next) = match request {
        Ok(Request::Acquire {
            request_id,
            wait_s,
            key,
            ..
        }) => (table.acquire(from, request_id, wait_s, key), None),
        Ok(Request::Release {
            request_id,
            token,
            key,
        }) => {
            let (reply, next) = table.release(request_id, token, key, |id| is_open(conns, id));
            (Some(reply), next)
        }
        Ok(Request::AcquireSet { request_id, .. }) => (Some(Reply::Busy { request_id }), None),
        Ok(Request::ReleaseSet { request_id, .. }) => (Some(Reply::NotFound { request_id }), None),
        Err(Refused {
            request_id, code, ..
        }) => (Some(Reply::Error { request_id, code }), None),
    };
    [reply.map(|reply| (from, reply)), next]
}

fn is_open(conns: &Slab<Conn>, id: ConnId) -> bool {
    conns
        .get(id.index)
        .is_some_and(|conn| conn.generation == id.generation)
}

#[inline]
fn send(conns: &mut Slab<Conn>, dirty: &mut Vec<usize>, to: ConnId, reply: Reply) {
    if is_open(conns, to) {
        reply.encode(&mut conns[to.index].out);
        mark_dirty(conns, dirty, to.index);
    }
}

#[inline]
fn mark_dirty(conns: &mut Slab<Conn>, dirty: &mut Vec<usize>, index: usize) {
    if let Some(conn) = conns.get_mut(index)
        && !conn.is_dirty
    {
        conn.is_dirty = true;
        dirty.push(index);
    }
}
