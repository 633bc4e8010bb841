//! An in-memory server for application tests. It replaces only the socket, so the client is the real one.

mod table;

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ticketing_protocol::extension::{ParsedExt, parse_ext_request};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{Instant, sleep_until};

use self::table::{Connection, Table};
use crate::limits::WRITE_CHUNK;
use crate::{Builder, Client};

/// An in-memory lock server for tests, which opens no socket. Clones share their locks.
///
/// It follows tokio's clock, so with `start_paused = true` waits and leases take no real time.
///
/// Tokens follow the wall clock, and all fakes have one domain. So a later fake, in any process,
/// passes the fences that this one leaves in a database.
#[derive(Clone, Default)]
pub struct Fake(Arc<Mutex<Table>>);

/// A result for [`Fake::fail_next`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FakeFailure {
    /// [`NotAcquired::Held`](crate::NotAcquired::Held).
    Held,
    /// [`NotAcquired::Overloaded`](crate::NotAcquired::Overloaded).
    Overloaded,
    /// [`NotAcquired::TimedOut`](crate::NotAcquired::TimedOut).
    TimedOut,
    /// [`AcquireError::Indeterminate`](crate::AcquireError::Indeterminate).
    Indeterminate,
}

impl Fake {
    /// Creates a server on which every key is free.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a new client of this server.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn client(&self) -> Client {
        self.builder()
            .connect()
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Configures a client of this server, for example with a hook.
    pub fn builder(&self) -> Builder {
        Builder::of_fake(self.clone())
    }

    /// Makes the next valid acquire of any client fail. Several calls apply in order.
    pub fn fail_next(&self, failure: FakeFailure) {
        self.table().failures.push_back(failure);
    }

    /// Ends every hold of `key`, as if an operator had released it. A key set ends as a whole.
    pub fn lose(&self, key: &str) {
        self.table().lose(key.as_bytes());
    }

    /// Returns the client's end of a connection that needs no handshake.
    pub(crate) fn connect(&self) -> DuplexStream {
        let ((client, server), fake) = (tokio::io::duplex(WRITE_CHUNK), self.clone());
        tokio::spawn(async move { fake.serve(server).await });
        client
    }

    async fn serve(&self, mut stream: DuplexStream) -> Option<()> {
        // The client's limit on requests in flight bounds this channel.
        let (connection, mut replies): (Connection, _) = unbounded_channel();
        let (mut input, mut output) = (Vec::new(), Vec::new());
        loop {
            let deadline = self.table().next_deadline();
            tokio::select! {
                reply = replies.recv() => reply?.encode(&mut output),
                count = stream.read_buf(&mut input) => {
                    count.ok().filter(|&it| it > 0)?;
                }
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
            }
            while let ParsedExt::Frame { request, consumed } = parse_ext_request(&input) {
                self.table().handle(&connection, request.ok()?);
                input.drain(..consumed);
            }
            stream.write_all(&output).await.ok()?;
            output.clear();
        }
    }

    /// Locks the table and brings it up to the present.
    fn table(&self) -> MutexGuard<'_, Table> {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        table.expire();
        table
    }
}

impl fmt::Debug for Fake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fake").finish_non_exhaustive()
    }
}
