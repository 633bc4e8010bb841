//! The election timeout rises only as far as the faults explain, and returns to its setting after them
//! (`docs/adr/0020-adaptive-timeouts.md`).

use super::Check;
use crate::host::Process;
use crate::plan::{Fault, MS, Plan};

/// The documented bound. It is repeated here so that a change in the server cannot move it.
const DOUBLINGS_MAX: u64 = 5;
/// An election on a slow cluster takes up to half this many delays, and doubling can overshoot.
const SLOW_DELAYS: u64 = 8;

#[derive(Debug, Default)]
pub struct Backoff {
    configured_ms: u64,
    /// The timeout that lasting slowness explains.
    slow_ms: Option<u64>,
    /// The faults so far that can each make a term fail.
    disruptions: u64,
}

impl Backoff {
    pub fn new(plan: &Plan) -> Self {
        // Any number of terms can fail in these runs.
        let is_unstable = plan.profile.lose_per_mille > 0
            || plan.profile.slow_us > 0
            || plan.scenario_interval_us.is_some();
        Self {
            configured_ms: plan.timing.election_ms,
            slow_ms: plan.slowness.map(|it| SLOW_DELAYS * it.delay_us() / MS),
            // Split votes need no fault.
            disruptions: if is_unstable { DOUBLINGS_MAX } else { 1 },
        }
    }

    pub fn injected(&mut self, fault: Fault) {
        use Fault::*;
        match fault {
            // The end of a process is counted when it happens.
            Kill | PowerLoss | Blackout | Stop | DiskError | BitFlip | BitRot | FileLoss => {}
            Heal | ClockDrift | WallClock | StaleExpire => {}
            ClientDisconnect | SlowClient | DelayedFlow | Garbage => {}
            _ => self.disrupted(),
        }
    }

    pub fn disrupted(&mut self) {
        self.disruptions += 1;
    }

    /// From now on, any number of terms can fail.
    pub fn destabilize(&mut self) {
        self.disruptions = DOUBLINGS_MAX;
    }

    /// The longest election timeout that the faults so far explain.
    pub fn explained_ms(&self) -> u64 {
        match self.slow_ms {
            Some(slow_ms) => {
                slow_ms.clamp(4 * self.configured_ms, self.configured_ms << DOUBLINGS_MAX)
            }
            None => self.configured_ms << self.disruptions.min(DOUBLINGS_MAX),
        }
    }

    pub fn changed(&self, node: usize, timeout_ms: u64) -> Check {
        match self.explained_ms() {
            explained_ms if timeout_ms > explained_ms => Err(format!(
                "node {node} has an election timeout of {timeout_ms} ms, but the faults explain only \
                 {explained_ms} ms"
            )),
            _ => Ok(()),
        }
    }

    pub fn finish(&self, processes: &[(usize, &Process)]) -> Check {
        let is_raised = |it: &Process| it.replica.core().election_timeout_ms() > self.configured_ms;
        match processes.iter().find(|(_, process)| is_raised(process)) {
            // A single node ignores the setting.
            Some((node, _)) if processes.len() > 1 => Err(format!(
                "the election timeout of node {node} never returned to its setting"
            )),
            _ => Ok(()),
        }
    }
}
