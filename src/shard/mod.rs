//! A shard: the connections that one executor accepted and the keys that it owns. Its state is
//! never shared or locked.
//!
//! Each connection's task parses requests and passes them to the local lock table or to the outbox
//! for the owning shard. The main loop (`Shard::pump`) drains the channels, sends the table's
//! outputs, and flushes each connection once.

mod connection;
mod inspect;
mod leadership;
mod outbox;
mod requests;
mod serve;
mod shutdown;
mod snapshot;
mod state;

use std::cell::RefCell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use crate::channels::flags::NodeFlags;
use crate::channels::messages::{FromReplica, SnapshotChunk, ToReplica, ToShard};
use crate::channels::{Doorbell, Receiver, Sender};
use crate::locks::TableLimits;
use crate::metrics::counters::ShardCounters;
use crate::runtime::{self, Alarm, Clock};
use crate::security::handshake::HandshakeConfig;

use state::Shard;

/// A shard's parameters.
#[derive(Debug)]
pub struct Setup {
    /// The shard ID, an index into `to_shards`.
    pub id: u16,
    /// The clock that all cores share.
    pub clock: Clock,
    /// Seed of the hash that spreads keys over shards.
    pub key_seed: u64,
    /// Whether the node runs in cluster mode.
    pub is_cluster: bool,
    /// The client address, bound once the node is ready.
    pub listen: SocketAddr,
    /// Parameters of the client handshake.
    pub gate: HandshakeConfig,
    /// Limits of the lock table.
    pub table: TableLimits,
    /// Limits on connections.
    pub limits: ConnectionLimits,
    /// Wakes the shard when a message arrives.
    pub doorbell: Arc<Doorbell>,
    /// From the other shards.
    pub from_shards: Receiver<ToShard>,
    /// Receives committed entries and other messages from the Raft loop.
    pub from_replica: Receiver<FromReplica>,
    /// One channel per shard, indexed by shard ID. This shard's entry is unused.
    pub to_shards: Vec<Sender<ToShard>>,
    /// Sends messages to the Raft loop.
    pub to_replica: Sender<ToReplica>,
    /// Carries this shard's snapshot chunks to the Raft loop.
    pub to_snapshot: Sender<SnapshotChunk>,
    /// The shard's metrics.
    pub counters: Arc<ShardCounters>,
    /// Process-wide flags.
    pub flags: Arc<NodeFlags>,
}

/// Limits on connections (see [`crate::limits`]).
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// The maximum number of client connections per node.
    pub connections: u32,
    /// Maximum number of unauthenticated connections per node.
    pub unauthenticated: u32,
    /// Maximum requests in flight on one connection.
    pub in_flight: u32,
    /// Maximum bytes of unsent replies per connection.
    pub output_bytes: u32,
}

/// Runs a shard's event loop until the Raft loop reports that shutdown is complete.
pub async fn run(setup: Setup) {
    let doorbell = Arc::clone(&setup.doorbell);
    let clock = setup.clock;
    let shard = Rc::new(RefCell::new(Shard::new(setup)));
    let mut alarm = Alarm::default();
    let mut serving = false;
    loop {
        let deadline_ms = shard.borrow().next_deadline_ms();
        let mut waited = false;
        poll_fn(|cx| {
            if doorbell.poll_rung(cx).is_ready()
                || alarm.poll_due(cx, &clock, deadline_ms).is_ready()
            {
                return Poll::Ready(());
            }
            waited = true;
            Poll::Pending
        })
        .await;
        if !waited {
            // Yield to I/O, because messages from other cores can keep this loop busy indefinitely.
            runtime::yield_to_reactor().await;
        }
        let pumped = shard.borrow_mut().pump();
        if pumped.ready && !serving {
            serving = true;
            serve::listen(&shard);
        }
        if pumped.ended {
            break;
        }
        if pumped.more {
            // Work remains, but let the connection tasks run first.
            doorbell.ring();
        }
    }
}

#[cfg(test)]
mod tests;
