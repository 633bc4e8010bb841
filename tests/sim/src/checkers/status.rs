//! `ticketing status` reports a node as serving only while it knows a leader, and reports a hung
//! disk exactly if an operation hangs. A node whose appends hang is not ready.

use ticketing_core::limits::{
    DIR_CHECK_MS, DISK_RECOVERY_MS, DISK_TIMEOUT_MS_DEFAULT, HEALTH_CHECK_MS,
};
use ticketing_core::metrics::health::Problem;
use ticketing_core::replica::DiskOpKind;

use super::Check;
use crate::host::{Host, PendingOp, Process};
use crate::plan::MS;
use crate::world::events::Us;

/// The timeout of an operation, and a margin.
const HUNG_REPORTED_US: Us = (DISK_TIMEOUT_MS_DEFAULT + 2 * HEALTH_CHECK_MS) * MS;
/// The time for which a node stays ready while an append hangs, and a margin.
const STALL_REPORTED_US: Us = 11 * DISK_TIMEOUT_MS_DEFAULT * MS;
/// An operation that takes this long may be reported. It can consist of two such delays.
pub const SLOW_OP_US: Us = DISK_TIMEOUT_MS_DEFAULT / 3 * MS;
/// The time for which a node reports an operation that has ended, and a margin.
const HUNG_REMEMBERED_US: Us = (DISK_RECOVERY_MS + 2 * HEALTH_CHECK_MS) * MS;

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
    // An idle node notices a hang of the whole disk at its next test write.
    let due_us = host.hung_since_us + DIR_CHECK_MS * MS + HUNG_REPORTED_US;
    let is_overdue = |process: &Process| {
        process.hung_for_us(now_us) >= HUNG_REPORTED_US
            || host.hung_kinds == DiskOpKind::ALL
                && host.hang_max_us == Us::MAX
                && (due_us..host.hung_until_us).contains(&now_us)
    };
    let is_stalled = |op: &PendingOp| {
        let overdue_us = op.hung_us.start + STALL_REPORTED_US..op.hung_us.end;
        op.kind == DiskOpKind::WriteLog && overdue_us.contains(&now_us)
    };
    match &host.process {
        Some(process)
            if process.disk_ops.values().any(is_stalled)
                && process.counters.health.allows_serving() =>
        {
            Err(format!("node {node} is ready, although its appends hang"))
        }
        Some(process)
            if is_overdue(process)
                && !process.counters.health.get().contains(Problem::DiskHung) =>
        {
            Err(format!("node {node} does not report its hung disk"))
        }
        Some(process)
            if process.counters.health.get().contains(Problem::DiskHung)
                && now_us > host.slow_until_us.saturating_add(HUNG_REMEMBERED_US) =>
        {
            Err(format!("node {node} reports a hung disk without cause"))
        }
        _ => Ok(()),
    }
}
