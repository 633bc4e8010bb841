//! The effects of the health check on calls, presence and first entries.

use ticketing_protocol::extension::HealthFailure::{Error, TextMissing, Timeout, Unreachable};

use super::Scheduler;
use super::update::Draft;
use crate::rooms::health::Outcome;
use crate::rooms::limits::GATEWAY_SILENCE_MS;
use crate::rooms::record::Record;
use crate::rooms::settings::Settings;

impl<R> Scheduler<R> {
    /// Records the result of a gateway's health check.
    pub fn record_check(
        &mut self,
        now_ms: u64,
        record: &Record,
        connection: u64,
        outcome: Outcome,
        detail: &str,
    ) {
        let check = &record.header().settings.health_check;
        self.health
            .report(now_ms, connection, check, outcome, detail);
        self.is_sweep_due = true;
        if outcome.failure.is_none() {
            let visitors = std::mem::take(&mut self.unchecked_entries);
            // The visitors who entered while the shop was down got an error page, and will reload it now. Delay
            // the new entries, so that both groups do not reach the shop together.
            if matches!(
                record.header().settings.suspension,
                Some(Unreachable | Error)
            ) {
                self.pacing.reserve_entries(now_ms, visitors);
            }
        }
    }

    /// Adds the start or the end of a suspension to the draft, if the health checks require one.
    pub(super) fn follow_health(&self, draft: &mut Draft<'_>) {
        let (settings, check) = (
            draft.settings(),
            &draft.record.header().settings.health_check,
        );
        let suspension = self.health.suspension(check, settings.suspension);
        if suspension != settings.suspension && settings.health_check == *check {
            draft.update.settings = Some(Settings {
                suspension,
                ..settings.clone()
            });
        }
    }

    /// Whether the proxy seems to be down. Visitors then cannot poll, so they must not become absent.
    pub(super) fn are_visitors_cut_off(&self, now_ms: u64, record: &Record) -> bool {
        match record.header().settings.suspension {
            Some(Unreachable) => true,
            // The cause is either a broken proxy or an overloaded shop. If visitors' requests still arrive, the
            // proxy works.
            Some(Error | Timeout) => now_ms > self.visited_ms + GATEWAY_SILENCE_MS,
            Some(TextMissing) | None => false,
        }
    }
}
