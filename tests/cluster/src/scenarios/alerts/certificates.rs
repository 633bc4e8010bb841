//! Triggers the alerts about certificates.

use ticketing_harness::cluster::extend_config;
use ticketing_harness::{Certificate, Result, Signal};

use super::{NODES, Watch};
use crate::nodes::{Cluster, host};

pub(super) fn enable_peer_tls(cluster: &Cluster) -> Result<Certificate> {
    let certificate = Certificate::new(&hosts());
    for slot in 0..NODES {
        extend_config(&cluster.node_dir(slot), &certificate.peer_section(true))?;
    }
    Ok(certificate)
}

/// Installs a certificate that is about to expire, then an expired one, then a good one.
pub(super) fn expire(cluster: &Cluster, certificate: &Certificate, watch: &mut Watch) -> Result {
    let install = |left_s| {
        certificate.replace_with(&Certificate::valid_during(&hosts(), -120..left_s));
        (0..NODES).try_for_each(|slot| cluster.signal(slot, Signal::HUP))
    };
    let alerts = [
        "TicketingCertificateExpiring",
        "TicketingCertificateExpiryImminent",
    ];
    let fault = watch.expect_alerts(&alerts, "loaded a certificate that expires in 60 s")?;
    install(60)?;
    watch.wait_firing(fault)?;
    let fault = watch.expect_alerts(
        &["TicketingConfigReloadFailed"],
        "installed an expired certificate",
    )?;
    install(-60)?;
    watch.wait_firing(fault)?;
    install(365 * 86_400)
}

fn hosts() -> String {
    Vec::from_iter((0..NODES).map(host)).join(",")
}
