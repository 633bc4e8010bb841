//! The replica leaves all use of its files to disk operations, so that a slow disk cannot delay Raft.

use super::Check;

/// Checks the number of file system calls, closes included, and accesses to a mapping in one turn.
pub fn turn(node: usize, operations: u64) -> Check {
    match operations {
        0 => Ok(()),
        _ => Err(format!(
            "node {node} used its disk {operations} times on its consensus thread"
        )),
    }
}
