//! HTTP requests to a node's admin port.

use std::net::SocketAddr;
use std::time::Duration;

use crate::TIMEOUT;

/// Returns the response body. HTTP error statuses are errors.
pub fn http_get(address: SocketAddr, path: &str) -> Result<String, ureq::Error> {
    http_get_within(address, path, TIMEOUT)
}

pub(crate) fn http_get_within(
    address: SocketAddr,
    path: &str,
    timeout: Duration,
) -> Result<String, ureq::Error> {
    let config = ureq::Agent::config_builder()
        .proxy(None)
        .timeout_global(Some(timeout))
        .build();
    let request = config.new_agent().get(format!("http://{address}{path}"));
    request.call()?.body_mut().read_to_string()
}

/// The status code and body of `/readyz`, if the node replies.
pub fn readyz(admin: SocketAddr) -> Option<(u16, String)> {
    let config = ureq::Agent::config_builder()
        .proxy(None)
        .http_status_as_error(false)
        .timeout_global(Some(TIMEOUT))
        .build();
    let request = config.new_agent().get(format!("http://{admin}/readyz"));
    let mut response = request.call().ok()?;
    let body = response.body_mut().read_to_string().ok()?;
    Some((response.status().as_u16(), body))
}

/// Scrapes one integer metric. `name` includes any labels and omits `ticketing_` and `_total`.
pub fn metric(admin: SocketAddr, name: &str) -> u64 {
    let text = http_get(admin, "/metrics").expect("scrape metrics");
    let (name, labels) = name.split_at(name.find('{').unwrap_or(name.len()));
    for suffix in ["", "_total"] {
        let prefix = format!("ticketing_{name}{suffix}{labels} ");
        if let Some(value) = text.lines().find_map(|line| line.strip_prefix(&prefix)) {
            return value.parse().expect("integer metric");
        }
    }
    panic!("no metric {name}{labels} in:\n{text}");
}
