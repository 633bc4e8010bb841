//! Leader append-only: a leader never drops an entry of its own log (Raft paper, figure 3).

use super::Check;

pub fn truncated(node: usize, from: u64, leads: bool) -> Check {
    if leads {
        return Err(format!(
            "node {node} truncated its log at index {from} while leader"
        ));
    }
    Ok(())
}
