//! `ticketing status` reports a node as serving only while it knows a leader.

use ticketing::admin::cluster_phase;

use super::Check;
use crate::host::Process;

pub fn published(node: usize, process: &Process) -> Check {
    if cluster_phase(&process.view.get()) == "serving" && process.replica.core().leader().is_none()
    {
        return Err(format!(
            "node {node} reports that it is serving, but knows no leader"
        ));
    }
    Ok(())
}
