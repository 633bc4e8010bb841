//! Recovery refuses a log exactly when what was acknowledged is damaged (log format: a torn tail or
//! corruption).

use std::collections::BTreeSet;

use super::Check;

/// Disks that rotted below what was acknowledged.
#[derive(Debug, Default)]
pub struct Corruption {
    corrupted: BTreeSet<usize>,
}

impl Corruption {
    /// A bit below a synced mark flips.
    pub fn bit_flipped(&mut self, node: usize) {
        self.corrupted.insert(node);
    }

    /// A node refuses its log.
    pub fn refused(&self, node: usize, reason: &str) -> Check {
        if self.corrupted.contains(&node) {
            return Ok(());
        }
        Err(format!(
            "node {node} refuses a log that only crashes have touched: {reason}"
        ))
    }

    /// A node takes its log.
    pub fn accepted(&self, node: usize) -> Check {
        if self.corrupted.contains(&node) {
            return Err(format!(
                "node {node} takes a log whose acknowledged part is damaged"
            ));
        }
        Ok(())
    }
}
