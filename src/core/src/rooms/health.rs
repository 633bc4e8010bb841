//! The leader's view of the shop's health, from the checks that gateways report.
//!
//! The results of all gateways form one sequence, so that more gateways do not weaken the check. A failure may be the
//! gateway's own fault, so a gateway that keeps failing is ignored while another succeeds.

use serde::{Deserialize, Serialize};
use ticketing_protocol::extension::{HealthCheck, HealthFailure};

use super::limits::{
    GATEWAY_SILENCE_MS, GATEWAYS_TRACKED, HEALTH_FAILURES, HEALTH_FAILURES_IGNORED_AFTER,
    HEALTH_INTERVAL_MS,
};
use crate::bug;

/// A summary of the gateways' latest health checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthStatus {
    /// The duration of a successful check. If all have failed, the duration of the one that came closest to
    /// succeeding.
    pub duration_ms: u32,
    /// The gateways whose latest check has succeeded.
    #[serde(rename = "passing")]
    pub succeeding: usize,
    pub failing: usize,
    /// The cause and the remedy, from the failed check that got furthest.
    pub error: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct Health {
    checkers: Vec<Checker>,
    /// The message of the failed check that got furthest. One message per gateway would take too much memory.
    error: String,
    /// In the sequence of all results that count.
    failures_in_a_row: u32,
    /// The connection that reported the last of those failures.
    last_failed: u64,
    finding: Finding,
}

/// The conclusion from the sequence of results.
#[derive(Clone, Copy, Debug, Default)]
enum Finding {
    /// This leader has too few results, so the record's suspension stands.
    #[default]
    Unknown,
    Healthy,
    Failing(HealthFailure),
}

/// A gateway that runs the health check, identified by its connection.
#[derive(Debug)]
struct Checker {
    connection: u64,
    serves_visitors: bool,
    heard_ms: u64,
    /// When the last result arrived. Until there is one, when the leader began to wait for it.
    reported_ms: u64,
    latest: Option<Outcome>,
    failures_in_a_row: u32,
}

/// Why a gateway runs a room's health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GatewayRole {
    /// It serves the room's visitors.
    Serving,
    /// It only assists the gateways that cannot reach the shop.
    Assisting,
}

/// The result of one check.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outcome {
    pub failure: Option<HealthFailure>,
    pub duration_ms: u32,
}

impl Health {
    /// Records that a gateway is connected.
    pub fn register(&mut self, now_ms: u64, connection: u64, role: GatewayRole) {
        let serves_visitors = role == GatewayRole::Serving;
        self.checkers.retain(|it| it.is_connected(now_ms));
        if let Some(checker) = self.checker(connection) {
            checker.heard_ms = now_ms;
            checker.serves_visitors |= serves_visitors;
        } else if self.checkers.len() < GATEWAYS_TRACKED {
            self.checkers.push(Checker {
                connection,
                serves_visitors,
                heard_ms: now_ms,
                reported_ms: now_ms,
                latest: None,
                failures_in_a_row: 0,
            });
        }
    }

    pub fn report(
        &mut self,
        now_ms: u64,
        connection: u64,
        check: &HealthCheck,
        outcome: Outcome,
        detail: &str,
    ) {
        self.register(now_ms, connection, GatewayRole::Assisting);
        let Some(checker) = self.checker(connection) else {
            return;
        };
        (checker.reported_ms, checker.latest) = (now_ms, Some(outcome));
        checker.failures_in_a_row = match outcome.failure {
            Some(_) => checker.failures_in_a_row.saturating_add(1),
            None => 0,
        };
        let own_failures = checker.failures_in_a_row;
        self.extend_sequence(now_ms, connection, check, own_failures);
        if outcome.failure.is_some()
            && self
                .checkers
                .iter()
                .all(|it| it.failure() <= outcome.failure)
        {
            detail.clone_into(&mut self.error);
        }
    }

    /// Forgets the results, because the check has changed.
    pub fn reset(&mut self, now_ms: u64) {
        for it in &mut self.checkers {
            (it.reported_ms, it.latest, it.failures_in_a_row) = (now_ms, None, 0);
        }
        self.failures_in_a_row = 0;
        self.finding = Finding::Unknown;
    }

    /// Returns the failure for which calls should be suspended, or `None` if they should run. Returns `current`
    /// while the results are inconclusive.
    pub fn suspension(
        &self,
        check: &HealthCheck,
        current: Option<HealthFailure>,
    ) -> Option<HealthFailure> {
        match self.finding {
            _ if check.url.is_empty() => None,
            Finding::Unknown => current.filter(|_| !bug::FailoverEndsSuspension.injected()),
            Finding::Healthy => None,
            Finding::Failing(failure) => Some(failure),
        }
    }

    /// Whether other gateways should run the check too, because none of those that serve this room can reach
    /// the shop. A firewall may drop or refuse one gateway's requests, so only a 2xx response shows that it can.
    pub fn needs_assistance(&self, now_ms: u64) -> bool {
        use HealthFailure::{Error, Timeout, Unreachable};
        self.connected(now_ms)
            .filter(|checker| checker.serves_visitors)
            .all(|checker| matches!(checker.failure(), Some(Unreachable | Error | Timeout)))
    }

    pub fn serving_gateways(&self, now_ms: u64) -> usize {
        self.connected(now_ms)
            .filter(|it| it.serves_visitors)
            .count()
    }

    /// `None` until a gateway has reported.
    pub fn status(&self, now_ms: u64) -> Option<HealthStatus> {
        let outcomes = || self.connected(now_ms).filter_map(|it| it.latest);
        let failing = outcomes().filter(|it| it.failure.is_some()).count();
        // A success outranks every failure, and `HealthFailure` is ordered by how far the check got.
        let progress = |outcome: &Outcome| (outcome.failure.is_none(), outcome.failure);
        Some(HealthStatus {
            duration_ms: outcomes().max_by_key(progress)?.duration_ms,
            succeeding: outcomes().count() - failing,
            failing,
            error: (failing > 0).then(|| self.error.clone()),
        })
    }

    /// Adds a result, after which its gateway has `own_failures` in a row.
    fn extend_sequence(
        &mut self,
        now_ms: u64,
        connection: u64,
        check: &HealthCheck,
        own_failures: u32,
    ) {
        if own_failures == 0 {
            self.failures_in_a_row = 0;
            self.finding = Finding::Healthy;
            return;
        }
        // An overdue result says nothing about the shop.
        let patience_ms = 2 * HEALTH_INTERVAL_MS + u64::from(check.timeout_ms);
        let recent = || {
            self.connected(now_ms)
                .filter(|checker| now_ms <= checker.reported_ms + patience_ms)
        };
        // Checks vary in length, so one gateway can fail twice between two successes of another.
        let is_alone = self.failures_in_a_row > 0 && self.last_failed == connection;
        let is_ignored = own_failures > HEALTH_FAILURES_IGNORED_AFTER || is_alone;
        if is_ignored && recent().any(Checker::reaches_shop) {
            return;
        }
        let furthest = recent().filter_map(Checker::failure).max();
        self.last_failed = connection;
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        if (self.failures_in_a_row >= HEALTH_FAILURES || bug::SuspendsAtFirstFailure.injected())
            && let Some(failure) = furthest
        {
            self.finding = Finding::Failing(failure);
        }
    }

    fn connected(&self, now_ms: u64) -> impl Iterator<Item = &Checker> {
        self.checkers
            .iter()
            .filter(move |it| it.is_connected(now_ms))
    }

    fn checker(&mut self, connection: u64) -> Option<&mut Checker> {
        self.checkers
            .iter_mut()
            .find(|it| it.connection == connection)
    }
}

impl Checker {
    fn is_connected(&self, now_ms: u64) -> bool {
        now_ms <= self.heard_ms + GATEWAY_SILENCE_MS
    }

    /// Tolerates a single failure, which an ignored gateway would otherwise turn into a suspension.
    fn reaches_shop(&self) -> bool {
        self.latest.is_some() && self.failures_in_a_row < HEALTH_FAILURES
    }

    fn failure(&self) -> Option<HealthFailure> {
        self.latest?.failure
    }
}
