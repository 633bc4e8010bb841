//! A Prometheus process that scrapes a cluster and evaluates the alert rules.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use ticketing_harness::Process;

/// The rules match job names that contain "ticketing".
pub const JOB: &str = "ticketing";
pub const GATEWAY_JOB: &str = "lock-gateway";
/// The test has its own network namespace.
pub const GATEWAY_ADDRESSES: [&str; 2] = ["127.0.0.1:8225", "127.0.0.2:8225"];
pub const SCRAPE_INTERVAL: Duration = Duration::from_secs(1);

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const START_TIMEOUT: Duration = Duration::from_secs(20);
const LOG: &str = "log.txt";

/// A running Prometheus, killed on drop.
pub struct Prometheus {
    _process: Process,
    address: String,
    agent: ureq::Agent,
    dir: TempDir,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Inactive,
    Pending,
    Firing,
}

impl Prometheus {
    /// Starts Prometheus and waits until it has scraped a node.
    pub fn start(targets: &[String], rules: &str) -> Result<Self, String> {
        let dir = tempfile::tempdir().map_err(text)?;
        // Find a free port by binding and closing a socket. The test has its own network namespace,
        // so no other process takes the port before Prometheus starts.
        let address = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr());
        let address = address.map_err(text)?.to_string();
        let interval = SCRAPE_INTERVAL.as_secs();
        let config = format!(
            "global: {{ scrape_interval: {interval}s, scrape_timeout: {interval}s, evaluation_interval: {interval}s }}\n\
             rule_files: [rules.yml]\n\
             scrape_configs:\n  - job_name: {JOB}\n    static_configs:\n      - targets: {targets:?}\n  \
             - job_name: {GATEWAY_JOB}\n    static_configs:\n      - targets: {GATEWAY_ADDRESSES:?}\n"
        );
        let file = |name: &str| dir.path().join(name);
        fs::write(file("prometheus.yml"), config).map_err(text)?;
        fs::write(file("rules.yml"), rules).map_err(text)?;
        let log = fs::File::create(file(LOG)).map_err(text)?;
        let process = Command::new("prometheus")
            .arg(format!(
                "--config.file={}",
                file("prometheus.yml").display()
            ))
            .arg(format!("--storage.tsdb.path={}", file("data").display()))
            .arg(format!("--web.listen-address={address}"))
            .arg("--log.level=warn")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(|error| format!("prometheus (Debian package prometheus): {error}"))?;
        let agent = ureq::Agent::config_builder()
            .timeout_global(Some(QUERY_TIMEOUT))
            // Keep error responses, because their body explains why a query failed.
            .http_status_as_error(false)
            .build();
        let prometheus = Self {
            _process: Process(process),
            address,
            agent: agent.into(),
            dir,
        };
        prometheus.wait_ready()?;
        Ok(prometheus)
    }

    fn wait_ready(&self) -> Result<(), String> {
        let deadline = Instant::now() + START_TIMEOUT;
        // Until the first scrape, `TicketingNoMetrics` would be right to fire.
        let scraped = || match self.samples("ticketing_leading", Instant::now())? {
            0 => Err("no node was scraped".to_owned()),
            _ => Ok(()),
        };
        while let Err(error) = scraped() {
            if Instant::now() > deadline {
                let log = fs::read_to_string(self.dir.path().join(LOG)).unwrap_or_default();
                return Err(format!("Prometheus did not start: {error}\n{log}"));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    /// The current state of each alert, by name.
    pub fn states(&self) -> Result<BTreeMap<String, State>, String> {
        let data = self.get("rules", &[("type", "alert")])?;
        let groups = data["groups"].as_array().into_iter().flatten();
        let rules = groups.flat_map(|group| group["rules"].as_array().into_iter().flatten());
        rules
            .map(|rule| {
                let name = rule["name"].as_str().unwrap_or_default().to_owned();
                let state = match rule["state"].as_str() {
                    _ if rule["health"] == "err" => {
                        return Err(format!("cannot evaluate {name}: {}", rule["lastError"]));
                    }
                    Some("inactive") => State::Inactive,
                    Some("pending") => State::Pending,
                    Some("firing") => State::Firing,
                    _ => return Err(format!("{name} has an unknown state: {rule}")),
                };
                Ok((name, state))
            })
            .collect()
    }

    /// Counts the non-NaN samples that `query` returns since `began`.
    pub fn samples(&self, query: &str, began: Instant) -> Result<usize, String> {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let now = now.map_err(text)?.as_secs_f64();
        let start = (now - began.elapsed().as_secs_f64()).to_string();
        let step = SCRAPE_INTERVAL.as_secs().to_string();
        let params = [
            ("query", query),
            ("start", &start),
            ("end", &now.to_string()),
            ("step", &step),
        ];
        let data = self.get("query_range", &params)?;
        let series = data["result"].as_array().into_iter().flatten();
        let values = series.flat_map(|series| series["values"].as_array().into_iter().flatten());
        Ok(values.filter(|value| value[1] != "NaN").count())
    }

    fn get(&self, endpoint: &str, params: &[(&str, &str)]) -> Result<Value, String> {
        let mut request = self
            .agent
            .get(format!("http://{}/api/v1/{endpoint}", self.address));
        for (name, value) in params {
            request = request.query(*name, *value);
        }
        let mut response = request.call().map_err(text)?;
        let response = response.body_mut().read_to_string().map_err(text)?;
        let mut response: Value = serde_json::from_str(&response).map_err(text)?;
        match response["status"] == "success" {
            true => Ok(response["data"].take()),
            false => Err(response.to_string()),
        }
    }
}

/// Divides every `for` duration and range selector in `rules` by `divisor`.
pub fn shorten(rules: &str, divisor: u32) -> Result<String, String> {
    let mut short = String::new();
    for line in rules.lines() {
        let mut rest = line;
        while let Some(start) = rest.find(['[', ':']) {
            let (before, after) = rest.split_at(start + 1);
            short += before;
            rest = after;
            let is_for = line.trim_start().starts_with("for:") && before.ends_with(':');
            let is_range = before.ends_with('[') && line.trim_start().starts_with("expr:");
            if is_for || is_range {
                let end = after.find(']').filter(|_| is_range).unwrap_or(after.len());
                let millis = milliseconds(after[..end].trim())
                    .ok_or_else(|| format!("cannot parse the duration in: {line}"))?;
                short += &format!("{}{}ms", if is_for { " " } else { "" }, millis / divisor);
                rest = &after[end..];
            }
        }
        short += rest;
        short.push('\n');
    }
    Ok(short)
}

fn milliseconds(duration: &str) -> Option<u32> {
    let unit = duration.find(|c: char| !c.is_ascii_digit())?;
    let millis = match &duration[unit..] {
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return None,
    };
    duration[..unit].parse::<u32>().ok()?.checked_mul(millis)
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_durations_are_shortened() {
        let rules = "# every 5 s: [1m]\n  - alert: A\n    expr: max(rate(a{b=~\"c:d\"}[10m])) > 3 or b[90s] == 5\n    \
                     for: 30s\n    labels: { severity: page }\n";
        let short = "# every 5 s: [1m]\n  - alert: A\n    expr: max(rate(a{b=~\"c:d\"}[60000ms])) > 3 or b[9000ms] == 5\n    \
                     for: 3000ms\n    labels: { severity: page }\n";
        assert_eq!(shorten(rules, 10).unwrap(), short);
        assert!(shorten("for: ever", 10).is_err());
    }
}
