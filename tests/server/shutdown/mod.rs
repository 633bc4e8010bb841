//! Graceful shutdown on SIGTERM.

mod draining;
mod in_flight;

use ticketing_harness::{RawClient, wait_for};
use ticketing_protocol::Reply;

/// Acquires the free `key` until that fails and returns the reply. Shards begin shutting down
/// independently, so a rejection by one does not imply that the others reject acquires yet.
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
