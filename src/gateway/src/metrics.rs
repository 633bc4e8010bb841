//! The gateway's Prometheus metrics.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Metric, Registry};

use crate::rooms::State;

pub(super) const MEDIA_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

type Durations = Family<[(&'static str, &'static str); 2], Histogram>;

pub(super) struct Metrics {
    registry: Registry,
    durations: Durations,
    pub(super) ready: Gauge,
    pub(super) connections: Gauge,
    pub(super) pending_acquires: Gauge,
    pub(super) server_connections: Gauge,
    pub(super) evictions: Counter,
    pub(super) unwritten_grants: Counter,
    pub(super) rooms: RoomMetrics,
}

/// The nodes report each room separately.
#[derive(Clone)]
pub(super) struct RoomMetrics {
    pub(super) had_pass: Counter,
    pub(super) entered: Counter,
    pub(super) invited: Counter,
    pub(super) invalid_invitations: Counter,
    pub(super) subresources: Counter,
    pub(super) errors: Counter,
    /// Indexed by [`State`].
    pub(super) states: [Counter; State::ALL.len()],
    pub(super) connections: Gauge,
    pub(super) delayed: Gauge,
    pub(super) evictions: Counter,
}

impl Metrics {
    pub(super) fn new() -> Self {
        fn add<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
            let metric = M::default();
            registry.register(name, help, metric.clone());
            metric
        }
        let mut registry = Registry::with_prefix("ticketing_gateway");
        let build = Info::new([("version", ticketing_console::version::get())]);
        registry.register("build", "Gateway version", build);
        // From 0.5 ms to beyond the longest wait.
        let durations = Durations::new_with_constructor(|| {
            Histogram::new(exponential_buckets(0.0005, 2.0, 20))
        });
        registry.register(
            "call_duration_seconds",
            "Time from a request to its outcome, including the wait",
            durations.clone(),
        );
        let evictions: Counter = add(
            &mut registry,
            "evictions",
            "Idle connections closed at the connection limit",
        );
        let requests: Family<_, Counter> = add(
            &mut registry,
            "room_requests",
            "Requests to the rooms listener",
        );
        let outcome = |name: &'static str| requests.get_or_create(&[("outcome", name)]).clone();
        let rooms = RoomMetrics {
            had_pass: outcome("passed"),
            entered: outcome("entered"),
            invited: outcome("invited"),
            invalid_invitations: outcome("invalid_invitation"),
            subresources: outcome("subresource"),
            errors: outcome("error"),
            states: State::ALL.map(|it| outcome(it.name())),
            connections: add(
                &mut registry,
                "room_connections",
                "Open connections of the rooms listener",
            ),
            delayed: add(
                &mut registry,
                "room_held_responses",
                "Responses that are delayed to spread first entries",
            ),
            evictions: evictions.clone(),
        };
        Self {
            durations,
            ready: add(&mut registry, "ready", "1 if /readyz succeeds"),
            connections: add(&mut registry, "connections", "Open HTTP connections"),
            pending_acquires: add(&mut registry, "pending_acquires", "Acquires in progress"),
            server_connections: add(
                &mut registry,
                "server_connections",
                "Established connections to the cluster",
            ),
            evictions,
            rooms,
            unwritten_grants: add(
                &mut registry,
                "unwritten_grants",
                "Grants released because their response could not be written",
            ),
            registry,
        }
    }

    pub(super) fn record(
        &self,
        operation: &'static str,
        outcome: &'static str,
        duration: Duration,
    ) {
        let labels = [("operation", operation), ("outcome", outcome)];
        self.durations
            .get_or_create(&labels)
            .observe(duration.as_secs_f64());
    }

    pub(super) fn encode(&self) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry)
            .expect("writing to a string cannot fail");
        text
    }
}
