//! Recovery rejects a log if and only if acknowledged data is corrupt. A torn tail is not
//! corruption (docs/reference/log-format.md, "Recovery"). A running node repairs damage that the
//! scrubber finds, and reports none that was not injected.

use std::collections::BTreeSet;

use ticketing_core::metrics::counters::ReplicaCounters;

use super::Check;

#[derive(Debug, Default)]
pub struct Corruption {
    corrupted: BTreeSet<usize>,
    /// The running node that has unrepaired damage, and its counts of scrub passes and directory
    /// checks at the time.
    rotted: Option<(usize, [u64; 2])>,
    ever_rotted: BTreeSet<usize>,
}

impl Corruption {
    /// Records that the simulator corrupted acknowledged data on `node`.
    pub fn bit_flipped(&mut self, node: usize) {
        self.corrupted.insert(node);
    }

    pub fn bit_rotted(&mut self, node: usize, counters: &ReplicaCounters) {
        self.rotted = Some((node, passes_of(counters)));
        self.ever_rotted.insert(node);
    }

    /// Whether any node may be unable to restart.
    pub fn has_damage(&self) -> bool {
        self.rotted.is_some() || !self.corrupted.is_empty()
    }

    pub fn is_rotted(&self, node: usize) -> bool {
        self.rotted.is_some_and(|(rotted, _)| rotted == node)
    }

    /// Returns `true` once, when the damage on `node` must be gone.
    pub fn is_repaired(&mut self, node: usize, counters: &ReplicaCounters) -> bool {
        // The pass in progress may have been past the damage. The next one can miss damage in
        // unused space, if it is overtaken by appends.
        self.rotted
            .take_if(|(rotted, passes)| {
                *rotted == node
                    && passes_of(counters)
                        .iter()
                        .zip(passes)
                        .all(|(now, then)| *now >= *then + 3)
                    && counters.storage_damaged.get() == 0
            })
            .is_some()
    }

    pub fn finish(&self, node: usize, counters: &ReplicaCounters, disk_failed: bool) -> Check {
        if counters.storage_damaged.get() > 0 {
            return Err(format!("node {node} never finished its repair"));
        }
        if counters.storage_errors.get() > 0 && !disk_failed && !self.ever_rotted.contains(&node) {
            return Err(format!(
                "node {node} reported damage, but none was injected"
            ));
        }
        Ok(())
    }

    /// Called when recovery rejects the log of `node`.
    pub fn refused(&self, node: usize, reason: &str) -> Check {
        if self.corrupted.contains(&node) || self.is_rotted(node) {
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

fn passes_of(counters: &ReplicaCounters) -> [u64; 2] {
    [counters.scrub_passes.get(), counters.dir_checks.get()]
}
