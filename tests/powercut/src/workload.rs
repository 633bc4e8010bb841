//! The load: workers that take and give back keys until their connection breaks, and remember
//! what they were told.

use std::net::SocketAddr;

use fastrand::Rng;
use ticketing_harness::RawClient;
use ticketing_harness::history::{History, Op, own_key};
use ticketing_protocol::Reply;

/// Keys that each worker has to itself.
pub const OWN_KEYS: u64 = 16;
/// How many of them it asks for or gives back in one write, at most.
const MOST_AT_ONCE: u64 = 8;

/// Takes and gives back keys until the connection breaks.
pub fn work(address: SocketAddr, worker: u64, seed: u64) -> History {
    let mut known = History::default();
    let mut rng = Rng::with_seed(seed);
    let Ok(mut client) = RawClient::try_connect(address, b"") else {
        return known;
    };
    loop {
        let first = rng.u64(..OWN_KEYS);
        let ops = (0..=rng.u64(..MOST_AT_ONCE))
            .map(|number| known.next_op(own_key(worker, (first + number) % OWN_KEYS)))
            .map(|op| (op, 0))
            .collect();
        if !known.exchange(&mut client, ops, may_be_done) {
            return known;
        }
    }
}

fn may_be_done(op: &Op, reply: &Reply) -> bool {
    match (op, reply) {
        // Nothing was done: the server was full, or is ending.
        (Op::Acquire { .. }, Reply::Busy { .. } | Reply::Error { .. }) => false,
        (_, Reply::Indeterminate { .. } | Reply::Error { .. }) => true,
        _ => panic!("{op:?}: {reply:?}"),
    }
}
