//! Recovery rejects a log if and only if acknowledged data is corrupt. A torn tail is not
//! corruption (docs/reference/log-format.md, "Recovery").

use std::collections::BTreeSet;

use super::Check;

#[derive(Debug, Default)]
pub struct Corruption {
    corrupted: BTreeSet<usize>,
}

impl Corruption {
    /// Records that the simulator corrupted acknowledged data on `node`.
    pub fn bit_flipped(&mut self, node: usize) {
        self.corrupted.insert(node);
    }

    /// Called when recovery rejects the log of `node`.
    pub fn refused(&self, node: usize, reason: &str) -> Check {
        if self.corrupted.contains(&node) {
            return Ok(());
        }
        Err(format!(
            "node {node} rejected its log, but no corruption was injected: {reason}"
        ))
    }

    /// Called when recovery accepts the log of `node`.
    pub fn accepted(&self, node: usize) -> Check {
        if self.corrupted.contains(&node) {
            return Err(format!(
                "node {node} accepted a log whose acknowledged data is corrupt"
            ));
        }
        Ok(())
    }
}
