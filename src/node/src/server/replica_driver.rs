//! The consensus thread: one loop that drives the [`Replica`] from one [`Ring`].
//!
//! ```text
//! peers' sockets, the append --> ring ------+
//! shards, helper threads ------> doorbell --+--> wait --> turn --> sends, append, helper threads
//! the replica's timers --------> deadline --+      ^                            |
//!                                                  +----------------------------+
//! ```
//!
//! - A *turn* handles the timers, finished disk operations, the shards' messages and the peers' frames.
//! - The [`Doorbell`] is a flag that ends the wait. The thread rings it itself if it has work left.
//! - Sockets are read and written with ordinary system calls. A call that would block queues a poll on the ring.
//!
//! Every step does a bounded amount of work, so that heartbeats go out on time. Calls that can block run on
//! helper threads, with the exceptions in `docs/adr/0005-where-consensus-runs.md`.

use std::sync::Arc;

use ticketing_core::channels::Doorbell;
use ticketing_core::fatal::Fatal;
use ticketing_core::peers::{ConnectionId, Peers};
use ticketing_core::replica::{Action, DiskDone, Now, Replica, Setup};

use super::appender::Appender;
use super::boot_clock::BootClock;
use super::exit::{exit, exit_with};
use super::peer_transport::{PeerTransport, TransportSetup};
use crate::runtime::{self, Clock, Completion, Helpers, Ring};

struct Driver {
    replica: Replica,
    ring: Ring,
    doorbell: Arc<Doorbell>,
    appender: Appender,
    disk_ops: Helpers<DiskDone>,
    /// `None` on a single node.
    transport: Option<PeerTransport>,
    clock: Clock,
    boot_clock: BootClock,
}

/// Creates the replica, which reads the whole log. A fatal error exits the process.
pub(super) fn create(setup: Setup, clock: Clock) -> Replica {
    Replica::new(now(&BootClock::new(), clock), setup).unwrap_or_else(|error| exit_with(error))
}

/// Runs the replica until graceful shutdown completes. A fatal error exits the process at once. Dropping the
/// replica first would unlock the data directory while writes are in flight.
pub(super) fn run(
    replica: Replica,
    ring: Ring,
    doorbell: Arc<Doorbell>,
    clock: Clock,
    transport: Option<TransportSetup>,
) {
    let transport = transport.map(|setup| PeerTransport::start(setup, &doorbell, clock));
    let mut driver = Driver {
        replica,
        ring,
        appender: Appender::new(&doorbell),
        disk_ops: Helpers::new(&doorbell),
        doorbell,
        transport,
        clock,
        boot_clock: BootClock::new(),
    };
    loop {
        driver.take_completions();
        // Clear the doorbell, which received frames have rung: the turn below handles them anyway.
        driver.doorbell.clear();
        driver.poll_queues();
        if let Err(error) = driver.replica.turn(now(&driver.boot_clock, clock)) {
            exit_with(error);
        }
        driver.start_actions();
        if driver.replica.is_stopped() {
            driver.appender.close_segment();
            return driver.replica.abandon();
        }
        driver.wait();
    }
}

impl Driver {
    /// Handles the ring's completions: ready sockets, whose frames are queued for the turn, and the append.
    fn take_completions(&mut self) {
        while let Some(completion) = self.ring.next_completion() {
            match completion {
                Completion::Ready(token) => {
                    self.with_transport(|transport, peers, ring| {
                        transport.socket_ready(ConnectionId(token), peers, ring);
                    });
                }
                Completion::Written(result) => {
                    if let Some(done) = self.appender.written(result, &mut self.ring) {
                        self.replica.disk_done(done);
                    }
                }
            }
        }
    }

    /// Collects finished disk operations, new connections and admin messages, and continues TLS handshakes.
    fn poll_queues(&mut self) {
        while let Some(done) = self.disk_ops.next_result() {
            self.replica.disk_done(done);
        }
        if let Some(done) = self.appender.poll_helpers(&mut self.ring) {
            self.replica.disk_done(done);
        }
        self.with_transport(PeerTransport::poll);
    }

    /// Sends to the peers first, so that their writes of a batch overlap with this node's.
    fn start_actions(&mut self) {
        self.with_transport(PeerTransport::start_actions);
        while let Some(action) = self.replica.poll_action() {
            match action {
                Action::Append(append) if append.sync => {
                    self.appender.start(append, &mut self.ring);
                }
                // Without a sync, an append only copies into the page cache. The next turn commits it.
                Action::Append(append) => {
                    self.replica.disk_done(append.run());
                    self.doorbell.ring();
                }
                Action::CloseSegment => self.appender.close_segment(),
                Action::Disk(op) => self.disk_ops.start(|| op.run()),
            }
        }
    }

    /// Submits the append and the polls, and sleeps until there is work.
    fn wait(&mut self) {
        let deadline_ms = self.replica.next_deadline_ms();
        let timeout = deadline_ms.map(|at_ms| self.clock.until(at_ms));
        if let Err(error) = self.ring.wait(&self.doorbell, timeout) {
            let cause = format!("the consensus thread's io_uring has failed: {error}");
            exit(Fatal::Executor, format_args!("{cause}; restart the node"));
        }
    }

    fn with_transport(&mut self, call: impl FnOnce(&mut PeerTransport, &mut Peers, &mut Ring)) {
        if let (Some(transport), Some(peers)) = (&mut self.transport, self.replica.peers_mut()) {
            call(transport, peers, &mut self.ring);
        }
    }
}

fn now(boot_clock: &BootClock, clock: Clock) -> Now {
    Now {
        boot: boot_clock.now(),
        us: clock.now_us(),
        unix_ms: runtime::unix_ms(),
    }
}
