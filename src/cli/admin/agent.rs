//! The HTTP client for admin addresses.

use std::time::Duration;

use ticketing_core::address::Address;
use ticketing_node::config::AdminAccess;
use ticketing_node::limits::ADMIN_RELAY_TIMEOUT;
use ticketing_node::security::token_tls;
use ticketing_security::tls;
use ureq::Agent;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};

const REQUEST_TIMEOUT: Duration = ADMIN_RELAY_TIMEOUT.saturating_add(Duration::from_millis(500));

/// Returns an agent, and the start of its URLs. If there is a token, the agent sends requests only
/// to a server that has proved that it knows the token, and encrypts them.
pub(super) fn connect(access: &AdminAccess) -> (Agent, String) {
    let mut config = Agent::config_builder()
        .timeout_global(Some(REQUEST_TIMEOUT))
        .http_status_as_error(false)
        .max_redirects(0)
        // A proxy from the environment cannot reach loopback.
        .proxy(None);
    let mut origin = format!("http://{}", access.address);
    if !access.token.is_none() {
        let root = Certificate::from_der(&token_tls::certificate(&access.token)).to_owned();
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(tls::provider())
            .root_certs(RootCerts::new_with_certs(&[root]));
        config = config.https_only(true).tls_config(tls.build());
        origin = format!("https://{}", token_tls::server_name(&access.token));
    }
    let resolver = FixedAddress(access.address.clone());
    (
        Agent::with_parts(config.build(), DefaultConnector::new(), resolver),
        origin,
    )
}

/// Ignores the host in the URL, which is only a TLS server name.
#[derive(Debug)]
struct FixedAddress(Address);

impl Resolver for FixedAddress {
    fn resolve(
        &self,
        _: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let uri = format!("http://{}", self.0).parse();
        let uri = uri.map_err(|_| ureq::Error::HostNotFound)?;
        DefaultResolver::default().resolve(&uri, config, timeout)
    }
}
