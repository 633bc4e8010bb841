//! The effects of the health check on calls, presence and first entries.

use ticketing_protocol::extension::HealthFailure::{Error, TextMissing, Timeout, Unreachable};

use super::Scheduler;
use super::update::Draft;
use crate::rooms::health::Outcome;
use crate::rooms::limits::GATEWAY_SILENCE_MS;
use crate::rooms::record::Record;
use crate::rooms::settings::Settings;

impl<R> Scheduler<R> {
    /// Takes a gateway's result for the record's health check.
    pub fn checked(
        &mut self,
        now_ms: u64,
        record: &Record,
        connection: u64,
        outcome: Outcome,
        detail: &str,
    ) {
        self.health.report(now_ms, connection, outcome, detail);
        self.is_sweep_due = true;
        if outcome.failure.is_none() {
            let visitors = std::mem::take(&mut self.unchecked_entries);
            // These visitors got an error page, and arrive again when they reload it.
            if matches!(
                record.header().settings.suspension,
                Some(Unreachable | Error)
            ) {
                self.pacing.reserve_entries(now_ms, visitors);
            }
        }
    }

    /// Starts or ends a suspension.
    pub(super) fn follow_health(&self, draft: &mut Draft<'_>) {
        let (settings, check) = (
            draft.settings(),
            &draft.record.header().settings.health_check,
        );
        let suspension = self
            .health
            .suspension(draft.now_ms, check, settings.suspension);
        if suspension != settings.suspension && settings.health_check == *check {
            draft.update.settings = Some(Settings {
                suspension,
                ..settings.clone()
            });
        }
    }

    /// Whether the proxy may be down, which is an outage although gateways are connected.
    pub(super) fn are_visitors_cut_off(&self, now_ms: u64, record: &Record) -> bool {
        match record.header().settings.suspension {
            Some(Unreachable) => true,
            // A frozen proxy causes these, and so does a CDN in front of a dead one. But so does a busy
            // shop, throughout a sale in which departed visitors must still become absent.
            Some(Error | Timeout) => now_ms > self.visited_ms + GATEWAY_SILENCE_MS,
            Some(TextMissing) | None => false,
        }
    }
}
