//! One peer connection: writes frames from a bounded buffer and queues received frames for the
//! replica.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::task::{Poll, Waker};

use ticketing_protocol::peer::{Body, Frame, Parsed, parse};
use ticketing_raftlog::NodeId;
use ticketing_raftlog::peers::ProcessId;

use crate::limits::{PEER_ALIVE_MS, PEER_INPUT_BYTES, PEER_READ_BYTES, PEER_YIELD_BYTES};
use crate::runtime::{self, spawn_local};
use crate::security::tls::ClientStream;

use super::address_table;
use super::convert::received;
use super::{Event, Inner};

/// An authenticated peer connection.
pub(super) struct Connection {
    pub(super) id: u64,
    pub(super) node: NodeId,
    pub(super) process: ProcessId,
    pub(super) dialed: bool,
    pub(super) heard_ms: Cell<u64>,
    pub(super) remote_ip: Option<IpAddr>,
    // Whether the peer has announced its listen address.
    pub(super) announced_address: Cell<bool>,
    stream: ClientStream,
    out: RefCell<Out>,
}

#[derive(Default)]
struct Out {
    bytes: Vec<u8>,
    waker: Option<Waker>,
    // New frames are dropped, and the connection closes once the buffer is flushed.
    finishing: bool,
}

impl Connection {
    pub(super) fn new(
        inner: &mut Inner,
        node: NodeId,
        process: ProcessId,
        dialed: bool,
        stream: ClientStream,
    ) -> Rc<Self> {
        inner.next_connection += 1;
        Rc::new(Self {
            id: inner.next_connection,
            node,
            process,
            dialed,
            heard_ms: Cell::new(inner.setup.clock.now_ms()),
            remote_ip: stream.peer_ip(),
            announced_address: Cell::new(false),
            stream,
            out: RefCell::default(),
        })
    }

    /// Calls `write` to append a frame, or drops the frame if `limit` bytes are already buffered.
    pub(super) fn write(&self, limit: usize, write: impl FnOnce(&mut Vec<u8>)) {
        let mut out = self.out.borrow_mut();
        if out.finishing || out.bytes.len() >= limit {
            return;
        }
        write(&mut out.bytes);
        if let Some(waker) = out.waker.take() {
            waker.wake();
        }
    }

    /// Closes after flushing the buffer.
    pub(super) fn finish(&self) {
        let mut out = self.out.borrow_mut();
        out.finishing = true;
        if let Some(waker) = out.waker.take() {
            waker.wake();
        }
    }

    /// Closes without flushing.
    pub(super) fn close(&self) {
        self.stream.close();
    }

    async fn send_all(&self) -> io::Result<()> {
        let mut sending = Vec::new();
        loop {
            let finished = poll_fn(|cx| {
                let mut out = self.out.borrow_mut();
                if !out.bytes.is_empty() {
                    sending.clear();
                    std::mem::swap(&mut sending, &mut out.bytes);
                    return Poll::Ready(false);
                }
                if out.finishing {
                    return Poll::Ready(true);
                }
                out.waker = Some(cx.waker().clone());
                Poll::Pending
            })
            .await;
            if finished {
                self.stream.finish();
                return Ok(());
            }
            self.stream.write_all(&sending).await?;
        }
    }
}

/// Runs an authenticated connection until it closes.
pub(super) async fn run(inner: &Rc<RefCell<Inner>>, connection: Rc<Connection>) {
    inner.borrow_mut().add(&connection);
    let sender = Rc::clone(&connection);
    spawn_local(async move {
        if sender.send_all().await.is_err() {
            sender.close();
        }
    });
    spawn_local(send_keepalives(Rc::clone(inner), Rc::clone(&connection)));
    let reason = read_frames(inner, &connection).await;
    connection.close();
    // Make the `send_all` task spawned above exit.
    connection.finish();
    inner.borrow_mut().remove(&connection);
    if let Err(reason) = reason {
        tracing::warn!(node = %connection.node, "peer connection closed: {reason}");
    }
}

/// Sends keepalive frames until the connection closes.
async fn send_keepalives(inner: Rc<RefCell<Inner>>, connection: Rc<Connection>) {
    while pause(&inner, PEER_ALIVE_MS).await && !connection.out.borrow().finishing {
        let term = inner.borrow().known.term.0;
        let frame = Frame {
            term,
            body: Body::Alive,
        };
        connection.write(1, |out| frame.encode(out));
    }
}

async fn read_frames(inner: &Rc<RefCell<Inner>>, connection: &Connection) -> Result<(), String> {
    let mut buffer = vec![0; PEER_READ_BYTES];
    let (mut start, mut end) = (0, 0);
    let mut bytes_since_yield = 0;
    loop {
        if bytes_since_yield >= PEER_YIELD_BYTES {
            bytes_since_yield = 0;
            runtime::yield_to_reactor().await;
        }
        wait_for_capacity(inner).await;
        let read = poll_fn(|cx| connection.stream.poll_read(cx, &mut buffer[end..])).await;
        match read {
            Ok(0) => return Ok(()),
            Ok(count) => {
                end += count;
                bytes_since_yield += count;
            }
            // Not worth logging: a TCP reset is normal when the peer exits.
            Err(_) => return Ok(()),
        }
        let mut need = 1;
        {
            connection.heard_ms.set(inner.borrow().setup.clock.now_ms());
            while start < end {
                match parse(&buffer[start..end]) {
                    Parsed::Incomplete { need: bytes } => {
                        need = bytes;
                        break;
                    }
                    Parsed::Malformed(reason) => return Err(reason.to_string()),
                    Parsed::Frame {
                        frame:
                            Frame {
                                body: Body::Alive, ..
                            },
                        consumed,
                    } => start += consumed,
                    Parsed::Frame {
                        frame:
                            Frame {
                                body: Body::Addresses(addresses),
                                ..
                            },
                        consumed,
                    } => {
                        address_table::announced(inner, connection, addresses);
                        start += consumed;
                    }
                    Parsed::Frame { frame, consumed } => {
                        let Some(received) = received(&frame) else {
                            return Err(
                                "the peer sent records that do not match their frame header".into(),
                            );
                        };
                        inner
                            .borrow_mut()
                            .push(Event::Frame(connection.node, received));
                        start += consumed;
                    }
                }
            }
        }
        if start == end {
            (start, end) = (0, 0);
        } else if start > 0 {
            buffer.copy_within(start..end, 0);
            (start, end) = (0, end - start);
        }
        if buffer.len() < need.max(end + 1) {
            buffer.resize(need.max(end + 1), 0);
        } else if buffer.len() > PEER_READ_BYTES && end < PEER_READ_BYTES / 2 {
            buffer.truncate(PEER_READ_BYTES);
            buffer.shrink_to_fit();
        }
    }
}

/// Backpressure: waits until the peer data queued for the Raft loop is below the limit.
async fn wait_for_capacity(inner: &Rc<RefCell<Inner>>) {
    poll_fn(|cx| {
        let mut inner = inner.borrow_mut();
        if inner.event_bytes < PEER_INPUT_BYTES || inner.ended {
            return Poll::Ready(());
        }
        inner.paused.push(cx.waker().clone());
        Poll::Pending
    })
    .await;
}

/// Sleeps for `ms`. Returns `false` if the node is shutting down.
pub(super) async fn pause(inner: &Rc<RefCell<Inner>>, ms: u64) -> bool {
    runtime::sleep(std::time::Duration::from_millis(ms)).await;
    !inner.borrow().ended
}
