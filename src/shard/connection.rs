//! A client connection's in-flight requests, output buffer and unsent grants.

use std::collections::VecDeque;
use std::io;
use std::task::{Context, Poll, Waker};

use hashbrown::HashMap;

use crate::locks::GrantRef;
use crate::security::tls::ClientStream;

/// A request awaiting its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InFlight {
    /// The shard that owns the request's key.
    pub owner: u16,
    /// True for an acquire, false for a release.
    pub acquire: bool,
    /// Whether the request is for a key set.
    pub is_set: bool,
    /// Arrival time in microseconds. It wraps after 71 minutes, far longer than any request lasts.
    pub arrived_us: u32,
}

/// A grant whose reply is not fully written to the socket.
#[derive(Debug)]
struct UnsentGrant {
    /// The offset in the output stream at which the reply ends.
    ends_at: u64,
    owner: u16,
    grant: GrantRef,
}

/// One client connection.
#[derive(Debug)]
pub struct Connection {
    /// Distinguishes connections that reuse the same slab index.
    pub generation: u32,
    /// Pending requests by request ID.
    pub in_flight: HashMap<u64, InFlight>,
    /// Bytes of a frame that has not arrived in full.
    pub partial: Vec<u8>,
    /// The time of the last read or write.
    pub active_ms: u64,
    /// When the socket stopped accepting pending output.
    pub write_stalled_since_ms: Option<u64>,
    /// The time at which reading was paused because too many requests were in flight.
    pub read_stalled_since_ms: Option<u64>,
    /// Makes the connection's task exit on its next poll.
    pub closing: bool,
    /// Whether reading is paused by backpressure.
    pub paused: bool,
    /// Whether the connection is in the shard's flush list.
    pub dirty: bool,
    stream: ClientStream,
    waker: Option<Waker>,
    output: Vec<u8>,
    output_start: usize,
    bytes_written: u64,
    unsent: VecDeque<UnsentGrant>,
}

impl Connection {
    /// A connection that has passed the handshake.
    #[must_use]
    pub fn new(generation: u32, stream: ClientStream, now_ms: u64) -> Self {
        Self {
            generation,
            in_flight: HashMap::new(),
            partial: Vec::new(),
            active_ms: now_ms,
            write_stalled_since_ms: None,
            read_stalled_since_ms: None,
            closing: false,
            paused: false,
            dirty: false,
            stream,
            waker: None,
            output: Vec::new(),
            output_start: 0,
            bytes_written: 0,
            unsent: VecDeque::new(),
        }
    }

    /// The buffer to append replies to.
    pub fn output(&mut self) -> &mut Vec<u8> {
        &mut self.output
    }

    /// The number of unsent bytes.
    #[must_use]
    pub fn output_waiting(&self) -> usize {
        self.output.len() - self.output_start
    }

    /// Marks the last buffered reply as a grant. If the reply is never sent, shard `owner` must
    /// release the lock.
    pub fn granted(&mut self, owner: u16, grant: GrantRef) {
        let ends_at = self.bytes_written + self.output_waiting() as u64;
        self.unsent.push_back(UnsentGrant {
            ends_at,
            owner,
            grant,
        });
    }

    /// Removes and returns the unsent grants, oldest first.
    pub fn take_unsent(&mut self) -> impl Iterator<Item = (u16, GrantRef)> {
        std::mem::take(&mut self.unsent)
            .into_iter()
            .map(|unsent| (unsent.owner, unsent.grant))
    }

    /// Keeps the waker of the connection's own task.
    pub fn keep_waker(&mut self, cx: &Context<'_>) {
        match &mut self.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            None => self.waker = Some(cx.waker().clone()),
        }
    }

    /// Wakes the connection's own task.
    pub fn wake(&self) {
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }

    pub fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.poll_read(cx, buffer)
    }

    /// Writes as much output as the socket accepts. The connection's task is woken when it accepts
    /// more.
    ///
    /// # Errors
    /// The connection has failed.
    pub fn flush(&mut self, now_ms: u64) -> io::Result<()> {
        let result = self.write_out(now_ms);
        // Even if the write failed partway, treat the grants already written as delivered. The
        // client may have received them, so their locks must not be released.
        while self
            .unsent
            .front()
            .is_some_and(|unsent| unsent.ends_at <= self.bytes_written)
        {
            self.unsent.pop_front();
        }
        self.compact_output();
        result
    }

    fn write_out(&mut self, now_ms: u64) -> io::Result<()> {
        let Some(waker) = &self.waker else {
            return Ok(());
        };
        let mut cx = Context::from_waker(waker);
        while self.output_start < self.output.len() {
            let waiting = &self.output[self.output_start..];
            match self.stream.poll_write(&mut cx, waiting) {
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(taken)) => {
                    self.output_start += taken;
                    self.bytes_written += taken as u64;
                    self.active_ms = now_ms;
                    self.write_stalled_since_ms = None;
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => {
                    self.write_stalled_since_ms.get_or_insert(now_ms);
                    break;
                }
            }
        }
        Ok(())
    }

    /// Shuts the socket down and wakes the connection's task.
    pub fn close(&mut self) {
        self.closing = true;
        self.stream.close();
        self.wake();
    }

    fn compact_output(&mut self) {
        const KEEP_BYTES: usize = 4_096;
        if self.output_start == self.output.len() {
            self.output.clear();
            self.output_start = 0;
            if self.output.capacity() > KEEP_BYTES {
                self.output.shrink_to(KEEP_BYTES);
            }
        } else if self.output_start > KEEP_BYTES {
            self.output.drain(..self.output_start);
            self.output_start = 0;
        }
    }
}
