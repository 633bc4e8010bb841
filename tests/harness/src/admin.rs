//! HTTP requests to a node's admin port.

use std::net::SocketAddr;
use std::time::Duration;

use ureq::http::StatusCode;
use ureq::tls::TlsConfig;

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
    match fetch(address, path, timeout)? {
        (..400, body) => Ok(body),
        (status, _) => Err(ureq::Error::StatusCode(status)),
    }
}

/// The status code and body of `/readyz`, if the node replies.
pub fn readyz(admin: SocketAddr) -> Option<(u16, String)> {
    fetch(admin, "/readyz", TIMEOUT).ok()
}

/// Switches to HTTPS if the node requires it. No token is sent, so any certificate will do.
fn fetch(address: SocketAddr, path: &str, timeout: Duration) -> Result<(u16, String), ureq::Error> {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(rustls::crypto::ring::default_provider().into())
        .disable_verification(true);
    let config = ureq::Agent::config_builder()
        .proxy(None)
        .http_status_as_error(false)
        .timeout_global(Some(timeout))
        .tls_config(tls.build());
    let agent = config.build().new_agent();
    let mut response = agent.get(format!("http://{address}{path}")).call()?;
    if response.status() == StatusCode::UPGRADE_REQUIRED {
        response = agent.get(format!("https://{address}{path}")).call()?;
    }
    Ok((
        response.status().as_u16(),
        response.body_mut().read_to_string()?,
    ))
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
