//! The metrics of the named client credentials.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType::{self, Counter, Gauge};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use ticketing_core::auth::credentials::{Credentials, Usage};

type OfUsage = fn(&Usage) -> u64;

const METRICS: [(&str, &str, MetricType, OfUsage); 6] = [
    ("credential_connections", "Open connections", Gauge, |it| {
        it.connections.get()
    }),
    (
        "credential_outstanding_acquires",
        "Acquires that await their final reply",
        Gauge,
        |it| it.outstanding_acquires.get(),
    ),
    (
        "credential_locks_held",
        "Locks held or being granted",
        Gauge,
        |it| it.locks_held.load(Ordering::Relaxed),
    ),
    ("credential_acquires", "Acquires admitted", Counter, |it| {
        it.acquires.get()
    }),
    (
        "credential_denied",
        "Requests for a key outside the prefixes",
        Counter,
        |it| it.denied.get(),
    ),
    (
        "credential_limited",
        "Connections and acquires beyond the limits",
        Counter,
        |it| it.limited.get(),
    ),
];

#[derive(Debug)]
pub(super) struct CredentialMetrics(pub(super) Arc<Credentials>);

impl Collector for CredentialMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        for (name, help, kind, of) in METRICS {
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for credential in self.0.named() {
                let labels = [("credential", credential.name.as_str())];
                let (metric, value) = (family.encode_family(&labels)?, of(&credential.usage));
                match kind {
                    Counter => ConstCounter::new(value).encode(metric)?,
                    _ => ConstGauge::new(value.cast_signed()).encode(metric)?,
                }
            }
        }
        Ok(())
    }
}
