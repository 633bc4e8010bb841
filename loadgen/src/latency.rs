//! Latency histograms that can be serialized and merged without loss.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// Larger values are clamped. This exceeds a day in a waiting room.
const LATENCY_MAX_US: u64 = 100_000_000_000;
const SIGNIFICANT_DIGITS: u8 = 3;

/// A latency histogram with microsecond resolution.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Serialized", into = "Serialized")]
pub struct Latencies(Histogram<u64>);

/// The JSON form. The percentiles are informational; only the histogram is read back.
#[derive(Debug, Serialize, Deserialize)]
struct Serialized {
    count: u64,
    p50_ms: f64,
    p90_ms: f64,
    p99_ms: f64,
    p999_ms: f64,
    max_ms: f64,
    /// The histogram's significant digits.
    digits: u8,
    /// `MICROSECONDS:COUNT` for each bucket that has samples, separated by spaces.
    histogram: String,
}

impl Default for Latencies {
    fn default() -> Self {
        Self::with_digits(SIGNIFICANT_DIGITS)
    }
}

impl Latencies {
    /// Creates a histogram with 1 to 5 significant digits.
    #[must_use]
    pub fn with_digits(digits: u8) -> Self {
        let histogram = Histogram::new_with_bounds(1, LATENCY_MAX_US, digits.clamp(1, 5));
        Self(histogram.expect("the bounds are valid"))
    }

    /// Records a latency in nanoseconds.
    pub fn add(&mut self, ns: u64) {
        self.0.saturating_record((ns / 1_000).max(1));
    }

    pub fn merge(&mut self, other: &Self) {
        // Cannot fail, because all histograms have the same upper bound.
        let _ = self.0.add(&other.0);
    }

    pub fn clear(&mut self) {
        self.0.reset();
    }

    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// The latency at `percentile` (0 to 100).
    #[must_use]
    pub fn percentile_ms(&self, percentile: f64) -> f64 {
        self.0.value_at_percentile(percentile) as f64 / 1e3
    }

    #[must_use]
    pub fn max_ms(&self) -> f64 {
        self.0.max() as f64 / 1e3
    }
}

impl From<Latencies> for Serialized {
    fn from(latencies: Latencies) -> Self {
        let buckets = latencies.0.iter_recorded().map(|bucket| {
            let us = latencies.0.median_equivalent(bucket.value_iterated_to());
            format!("{us}:{}", bucket.count_at_value())
        });
        Self {
            count: latencies.count(),
            p50_ms: latencies.percentile_ms(50.0),
            p90_ms: latencies.percentile_ms(90.0),
            p99_ms: latencies.percentile_ms(99.0),
            p999_ms: latencies.percentile_ms(99.9),
            max_ms: latencies.max_ms(),
            digits: latencies.0.sigfig(),
            histogram: Vec::from_iter(buckets).join(" "),
        }
    }
}

impl TryFrom<Serialized> for Latencies {
    type Error = String;

    fn try_from(serialized: Serialized) -> Result<Self, String> {
        let mut latencies = Self::with_digits(serialized.digits);
        for bucket in serialized.histogram.split_whitespace() {
            let parsed = bucket.split_once(':');
            parsed
                .and_then(|(us, count)| {
                    latencies
                        .0
                        .record_n(us.parse().ok()?, count.parse().ok()?)
                        .ok()
                })
                .ok_or_else(|| format!("invalid histogram bucket {bucket:?}"))?;
        }
        Ok(latencies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_exactly_after_round_trip() {
        let (mut one, mut two, mut both) = (
            Latencies::default(),
            Latencies::default(),
            Latencies::default(),
        );
        for n in 1..10_000_u64 {
            let ns = n * n * 1_000;
            both.add(ns);
            match n % 3 {
                0 => one.add(ns),
                _ => two.add(ns),
            }
        }
        both.add(u64::MAX);
        two.add(u64::MAX);
        let text = serde_json::to_string(&two).expect("serialize");
        one.merge(&serde_json::from_str(&text).expect("deserialize"));
        assert_eq!(one, both);
        assert_eq!(one.max_ms(), both.max_ms());
    }

    #[test]
    fn rejects_malformed_histogram() {
        for text in ["?", "1:", "1:2 x:3", "999999999999:1"] {
            let json = serde_json::json!({
                "count": 1, "p50_ms": 1, "p90_ms": 1, "p99_ms": 1, "p999_ms": 1, "max_ms": 1,
                "digits": 3, "histogram": text
            });
            let error = serde_json::from_value::<Latencies>(json).expect_err("malformed histogram");
            assert!(error.to_string().contains("histogram"), "{error}");
        }
    }
}
