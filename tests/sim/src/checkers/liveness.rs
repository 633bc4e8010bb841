//! Once faults stop, the cluster serves requests again and all outstanding work finishes (Raft
//! paper, section 5.6).

use super::Check;
use crate::host::Process;
use crate::plan::{MS, SECOND};
use crate::world::events::Us;

/// Time allowed for a leader to become ready after faults stop. Covers restarts and a few failed
/// elections.
const READY_US: Us = 6 * SECOND;

#[derive(Debug, Default)]
pub struct Liveness {
    healed_us: Option<Us>,
    allowed_us: Us,
    served_us: Option<Us>,
    excused_until_us: Us,
    unserved_requests: u64,
}

impl Liveness {
    /// If failed elections have raised the timeout, the next one can take twice that long to start.
    pub fn faults_stopped(&mut self, now_us: Us, election_timeout_ms: u64) {
        self.allowed_us = READY_US.max(2 * election_timeout_ms * MS + SECOND);
        self.healed_us = Some(now_us);
    }

    /// Records that a single node keeps acquires waiting until `until_us`.
    pub fn excuse_until(&mut self, until_us: Us) {
        self.excused_until_us = until_us;
    }

    pub fn requested(&mut self, now_us: Us) {
        if self.served_us.is_none() && self.healed_us.is_some_and(|healed_us| now_us > healed_us) {
            self.unserved_requests += 1;
        }
    }

    /// Records that a ready leader replied to a client.
    pub fn served(&mut self, now_us: Us) {
        if self.healed_us.is_some() {
            self.served_us.get_or_insert(now_us);
        }
    }

    pub fn finish(&self, processes: &[(usize, &Process)], unfinished: usize) -> Check {
        if let Some(served_us) = self.served_us
            && let Some(healed_us) = self.healed_us
            && served_us > healed_us.max(self.excused_until_us) + self.allowed_us
            && self.unserved_requests > 2
        {
            let after_ms = (served_us - healed_us) / MS;
            return Err(format!(
                "recovery was too slow: no request was served until {after_ms} ms after faults \
                 stopped"
            ));
        }
        if self.unserved_requests > 0 && self.served_us.is_none() {
            return Err("no request was served after faults stopped".to_owned());
        }
        if let Some((node, _)) = processes
            .iter()
            .find(|(_, p)| p.flags.shutdown_requested() || p.flags.log_refusal().is_some())
        {
            return Err(format!(
                "node {node} is stuck in shutdown or still reports a full disk"
            ));
        }
        let ready = processes
            .iter()
            .filter(|(_, process)| process.replica.is_ready())
            .count();
        if ready != 1 {
            return Err(format!(
                "expected one ready leader at the end of the run, found {ready}"
            ));
        }
        let ends: Vec<u64> = processes
            .iter()
            .map(|(_, process)| process.counters.dispatched_index.get())
            .collect();
        if ends.iter().any(|end| *end != ends[0]) {
            return Err(format!(
                "applied indexes differ at the end of the run: {ends:?}"
            ));
        }
        if unfinished > 0 {
            return Err(format!(
                "{unfinished} tasks of the clients or the operator did not finish"
            ));
        }
        Ok(())
    }
}
