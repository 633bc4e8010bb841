//! Drives the [`Replica`] on a glommio executor.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use futures_lite::future::{BoxedLocal, FutureExt as _};
use ticketing_core::channels::Doorbell;
use ticketing_core::fatal::Fatal;
use ticketing_core::replica::{Action, DiskDone, Now, Replica, Setup};

use super::appender::Appender;
use super::boot_clock::BootClock;
use super::exit::{exit, exit_with};
use super::peer_transport::{PeerTransport, TransportSetup};
use crate::runtime::{self, Alarm, Clock};

/// Creates the replica. That reads the log, so do not call this on an executor. A fatal error exits the
/// process.
pub fn create(setup: Setup, clock: Clock) -> Replica {
    Replica::new(now(&BootClock::new(), clock), setup).unwrap_or_else(|error| exit_with(error))
}

/// Runs the replica until graceful shutdown completes. A fatal error exits the process.
pub async fn run(
    replica: Replica,
    doorbell: Arc<Doorbell>,
    clock: Clock,
    transport: Option<TransportSetup>,
) {
    let boot_clock = BootClock::new();
    let replica = Rc::new(RefCell::new(replica));
    let transport = transport.map(|setup| {
        let listen = setup.listen;
        PeerTransport::start(Rc::clone(&replica), setup, clock).unwrap_or_else(|error| {
            exit(
                Fatal::Listen,
                format_args!(
                    "cannot listen for peers on {listen}: {error}; is another process using it?"
                ),
            )
        })
    });
    // Runs one turn and its actions. Returns whether an append completed at once.
    let turn = |appender: &mut Appender, disk_ops: &mut Vec<BoxedLocal<DiskDone>>| {
        let mut state = replica.borrow_mut();
        state
            .turn(now(&boot_clock, clock))
            .unwrap_or_else(|error| exit_with(error));
        let mut has_appended = false;
        while let Some(action) = state.poll_action() {
            match action {
                Action::Append(append) if append.sync => appender.start(append),
                // Without a sync, an append only copies into the page cache.
                Action::Append(append) => {
                    state.disk_done(append.run());
                    has_appended = true;
                }
                Action::CloseSegment => appender.close_segment(),
                Action::Disk(op) => disk_ops.push(runtime::blocking(|| op.run()).boxed_local()),
            }
        }
        has_appended
    };
    let (mut appender, mut alarm) = (Appender::default(), Alarm::default());
    // These are not tasks, because the executor leaks unfinished tasks when it exits. A leaked
    // result could be a new segment, which would keep its file lock.
    let mut disk_ops = Vec::new();
    loop {
        // An append without a sync completes within its turn. Run a second turn right away to
        // commit it, but let the other tasks run before a third.
        if turn(&mut appender, &mut disk_ops) && turn(&mut appender, &mut disk_ops) {
            doorbell.ring();
        }
        if let Some(transport) = &transport {
            transport.flush();
        }
        if replica.borrow().is_stopped() {
            return;
        }
        let deadline_ms = replica.borrow().next_deadline_ms();
        let mut has_waited = false;
        poll_fn(|cx| {
            let rung = doorbell.poll_rung(cx).is_ready();
            let appended = appender
                .poll(cx)
                .map(|done| replica.borrow_mut().disk_done(done));
            let due = alarm.poll_due(cx, &clock, deadline_ms).is_ready();
            let running = disk_ops.len();
            disk_ops.retain_mut(|op| {
                let done = op.poll(cx).map(|done| replica.borrow_mut().disk_done(done));
                done.is_pending()
            });
            if rung || appended.is_ready() || due || disk_ops.len() < running {
                return Poll::Ready(());
            }
            has_waited = true;
            Poll::Pending
        })
        .await;
        if !has_waited {
            // Without this yield, a busy loop would never submit its writes or read its sockets.
            runtime::yield_to_reactor().await;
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
