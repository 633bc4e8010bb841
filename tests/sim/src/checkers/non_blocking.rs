//! The replica leaves reads and writes to disk operations, so that a slow disk cannot delay Raft.

use ticketing_raftlog::snapshot::SNAPSHOT_TRAILER_BYTES;

use super::Check;

/// Checks the bytes that one turn has read or written. A turn may complete a local and a received
/// snapshot, and reads each one's trailer, which has only just been written.
pub fn turn(node: usize, bytes: u64) -> Check {
    match bytes <= 2 * SNAPSHOT_TRAILER_BYTES as u64 {
        true => Ok(()),
        false => Err(format!(
            "node {node} read or wrote {bytes} bytes on its consensus executor"
        )),
    }
}
