//! Finds the ports whose traffic would leave the host without TLS.

use super::Config;

impl Config {
    /// One message for each such port, with the risk and the remedy.
    #[must_use]
    pub fn cleartext_warnings(&self) -> Vec<String> {
        let client = Some(&self.listen).filter(|_| self.tls.is_none());
        let admin = self.admin.as_ref().filter(|_| !self.admin_tls);
        let cluster = self.cluster.iter().filter(|it| it.peer_tls.is_none());
        let mut peers = cluster.flat_map(|it| [&it.peer_listen].into_iter().chain(&it.addresses));
        let peer = peers.find(|it| !it.host.is_loopback());
        let ports = [
            (client, "client", "read or hijack them", "[tls]"),
            (peer, "peer", "take over the cluster", "[peers.tls]"),
            (admin, "admin", "steal their tokens", "admin_tls"),
        ];
        let warnings = ports
            .into_iter()
            .filter_map(|(address, port, risk, setting)| {
                let address = address.filter(|it| !it.host.is_loopback())?;
                Some(format!(
                    "{port} connections to {address} are not encrypted, so an attacker can {risk}; \
                 configure {setting}"
                ))
            });
        warnings.collect()
    }

    pub(super) fn check_cleartext(&self, problems: &mut Vec<String>) {
        // A certificate that failed to load must not lead to the advice to do without one.
        if self.allow_cleartext || !problems.is_empty() {
            return;
        }
        let consent = match self.source {
            Some(_) => ", or accept the risk with allow_cleartext = true",
            None => " in a config file, or accept the risk with --allow-cleartext",
        };
        problems.extend(self.cleartext_warnings().into_iter().map(|it| it + consent));
    }
}
