//! `ticketing status` reports a node as serving only while it knows a leader, and reports a hung
//! disk even if nothing is being written.

use ticketing_core::limits::{DIR_CHECK_MS, DISK_TIMEOUT_MS_DEFAULT, HEALTH_CHECK_MS};
use ticketing_core::metrics::health::Problem;

use super::Check;
use crate::host::{Host, Process};
use crate::plan::MS;
use crate::world::events::Us;

/// The time until the next test write, its timeout, and a margin.
const HUNG_REPORTED_US: Us = (DIR_CHECK_MS + DISK_TIMEOUT_MS_DEFAULT + 2 * HEALTH_CHECK_MS) * MS;

pub fn published(node: usize, process: &Process) -> Check {
    if process.view.get().phase() == "serving" && process.replica.core().leader().is_none() {
        return Err(format!(
            "node {node} reports that it is serving, but knows no leader"
        ));
    }
    Ok(())
}

/// Call this after a turn of a replica that is never paused.
pub fn hung_disk(node: usize, host: &Host, now_us: Us) -> Check {
    let is_overdue = (host.hung_since_us + HUNG_REPORTED_US..host.hung_until_us).contains(&now_us);
    match &host.process {
        Some(process)
            if is_overdue && !process.counters.health.get().contains(Problem::DiskHung) =>
        {
            Err(format!("node {node} does not report its hung disk"))
        }
        _ => Ok(()),
    }
}
