//! Runs the Grafana dashboard's queries against Prometheus.

use std::fs;
use std::path::Path;
use std::time::Instant;

use serde_json::Value;

use super::prometheus::{GATEWAY_JOB, JOB, Prometheus};

/// Grafana's minimum for `$__rate_interval`: four scrapes.
const RATE_INTERVAL: &str = "4s";

/// Checks that every query returns data since `began`. Returns the panel and query counts.
pub fn check_queries(
    prometheus: &Prometheus,
    file: &Path,
    began: Instant,
) -> Result<(usize, usize), String> {
    let failed = |error: String| format!("{}: {error}", file.display());
    let text = fs::read_to_string(file).map_err(|error| failed(error.to_string()))?;
    let dashboard: Value =
        serde_json::from_str(&text).map_err(|error| failed(error.to_string()))?;
    let (mut panels, mut queries) = (0, 0);
    let all = dashboard["panels"].as_array().into_iter().flatten();
    // Include nested panels: Grafana stores a collapsed row's panels inside the row object.
    let all = all.flat_map(|panel| {
        [panel]
            .into_iter()
            .chain(panel["panels"].as_array().into_iter().flatten())
    });
    for panel in all {
        if panel["type"] == "row" {
            continue;
        }
        let title = panel["title"].as_str().unwrap_or_default();
        panels += 1;
        let targets = panel["targets"].as_array().cloned().unwrap_or_default();
        if targets.is_empty() {
            return Err(failed(format!("panel {title:?} has no query")));
        }
        for target in targets {
            let expr = target["expr"].as_str().unwrap_or_default();
            let query = expr
                .replace("$__rate_interval", RATE_INTERVAL)
                .replace("$gateways", GATEWAY_JOB)
                .replace("$job", JOB);
            if query.contains('$') {
                return Err(failed(format!("unknown variable in {query}")));
            }
            let samples = prometheus.samples(&query, began).map_err(|error| {
                failed(format!("panel {title:?}: query {query} failed: {error}"))
            })?;
            if samples == 0 {
                let error = format!("panel {title:?}: query {query} returned no data");
                return Err(failed(error));
            }
            queries += 1;
        }
    }
    match panels {
        0 => Err(failed("the dashboard has no panels".to_owned())),
        _ => Ok((panels, queries)),
    }
}
