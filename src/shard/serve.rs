//! The accept loop and the per-connection task.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use crate::fatal::Fatal;
use crate::limits::{ACCEPT_BURST, ACCEPT_BURST_PAUSE};
use crate::runtime::{self, Listener, Socket};
use crate::security::handshake::{self, Outcome};
use crate::security::tls::ClientStream;

use super::state::Shard;

/// Backoff after a failed accept, which would otherwise spin while file descriptors are exhausted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// Starts to accept connections.
pub(super) fn listen(shard: &Rc<RefCell<Shard>>) {
    let (address, flags) = {
        let shard = shard.borrow();
        (
            shard.setup.listen,
            std::sync::Arc::clone(&shard.setup.flags),
        )
    };
    let listener = match Listener::bind(address) {
        Ok(listener) => listener,
        Err(error) => Fatal::Listen.exit(format_args!(
            "cannot listen on {address}: {error}; is another process using it?"
        )),
    };
    flags.shard_listens();
    runtime::spawn_local(accept(Rc::clone(shard), listener));
}

async fn accept(shard: Rc<RefCell<Shard>>, listener: Listener) {
    let mut burst = 0;
    loop {
        if burst == ACCEPT_BURST {
            burst = 0;
            runtime::sleep(ACCEPT_BURST_PAUSE).await;
        }
        match listener.accept().await {
            Ok(socket) => {
                burst += 1;
                if shard.borrow_mut().admit_connection() {
                    runtime::spawn_local(connection(Rc::clone(&shard), socket));
                } else {
                    socket.close();
                }
            }
            Err(error) => {
                shard.borrow().setup.counters.accept_errors.add(1);
                tracing::warn!("cannot accept a connection: {error}");
                runtime::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn connection(shard: Rc<RefCell<Shard>>, socket: Socket) {
    let gate = shard.borrow().setup.gate.clone();
    let stream = match &gate.tls {
        None => ClientStream::Plain(socket),
        Some(tls) => match tls.get().accept(socket) {
            Ok(stream) => stream,
            Err(error) => Fatal::Panic.exit(format_args!("cannot create a TLS session: {error}")),
        },
    };
    let outcome = handshake::accept(&stream, &gate).await;
    let at = {
        let mut shard = shard.borrow_mut();
        shard.handshakes -= 1;
        shard.setup.flags.handshake_finished();
        match outcome {
            Outcome::Accepted => Some(shard.add_connection(stream)),
            Outcome::Refused | Outcome::Dropped => {
                stream.close();
                shard.setup.flags.connection_closed();
                let counters = &shard.setup.counters;
                match outcome {
                    Outcome::Refused => counters.handshakes_refused.add(1),
                    _ => counters.handshakes_dropped.add(1),
                }
                None
            }
        }
    };
    let Some(at) = at else { return };
    let read = || poll_fn(|cx| shard.borrow_mut().poll_connection(at, cx));
    while read().await.is_continue() {
        runtime::yield_to_reactor().await;
    }
    let mut shard = shard.borrow_mut();
    shard.remove_connection(at);
    shard.setup.flags.connection_closed();
}

impl Shard {
    /// Whether a new connection may start the handshake. If so, it counts toward the limits.
    fn admit_connection(&mut self) -> bool {
        let limits = &self.setup.limits;
        let counters = &self.setup.counters;
        counters.accepted.add(1);
        let admitted = !self.shutdown.is_requested()
            && !self.setup.flags.suspended()
            && self
                .setup
                .flags
                .admit(limits.connections, limits.unauthenticated);
        if admitted {
            self.handshakes += 1;
            true
        } else {
            counters.rejected.add(1);
            false
        }
    }
}
