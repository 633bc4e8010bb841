//! Logs the limits that cause refusals. Shards only count them, so a refusal stays cheap.

use std::sync::Arc;

use ticketing_core::locks::Refusal;
use ticketing_core::metrics::counters::ShardCounters;

/// Checks between two warnings about the same limit: ten seconds.
const REFUSAL_LOG_CHECKS: u32 = 40;

/// Logs each limit when it is first reached, and then at most once per `REFUSAL_LOG_CHECKS`.
pub(super) struct RefusalReporter {
    shards: Vec<Arc<ShardCounters>>,
    reported: [Reported; Refusal::ALL.len()],
}

#[derive(Clone, Copy, Default)]
struct Reported {
    total: u64,
    quiet_checks: u32,
}

impl RefusalReporter {
    pub(super) fn new(shards: Vec<Arc<ShardCounters>>) -> Self {
        let reported = Default::default();
        Self { shards, reported }
    }

    pub(super) fn check(&mut self) {
        for (&refusal, reported) in Refusal::ALL.iter().zip(&mut self.reported) {
            let total = self.shards.iter().map(|it| it.refusals(refusal).get());
            if let Some(warning) = refusal.warning()
                && let Some(refused) = reported.due(total.sum())
            {
                tracing::warn!(reason = refusal.label(), refused, "{warning}");
            }
        }
    }
}

impl Reported {
    /// The number of refusals to log now, if any.
    fn due(&mut self, total: u64) -> Option<u64> {
        self.quiet_checks = self.quiet_checks.saturating_sub(1);
        (self.quiet_checks == 0 && total > self.total).then(|| {
            self.quiet_checks = REFUSAL_LOG_CHECKS;
            total - std::mem::replace(&mut self.total, total)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_at_once_and_then_sums_up_each_interval() {
        let mut reported = Reported::default();
        assert_eq!((reported.due(0), reported.due(3)), (None, Some(3)));
        assert!((1..REFUSAL_LOG_CHECKS).all(|_| reported.due(10).is_none()));
        assert_eq!(reported.due(10), Some(7));
        assert!((0..2 * REFUSAL_LOG_CHECKS).all(|_| reported.due(10).is_none()));
    }
}
