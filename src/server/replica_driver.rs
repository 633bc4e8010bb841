//! The glommio driver of the replica.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use crate::fatal::Fatal;
use crate::peers::Peers;
use crate::replica::{Replica, Setup};
use crate::runtime::{self, Alarm};

use super::peer_transport::PeerTransport;

/// Runs this node's Raft loop until graceful shutdown completes.
pub async fn run(setup: Setup) {
    let doorbell = Arc::clone(&setup.doorbell);
    let clock = setup.clock;
    let mut alarm = Alarm::default();
    let network = setup
        .cluster
        .as_ref()
        .map(|c| (c.peers.listen, c.tls.clone()));
    let replica = Rc::new(RefCell::new(Replica::new(setup)));
    let transport = network.map(|(listen, tls)| {
        PeerTransport::start(Rc::clone(&replica), listen, tls, clock).unwrap_or_else(|error| {
            Fatal::Listen.exit(format_args!(
                "cannot listen for peers on {listen}: {error}; is another process using it?"
            ))
        })
    });
    let mut is_busy = false;
    loop {
        if is_busy {
            // Without this yield, a busy loop would never submit its writes or read its sockets.
            runtime::yield_to_reactor().await;
        }
        if replica.borrow_mut().turn() {
            break;
        }
        if let Some(transport) = &transport {
            transport.flush();
        }
        while let Some(op) = replica
            .borrow_mut()
            .peers_mut()
            .and_then(Peers::poll_disk_op)
        {
            let (replica, doorbell) = (Rc::clone(&replica), Arc::clone(&doorbell));
            runtime::spawn_local(async move {
                let done = runtime::blocking(|| op.run()).await;
                if let Some(peers) = replica.borrow_mut().peers_mut()
                    && let Err(error) = peers.disk_done(clock.now_us(), done)
                {
                    error.exit();
                }
                doorbell.ring();
            });
        }
        let deadline_ms = replica.borrow().next_deadline_ms();
        is_busy = true;
        poll_fn(|cx| {
            let rung = doorbell.poll_rung(cx).is_ready();
            let done = replica.borrow_mut().poll_jobs(cx).is_ready();
            let due = alarm.poll_due(cx, &clock, deadline_ms).is_ready();
            if rung || done || due {
                Poll::Ready(())
            } else {
                is_busy = false;
                Poll::Pending
            }
        })
        .await;
    }
}
