//! The workload that runs until power is lost.

use std::net::SocketAddr;

use fastrand::Rng;
use ticketing_harness::RawClient;
use ticketing_harness::history::{History, Op, own_key};
use ticketing_protocol::Reply;

/// The number of private keys per worker.
pub const OWN_KEYS: u64 = 16;
/// The maximum number of requests per write.
const BATCH_MAX: u64 = 8;

/// Acquires and releases keys until the connection is lost.
pub fn work(address: SocketAddr, worker: u64, seed: u64) -> History {
    let mut history = History::default();
    let mut rng = Rng::with_seed(seed);
    let Ok(mut client) = RawClient::try_connect(address, b"") else {
        return history;
    };
    loop {
        let first = rng.u64(..OWN_KEYS);
        let ops = (0..=rng.u64(..BATCH_MAX))
            .map(|number| history.next_op(own_key(worker, (first + number) % OWN_KEYS)))
            .map(|op| (op, 0))
            .collect();
        if !history.exchange(&mut client, ops, may_have_applied) {
            return history;
        }
    }
}

fn may_have_applied(op: &Op, reply: &Reply) -> bool {
    match (op, reply) {
        // A definite rejection: the server is at capacity or shutting down.
        (Op::Acquire { .. }, Reply::Busy { .. } | Reply::Error { .. }) => false,
        (_, Reply::Indeterminate { .. } | Reply::Error { .. }) => true,
        _ => panic!("{op:?}: {reply:?}"),
    }
}
