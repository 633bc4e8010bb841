//! A lease never expires early (docs/reference/client-protocol.md, "Lock semantics").

use ticketing_core::limits::COMMIT_ALLOWANCE_MS;

use super::Check;
use super::history::Granted;
use crate::plan::{MS, SECOND};
use crate::world::events::Us;

/// A lease counts from the commit of its grant. If a node has restarted since the grant was proposed
/// at `interrupted_us`, it may know only when it wrote the entry.
pub fn expired(token: u64, granted: &Granted, interrupted_us: Option<Us>, now_us: Us) -> Check {
    // The allowance passes sooner on a fast clock.
    let assumed_us = interrupted_us.map(|at_us| at_us + (COMMIT_ALLOWANCE_MS - 2) * MS);
    let lasted_us = now_us - assumed_us.map_or(granted.at_us, |at_us| at_us.min(granted.at_us));
    if lasted_us < granted.lease_s * SECOND {
        return Err(format!(
            "token {token} with a lease of {} s expired after {} ms",
            granted.lease_s,
            lasted_us / MS
        ));
    }
    Ok(())
}
