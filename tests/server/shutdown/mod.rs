//! Graceful shutdown on SIGTERM.

mod draining;
mod in_flight;

use ticketing_harness::{RawClient, wait_for};
use ticketing_protocol::Reply;

/// Acquires and releases `key` until an acquire is rejected, and returns that reply. Retrying is
/// needed because shards do not all begin shutting down at once.
fn first_rejection(client: &mut RawClient, key: &str) -> Reply {
    wait_for("acquires are rejected", || {
        match client.acquire(key, 0, 60) {
            Reply::Acquired { token, .. } => {
                client.release_held(key, token);
                None
            }
            reply => Some(reply),
        }
    })
}
